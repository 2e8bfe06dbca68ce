//! Finds the images of a schedule and their snapshots.
//!
//! A *group* is snapshotted at the same instant and pruned alike: the images that are named on the command line, those in one directory,
//! or the disks of one VM.
//!
//! Invariant: the search follows no symbolic links, and stays on one mount. It skips hidden names, except for the hidden snapshots of a VM.

use super::mark::{self, Terms};
use super::retention::{self, Stamp};
use anyhow::{Context, Result};
use luna_client::escape::escaped;
use luna_client::images::{Entry, Kind, Listing, Policy};
use luna_client::snapshots::create::{Location, MAX_IMAGES};
use luna_client::snapshots::hidden;
use luna_client::snapshots::names::{dir_of, image_of};
use luna_inventory::vm_files::FileId;
use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsStr,
    path::{Path, PathBuf},
};

/// All paths are canonical.
pub(super) enum Group {
    Images(BTreeSet<PathBuf>),
    Directory(PathBuf),
    /// In its own `directories`, the snapshots of deleted images count as its orphans.
    Vm {
        images: BTreeSet<PathBuf>,
        directories: BTreeSet<PathBuf>,
        /// The former overlays, whose snapshots expire with those of the images.
        committed: BTreeSet<PathBuf>,
        /// Where its new snapshots go.
        location: Location<'static>,
        /// The files `IMAGE@NAME` that the caller has seen beside the images.
        named_beside: Vec<PathBuf>,
    },
}

/// The state of a group for one schedule.
#[derive(Default)]
pub(super) struct Inventory {
    /// The snapshots of each image.
    pub(super) histories: BTreeMap<PathBuf, BTreeSet<Stamp>>,
    /// The snapshots of images that no longer exist.
    pub(super) orphans: BTreeMap<PathBuf, BTreeSet<Stamp>>,
    /// The file that each image is now.
    pub(super) ids: BTreeMap<PathBuf, FileId>,
    inodes: BTreeSet<u64>,
    /// What the snapshots of each image have recorded.
    pub(super) terms: BTreeMap<PathBuf, BTreeMap<Stamp, Terms>>,
    /// A symbolic link or a device may stand for a disk.
    pub(super) has_special_files: bool,
    /// Files that could not be examined. They are left alone.
    pub(super) errors: Vec<anyhow::Error>,
}

impl Inventory {
    /// Adds a file if it is a snapshot of the schedule, or an image of the group.
    fn add(&mut self, path: &Path, schedule: &OsStr, is_image: impl FnOnce() -> Result<bool>) {
        let examined = mark::read(path, schedule).and_then(|scheduled| {
            if let Some(scheduled) = scheduled {
                self.terms.entry(scheduled.image).or_default().insert(scheduled.stamp, scheduled.terms);
            } else if is_image()? {
                let id = FileId::of(path)?;
                // An image with several hard links is snapshotted under its first name.
                if self.inodes.insert(id.inode) {
                    self.ids.insert(path.to_owned(), id);
                    self.histories.insert(path.to_owned(), BTreeSet::new());
                }
            }
            Ok(())
        });
        // Another host may have deleted the file since it was listed.
        self.errors.extend(examined.err().filter(|_| !is_gone(path)));
    }

    /// Oldest first.
    pub(super) fn terms_of(&self, image: &Path) -> impl DoubleEndedIterator<Item = (&Stamp, &Terms)> {
        self.terms.get(image).into_iter().flatten()
    }

    /// Whether the last snapshot with the name of an image is that of another file.
    pub(super) fn is_replaced(&self, image: &Path) -> bool {
        self.terms_of(image).next_back().and_then(|(_, terms)| terms.image).is_some_and(|id| self.ids.get(image) != Some(&id))
    }

    /// The last snapshot of each file that had the name of this image before. It may be all that is left of that file.
    pub(super) fn last_of_predecessors(&self, image: &Path) -> BTreeSet<Stamp> {
        let last: BTreeMap<FileId, Stamp> = self.terms_of(image).filter_map(|(stamp, terms)| Some((terms.image?, *stamp))).collect();
        last.into_iter().filter(|(id, _)| self.ids.get(image) != Some(id)).map(|(_, stamp)| stamp).collect()
    }

