//! What the reaper, the freeing queue and waiting allocations (`space_wait.rs`) know about each other.

use parking_lot::Mutex;
use std::sync::atomic::{AtomicI64, AtomicU64};
use std::time::Duration;

/// For how long the queue runs without pauses after an allocation has waited for it.
const HURRY_TIME: Duration = Duration::from_secs(30);

/// Counts the files that lost their last name on this host, and those whose turn to be freed has passed.
#[derive(Debug, Default)]
pub(crate) struct RemovedFiles {
    pub(super) queued: AtomicU64,
    pub(super) done: AtomicU64,
    /// Time of the last wait for files of this host that ended without success.
    pub(super) own_wait_ns: AtomicI64,
    /// Time of the last wait for files of other hosts.
    pub(super) remote_wait_ns: AtomicI64,
    hurry_until: Mutex<Duration>,
}

impl RemovedFiles {
    pub(super) fn note_shortage(&self, now: Duration) {
        *self.hurry_until.lock() = now + HURRY_TIME;
    }

    /// Whether an allocation has recently waited for space.
    pub(crate) fn is_awaited(&self, now: Duration) -> bool {
        now < *self.hurry_until.lock()
    }
}
