//! Finds what keeps a volume mounted after its mount point was unmounted: bind mounts, and copies in the mount namespaces of containers and
//! sandboxed services, to which an unmount does not propagate.
//!
//! Invariant: only `/proc` is read, so a mount that hangs cannot block the search.

use crate::mounts::{self, Mount};
use luna_node::paste::path;
use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

/// Further copies are only counted.
const MAX_NAMED: usize = 5;

/// A remaining mount of the same file system.
struct MountCopy {
    dir: PathBuf,
    /// The first process that sees it. `None` if it is in the namespace of this process.
    holder: Option<Holder>,
}

struct Holder {
    pid: u32,
    name: String,
}

/// Says where the file system of `mount` is still mounted and what to do, as a sentence without its subject. `None` if no process sees it.
pub fn describe(mount: &Mount) -> Option<String> {
    let copies = find(mount);
    let first = copies.first()?;
    let place = |copy: &MountCopy| match &copy.holder {
        Some(holder) => format!("in the mount namespace of process {} ({})", holder.pid, holder.name),
        None => format!("on {}", path(&copy.dir)),
    };
    let mut places: Vec<String> = copies.iter().take(MAX_NAMED).map(place).collect();
    if copies.len() > MAX_NAMED {
        places.push(format!("in {} more places", copies.len() - MAX_NAMED));
    }
    let remedy = match &first.holder {
        Some(holder) => format!("stop that container or service, or run: umount -N {} -i {}", holder.pid, path(&first.dir)),
        None => format!("run: umount -i {}", path(&first.dir)),
    };
    Some(format!("is still mounted {}; {remedy}", places.join(" and ")))
}

/// All copies in this namespace, followed by one for each other namespace that has any.
fn find(mount: &Mount) -> Vec<MountCopy> {
    // The kernel gives the device number to the next mount as soon as the last copy is gone.
    let is_copy = |other: &Mount| other.device == mount.device && other.kind == mount.kind && other.source == mount.source;
    let own = mounts::table().unwrap_or_default().into_iter().filter(is_copy);
    let mut copies: Vec<MountCopy> = own.map(|copy| MountCopy { dir: copy.dir, holder: None }).collect();
    let mut reported: BTreeSet<PathBuf> = fs::read_link("/proc/self/ns/mnt").into_iter().collect();
    let mut searched = BTreeSet::new();
    for pid in process_ids() {
        let Ok(namespace) = fs::read_link(format!("/proc/{pid}/ns/mnt")) else { continue };
        // The mount table of a process lists only what is below its root directory.
        let root = fs::read_link(format!("/proc/{pid}/root")).ok();
        let view = (namespace.clone(), root);
        if reported.contains(&namespace) || searched.contains(&view) {
            continue;
        }
        let Ok(table) = fs::read(format!("/proc/{pid}/mountinfo")) else { continue };
        searched.insert(view);
        if let Some(copy) = mounts::parse(&table).into_iter().find(is_copy) {
            let name = fs::read(format!("/proc/{pid}/comm")).unwrap_or_default().trim_ascii_end().escape_ascii().to_string();
            copies.push(MountCopy { dir: copy.dir, holder: Some(Holder { pid, name }) });
            reported.insert(namespace);
        }
    }
    copies
}

fn process_ids() -> BTreeSet<u32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect()
}
