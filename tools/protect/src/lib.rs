//! Protects all VMs in a directory tree by one policy, the engine of `luna protect`.
//!
//! A VM is a directory with disk images. Its [`policy`] gives it up to three *jobs*: snapshots, backups and replication. The [`service`] of any
//! host starts a [`worker`] process for a job that is due. The worker calls the engine of that job and records the result on the volume. The
//! [`report`] compares those records with the disks that the VM has now.
//!
//! Invariant: a VM is called protected only if the newest copy of each of its jobs is recent, has all its disks, and lacks no file.
#![forbid(unsafe_code)]

pub mod change;
mod due;
pub mod filling;
mod pace;
pub mod policy;
mod presence;
mod queue;
pub mod report;
pub mod service;
mod stall;
mod survey;
pub mod worker;
