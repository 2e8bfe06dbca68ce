//! The guests that a volume has had: each number, with what was last seen of it under each of its IDs and UUIDs.

use super::evidence::{Evidence, Sighting, evidence};
use crate::store::directory::{Directory, lock};
use anyhow::Result;
use luna_client::failure::one_line;
use luna_client::progress;
use luna_inventory::jobs::JobStore;
use luna_inventory::vm_files::FileId;
use luna_inventory::vms::GuestNumber;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

const FILE: &str = "owners.json";
/// The oldest entries beyond this are dropped. A guest that still exists is then entered again from its description.
const MAX_ENTRIES: usize = 20_000;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Entry {
    number: GuestNumber,
    #[serde(flatten)]
    sighting: Sighting,
}

/// The entry that has changed last comes last.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Register {
    entries: Vec<Entry>,
    numbers: BTreeSet<GuestNumber>,
}

impl Register {
    pub(crate) fn read(store: &JobStore) -> Result<Self> {
        let entries: Vec<Entry> = Directory::top(store).read_list(FILE)?;
        Ok(Self { numbers: entries.iter().map(|entry| entry.number).collect(), entries })
    }

    /// Applies `change`, and stores the result. If that differs from what is stored, `change` runs again under the lock of the store, which
    /// the caller must not hold. A full volume must not stop the jobs, so a failure to store it is only a warning.
    pub(crate) fn update<T>(store: &JobStore, change: impl Fn(&mut Self) -> T) -> Result<(Self, T)> {
        let stored = Self::read(store)?;
        let mut register = stored.clone();
        let outcome = change(&mut register);
        if register.entries_to_store() == stored.entries_to_store() {
            return Ok((register, outcome));
        }
        let lock = lock(store);
        let mut register = Self::read(store)?;
        let outcome = change(&mut register);
        if let Err(error) = lock.and_then(|_lock| Directory::top(store).write_list(FILE, &register.entries_to_store())) {
            progress::warn(format!("cannot record the numbers of the guests: {}", one_line(&error)));
        }
        Ok((register, outcome))
    }

    /// A guest that has never had an image here is no concern of this volume.
    fn entries_to_store(&self) -> Vec<&Entry> {
        let mut entries = Vec::from_iter(self.entries.iter().filter(|entry| !entry.sighting.images.is_empty()));
        entries.split_off(entries.len().saturating_sub(MAX_ENTRIES))
    }

    pub(crate) fn knows(&self, number: GuestNumber) -> bool {
        self.numbers.contains(&number)
    }

    /// The images with which each guest was last seen.
    pub(crate) fn images(&self) -> BTreeMap<GuestNumber, BTreeSet<FileId>> {
        let mut images = BTreeMap::<_, BTreeSet<_>>::new();
        for Entry { number, sighting } in self.entries.iter().filter(|entry| !entry.sighting.images.is_empty()) {
            images.entry(*number).or_default().extend(&sighting.images);
        }
        images
    }

    /// The entries that a sighting could continue, each with its position.
    fn matches<'a>(&'a self, seen: &'a Sighting) -> impl Iterator<Item = (Evidence, usize)> + 'a {
        self.entries.iter().enumerate().filter_map(|(position, entry)| Some((evidence(&entry.sighting, seen)?, position)))
    }

    pub(crate) fn recognize(&self, seen: &Sighting) -> Option<GuestNumber> {
        // Only `identify` knows whether the guest with the other ID still exists.
        let matches = self.matches(seen).filter(|(evidence, _)| *evidence != Evidence::UidUnderOtherId);
        matches.max().map(|(_, position)| self.entries[position].number)
    }

    /// The guest with the same ID and the same disks.
    pub(crate) fn recognize_by_disks(&self, seen: &Sighting) -> Option<GuestNumber> {
        self.matches(seen).filter(|(evidence, _)| *evidence == Evidence::Disks).max().map(|(_, position)| self.entries[position].number)
    }

