//! What the extent caches of one mount share: their memory limit and their counters.

use crate::metadata::budget::CacheBudget;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

#[derive(Debug)]
pub(crate) struct Account {
    pub(crate) used_bytes: AtomicUsize,
    pub(crate) max_bytes: AtomicUsize,
    /// How often random I/O had to consult the extent tree.
    pub(crate) misses: AtomicU64,
    /// The leaves that were dropped for lack of memory.
    pub(crate) evictions: AtomicU64,
}

impl Default for Account {
    fn default() -> Self {
        Self { used_bytes: 0.into(), max_bytes: CacheBudget::default().extent_bytes().into(), misses: 0.into(), evictions: 0.into() }
    }
}

impl Account {
    pub(crate) fn is_over_limit(&self) -> bool {
        self.used_bytes.load(Ordering::Relaxed) > self.max_bytes.load(Ordering::Relaxed)
    }

    pub(super) fn has_spare_room(&self) -> bool {
        self.used_bytes.load(Ordering::Relaxed) < self.max_bytes.load(Ordering::Relaxed) / 4 * 3
    }

    /// Something that took `old_bytes` now takes `new_bytes`.
    pub(super) fn resize(&self, old_bytes: usize, new_bytes: usize) {
        // The addition wraps around, so it also subtracts.
        self.used_bytes.fetch_add(new_bytes.wrapping_sub(old_bytes), Ordering::Relaxed);
    }
}
