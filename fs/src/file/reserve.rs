//! Limits the space that is reserved ahead of copy-on-writes after a snapshot.
//!
//! A write to inherited data needs a new place. Its neighbours get places too, because a program will probably write them soon: that keeps the
//! extents long, and saves a transaction for each of these writes. But a guest that writes here and there would soon reserve the size of its
//! disk, and other files would find the volume full. So the files that a host writes reserve only a small part of the free space.
//!
//! The count is not exact: places that a transaction finds are still counted until the file gives the rest back.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

/// All files of a host reserve at most the free space divided by this. There can be 64 hosts.
const PART: u64 = 64;
/// The free space is looked up once in this many questions: that reads the counts of all groups.
const QUESTIONS: u32 = 64;

/// What all files of a host have reserved, in blocks.
#[derive(Debug, Default)]
pub(crate) struct HostReserve {
    blocks: AtomicU64,
    limit: AtomicU64,
    questions: AtomicU32,
}

/// What one file has reserved.
#[derive(Debug, Default)]
pub(crate) struct Reserve {
    blocks: AtomicU64,
    host: Arc<HostReserve>,
}

impl Reserve {
    pub(crate) fn new(host: Arc<HostReserve>) -> Self {
        Self { blocks: AtomicU64::new(0), host }
    }

    /// Whether the next write may reserve places for its neighbours. `free`: the number of free blocks.
    pub(crate) fn may_grow(&self, free: impl FnOnce() -> u64) -> bool {
        if self.host.questions.fetch_add(1, Ordering::Relaxed).is_multiple_of(QUESTIONS) {
            self.host.limit.store(free() / PART, Ordering::Relaxed);
        }
        self.host.blocks.load(Ordering::Relaxed) < self.host.limit.load(Ordering::Relaxed)
    }

    pub(crate) fn add(&self, blocks: u64) {
        self.blocks.fetch_add(blocks, Ordering::Relaxed);
        self.host.blocks.fetch_add(blocks, Ordering::Relaxed);
    }

    /// A write has used some of the places.
    pub(crate) fn take(&self, blocks: u64) {
        let before = self.blocks.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |own| Some(own.saturating_sub(blocks)));
        self.host.blocks.fetch_sub(before.map_or(0, |own| own.min(blocks)), Ordering::Relaxed);
    }

    /// The file has given all of them back.
    pub(crate) fn clear(&self) {
        self.take(u64::MAX);
    }
}

impl Drop for Reserve {
    fn drop(&mut self) {
        self.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_files_together_reserve_a_part_of_the_free_space() {
        let host = Arc::<HostReserve>::default();
        let (a, b) = (Reserve::new(Arc::clone(&host)), Reserve::new(Arc::clone(&host)));
        assert!(a.may_grow(|| 100 * PART));
        a.add(60);
        assert!(b.may_grow(|| 0));
        b.add(60);
        assert!(!a.may_grow(|| 0) && !b.may_grow(|| 0));
        a.take(30);
        assert!(b.may_grow(|| 0));
        a.take(100);
        drop(b);
        assert_eq!(host.blocks.load(Ordering::Relaxed), 0);
        // the free space is looked up again after some time
        assert!((0..QUESTIONS).any(|_| !a.may_grow(|| 0)));
    }
}
