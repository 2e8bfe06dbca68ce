//! Replay in memory, for a reader that must not write to the LUN.
//!
//! Invariants
//! * A read that went through [`Overlay::apply`] returns what it would return after [`Plan::replay`](crate::Plan::replay) of all journals,
//!   provided that no host writes to the LUN.
//! * The overlay holds at most one image for each block, so it is never larger than the journals.

use crate::{JournalError, ReplayProof, Result, plan};
use luna_format::superblock::Superblock;
use luna_format::{BLOCK_BYTES, Block, BlockNo, Slot, VolumeId, peek};
use luna_lun::Disk;
use std::collections::BTreeMap;

/// The newest image of each block in the dirty journals of a volume.
pub struct Overlay {
    volume: VolumeId,
    images: BTreeMap<BlockNo, Box<Block>>,
    dirty_slots: Vec<Slot>,
    has_damage_flag: bool,
}

impl Overlay {
    /// Reads the journals of all slots. Fails wherever a replay would fail, because a part of the changes is not a consistent state.
    pub fn load(disk: &dyn Disk, volume: VolumeId, sb: &Superblock) -> Result<Self> {
        let mut overlay = Self { volume, images: BTreeMap::new(), dirty_slots: Vec::new(), has_damage_flag: false };
        for slot in 0..sb.slots as Slot {
            let plan = plan(disk, volume, sb.journal_region(slot), sb.homes(), slot, ReplayProof::FirstMount)?;
            if let Some(gap) = plan.gap() {
                return Err(JournalError::Damaged { slot, missing: gap.missing, position: gap.position, later: gap.later });
            }
            overlay.has_damage_flag |= plan.has_damage_flag();
            overlay.dirty_slots.extend((!plan.is_clean()).then_some(slot));
            for (block, image) in plan.images() {
                // A journal also has old images of blocks that another host has changed since.
                if overlay.images.get(&block).is_none_or(|known| known.header().version < image.header().version) {
                    overlay.images.insert(block, Box::new(image.clone()));
                }
            }
        }
        Ok(overlay)
    }

    /// Replaces the blocks that are torn, or older than their images. `blocks` was read from the address `first`.
    pub fn apply(&self, first: BlockNo, blocks: &mut [u8]) {
        let end = first + (blocks.len() / BLOCK_BYTES) as u64;
        for (&block, image) in self.images.range(first..end) {
            let home = &mut blocks[(block - first) as usize * BLOCK_BYTES..][..BLOCK_BYTES];
            let version = Block::from_slice(home).and_then(|home| Some(peek(&home, &self.volume, block).ok()?.version));
            if version.is_none_or(|version| version < image.header().version) {
                home.copy_from_slice(&image.0);
            }
        }
    }

    /// The slots whose journals were not closed.
    pub fn dirty_slots(&self) -> &[Slot] {
        &self.dirty_slots
    }

    /// The number of blocks that are held in memory.
    pub fn blocks(&self) -> u64 {
        self.images.len() as u64
    }

    /// Whether a host found damaged metadata, and no repair has checked the volume since.
    pub fn has_damage_flag(&self) -> bool {
        self.has_damage_flag
    }
}
