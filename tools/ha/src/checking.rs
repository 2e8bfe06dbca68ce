//! Asks [`check`] about a start by the service: in advance for the reserve, and again before each claim.

use crate::volume::{Volume, root_of};
use luna_guests::domains::{Disk, Domain, Keeper, drive_hashes};
use luna_ha_core::{Facts, Record, Refusal, Site, Starter, check};
use luna_replication::sites::Sites;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

/// What this host has, apart from the VM in question.
pub(crate) struct Surroundings<'a> {
    pub(crate) volume: &'a Volume,
    pub(crate) keeper: &'a Keeper,
    /// By UUID.
    pub(crate) domains: &'a BTreeMap<String, Arc<Domain>>,
    /// `None` if they cannot be read.
    pub(crate) sites: Option<&'a Sites>,
}

/// Adds what the record knows about the drives. That is more than the history if a host had a full volume.
pub(crate) fn image_facts(keeper: &Keeper, domain: &Domain, disks: &[Disk], record: &Record) -> Facts {
    let has_missed_run = record.drives != keeper.last_drives(&domain.uuid);
    Facts {
        unexplained_drive: if has_missed_run { record.outdated_drive(&drive_hashes(disks)) } else { None },
        ..keeper.facts(domain, disks)
    }
}

impl Surroundings<'_> {
    /// The definition that [`Keeper::install`] would leave.
    pub(crate) fn next_definition(&self, uuid: &str, record: &Record) -> Option<Arc<Domain>> {
        // The stored definition of such a VM may be from before it got a local disk.
        if !record.is_covered() {
            return self.domains.get(uuid).cloned();
        }
        let is_current = |own: &&Arc<Domain>| {
            own.defined.is_some() && record.is_current_on(&self.volume.host) && !self.keeper.has_later_definition(own).unwrap_or(false)
        };
        self.domains.get(uuid).filter(is_current).cloned().or_else(|| self.keeper.stored(uuid).ok().map(Arc::new))
    }

    pub(crate) fn site(&self, domain: &Domain) -> Site {
        self.sites.map_or(Site::Unknown, |sites| sites.of(domain.writable_images(), |image| self.keeper.resolve(image)))
    }

    fn facts(&self, domain: &Domain, record: &Record) -> Facts {
        let keeper = self.keeper;
        let is_running = record.live_hosts(&self.volume.members()).next().is_some();
        // A look at an image that a QEMU is writing to costs its host a message.
        let is_open = |disk: &Disk| {
            let hashes = drive_hashes(std::slice::from_ref(disk));
            is_running && hashes.iter().any(|(drive, hash)| record.drives.get(drive) == Some(hash))
        };
        let (open, closed): (Vec<Disk>, Vec<Disk>) = domain.defined_disks.iter().cloned().partition(is_open);
        let is_known = |path: &Path| open.iter().any(|disk| disk.image() == Some(path));
        // Below a mount point that is not mounted yet, there may be an outdated file with the same name.
        let unshared = domain.defined_disks.iter().find(|disk| record.is_covered() && disk.image().and_then(root_of).is_none());
        let is_away = record.home != self.volume.host;
        let missing_base = record.profile.local_base.clone().filter(|base| is_away && !Path::new(base).exists());
        let loses_firmware = |other: &Domain| is_away && keeper.share_firmware(domain, other);
        let is_rival = |other: &Domain| other.name == domain.name || loses_firmware(other);
        Facts {
            is_name_taken: self.domains.values().any(|other| other.uuid != domain.uuid && is_rival(other)),
            missing_file: unshared.map(|disk| disk.source.clone()).or(missing_base).or_else(|| keeper.missing_file(domain, is_known)),
            missing_network: keeper.missing_network(domain),
            site: self.site(domain),
            ..image_facts(keeper, domain, &closed, record)
        }
    }

    /// The definition with which the service of this host would start a VM, or why it would not.
    pub(crate) fn admit(&self, uuid: &str, record: &Record) -> Result<Arc<Domain>, Refusal> {
        let domain = self.next_definition(uuid, record).ok_or(Refusal::NoDefinition)?;
        check(Some(record), &self.volume.host, Starter::Service, &self.facts(&domain, record)).map(|_| domain)
    }
}
