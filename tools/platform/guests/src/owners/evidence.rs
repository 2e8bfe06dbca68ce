//! The rule that says whether two sightings show the same guest. No I/O.
//!
//! Invariant: an image is evidence for a guest only if a platform has defined that guest with it. A platform creates a disk before the
//! definition, so an image without a definition may be the beginning of a new guest, but never continues an earlier one.

use luna_inventory::vm_files::FileId;
use luna_inventory::vms::GuestNumber;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::path::Path;

/// What makes some files a VM.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// The definition of a libvirt domain.
    Domain,
    /// The configuration of a Proxmox VE VM.
    ProxmoxVm,
    /// The configuration of a Proxmox VE container.
    Container,
    /// They are in one directory, and have no definition.
    Directory,
    /// The administrator has listed them.
    #[default]
    Images,
}

/// What can be seen of a VM at one time.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct Sighting {
    /// What makes it a VM.
    pub kind: Kind,
    /// The name of a domain, the ID of a Proxmox VE guest, or the source of a VM without a definition.
    pub id: String,
    /// The UUID of a domain, or of a VM's SMBIOS. A container has none.
    pub uuid: Option<String>,
    /// The identity that Proxmox VE has given the guest, unless its configuration predates those.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub uid: Option<String>,
    /// The MAC addresses that Proxmox VE has generated for the guest.
    pub addresses: BTreeSet<String>,
    /// The name of a Proxmox VE VM, or the host name of a container.
    pub name: Option<String>,
    /// Its disk images that exist on the volume, in the order of its definition.
    pub images: Vec<FileId>,
    /// Without a definition: the number of the first backup of its job. A new job begins after a VM has been forgotten.
    pub first_copy: u64,
}

/// Why two sightings show the same guest. The weakest reason comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Evidence {
    /// Neither has a definition, and one job has copied both.
    SameJob,
    /// The earlier one had no definition, and its images are the disks of the later one.
    FirstDefinition,
    /// The guest was defined anew on its own disks, under another name or ID.
    DisksUnderOtherName,
    /// Proxmox VE has restored the guest under another ID. This is weak, because `luna vm restore --as` of 0.7.0 copied the uid.
    UidUnderOtherId,
    /// They have one ID, and nothing tells them apart.
    Name,
    /// They have one ID and a common MAC address.
    Address,
    /// They have one ID and the same disks.
    Disks,
    /// They have one UUID.
    Uuid,
    /// They have one ID and one uid.
    Uid,
    /// They are equal.
    Unchanged,
}

impl Sighting {
    /// Whether a platform has defined the VM.
    pub fn is_defined(&self) -> bool {
        !matches!(self.kind, Kind::Directory | Kind::Images)
    }

    pub(super) fn shares_image_with(&self, other: &Self) -> bool {
        self.images.iter().any(|image| other.images.contains(image))
    }

    fn has_only_images_of(&self, other: &Self) -> bool {
        self.images.iter().all(|image| other.images.contains(image))
    }

    /// A guest that has only taken over a disk of another one begins with a disk of its own.
    fn has_disks_of(&self, other: &Self) -> bool {
        let is_reordered = || self.has_only_images_of(other) && other.has_only_images_of(self);
        !self.images.is_empty() && (self.images.first() == other.images.first() || is_reordered())
    }

    /// The number for a guest that is new. It follows from the sighting, so the copies of earlier releases, another volume and another site
    /// arrive at the same one.
    pub(super) fn new_number(&self, is_taken: impl Fn(GuestNumber) -> bool) -> GuestNumber {
        let first_image = self.images.first().map_or_default(|image| image.inode.to_string());
        let hallmark = self.uuid.as_ref().or(self.addresses.first()).or(self.name.as_ref()).map_or("", String::as_str);
        let mut number = match self.kind {
            Kind::Domain if self.uuid.is_some() => GuestNumber::derived_from(&[hallmark]),
            Kind::Directory | Kind::Images => GuestNumber::derived_from(&[&self.id, &self.first_copy.to_string(), &first_image]),
            _ => GuestNumber::derived_from(&[&self.id, hallmark]),
        };
        while is_taken(number) {
            number = GuestNumber::derived_from(&[&number.0.to_string()]);
        }
        number
    }
}

