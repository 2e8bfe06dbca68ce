//! The counters of a lock cache.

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

impl Counts {
    pub(super) fn load(&self) -> CacheCounters {
        CacheCounters {
            requests: self.requests.load(Relaxed),
            grants: self.grants.load(Relaxed),
            denials: self.denials.load(Relaxed),
            basts: self.basts.load(Relaxed),
            busy: self.busy.load(Relaxed),
            downgrades: self.downgrades.load(Relaxed),
            waits: self.waits.load(Relaxed),
        }
    }
}
