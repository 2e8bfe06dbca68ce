//! Replaces the volume identity in the journal headers and in all metadata segments.
//!
//! Guest data is never read or written, because it never lies in a metadata segment. Freed blocks are restamped too, to keep their versions.
//!
//! Invariant: only the first sector of a block changes, so a torn write leaves it valid for one of the two volumes.

use super::error::ResignatureError;
use crate::raw_blocks::read_block;
use luna_format::ag::{self, SEGMENT_BLOCKS, SegmentType};
use luna_format::superblock::Superblock;
use luna_format::{BLOCK_BYTES, BLOCK_U64, Block, BlockNo, Expect, Kind, MAGIC, Slot, VolumeId};
use luna_label::groups::in_parallel;
use luna_lun::{Disk, Durability, LunError};

/// Fails if a group header is damaged. Only the headers say which segments hold metadata.
pub(super) fn check_group_headers(disk: &dyn Disk, volume: VolumeId, sb: &Superblock) -> Result<(), ResignatureError> {
    in_parallel(0..sb.ag_count, &|group| {
        let (start, _) = sb.ag_region(group);
        luna_format::open(&read_block(disk, start)?, &Expect { kind: Kind::AgHeader, volume, block: start, owner: Some(group) })?;
        Ok(())
    })
}

/// The change from one volume identity to another.
pub(super) struct Restamp<'a> {
    pub(super) disk: &'a dyn Disk,
    pub(super) sb: &'a Superblock,
    pub(super) old_volume: VolumeId,
    pub(super) new_volume: VolumeId,
}

impl Restamp<'_> {
    /// Restamps what still has the old identity, durably.
    pub(super) fn run(&self, progress: &(dyn Fn() + Sync)) -> Result<(), LunError> {
        for slot in 0..self.sb.slots as Slot {
            let (header, _) = self.sb.journal_region(slot);
            self.blocks(header, 1)?;
        }
        in_parallel(0..self.sb.ag_count, &|group| self.group(group).inspect(|()| progress()))?;
        self.disk.flush()
    }

    fn group(&self, group: u64) -> Result<(), LunError> {
        let (start, length) = self.sb.ag_region(group);
        let header = read_block(self.disk, start)?;
        for segment in (0..length.div_ceil(SEGMENT_BLOCKS)).filter(|segment| ag::segment(&header.0, *segment) == SegmentType::Meta) {
            let offset = segment * SEGMENT_BLOCKS;
            self.blocks(start + offset, SEGMENT_BLOCKS.min(length - offset))?;
        }
        Ok(())
    }

    /// Writes only the blocks that change, so that unused ones take no space on a thin-provisioned LUN.
    fn blocks(&self, start: BlockNo, count: u64) -> Result<(), LunError> {
        let mut bytes = vec![0; count as usize * BLOCK_BYTES];
        self.disk.read_at(&mut bytes, start * BLOCK_U64)?;
        let mut changed: Vec<(BlockNo, Block)> = Vec::new();
        for (address, mut block) in (start..).zip(bytes.as_chunks().0.iter().copied().map(Block)) {
            let header = block.header();
            if header.magic == MAGIC && header.volume == self.old_volume {
                luna_format::block::restamp(&mut block, self.new_volume);
                changed.push((address, block));
            }
        }
        for run in changed.chunk_by(|(address, _), (next, _)| address + 1 == *next) {
            let (first, _) = run[0];
            let buffers: Vec<&[u8]> = run.iter().map(|(_, block)| &block.0[..]).collect();
            self.disk.write_vectored_at(&buffers, first * BLOCK_U64, Durability::Plain)?;
        }
        Ok(())
    }
}