/// `None` if they are different guests.
pub(super) fn evidence(earlier: &Sighting, later: &Sighting) -> Option<Evidence> {
    match (earlier.is_defined(), later.is_defined()) {
        _ if earlier == later => Some(Evidence::Unchanged),
        (true, true) => between_definitions(earlier, later),
        (true, false) => None,
        (false, true) => {
            // A directory with further images may have held several guests, unless it is named after this one.
            let is_whole = || earlier.has_only_images_of(later) || Path::new(&earlier.id).ends_with(&later.id);
            (earlier.kind == Kind::Directory && earlier.shares_image_with(later) && is_whole()).then_some(Evidence::FirstDefinition)
        }
        (false, false) if earlier.id != later.id => None,
        (false, false) if earlier.shares_image_with(later) => Some(Evidence::Disks),
        (false, false) => (earlier.first_copy == later.first_copy).then_some(Evidence::SameJob),
    }
}

fn between_definitions(earlier: &Sighting, later: &Sighting) -> Option<Evidence> {
    let has_same_id = earlier.kind == later.kind && earlier.id == later.id;
    let has_same_disks = later.has_disks_of(earlier);
    if let (Some(earlier_uid), Some(later_uid)) = (&earlier.uid, &later.uid) {
        // Where Proxmox VE has decided, only the disks can still tie two guests together.
        return match (earlier_uid == later_uid, has_same_id) {
            (true, true) => Some(Evidence::Uid),
            (true, false) => Some(Evidence::UidUnderOtherId),
            (false, true) => has_same_disks.then_some(Evidence::Disks),
            (false, false) => has_same_disks.then_some(Evidence::DisksUnderOtherName),
        };
    }
    // qmrestore gives a second guest the same SMBIOS UUID.
    let is_uuid_unique = has_same_id || (earlier.kind, later.kind) == (Kind::Domain, Kind::Domain);
    if is_uuid_unique && earlier.uuid.is_some() && earlier.uuid == later.uuid {
        return Some(Evidence::Uuid);
    }
    if has_same_id && has_same_disks {
        return Some(Evidence::Disks);
    }
    let lacks_uuid = earlier.uuid.is_none() || later.uuid.is_none();
    let without_uuid = if has_same_id && lacks_uuid { by_address_or_name(earlier, later) } else { None };
    without_uuid.or(has_same_disks.then_some(Evidence::DisksUnderOtherName))
}

fn by_address_or_name(earlier: &Sighting, later: &Sighting) -> Option<Evidence> {
    if !earlier.addresses.is_empty() && !later.addresses.is_empty() {
        return (!earlier.addresses.is_disjoint(&later.addresses)).then_some(Evidence::Address);
    }
    earlier.name.as_ref().zip(later.name.as_ref()).is_none_or(|(one, other)| one == other).then_some(Evidence::Name)
}

