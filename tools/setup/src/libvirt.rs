//! What libvirt needs in order to keep VMs on a volume and to migrate them.

use crate::action::{self, Action};
use crate::gap::{Gap, Goal};
use crate::host::Host;
use crate::{qemu_conf, systemd};
use anyhow::Result;
use luna_client::escape::escaped;
use std::ops::RangeInclusive;

/// The default of libvirt.
pub const MIGRATION_PORTS: RangeInclusive<u16> = 49152..=49215;
const QEMU_CONF: &str = "etc/libvirt/qemu.conf";
const HOOK: &str = "etc/libvirt/hooks/qemu.d/luna";
/// Every release since this one knows the setting. Earlier ones do if their `qemu.conf` describes it.
const MIN_MAJOR_VERSION: u32 = 11;

pub(crate) fn knows_shared_filesystems(host: &Host) -> bool {
    let major_version = || host.ask(&["virsh", "--version"])?.split('.').next()?.parse::<u32>().ok();
    host.text(QEMU_CONF).contains(qemu_conf::KEY) || major_version().is_some_and(|major| major >= MIN_MAJOR_VERSION)
}

pub(crate) fn shared_filesystems(host: &Host, goal: &Goal) -> Result<Option<Gap>> {
    if !knows_shared_filesystems(host) {
        return Ok(None);
    }
    let path = host.path(QEMU_CONF);
    let before = action::read(&path)?;
    let found = "libvirt does not know that the volume is shared";
    let why = "it refuses live migrations as unsafe";
    Ok(match qemu_conf::with_directory(&before, &goal.dir.to_string_lossy()) {
        Some(after) if after == before => None,
        Some(after) => Some(Gap::new("shared-filesystems", found, why, vec![Action::Write { path, before, after }])),
        None => {
            let advice = format!("correct /{QEMU_CONF}, so that {} is a list with {}", qemu_conf::KEY, escaped(&goal.dir));
            Some(Gap::conflict("shared-filesystems", found, why, advice))
        }
    })
}

/// libvirt reads its settings and looks for hooks only when it starts. It skips a shared directory that does not exist then.
pub(crate) fn restart(host: &Host, goal: &Goal, earlier: &[Gap]) -> Option<Gap> {
    let is_running = |daemon: &&str| host.text(format!("proc/{}/comm", host.text(format!("run/{daemon}.pid")))) == *daemon;
    let daemon = ["virtqemud", "libvirtd"].into_iter().find(is_running)?;
    let started = host.modified(format!("run/{daemon}.pid"))?;
    let hook_created = host.path(HOOK).metadata().and_then(|hook| hook.created()).ok();
    let is_unread = [host.modified(QEMU_CONF), hook_created].into_iter().any(|time| systemd::is_unread(time, started));
    let is_new_directory = goal.mounted.is_none() && !goal.dir.exists();
    let will_change = earlier.iter().any(|gap| gap.check == "shared-filesystems" && !gap.actions().is_empty());
    let found = format!("{daemon} must read its settings and hooks again");
    let why = "VMs keep running during its restart, but a migration in progress would be canceled";
    let restart = Action::run(&["systemctl", "try-restart", daemon]);
    (is_unread || will_change || is_new_directory).then(|| Gap::new("libvirt", found, why, vec![restart]))
}

/// After a reboot, an active pool may have no state file. Asking wakes libvirt, which starts its pools, so that must wait for the mount.
fn needs_start(host: &Host, goal: &Goal, pool: &str) -> bool {
    if goal.mounted.is_none() || host.has(format!("run/libvirt/storage/{pool}.xml")) {
        return false;
    }
    let active = host.ask(&["virsh", "--quiet", "--connect", "qemu:///system", "pool-list", "--name"]).unwrap_or_default();
    !active.lines().any(|line| line.trim() == pool)
}

/// A pool for the mount point or a directory in it is enough.
pub(crate) fn pool(host: &Host, goal: &Goal) -> Option<Gap> {
    let why = "libvirt's tools cannot create images on the volume";
    let pools = luna_guests::Host { root: host.root.clone(), ..luna_guests::Host::default() }.pools();
    let own = pools.iter().find(|(_, directory)| directory.as_ref().is_some_and(|directory| directory.starts_with(&goal.dir)));
    let name = goal.storage_name();
    if own.is_some_and(|(own_name, _)| *own_name != name) {
        return None;
    }
    if own.is_none() && pools.contains_key(&name) {
        let advice = format!("virsh pool-define-as NAME dir --target {}", luna_client::paste::path(&goal.dir));
        return Some(Gap::conflict("libvirt-pool", format!("the storage pool {name} is for another directory"), why, advice));
    }
    let virsh = |words: &[&str]| Action::run(&[&["virsh", "--quiet", "--connect", "qemu:///system"], words].concat());
    let mut actions = Vec::new();
    if own.is_none() {
        actions.push(virsh(&["pool-define-as", &name, "dir", "--target", &goal.dir.to_string_lossy()]));
    }
    if own.is_none() || needs_start(host, goal, &name) {
        actions.push(virsh(&["pool-start", &name]));
    }
    if !host.has(format!("etc/libvirt/storage/autostart/{name}.xml")) {
        actions.push(virsh(&["pool-autostart", &name]));
    }
    let found =
        if own.is_none() { "libvirt has no storage pool for the volume".into() } else { format!("the pool {name} is not always active") };
    (!actions.is_empty()).then(|| Gap::new("libvirt-pool", found, why, actions))
}
