//! Tracks the sequential growth of a file, to size its speculative preallocation (`ahead.rs`).

use luna_format::BLOCK_U64;
use parking_lot::Mutex;
use std::collections::BTreeSet;

/// Preallocation starts once a streak of sequential writes exceeds this many blocks.
const MIN_STREAK_BLOCKS: u64 = (64 << 10) / BLOCK_U64;
/// The largest speculative preallocation (8 MiB).
pub(in crate::file) const MAX_PREALLOC_BLOCKS: u64 = 2048;

/// The speculative preallocation of one file. Positions are logical blocks.
#[derive(Debug)]
pub(in crate::file) struct State {
    /// Where the current streak of sequential writes began.
    streak_start: u64,
    /// The end of the allocated range.
    allocated_end: u64,
    /// The first block that may be speculative, or [`u64::MAX`] if none is known.
    pub(in crate::file) first_speculative: u64,
    /// The chunks inside the file in which an allocation was rounded up. Their unwritten blocks are freed before a snapshot.
    pub(in crate::file) rounded: BTreeSet<u64>,
}

#[derive(Debug)]
pub(crate) struct Ahead(pub(in crate::file) Mutex<State>);

impl Default for Ahead {
    fn default() -> Self {
        Self(Mutex::new(State { streak_start: 0, allocated_end: 0, first_speculative: u64::MAX, rounded: BTreeSet::new() }))
    }
}

impl Ahead {
    /// How many blocks to preallocate after a write to `first..last`, which extends a file of `end` blocks. A restarted transaction may
    /// call this again.
    pub(in crate::file) fn grow(&self, end: u64, (first, last): (u64, u64)) -> u64 {
        let mut state = self.0.lock();
        // The writes before this one may still be in flight.
        let is_sequential = first <= end.max(state.allocated_end) && first >= state.streak_start;
        if !is_sequential {
            state.streak_start = first;
        }
        let written = first - state.streak_start;
        let extra_blocks = if written > MIN_STREAK_BLOCKS { (written / 4).min(MAX_PREALLOC_BLOCKS) } else { 0 };
        state.allocated_end = state.allocated_end.max(last + extra_blocks);
        state.first_speculative = if extra_blocks > 0 { state.first_speculative.min(last) } else { state.first_speculative };
        extra_blocks
    }

    /// The file was truncated to `end` blocks.
    pub(in crate::file) fn note_truncation(&self, end: u64) {
        let mut state = self.0.lock();
        state.streak_start = state.streak_start.min(end);
        state.allocated_end = state.allocated_end.min(end);
        state.first_speculative = if state.first_speculative < end { state.first_speculative } else { u64::MAX };
    }

    /// Forgets which blocks are speculative, because another host can now change the file and request them with fallocate(2).
    pub(crate) fn forget(&self) {
        let mut state = self.0.lock();
        state.first_speculative = u64::MAX;
        state.rounded.clear();
    }
}
