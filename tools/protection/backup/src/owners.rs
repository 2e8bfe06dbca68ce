//! Whose backups a set has. After an ID or a path was reused, they belong to several guests.
//!
//! Invariant: the backups of earlier releases get their owners when they are read, and those are stored before any backup is deleted.

use super::manifest::{GuestFacts, Manifest};
use super::set::BackupSet;
use anyhow::Result;
use luna_export::Reader;
use luna_guests::owners::{Kind, Sighting, owners_of, sighting_in};
use luna_inventory::vms::GuestNumber;
use std::collections::{BTreeMap, BTreeSet};

const MAX_DEFINITION_BYTES: u64 = 1 << 20;

/// Which names of a guest select its backups.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Names {
    /// Those in its last backup.
    Last,
    /// Those in any of its backups.
    Any,
}

impl GuestFacts {
    /// `claim` is the name of a Kubernetes claim.
    pub(crate) fn of(sighting: &Sighting, claim: Option<&String>, first_copy: u64) -> Self {
        let name = if sighting.kind == Kind::Domain { Some(&sighting.id) } else { sighting.name.as_ref().or(claim) };
        Self {
            uuids: sighting.uuid.iter().cloned().collect(),
            uid: sighting.uid.clone(),
            is_container: sighting.is_defined().then_some(sighting.kind == Kind::Container),
            addresses: sighting.addresses.clone(),
            names: name.into_iter().cloned().collect(),
            first_copy,
        }
    }
}

impl BackupSet {
    fn sighting_of(&self, backup: &Manifest) -> Sighting {
        let facts = backup.guest.clone().unwrap_or_default();
        let images = backup.disks().map(|disk| disk.id).collect();
        let sighting = match backup.definition() {
            None => {
                let is_list = backup.files.iter().any(|file| file.path == backup.source);
                let kind = if is_list { Kind::Images } else { Kind::Directory };
                Sighting { kind, id: backup.source.clone(), first_copy: facts.first_copy, ..Sighting::default() }
            }
            Some(definition) if !definition.ends_with(".conf") => Sighting::of_names(Kind::Domain, &backup.names),
            Some(definition) if backup.guest.is_none() => {
                self.read_definition(backup, definition).unwrap_or_else(|| Sighting::of_names(Kind::ProxmoxVm, &backup.names))
            }
            Some(_) => {
                let kind = if facts.is_container == Some(true) { Kind::Container } else { Kind::ProxmoxVm };
                Sighting {
                    uuid: facts.uuids.into_iter().next(),
                    uid: facts.uid,
                    addresses: facts.addresses,
                    ..Sighting::of_names(kind, &backup.names)
                }
            }
        };
        Sighting { images, ..sighting }
    }

    /// Before 0.6.0, only the saved configuration of a Proxmox VE guest has its UUID and its MAC addresses.
    fn read_definition(&self, backup: &Manifest, definition: &str) -> Option<Sighting> {
        let file = backup.files.iter().find(|file| file.path == definition)?;
        let content = Reader::open(&self.top_of(file)).ok()?.read(0..file.size.min(MAX_DEFINITION_BYTES)).ok()?;
        sighting_in(definition.as_ref(), &content)
    }

    /// Completes the manifests that have just been read.
    pub(crate) fn find_owners(&mut self) {
        let sightings = Vec::from_iter(self.backups.iter().map(|backup| self.sighting_of(backup)));
        for (backup, sighting) in self.backups.iter_mut().zip(sightings) {
            backup.sighting = sighting;
        }
        self.without_stored_owner = self.backups.iter().filter(|backup| backup.owner.is_none()).map(|backup| backup.name.clone()).collect();
        self.assign_owners(None);
    }

    /// Gives each backup without a stored owner one. `next` is the backup that is about to be made.
    pub(crate) fn assign_owners(&mut self, next: Option<&Manifest>) {
        let stored_owner = |backup: &Manifest| backup.owner.filter(|_| !self.without_stored_owner.contains(&backup.name));
        let copies = Vec::from_iter(self.backups.iter().chain(next).map(|backup| (stored_owner(backup), &backup.sighting)));
        let numbers = owners_of(&copies);
        for (backup, number) in self.backups.iter_mut().zip(numbers) {
            backup.owner = Some(number);
        }
    }

    /// Stores the owners that were assigned. The caller has the lock of the set.
    pub(crate) fn store_owners(&self) -> Result<()> {
        // The newest comes first, because the others follow from it after an interruption.
        self.backups
            .iter()
            .rev()
            .filter(|backup| self.without_stored_owner.contains(&backup.name))
            .try_for_each(|backup| self.write(backup))
    }

    /// A sentence about the backups of earlier releases that cannot be tied to any guest, if there are any. `present` has the path now.
    pub(crate) fn describe_orphans(&self, present: Option<GuestNumber>) -> Option<String> {
        let has_guest = |owner| owner == present || self.backups_of(owner).any(|backup| backup.sighting.is_defined());
        let assigned = self.backups.iter().filter(|backup| self.without_stored_owner.contains(&backup.name));
        let orphans = Vec::from_iter(assigned.filter(|backup| !has_guest(backup.owner)));
        Some(format!(
            "the backups up to {} ({}) have no definition, and no disk of a later guest; they stay until you prune them with --removed-vms",
            orphans.last()?.name,
            orphans.len()
        ))
    }

    /// The guest of its newest backup.
    pub(crate) fn owner(&self) -> Option<GuestNumber> {
        self.backups.last()?.owner
    }

    pub(crate) fn owners(&self) -> BTreeSet<Option<GuestNumber>> {
        self.backups.iter().map(|backup| backup.owner).collect()
    }

    pub(crate) fn backups_of(&self, owner: Option<GuestNumber>) -> impl DoubleEndedIterator<Item = &Manifest> {
        self.backups.iter().filter(move |backup| backup.owner == owner)
    }

    /// Whether one of its backups is of a guest whose path another one has taken.
    pub fn is_of_former_guest(&self, backup: &Manifest) -> bool {
        backup.owner != self.owner()
    }

    /// The guests that have this name or ID.
    pub(crate) fn owners_called(&self, name: &str, names: Names) -> BTreeSet<Option<GuestNumber>> {
        let last = BTreeMap::from_iter(self.backups.iter().map(|backup| (backup.owner, &backup.name)));
        let named = self.backups.iter().filter(|backup| names == Names::Any || *last[&backup.owner] == backup.name);
        named.filter(|backup| backup.names.iter().any(|own| own == name)).map(|backup| backup.owner).collect()
    }

    /// Reduces the set to the guests with this name or ID, if it has any. It is then for reading only.
    pub(crate) fn select_guest(&mut self, name: &str, names: Names) {
        let owners = self.owners_called(name, names);
        if !owners.is_empty() {
            self.is_former = !owners.contains(&self.owner());
            self.backups.retain(|backup| owners.contains(&backup.owner));
            self.selected_name = Some(name.to_owned());
        }
    }
}
