//! High availability for libvirt: the hook, the service and the commands around the decisions of [`luna_ha_core`].
//!
//! Invariants:
//! - No lock is held while a VM runs, so the service can be killed at any time, and keeps no mount busy.
//! - Nothing calls libvirt under the lock of a record, because libvirt waits for its hook.
//! - QEMU's image locks keep a VM from running twice even if all records are wrong. So the hook lets a VM start after any error.
#![forbid(unsafe_code)]

pub mod admin;
mod bookkeeping;
mod checking;
mod departure;
mod doubts;
pub mod drain;
mod fixed_file;
mod guard;
pub mod hook;
mod last_survey;
mod libvirt;
mod marks;
mod owners;
pub mod report;
mod restart;
pub mod service;
pub mod shutdown;
mod store;
mod takeover;
mod volume;

pub use luna_ha_core::{Priority, Settings};
pub use volume::Volume;
