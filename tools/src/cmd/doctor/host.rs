//! Checks of this host, whether or not it has a mount.

use super::scene::{Finding, Scene, State, finding};
use rustix::fs::{Access, access};

const HOST: &str = "this host";

/// Without `/dev/fuse` nothing can be mounted.
pub(super) fn fuse(scene: &Scene) -> Vec<Finding> {
    if scene.root.join("dev/fuse").exists() {
        return Vec::new();
    }
    vec![finding(State::Bad, HOST, "/dev/fuse is missing", "nothing can be mounted", "modprobe fuse")]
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
    let advice = "apt install chrony, or timedatectl set-ntp true";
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

/// Names that the kernel gives in the order in which it finds the devices.
const CHANGING: [&str; 8] = ["sd", "vd", "xvd", "hd", "dm-", "nvme", "nbd", "loop"];

/// Finds fstab entries with a device name that may refer to another LUN after a reboot.
pub(super) fn fstab(scene: &Scene) -> Vec<Finding> {
    let one = |line: &str| {
        let mut fields = line.split_whitespace();
        let (device, dir, kind) = (fields.next()?, fields.next()?, fields.next()?);
        let name = device.strip_prefix("/dev/")?;
        // "/dev/vdata/lun" is a logical volume, whose name does not change
        let is_changing = !name.contains('/') && CHANGING.iter().any(|start| name.starts_with(start));
        if !matches!(kind, "luna" | "fuse.luna") || !is_changing {
            return None;
        }
        let why = "this device name can change at any reboot, and the wrong volume would then be mounted";
        let advice = "use LABEL=NAME or UUID=ID instead; the 'volume' line of 'luna status' shows both";
        Some(finding(State::Warn, dir, format!("/etc/fstab mounts {device}"), why, advice))
    };
    scene.read("etc/fstab").lines().filter_map(one).collect()
}

pub(super) fn dead_mounts(scene: &Scene) -> Vec<Finding> {
    let one = |dir: &std::path::PathBuf| {
        let dir = dir.display().to_string();
        let why = "processes that use the mount get I/O errors";
        finding(State::Bad, &dir, "its daemon has exited", why, format!("luna umount {dir}, then mount it again"))
    };
    scene.dead_mounts.iter().map(one).collect()
}
