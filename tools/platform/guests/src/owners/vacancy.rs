//! Notices a description that has outlived its guest, so that it does not claim the disks that a platform creates for the next one.
//!
//! Invariant: a description is [vacated](Description::is_vacated) only if its guest is known to be undefined. Nothing is deleted for that,
//! and it ends as soon as the guest or one of its images is back.

use super::census::described_images;
use super::register::Register;
use crate::drafts::Request;
use crate::guest::GuestId;
use crate::host::Host;
use crate::store::directory::key_of;
use crate::store::hosts::Hosts;
use luna_inventory::vms::{Description, GuestNumber};
use std::collections::BTreeSet;

/// What a census has found out about the saved guests.
pub(crate) struct Presence<'a> {
    host: &'a Host,
    request: &'a Request<'a>,
    register: Register,
    /// The guests that this host has. `None` if some could not be read.
    defined: Option<BTreeSet<GuestNumber>>,
}

impl<'a> Presence<'a> {
    /// `errors` are those of reading the guests.
    pub(crate) fn new(
        host: &'a Host,
        request: &'a Request<'a>,
        register: Register,
        defined: &[GuestNumber],
        errors: &[anyhow::Error],
    ) -> Self {
        Self { host, request, register, defined: errors.is_empty().then(|| defined.iter().copied().collect()) }
    }

    /// The same descriptions, each with the number that this volume has for its guest.
    pub(crate) fn with_numbers(&mut self, descriptions: &[Description]) -> Vec<Description> {
        let root = &self.request.store.root;
        descriptions.iter().map(|guest| Description { owner: Some(self.register.number_of(root, guest)), ..guest.clone() }).collect()
    }

    fn is_known_to_be_undefined(&self, guest: &Description, hosts: &Hosts, own_host: &str) -> bool {
        let was_asked_for = self.request.only.is_none_or(|only| only.source == guest.source);
        let is_absent = self.defined.as_ref().zip(guest.owner).is_some_and(|(defined, number)| !defined.contains(&number));
        if !was_asked_for || !is_absent {
            return false;
        }
        match GuestId::of_file(&guest.definition) {
            Some(GuestId::Proxmox(_)) => self.host.is_proxmox_node(),
            _ => hosts.is_undefined_without(&key_of(guest), own_host),
        }
    }

    /// Sets or clears [`Description::is_vacated`]. The descriptions must have their numbers.
    pub(crate) fn mark_vacated(&self, guests: &mut [Description], hosts: &Hosts, own_host: &str) {
        let known_images = self.register.images();
        for guest in guests.iter_mut().filter(|guest| guest.is_vacated || self.is_known_to_be_undefined(guest, hosts, own_host)) {
            let present = described_images(&self.request.store.root, guest);
            let own = guest.owner.and_then(|number| known_images.get(&number));
            guest.is_vacated = own.is_some_and(|own| !present.iter().any(|image| own.contains(image)));
        }
    }
}
