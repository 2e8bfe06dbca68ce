//! Positions and addresses in a journal, and the encoding of a record. Pure computation over `luna_format::journal`.
//!
//! Invariant: writer and replay compute addresses only with [`Region::block_at`]. Otherwise replay would miss records.

use crate::{JournalError, Result};
use luna_format::journal::{Descriptor, ENTRIES_AT, ImageEntry, JournalHeader, MAX_IMAGES, STATE_CLEAN, STATE_DIRTY};
use luna_format::{Block, BlockNo, Expect, HEADER_BYTES, Incarnation, Kind, Slot, Stamp, VolumeId, open, seal};
use std::sync::Arc;
use zerocopy::{FromZeros, IntoBytes};

/// A sealed metadata block that must be written to its home address.
#[derive(Clone, Debug)]
pub struct Image {
    /// Home address. The header of the block must name it, too.
    pub block: BlockNo,
    /// The block with header and checksum.
    pub bytes: Arc<Block>,
}

/// Location of the journal of one slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Region {
    /// Identity of the volume.
    pub volume: VolumeId,
    /// Slot that owns the journal.
    pub slot: Slot,
    /// Address of the journal header.
    pub start: BlockNo,
    /// Size in blocks, with the header.
    pub len: u64,
}

/// Number of ring blocks for a record of `images` images.
pub const fn blocks_for(images: u64) -> u64 {
    images + images.div_ceil(MAX_IMAGES as u64)
}

impl Region {
    pub(crate) fn new(volume: VolumeId, slot: Slot, (start, len): (BlockNo, u64)) -> Self {
        Self { volume, slot, start, len }
    }

    /// Size of the ring in blocks.
    pub fn ring(&self) -> u64 {
        self.len - 1
    }

    /// Address of the ring position `p`.
    pub fn block_at(&self, p: u64) -> BlockNo {
        self.start + 1 + p % self.ring()
    }

    /// Number of blocks from position `p` to the end of the ring: they are contiguous on the LUN.
    pub fn run_at(&self, p: u64) -> u64 {
        self.ring() - p % self.ring()
    }

    /// Maximum number of images in a record of `blocks` ring blocks.
    pub fn images_in(&self, blocks: u64) -> u64 {
        let full = MAX_IMAGES as u64 + 1;
        (blocks / full) * MAX_IMAGES as u64 + (blocks % full).saturating_sub(1)
    }

    /// Builds the header block.
    pub(crate) fn header_block(&self, h: &JournalHeader, version: u64) -> Block {
        let mut b = Block::zeroed();
        b.0[HEADER_BYTES..HEADER_BYTES + size_of::<JournalHeader>()].copy_from_slice(h.as_bytes());
        let block = self.start;
        let owner = u64::from(self.slot);
        seal(&mut b, &Stamp { kind: Kind::JournalHeader, volume: self.volume, block, owner, version, writer: self.slot, epoch: 0 });
        b
    }

    /// Checks a header block and its fields. Returns the version of the block and the fields.
    pub(crate) fn open_header(&self, b: &Block) -> Result<(u64, JournalHeader)> {
        let expect = Expect { kind: Kind::JournalHeader, volume: self.volume, block: self.start, owner: Some(u64::from(self.slot)) };
        let header = open(b, &expect)?;
        let mut body = *b.view::<JournalHeader>(HEADER_BYTES).expect("the header body fits into a block");
        let bad = |what, found| Err(JournalError::BadHeader { slot: self.slot, what, found });
        if body.state != STATE_CLEAN && body.state != STATE_DIRTY {
            return bad("state", u64::from(body.state));
        }
        if body.incarnation > luna_format::COUNT_MAX {
            return bad("incarnation", body.incarnation);
        }
        if body.tail > u64::MAX / 2 {
            return bad("tail", body.tail);
        }
        if body.reach == 0 {
            // The reach is unknown, so the records may fill the whole ring.
            body.reach = body.tail + self.ring();
        }
        if body.state == STATE_DIRTY && !(body.tail..=body.tail + self.ring()).contains(&body.reach) {
            return bad("reach", body.reach);
        }
        if body.tail_sequence == 0 || body.tail_sequence > u64::MAX / 2 {
            return bad("tail sequence", body.tail_sequence);
        }
        Ok((header.version, body))
    }
}

/// A record, ready to be written.
pub(crate) struct Encoded<'a> {
    /// For each part: the descriptor and its images, in the order of the ring.
    pub(crate) parts: Vec<(Block, &'a [Image])>,
}

/// Builds the descriptors of record `sequence`, which starts at ring position `position`.
pub(crate) fn encode<'a>(r: &Region, incarnation: Incarnation, sequence: u64, position: u64, images: &'a [Image]) -> Encoded<'a> {
    let parts = images.len().div_ceil(MAX_IMAGES);
    let mut chain = 0;
    let mut at = position;
    let mut out = Vec::with_capacity(parts);
    for (part, chunk) in images.chunks(MAX_IMAGES).enumerate() {
        let mut b = Block::zeroed();
        let mut to = ENTRIES_AT;
        for i in chunk {
            let crc = crc(&i.bytes);
            chain = extend_chain(chain, crc);
            b.0[to..to + size_of::<ImageEntry>()].copy_from_slice(ImageEntry { block: i.block, crc, zero: 0 }.as_bytes());
            to += size_of::<ImageEntry>();
        }
        let mut d = Descriptor::new_zeroed();
        d.incarnation = incarnation;
        d.sequence = sequence;
        d.position = at;
        d.chain = chain;
        d.part = part as u32;
        d.parts = parts as u32;
        d.count = chunk.len() as u32;
        b.0[HEADER_BYTES..ENTRIES_AT].copy_from_slice(d.as_bytes());
        let block = r.block_at(at);
        let owner = u64::from(r.slot);
        let stamp = Stamp { kind: Kind::JournalDescriptor, volume: r.volume, block, owner, version: sequence, writer: r.slot, epoch: 0 };
        seal(&mut b, &stamp);
        at += 1 + chunk.len() as u64;
        out.push((b, chunk));
    }
    Encoded { parts: out }
}

/// CRC-32 of a whole image.
pub(crate) fn crc(b: &Block) -> u32 {
    luna_format::block::crc(0, &b.0)
}

/// Adds the checksum of the next image to the chain checksum of the record.
pub(crate) fn extend_chain(chain: u32, image_crc: u32) -> u32 {
    luna_format::block::crc(chain, &image_crc.to_le_bytes())
}
