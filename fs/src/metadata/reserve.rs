//! What an allocation group holds back: empty segments for metadata, and its last metadata blocks for operations that give space back.
//!
//! Metadata can grow only into an empty segment, and copy-on-write leaves few of those. Without a reserve, writes would fail for lack of a tree
//! node while much of the volume is free.
//!
//! Invariants:
//! - Data takes a reserved segment only if this host knows of no other free block, so the reserve costs no capacity. Defragmentation
//!   never takes one. The reserve is not stored: it consists of the last empty segments of the group, whichever those are at the moment.
//! - An operation leaves as many metadata blocks in the group as its [`MetaUse`] says. Otherwise new files could take the tree node that a
//!   discard needs, or the directory block that a deletion needs, and nobody could make room.

use luna_format::Block;
use luna_format::ag::{self, AgHeader, MAX_SEGMENTS, SEGMENT_BLOCKS, SEGMENTS_AT, SegmentType};

/// One segment in this many is reserved. The trees of a week of snapshots under uniform 4 KiB writes take about 4% of a volume.
const RESERVE_DIVISOR: u64 = 20;
/// A group with fewer free metadata blocks than this never gives its last empty segment to data. So a volume that is full of data can still
/// create files and split tree nodes.
const MIN_FREE_META_BLOCKS: u64 = MetaUse::Growth.blocks_to_leave() + 64;
const SEGMENTS_PER_WORD: u64 = 32;

/// Why an operation needs metadata blocks. That decides how close to the last one it may go.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum MetaUse {
    /// New files, names, attributes, snapshots and extents.
    Growth,
    /// Recording data whose write has returned already, or else its loss.
    BufferedData,
    /// A discard or a truncation, which may split a leaf, copy shared nodes or extend a deadlist. A guest can send any number of them.
    Unmapping,
    /// A deletion, which may extend the orphan directory until the file is freed.
    Deletion,
}

impl MetaUse {
    /// The metadata blocks of each group that such an operation must not take.
    pub(crate) const fn blocks_to_leave(self) -> u64 {
        match self {
            Self::Growth => 64,
            Self::BufferedData | Self::Unmapping => 8,
            Self::Deletion => 0,
        }
    }
}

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

/// The free blocks of a group that metadata can use.
pub(crate) fn meta_room(free: u64, free_meta: u64, empty_segments: u64) -> u64 {
    free.min(free_meta + empty_segments * SEGMENT_BLOCKS)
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
