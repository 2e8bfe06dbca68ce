//! How a file grows, and so how many blocks it gets in advance (`ahead.rs`).

use luna_format::BLOCK_U64;
use parking_lot::Mutex;
use std::collections::BTreeSet;

/// A program that has written at most this many blocks in a row gets none in advance.
const EXACT: u64 = (64 << 10) / BLOCK_U64;
/// Limit of the blocks that a growing file gets in advance (8 MiB).
pub(super) const MAX_PREALLOC_BLOCKS: u64 = 2048;

/// What a growing file has got in advance. All numbers are blocks of the file.
#[derive(Debug)]
pub(super) struct State {
    /// The present row of writes begins here.
    row: u64,
    /// Blocks were allocated up to here.
    upto: u64,
    /// No block before this one was allocated in advance; [`u64::MAX`]: none was, as far as is known.
    pub(super) from: u64,
    /// The chunks inside the file in which an allocation was rounded up. Their unwritten blocks are freed before a snapshot.
    pub(super) rounded: BTreeSet<u64>,
}

#[derive(Debug)]
pub(crate) struct Ahead(pub(super) Mutex<State>);

impl Default for Ahead {
    fn default() -> Self {
        Self(Mutex::new(State { row: 0, upto: 0, from: u64::MAX, rounded: BTreeSet::new() }))
    }
}

impl Ahead {
    /// How many blocks to allocate behind `first..last`, which are about to make a file of `end` blocks longer. A transaction may ask several times.
    pub(super) fn grow(&self, end: u64, (first, last): (u64, u64)) -> u64 {
        let mut s = self.0.lock();
        // the writes before this one may still be in flight
        let is_next = first <= end.max(s.upto) && first >= s.row;
        if !is_next {
            s.row = first;
        }
        let written = first - s.row;
        let more = if written > EXACT { (written / 4).min(MAX_PREALLOC_BLOCKS) } else { 0 };
        s.upto = s.upto.max(last + more);
        s.from = if more > 0 { s.from.min(last) } else { s.from };
        more
    }

    /// The file was cut to this number of blocks.
    pub(super) fn cut(&self, end: u64) {
        let mut s = self.0.lock();
        (s.row, s.upto) = (s.row.min(end), s.upto.min(end));
        s.from = if s.from < end { s.from } else { u64::MAX };
    }

    /// Another host can change the file. From now on, blocks that were never written may be there because a program has requested them.
    pub(crate) fn forget(&self) {
        let mut s = self.0.lock();
        s.from = u64::MAX;
        s.rounded.clear();
    }
}
