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
    let why = "only one host of this name can mount a volume";
    vec![finding(State::Warn, HOST, format!("the host name is '{name}'"), why, "hostnamectl set-hostname NAME, or mount with --name")]
}

pub(super) fn clock(scene: &Scene) -> Vec<Finding> {
    if scene.is_clock_right != Some(false) {
        return Vec::new();
    }
    let why = "the file times of different hosts do not agree, which confuses backups (Luna's leases do not need it)";
    let advice = "apt install chrony, or timedatectl set-ntp true";
    vec![finding(State::Warn, HOST, "no time daemon keeps the clock right", why, advice)]
}

/// The control sockets are there.
pub(super) fn run_dir(scene: &Scene) -> Vec<Finding> {
    let (dir, parent) = (scene.root.join("run/luna"), scene.root.join("run"));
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

/// A line that mounts whatever has the name at this start of the machine.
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
        let why = "such names can change with each start of the machine, and then another volume is mounted there";
        let advice = "write LABEL=NAME or UUID=ID instead of the device; 'luna status' shows both in the line 'volume'";
        Some(finding(State::Warn, dir, format!("/etc/fstab mounts {device}"), why, advice))
    };
    scene.read("etc/fstab").lines().filter_map(one).collect()
}

pub(super) fn dead_mounts(scene: &Scene) -> Vec<Finding> {
    let one = |dir: &std::path::PathBuf| {
        let dir = dir.display().to_string();
        let why = "programs that use it get errors";
        finding(State::Bad, &dir, "its luna daemon has ended", why, format!("luna umount {dir}, then mount it again"))
    };
    scene.dead_mounts.iter().map(one).collect()
}
