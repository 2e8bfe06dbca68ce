//! Reads volumes of format 0, which came before format 1. Only the first version of Luna can mount them; `luna import` copies their files to
//! another volume.
//!
//! Format 0 differs from `docs/internals/format.md` in this:
//!
//! - The checksum is CRC-32C, in block headers and in journals. Only this tells the formats apart: the superblock says version 1, too.
//! - The superblock has other fields from byte 288 on, except for the label. There is no map, and no chunk.
//! - The journals are before the middle superblock copy, and start anywhere. Their headers have no `reach`.
//! - The last group ends in the middle of a segment, directly before the last superblock copy, and has only as many bitmaps as it needs.
//!   So files can use blocks that format 1 has for bitmaps, or does not use at all. This is why a volume is copied, and not converted.
//! - Heartbeats, records, inodes and extents have zeroes, or longer addresses, where format 1 has more fields.
//!
//! Invariants: nothing is written. Blocks are read as they are after a replay of all journals. A block that passed `translated` is one of
//! format 1, so all other checks are those of `luna_format`.

mod error;
mod files;
mod journal;

pub use error::Format0Error;
use error::Result;
pub use files::Node;

use luna_format::cluster::{BEAT_JOINING, BEAT_LEAVING, BEAT_MEMBER, Beat, untext};
use luna_format::superblock::Superblock;
use luna_format::{BLOCK_U64, Block, BlockNo, CheckError, Expect, HEADER_BYTES, Kind, Slot, VolumeId, open, peek};
use luna_label::format0::{crc32c, find, read, translated};
use luna_lun::Disk;
use std::collections::BTreeMap;
use zerocopy::IntoBytes;

/// A host that has not unmounted the volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Heartbeat {
    /// Name of the host.
    pub name: String,
    /// Grows with each heartbeat.
    pub counter: u64,
    /// Time between two heartbeats, in milliseconds.
    pub period_ms: u32,
}

/// A volume of format 0.
pub struct Volume<'a> {
    disk: &'a dyn Disk,
    id: VolumeId,
    sb: Superblock,
    /// The newest image of each block in a dirty journal.
    images: BTreeMap<BlockNo, Block>,
}

impl<'a> Volume<'a> {
    /// Opens the volume. Call [`Self::replay`] before you read files.
    pub fn open(disk: &'a dyn Disk) -> Result<Self> {
        let damaged = || Format0Error::NeedsRepair("its superblock is damaged".into());
        let (id, sb) = find(disk)?.ok_or_else(damaged)?;
        if sb.is_under_repair() {
            return Err(Format0Error::NeedsRepair("a repair of the volume was interrupted".into()));
        }
        Ok(Self { disk, id, sb, images: BTreeMap::new() })
    }

    /// Reads all journals that were not closed. No host may have the volume mounted: a journal that is being written looks damaged.
    pub fn replay(&mut self) -> Result<()> {
        for slot in 0..self.sb.slots as Slot {
            for (block, image) in journal::images(self.disk, self.id, &self.sb, slot)? {
                if self.images.get(&block).is_none_or(|old| old.header().version < image.header().version) {
                    self.images.insert(block, image);
                }
            }
        }
        Ok(())
    }

    /// The identity of the volume.
    pub fn id(&self) -> VolumeId {
        self.id
    }

    /// A checksum of the heartbeats, registers and membership log. Every mount changes it, even one that has since ended.
    pub fn usage(&self) -> Result<u32> {
        let mut crc = 0;
        let mut blocks = Block::zeroed_vec(256);
        let mut at = self.sb.beat_start;
        while at < self.sb.mail_start {
            let some = (self.sb.mail_start - at).min(blocks.len() as u64);
            let bytes = &mut blocks.as_mut_slice().as_mut_bytes()[..(some * BLOCK_U64) as usize];
            self.disk.read_at(bytes, at * BLOCK_U64)?;
            crc = crc32c(crc, bytes);
            at += some;
        }
        Ok(crc)
    }

    /// The hosts that have not unmounted the volume. If a counter grows, the host has it mounted.
    pub fn heartbeats(&self) -> Result<Vec<Heartbeat>> {
        let mut all = Vec::new();
        for slot in 0..u64::from(self.sb.slots) {
            let at = self.sb.beat_start + slot;
            let Some(b) = translated(read(self.disk, at)?) else { continue };
            let expect = Expect { kind: Kind::Beat, volume: self.id, block: at, owner: Some(slot) };
            // The fields up to the addresses are those of format 1.
            if let (Ok(_), Some(beat)) = (open(&b, &expect), b.view::<Beat>(HEADER_BYTES))
                && matches!(beat.state, BEAT_JOINING | BEAT_MEMBER | BEAT_LEAVING)
            {
                all.push(Heartbeat { name: untext(&beat.name), counter: beat.counter, period_ms: beat.beat_ms });
            }
        }
        Ok(all)
    }

    /// Reads a metadata block in a group, as it is after a replay.
    fn block(&self, kind: Kind, at: BlockNo, owner: u64) -> Result<Block> {
        if self.sb.ag_of(at).is_none() {
            return Err(CheckError::Field { block: at, what: "address of a metadata block", found: at }.into());
        }
        let stored = read(self.disk, at)?;
        let stored = translated(stored.clone()).unwrap_or(stored);
        // A torn block has no version, and a block of zeroes was never written.
        let version = |b: &Block| peek(b, &self.id, at).map_or(0, |h| h.version);
        let image = self.images.get(&at).filter(|image| version(image) > version(&stored));
        let b = image.cloned().unwrap_or(stored);
        open(&b, &Expect { kind, volume: self.id, block: at, owner: Some(owner) })?;
        Ok(b)
    }
}
