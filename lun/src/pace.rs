//! Measures how fast a LUN completes requests. A thread that reads `/dev/fuse` may wait only for a quick LUN.
//!
//! Invariant: a LUN counts as quick only after it was quick. Requests of more than [`SMALL`] bytes do not count, because their time depends
//! on their length. Flushes are measured separately: a disk with a write cache takes a write at once and a flush in milliseconds.

use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};
use std::time::{Duration, Instant};

use crate::{Disk, Durability, Geometry, LunError, Result};
use luna_sys::lane;

/// Waking another thread takes about as long. Passing a faster request to a worker does not pay.
const QUICK: Duration = Duration::from_micros(100);
/// Longest request that is measured, in bytes.
const SMALL: usize = 64 << 10;

/// Speed of requests of one kind; above 0 is quick. One slow request counts as much as four quick ones.
#[derive(Debug, Default)]
struct Score(AtomicI32);

impl Score {
    const MAX_MAGNITUDE: i32 = 16;

    fn note(&self, took: Duration) {
        let old = self.0.load(Ordering::Relaxed);
        let new = if took <= QUICK { (old + 1).min(Self::MAX_MAGNITUDE) } else { (old - 4).max(-Self::MAX_MAGNITUDE) };
        if new != old {
            self.0.store(new, Ordering::Relaxed);
        }
    }
}

/// A disk whose requests are timed.
pub(crate) struct TimedDisk {
    inner: Arc<dyn Disk>,
    plain: Score,
    forced: Score,
}

impl TimedDisk {
    pub(crate) fn new(inner: Arc<dyn Disk>) -> Self {
        Self { inner, plain: Score::default(), forced: Score::default() }
    }

    fn time<T>(&self, len: usize, durability: Durability, request: impl FnOnce() -> Result<T>) -> Result<T> {
        lane::waits_for_disk();
        let begun = Instant::now();
        let answer = request();
        self.note(len, durability, begun.elapsed());
        answer
    }

    /// Counts a request that did not use this disk.
    pub(crate) fn note(&self, len: usize, durability: Durability, took: Duration) {
        if len <= SMALL {
            self.score(durability).note(took);
        }
    }

    fn score(&self, durability: Durability) -> &Score {
        if durability == Durability::Fua { &self.forced } else { &self.plain }
    }
}

impl Disk for TimedDisk {
    fn geometry(&self) -> Geometry {
        self.inner.geometry()
    }

    fn refresh_size(&self, rescan: bool, needed: u64) -> Result<u64> {
        self.inner.refresh_size(rescan, needed)
    }

    fn describe(&self) -> String {
        self.inner.describe()
    }

    fn permanent_error(&self) -> Option<LunError> {
        self.inner.permanent_error()
    }

    fn is_drained(&self) -> bool {
        self.inner.is_drained()
    }

    fn max_outage(&self) -> Option<std::time::Duration> {
        self.inner.max_outage()
    }

    fn cache_losses(&self) -> u64 {
        self.inner.cache_losses()
    }

    fn ends_failed_requests(&self) -> bool {
        self.inner.ends_failed_requests()
    }

    fn fence_others(&self) -> crate::FenceOutcome {
        self.inner.fence_others()
    }

    fn is_quick(&self, durability: Durability) -> bool {
        self.score(durability).0.load(Ordering::Relaxed) > 0 && self.inner.is_quick(durability)
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<()> {
        self.time(buf.len(), Durability::Plain, || self.inner.read_at(buf, offset))
    }

    fn write_at(&self, buf: &[u8], offset: u64, durability: Durability) -> Result<()> {
        self.time(buf.len(), durability, || self.inner.write_at(buf, offset, durability))
    }

    fn write_vectored_at(&self, bufs: &[&[u8]], offset: u64, durability: Durability) -> Result<()> {
        let len = bufs.iter().map(|part| part.len()).sum();
        self.time(len, durability, || self.inner.write_vectored_at(bufs, offset, durability))
    }

    fn write_and_flush(&self, bufs: &[&[u8]], offset: u64) -> Result<()> {
        let len = bufs.iter().map(|part| part.len()).sum();
        self.time(len, Durability::Fua, || self.inner.write_and_flush(bufs, offset))
    }

    fn flush(&self) -> Result<()> {
        self.time(0, Durability::Fua, || self.inner.flush())
    }

    fn discard(&self, offset: u64, len: u64) -> Result<()> {
        lane::waits_for_disk();
        self.inner.discard(offset, len)
    }

    fn write_zeroes(&self, offset: u64, len: u64) -> Result<()> {
        lane::waits_for_disk();
        self.inner.write_zeroes(offset, len)
    }

    fn allocate(&self, offset: u64, len: u64) -> Result<()> {
        lane::waits_for_disk();
        self.inner.allocate(offset, len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::MemoryDisk;

    #[test]
    fn slow_requests_end_the_quick_state_and_a_quick_one_restores_it() {
        let disk = TimedDisk::new(Arc::new(MemoryDisk::new(1 << 20)));
        assert!(!disk.is_quick(Durability::Plain), "nothing is known yet");
        (0..100).for_each(|_| disk.plain.note(QUICK));
        assert!(disk.is_quick(Durability::Plain) && !disk.is_quick(Durability::Fua));
        (0..4).for_each(|_| disk.plain.note(QUICK * 2));
        assert!(!disk.is_quick(Durability::Plain));
        disk.plain.note(QUICK);
        assert!(disk.is_quick(Durability::Plain));
    }

    #[test]
    fn each_request_is_timed() {
        let disk = TimedDisk::new(Arc::new(MemoryDisk::new(1 << 20)));
        let seen = |disk: &TimedDisk| (disk.plain.0.load(Ordering::Relaxed) != 0, disk.forced.0.load(Ordering::Relaxed) != 0);
        disk.read_at(&mut vec![0; SMALL * 2], 0).expect("reads");
        assert_eq!(seen(&disk), (false, false), "a long request does not count");
        disk.write_at(&[1; 4096], 0, Durability::Plain).expect("writes");
        assert_eq!(seen(&disk), (true, false));
        disk.flush().expect("flushes");
        assert_eq!(seen(&disk), (true, true));
    }
}
