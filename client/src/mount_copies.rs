//! Finds the other mounts of a file system: bind mounts, and copies in the mount namespaces of containers and sandboxed services. The volume stays
//! mounted until the last of them is gone.
//!
//! Invariant: only `/proc` is read, so a mount that hangs cannot block the search.

use crate::mounts::{self, Mount};
use crate::paste::path;
use crate::processes::{self, Process, enumerate};
use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

/// A mount of the file system.
pub struct MountCopy {
    /// Its entry in the mount table of its namespace.
    pub mount: Mount,
    /// The mount that it is attached to, unless that lies outside the root directory of the process.
    parent: Option<Mount>,
    /// The target of `/proc/PID/ns/mnt`, if it can be read.
    pub namespace: Option<PathBuf>,
    /// The first process that sees it. `None` if it is in the namespace of this process.
    pub holder: Option<Process>,
}

impl MountCopy {
    /// Whether the kernel removes this mount together with `origin`: both are on the same directory of the same file system, and that of
    /// `origin` propagates its events here. See mount_namespaces(7).
    fn follows(&self, origin: &Self) -> bool {
        let (Some(parent), Some(origin_parent)) = (&self.parent, &origin.parent) else { return false };
        let Some(group) = origin_parent.peer_group else { return false };
        let receives = parent.peer_group == Some(group) || parent.masters.contains(&group);
        receives && parent.path_from_root(&self.mount.dir) == origin_parent.path_from_root(&origin.mount.dir)
    }
}

/// The mounts of the same file system that will remain when `mount` is unmounted.
pub fn remaining_after(mount: &Mount) -> Vec<MountCopy> {
    let (own, mut others): (Vec<_>, Vec<_>) = find(mount).into_iter().partition(|copy| copy.mount.id == mount.id);
    others.retain(|copy| !own.iter().any(|origin| copy.follows(origin)));
    others
}

/// Says what keeps the file system of `mount` alive and what to do, as a sentence without its subject. `None` if nothing is found.
pub fn describe_holders(mount: &Mount, daemon: Option<i32>) -> Option<String> {
    describe(&find(mount)).or_else(|| {
        let users = processes::describe(processes::find(&mount.device).iter(), daemon)?;
        Some(format!("is still in use by {users}; end that use to release the volume"))
    })
}

/// Says where these copies are and how to remove them, as a sentence without its subject. `None` if there are none.
pub fn describe(copies: &[MountCopy]) -> Option<String> {
    let first = copies.first()?;
    let place = |copy: &MountCopy| match &copy.holder {
        Some(holder) => format!("in the mount namespace of {holder}"),
        None => format!("on {}", path(&copy.mount.dir)),
    };
    let mut places: Vec<String> = copies.iter().map(place).collect();
    places.dedup();
    let dir = path(&first.mount.dir);
    let remedy = match &first.holder {
        Some(holder) => format!("stop that container or service, or run: umount -N {} -i {dir}", holder.pid),
        None => format!("run: luna umount {dir}"),
    };
    Some(format!("is still mounted {}; {remedy}", enumerate(places)))
}

/// All mounts of the file system of `mount`, beginning with those in this namespace.
pub fn find(mount: &Mount) -> Vec<MountCopy> {
    // The kernel gives the device number to the next mount as soon as the last copy is gone.
    let is_copy = |other: &&Mount| other.device == mount.device && other.kind == mount.kind && other.source == mount.source;
    search(is_copy)
}

/// One of the mounts with this device number, in any namespace.
pub fn any_with_device(device: &str) -> Option<Mount> {
    search(|mount| mount.device == device).into_iter().next().map(|copy| copy.mount)
}

fn search(is_wanted: impl Fn(&&Mount) -> bool) -> Vec<MountCopy> {
    let own_namespace = namespace_of("self");
    let mut copies: Vec<MountCopy> = Vec::new();
    let mut searched = BTreeSet::new();
    let others = processes::process_ids().into_iter().map(Some);
    for pid in [None].into_iter().chain(others) {
        let process = pid.map_or("self".into(), |pid| pid.to_string());
        let namespace = namespace_of(&process);
        // The mount table of a process lists only what is below its root directory.
        let view = (namespace.clone(), fs::read_link(format!("/proc/{process}/root")).ok());
        if namespace.is_none() || searched.contains(&view) {
            continue;
        }
        let Ok(table) = fs::read(format!("/proc/{process}/mountinfo")) else { continue };
        searched.insert(view);
        let table = mounts::parse(&table);
        for mount in table.iter().filter(&is_wanted) {
            if copies.iter().all(|known| known.mount.id != mount.id) {
                let parent = table.iter().find(|parent| parent.id == mount.parent_id).cloned();
                let holder = pid.filter(|_| namespace != own_namespace).map(Process::new);
                copies.push(MountCopy { mount: mount.clone(), parent, namespace: namespace.clone(), holder });
            }
        }
    }
    copies
}

/// The mount namespace of a process, which is given by its name in `/proc`.
pub fn namespace_of(process: &str) -> Option<PathBuf> {
    fs::read_link(format!("/proc/{process}/ns/mnt")).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn copy(parent: &str, dir: &str) -> MountCopy {
        let table = format!("1 0 8:1 {parent} - ext4 /dev/a rw\n2 1 0:50 / {dir} rw - fuse.luna lun rw\n");
        let mut table = mounts::parse(table.as_bytes());
        MountCopy { mount: table.remove(1), parent: table.pop(), namespace: None, holder: None }
    }

    #[test]
    fn an_unmount_propagates_to_peers_and_slaves_only() {
        let origin = copy("/ / rw shared:1", "/srv/vms");
        for (parent, dir, follows) in [
            ("/ / rw shared:1", "/srv/vms", true),
            ("/ / rw shared:7 master:1", "/srv/vms", true),
            ("/srv /host rw master:7 propagate_from:1", "/host/vms", true),
            ("/ / rw shared:1", "/mnt/bound", false),
            ("/ / rw master:2", "/srv/vms", false),
            ("/ / rw", "/srv/vms", false),
        ] {
            assert_eq!(copy(parent, dir).follows(&origin), follows, "{dir} below {parent}");
        }
        assert!(!origin.follows(&copy("/ / rw master:1", "/srv/vms")), "nothing propagates from a slave to its master");
    }
}
