//! Decides which guest a VM is, and stores that as a [`GuestNumber`].
//!
//! A [`Sighting`] is what can be seen of a VM at one time. `evidence.rs` has the only rule that says whether two sightings show the same guest.
//! The register of a volume remembers the sightings of each number, and `census.rs` adds those of the platforms to it.
//!
//! Invariants:
//! - A copy records its number when it is made. Whoever reads copies compares only those numbers, so deleting one changes no other's owner.
//!   Only a backup that was made before the definition can pass to the guest that then turns out to have its disks.
//! - A copy of an earlier release gets its number from [`owners_of`]. A repository stores that before it deletes anything.
//! - The hosts of a volume change its register under one lock, so they agree. Without a register, they would derive the same numbers.

pub(crate) mod census;
mod evidence;
pub(crate) mod register;
pub(crate) mod vacancy;

pub use census::{identify_vm, sighting_in};
pub use evidence::{Kind, Sighting, owners_of};
use luna_inventory::vms::GuestNumber;

/// What a copy says about its guest, apart from its definition.
#[derive(Clone, Debug, Default)]
pub struct Owner {
    /// `None` if only the description in the copy can tell.
    pub number: Option<GuestNumber>,
    /// The UUID of the volume that had the images of the sighting.
    pub volume: String,
    /// The VM at the time of the copy.
    pub sighting: Sighting,
    /// The same guest in its last copy that has a definition.
    pub last_defined: Option<Sighting>,
}
