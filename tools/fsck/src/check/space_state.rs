//! What a check knows about the space of each allocation group.

use super::bits::Bitmap;
use luna_format::BlockNo;
use luna_format::ag::{SEGMENT_BLOCKS, SegmentType};
use luna_format::superblock::Superblock;

pub(super) struct Group {
    pub(super) start: BlockNo,
    pub(super) blocks: u64,
    /// Number of blocks for the header and the bitmaps.
    pub(super) reserved: u64,
    /// The free block counts in the header.
    pub(super) counted: Option<FreeCounts>,
    /// Segment types, two bits each, as in the header. Empty if the header is unreadable.
    pub(super) types: Vec<u8>,
    /// The bitmap. Valid only if `known` is true.
    pub(super) used: Option<Bitmap>,
    /// The header and all bitmap blocks are readable.
    pub(super) known: bool,
    pub(super) reached: Bitmap,
    pub(super) inodes: Bitmap,
}

impl Group {
    pub(super) fn new(sb: &Superblock, n: u64) -> Self {
        let (start, blocks) = sb.ag_region(n);
        let reserved = 1 + sb.bitmaps();
        Self {
            start,
            blocks,
            reserved,
            counted: None,
            types: Vec::new(),
            used: None,
            known: false,
            reached: Bitmap::default(),
            inodes: Bitmap::default(),
        }
    }

    pub(super) fn segments(&self) -> u64 {
        self.blocks.div_ceil(SEGMENT_BLOCKS)
    }

    /// The type of the segment that contains block `rel` of the group. `None` if the header is unreadable.
    pub(super) fn segment_of(&self, rel: u64) -> Option<SegmentType> {
        let n = rel / SEGMENT_BLOCKS;
        let b = self.types.get((n / 4) as usize)?;
        Some(match b >> ((n % 4) * 2) & 3 {
            0 => SegmentType::Free,
            1 => SegmentType::Data,
            3 => SegmentType::Gone,
            _ => SegmentType::Meta,
        })
    }

    /// Finds the first run of blocks, from `rel` on, that are marked in use but were not reached.
    pub(super) fn unreached(&self, rel: u64) -> Option<(u64, u64)> {
        self.used.as_ref()?.only_in(&self.reached, rel.max(self.reserved), self.blocks)
    }
}

/// The free blocks of a group.
#[derive(Clone, Copy, Debug)]
pub(super) struct FreeCounts {
    pub(super) total: u64,
    pub(super) metadata: u64,
}

pub(super) struct SpaceCheck {
    /// Indexed by group number.
    pub(super) groups: Vec<Group>,
    /// Blocks with an owner.
    pub(super) claimed: u64,
    /// Total length of all extents so far. Counts blocks that several extents claim several times.
    pub(super) extent_blocks: u64,
    /// Blocks marked in use. Used to display the progress.
    pub(super) expected: u64,
}

impl SpaceCheck {
    pub(super) fn new(sb: &Superblock) -> Self {
        Self { groups: (0..sb.ag_count).map(|n| Group::new(sb, n)).collect(), claimed: 0, extent_blocks: 0, expected: 0 }
    }

    /// [`Superblock::is_in_groups`] without its divisions, because a large volume has billions of extents.
    pub(super) fn contains(&self, start: BlockNo, len: u64) -> bool {
        let (Some(first), Some(last)) = (self.groups.first(), self.groups.last()) else { return false };
        start >= first.start && (1..=(last.start + last.blocks).saturating_sub(start)).contains(&len)
    }

    /// Number of blocks in `[start, start + len)` that are marked free.
    pub(super) fn count_free(&self, sb: &Superblock, start: BlockNo, len: u64) -> u64 {
        let mut at = start;
        let mut free = 0;
        while at < start + len
            && let Some(g) = sb.ag_of(at).and_then(|n| self.groups.get(n as usize))
        {
            let end = (start + len).min(g.start + g.blocks.max(1));
            if end <= at {
                break;
            }
            let used = g.used.as_ref().filter(|_| g.known).map_or(end - at, |used| used.count(at - g.start, end - g.start));
            free += end - at - used;
            at = end;
        }
        free
    }

    /// Marks the inode at `block` as seen. Returns whether it was seen before. True also for a block outside of the groups.
    pub(super) fn is_seen_again(&mut self, sb: &Superblock, block: BlockNo) -> bool {
        let Some(g) = sb.ag_of(block).and_then(|n| self.groups.get_mut(n as usize)) else { return true };
        let rel = block - g.start;
        rel >= g.blocks || g.inodes.set(rel, rel + 1).count != 0
    }
}

/// Extents are examined until their total length is this multiple of the volume's size. On a valid volume each block has one owner. On a
/// damaged one, many extents may claim all blocks, and the time would grow with the size of the volume times the number of extents.
pub(crate) const MAX_CLAIM_FACTOR: u64 = 4;
