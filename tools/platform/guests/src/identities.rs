//! Tells who the guests of this host are, even those whose definitions no job saves.

use crate::guest::Guest;
use crate::host::{Host, modified};
use crate::libvirt::View;
use crate::owners::census::{Census, Extent};
use crate::owners::register::Register;
use crate::platforms::{self, Volume};
use anyhow::{Result, bail};
use luna_client::snapshots::names::dir_of;
use luna_client::{escape::escaped, paste};
use luna_inventory::jobs::JobStore;
use luna_inventory::vms::description::{DescribedDisk, Description, Layer};
use luna_inventory::vms::overlays::{Dependents, overlays_beside};
use luna_inventory::vms::{Catalog, GuestNumber};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// The error of [`Host::require_newest_layers`].
#[derive(Debug, thiserror::Error)]
#[error(
    "{} {}, an overlay of {}; include that, for example with its directory {}, or add --ignore-overlays to copy only the older data",
    escaped(subject),
    escaped(overlay),
    escaped(image),
    paste::path(dir_of(overlay))
)]
pub struct Superseded {
    subject: String,
    /// The file with the newer data.
    pub overlay: PathBuf,
    /// Its backing file.
    pub image: PathBuf,
}

/// A guest that has left a volume.
pub struct DepartedGuest {
    /// The number that it had there.
    pub number: GuestNumber,
    /// See [`Description::names`].
    pub names: Vec<String>,
    /// The absolute paths of the images that it writes now.
    pub images: Vec<PathBuf>,
}

impl Host {
    /// The layers of each disk, from the top down, with the name of its guest.
    fn chains(&self, store: &JobStore) -> Result<Vec<(String, Vec<Layer>)>> {
        let volume = Volume::new(&store.root)?;
        let mut chains: Vec<(String, Vec<Layer>)> = Vec::new();
        for guest in platforms::guests(self, View::Defined, None, &mut Vec::new()) {
            chains.extend(guest.disks.iter().map(|disk| (guest.names().swap_remove(0), volume.layers(disk))));
        }
        let mut remote = Catalog::stored(store)?;
        remote.retain(|guest| chains.iter().all(|(name, _)| name != guest.name()));
        chains.extend(remote.iter().flat_map(|guest| guest.disks.iter().map(|disk| (guest.name().to_owned(), disk.layers.clone()))));
        Ok(chains)
    }

    /// Fails if an overlay has superseded one of these images, unless `is_copied` accepts that overlay. A base of several overlays is a
    /// template, and nobody takes it for the disk of a VM.
    pub fn require_newest_layers(&self, images: &[PathBuf], is_copied: impl Fn(&Path) -> bool) -> Result<()> {
        let Some(first) = images.first() else { return Ok(()) };
        // Only root can read the definitions, and only on a mount of the whole volume.
        let store = JobStore::holding(first).ok().map(|(store, _)| store);
        let chains = store.as_ref().and_then(|store| self.chains(store).ok()).unwrap_or_default();
        let absolute = |layer: &Layer| store.as_ref().map_or_default(|store| store.root.join(&layer.path));
        let dependents = Dependents::default();
        for image in images {
            let users = chains.iter().filter(|(_, layers)| layers.iter().any(|layer| absolute(layer) == *image));
            let mut tops: BTreeMap<PathBuf, String> =
                users.map(|(guest, layers)| (absolute(&layers[0]), format!("guest {guest} writes to"))).collect();
            if tops.is_empty() {
                // An overlay elsewhere may be an experiment on a disk that has been in use since.
                let distant = dependents.overlays_on(image).into_iter().filter(|overlay| modified(overlay) >= modified(image));
                tops.extend(overlays_beside(image)?.into_iter().chain(distant).map(|overlay| (overlay, "the newer data is in".to_owned())));
            }
            if let [(overlay, subject)] = &Vec::from_iter(tops)[..]
                && overlay != image
                && !is_copied(overlay)
            {
                bail!(Superseded { subject: subject.clone(), overlay: overlay.clone(), image: image.clone() });
            }
        }
        Ok(())
    }

    /// The guests with an image on the volume on `root`. Each has only its names, the labels and images of its disks, the file name of its
    /// definition, and its UUID, which for Proxmox VE is that of its SMBIOS. A guest that cannot be read is left out.
    pub fn list_guests(&self, root: &Path) -> Result<Vec<Description>> {
        let volume = Volume::new(root)?;
        let guests = platforms::guests(self, View::Defined, None, &mut Vec::new());
        Ok(guests.iter().map(|guest| outline(&volume, guest)).filter(has_image).collect())
    }

    /// The guests of this host that have had images on the volume, and have all their disks elsewhere now.
    pub fn departed_guests(&self, store: &JobStore) -> Result<Vec<DepartedGuest>> {
        let volume = Volume::new(&store.root)?;
        let register = Register::read(store)?;
        let guests = platforms::guests(self, View::Defined, None, &mut Vec::new());
        let departed = guests.iter().filter(|guest| !has_image(&outline(&volume, guest))).filter_map(|guest| {
            let images = guest.disks.iter().filter(|disk| disk.is_writable).filter_map(|disk| Some(volume.resolve(disk)?.path));
            Some(DepartedGuest { number: register.recognize(&guest.sighting())?, names: guest.names(), images: images.collect() })
        });
        Ok(departed.collect())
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
