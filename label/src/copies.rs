//! Writes the copies of the superblock.
//!
//! Invariant: the copies are written one after the other, each with a flush, with a higher version than before. So after a crash, the copy
//! with the highest version is the valid one.

use luna_format::BLOCK_U64;
use luna_format::superblock::{self, Superblock};
use luna_lun::{Disk, Durability, LunError, bad_blocks};
use zerocopy::IntoBytes;

use crate::superblock::{SuperblockError, read_superblock};

/// Why the copies were not written.
#[derive(Debug, thiserror::Error)]
pub enum CopiesError {
    /// No superblock was read.
    #[error(transparent)]
    Superblock(#[from] SuperblockError),
    /// A read or write failed.
    #[error("cannot write the superblock; try again when the cause is removed: {0}")]
    Lun(#[from] LunError),
}

/// The highest version of a copy, and the blocks whose copy is damaged (true) or differs from `sb` or that version (false).
fn compare_copies(disk: &dyn Disk, sb: &Superblock) -> Result<(u64, Vec<(u64, bool)>), CopiesError> {
    let (id, _) = read_superblock(disk)?;
    let mut all = Vec::new();
    for block in sb.copies() {
        let b = bad_blocks::read_block(disk, block)?;
        all.push((block, superblock::read(&b, block).ok().filter(|c| c.0 == id)));
    }
    let newest = all.iter().filter_map(|(_, c)| c.as_ref().map(|c| c.1)).max().unwrap_or(0);
    let differing = |(block, c): (u64, Option<(luna_format::VolumeId, u64, Superblock)>)| match c {
        None => Some((block, true)),
        Some((_, version, c)) => (version != newest || c.as_bytes() != sb.as_bytes()).then_some((block, false)),
    };
    Ok((newest, all.into_iter().filter_map(differing).collect()))
}

/// Writes `sb` to all copies, and returns their new version.
pub fn publish(disk: &dyn Disk, sb: &Superblock) -> Result<u64, CopiesError> {
    let (id, _) = read_superblock(disk)?;
    let version = compare_copies(disk, sb)?.0.saturating_add(1);
    for block in sb.copies() {
        disk.write_at(&sb.seal(id, block, version).0, block * BLOCK_U64, Durability::Fua)?;
        disk.flush()?;
    }
    Ok(version)
}

/// Makes all superblock copies valid and equal. First calls `report` with the block of each other copy, and whether it is damaged.
pub fn make_equal(disk: &dyn Disk, report: &mut dyn FnMut(u64, bool)) -> Result<(), CopiesError> {
    let (_, sb) = read_superblock(disk)?;
    let (_, differing) = compare_copies(disk, &sb)?;
    for (block, damaged) in &differing {
        report(*block, *damaged);
    }
    if differing.is_empty() { Ok(()) } else { publish(disk, &sb).map(drop) }
}
