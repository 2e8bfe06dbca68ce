//! The images and snapshots of a volume with their space and their I/O, as `luna disks` shows them.
//!
//! The daemon knows the traffic of all hosts by inode. This adds the names and the space from [`luna_client::images`], so it blocks while the LUN is
//! unreachable. Only [`disks_in_use`] does not access the volume.

pub mod deleted;
mod disk;
mod reclaimable;
mod snapshots;
mod space;

pub use disk::{Disk, Opener};
pub use reclaimable::{Ancestor, ChainSpace, ancestor_of, origin_of, reclaimable_bytes, reclaimable_in_chain};
pub use snapshots::Snapshot;
pub use space::{STILL_FREEING, SpaceReader, human_or_unknown};

use crate::jobs::STORE_DIRECTORY;
use anyhow::Result;
use luna_client::concurrent;
use luna_client::images::{Entry, Policy};
use luna_client::mounts;
use luna_client::snapshots::attribute::UnknownAttribute;
use luna_client::snapshots::hidden;
use luna_client::snapshots::names::possible_images;
use luna_control::{Status, disks::OpenDisk};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The snapshots that the policy admits, grouped by image, oldest first.
pub fn all_snapshots(mount: &mounts::Mount, policy: Policy) -> Result<Vec<Snapshot>> {
    let (mut files, _) = scan(&mount.dir, policy)?;
    count_exclusive(&SpaceReader::quick(), files.iter_mut().filter(|(_, file)| file.is_snapshot));
    Ok(snapshots::among(&mount.dir, &files))
}

/// What the daemons know without the volume. They do not know whether a file without a path is deleted.
pub fn disks_in_use(mount: &mounts::Mount, traffic: &[OpenDisk]) -> Vec<Disk> {
    deleted::find(traffic, &BTreeSet::new(), &mount.device).into_iter().map(|disk| Disk { deleted: false, ..disk }).collect()
}

/// The images that the policy admits, and those that are deleted but still open. Only `counts_each_snapshot` gives them a
/// `snapshots_exclusive`, which takes far longer than the other figures.
pub fn all_disks(mount: &mounts::Mount, traffic: &[OpenDisk], policy: Policy, counts_each_snapshot: bool) -> Result<Vec<Disk>> {
    let spaces = SpaceReader::quick();
    let mut entries = policy.walk(&mount.dir).collect::<Result<Vec<Entry>>>()?;
    let (mut chained, mut named) =
        if counts_each_snapshot { Default::default() } else { take_chains(&spaces, &mount.dir, policy, &mut entries) };
    let (mut files, others) = examine(&mount.dir, policy, entries)?;
    named.extend(others);
    let mut groups = take_snapshots(&mut files);
    take_backup_bases(&spaces, &mount.dir, &mut files, &mut groups);
    count_exclusive(
        &spaces,
        files.iter_mut().chain(groups.values_mut().filter(|group| counts_each_snapshot || group.len() == 1).flatten()),
    );
    concurrent::map(files.iter_mut(), |(image, disk)| {
        add_totals(&spaces, image, disk, groups.get(image).unwrap_or(&Files::new()));
    });
    files.append(&mut chained);
    Ok(files.into_values().chain(deleted_disks(mount, traffic, policy, named)?).collect())
}

fn add_totals(spaces: &SpaceReader, image: &Path, disk: &mut Disk, snapshots: &Files) {
    let mut paths = Vec::from_iter(snapshots.keys().cloned());
    disk.snapshots = paths.len() as u64;
    disk.snapshots_exclusive = snapshots.values().map(|snapshot| snapshot.exclusive).sum();
    disk.snapshots_reclaimable = match paths.len() {
        0 | 1 => disk.snapshots_exclusive,
        _ => freed_together(spaces, &paths, &[image.to_owned()], disk.snapshots_exclusive),
    };
    paths.push(image.to_owned());
    disk.reclaimable = if snapshots.is_empty() { disk.exclusive } else { freed_together(spaces, &paths, &[], None) };
}

