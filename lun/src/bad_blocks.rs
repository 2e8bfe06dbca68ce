//! Reads around bad sectors, for structures that tolerate a damaged block. Such a block is returned as [`Block::unreadable`].
//!
//! Invariant: an outage is never taken for damage. A block is bad only if it fails twice with an error that a medium can cause, and a
//! block near it can be read after each failure.

use crate::{BLOCK_BYTES, Disk, LunError, Result};
use luna_format::{Block, BlockNo};
use std::sync::atomic::{AtomicU64, Ordering};

/// With more bad blocks in one read, the LUN is failing. This covers a 64 KiB page of an array.
const MAX_BAD_BLOCKS: usize = 16;
/// Flipping one of these bits of an address gives a block in the same MiB, and therefore on the same LUN.
const NEIGHBOR_BITS: [u64; 2] = [1, 32];

static ENCOUNTERS: AtomicU64 = AtomicU64::new(0);

/// How often this process has met a bad block. A change tells a mount that there is something to repair.
pub fn encounters() -> u64 {
    ENCOUNTERS.load(Ordering::Relaxed)
}

/// Reads `count` blocks from the address `start`, with one request unless that fails.
pub fn read_blocks(disk: &dyn Disk, start: BlockNo, count: u64) -> Result<Vec<Block>> {
    read_around_errors(|buf, offset| disk.read_at(buf, offset), start, count)
}

/// Like [`read_blocks`], into a buffer of whole blocks.
pub fn read_into(disk: &dyn Disk, bytes: &mut [u8], start: BlockNo) -> Result<()> {
    Bisection { read_at: |buf: &mut [u8], offset| disk.read_at(buf, offset), bad_blocks: 0 }.fill(bytes, start)
}

/// Reads one block.
pub fn read_block(disk: &dyn Disk, address: BlockNo) -> Result<Block> {
    Ok(read_blocks(disk, address, 1)?.swap_remove(0))
}

/// The addresses of the bad blocks in this range.
pub fn find(disk: &dyn Disk, start: BlockNo, count: u64) -> Result<Vec<BlockNo>> {
    let blocks = read_blocks(disk, start, count)?;
    Ok((start..).zip(&blocks).filter(|(_, block)| block.is_unreadable()).map(|(address, _)| address).collect())
}

/// Like [`read_blocks`], with `read_at` in place of [`Disk::read_at`].
pub fn read_around_errors(read_at: impl Fn(&mut [u8], u64) -> Result<()>, start: BlockNo, count: u64) -> Result<Vec<Block>> {
    let mut bytes = vec![0; (count * BLOCK_BYTES) as usize];
    Bisection { read_at, bad_blocks: 0 }.fill(&mut bytes, start)?;
    Ok(bytes.as_chunks().0.iter().copied().map(Block).collect())
}

/// The error for a bad block that the caller cannot do without.
pub fn error_at(address: BlockNo) -> LunError {
    LunError::io("read", address * BLOCK_BYTES, std::io::Error::from_raw_os_error(libc::EIO))
}

/// EIO is ambiguous: NBD has no other code for a bad sector, but a device without paths returns it too.
fn may_be_medium_error(error: &LunError) -> bool {
    let LunError::Io { op, source, .. } = error else { return false };
    *op != "connect" && matches!(source.raw_os_error(), Some(libc::EIO | libc::ENODATA | libc::EILSEQ))
}

struct Bisection<F> {
    read_at: F,
    bad_blocks: usize,
}

impl<F: Fn(&mut [u8], u64) -> Result<()>> Bisection<F> {
    fn fill(&mut self, bytes: &mut [u8], start: BlockNo) -> Result<()> {
        let half = bytes.len() as u64 / BLOCK_BYTES / 2;
        if half == 0 {
            return self.fill_block(bytes, start);
        }
        match (self.read_at)(bytes, start * BLOCK_BYTES) {
            Err(error) if may_be_medium_error(&error) => {
                let (first, second) = bytes.split_at_mut((half * BLOCK_BYTES) as usize);
                self.fill(first, start)?;
                self.fill(second, start + half)
            }
            result => result,
        }
    }

    fn fill_block(&mut self, bytes: &mut [u8], address: BlockNo) -> Result<()> {
        for round in 0..2 {
            // With round-robin over a failing path, only every other request fails.
            let mut read = || (self.read_at)(bytes, address * BLOCK_BYTES);
            match read().or_else(|error| if round == 0 && may_be_medium_error(&error) { read() } else { Err(error) }) {
                Err(error) if may_be_medium_error(&error) && self.bad_blocks < MAX_BAD_BLOCKS && self.has_readable_neighbor(address) => {}
                result => return result,
            }
        }
        self.bad_blocks += 1;
        ENCOUNTERS.fetch_add(1, Ordering::Relaxed);
        bytes.copy_from_slice(&Block::unreadable().0[..bytes.len()]);
        Ok(())
    }

    fn has_readable_neighbor(&self, address: BlockNo) -> bool {
        let read = |neighbor: BlockNo| (self.read_at)(&mut Block::zeroed().0, neighbor * BLOCK_BYTES);
        NEIGHBOR_BITS.iter().any(|bit| match read(address ^ bit) {
            // The LUN ends before that block.
            Err(LunError::Usage(_)) => read(address.saturating_sub(*bit)).is_ok(),
            result => result.is_ok(),
        })
    }
}
