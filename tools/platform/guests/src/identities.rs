//! Tells who the guests of this host are, even those whose definitions no job saves.

use crate::guest::Guest;
use crate::host::Host;
use crate::libvirt::View;
use crate::owners::census::{Census, Extent};
use crate::platforms::{self, Volume};
use anyhow::Result;
use luna_client::jobs::JobStore;
use luna_client::vms::Catalog;
use luna_client::vms::description::{DescribedDisk, Description, Layer};
use luna_client::{escape::escaped, paste};
use std::path::{Path, PathBuf};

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
    pub fn list_guests(&self, root: &Path) -> Result<Vec<Description>> {
        let volume = Volume::new(root)?;
        let guests = platforms::guests(self, View::Defined, None, &mut Vec::new());
        Ok(guests.iter().map(|guest| outline(&volume, guest)).filter(has_image).collect())
    }

    /// Like [`Self::list_guests`], but each has its number too. `saved` are the descriptions of the volume.
    pub fn identify_guests(&self, store: &JobStore, saved: &[Description]) -> Result<Vec<Description>> {
        let volume = Volume::new(&store.root)?;
        let mut errors = Vec::new();
        let guests = platforms::guests(self, View::Defined, None, &mut errors);
        let (_, numbers) = Census::new(store, saved, Extent::after(&errors))?.take(store, &volume, &guests)?;
        let identified = guests.iter().zip(numbers).map(|(guest, number)| Description { owner: Some(number), ..outline(&volume, guest) });
        Ok(identified.filter(has_image).collect())
    }
}

fn has_image(guest: &Description) -> bool {
    guest.images().next().is_some()
}

fn outline(volume: &Volume, guest: &Guest) -> Description {
    let disks = guest.disks.iter().map(|disk| DescribedDisk {
        label: disk.label.clone(),
        layers: Vec::from_iter(volume.image(disk).map(|path| Layer { path, format: disk.format })),
        ..DescribedDisk::default()
    });
    Description {
        definition: guest.id.file_name().into(),
        names: guest.names(),
        disks: disks.collect(),
        uuid: guest.sighting().uuid,
        ..Description::default()
    }
}
