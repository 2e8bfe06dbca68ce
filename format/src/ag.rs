//! Allocation groups: a header block, bitmap blocks, then the blocks that they describe.
//!
//! A group is divided into segments of 256 blocks (1 MiB), each for data or for metadata. So a block that ever held
//! metadata never holds file data while a journal may still replay it (rule R7).
//!
//! Layout: block 0 is the header, blocks 1..=n are the bitmaps, the rest of segment 0 is for metadata. Each bitmap bit
//! is one block, 1 = in use; the bits of the header and of the bitmaps are set. With `AG_BITMAP_UNINIT` the bitmap
//! blocks were never written. Then only the group's own blocks are in use, and in group 0 also the root and orphan
//! directories.

use crate::{BLOCK_BYTES, HEADER_BYTES};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

/// Blocks that one bitmap block describes.
pub const BITS_PER_BITMAP: u64 = ((BLOCK_BYTES - HEADER_BYTES) * 8) as u64;
/// Size of a segment in blocks.
pub const SEGMENT_BLOCKS: u64 = 256;
/// Byte offset of the segment types in the header block.
pub const SEGMENTS_AT: usize = 128;
/// Maximum number of segments in a group: the header has 2 bits for each.
pub const MAX_SEGMENTS: u64 = ((BLOCK_BYTES - SEGMENTS_AT) * 4) as u64;
/// Maximum size of a group in blocks.
pub const MAX_BLOCKS: u64 = MAX_SEGMENTS * SEGMENT_BLOCKS;
/// Header flag: the bitmap blocks were never written.
pub const AG_BITMAP_UNINIT: u32 = 1;

/// Body of a group header, at byte 64 of its block. The segment types follow at [`SEGMENTS_AT`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct AgHeader {
    /// 64: index of the group.
    pub index: u64,
    /// 72: size of the group in blocks, with header and bitmaps.
    pub blocks: u64,
    /// 80: number of free blocks.
    pub free: u64,
    /// 88: greatest version of all metadata blocks that were freed here. New metadata blocks start above it, or replay
    /// could prefer an old image.
    pub version_floor: u64,
    /// 96: number of bitmap blocks.
    pub bitmaps: u32,
    /// 100: [`AG_BITMAP_UNINIT`].
    pub flags: u32,
    /// 104: number of free blocks in metadata segments.
    pub free_meta: u64,
    /// 112: zero.
    pub reserved: [u64; 2],
}
const _: () = assert!(size_of::<AgHeader>() == SEGMENTS_AT - HEADER_BYTES);

/// What the blocks of a segment are used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum SegmentType {
    /// Not used yet.
    Free = 0,
    /// File data.
    Data = 1,
    /// Metadata. A metadata segment never becomes free or data again (`docs/internals/decisions.md`, 4).
    Meta = 2,
    /// The segment is not mapped to any LUN (`map::Map`), so all its bits are set.
    Gone = 3,
}

/// The type of segment `n`. Segments outside of the header read as `Meta`, so they are never allocated for data.
pub fn segment(bytes: &[u8; BLOCK_BYTES], n: u64) -> SegmentType {
    let at = SEGMENTS_AT + (n / 4) as usize;
    match bytes.get(at).map_or(2, |b| (b >> ((n % 4) * 2)) & 3) {
        0 => SegmentType::Free,
        1 => SegmentType::Data,
        3 => SegmentType::Gone,
        _ => SegmentType::Meta,
    }
}

/// Sets the type of segment `n`.
pub fn set_segment(bytes: &mut [u8; BLOCK_BYTES], n: u64, t: SegmentType) {
    let at = SEGMENTS_AT + (n / 4) as usize;
    if let Some(b) = bytes.get_mut(at) {
        let shift = (n % 4) * 2;
        *b = (*b & !(3 << shift)) | ((t as u8) << shift);
    }
}

/// Number of bitmap blocks for a group of `blocks` blocks.
pub fn bitmaps_for(blocks: u64) -> u64 {
    blocks.div_ceil(BITS_PER_BITMAP)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TYPES: [SegmentType; 4] = [SegmentType::Free, SegmentType::Data, SegmentType::Meta, SegmentType::Gone];

    /// Four segments share a byte. If a change reached a neighbour, a metadata segment could be allocated for data.
    #[test]
    fn setting_a_segment_type_changes_no_other_segment() {
        for before in TYPES {
            for after in TYPES {
                for changed in 0..8 {
                    let mut header = [0; BLOCK_BYTES];
                    (0..8).for_each(|n| set_segment(&mut header, n, before));
                    set_segment(&mut header, changed, after);
                    for n in 0..8 {
                        assert_eq!(segment(&header, n), if n == changed { after } else { before }, "segment {n}, changed {changed}");
                    }
                }
            }
        }
    }

    #[test]
    fn segment_types_are_stored_from_the_lowest_bits_on() {
        let mut header = [0; BLOCK_BYTES];
        (4..).zip(TYPES).for_each(|(n, kind)| set_segment(&mut header, n, kind));
        assert_eq!(header[SEGMENTS_AT..SEGMENTS_AT + 3], [0, 0b11_10_01_00, 0]);
        assert_eq!(segment(&header, MAX_SEGMENTS - 1), SegmentType::Free);
        assert_eq!(segment(&header, MAX_SEGMENTS), SegmentType::Meta);
    }
}
