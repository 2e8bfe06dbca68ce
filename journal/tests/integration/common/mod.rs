//! Common set-up of the journal tests: a small volume in memory with one journal, and block images with a version.

use luna_format::{BLOCK_U64, Block, BlockNo, Kind, Stamp, seal};
use luna_journal::{Image, Journal};
use luna_lun::{Disk, Durability};
use std::sync::Arc;

pub(crate) const VOLUME: [u8; 16] = [7; 16];
pub(crate) const DISK_BYTES: u64 = 8 << 20;
/// First address of the home blocks.
pub(crate) const HOME: BlockNo = 1024;

/// All addresses of home blocks.
pub(crate) const HOMES: std::ops::Range<BlockNo> = HOME..DISK_BYTES / BLOCK_U64;

/// A sealed block; its content depends on address and version.
pub(crate) fn block(at: BlockNo, version: u64) -> Block {
    let mut b = Block::zeroed();
    b.0[64..].fill((at as u8) ^ (version as u8).wrapping_mul(31));
    b.0[64..72].copy_from_slice(&version.to_le_bytes());
    seal(&mut b, &Stamp { kind: Kind::Inode, volume: VOLUME, block: at, owner: at, version, writer: 0, epoch: 1 });
    b
}

/// The block as an image.
pub(crate) fn image(at: BlockNo, version: u64) -> Image {
    Image { block: at, bytes: Arc::new(block(at, version)) }
}

pub(crate) fn read(disk: &dyn Disk, at: BlockNo) -> Block {
    let mut b = Block::zeroed();
    disk.read_at(&mut b.0, at * BLOCK_U64).unwrap();
    b
}

pub(crate) fn write(disk: &dyn Disk, b: &Block, at: BlockNo) {
    disk.write_at(&b.0, at * BLOCK_U64, Durability::Plain).unwrap();
}

/// Version of the home block; 0 if the block is not valid.
pub(crate) fn version(disk: &dyn Disk, at: BlockNo) -> u64 {
    luna_format::peek(&read(disk, at), &VOLUME, at).map_or(0, |h| h.version)
}

pub(crate) fn fresh(disk: &Arc<dyn Disk>, region: (BlockNo, u64)) -> Journal {
    Journal::format(&**disk, VOLUME, region, 3).unwrap();
    Journal::open(disk.clone(), VOLUME, region, 3, 1).unwrap()
}
