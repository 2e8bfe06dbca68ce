//! Binds the exclusion of a VM or a disk to its guest, and ends it when another guest takes that place.
//!
//! Invariants:
//! - An exclusion that ends is removed from the policies, so all hosts protect the new guest too.
//! - A guest that is merely absent ends nothing, because another host may have it.

use super::policy::{Identity, Policies};
use anyhow::Result;
use luna_client::progress;
use luna_guests::Host;
use luna_inventory::jobs::{JobStore, POLICIES_LOCK};
use luna_inventory::vm_files::FileId;
use luna_inventory::vms::{Catalog, Description};
use std::path::Path;

/// What an exclusion leaves out of a guest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Subject {
    /// The whole VM, or a disk by its label.
    Guest,
    /// A file, which guests on other hosts may use too.
    Image,
}

/// Whether `source` is the path of this guest's VM, or would be if its definition were saved.
fn lives_at(guest: &Description, source: &Path, saved: &[Description]) -> bool {
    match saved.iter().find(|description| description.source == source) {
        Some(description) if description.uuid.is_some() => description.uuid == guest.uuid,
        Some(description) => description.definition.ends_with(&guest.definition),
        None => source.ends_with(guest.name()) && guest.images().any(|image| [Some(source), source.parent()].contains(&image.parent())),
    }
}

fn subject(excluded: &Path, guest: &Description, saved: &[Description]) -> Option<Subject> {
    if guest.images().any(|image| image == excluded) {
        return Some(Subject::Image);
    }
    let is_label = guest.disks.iter().any(|disk| excluded.ends_with(&disk.label));
    let mut sources = excluded.parent().filter(|_| is_label).into_iter().chain([excluded]);
    sources.any(|source| lives_at(guest, source, saved)).then_some(Subject::Guest)
}

/// Whether an exclusion applies to the guest that is in its place now.
fn still_applies(bound: &Identity, present: &Identity, subject: Subject) -> bool {
    let shares_image = !bound.images.is_disjoint(&present.images);
    let has_same_uuid = bound.uuid.is_some() && bound.uuid == present.uuid;
    match (bound.owner.zip(present.owner), subject) {
        (Some((one, other)), Subject::Guest) => one == other,
        (Some((one, other)), Subject::Image) => one == other || shares_image,
        // Release 0.6.0 has bound it. It gets its number now.
        (None, _) => shares_image || has_same_uuid,
    }
}

/// Call it after the definitions have been saved. Returns whether an exclusion has ended.
pub(crate) fn review(store: &JobStore) -> Result<bool> {
    let before = Policies::read(store)?;
    if before.excluded.is_empty() {
        return Ok(false);
    }
    let saved = Catalog::stored(store)?;
    let mut guests = Host::default().identify_guests(store, &saved)?;
    // The libvirt domains of other hosts are known only from the volume.
    let is_local = |description: &Description| guests.iter().any(|guest| guest.uuid == description.uuid);
    let is_remote = |description: &&Description| description.uuid.is_some() && !description.is_vacated && !is_local(description);
    let remote = Vec::from_iter(saved.iter().filter(is_remote).cloned());
    guests.extend(remote);
    let mut after = before.clone();
    for path in &before.excluded {
        let occupant = |guest: &Description| {
            let subject = subject(path.as_ref(), guest, &saved)?;
            let images = guest.images().filter(|image| subject == Subject::Guest || *image == Path::new(path));
            let images = images.map(|image| store.root.join(image)).filter(|image| !image.is_symlink());
            let images = images.filter_map(|image| FileId::of(&image).ok()).collect();
            let identity = Identity { owner: guest.owner, uuid: guest.uuid.clone(), images };
            (!identity.images.is_empty()).then_some((identity, subject))
        };
        let occupants = Vec::from_iter(guests.iter().filter_map(occupant));
        let bound = before.excluded_guests.get(path);
        match occupants.iter().find(|(present, subject)| bound.is_none_or(|bound| still_applies(bound, present, *subject))) {
            Some((present, _)) => _ = after.excluded_guests.insert(path.clone(), present.clone()),
            None if occupants.is_empty() => {}
            None => _ = after.end_exclusion(path),
        }
    }
    if after == before {
        return Ok(false);
    }
    // If the policies are being changed, the next review repeats this.
    let lock = store.try_lock(POLICIES_LOCK)?;
    if lock.is_none() || Policies::read(store)? != before {
        return Ok(false);
    }
    after.write(store)?;
    for path in before.excluded.difference(&after.excluded) {
        progress::warn(format!("{path} belongs to another guest now, so it is no longer excluded"));
    }
    Ok(after.excluded != before.excluded)
}

#[cfg(test)]
mod tests {
    use super::*;
    use luna_inventory::vms::GuestNumber;
    use luna_inventory::vms::description::{DescribedDisk, Layer};

    #[test]
    fn an_exclusion_concerns_a_guest_by_its_path_its_label_or_its_image() {
        let layers = vec![Layer { path: "pool/a.raw".into(), format: Default::default() }];
        let disks = vec![DescribedDisk { label: "vda".into(), layers, ..DescribedDisk::default() }];
        let guest = Description { names: vec!["web".into()], uuid: Some("own".into()), disks, ..Description::default() };
        for (excluded, saved_uuid, expected) in [
            ("pool/web", None, Some(Subject::Guest)),
            ("pool/web/vda", None, Some(Subject::Guest)),
            ("pool/web/vdb", None, None),
            ("pool/a.raw", None, Some(Subject::Image)),
            ("pool", None, None),
            ("other/web", None, None),
            ("pool/former-name", Some("own"), Some(Subject::Guest)),
            ("pool/web", Some("renamed"), None),
        ] {
            let saved = saved_uuid.map(|uuid| Description { source: excluded.into(), uuid: Some(uuid.into()), ..Description::default() });
            assert_eq!(subject(excluded.as_ref(), &guest, saved.as_slice()), expected, "{excluded}");
        }
    }

    #[test]
    fn an_exclusion_stays_with_its_guest_or_with_its_image() -> Result<()> {
        let identity = |number: Option<u64>, uuid: &str, image: &str| -> Result<Identity> {
            Ok(Identity { owner: number.map(GuestNumber), uuid: Some(uuid.into()), images: [FileId::from_token(image)?].into() })
        };
        for (bound_number, number, uuid, image, expected) in [
            (Some(1), 1, "b", "1:2", [true, true]),
            (Some(1), 2, "a", "1:1", [false, true]),
            (Some(1), 2, "a", "1:2", [false, false]),
            (None, 2, "a", "1:2", [true, true]),
            (None, 2, "b", "1:2", [false, false]),
        ] {
            let bound = identity(bound_number, "a", "1:1")?;
            let present = identity(Some(number), uuid, image)?;
            assert_eq!([Subject::Guest, Subject::Image].map(|subject| still_applies(&bound, &present, subject)), expected, "{present:?}");
        }
        Ok(())
    }
}
