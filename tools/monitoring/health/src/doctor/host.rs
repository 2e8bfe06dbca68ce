//! Checks of this host, whether or not it has a mount.

use super::scene::{Finding, HOST, Scene, State, finding};
use rustix::fs::{Access, access};

/// Without `/dev/fuse` nothing can be mounted.
pub(super) fn fuse(scene: &Scene) -> Vec<Finding> {
    if scene.root.join("dev/fuse").exists() {
        return Vec::new();
    }
    vec![finding(State::Bad, HOST, "/dev/fuse is missing", "nothing can be mounted", "modprobe fuse")]
}

/// A request may wait for any length of time, during a path outage or for a file lock. The kernel reads these settings at the mount.
pub(super) fn fuse_timeout(scene: &Scene) -> Vec<Finding> {
    let check_setting = |name: &str| {
        let seconds = scene.read(format!("proc/sys/fs/fuse/{name}")).parse::<u32>().ok().filter(|seconds| *seconds > 0)?;
        let why = "if one request waits that long, the kernel aborts the mount, and all its VMs lose their disks";
        let advice = format!("sysctl -w fs.fuse.{name}=0, remove the setting from /etc/sysctl.d, then unmount and mount again");
        Some(finding(State::Warn, HOST, format!("fs.fuse.{name} is {seconds} s"), why, advice))
    };
    ["default_request_timeout", "max_request_timeout"].into_iter().filter_map(check_setting).collect()
}

/// Hosts need different names.
pub(super) fn name(scene: &Scene) -> Vec<Finding> {
    let name = scene.read("proc/sys/kernel/hostname");
    if !(name.is_empty() || name == "(none)" || name.starts_with("localhost")) {
        return Vec::new();
    }
    let why = "every host that mounts a volume needs a unique name";
    vec![finding(State::Warn, HOST, format!("the host name is '{name}'"), why, "hostnamectl set-hostname NAME, or mount with --name")]
}

pub(super) fn clock(scene: &Scene) -> Vec<Finding> {
    if scene.is_clock_right != Some(false) {
        return Vec::new();
    }
    let why = "file timestamps may differ between hosts, which confuses backup software (leases are not affected)";
    let advice = "install chrony, or run timedatectl set-ntp true";
    vec![finding(State::Warn, HOST, "the clock is not synchronized", why, advice)]
}

/// `/run/luna` holds the control sockets, so it must be writable.
pub(super) fn run_dir(scene: &Scene) -> Vec<Finding> {
    let dir = scene.root.join("run/luna");
    let parent = scene.root.join("run");
    let existing = if dir.exists() { dir } else { parent };
    match access(&existing, Access::WRITE_OK) {
        Ok(()) => Vec::new(),
        Err(e) => {
            let found = format!("cannot write to {}: {e}", existing.display());
            vec![finding(State::Bad, HOST, found, "no volume can be mounted", "run luna as root, and mount a tmpfs on /run")]
        }
    }
}

pub(super) fn dead_mounts(scene: &Scene) -> Vec<Finding> {
    let one = |dir: &std::path::PathBuf| {
        let pasted = luna_client::paste::path(dir);
        let dir = dir.display().to_string();
        let why = "processes that use the mount get I/O errors";
        finding(State::Bad, &dir, "its daemon has exited", why, format!("run 'luna umount {pasted}', and mount it again"))
    };
    scene.dead_mounts.iter().map(one).collect()
}
