//! Tells a guest from a later one with its ID, its name or its paths. No I/O.
//!
//! Invariant: backups, recovery points and the guests that exist now are all compared by [`Owner::is_same`].

use crate::images::vm::FileId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;

/// What is known about the guest of one or several copies. An empty set means that nothing is known.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Owner {
    /// The UUIDs of its domain or its SMBIOS. A container has none.
    pub uuids: BTreeSet<String>,
    /// Whether it is a container, if its definition is known.
    pub is_container: Option<bool>,
    /// The MAC addresses that Proxmox VE has generated for it. Unlike its images, they outlast a restore and a failover.
    pub addresses: BTreeSet<String>,
    /// Its names, without the ID that Proxmox VE reuses.
    pub names: BTreeSet<String>,
    /// The disk images, each with the UUID of its volume.
    #[serde(skip)]
    pub images: BTreeSet<(String, FileId)>,
    /// The number of the first copy that its job has made, or 0 if that is unknown. A new job begins after a VM has been forgotten. Each copy
    /// repeats the number, because the first one expires.
    pub first_copy: u64,
}

/// The copies of one guest, among those with the same path.
#[derive(Clone, Debug, Default)]
pub struct Series {
    /// The copies of a series have the same number.
    pub number: usize,
    /// All that those copies say about their guest.
    pub owner: Arc<Owner>,
}

/// Whether two sets have a common member, if both are known.
fn agreement<T: Ord>(one: &BTreeSet<T>, other: &BTreeSet<T>) -> Option<bool> {
    if one.is_empty() || other.is_empty() { None } else { Some(!one.is_disjoint(other)) }
}

impl Owner {
    /// Adds images of the volume with this UUID.
    #[must_use]
    pub fn with_images(mut self, volume: &str, images: impl IntoIterator<Item = FileId>) -> Self {
        self.images.extend(images.into_iter().map(|id| (volume.to_owned(), id)));
        self
    }

    /// Adds what another copy says about the same guest.
    pub fn absorb(&mut self, other: &Self) {
        self.uuids.extend(other.uuids.iter().cloned());
        self.is_container = self.is_container.or(other.is_container);
        self.addresses.extend(other.addresses.iter().cloned());
        self.names.extend(other.names.iter().cloned());
        self.images.extend(other.images.iter().cloned());
        self.first_copy = self.first_copy.max(other.first_copy);
    }

    /// `None` if only the names are left to go by.
    fn evidence(&self, other: &Self) -> Option<bool> {
        if self.is_container.zip(other.is_container).is_some_and(|(one, other)| one != other) {
            return Some(false);
        }
        let shares_image = !self.images.is_disjoint(&other.images);
        // A guest that was defined anew has the same images. One that has only taken over a disk has its own too.
        let has_same_images = self.images.is_subset(&other.images) || self.images.is_superset(&other.images);
        if shares_image && has_same_images {
            return Some(true);
        }
        agreement(&self.uuids, &other.uuids).or(agreement(&self.addresses, &other.addresses)).or(shares_image.then_some(true))
    }

    /// Whether two guests with the same ID or path are the same one. They are, unless something tells them apart.
    pub fn is_same(&self, other: &Self) -> bool {
        self.evidence(other).or(agreement(&self.names, &other.names)).unwrap_or(true)
    }

    /// Whether a copy of this guest belongs to an earlier series. A name does not tie it to a VM that has been forgotten.
    pub fn continues(&self, earlier: &Self) -> bool {
        if self.first_copy > earlier.first_copy { self.evidence(earlier) == Some(true) } else { self.is_same(earlier) }
    }
}

/// The series of each of the copies with one path. They are given oldest first.
pub fn series_of(copies: impl IntoIterator<Item = Owner>) -> Vec<Series> {
    let mut guests: Vec<Owner> = Vec::new();
    let mut numbers: Vec<usize> = Vec::new();
    for copy in copies {
        // A guest that was restored over its successor has the images of that one.
        let by_uuid = guests.iter().position(|guest| !guest.uuids.is_disjoint(&copy.uuids));
        let previous = numbers.last().copied().filter(|number| copy.continues(&guests[*number]));
        let number = by_uuid.or(previous).or_else(|| guests.iter().rposition(|guest| copy.continues(guest))).unwrap_or(guests.len());
        match guests.get_mut(number) {
            Some(guest) => guest.absorb(&copy),
            None => guests.push(copy),
        }
        numbers.push(number);
    }
    let guests: Vec<Arc<Owner>> = guests.into_iter().map(Arc::new).collect();
    numbers.into_iter().map(|number| Series { number, owner: Arc::clone(&guests[number]) }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A digit is an image, `u` begins a UUID, `@` a MAC address, and `+` the number of the first copy of its job.
    fn owner(words: &str) -> Owner {
        let mut owner = Owner::default();
        for word in words.split_whitespace() {
            match word.as_bytes()[0] {
                b'0'..=b'9' => owner = owner.with_images("volume", FileId::from_token(&format!("{word}:1"))),
                b'u' => _ = owner.uuids.insert(word.into()),
                b'@' => _ = owner.addresses.insert(word.into()),
                b'+' => owner.first_copy = word.parse().expect("a number"),
                _ if ["container", "vm"].contains(&word) => owner.is_container = Some(word == "container"),
                _ => _ = owner.names.insert(word.into()),
            }
        }
        owner
    }

    #[test]
    fn copies_with_one_path_are_divided_among_their_guests() {
        for (case, copies, expected) in [
            ("a reused ID", "ua payroll 1, ub shop 2", "01"),
            ("a reused name", "ua web 1, ub web 2", "01"),
            ("a disk that is taken over", "ua payroll 1 2, ub shop 2 3", "01"),
            ("a restore under a new name", "ua web 1, ua www 2", "00"),
            ("a new definition", "ua web 1, ub web 1", "00"),
            ("a restore over the successor", "ua wiki 1, ub mail 2, ua wiki 2, ub mail 2", "0101"),
            ("two containers", "wiki 1, mail 2, wiki 3", "010"),
            ("a container that is restored, and then renamed", "wiki 1, wiki 2, docs 2", "000"),
            ("one that gets both at once", "wiki @a 1, docs @a 2", "00"),
            ("a reused host name", "wiki @a 1, wiki @b 2", "01"),
            ("a container after a VM", "vm wiki 1, container wiki 2", "01"),
            ("an image that is replaced", "1, 2", "00"),
            ("a forgotten VM", "+1 1, +2 2, 2, +2 3", "0111"),
            ("the same after the first copy of its successor has expired", "+1 1, +2 3", "01"),
            ("a forgotten VM that is restored", "+1 ua 1, +2 ua 2", "00"),
            ("a job that begins anew", "+1 1, +2 1, +2 2", "000"),
        ] {
            let numbers = series_of(copies.split(',').map(owner)).into_iter().map(|series| series.number.to_string());
            assert_eq!(String::from_iter(numbers), expected, "{case}");
        }
    }
}
