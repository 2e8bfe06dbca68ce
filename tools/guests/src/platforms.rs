//! Finds the guests of both platforms, and the saved ones of a directory, with the canonical paths of their disks.

use crate::guest::{Guest, GuestId};
use crate::host::{Host, entries, read_file};
use crate::libvirt::{self, View};
use crate::proxmox::{self, Storages};
use luna_client::mounts::{self, Mount};
use std::path::{Path, PathBuf};

/// The types of file systems whose server may hang begin with one of these.
const REMOTE_TYPES: [&str; 5] = ["nfs", "cifs", "smb", "ceph", "fuse"];

pub(crate) struct Platforms<'a> {
    host: &'a Host,
    storages: Storages,
    /// Paths on these are not looked up, so that the outage of another storage does not stop the work on this volume.
    avoided_mounts: Vec<PathBuf>,
}

impl<'a> Platforms<'a> {
    pub(crate) fn new(host: &'a Host, directories: &[PathBuf]) -> Self {
        let is_avoided = |mount: &Mount| {
            REMOTE_TYPES.iter().any(|name| mount.kind.starts_with(name)) && !directories.iter().any(|own| own.starts_with(&mount.dir))
        };
        let avoided_mounts = mounts::table().unwrap_or_default().into_iter().filter(is_avoided).map(|mount| mount.dir).collect();
        Self { host, storages: Storages::read(host), avoided_mounts }
    }

    /// Resolves only the directory, because looking up an image takes a lock from the host that writes it.
    fn canonical(&self, path: &Path) -> Option<PathBuf> {
        let is_safe = path.is_absolute() && !self.avoided_mounts.iter().any(|mount| path.starts_with(mount));
        Some(path.parent().filter(|_| is_safe)?.canonicalize().ok()?.join(path.file_name()?))
    }

    fn resolve(&self, mut guest: Guest) -> Guest {
        for path in guest.disks.iter_mut().filter_map(|disk| disk.path.as_mut()).chain(&mut guest.nvram) {
            if let Some(canonical) = self.canonical(path) {
                *path = canonical;
            }
        }
        guest
    }

    /// The guests of this host, sorted. What cannot be read is added to `errors`.
    pub(crate) fn guests(&self, view: View, errors: &mut Vec<anyhow::Error>) -> Vec<Guest> {
        let mut guests = proxmox::guests(self.host, &self.storages).map_err(|error| errors.push(error)).unwrap_or_default();
        for domain in libvirt::guests(self.host, view).unwrap_or_else(|error| vec![Err(error)]) {
            guests.extend(domain.map_err(|error| errors.push(error)));
        }
        guests.retain(|guest| guest.is_running || view == View::Defined);
        guests.sort_by(|left, right| left.id.cmp(&right.id));
        guests.into_iter().map(|guest| self.resolve(guest)).collect()
    }

    /// The files in a directory that have both the name and the content of a configuration.
    pub(crate) fn saved_in(&self, directory: &Path) -> Vec<Guest> {
        let read = |path: &PathBuf| {
            let id = GuestId::of_file(path)?;
            // Another host may replace the file between its lookup and its opening.
            let bytes = read_file(path).or_else(|_| read_file(path)).ok()??;
            match &id {
                GuestId::Proxmox(_) => proxmox::parse(id, &bytes, &self.storages),
                GuestId::Libvirt(name) => libvirt::parse(self.host, name, str::from_utf8(&bytes).ok()?),
            }
        };
        entries(directory).unwrap_or_default().iter().filter_map(read).map(|guest| self.resolve(guest)).collect()
    }
}
