//! Finds out what the guests of a volume are called, without waiting for their definitions to be saved.

use crate::guest::{Guest, GuestId};
use crate::host::Host;
use crate::libvirt::View;
use crate::platforms::{self, Volume};
use anyhow::Result;
use luna_client::failure::one_line;
use luna_client::jobs::JobStore;
use luna_client::progress;
use luna_client::vms::{Catalog, Description};

fn describes(description: &Description, guest: &Guest) -> bool {
    match (&guest.id, &guest.uuid) {
        (GuestId::Libvirt(_), Some(_)) => description.uuid == guest.uuid,
        _ => GuestId::of_file(&description.definition).as_ref() == Some(&guest.id),
    }
}

impl Host {
    /// The guests as this host has defined them, followed by the saved descriptions. Either may be the more recent, so a guest can appear
    /// twice. One that was never saved has only its names, and its first image as its source. Changes nothing.
    pub fn known_guests(&self, store: &JobStore) -> Result<Vec<Description>> {
        let saved = Catalog::stored(store)?;
        let volume = Volume::new(&store.root)?;
        let mut errors = Vec::new();
        let describe = |guest: Guest| {
            let known = saved.iter().find(|description| describes(description, &guest)).map(|description| description.source.clone());
            let source = known.or_else(|| guest.disks.iter().find_map(|disk| volume.image(disk)))?;
            Some(Description { source, names: guest.names(), ..Description::default() })
        };
        let defined: Vec<_> = platforms::guests(self, View::Defined, None, &mut errors).into_iter().filter_map(describe).collect();
        errors.iter().for_each(|error| progress::warn(one_line(error)));
        Ok([defined, saved].concat())
    }
}
