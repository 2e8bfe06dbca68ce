//! Owns the requests of a mount that wait for something that concerns all of its files. None of them has a thread meanwhile.
//!
//! | a request waits for | with these locks | until | see |
//! |---|---|---|---|
//! | the thaw after `luna freeze` | none | the gate opens | `write_gate.rs` |
//! | the lease | none | one worker sees that it was renewed | `lease.rs` |
//! | space | usually none | one worker retries it, periodically | `allocation/space.rs` |
//! | its QoS limit | none | one worker finds that it is due | `qos/delayed.rs` |
//!
//! A write that waits for something of its own file, such as the inode lock or the lock of a block, is queued at that lock instead.

use crate::file::allocation::space::SpaceWaiters;
use crate::file::open::open_inode::OpenInode;
use crate::file::qos::limiter::Job;
use parking_lot::Mutex;
use std::sync::Arc;

/// The images that have requests waiting for their QoS limit. Each image queues its own.
#[derive(Default)]
pub(in crate::file) struct ThrottledImages {
    pub(in crate::file) inodes: Vec<Arc<OpenInode>>,
    /// The thread that starts their requests is running.
    pub(in crate::file) has_worker: bool,
}

/// The writes for the thaw and for the lease are in the order of their arrival.
#[derive(Default)]
pub(in crate::file) struct WaitingRequests {
    pub(in crate::file) for_thaw: Mutex<Vec<Job>>,
    pub(in crate::file) for_lease: Mutex<Vec<Job>>,
    pub(in crate::file) for_space: Arc<SpaceWaiters>,
    pub(in crate::file) for_qos: Mutex<ThrottledImages>,
}
