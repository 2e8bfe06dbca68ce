//! The superblock copies in the headers of groups 1, 2, 4, 8 and so on, far from both ends of the LUN.
//!
//! A copy takes the last sector of the header, which the segment types need only in groups of more than 13.5 GiB. Releases that do not know
//! it ignore these bytes. Only a repair reads a copy, when all ordinary ones are lost.
//!
//! Invariant: the layout and the hash key in a copy are correct, because they never change. Its size is a lower bound, and its other fields
//! may be out of date, because earlier releases do not update it.

use crate::ag::{SEGMENT_BLOCKS, SEGMENTS_AT};
use crate::cluster::FEATURE_LEVEL;
use crate::superblock::{COMPAT_NEWEST_LEVEL, INCOMPAT_REPAIR, Superblock};
use crate::{BLOCK_BYTES, Block, HEADER_BYTES};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

/// Byte offset of the copy in a group header.
pub const COPY_AT: usize = BLOCK_BYTES - size_of::<Stored>();
/// The longest group whose header has room for a copy, in blocks.
const MAX_GROUP_BLOCKS: u64 = ((COPY_AT - SEGMENTS_AT) * 4) as u64 * SEGMENT_BLOCKS;
const FIELD_BYTES: usize = 512 - HEADER_BYTES;
const MAGIC: [u8; 8] = *b"LUNACOPY";
const FLAG_LINEAR: u32 = 1;

#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct Stored {
    magic: [u8; 8],
    version: u64,
    level: u32,
    flags: u32,
    retention_seconds: u32,
    zero: [u8; 36],
    /// Bytes 64 to 511 of the superblock.
    fields: [u8; FIELD_BYTES],
}
const _: () = assert!(COPY_AT == 3584);

/// What a group header says about its volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GroupCopy {
    /// The superblock, without the repair mark.
    pub sb: Superblock,
    /// The version of the superblock when the copy was written.
    pub version: u64,
    /// The feature level, which is otherwise stored only in the membership log.
    pub level: u32,
    /// The setting `undelete`. If it were lost with the log, the next mount would free all retained images.
    pub retention_seconds: u32,
    /// Whether the volume is on one LUN with every block at its own address, so that it can be read without a map.
    pub is_linear: bool,
}

impl GroupCopy {
    /// The copy for a volume that no host has mounted yet.
    pub fn initial(sb: &Superblock) -> Self {
        let level = if sb.compat & COMPAT_NEWEST_LEVEL == 0 { 1 } else { FEATURE_LEVEL };
        Self { sb: *sb, version: 1, level, retention_seconds: 0, is_linear: !sb.has_map() }
    }

    /// The copy in this valid group header, if it has one. The caller must check the superblock before it uses its addresses.
    pub fn read(header: &Block) -> Option<Self> {
        let stored = header.view::<Stored>(COPY_AT).filter(|stored| stored.magic == MAGIC)?;
        let mut sb = Superblock::empty();
        sb.as_mut_bytes()[..FIELD_BYTES].copy_from_slice(&stored.fields);
        let Stored { version, level, retention_seconds, flags, .. } = *stored;
        Some(Self { sb, version, level, retention_seconds, is_linear: flags & FLAG_LINEAR != 0 })
    }

    /// Stores the copy in the header of one of the [`groups`]. The caller seals the block.
    pub fn write(&self, header: &mut Block) {
        let sb = Superblock { incompat: self.sb.incompat & !INCOMPAT_REPAIR, ..self.sb };
        let mut fields = [0; FIELD_BYTES];
        fields.copy_from_slice(&sb.as_bytes()[..FIELD_BYTES]);
        let flags = if self.is_linear { FLAG_LINEAR } else { 0 };
        let Self { version, level, retention_seconds, .. } = *self;
        let stored = Stored { magic: MAGIC, version, level, flags, retention_seconds, zero: [0; 36], fields };
        header.0[COPY_AT..].copy_from_slice(stored.as_bytes());
    }

    /// Whether `header` holds this copy. The version is ignored, because every repair raises it.
    pub fn is_in(&self, header: &Block) -> bool {
        Self::read(header).is_some_and(|found| Self { version: self.version, ..found } == *self)
    }
}

/// Whether the header of this group is meant to hold a copy.
pub fn belongs_in(sb: &Superblock, group: u64) -> bool {
    group.is_power_of_two() && sb.ag_blocks <= MAX_GROUP_BLOCKS
}

/// The groups whose headers are meant to hold a copy.
pub fn groups(sb: &Superblock) -> impl Iterator<Item = u64> + '_ {
    (0..u64::BITS).map(|shift| 1 << shift).filter(|group| *group < sb.ag_count && belongs_in(sb, *group))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ag::{SegmentType, set_segment};
    use crate::geometry::plan;

    #[test]
    fn a_copy_never_shares_bytes_with_segment_types() {
        let sb = plan(200 << 40, 16).expect("large enough");
        let copy = GroupCopy::initial(&sb);
        let mut header = Block::zeroed();
        copy.write(&mut header);
        (0..MAX_GROUP_BLOCKS / SEGMENT_BLOCKS).for_each(|segment| set_segment(&mut header.0, segment, SegmentType::Data));
        assert_eq!(GroupCopy::read(&header), Some(copy));
        assert_eq!(groups(&sb).take(4).collect::<Vec<_>>(), [1, 2, 4, 8]);
        assert_eq!(groups(&plan(240 << 40, 16).expect("large enough")).count(), 0);
    }
}
