//! Counts the removed files whose space is not free yet, so that an allocation can wait for it.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

/// Counts the files that lost their last name on this host, and those whose turn to be freed has passed.
#[derive(Debug, Default)]
pub(crate) struct RemovedFiles {
    pub(super) queued: AtomicU64,
    pub(super) done: AtomicU64,
    /// Time of the last wait for files of this host that ended without success.
    pub(super) own_wait_ns: AtomicI64,
    /// Time of the last wait for files of other hosts.
    pub(super) remote_wait_ns: AtomicI64,
}

impl RemovedFiles {
    pub(super) fn is_freeing(&self) -> bool {
        self.queued.load(Ordering::Acquire) > self.done.load(Ordering::Acquire)
    }
}