    /// The retention that satisfies what was last recorded for each image.
    pub(super) fn stored_policy(&self) -> Option<retention::Policy> {
        let last = |image: &PathBuf| self.terms_of(image).rev().find_map(|(_, terms)| terms.policy);
        self.histories.keys().filter_map(last).reduce(retention::Policy::union)
    }
}

impl Group {
    /// In the order in which they are locked.
    pub(super) fn directories(&self) -> BTreeSet<&Path> {
        match self {
            Self::Images(images) | Self::Vm { images, .. } => images.iter().map(|image| dir_of(image)).collect(),
            Self::Directory(dir) => [dir.as_path()].into(),
        }
    }

    pub(super) fn committed(&self) -> impl Iterator<Item = &PathBuf> {
        let overlays = if let Self::Vm { committed, .. } = self { Some(committed) } else { None };
        overlays.into_iter().flatten()
    }

    pub(super) fn location(&self) -> Location<'static> {
        if let Self::Vm { location, .. } = self { *location } else { Location::Beside }
    }

    /// The directories in which an interrupted run may have left temporary files.
    pub(super) fn target_directories(&self) -> Vec<PathBuf> {
        match self {
            Self::Vm { images, location: Location::Hidden, .. } => images.iter().map(|image| hidden::directory_of(image)).collect(),
            _ => self.directories().into_iter().map(Path::to_owned).collect(),
        }
    }

    /// The images of a VM, and the files that may be its snapshots. A directory that hundreds of VMs may share is listed only if new
    /// snapshots go there, because only then can another run have added some.
    fn files_of_vm(&self) -> Result<BTreeSet<PathBuf>> {
        let Self::Vm { images, directories, location, named_beside, .. } = self else { return Ok(BTreeSet::new()) };
        let mut files = BTreeSet::from_iter(images.iter().chain(named_beside).cloned());
        let mut with_hidden = images.clone();
        for dir in self.directories() {
            let is_own = directories.contains(dir);
            if is_own {
                with_hidden.extend(hidden::images_in(dir)?.into_iter().filter(|image| is_gone(image)));
            }
            if is_own || *location == Location::Beside {
                let is_former_disk = |image: &Path| is_own && is_gone(image);
                let is_of_vm = |file: &PathBuf| image_of(file).is_some_and(|image| images.contains(&image) || is_former_disk(&image));
                files.extend(list(dir)?.files.into_iter().map(|entry| entry.path).filter(is_of_vm));
            }
        }
        for image in with_hidden {
            let found = hidden::files_of(&image).with_context(|| format!("cannot read {}", escaped(hidden::directory_of(&image))))?;
            files.extend(found);
        }
        Ok(files)
    }

    pub(super) fn inventory(&self, schedule: &OsStr) -> Result<Inventory> {
        let mut inventory = Inventory::default();
        if let Self::Vm { images, .. } = self {
            for path in self.files_of_vm()? {
                inventory.add(&path, schedule, || Ok(images.contains(&path)));
            }
        } else {
            for dir in self.directories() {
                let listing = list(dir)?;
                inventory.has_special_files |= !listing.skipped.is_empty();
                for entry in &listing.files {
                    inventory.add(&entry.path, schedule, || self.has_image(entry));
                }
            }
        }
        for (image, terms) in &inventory.terms {
            let stamps = terms.keys().copied().collect();
            if let Some(history) = inventory.histories.get_mut(image) {
                *history = stamps;
            } else if !matches!(self, Self::Images(_)) && !self.committed().any(|overlay| overlay == image) && is_gone(image) {
                inventory.orphans.insert(image.clone(), stamps);
            }
        }
        Ok(inventory)
    }

    fn has_image(&self, entry: &Entry) -> Result<bool> {
        match self {
            Self::Images(images) | Self::Vm { images, .. } => Ok(images.contains(&entry.path)),
            Self::Directory(_) => Ok(Policy::Schedule.admits(entry)? && matches!(entry.kind()?, Kind::Image | Kind::SmallImage)),
        }
    }
}

/// The directories in `dir` that may hold images.
pub(super) fn subdirectories(dir: &Path) -> Result<Vec<PathBuf>> {
    Ok(list(dir)?.directories)
}

fn list(dir: &Path) -> Result<Listing> {
    Policy::Schedule.list(dir).with_context(|| format!("cannot read {}", escaped(dir)))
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
