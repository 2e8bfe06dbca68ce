//! Copies a chunk to its second place while hosts write to it, without a lock.
//!
//! Hosts write each block first to the old place, then, when that is complete, to the new one. The copier reads the old place, writes what
//! it has read to the new one, and then reads the old place again:
//!
//! * The block has not changed: no host has written it to the old place since the first read. So if one is about to, its write to the new
//!   place comes after that of the copier.
//! * It has changed: the copier may have replaced newer data in the new place. It reads the old place once more. If the block has changed
//!   again, a host has written it since the copier's write was complete, and that host's write to the new place also comes later. Until then
//!   the new place is too old: it may be read only when the writes are over that were under way at the end of the copy. If the block has not
//!   changed again, the copier writes it again.
//!
//! A *block* is here what a host can write alone: a sector of the LUNs. If it were larger, the last write to a block would not replace all
//! that the copier has written there.
//!
//! `tests/model/src/chunks.rs` visits all orders of these steps.
//!
//! The copy is written with FUA, because a target that restarts can lose its write cache without reporting it.

use crate::{BLOCK_BYTES, Disk, Durability, Result};
use luna_format::block::is_zero;

/// What [`copy`] has done.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Copied {
    /// Bytes that were written.
    pub bytes: u64,
    /// Blocks that had to be written again, because a host wrote them at the same time.
    pub repeated: u64,
    /// Blocks whose newest data will come from the host that is writing it. If there are any, the new place may be read only when all writes are
    /// over that were under way at the end of the copy.
    pub busy: u64,
}

/// Copies `len` bytes. All hosts must already write to both places. If it fails, the copy is incomplete, and its last write may still be on
/// its way. Zeroes take no space on a thin LUN.
pub fn copy(from: &dyn Disk, from_at: u64, to: &dyn Disk, to_at: u64, len: usize) -> Result<Copied> {
    copy_by((from, from_at), (to, to_at), len, |to, at, len| to.write_zeroes(at, len))
}

/// Like [`copy`], but zeroes take space, too: what is written there later succeeds also when the LUN is full.
pub fn copy_with_space(from: &dyn Disk, from_at: u64, to: &dyn Disk, to_at: u64, len: usize) -> Result<Copied> {
    copy_by((from, from_at), (to, to_at), len, |to, at, len| to.allocate(at, len))
}

type Zero = fn(&dyn Disk, u64, u64) -> Result<()>;

fn copy_by((from, from_at): (&dyn Disk, u64), (to, to_at): (&dyn Disk, u64), len: usize, zero: Zero) -> Result<Copied> {
    let mut copied = vec![0; len];
    let mut seen = vec![0; len];
    from.read_at(&mut copied, from_at)?;
    let mut done = Copied::default();
    let mut needs_write = !is_zero(&copied);
    if !needs_write {
        // Zeroing has no FUA, so the result is verified after a flush.
        zero(to, to_at, len as u64)?;
        to.flush()?;
        to.read_at(&mut seen, to_at)?;
        needs_write = !is_zero(&seen);
    }
    if needs_write {
        to.write_at(&copied, to_at, Durability::Fua)?;
        done.bytes += len as u64;
    }
    from.read_at(&mut seen, from_at)?;
    if seen == copied {
        return Ok(done);
    }
    let size = from.geometry().block_bytes.max(to.geometry().block_bytes) as usize;
    let range = |blocks: &[usize]| blocks[0] * size..(blocks[blocks.len() - 1] + 1) * size;
    let is_equal = |a: &[u8], b: &[u8], n: usize| a[range(&[n])] == b[range(&[n])];
    let mut changed: Vec<usize> = (0..len / size).filter(|n| !is_equal(&copied, &seen, *n)).collect();
    while !changed.is_empty() {
        let mut still = Vec::new();
        // hosts write most sectors together with the others of 4096 bytes
        for near in changed.chunk_by(|a, b| a + 1 == *b && !(b * size).is_multiple_of(BLOCK_BYTES as usize)) {
            let part = range(near);
            from.read_at(&mut copied[part.clone()], from_at + part.start as u64)?;
            let (again, busy): (Vec<usize>, Vec<usize>) = near.iter().partition(|n| is_equal(&copied, &seen, **n));
            done.busy += busy.len() as u64;
            for run in again.chunk_by(|a, b| a + 1 == *b) {
                let part = range(run);
                to.write_at(&copied[part.clone()], to_at + part.start as u64, Durability::Fua)?;
                done.bytes += part.len() as u64;
                done.repeated += run.len() as u64;
            }
            from.read_at(&mut seen[part.clone()], from_at + part.start as u64)?;
            still.extend(again.into_iter().filter(|n| !is_equal(&copied, &seen, *n)));
        }
        changed = still;
    }
    Ok(done)
}
