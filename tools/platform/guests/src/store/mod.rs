//! The definitions and the firmware state of all guests, with their history. It is `.luna-protect/guests` at the root of the volume.
//!
//! ```text
//! hosts.json             the hosts that have defined each guest
//! owners.json            the number of each guest that the volume has had, and how it was recognized
//! KEY/index.json         the versions of its definition, its UEFI variables and its TPM state
//! KEY/instants.json      the versions that belong to each snapshot of its disks
//! KEY/SUFFIX.HASH        one version
//! ```
//!
//! The copies beside the disks carry the current versions into backups and replicas, but others than root may be able to replace those.
//!
//! Invariants:
//! - Only root can write here, and only under [`directory::lock`].
//! - A version is durable before anything lists it, and is deleted only when nothing does.

pub(crate) mod directory;
pub(crate) mod hosts;
pub(crate) mod instants;
pub(crate) mod versions;
