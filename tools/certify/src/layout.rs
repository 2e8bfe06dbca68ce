//! Where a run writes.
//!
//! | bytes of the LUN | content |
//! |---|---|
//! | block 0 | the mark of a run that has not ended |
//! | from 128 KiB | the verdict of the last run, for `luna mkfs` |
//! | 2 to 6 MiB | the board: a seat for each host |
//! | from 8 MiB | test data |

use luna_lun::BLOCK_BYTES;
use std::ops::Range;

pub(crate) const MIB: u64 = 1 << 20;
pub(crate) const VERDICT_AT: u64 = 128 << 10;
pub(crate) const BOARD_AT: u64 = 2 * MIB;
pub(crate) const SEATS: u32 = 128;
pub(crate) const SEAT_BYTES: usize = 32 << 10;
pub(crate) const WORK_AT: u64 = 8 * MIB;
/// Each host needs so much of the test data.
pub(crate) const MIN_PART: u64 = 16 * MIB;
/// They take at most so much of a thin pool.
const MAX_WORK: u64 = 4096 * MIB;

/// The bytes for test data in a LUN of this size. The last MiB stays empty, so the label of another program is found there.
pub(crate) fn work(size: u64) -> Range<u64> {
    WORK_AT..((size / MIB).saturating_sub(1) * MIB).clamp(WORK_AT, WORK_AT + MAX_WORK)
}

/// Blocks whose addresses differ in one bit each from the first one, and the last block.
pub(crate) fn address_probes(size: u64) -> impl Iterator<Item = u64> {
    let last = size - BLOCK_BYTES;
    [0].into_iter().chain((12..63).map(|bit| 1 << bit)).map(|distance| WORK_AT + distance).filter(move |at| *at < last).chain([last])
}
