//! Reads the journals of a volume of format 0. They are those of `luna_format::journal`, with other checksums.
//!
//! Invariant: a record counts only if all its parts are there and all checksums match, as in the replay of `luna-journal`. If a later record
//! is valid, the journal is damaged, and nothing of the volume is used.

use super::error::{Format0Error, Result};
use luna_format::journal::{Descriptor, ENTRIES_AT, ImageEntry, JournalHeader, MAX_IMAGES, STATE_CLEAN};
use luna_format::superblock::Superblock;
use luna_format::{BLOCK_U64, Block, BlockNo, COUNT_MAX, Expect, HEADER_BYTES, Kind, Slot, VolumeId, open};
use luna_label::format0::{crc32c, read, translated};
use luna_lun::Disk;
use zerocopy::IntoBytes;

/// An image, and the address that it belongs to.
type Image = (BlockNo, Block);

/// All blocks of a dirty journal except its header.
struct Ring {
    volume: VolumeId,
    slot: Slot,
    incarnation: u64,
    /// Address of the first block.
    start: BlockNo,
    blocks: Vec<Block>,
}

/// The images that a replay of the journal would look at, in the order in which they were written.
pub(super) fn images(disk: &dyn Disk, volume: VolumeId, sb: &Superblock, slot: Slot) -> Result<Vec<Image>> {
    let (at, len) = sb.journal_region(slot);
    let damaged = || Format0Error::NeedsRepair(format!("the journal of slot {slot} is damaged"));
    let header = translated(read(disk, at)?).ok_or_else(damaged)?;
    open(&header, &Expect { kind: Kind::JournalHeader, volume, block: at, owner: Some(u64::from(slot)) })?;
    let header = header.view::<JournalHeader>(HEADER_BYTES).copied().ok_or_else(damaged)?;
    if header.state == STATE_CLEAN {
        return Ok(Vec::new());
    }
    if header.tail.max(header.tail_sequence) > COUNT_MAX {
        return Err(damaged());
    }
    let mut blocks = Block::zeroed_vec(len as usize - 1);
    disk.read_at(blocks.as_mut_slice().as_mut_bytes(), (at + 1) * BLOCK_U64)?;
    let ring = Ring { volume, slot, incarnation: header.incarnation, start: at + 1, blocks };
    let mut all = Vec::new();
    let mut position = header.tail;
    let mut sequence = header.tail_sequence;
    let end = header.tail + len - 1;
    while let Some((images, next)) = ring.record(position, sequence).filter(|(_, next)| *next <= end) {
        all.extend(images);
        position = next;
        sequence += 1;
    }
    let is_later =
        |at| ring.descriptor(at).is_some_and(|(d, _)| d.part == 0 && d.sequence > sequence && ring.record(at, d.sequence).is_some());
    if (position..end).any(is_later) { Err(damaged()) } else { Ok(all) }
}

impl Ring {
    /// The block at a position, and its address.
    fn block(&self, position: u64) -> (&Block, BlockNo) {
        let n = position % self.blocks.len() as u64;
        (&self.blocks[n as usize], self.start + n)
    }

    /// The descriptor at a position; `None` if there is none of this incarnation.
    fn descriptor(&self, position: u64) -> Option<(Descriptor, Vec<ImageEntry>)> {
        let (b, block) = self.block(position);
        if b.header().kind != Kind::JournalDescriptor as u16 {
            return None;
        }
        let b = translated(b.clone())?;
        open(&b, &Expect { kind: Kind::JournalDescriptor, volume: self.volume, block, owner: Some(u64::from(self.slot)) }).ok()?;
        let d = b.view::<Descriptor>(HEADER_BYTES).copied()?;
        if d.incarnation != self.incarnation || d.position != position || !(1..=MAX_IMAGES).contains(&(d.count as usize)) {
            return None;
        }
        let entry = |n: usize| b.view::<ImageEntry>(ENTRIES_AT + n * size_of::<ImageEntry>()).copied();
        Some((d, (0..d.count as usize).map(entry).collect::<Option<_>>()?))
    }

    /// The images of record `sequence`, and the position after it; `None` if it is not valid.
    fn record(&self, position: u64, sequence: u64) -> Option<(Vec<Image>, u64)> {
        let mut at = position;
        let mut part = 0;
        let mut chain = 0;
        let mut images = Vec::new();
        while at - position < self.blocks.len() as u64 {
            let (d, entries) = self.descriptor(at)?;
            if d.sequence != sequence || d.part != part {
                return None;
            }
            at += 1;
            for entry in entries {
                let image = self.block(at).0;
                let crc = crc32c(0, &image.0);
                if crc != entry.crc {
                    return None;
                }
                chain = crc32c(chain, &crc.to_le_bytes());
                images.push((entry.block, translated(image.clone())?));
                at += 1;
            }
            part += 1;
            if d.chain != chain {
                return None;
            }
            if part == d.parts {
                return Some((images, at));
            }
        }
        None
    }
}
