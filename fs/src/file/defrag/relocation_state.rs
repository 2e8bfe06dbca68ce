//! What an open file remembers for defragmentation: when its next pass is due, and which blocks are written while their window is copied.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// Fragmentation is measured and repaired in aligned windows of this many blocks (1 MiB).
pub(crate) const WINDOW_BLOCKS: u64 = 256;

#[derive(Debug, Default)]
pub(crate) struct DefragSchedule {
    /// The time of the next pass, on the volume's monotonic clock. It is set after the first copy-on-write.
    pub(crate) due: Mutex<Option<Duration>>,
    /// The blocks that copy-on-write has given a new location since the last pass.
    pub(crate) displaced_blocks: AtomicU64,
}

impl DefragSchedule {
    pub(crate) fn note_displaced(&self, blocks: u64) {
        self.displaced_blocks.fetch_add(blocks, Ordering::Relaxed);
    }
}

/// Notes the writes that begin under the shared I/O lock. It is started and read under the exclusive one, so it misses none.
#[derive(Debug, Default)]
pub(in crate::file) struct WriteTracker {
    is_active: AtomicBool,
    /// For each window that is being copied: whether each of its blocks has been written.
    windows: Mutex<BTreeMap<u64, Vec<bool>>>,
}

/// Writes are noted until this is dropped.
pub(in crate::file) struct Tracking<'a>(&'a WriteTracker);

impl WriteTracker {
    pub(in crate::file) fn start(&self, windows: &[u64]) -> Tracking<'_> {
        *self.windows.lock() = windows.iter().map(|window| (*window, vec![false; WINDOW_BLOCKS as usize])).collect();
        self.is_active.store(true, Ordering::Release);
        Tracking(self)
    }

    pub(in crate::file) fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Acquire)
    }

    /// Costs a write one load of a flag, unless its file is being defragmented.
    pub(in crate::file) fn note_write(&self, blocks: Range<u64>) {
        if !self.is_active() {
            return;
        }
        for (window, is_written) in self.windows.lock().range_mut(blocks.start / WINDOW_BLOCKS..blocks.end.div_ceil(WINDOW_BLOCKS)) {
            let first = window * WINDOW_BLOCKS;
            is_written[blocks.start.saturating_sub(first) as usize..(blocks.end - first).min(WINDOW_BLOCKS) as usize].fill(true);
        }
    }
}

impl Tracking<'_> {
    /// Whether each block of a window has been written so far.
    pub(in crate::file) fn written_blocks(&self, window: u64) -> Vec<bool> {
        self.0.windows.lock().get(&window).cloned().unwrap_or_else(|| vec![true; WINDOW_BLOCKS as usize])
    }
}

impl Drop for Tracking<'_> {
    fn drop(&mut self) {
        self.0.is_active.store(false, Ordering::Release);
        self.0.windows.lock().clear();
    }
}