/// Removes the images whose snapshots the daemon can sum up in one reply, together with those snapshots. Returns the images, and the inode
/// numbers of all removed files. Examining each snapshot would take five requests, and a large volume has more of them than cached locks.
fn take_chains(spaces: &SpaceReader, root: &Path, policy: Policy, entries: &mut Vec<Entry>) -> (Files, BTreeSet<u64>) {
    let mut groups = BTreeMap::<OsString, Vec<Entry>>::new();
    for entry in entries.drain(..) {
        let image = possible_images(&entry.path).last().unwrap_or_else(|| entry.path.clone());
        groups.entry(image.into()).or_default().push(entry);
    }
    let mut images = Files::new();
    let mut named = BTreeSet::new();
    for (disk, group) in concurrent::map(groups.into_values(), |group| (describe_chain(spaces, root, policy, &group), group)) {
        if let Some(disk) = disk {
            named.extend(group.iter().map(|entry| entry.inode));
            images.insert(root.join(&disk.file), *disk);
        } else {
            entries.extend(group);
        }
    }
    (images, named)
}

/// `group` is sorted by name, so the image comes first. A single snapshot is left to the count of its exclusive space.
fn describe_chain(spaces: &SpaceReader, root: &Path, policy: Policy, group: &[Entry]) -> Option<Box<Disk>> {
    let (image, snapshots) = group.split_first().filter(|(image, snapshots)| snapshots.len() > 1 && !image.is_named_like_snapshot())?;
    let mut disk = describe(root, policy, image).ok()?.filter(|disk| !disk.is_snapshot)?;
    disk.snapshots = snapshots.len() as u64;
    let chain = reclaimable_in_chain(spaces, &image.path, snapshots.iter().map(|entry| entry.inode).collect())?;
    disk.snapshots_reclaimable = Some(chain.without_image);
    let count_each = || freed_together(spaces, &Vec::from_iter(group.iter().map(|entry| entry.path.clone())), &[], None);
    disk.reclaimable = chain.with_image.or_else(count_each);
    disk.exclusive = spaces.read(&image.path).ok()?.map(|space| space.exclusive);
    Some(disk)
}

/// The images of [`all_disks`] without the totals of their snapshots, and [`all_snapshots`], from one scan.
pub fn images_and_snapshots(mount: &mounts::Mount, traffic: &[OpenDisk], policy: Policy) -> Result<(Vec<Disk>, Vec<Snapshot>)> {
    let (mut files, named) = scan(&mount.dir, policy)?;
    count_exclusive(&SpaceReader::quick(), files.iter_mut());
    let snapshots = snapshots::among(&mount.dir, &files);
    let images = files.into_values().filter(|file| !file.is_snapshot).chain(deleted_disks(mount, traffic, policy, named)?);
    Ok((images.collect(), snapshots))
}

/// One file of any size, with its snapshots. `image` has no symbolic links.
pub fn one_disk(mount: &mounts::Mount, image: &Path) -> Result<(Disk, Vec<Snapshot>)> {
    let mut entries = Policy::AllFiles.list(image.parent().unwrap_or(image))?.files;
    if !hidden::files_of(image)?.is_empty() {
        entries.extend(Policy::AllFiles.list(&hidden::directory_of(image))?.files);
    }
    entries.retain(|entry| entry.path == image || possible_images(&entry.path).any(|other| other == image));
    let (mut files, _) = examine(&mount.dir, Policy::AllFiles, entries)?;
    let spaces = SpaceReader::quick();
    count_exclusive(&spaces, files.iter_mut());
    let snapshots = snapshots::among(&mount.dir, &files);
    let mut groups = take_snapshots(&mut files);
    // Only root can read the store.
    let bases = Policy::AllFiles
        .walk(&mount.dir.join(STORE_DIRECTORY))
        .flatten()
        .filter(|entry| !entry.path.with_file_name("").ends_with(STORE_DIRECTORY));
    let (bases, _) = examine(&mount.dir, Policy::AllFiles, bases.collect())?;
    files.extend(bases.into_iter().filter(|(_, base)| base.is_snapshot));
    take_backup_bases(&spaces, &mount.dir, &mut files, &mut groups);
    let mut group = groups.remove(image).unwrap_or_default();
    count_exclusive(&spaces, group.iter_mut().filter(|(_, snapshot)| snapshot.exclusive.is_none()));
    let mut disk = files.remove(image).ok_or_else(|| anyhow::anyhow!("it is not a regular file"))?;
    add_totals(&spaces, image, &mut disk, &group);
    Ok((disk, snapshots))
}

