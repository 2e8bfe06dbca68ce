//! Finds the images of a schedule and their snapshots.
//!
//! A *group* is snapshotted at the same instant and pruned alike: the images that are named on the command line, or those in one directory.
//!
//! Invariant: the search follows no symbolic links, stays on one mount, and skips hidden names.

use super::{create::MAX_IMAGES, mark, retention::Stamp};
use crate::cmd::disks::MIN_IMAGE_BYTES;
use crate::cmd::versions::{attribute::is_snapshot, names::dir_of};
use crate::escape::escaped;
use anyhow::{Context, Result};
use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsStr,
    fs::DirEntry,
    os::unix::fs::{DirEntryExt, MetadataExt},
    path::{Path, PathBuf},
};

/// A file with one of these extensions is an image whatever its size, because a VM also needs its EFI variables, TPM state and overlays.
const IMAGE_EXTENSIONS: [&str; 5] = ["raw", "img", "qcow2", "vmdk", "fd"];

/// All paths are canonical.
pub(super) enum Group {
    Images(BTreeSet<PathBuf>),
    Directory(PathBuf),
}

/// The state of a group for one schedule.
#[derive(Default)]
pub(super) struct Inventory {
    /// The snapshots of each image.
    pub(super) histories: BTreeMap<PathBuf, BTreeSet<Stamp>>,
    /// The snapshots of images that no longer exist.
    pub(super) orphans: BTreeMap<PathBuf, BTreeSet<Stamp>>,
    /// Files that could not be examined. They are left alone.
    pub(super) errors: Vec<anyhow::Error>,
}

impl Group {
    /// In the order in which they are locked.
    pub(super) fn directories(&self) -> BTreeSet<&Path> {
        match self {
            Self::Images(images) => images.iter().map(|image| dir_of(image)).collect(),
            Self::Directory(dir) => [dir.as_path()].into(),
        }
    }

    pub(super) fn inventory(&self, schedule: &OsStr) -> Result<Inventory> {
        let mut inventory = Inventory::default();
        let mut snapshots = BTreeMap::<PathBuf, BTreeSet<Stamp>>::new();
        // An image with several hard links is snapshotted under its first name.
        let mut inodes = BTreeSet::new();
        for dir in self.directories() {
            for entry in entries(dir)?.iter().filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_file())) {
                let path = entry.path();
                let examined = mark::read(&path, schedule).and_then(|scheduled| {
                    if let Some(scheduled) = scheduled {
                        snapshots.entry(scheduled.image).or_default().insert(scheduled.stamp);
                    } else if self.has_image(entry)? && inodes.insert(entry.ino()) {
                        inventory.histories.insert(path.clone(), BTreeSet::new());
                    }
                    Ok(())
                });
                // Another host may have deleted the file since it was listed.
                inventory.errors.extend(examined.err().filter(|_| !is_gone(&path)));
            }
        }
        for (image, stamps) in snapshots {
            if let Some(history) = inventory.histories.get_mut(&image) {
                *history = stamps;
            } else if matches!(self, Self::Directory(_)) && is_gone(&image) {
                inventory.orphans.insert(image, stamps);
            }
        }
        Ok(inventory)
    }

    fn has_image(&self, entry: &DirEntry) -> Result<bool> {
        let path = entry.path();
        if let Self::Images(images) = self {
            return Ok(images.contains(&path));
        }
        if is_hidden(entry) {
            return Ok(false);
        }
        let has_extension =
            path.extension().is_some_and(|extension| IMAGE_EXTENSIONS.iter().any(|known| extension.eq_ignore_ascii_case(known)));
        let is_large =
            || entry.metadata().map(|about| about.len() >= MIN_IMAGE_BYTES).with_context(|| format!("cannot read {}", escaped(&path)));
        Ok((has_extension || is_large()?) && !is_snapshot(&path)?)
    }
}

/// The directories in `dir` that may hold images.
pub(super) fn subdirectories(dir: &Path) -> Result<Vec<PathBuf>> {
    let device = dir.metadata().with_context(|| format!("cannot read {}", escaped(dir)))?.dev();
    let is_wanted = |entry: &DirEntry| {
        let is_dir = entry.file_type().is_ok_and(|kind| kind.is_dir());
        let is_other_mount = || entry.metadata().is_ok_and(|about| about.dev() != device);
        is_dir && !is_hidden(entry) && entry.file_name() != "lost+found" && !is_other_mount()
    };
    Ok(entries(dir)?.into_iter().filter(is_wanted).map(|entry| entry.path()).collect())
}

/// Sorted by name.
fn entries(dir: &Path) -> Result<Vec<DirEntry>> {
    let mut entries: Vec<DirEntry> = dir.read_dir().and_then(Iterator::collect).with_context(|| format!("cannot read {}", escaped(dir)))?;
    entries.sort_by_cached_key(DirEntry::file_name);
    Ok(entries)
}

fn is_hidden(entry: &DirEntry) -> bool {
    entry.file_name().as_encoded_bytes().starts_with(b".")
}

pub(super) fn is_gone(path: &Path) -> bool {
    path.symlink_metadata().is_err_and(|error| error.kind() == std::io::ErrorKind::NotFound)
}

/// Splits sorted images into batches that the daemon can snapshot atomically. A batch ends where two neighbors have the shortest common prefix,
/// which keeps the disks of a VM together if their names begin with its name.
pub(super) fn batches(mut images: &[PathBuf]) -> Vec<&[PathBuf]> {
    let mut batches = Vec::new();
    while !images.is_empty() {
        let common_prefix = |end: &usize| {
            let [last, next] = [end - 1, *end].map(|index| images[index].as_os_str().as_encoded_bytes());
            last.iter().zip(next).take_while(|(left, right)| left == right).count()
        };
        let end =
            if images.len() <= MAX_IMAGES { images.len() } else { (1..=MAX_IMAGES).rev().min_by_key(common_prefix).unwrap_or(MAX_IMAGES) };
        let (batch, rest) = images.split_at(end);
        batches.push(batch);
        images = rest;
    }
    batches
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_keep_the_disks_of_a_vm_together() {
        let images: Vec<PathBuf> = (100..200).flat_map(|vm| (0..5).map(move |disk| format!("/v/vm-{vm}-disk-{disk}.raw").into())).collect();
        let all = batches(&images);
        assert_eq!(all.concat(), images);
        assert!(all.iter().all(|batch| batch.len() <= MAX_IMAGES && batch.len() % 5 == 0));
        assert_eq!(batches(&images[..MAX_IMAGES]).len(), 1);
    }
}