/// The numbers of the copies with one path, which are given oldest first. A copy that has a number keeps it. Each other one gets that of the
/// copy with the best evidence, or else a new one. This begins with the newest, whose sighting is closest to the guest that exists now.
pub fn owners_of(copies: &[(Option<GuestNumber>, &Sighting)]) -> Vec<GuestNumber> {
    let mut numbers = Vec::from_iter(copies.iter().map(|(number, _)| *number));
    for (index, (stored, sighting)) in copies.iter().enumerate().rev() {
        if stored.is_some() {
            continue;
        }
        if copies.get(index + 1).is_some_and(|(_, next)| next == sighting) {
            numbers[index] = numbers[index + 1];
            continue;
        }
        let matches = copies.iter().enumerate().filter_map(|(other, (_, seen))| {
            let found = if other < index { evidence(seen, sighting) } else { evidence(sighting, seen) };
            numbers[other].zip(found).map(|(number, found)| (found, Reverse(index.abs_diff(other)), number))
        });
        let best = matches.max().map(|(.., number)| number);
        numbers[index] = best.or_else(|| Some(sighting.new_number(|number| numbers.contains(&Some(number)))));
    }
    numbers.into_iter().flatten().collect()
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// A digit is an image, `u` begins a UUID, `=` a uid, `@` a MAC address, `#` an ID, and `+` the number of the first backup of a job.
    pub(in crate::owners) fn sighting(words: &str) -> Sighting {
        let mut sighting = Sighting { kind: Kind::Directory, id: "images/100".into(), ..Sighting::default() };
        for word in words.split_whitespace() {
            let kind = [("domain", Kind::Domain), ("vm", Kind::ProxmoxVm), ("container", Kind::Container), ("list", Kind::Images)];
            if let Some((_, kind)) = kind.into_iter().find(|(name, _)| *name == word) {
                sighting = Sighting { kind, id: "100".into(), ..sighting };
                continue;
            }
            match word.as_bytes()[0] {
                b'0'..=b'9' => sighting.images.extend(FileId::from_token(&format!("{word}:1"))),
                b'u' => sighting.uuid = Some(word.into()),
                b'=' => sighting.uid = Some(word.into()),
                b'@' => _ = sighting.addresses.insert(word.into()),
                b'#' => sighting.id = word[1..].into(),
                b'+' => sighting.first_copy = word.parse().expect("a number"),
                _ => sighting.name = Some(word.into()),
            }
        }
        sighting
    }

    /// Such as `010`, if the first and the third number are the same.
    pub(in crate::owners) fn pattern(numbers: &[GuestNumber]) -> String {
        let mut distinct = Vec::new();
        for number in numbers {
            if !distinct.contains(number) {
                distinct.push(*number);
            }
        }
        numbers.iter().filter_map(|number| distinct.iter().position(|known| known == number)).map(|index| index.to_string()).collect()
    }

    /// The sightings at one path, oldest first, and their guests.
    pub(in crate::owners) const HISTORIES: &[(&str, &str, &str)] = &[
        ("a reused ID", "vm ua payroll 1, vm ub shop 2", "01"),
        ("a reused name", "domain ua 1, domain ub 2", "01"),
        ("a clone into a reused ID", "vm ua payroll 1, 2, vm ub shop 2", "011"),
        ("two such clones", "1, vm ua 1, 2, vm ub 2", "0011"),
        ("a clone of a container", "container wiki @a 1, 2, container mail @b 2", "011"),
        ("a disk that is taken over", "vm ua payroll 1 2, vm ub shop 3 2", "01"),
        ("the only disk that is taken over", "vm ua payroll 1, vm ub shop 3 1", "01"),
        ("a restore under a new name", "domain #web ua 1, domain #www ua 2", "00"),
        ("a restore beside the original", "vm ua 1, vm #200 ua 2", "01"),
        ("a new definition", "domain ua 1 2, domain ub 1", "00"),
        ("a new definition with another name", "domain #web ua 1 2, domain #www ub 2 1", "00"),
        ("a restore over the successor", "vm ua wiki 1, vm ub mail 2, vm ua wiki 3, vm ub mail 4", "0101"),
        ("two containers", "container wiki 1, container mail 2, container wiki 3", "010"),
        ("a container that is restored, and then renamed", "container wiki 1, container wiki 2, container docs 2", "000"),
        ("one that gets both at once", "container wiki @a 1, container docs @a 2", "00"),
        ("a reused host name", "container wiki @a 1, container wiki @b 2", "01"),
        ("a successor with the same host name and address", "container =a wiki @a 1, container =b wiki @a 2", "01"),
        ("a successor with the same SMBIOS UUID", "vm =a ua 1, vm =b ua 2", "01"),
        ("a container that keeps only its uid", "container =a wiki @a 1, container =a docs @b 2", "00"),
        ("a restore by Proxmox VE under another ID", "vm =a ua 1, vm #200 =a ua 2", "00"),
        ("a guest that gets a uid", "vm ua 1, vm =a ua 1, vm =a ub 2", "000"),
        ("a uid that an older node has dropped", "vm =a ua 1, vm =b ua 1", "00"),
        ("a container after a VM", "vm wiki 1, container wiki 2", "01"),
        ("an image that is replaced", "1, 2", "00"),
        ("a forgotten VM", "+1 1, +2 2, +2 3", "011"),
        ("a job that begins anew", "+1 1, +2 1, +2 2", "000"),
        ("a directory with two guests", "#pool 1 2, domain #web ua 1", "01"),
        ("an unused disk", "1 2, vm ua 1", "00"),
        ("the backup of a single image", "list 1, domain ua 1", "01"),
        ("images that have lost their guest", "domain ua 1, 1", "01"),
    ];

    #[test]
    fn copies_of_earlier_releases_are_divided_among_their_guests() {
        for (case, history, expected) in HISTORIES {
            let sightings = Vec::from_iter(history.split(',').map(sighting));
            let numbers = owners_of(&Vec::from_iter(sightings.iter().map(|sighting| (None, sighting))));
            assert_eq!(pattern(&numbers), *expected, "{case}");
        }
    }

    #[test]
    fn a_stored_number_outweighs_any_evidence() {
        let seen = sighting("vm ua 1");
        let stored = [1, 2].map(GuestNumber);
        let numbers = owners_of(&[(None, &seen), (Some(stored[0]), &seen), (Some(stored[1]), &seen), (None, &sighting("vm ub 1"))]);
        assert_eq!(numbers, [stored[0], stored[0], stored[1], stored[1]]);
    }
}