/// The open files that are not among those that a scan has `named`.
fn deleted_disks(mount: &mounts::Mount, traffic: &[OpenDisk], policy: Policy, mut named: BTreeSet<u64>) -> Result<Vec<Disk>> {
    if !traffic.iter().all(|file| named.contains(&file.inode)) {
        // A file that was renamed during the scan may have been missed.
        for entry in policy.walk(&mount.dir) {
            named.insert(entry?.inode);
        }
    }
    Ok(deleted::find(traffic, &named, &mount.device))
}

/// Adds what the hosts do with the disk.
pub fn add_traffic(disk: &mut Disk, traffic: &[OpenDisk], status: &Status) {
    let mut count = 0.0;
    let mut total_us = 0.0;
    for host in traffic.iter().filter(|t| t.inode == disk.inode) {
        disk.reads_per_s += host.read.per_s;
        disk.writes_per_s += host.write.per_s;
        disk.bytes_per_s += host.read.bytes_per_s + host.write.bytes_per_s;
        for kind in [&host.read, &host.write] {
            count += kind.per_s;
            total_us += kind.per_s * kind.latency_us;
        }
        let since = Some(host.writing_since_ms).filter(|ms| *ms > 0 && host.writers > 0);
        // a host that has failed is no member, and its last report is still there for some seconds
        let name = status.member(host.slot).map(|m| m.name.as_str());
        disk.open_on.extend(name.map(str::to_owned));
        if let (Some(since), Some(name)) = (since, name) {
            disk.writers.push(name.to_owned());
            disk.writing_since_ms = Some(disk.writing_since_ms.map_or(since, |old| old.min(since)));
        }
    }
    disk.latency_us = if count > 0.0 { (total_us / count).round() } else { 0.0 };
}

/// Files by their full path.
type Files = BTreeMap<PathBuf, Disk>;

/// The files that the policy admits, without their exclusive space, and the inode numbers of all files.
fn scan(root: &Path, policy: Policy) -> Result<(Files, BTreeSet<u64>)> {
    examine(root, policy, policy.walk(root).collect::<Result<_>>()?)
}

fn examine(root: &Path, policy: Policy, entries: Vec<Entry>) -> Result<(Files, BTreeSet<u64>)> {
    // A file may be deleted at any time.
    let examine = |entry: Entry| entry.metadata().is_ok().then(|| (entry.inode, describe(root, policy, &entry)));
    let mut found = BTreeMap::new();
    let mut named = BTreeSet::new();
    for (inode, disk) in concurrent::map(entries, examine).into_iter().flatten() {
        named.insert(inode);
        found.extend(disk?.map(|disk| (root.join(&disk.file), *disk)));
    }
    Ok((found, named))
}

fn describe(root: &Path, policy: Policy, entry: &Entry) -> Result<Option<Box<Disk>>> {
    if !policy.admits(entry)? {
        return Ok(None);
    }
    let metadata = entry.metadata()?;
    Ok(Some(Box::new(Disk {
        file: entry.path.strip_prefix(root)?.to_owned(),
        claim: crate::kubernetes::claim_of(&entry.path),
        inode: entry.inode,
        size: metadata.len(),
        used: metadata.blocks() * 512,
        ctime_ms: metadata.ctime().saturating_mul(1000).saturating_add(metadata.ctime_nsec() / 1_000_000),
        // The file may have been deleted meanwhile.
        is_snapshot: entry.is_snapshot().unwrap_or_else(|_| entry.is_named_like_snapshot()),
        ..Disk::default()
    })))
}

