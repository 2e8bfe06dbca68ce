//! Notices hosts that use a file in turns: each reads what the other has written, and then writes.
//!
//! The read needs CW and the write EX, so each turn would cost two transfers of the lock. A host that has written after each of its last
//! reads requests EX for the next read. Only speed depends on this: a wrong guess costs one transfer, and ends the guessing.

use std::sync::atomic::AtomicU8;
use std::sync::atomic::Ordering::Relaxed;

/// After this many consecutive reads that were each followed by a write, the next read requests EX.
const MIN_TURNS_FOR_EX: u8 = 2;
/// The host has written since the last read that had to wait for the lock. The other bits count the turns, up to [`MIN_TURNS_FOR_EX`].
const WRITTEN: u8 = 0x80;

/// The last reads and writes of one file on this host.
#[derive(Debug, Default)]
pub(crate) struct Turns(AtomicU8);

impl Turns {
    /// Call it for each write that needs EX.
    pub(in crate::file) fn note_write(&self) {
        if self.0.load(Relaxed) & WRITTEN == 0 {
            self.0.fetch_or(WRITTEN, Relaxed);
        }
    }

    /// A read must wait for the lock. Returns whether a write will probably follow it.
    pub(in crate::file) fn note_waiting_read(&self) -> bool {
        let last = self.0.load(Relaxed);
        let turns = if last & WRITTEN == 0 { 0 } else { ((last & !WRITTEN) + 1).min(MIN_TURNS_FOR_EX) };
        self.0.store(turns, Relaxed);
        turns == MIN_TURNS_FOR_EX
    }

    /// Whether this host has had its turn, so that the next holder of the lock probably writes too.
    pub(crate) fn is_over(&self) -> bool {
        self.0.load(Relaxed) == WRITTEN | MIN_TURNS_FOR_EX
    }
}
