//! Tracks the volatile cache of the LUN: which completed data writes are durable.
//!
//! A journal record may be written only after the data that it refers to is durable (rule R9). An fsync may return only
//! after the data of the file is durable. All waiting callers share one flush.
//!
//! Invariants:
//! - `flushed` counts only writes that were completed before a successful flush was *sent*. Otherwise an fsync could
//!   return although its data is still in the cache.
//! - After a failed flush, none succeeds. A target may drop data that it cannot store and report that only once, so the
//!   next flush would confirm data that is lost.

use luna_lun::{Disk, LunError, Result, Turn, Waiter};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

/// A point in the sequence of the completed data writes of this host: their number at that time.
pub type DataMark = u64;

#[derive(Debug, Default)]
pub(crate) struct DataFlushes {
    completed: AtomicU64,
    flushed: AtomicU64,
    /// The first error of a flush.
    failed: OnceLock<LunError>,
    /// Held by the caller that sends a flush for all others.
    turn: Turn<()>,
}

impl DataFlushes {
    /// The waiting threads block through `waiter` (the simulator's).
    pub(crate) fn with_waiter(self, waiter: Waiter) -> Self {
        Self { turn: Turn::new((), Some(waiter)), ..self }
    }

    /// Call after each completed data write without FUA. Returns the mark after it.
    pub(crate) fn note_write(&self) -> DataMark {
        self.completed.fetch_add(1, Ordering::AcqRel) + 1
    }

    /// The mark after all completed data writes.
    pub(crate) fn completed(&self) -> DataMark {
        self.completed.load(Ordering::Acquire)
    }

    /// Whether all data writes up to `mark` are durable.
    pub(crate) fn is_durable(&self, mark: DataMark) -> bool {
        self.flushed.load(Ordering::Acquire) >= mark
    }

    /// See [`crate::Journal::assume_data_durable`].
    #[cfg(feature = "fault-injection")]
    pub(crate) fn assume_flushed(&self) {
        self.flushed.fetch_max(self.completed(), Ordering::AcqRel);
    }

    /// Returns when all data writes up to `mark` are durable. The result says whether this call sent a flush.
    pub(crate) fn flush_to(&self, disk: &dyn Disk, mark: DataMark) -> Result<bool> {
        if self.is_durable(mark) {
            return Ok(false);
        }
        let _turn = self.turn.take();
        if self.is_durable(mark) {
            return Ok(false);
        }
        self.count_flush(|| disk.flush())?;
        Ok(true)
    }

    /// Runs `request`, which flushes the LUN, and counts what it has made durable.
    pub(crate) fn count_flush(&self, request: impl FnOnce() -> Result<()>) -> Result<()> {
        let covers = self.completed();
        self.note_failure(request())?;
        // A flush that was in flight together with the failed one must fail too.
        if let Some(error) = self.failed.get() {
            return Err(error.duplicate());
        }
        self.flushed.fetch_max(covers, Ordering::AcqRel);
        Ok(())
    }

    /// Remembers the error of a request that flushes the LUN.
    pub(crate) fn note_failure(&self, result: Result<()>) -> Result<()> {
        result.inspect_err(|error| {
            self.failed.get_or_init(|| error.duplicate());
        })
    }
}
