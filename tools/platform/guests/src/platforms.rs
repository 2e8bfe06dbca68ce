//! Finds the guests of both platforms, and their disks on a volume.

use crate::guest::{Disk, Guest, GuestId};
use crate::host::Host;
use crate::libvirt::{self, View};
use crate::proxmox;
use anyhow::Result;
use luna_client::daemon;
use luna_client::mounts::Mount;
use luna_inventory::vms::description::Layer;
use luna_inventory::vms::{Inventory, Place, Resolved, Resolver};
use std::path::{Path, PathBuf};

/// The guests that this host knows, sorted, or `only` one of them. What cannot be read is added to `errors`.
pub(crate) fn guests(host: &Host, view: View, only: Option<&GuestId>, errors: &mut Vec<anyhow::Error>) -> Vec<Guest> {
    let is_wanted = |id: &GuestId| only.is_none_or(|only| only == id);
    let mut guests = Vec::new();
    if !matches!(only, Some(GuestId::Libvirt(_))) {
        guests = proxmox::guests(host, &is_wanted).map_err(|error| errors.push(error)).unwrap_or_default();
    }
    if !matches!(only, Some(GuestId::Proxmox(_))) {
        for domain in libvirt::guests(host, view, &is_wanted).unwrap_or_else(|error| vec![Err(error)]) {
            guests.extend(domain.map_err(|error| errors.push(error)));
        }
    }
    guests.retain(|guest| guest.is_running || view == View::Defined);
    guests.sort_by(|left, right| left.id.cmp(&right.id));
    guests
}

/// Translates the paths of this host into paths relative to the root of a volume.
pub(crate) struct Volume {
    pub(crate) root: PathBuf,
    pub(crate) resolver: Resolver,
}

impl Volume {
    pub(crate) fn new(root: &Path) -> Result<Self> {
        // A daemon answers even while its LUN is unreachable.
        let uuid_of = |directory: &Path| daemon::prompt_status(directory).ok().map(|status| status.volume.id.clone());
        let is_alias = |mount: &Mount| {
            mount.is_luna() && !mount.is_standalone() && uuid_of(&mount.dir).is_some_and(|uuid| Some(uuid) == uuid_of(root))
        };
        Ok(Self { root: root.to_owned(), resolver: Resolver::for_definitions(root, is_alias)? })
    }

    pub(crate) fn relative(&self, path: &Path) -> PathBuf {
        path.trim_prefix(&self.root).to_owned()
    }

    /// `None` if the path does not lead to the volume.
    pub(crate) fn locate(&self, path: &Path) -> Option<PathBuf> {
        let resolved = self.resolver.resolve(path);
        (resolved.place == Place::Volume).then(|| self.relative(&resolved.path))
    }

    pub(crate) fn resolve(&self, disk: &Disk) -> Option<Resolved> {
        disk.path.as_deref().filter(|path| path.is_absolute()).map(|path| self.resolver.resolve(path))
    }

    pub(crate) fn image(&self, disk: &Disk) -> Option<PathBuf> {
        self.locate(disk.path.as_deref().filter(|path| path.is_absolute())?)
    }

    /// An optional disk is backed up if it is on the volume.
    pub(crate) fn skips_backup(&self, disk: &Disk) -> bool {
        let is_optional_elsewhere = disk.is_optional && self.image(disk).is_none();
        disk.skips_backup || is_optional_elsewhere
    }

    /// This reads the headers, which takes locks from the host that runs the guest.
    pub(crate) fn layers(&self, disk: &Disk) -> Vec<Layer> {
        let Some(path) = disk.path.clone().filter(|_| self.image(disk).is_some()) else { return Vec::new() };
        let named = [&[Layer { path, format: disk.format }], &disk.backing[..]].concat();
        Inventory::layers(&self.root, &self.resolver, &named)
    }
}
