//! Plans every recovery: a rollback, a restore, a failover, a test copy, a mounted backup, an undelete and a registration.
//!
//! [`plan`] is a pure function from [`Facts`] to a [`Plan`] or a [`Refusal`]. `luna_guests::recovery` collects the facts and applies the steps.
//!
//! Invariants, unless the administrator has given one of the [`Overrides`]:
//! - A guest that the plan defines finds the disks, the backing files and the firmware state of one instant. Only shared disks can be newer.
//! - No other guest reads other data afterwards, and none gets a second writer on its disk.
//! - No guest is left with saved memory that is newer than its disks.
//! - Whatever else belongs to a guest is restored, or is named in a note.
//! - Every refusal has a way out.
#![forbid(unsafe_code)]

mod facts;
mod outcome;
mod planner;
mod sentences;
#[cfg(test)]
mod tests;

pub use facts::{
    Definition, Disk, Facts, File, Firmware, Identity, Kind, Overlay, Overrides, Platform, PlatformRecord, Presence, PresentGuest,
    Reference, Request, Role, SavedMemory,
};
pub use outcome::{Action, Cause, Note, Plan, Refusal, Standing, Step};
pub use planner::{find_subject, plan};
