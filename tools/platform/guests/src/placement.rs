//! Decides where the definition of a guest is saved, which directories it has to itself, and what its jobs call it.
//!
//! Invariant: the source of a VM, and with it its history, changes only if its disks leave their directory, or if another guest moves into a
//! directory that is not named after it.

use crate::platforms::Volume;
use luna_client::images::{Entry, Kind, Policy, is_medium};
use luna_inventory::vms::Description;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// Tells a VM from a file or a directory with its name.
const SOURCE_SUFFIX: &str = ".vm";

/// Whether the definitions of the guests in a directory are saved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Interest {
    /// A job needs them.
    Wanted,
    /// Only those that are already there.
    Kept,
    /// Likewise, but a VM that also has a disk in a wanted directory moves to that one.
    Unwanted,
}

/// The directories that have the disks of a guest, in the order of its definition.
pub(crate) fn disk_directories(volume: &Volume, guest: &Description) -> Vec<PathBuf> {
    let mut directories = Vec::new();
    for disk in &guest.disks {
        let image = disk.layers.first().map(|layer| &layer.path);
        let link = disk.path.as_ref().filter(|path| Some(*path) != image);
        directories.extend(link.and_then(|link| volume.locate(&volume.root.join(link.parent()?))));
        directories.extend(image.and_then(|image| image.parent()).map(Path::to_owned));
    }
    directories
}

/// OpenNebula has the domain `one-5` in the directory `5`.
pub(crate) fn is_named_after(directory: &Path, guest: &Description) -> bool {
    let Some(name) = directory.file_name().and_then(|name| name.to_str()) else { return false };
    guest.name() == name || guest.uuid.as_deref() == Some(name) || guest.name().strip_prefix("one-") == Some(name)
}

/// The directory for the saved files. `None` if no job needs them.
pub(crate) fn home(
    volume: &Volume,
    guest: &Description,
    previous: Option<&Description>,
    interest: &dyn Fn(&Path) -> Interest,
) -> Option<PathBuf> {
    let mut candidates = disk_directories(volume, guest);
    candidates.sort_by_key(|directory| !is_named_after(directory, guest));
    // A policy may cover only a symbolic link to the directory of the VM.
    let links = guest.disks.iter().flat_map(|disk| &disk.path).flat_map(|path| volume.resolver.resolve(&volume.root.join(path)).links);
    candidates.extend(links.filter_map(|(link, _)| Some(volume.relative(link.parent()?))));
    let wanted = candidates.iter().find(|directory| interest(directory) == Interest::Wanted).cloned();
    let Some(previous) = previous else { return wanted };
    let stays = candidates.iter().any(|directory| directory == previous.home()) && interest(&previous.source) != Interest::Unwanted;
    // A guest that has moved away may have left its old images here. They must not pass for its disks.
    Some(wanted.filter(|_| !stays).unwrap_or_else(|| previous.home().to_owned()))
}

/// Whether a directory has a disk image that is not part of this guest.
fn has_other_images(volume: &Volume, directory: &Path, guest: &Description) -> bool {
    let own: BTreeSet<PathBuf> =
        guest.layers().map(|layer| &layer.path).chain(&guest.firmware).map(|path| volume.root.join(path)).collect();
    let is_other = |entry: &Entry| {
        !own.contains(&entry.path)
            && !entry.is_named_like_snapshot()
            && !is_medium(&entry.path)
            && matches!(entry.kind(), Ok(Kind::Image | Kind::SmallImage))
    };
    Policy::Schedule.list(&volume.root.join(directory)).map_or(true, |listing| listing.files.iter().any(is_other))
}

/// Sets the directories and the sources of the guests that `is_due` accepts. A guest that is new in its home has an empty source.
pub(crate) fn assign(volume: &Volume, guests: &mut [Description], is_due: impl Fn(usize) -> bool) {
    let used: Vec<BTreeSet<PathBuf>> = guests.iter().map(|guest| disk_directories(volume, guest).into_iter().collect()).collect();
    let mut guest_counts = BTreeMap::<&Path, usize>::new();
    used.iter().flatten().for_each(|directory| *guest_counts.entry(directory).or_default() += 1);
    let mut taken: BTreeSet<PathBuf> = guests.iter().map(|guest| guest.source.clone()).collect();
    for (index, guest) in guests.iter_mut().enumerate().filter(|(index, _)| is_due(*index)) {
        let home = guest.home().to_owned();
        let is_new = guest.source.is_empty();
        let is_alone_in = |directory: &Path| {
            directory.parent().is_some()
                && guest_counts.get(directory).copied().unwrap_or(0) == usize::from(used[index].contains(directory))
        };
        let can_take = |directory: &Path| {
            !taken.contains(directory)
                && (is_named_after(directory, guest) || is_alone_in(directory) && !has_other_images(volume, directory, guest))
        };
        let owns_home = if is_new {
            used[index].contains(&home) && can_take(&home)
        } else {
            guest.source == home && (is_named_after(&home, guest) || is_alone_in(&home))
        };
        let is_own = |directory: &&PathBuf| {
            **directory != home && is_alone_in(directory) && (owns_home && directory.starts_with(&home) || can_take(directory))
        };
        guest.directories = used[index].iter().filter(is_own).chain(owns_home.then_some(&home)).cloned().collect();
        let exists = |path: &Path| volume.root.join(path).symlink_metadata().is_ok();
        if owns_home {
            guest.source = home;
        } else if is_new || guest.source == home || volume.root.join(&guest.source).symlink_metadata().is_ok_and(|found| !found.is_dir()) {
            guest.source = home.join(guest.name());
            while taken.contains(&guest.source) || exists(&guest.source) {
                guest.source.as_mut_os_string().push(SOURCE_SUFFIX);
            }
        }
        taken.insert(guest.source.clone());
    }
}
