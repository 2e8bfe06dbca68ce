//! Derives the description of a guest from what this host knows, and matches it with the one that is saved. It writes nothing.

use crate::firmware::Firmware;
use crate::guest::{Disk, Guest, GuestId, Medium};
use crate::placement::{self, Interest, disk_directories};
use crate::platforms::Volume;
use luna_inventory::jobs::JobStore;
use luna_inventory::vms::description::{DescribedDisk, DescribedMedium, Layer};
use luna_inventory::vms::{Description, GuestNumber, Place};
use std::path::{Path, PathBuf};

/// The snapshots of still earlier overlays of a disk are reported as leftovers.
const MAX_COMMITTED_OVERLAYS: usize = 100;

/// Which definitions to save. Paths on the volume are relative to its root.
pub struct Request<'a> {
    /// That of the volume.
    pub store: &'a JobStore,
    /// The descriptions that a search has found. The catalog may lack them.
    pub found: &'a [Description],
    /// Leaves all other guests alone.
    pub only: Option<&'a Description>,
    /// If the volume has all files of that guest as they are now, the records of the other guests are not even read.
    pub skips_unchanged: bool,
    /// A copy follows, so the headers of all disks and the files on shares are read too.
    pub is_for_copy: bool,
    /// For a directory or a VM.
    pub interest: &'a dyn Fn(&Path) -> Interest,
    /// Whether another volume protects the disk with this absolute path as the VM needs it. `None` if this host cannot tell.
    pub is_protected_elsewhere: &'a dyn Fn(&Path, &Path) -> Option<bool>,
}

/// What this host knows about a guest.
pub(crate) struct Draft {
    pub(crate) guest: Guest,
    /// It has no source, directories or copies yet.
    pub(crate) description: Description,
    pub(crate) firmware: Firmware,
}

pub(crate) struct Drafter<'a> {
    pub(crate) request: &'a Request<'a>,
    pub(crate) volume: &'a Volume,
}

