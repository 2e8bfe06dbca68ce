//! Checks of a Proxmox VE node. They find nothing on other hosts.
//!
//! Invariant: the path of a storage is looked up in the mount table and never accessed, so a mount that hangs cannot block them.

use super::kernel::MIN_VERSION_FOR_SHARED_MMAP;
use super::scene::{Finding, HOST, Scene, State, finding};
use luna_client::manual::page;
use luna_client::{mounts, paste};
use luna_setup::proxmox::{PLUGIN, Storage};
use luna_sys::kernel::version_of;
use std::path::{Path, PathBuf};

/// HA starts the guests of a failed node after 120 s, and Luna needs some of that time to fence and recover the node.
const MAX_EVICTION_MS_FOR_HA: u64 = 90_000;

fn is_node(scene: &Scene) -> bool {
    scene.host().has_proxmox()
}

fn storages(scene: &Scene, kind: &str) -> Vec<Storage> {
    luna_setup::proxmox::storages(&scene.host()).into_iter().filter(|storage| storage.kind == kind).collect()
}

/// The mount point of the Luna volume that holds the path of a storage.
fn luna_mount_of(scene: &Scene, storage: &Storage) -> Option<PathBuf> {
    let table = mounts::parse(scene.read("proc/self/mountinfo").as_bytes());
    // Of two mounts on one directory, `max_by_key` returns the later one, which is the visible one.
    let above = table.into_iter().filter(|mount| Path::new(&storage.path).starts_with(&mount.dir));
    let visible = above.max_by_key(|mount| mount.dir.as_os_str().len())?;
    (visible.is_luna() && !visible.is_standalone()).then_some(visible.dir)
}

/// Proxmox VE skips the sections of `storage.cfg` whose type it does not know, and writes the file back without them.
pub(super) fn plugin(scene: &Scene) -> Vec<Finding> {
    if !is_node(scene) || scene.root.join(PLUGIN).exists() {
        return Vec::new();
    }
    let advice = format!("install the package luna-proxmox on this node ({})", page("proxmox.md"));
    let ids: Vec<String> = storages(scene, "luna").into_iter().map(|storage| storage.id).collect();
    if ids.is_empty() {
        let is_directory_chosen = storages(scene, "dir").iter().any(|storage| luna_mount_of(scene, storage).is_some());
        if is_directory_chosen {
            return Vec::new();
        }
        let why = "raw images on Luna volumes have no snapshots or linked clones in Proxmox VE";
        return vec![finding(State::Warn, HOST, "the Luna storage plugin is not installed", why, advice)];
    }
    let found = format!("the Luna storage plugin is not installed, but storage.cfg needs it for {}", ids.join(", "));
    let why = "changing any storage on this node deletes the Luna storages from the configuration of the whole cluster";
    vec![finding(State::Bad, HOST, found, why, advice)]
}

/// A storage whose path is not on a Luna mount is offline, or must be.
pub(super) fn storage(scene: &Scene) -> Vec<Finding> {
    if !is_node(scene) {
        return Vec::new();
    }
    // Checking a LUN is the step before its first mount, so a missing mount is no fault then.
    let state = if scene.is_lun_given { State::Warn } else { State::Bad };
    let offline = |s: Storage| {
        let found = format!("its path {} is not on a Luna mount", s.path);
        let why = "the storage is offline on this node, so its guests can neither start nor migrate here";
        let advice = format!("mount the volume, or restrict the storage to the nodes that have it: pvesm set {} --nodes LIST", s.id);
        finding(state, &format!("storage {}", s.id), found, why, advice)
    };
    let used = |kind| storages(scene, kind).into_iter().filter(|storage| storage.is_used_on(&scene.host()));
    let offline = used("luna").filter(|storage| luna_mount_of(scene, storage).is_none()).map(offline);
    offline.chain(used("dir").filter_map(|storage| unguarded(scene, &storage))).collect()
}

/// Proxmox VE takes any directory for a directory storage, unless it knows that a mount belongs there.
fn unguarded(scene: &Scene, storage: &Storage) -> Option<Finding> {
    let dir = luna_mount_of(scene, storage).filter(|dir| !storage.requires_mount_on(dir))?;
    let why = "while the volume is not mounted, its files would go to the local disk";
    let advice = format!("pvesm set {} --is_mountpoint {}", storage.id, paste::path(&dir));
    Some(finding(State::Warn, &format!("storage {}", storage.id), "it does not require the Luna mount", why, advice))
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
