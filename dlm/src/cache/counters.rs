//! The counters of a lock cache.

use super::LockCache;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Counters of one lock cache. Holds from the fast path are not counted: that would cost as much as taking them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct CacheCounters {
    /// Requests sent to the manager.
    pub requests: u64,
    /// Grants received.
    pub grants: u64,
    /// Requests that the manager denied because they must not queue.
    pub denials: u64,
    /// Blocking notifications received.
    pub basts: u64,
    /// Polite blocking notifications answered with "in use".
    pub busy: u64,
    /// Downgrades and releases.
    pub downgrades: u64,
    /// Calls that had to wait.
    pub waits: u64,
}

#[derive(Default)]
pub(super) struct Counts {
    pub(super) requests: AtomicU64,
    pub(super) grants: AtomicU64,
    pub(super) denials: AtomicU64,
    pub(super) basts: AtomicU64,
    pub(super) busy: AtomicU64,
    pub(super) downgrades: AtomicU64,
    pub(super) waits: AtomicU64,
}

impl LockCache {
    /// The counters since the start.
    #[must_use]
    pub fn counters(&self) -> CacheCounters {
        let c = &self.counts;
        CacheCounters {
            requests: c.requests.load(Relaxed),
            grants: c.grants.load(Relaxed),
            denials: c.denials.load(Relaxed),
            basts: c.basts.load(Relaxed),
            busy: c.busy.load(Relaxed),
            downgrades: c.downgrades.load(Relaxed),
            waits: c.waits.load(Relaxed),
        }
    }
}