    /// Whether a guest with this UUID was last seen with none of these images.
    pub(crate) fn has_other_images_for(&self, seen: &Sighting) -> bool {
        let best = self.matches(seen).max().filter(|(evidence, _)| *evidence == Evidence::Uuid);
        let last = best.map(|(_, position)| &self.entries[position].sighting);
        last.is_some_and(|last| !last.images.is_empty() && !last.shares_image_with(seen))
    }

    /// The number that this volume has for the guest of a copy or a description. `carried` is the one that came with it, if any. Another
    /// volume may have assigned that while this one had its own.
    pub(crate) fn resolve(&self, carried: Option<GuestNumber>, seen: &Sighting) -> GuestNumber {
        let known = carried.filter(|number| self.knows(*number)).or_else(|| self.recognize(seen));
        known.or(carried).unwrap_or_else(|| seen.new_number(|number| self.knows(number)))
    }

    /// Decides which guests these are, and enters them. They exist at the same time, so no two of them get one number.
    /// `is_defined_elsewhere` tells whether an earlier sighting may show a guest that exists too, but is not among them.
    pub(crate) fn identify(&mut self, guests: &[Sighting], is_defined_elsewhere: impl Fn(&Sighting) -> bool) -> Vec<GuestNumber> {
        let unchanged = BTreeMap::from_iter(self.entries.iter().enumerate().map(|(position, entry)| (&entry.sighting, position)));
        let mut claims = Vec::new();
        for (index, seen) in guests.iter().enumerate() {
            match unchanged.get(seen) {
                Some(position) => claims.push((Evidence::Unchanged, *position, index)),
                None => claims.extend(self.matches(seen).map(|(evidence, position)| (evidence, position, index))),
            }
        }
        claims.sort_unstable();
        // Of two guests that have both had a number, the first one keeps it, unless it has returned with other disks.
        let best_claims = BTreeMap::from_iter(claims.iter().map(|claim| (claim.2, *claim)));
        let is_firm = |(evidence, position, index): &(Evidence, usize, usize)| {
            let seen = &guests[*index];
            *evidence >= Evidence::Uuid && (seen.images.is_empty() || seen.shares_image_with(&self.entries[*position].sighting))
        };
        let mut firm_claims = Vec::from_iter(best_claims.into_values().filter(is_firm));
        firm_claims.sort_unstable_by_key(|(evidence, position, _)| (*position, Reverse(*evidence)));
        let mut decided = vec![None; guests.len()];
        let mut taken = BTreeSet::new();
        for (evidence, position, index) in firm_claims.into_iter().chain(claims.into_iter().rev()) {
            let number = self.entries[position].number;
            // A rescue VM has the disks of a guest that still exists, or is a copy with its uid.
            let is_rescue = matches!(evidence, Evidence::DisksUnderOtherName | Evidence::UidUnderOtherId)
                && self.entries.iter().any(|entry| entry.number == number && is_defined_elsewhere(&entry.sighting));
            if decided[index].is_none() && !is_rescue && taken.insert(number) {
                decided[index] = Some((number, evidence));
            }
        }
        let mut numbers = Vec::new();
        for (seen, decision) in guests.iter().zip(decided) {
            let number = decision.map_or_else(|| seen.new_number(|number| self.knows(number)), |(number, _)| number);
            if !matches!(decision, Some((_, Evidence::Unchanged))) {
                self.enter(number, seen.clone());
            }
            numbers.push(number);
        }
        // These images have a guest now, so the next ones that appear at their path do not continue them.
        let has_guest = |earlier: &Sighting| guests.iter().any(|seen| evidence(earlier, seen) == Some(Evidence::FirstDefinition));
        self.entries.retain(|entry| entry.sighting.is_defined() || !has_guest(&entry.sighting));
        numbers
    }

    /// Ends the VMs without a definition whose paths are those of guests now.
    pub(crate) fn end_undefined(&mut self, sources: &BTreeSet<&Path>) {
        self.entries.retain(|entry| entry.sighting.is_defined() || !sources.contains(Path::new(&entry.sighting.id)));
    }

