//! Tells who the guests of this host are, even those whose definitions no job saves.

use crate::guest::Guest;
use crate::host::Host;
use crate::libvirt::View;
use crate::platforms::{self, Volume};
use crate::proxmox;
use anyhow::Result;
use luna_client::vms::description::{DescribedDisk, Description, Layer};
use std::path::Path;

impl Host {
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
