//! Tells who the guests of this host are, even those whose definitions no job saves.

use crate::guest::{Guest, GuestId};
use crate::host::Host;
use crate::libvirt::View;
use crate::platforms::{self, Volume};
use crate::proxmox::{self, Storages};
use anyhow::Result;
use luna_client::jobs::JobStore;
use luna_client::vms::description::{DescribedDisk, Description, Layer};
use luna_client::vms::{Catalog, Owner};
use luna_client::{escape::escaped, paste};
use std::path::{Path, PathBuf};

impl Guest {
    /// What its definition says about it, which is all but its images.
    pub(crate) fn owner(&self) -> Owner {
        let owner = Owner { is_container: Some(self.is_container()), ..Owner::default() };
        match &self.id {
            GuestId::Libvirt(name) => Owner { uuids: self.uuid.iter().cloned().collect(), names: [name.clone()].into(), ..owner },
            GuestId::Proxmox(_) => Owner {
                uuids: proxmox::smbios_uuid(&self.configuration).into_iter().collect(),
                addresses: proxmox::mac_addresses(&self.configuration),
                names: self.title.iter().cloned().collect(),
                ..owner
            },
        }
    }
}

/// What the saved definition with this name says about its guest. It is read from the file `content`.
pub fn owner_in(definition: &Path, content: &Path) -> Owner {
    let parse = || Host::default().parse(GuestId::of_file(definition)?, &crate::host::read_file(content).ok()??, &Storages::default());
    parse().map(|guest| guest.owner()).unwrap_or_default()
}

impl Host {
    /// A warning for each of these images that a guest has only as the base of an overlay, unless that overlay is among them.
    pub fn overlay_warnings(&self, store: &JobStore, images: &[PathBuf]) -> Result<Vec<String>> {
        let volume = Volume::new(&store.root)?;
        let mut chains: Vec<(String, Vec<Layer>)> = Vec::new();
        for guest in platforms::guests(self, View::Defined, None, &mut Vec::new()) {
            chains.extend(guest.disks.iter().map(|disk| (guest.names().swap_remove(0), volume.layers(disk))));
        }
        let mut remote = Catalog::stored(store)?;
        remote.retain(|guest| chains.iter().all(|(name, _)| name != guest.name()));
        chains.extend(remote.iter().flat_map(|guest| guest.disks.iter().map(|disk| (guest.name().to_owned(), disk.layers.clone()))));
        let warn = |image: &PathBuf| {
            let mut users = chains.iter().filter(|(_, layers)| layers.iter().any(|layer| store.root.join(&layer.path) == *image));
            let (guest, layers) = users.clone().next()?;
            let is_covered = users.any(|(_, layers)| images.contains(&store.root.join(&layers[0].path)));
            let overlay = store.root.join(&layers[0].path);
            let advice = format!("to include that, specify {}", paste::path(overlay.parent()?));
            (!is_covered)
                .then(|| escaped(format!("guest {guest} writes to {}, an overlay of {}; {advice}", overlay.display(), image.display())))
        };
        Ok(images.iter().filter_map(warn).collect())
    }

    /// The guests with an image on the volume on `root`. Each has only its names, the labels and images of its disks, the file name of its
    /// definition, and its UUID, which for Proxmox VE is that of its SMBIOS. A guest that cannot be read is left out.
    pub fn identify_guests(&self, root: &Path) -> Result<Vec<Description>> {
        let volume = Volume::new(root)?;
        let identify = |guest: Guest| {
            let disks = guest.disks.iter().map(|disk| DescribedDisk {
                label: disk.label.clone(),
                layers: Vec::from_iter(volume.image(disk).map(|path| Layer { path, format: disk.format })),
                ..DescribedDisk::default()
            });
            Description {
                definition: guest.id.file_name().into(),
                names: guest.names(),
                disks: disks.collect(),
                uuid: guest.uuid.or_else(|| proxmox::smbios_uuid(&guest.configuration)),
                ..Description::default()
            }
        };
        let guests = platforms::guests(self, View::Defined, None, &mut Vec::new());
        Ok(guests.into_iter().map(identify).filter(|guest| guest.images().next().is_some()).collect())
    }
}