impl Drafter<'_> {
    /// Finds the description that a guest replaces: its own, or else that of an ended guest whose name and place it has taken. Names are
    /// unique only on one host, or in one cluster.
    pub(crate) fn position(&self, id: &GuestId, guest: &Description, earlier: &[Description]) -> Option<usize> {
        let file_name = id.file_name();
        let has_given_way = |old: &Description| {
            old.definition.ends_with(&file_name)
                && (old.layers().any(|layer| guest.images().any(|own| own == layer.path))
                    || !old.images().any(|image| self.volume.root.join(image).symlink_metadata().is_ok())
                    || old.uuid == guest.uuid && self.may_live_in(guest, old.home()))
        };
        earlier.iter().position(|old| old.owner == guest.owner).or_else(|| earlier.iter().position(has_given_way))
    }

    fn may_live_in(&self, guest: &Description, home: &Path) -> bool {
        let directories = disk_directories(self.volume, guest);
        directories.is_empty() || directories.iter().any(|directory| directory == home)
    }

    fn describe(&self, disk: &Disk) -> DescribedDisk {
        let resolved = self.volume.resolve(disk);
        let image = resolved.iter().filter(|resolved| resolved.place == Place::Volume);
        DescribedDisk {
            label: disk.label.clone(),
            name: disk.source.clone(),
            layers: image.map(|image| Layer { path: self.volume.relative(&image.path), format: disk.format }).collect(),
            path: resolved.and_then(|resolved| resolved.entry).map(|entry| self.volume.relative(&entry)),
            format: disk.format,
            skips_backup: self.volume.skips_backup(disk),
            committed: Vec::new(),
            is_protected_elsewhere: false,
        }
    }

    fn describe_medium(&self, medium: &Medium) -> DescribedMedium {
        let path = medium.path.as_deref().filter(|path| path.is_absolute());
        DescribedMedium {
            name: medium.source.clone(),
            path: path.and_then(|path| self.volume.resolver.resolve(path).entry).map(|entry| self.volume.relative(&entry)),
            file: path.and_then(|path| self.volume.locate(path)),
        }
    }

    /// `None` if no job of this volume needs the guest.
    pub(crate) fn draft(&self, guest: Guest, number: GuestNumber, earlier: &[Description]) -> Option<Draft> {
        let disks = guest.disks.iter().map(|disk| self.describe(disk)).collect();
        let mut description =
            Description { names: guest.names(), uuid: guest.uuid.clone(), owner: Some(number), disks, ..Description::default() };
        let previous = self.position(&guest.id, &description, earlier).map(|index| &earlier[index]);
        let home = match self.request.only {
            Some(only) => previous.filter(|previous| previous.source == only.source)?.home().to_owned(),
            None => placement::home(self.volume, &description, previous, self.request.interest)?,
        };
        description.definition = home.join(guest.id.file_name());
        let source = previous.map_or(&home, |previous| &previous.source);
        for (disk, described) in guest.disks.iter().zip(&mut description.disks) {
            let old = previous.and_then(|previous| previous.disks.iter().find(|old| old.name == described.name));
            if described.layers.is_empty() {
                let verdict = self.volume.resolve(disk).and_then(|resolved| (self.request.is_protected_elsewhere)(source, &resolved.path));
                described.is_protected_elsewhere = verdict.unwrap_or(old.is_some_and(|old| old.is_protected_elsewhere));
                continue;
            }
            let unchanged = old.filter(|old| !self.request.is_for_copy && old.layers.first() == described.layers.first());
            described.layers = unchanged.map_or_else(|| self.volume.layers(disk), |old| old.layers.clone());
            let old_disks = previous.filter(|previous| previous.uuid == guest.uuid).into_iter().flat_map(|previous| &previous.disks);
            let same_drive = old_disks.filter(|old| old.label == disk.label);
            described.committed = same_drive.map(|old| committed_overlays(old, &described.layers)).max_by_key(Vec::len).unwrap_or_default();
        }
        description.media = guest.media.iter().map(|medium| self.describe_medium(medium)).collect();
        let firmware = Firmware::read(self.volume, &guest, self.request.is_for_copy);
        description.firmware.clone_from(&firmware.on_volume);
        description.missing.clone_from(previous.filter(|_| firmware.is_partial).map_or(&firmware.missing, |previous| &previous.missing));
        description.notes = [&guest.notes[..], &firmware.notes].concat();
        Some(Draft { guest, description, firmware })
    }
}

/// See [`DescribedDisk::committed`]. `layers` are those that the disk has now.
fn committed_overlays(old: &DescribedDisk, layers: &[Layer]) -> Vec<PathBuf> {
    let remains = |path: &PathBuf| layers.iter().any(|layer| layer.path == *path);
    let Some(lowest) = old.layers.iter().rposition(|layer| remains(&layer.path)) else { return Vec::new() };
    // Another overlay on the same template has none of the data of the old one.
    let has_only_shrunk = layers.iter().all(|layer| old.layers.contains(layer));
    let merged = old.layers[..lowest].iter().filter(|_| has_only_shrunk).map(|layer| &layer.path);
    merged.chain(&old.committed).filter(|path| !remains(path)).take(MAX_COMMITTED_OVERLAYS).cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_overlay_whose_base_takes_its_place_counts_as_committed() {
        let layers = |chain: &str| Vec::from_iter(chain.split(' ').map(|path| Layer { path: path.into(), format: Default::default() }));
        for (before, after, expected) in [
            ("top base", "base", "top earlier"),
            ("top middle base", "top base", "middle earlier"),
            ("top base", "top", "earlier"),
            ("top template", "other template", "earlier"),
            ("base", "earlier base", ""),
            ("top base", "other", ""),
        ] {
            let old = DescribedDisk { layers: layers(before), committed: vec!["earlier".into()], ..DescribedDisk::default() };
            let expected = Vec::from_iter(expected.split_whitespace().map(PathBuf::from));
            assert_eq!(committed_overlays(&old, &layers(after)), expected, "{before} to {after}");
        }
    }
}
