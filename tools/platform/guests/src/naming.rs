//! Finds out what the guests of a volume are called, without waiting for their definitions to be saved.

use crate::guest::Guest;
use crate::host::Host;
use crate::libvirt::View;
use crate::owners::census::{Census, Extent, Preview};
use crate::platforms::{self, Volume};
use anyhow::Result;
use luna_client::failure::one_line;
use luna_client::progress;
use luna_inventory::jobs::JobStore;
use luna_inventory::vms::{Catalog, Description, GuestNumber};

impl Host {
    /// The guests as this host has defined them, followed by the saved descriptions. Either may be the more recent, so a guest can appear
    /// twice. One that was never saved has only its names, and its first image as its source. Changes nothing.
    pub fn known_guests(&self, store: &JobStore) -> Result<Vec<Description>> {
        let volume = Volume::new(&store.root)?;
        let mut errors = Vec::new();
        let guests = platforms::guests(self, View::Defined, None, &mut errors);
        let Preview { saved, numbers, .. } =
            Census::new(store, &Catalog::stored(store)?, Extent::after(&errors))?.preview(store, Some(&volume), &guests)?;
        let describe = |(guest, number): (&Guest, GuestNumber)| {
            let own = saved.iter().find(|description| description.owner == Some(number));
            // Proxmox VE gives a new guest the directory of the last one with its ID.
            let has_its_id = |description: &&Description| guest.uuid.is_none() && description.definition.ends_with(guest.id.file_name());
            let known = own.or_else(|| saved.iter().find(has_its_id)).map(|description| description.source.clone());
            let source = known.or_else(|| guest.disks.iter().find_map(|disk| volume.image(disk)))?;
            Some(Description { source, names: guest.names(), ..Description::default() })
        };
        let defined: Vec<_> = guests.iter().zip(numbers).filter_map(describe).collect();
        errors.iter().for_each(|error| progress::warn(one_line(error)));
        Ok([defined, saved].concat())
    }
}
