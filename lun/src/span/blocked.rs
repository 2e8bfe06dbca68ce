//! The writes that wait at a span's barrier (`barrier.rs`). They hold no era, so they do not delay a change of the map.

use parking_lot::{Condvar, Mutex};

use crate::{Durability, WriteDone};

pub(super) struct QueuedWrite {
    pub(super) offset: u64,
    pub(super) data: Vec<u8>,
    pub(super) durability: Durability,
    pub(super) done: WriteDone,
}

#[derive(Default)]
pub(super) struct BlockedWrites {
    /// The asynchronous writes.
    pub(super) queued: Mutex<Vec<QueuedWrite>>,
    /// Wakes the callers of synchronous writes.
    pub(super) lifted: Condvar,
}
