//! Recognizes a volume of format 0 by its superblock. `luna_fsck::format0` describes the format, and reads the files.

use luna_format::superblock::{INCOMPAT_REPAIR, REPAIR_HOLDER_BLOCK, Superblock};
use luna_format::{BLOCK_BYTES, BLOCK_U64, Block, BlockNo, Expect, HEADER_BYTES, Kind, MAGIC, MAX_SLOTS, VolumeId, ag, block, open};
use luna_lun::{Disk, LunError};
use zerocopy::FromBytes;

/// Sizes of a journal in blocks.
const JOURNAL_BLOCKS: std::ops::RangeInclusive<u64> = 256..=16384;

/// Continues a CRC-32C: `before` is the checksum of the data in front of `bytes`, 0 at the start.
pub fn crc32c(before: u32, bytes: &[u8]) -> u32 {
    static TABLE: [u32; 256] = crc_table();
    !bytes.iter().fold(!before, |crc, byte| TABLE[usize::from(crc as u8 ^ byte)] ^ (crc >> 8))
}

const fn crc_table() -> [u32; 256] {
    let mut table = [0; 256];
    let mut n = 0;
    while n < table.len() {
        let mut crc = n as u32;
        let mut bit = 0;
        while bit < 8 {
            crc = (crc >> 1) ^ (0x82F6_3B78 * (crc & 1));
            bit += 1;
        }
        table[n] = crc;
        n += 1;
    }
    table
}

/// The block with the checksum of format 1; `None` if its own checksum is wrong.
pub fn translated(mut b: Block) -> Option<Block> {
    let header = b.header();
    if header.magic != MAGIC || header.crc != crc32c(crc32c(0, &[0; 4]), &b.0[4..]) {
        return None;
    }
    block::reseal(&mut b);
    Some(b)
}

/// Reads a block as it is stored.
pub fn read(disk: &dyn Disk, at: BlockNo) -> Result<Block, LunError> {
    let mut b = Block::zeroed();
    disk.read_at(&mut b.0, at * BLOCK_U64)?;
    Ok(b)
}

/// The volume of format 0 on this LUN. Call it only if there is no superblock of a later format.
pub fn find(disk: &dyn Disk) -> Result<Option<(VolumeId, Superblock)>, LunError> {
    let blocks = disk.geometry().size_bytes / BLOCK_U64;
    if blocks == 0 {
        return Ok(None);
    }
    let first = read(disk, 0)?;
    if !first.is_zero() && first.header().magic != MAGIC {
        // another program uses the LUN now; it may have left the other copies
        return Ok(None);
    }
    let mut newest: Option<(VolumeId, u64, Superblock)> = None;
    for at in [0, blocks - 1].into_iter().chain(middle_copies(blocks)) {
        if let Some(copy) = superblock(read(disk, at)?, at)
            && newest.as_ref().is_none_or(|n| n.0 == copy.0 && n.1 < copy.1)
        {
            newest = Some(copy);
        }
    }
    Ok(newest.map(|(id, _, sb)| (id, sb)))
}

/// All addresses where the middle superblock copy of a volume of `blocks` blocks can be.
pub(crate) fn middle_copies(blocks: u64) -> impl Iterator<Item = BlockNo> {
    // heartbeat, register and 64 mailbox blocks of each slot, the membership log, and the journals
    let at = move |slots: u64| 8 + 1024 + slots * (2 + 64 + (blocks / 8 / slots).clamp(*JOURNAL_BLOCKS.start(), *JOURNAL_BLOCKS.end()));
    (1..=u64::from(MAX_SLOTS)).map(at).filter(move |at| *at < blocks)
}

/// Reads the superblock copy at `at`: identity of the volume, version of the copy, and the fields that both formats have.
fn superblock(b: Block, at: BlockNo) -> Option<(VolumeId, u64, Superblock)> {
    let b = translated(b)?;
    let volume = b.header().volume;
    let header = open(&b, &Expect { kind: Kind::Superblock, volume, block: at, owner: Some(0) }).ok()?;
    let (found, _) = Superblock::read_from_prefix(&b.0[HEADER_BYTES..]).ok()?;
    // With chunks of one block, the functions of the superblock compute the groups of format 0.
    let sb = Superblock {
        map_start: 0,
        map_blocks: 0,
        chunk_shift: 0,
        lun_number: 0,
        lun_id: [0; 16],
        reserved: Superblock::empty().reserved,
        ..found
    };
    has_valid_regions(&sb).then_some((volume, header.version, sb))
}

/// Whether all regions are inside the volume, in order and without overlap. Sums of valid addresses and sizes cannot overflow.
fn has_valid_regions(sb: &Superblock) -> bool {
    let slots = u64::from(sb.slots);
    let regions = [
        (sb.beat_start, slots),
        (sb.px_start, slots),
        (sb.log_start, sb.log_blocks),
        (sb.mail_start, slots.saturating_mul(sb.mail_blocks)),
        (sb.journal_start, slots.saturating_mul(sb.journal_blocks)),
        (sb.copy_block, 1),
        (sb.ag_start, sb.ag_count.saturating_sub(1).saturating_mul(sb.ag_blocks)),
    ];
    let mut end = REPAIR_HOLDER_BLOCK + 1;
    let mut follows = |(start, len): (u64, u64)| {
        let is_behind = start >= end;
        end = start.saturating_add(len);
        is_behind && end < sb.total_blocks
    };
    (sb.format_version, sb.checksum_type, sb.block_bytes as usize) == (1, 1, BLOCK_BYTES)
        && sb.incompat & !INCOMPAT_REPAIR == 0
        && (1..=u64::from(MAX_SLOTS)).contains(&slots)
        && sb.total_blocks <= 1 << 51
        && JOURNAL_BLOCKS.contains(&sb.journal_blocks)
        && (1..=ag::MAX_BLOCKS).contains(&sb.ag_blocks)
        && regions.into_iter().all(&mut follows)
        && sb.ag_of(sb.root_ino).is_some()
}

#[cfg(test)]
mod tests {
    use super::crc32c;

    #[test]
    fn the_checksum_is_that_of_format_0() {
        // the check value of CRC-32C (Castagnoli)
        assert_eq!(crc32c(0, b"123456789"), 0xE306_9283);
        assert_eq!(crc32c(crc32c(0, b"1234"), b"56789"), 0xE306_9283);
    }
}
