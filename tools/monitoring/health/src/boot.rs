//! The problems of this host that no daemon knows: a volume that is not mounted, and a login that will not return after a reboot.
//!
//! Invariant: nothing here accesses a volume or a LUN.

use crate::verdict::{Health, Kind, Problem};
use luna_client::escape::escaped;
use luna_client::fstab::{self, FstabEntry};
use luna_client::{mounts, paste};
use luna_control::Status;
use luna_setup::{Gap, Host, Mounting, Remedy, unit_instance};
use std::path::Path;

/// Says what the host is doing about a line that [`mounts::absent`] has returned.
pub fn not_mounted(entry: &FstabEntry) -> Problem {
    let host = Host::this();
    let is_awaited = entry.has_option(fstab::WAIT_OPTION) && host.has_systemd();
    let source = escaped(&entry.source);
    let dir = paste::path(&entry.dir);
    let unit = |template: &str| paste::word(&format!("{template}@{}", unit_instance(&entry.dir)));
    let restore = "restore the connection to the LUN; 'luna doctor' says why the mount fails";
    let (state, action) = match if is_awaited { host.mounting(&entry.dir) } else { Mounting::Nobody } {
        Mounting::Boot => {
            let users = if host.has_proxmox() { "all guests of Proxmox VE wait" } else { "libvirt and all its VMs wait" };
            let end = format!("systemctl stop {}; systemctl start {}", unit("luna-wait"), unit("luna-remount"));
            (format!("the boot is waiting for it, and {users} too"), format!("{restore}. To end the wait, run: {end}"))
        }
        Mounting::Background => ("this host keeps trying, and cannot run its VMs until then".to_owned(), restore.to_owned()),
        Mounting::Nobody => {
            let action = format!("if this host no longer needs the volume, remove its line from /etc/fstab; otherwise run: mount {dir}");
            ("this host cannot run its VMs".to_owned(), action)
        }
    };
    Problem::new(Kind::NotMounted, Health::Stopped, format!("{source} is not mounted on {dir}; {state}"), action)
}

/// A volume that was mounted by hand is not expected after a reboot.
pub(crate) fn lacking_logins(dir: &Path, status: &Status) -> Vec<Problem> {
    let host = Host::this();
    let luns = Vec::from_iter(status.volume.luns.iter().filter(|lun| lun.starts_with("/dev/")).cloned());
    if luns.is_empty() || status.standalone.is_some() {
        return Vec::new();
    }
    let is_own = |entry: &FstabEntry| entry.mounts_at_boot() && mounts::at(&entry.dir).ok().flatten().is_some_and(|mount| mount.dir == dir);
    if !fstab::read().unwrap_or_default().iter().any(is_own) && host.mounting_unit(dir).is_none() {
        return Vec::new();
    }
    let report = |gap: Gap| {
        let action = match gap.remedy {
            Remedy::Conflict(advice) => advice,
            Remedy::Actions(_) => format!("run: luna setup {} {}", paste::word(&luns[0]), paste::path(dir)),
        };
        Problem::new(Kind::NoLogin, Health::Degraded, format!("{}; {}", gap.found, gap.why), action)
    };
    luna_setup::lacking_logins(&host, &luns).into_iter().map(report).collect()
}
