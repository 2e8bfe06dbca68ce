//! The decisions of high availability (HA) for libvirt. `docs/internals/ha.md` explains the protocol.
//!
//! There is no leader. Each host changes the [`Record`] of a VM under a lock, and learns of failures only from the membership of the volume.
//!
//! Invariants:
//! - A record lists a host before QEMU starts there, and lists two live hosts only during a migration.
//! - Only the home of a VM saves its state or marks it as stopped.
//! - No VM starts from a definition, a firmware state or saved memory that predates its run on another host, or on an image that it has left.
//! - A VM that should run finally runs, or has a [`Hindrance`].
#![forbid(unsafe_code)]

mod accounting;
mod admission;
mod check;
mod detour;
mod images;
mod isolation;
mod placement;
mod record;
mod rules;
mod scheduler;
#[cfg(test)]
mod tests;

pub use accounting::{Chore, Duties, Ending, Local, Run};
pub use admission::Claim;
pub use check::{Change, Facts, Firmware, Refusal, Site, Starter, check};
pub use images::{Chain, Images};
pub use isolation::{Contact, Treatment, treatment};
pub use placement::{Capacity, Cluster, Condition, Hindrance, Placement};
pub use record::{Actor, Cause, Doubt, Membership, Move, Obstacle, Outage, Priority, Profile, Record, Settings};
pub use rules::Rule;
pub use scheduler::{Limits, Peer, QUICK_RESTART_MS, RENEWAL_MS, Scheduler};
