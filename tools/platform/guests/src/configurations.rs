//! Compares a directory with the configuration files in it, for the jobs that have no description to go by.
//!
//! An administrator, an import or an earlier release may have put those files there. They can only cause a warning.

use crate::guest::{Disk, Guest, GuestId};
use crate::host::{Host, entries, read_file};
use crate::libvirt;
use crate::platforms::Volume;
use crate::proxmox::{self, Storages};
use luna_client::mounts;
use luna_client::snapshots::names::dir_of;
use luna_inventory::defect::{Cause, Defect, NamedDisk};
use luna_inventory::vms::Place;
use std::path::{Path, PathBuf};

impl Host {
    /// `None` unless the file has both the name and the content of a configuration.
    pub(crate) fn read_configuration(&self, path: &Path, storages: &Storages) -> Option<Guest> {
        let id = GuestId::of_file(path)?;
        // Another host may replace the file between its lookup and its opening.
        let bytes = read_file(path).or_else(|_| read_file(path)).ok()??;
        self.parse(id, &bytes, storages)
    }

    /// `None` unless it is a configuration of that platform.
    pub(crate) fn parse(&self, id: GuestId, bytes: &[u8], storages: &Storages) -> Option<Guest> {
        match &id {
            GuestId::Proxmox(_) => proxmox::parse(id, bytes, storages),
            GuestId::Libvirt(name) => libvirt::parse(self, name, str::from_utf8(bytes).ok()?),
        }
    }

    /// See [`disks_elsewhere`](fn@crate::disks_elsewhere).
    pub fn disks_elsewhere(&self, directory: &Path) -> Vec<Defect> {
        self.disks_missing_beside(&entries(directory).unwrap_or_default())
    }

    /// The same for those of the files of one directory that are configurations.
    pub(crate) fn disks_missing_beside(&self, files: &[PathBuf]) -> Vec<Defect> {
        let Some(directory) = files.iter().find(|path| GuestId::of_file(path).is_some()).map(|path| dir_of(path)) else {
            return Vec::new();
        };
        let Some(volume) = mounts::above(directory).ok().flatten().and_then(|mount| Volume::new(&mount.dir).ok()) else {
            return Vec::new();
        };
        let storages = Storages::read(self);
        let mut saved: Vec<Guest> = files.iter().filter_map(|path| self.read_configuration(path, &storages)).collect();
        let is_resident = |guest: &Guest| guest.disks.iter().any(|disk| is_in(&volume, guest, disk, directory));
        // A copy of a VM also has the configuration of its original, and a shared directory has those of deleted guests.
        if saved.iter().any(is_resident) {
            saved.retain(is_resident);
        }
        let mut defects = Vec::new();
        for guest in &saved {
            for disk in guest.disks.iter().filter(|disk| !volume.skips_backup(disk) && !is_in(&volume, guest, disk, directory)) {
                let named = NamedDisk { guest: guest.names().swap_remove(0), label: disk.label.clone(), name: disk.source.clone() };
                defects.push(Cause::DiskOutsideDirectory(named).affecting(volume.image(disk).map(|image| volume.root.join(image))));
            }
        }
        defects
    }
}

fn is_in(volume: &Volume, guest: &Guest, disk: &Disk, directory: &Path) -> bool {
    let Some(name) = disk.path.as_deref().and_then(Path::file_name) else { return false };
    let image = directory.join(name);
    let is_named = volume.resolve(disk).is_none_or(|resolved| {
        // The host of a domain may have the volume at another mount point. A storage of Proxmox VE has the same path on all nodes.
        let is_unknown_here = matches!(guest.id, GuestId::Libvirt(_)) && resolved.place == Place::Host && !dir_of(&resolved.path).exists();
        resolved.path == image || resolved.links.contains_key(&image) || is_unknown_here && resolved.path.ends_with(volume.relative(&image))
    });
    is_named && image.symlink_metadata().is_ok()
}
