//! The protective MBR in the first sector of the superblock, which makes other programs see that the LUN is in use.
//!
//! It has one partition of type 0xEE, as in front of a GPT. No GPT follows, so the kernel, partprobe and kpartx create no partition device,
//! which would keep Luna from claiming the LUN. The partition has the maximum length, so the same bytes suit every LUN and sector size.

use crate::superblock::Superblock;
use crate::{Block, HEADER_BYTES};
use std::ops::Range;
use zerocopy::IntoBytes;

/// The partition table within the first block.
const TABLE: Range<usize> = 446..510;
/// The boot signature within the first block. These are the bytes that `wipefs` erases.
const SIGNATURE: Range<usize> = 510..512;
const BOOT_SIGNATURE: [u8; 2] = [0x55, 0xaa];
/// Not bootable, from CHS 0/0/2, type 0xEE, to the last CHS address, from sector 1, 2^32 - 1 sectors.
const PARTITION: [u8; 16] = [0, 0, 2, 0, 0xee, 0xff, 0xff, 0xff, 1, 0, 0, 0, 0xff, 0xff, 0xff, 0xff];

/// `sb` with the protective MBR.
pub fn added_to(sb: &Superblock) -> Superblock {
    let mut protected = *sb;
    let bytes = &mut protected.as_mut_bytes()[TABLE.start - HEADER_BYTES..SIGNATURE.end - HEADER_BYTES];
    bytes.fill(0);
    bytes[..PARTITION.len()].copy_from_slice(&PARTITION);
    bytes[TABLE.len()..].copy_from_slice(&BOOT_SIGNATURE);
    protected
}

/// Whether `sb` has the protective MBR.
pub fn is_in(sb: &Superblock) -> bool {
    added_to(sb) == *sb
}

/// Whether the partition table of this first block is the protective one, whatever the rest of the block holds.
pub fn has_protective_table(first: &Block) -> bool {
    let (partition, others) = first.0[TABLE].split_at(PARTITION.len());
    partition == PARTITION && others.iter().all(|byte| *byte == 0)
}

/// This first block as it was before `wipefs` erased its boot signature; `None` if the signature is not erased.
pub fn before_wipefs(first: &Block) -> Option<Block> {
    let mut restored = first.clone();
    restored.0[SIGNATURE].copy_from_slice(&BOOT_SIGNATURE);
    (first.0[SIGNATURE] == [0, 0]).then_some(restored)
}
