//! The segments of an allocation group that are kept empty for metadata.
//!
//! Metadata can grow only into an empty segment, and copy-on-write leaves few of those. Without a reserve, writes would fail for lack of a tree
//! node while much of the volume is free.
//!
//! Invariant: data takes a reserved segment only if this host knows of no other free block, so the reserve costs no capacity. Defragmentation
//! never takes one. The reserve is not stored: it consists of the last empty segments of the group, whichever those are at the moment.

use luna_format::Block;
use luna_format::ag::{self, AgHeader, MAX_SEGMENTS, SEGMENT_BLOCKS, SEGMENTS_AT, SegmentType};

/// One segment in this many is reserved. The trees of a week of snapshots under uniform 4 KiB writes take about 4% of a volume.
const RESERVE_DIVISOR: u64 = 20;
/// A group with fewer free metadata blocks than this never gives its last empty segment to data. So a full volume can still split tree
/// nodes, which removing files may need.
const MIN_FREE_META_BLOCKS: u64 = 64;
const SEGMENTS_PER_WORD: u64 = 32;

/// The segments in which a search for data blocks may look.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    /// Those that already hold data.
    Gaps,
    /// Also the empty ones outside the reserve.
    Unreserved,
    /// Also the reserve.
    All,
}

fn segments(h: &AgHeader) -> u64 {
    h.blocks.div_ceil(SEGMENT_BLOCKS).min(MAX_SEGMENTS)
}

fn empty_from_end<'a>(header: &'a Block, h: &AgHeader) -> impl Iterator<Item = u64> + use<'a> {
    (0..segments(h)).rev().filter(|n| ag::segment(&header.0, *n) == SegmentType::Free)
}

/// The number of segments in a complete reserve.
pub(crate) fn wanted_segments(h: &AgHeader) -> u64 {
    segments(h).div_ceil(RESERVE_DIVISOR).max(1)
}

/// Counts by words, because this runs for every change of a header. Each segment has two bits, which are clear if it is empty.
pub(crate) fn count_empty(header: &Block, h: &AgHeader) -> u64 {
    let whole_words = segments(h) / SEGMENTS_PER_WORD;
    let (words, _) = header.0[SEGMENTS_AT..].as_chunks::<8>();
    let count = |word: u64| u64::from((!(word | word >> 1) & 0x5555_5555_5555_5555).count_ones());
    let in_words: u64 = words.iter().take(whole_words as usize).map(|word| count(u64::from_le_bytes(*word))).sum();
    let rest = whole_words * SEGMENTS_PER_WORD..segments(h);
    in_words + rest.filter(|n| ag::segment(&header.0, *n) == SegmentType::Free).count() as u64
}

/// The empty segment that data must not use even on a full volume, if there is one.
pub(crate) fn kept_for_meta(header: &Block, h: &AgHeader) -> Option<u64> {
    (h.free_meta < MIN_FREE_META_BLOCKS).then(|| empty_from_end(header, h).next()).flatten()
}

/// Empty segments from this one on lie outside `scope`.
pub(crate) fn first_excluded(header: &Block, h: &AgHeader, scope: Scope) -> u64 {
    match scope {
        Scope::Gaps => 0,
        Scope::Unreserved => empty_from_end(header, h).nth(wanted_segments(h) as usize - 1).unwrap_or(0),
        Scope::All => kept_for_meta(header, h).unwrap_or(u64::MAX),
    }
}
