//! What an open file remembers for defragmentation: which windows need it, and which blocks are written while their window is copied.

use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};

/// Fragmentation is measured and repaired in aligned windows of this many blocks (1 MiB).
pub(crate) const WINDOW_BLOCKS: u64 = 256;
/// A file remembers at most this many fragmented windows. The others are found again when they are written or their extents are loaded.
const MAX_WINDOWS: usize = 1 << 14;

/// The numbers of the windows that automatic defragmentation should rewrite.
#[derive(Debug, Default)]
pub(crate) struct FragmentedWindows(Mutex<BTreeSet<u64>>);

impl FragmentedWindows {
    pub(crate) fn insert(&self, window: u64) {
        let mut windows = self.0.lock();
        if windows.len() < MAX_WINDOWS {
            windows.insert(window);
        }
    }

    pub(super) fn contains(&self, window: u64) -> bool {
        self.0.lock().contains(&window)
    }

    /// Removes and returns up to `count` windows from number `from` on.
    pub(crate) fn take(&self, from: u64, count: usize) -> Vec<u64> {
        let mut windows = self.0.lock();
        let taken: Vec<u64> = windows.range(from..).take(count).copied().collect();
        taken.iter().for_each(|window| _ = windows.remove(window));
        taken
    }

    pub(crate) fn count(&self) -> usize {
        self.0.lock().len()
    }

    pub(crate) fn clear(&self) {
        self.0.lock().clear();
    }
}

/// Notes the writes that begin under the shared I/O lock. It is started and read under the exclusive one, so it misses none.
#[derive(Debug, Default)]
pub(super) struct WriteTracker {
    is_active: AtomicBool,
    /// For each window that is being copied: whether each of its blocks has been written.
    windows: Mutex<BTreeMap<u64, Vec<bool>>>,
}

/// Writes are noted until this is dropped.
pub(super) struct Tracking<'a>(&'a WriteTracker);

impl WriteTracker {
    pub(super) fn start(&self, windows: &[u64]) -> Tracking<'_> {
        *self.windows.lock() = windows.iter().map(|window| (*window, vec![false; WINDOW_BLOCKS as usize])).collect();
        self.is_active.store(true, Ordering::Release);
        Tracking(self)
    }

    pub(super) fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Acquire)
    }

    /// Costs a write one load of a flag, unless its file is being defragmented.
    pub(super) fn note_write(&self, blocks: Range<u64>) {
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
    pub(super) fn written_blocks(&self, window: u64) -> Vec<bool> {
        self.0.windows.lock().get(&window).cloned().unwrap_or_else(|| vec![true; WINDOW_BLOCKS as usize])
    }
}

impl Drop for Tracking<'_> {
    fn drop(&mut self) {
        self.0.is_active.store(false, Ordering::Release);
        self.0.windows.lock().clear();
    }
}