fn count_exclusive<'a>(spaces: &SpaceReader, files: impl Iterator<Item = (&'a PathBuf, &'a mut Disk)>) {
    concurrent::map(files, |(path, file)| {
        file.exclusive = match spaces.read(path) {
            Ok(space) => space.map(|space| space.exclusive),
            // A daemon that cannot count has no snapshots either.
            Err(error) => error.is::<UnknownAttribute>().then_some(file.used),
        };
    });
}

/// Removes the snapshots that are named after one of the images, and returns them by image.
fn take_snapshots(files: &mut Files) -> BTreeMap<PathBuf, Files> {
    let with_image = |path: &PathBuf| Some((path.clone(), snapshots::image_of(path, files).filter(|image| files.contains_key(image))?));
    let pairs: Vec<_> = files.iter().filter(|(_, file)| file.is_snapshot).filter_map(|(path, _)| with_image(path)).collect();
    let mut groups = BTreeMap::<PathBuf, Files>::new();
    for (path, image) in pairs {
        groups.entry(image).or_default().extend(files.remove_entry(&path));
    }
    groups
}

/// Adds the snapshots that backups keep in the job store to the groups of their images. Only their descent tells whose they are.
fn take_backup_bases(spaces: &SpaceReader, root: &Path, files: &mut Files, groups: &mut BTreeMap<PathBuf, Files>) {
    let store = root.join(STORE_DIRECTORY);
    let bases = files.iter().filter(|(path, file)| file.is_snapshot && path.starts_with(&store));
    let bases = BTreeMap::from_iter(bases.map(|(path, file)| (file.inode, path.clone())));
    if bases.is_empty() {
        return;
    }
    let bases_of = |(image, disk): (&PathBuf, &Disk)| {
        let beside = BTreeSet::from_iter(groups.get(image).into_iter().flatten().map(|(_, snapshot)| snapshot.inode));
        let mut found = Vec::new();
        let mut inode = disk.inode;
        // Any other version may be where a clone has branched off.
        for generation in 0.. {
            let Ok(Some(origin)) = origin_of(spaces, image, generation, inode) else { break };
            if !bases.contains_key(&origin) && !beside.contains(&origin) {
                break;
            }
            found.extend(bases.get(&origin).map(|base| (image.clone(), base.clone())));
            inode = origin;
        }
        found
    };
    let pairs = concurrent::map(files.iter().filter(|(_, file)| !file.is_snapshot), bases_of);
    for (image, base) in pairs.into_iter().flatten() {
        groups.entry(image).or_default().extend(files.remove_entry(&base));
    }
}

/// [`reclaimable_bytes`] for a listing. `one_by_one` is the sum of the exclusive space of the snapshots, if that is known.
pub fn freed_together(spaces: &SpaceReader, snapshots: &[PathBuf], remaining: &[PathBuf], one_by_one: Option<u64>) -> Option<u64> {
    reclaimable_bytes(spaces, snapshots, remaining).ok().map(|together| together.max(one_by_one.unwrap_or(0)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use luna_control::Reply;
    use serde_json::json;

    #[test]
    fn traffic_of_all_hosts_is_added() {
        let one = |slot: u32, per_s: u32, us: u32| {
            let write = json!({ "per_s": per_s, "bytes_per_s": per_s * 4096, "latency_us": us });
            Reply::new(json!({ "inode": 7, "slot": slot, "writers": 1, "writing_since_ms": 5 + slot, "read": {}, "write": write })).fields
        };
        let mut disk = Disk { inode: 7, ..Disk::default() };
        add_traffic(
            &mut disk,
            &[one(0, 100, 200), one(1, 300, 600)],
            &Reply::new(json!({ "members": [{ "slot": 0, "name": "kvm1" }, { "slot": 1, "name": "kvm2" }] })).fields,
        );
        assert_eq!((disk.writes_per_s, disk.latency_us, disk.writing_since_ms), (400.0, 500.0, Some(5)));
        assert_eq!(disk.writers, ["kvm1", "kvm2"]);
    }
}
