//! Protects all VMs in a directory tree by one policy, the engine of `luna protect`.
//!
//! [`luna_inventory::vms`] says what a VM is. Its [`policy`] gives it up to three *jobs*: snapshots, backups and replication. The [`service`] of any
//! host starts a [`worker`] process for a job that is due. The worker calls the engine of that job and records the result on the volume. The
//! [`report`] compares those records with the disks that the VM has now.
//!
//! Invariant: a VM is called protected only if the newest copy of each of its jobs is recent, has all its disks, and lacks no file.
#![forbid(unsafe_code)]

pub mod adoption;
mod after_backup;
mod arrivals;
pub mod change;
pub mod definitions;
mod due;
pub mod excerpt;
mod exclusions;
pub mod filling;
pub mod handover;
mod inheritance;
mod leftovers;
pub mod overview;
mod pace;
pub mod policy;
mod presence;
mod queue;
pub mod regrouping;
pub mod report;
pub mod service;
mod stall;
mod supervised;
mod survey;
mod unclaimed;
pub mod upkeep;
mod verdict;
pub mod worker;