    pub(crate) fn enter(&mut self, number: GuestNumber, mut seen: Sighting) {
        let has_same_key = |known: &Sighting| (&known.id, &known.uuid, known.first_copy) == (&seen.id, &seen.uuid, seen.first_copy);
        if let Some(position) = self.entries.iter().position(|entry| entry.number == number && has_same_key(&entry.sighting)) {
            // A platform deletes the disks before the definition.
            if seen.images.is_empty() {
                seen.images.clone_from(&self.entries[position].sighting.images);
            }
            if self.entries[position].sighting == seen {
                return;
            }
            self.entries.remove(position);
        }
        self.entries.retain(|entry| entry.number != number || entry.sighting.is_defined() || !seen.is_defined());
        self.entries.push(Entry { number, sighting: seen });
        self.numbers.insert(number);
    }
}

#[cfg(test)]
mod tests {
    use super::super::evidence::tests::{HISTORIES, pattern, sighting};
    use super::*;

    /// The guests of one round are separated by `&`.
    fn live(history: &str, is_defined_elsewhere: bool) -> String {
        let mut register = Register::default();
        let mut identify = |round: &str| register.identify(&Vec::from_iter(round.split('&').map(sighting)), |_| is_defined_elsewhere);
        pattern(&Vec::from_iter(history.split(',').flat_map(&mut identify)))
    }

    #[test]
    fn the_backup_of_a_copy_with_the_uid_of_its_original_stays_another_guest() {
        let mut register = Register::default();
        let original = register.identify(&[sighting("vm =a ua 1")], |_| false)[0];
        assert_eq!(register.recognize(&sighting("vm =a ub 3")), Some(original));
        assert_eq!(register.recognize(&sighting("vm #900 =a ub 2")), None);
    }

    #[test]
    fn a_guest_that_is_watched_gets_the_numbers_that_its_copies_would_get() {
        for (case, history, expected) in HISTORIES {
            assert_eq!(live(history, false), *expected, "{case}");
        }
    }

    #[test]
    fn a_number_follows_its_guest_and_is_never_shared() {
        for (case, history, is_defined_elsewhere, expected) in [
            ("a rescue VM", "domain #web ua 1, domain #rescue ub 1 & domain #web ua 1, domain #rescue ub 1", false, "0101"),
            (
                "a guest that returns to its rescue VM",
                "domain #web ua 1, domain #rescue ub 1, domain #rescue ub 1 & domain #web ua 1",
                false,
                "0010",
            ),
            ("a copy with the uid of its original", "vm =a ua 1, vm #900 =a ub 2 & vm =a ua 1, vm #900 =a ub 2 3", false, "0101"),
            ("one on another host", "domain #web ua 1, domain #rescue ub 1", true, "01"),
            ("a new definition beside an outdated one", "domain #web ua 1, domain #web ub 1", true, "00"),
            ("a disk and a name that are taken over", "domain #db ua 1, domain #db ub 1 & domain #old ua", false, "010"),
            ("a new definition that is restored", "vm ua 1, vm ub 1, vm ua 2", false, "000"),
            ("a UUID that returns", "domain ua 1, domain ub 1, domain ub 1 & domain #200 ua 2, domain #200 ua 2", false, "00011"),
            ("a directory that is moved", "domain ua 1, 1, domain ua 1, 2", false, "0102"),
            ("a clone after a restore by Proxmox VE", "vm ua 1, 2, vm ua 2, 3, vm ub 3", false, "01022"),
        ] {
            assert_eq!(live(history, is_defined_elsewhere), expected, "{case}");
        }
    }

    #[test]
    fn a_volume_prefers_its_own_number_to_an_unknown_one() {
        let mut register = Register::default();
        let own = register.identify(&[sighting("vm ua 1")], |_| false)[0];
        let foreign = GuestNumber(1);
        assert_eq!(register.resolve(Some(foreign), &sighting("vm ua")), own);
        assert_eq!(register.resolve(Some(foreign), &sighting("vm ub")), foreign);
        assert_eq!(register.resolve(Some(own), &sighting("vm ub")), own);
        assert_eq!(Register::default().resolve(None, &sighting("vm ua 2")), own, "another volume derives the same number");
    }
}
