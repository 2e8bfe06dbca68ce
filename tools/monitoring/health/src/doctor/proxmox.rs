//! Checks of a Proxmox VE node. They find nothing on other hosts.
//!
//! Invariant: the path of a storage is looked up in the mount table and never accessed, so a mount that hangs cannot block them.

use super::kernel::MIN_VERSION_FOR_SHARED_MMAP;
use super::scene::{Finding, HOST, Scene, State, finding};
use luna_client::manual::page;
use luna_client::{mounts, paste};
use luna_setup::proxmox::{PLUGIN, Storage};
use luna_sys::kernel::version_of;
use std::path::Path;

/// HA starts the guests of a failed node after 120 s, and Luna needs some of that time to fence and recover the node.
const MAX_EVICTION_MS_FOR_HA: u64 = 90_000;

fn is_node(scene: &Scene) -> bool {
    scene.host().has_proxmox()
}

fn storages(scene: &Scene) -> Vec<Storage> {
    luna_setup::proxmox::storages(&scene.host()).into_iter().filter(|storage| storage.kind == "luna").collect()
}

/// Proxmox VE skips the sections of `storage.cfg` whose type it does not know, and writes the file back without them.
pub(super) fn plugin(scene: &Scene) -> Vec<Finding> {
    if !is_node(scene) || scene.root.join(PLUGIN).exists() {
        return Vec::new();
    }
    let advice = format!("install the package luna-proxmox on this node ({})", page("proxmox.md"));
    let ids: Vec<String> = storages(scene).into_iter().map(|storage| storage.id).collect();
    if ids.is_empty() {
        let why = "raw images on Luna volumes have no snapshots or linked clones in Proxmox VE";
        return vec![finding(State::Warn, HOST, "the Luna storage plugin is not installed", why, advice)];
    }
    let found = format!("the Luna storage plugin is not installed, but storage.cfg needs it for {}", ids.join(", "));
    let why = "changing any storage on this node deletes the Luna storages from the configuration of the whole cluster";
    vec![finding(State::Bad, HOST, found, why, advice)]
}

/// A storage whose path is not on a Luna mount is offline.
pub(super) fn storage(scene: &Scene) -> Vec<Finding> {
    if !is_node(scene) {
        return Vec::new();
    }
    let table = mounts::parse(scene.read("proc/self/mountinfo").as_bytes());
    let is_on_luna = |s: &Storage| {
        // Of two mounts on one directory, `max_by_key` returns the later one, which is the visible one.
        let above = table.iter().filter(|mount| Path::new(&s.path).starts_with(&mount.dir));
        above.max_by_key(|mount| mount.dir.as_os_str().len()).is_some_and(|mount| mount.is_luna() && !mount.is_standalone())
    };
    // Checking a LUN is the step before its first mount, so a missing mount is no fault then.
    let state = if scene.is_lun_given { State::Warn } else { State::Bad };
    let offline = |s: Storage| {
        let found = format!("its path {} is not on a Luna mount", s.path);
        let why = "the storage is offline on this node, so its guests can neither start nor migrate here";
        let advice = format!("mount the volume, or restrict the storage to the nodes that have it: pvesm set {} --nodes LIST", s.id);
        finding(state, &format!("storage {}", s.id), found, why, advice)
    };
    storages(scene).into_iter().filter(|s| s.is_used_on(&scene.host()) && !is_on_luna(s)).map(offline).collect()
}

/// A virtual TPM needs a recent kernel.
pub(super) fn kernel(scene: &Scene) -> Vec<Finding> {
    let release = scene.read("proc/sys/kernel/osrelease");
    if !is_node(scene) || version_of(&release).is_none_or(|version| version >= MIN_VERSION_FOR_SHARED_MMAP) {
        return Vec::new();
    }
    let why = "VMs whose TPM state is on a Luna volume, such as Windows 11, cannot start";
    let advice = "boot Linux 6.6 or later, or keep TPM state on another storage";
    vec![finding(State::Warn, HOST, format!("it runs Linux {release}"), why, advice)]
}

/// A failed node must be recovered before HA starts its guests elsewhere.
pub(super) fn high_availability(scene: &Scene) -> Vec<Finding> {
    let Some(mount) = scene.mount.as_ref().filter(|_| is_node(scene)) else { return Vec::new() };
    let timing = &scene.status().timing;
    let limit_seconds = MAX_EVICTION_MS_FOR_HA / 1000;
    let too_long = |(setting, ms): (&str, u64)| {
        let found = format!("{setting} is {} s, so a failed node may keep its images locked for that long", ms / 1000);
        let why = "Proxmox VE HA restarts the guests of a failed node after about two minutes, and those starts may time out";
        let advice = format!("if HA manages guests on this volume, run: luna tune {} {setting}={limit_seconds}s", paste::path(&mount.dir));
        finding(State::Warn, &mount.dir.display().to_string(), found, why, advice)
    };
    [("lease", timing.lease), ("failover", timing.failover)]
        .into_iter()
        .filter(|(_, ms)| *ms > MAX_EVICTION_MS_FOR_HA)
        .map(too_long)
        .collect()
}
