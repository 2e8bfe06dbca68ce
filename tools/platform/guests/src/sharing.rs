//! Decides which of several guests with the same image leave it to another one. A rescue VM must not take over the history of a disk.

use luna_inventory::vms::Description;
use std::collections::{BTreeSet, HashMap};
use std::path::{Path, PathBuf};

/// The better claim comes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Claim {
    Established,
    Recent,
    Undefined,
}

/// Sets [`Description::borrowed`]. `previous` has the same guests at the same positions, except for the new ones at the end.
pub(crate) fn assign_borrowed(guests: &mut [Description], previous: &[Description], is_undefined: impl Fn(&Description) -> bool) {
    let claim = |index: usize, image: &Path| match previous.get(index) {
        _ if is_undefined(&guests[index]) => Claim::Undefined,
        Some(old) if old.images().any(|own| own == image) && !old.borrowed.contains(image) => Claim::Established,
        _ => Claim::Recent,
    };
    let mut best = HashMap::new();
    for (index, guest) in guests.iter().enumerate() {
        for image in guest.images() {
            let so_far = best.entry(image).or_insert(Claim::Undefined);
            *so_far = claim(index, image).min(*so_far);
        }
    }
    let borrowed = |index: usize| guests[index].images().filter(|image| claim(index, image) > best[image]).map(Path::to_owned).collect();
    let all_borrowed: Vec<BTreeSet<PathBuf>> = (0..guests.len()).map(borrowed).collect();
    guests.iter_mut().zip(all_borrowed).for_each(|(guest, borrowed)| guest.borrowed = borrowed);
}

#[cfg(test)]
mod tests {
    use super::*;
    use luna_client::images::Format;
    use luna_inventory::vms::description::{DescribedDisk, Layer};

    #[test]
    fn a_disk_stays_with_its_first_guest_while_that_is_defined() {
        let disk = DescribedDisk { layers: vec![Layer { path: "web.raw".into(), format: Format::Raw }], ..DescribedDisk::default() };
        let mut guests =
            ["web", "rescue"].map(|name| Description { names: vec![name.into()], disks: vec![disk.clone()], ..Description::default() });
        let mut previous = guests[..1].to_vec();
        for (undefined, borrowers) in [("", [0, 1]), ("", [0, 1]), ("web", [1, 0]), ("", [1, 0]), ("rescue", [0, 1])] {
            assign_borrowed(&mut guests, &previous, |guest| guest.name() == undefined);
            assert_eq!(guests.each_ref().map(|guest| guest.borrowed.len()), borrowers, "without '{undefined}'");
            previous = guests.to_vec();
        }
    }
}
