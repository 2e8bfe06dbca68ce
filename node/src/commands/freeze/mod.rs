//! `luna freeze`: makes the volume durable on all hosts, and keeps its LUNs unchanged while the array takes a snapshot.
//!
//! The *initiator* is the host on which the command runs. It sends each [`Step`](crate::state::freeze::Step) to all members, itself included,
//! and waits for their replies before the next one: a host that is still finishing its writes may need locks from the others.
//!
//! | file | job |
//! |---|---|
//! | `initiator` | leads a freeze or a sync, and gives the verdict |
//! | `participant` | performs the steps on this host, and thaws it |
//! | `membership` | notices hosts that join, leave or fail |
//! | `message` | what the hosts send to each other |
//!
//! Invariants:
//! - A freeze is reported as held only if every member confirms, after the command has ended, that its write barrier was still in place, and the
//!   membership log on the LUN shows that no other host has joined or been recovered.
//! - A host needs neither another host nor the LUN in order to thaw.
//! - Nothing about a freeze is stored, apart from its event. A power failure during a freeze leaves what a snapshot would have.

mod error;
mod initiator;
mod membership;
mod message;
mod participant;

pub(super) use initiator::{freeze, sync};
pub(crate) use participant::{receive, wait_before_unmount};
