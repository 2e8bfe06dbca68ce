//! Where a run writes on the LUN.
//!
//! | offset | content |
//! |---|---|
//! | block 0 | the mark of an unfinished run |
//! | from 128 KiB | the verdict of the last run, for `luna mkfs` |
//! | 2 to 6 MiB | the rendezvous area, with a slot for each host |
//! | from 8 MiB | the test area |

use luna_lun::BLOCK_BYTES;
use std::ops::Range;

pub(crate) const MIB: u64 = 1 << 20;
pub(crate) const VERDICT_OFFSET: u64 = 128 << 10;
pub(crate) const RENDEZVOUS_OFFSET: u64 = 2 * MIB;
pub(crate) const SLOT_COUNT: u32 = 128;
pub(crate) const SLOT_BYTES: usize = 32 << 10;
pub(crate) const TEST_AREA_OFFSET: u64 = 8 * MIB;
/// The minimum share of the test area for each host.
pub(crate) const MIN_PART_BYTES: u64 = 16 * MIB;
/// Limits the space that a run takes from a thin pool.
const MAX_TEST_AREA_BYTES: u64 = 4096 * MIB;

/// The byte range of one I/O.
#[derive(Clone, Copy)]
pub(crate) struct Region {
    pub(crate) at: u64,
    pub(crate) len: usize,
}

impl Region {
    pub(crate) fn block(at: u64) -> Self {
        Self { at, len: BLOCK_BYTES as usize }
    }
}

/// The test area of a LUN of this size. The last MiB stays empty, so that another program's label can be detected there.
pub(crate) fn test_area(size: u64) -> Range<u64> {
    TEST_AREA_OFFSET..((size / MIB).saturating_sub(1) * MIB).clamp(TEST_AREA_OFFSET, TEST_AREA_OFFSET + MAX_TEST_AREA_BYTES)
}

/// The offsets for the `addresses` check: the start of the test area, each power of two beyond it, and the last block.
pub(crate) fn address_probes(size: u64) -> impl Iterator<Item = u64> {
    let last = size - BLOCK_BYTES;
    [0].into_iter()
        .chain((12..63).map(|bit| 1 << bit))
        .map(|distance| TEST_AREA_OFFSET + distance)
        .filter(move |at| *at < last)
        .chain([last])
}
