//! Finds and reads the superblock of a volume, or reports what else is on the LUN.
//!
//! Invariants: of all valid copies, the one with the highest version counts. A volume that is larger than its LUN, or of a newer format, is
//! rejected.

use crate::format0;
use crate::head::erase_backup_gpt;
use crate::signature::signature;
use crate::traces::{self, Grid};
use luna_format::map::{LABEL_BLOCK, Label};
use luna_format::superblock::{self, Superblock};
use luna_format::{BLOCK_U64, Block, BlockNo, CheckError, Kind, VolumeId, geometry};
use luna_lun::{Disk, Durability, LunError, bad_blocks};

/// What [`SuperblockError::Foreign`] has found on a LUN without a known format.
const NO_SIGNATURE: &str = "nothing";

/// Why no superblock was read.
#[derive(Debug, thiserror::Error)]
pub enum SuperblockError {
    /// The LUN is empty or holds something else.
    #[error("{lun}: not a Luna volume (found {what}); if its data is not needed, create a volume with `luna mkfs`")]
    Foreign {
        /// Name of the LUN.
        lun: String,
        /// What is on the LUN.
        what: &'static str,
    },
    /// The LUN holds blocks of Luna, but no valid superblock copy. A repair can rebuild one from the allocation groups.
    #[error(
        "{lun}: holds a Luna volume whose superblock is damaged or was overwritten ({found}); do not write to it, and run \
         `luna fsck -n {lun}` to see what can be recovered"
    )]
    Damaged {
        /// Name of the LUN.
        lun: String,
        /// What is there instead of the first copy, or else what is left.
        found: String,
    },
    /// The volume has the format before the first one that hosts can mount.
    #[error(
        "{lun}: a volume of format 0, which only the first version of luna can mount; `luna import LUN DIR` copies its files to another volume"
    )]
    Format0 {
        /// Name of the LUN.
        lun: String,
        /// Identity of the volume.
        id: VolumeId,
        /// Its label.
        label: String,
    },
    /// The volume has a newer format or unknown features.
    #[error("{lun}: made by a newer luna ({what}); use that version")]
    Future {
        /// Name of the LUN.
        lun: String,
        /// What is newer.
        what: CheckError,
    },
    /// The volume has the mark of a resignature.
    #[error("{0}: `luna resignature` is running or was interrupted; wait for it, or run it again with the same LUNs")]
    Resignature(String),
    /// The LUN is smaller than the volume.
    #[error(
        "{lun}: the volume has {volume} bytes but the LUN only {lun_bytes}; restore the LUN's original size, or rescan it on this host"
    )]
    Shrunk {
        /// Name of the LUN.
        lun: String,
        /// Size of the volume in bytes.
        volume: u64,
        /// Size of the LUN in bytes.
        lun_bytes: u64,
    },
    /// A read failed.
    #[error("cannot read the superblock: {0}")]
    Lun(#[from] LunError),
}

/// Reads the superblock: of the first, the last and the middle copy the valid one with the highest version.
pub fn read_superblock(disk: &dyn Disk) -> Result<(VolumeId, Superblock), SuperblockError> {
    newest_superblock(disk).map(|(id, _, sb)| (id, sb))
}

/// Like [`read_superblock`], but also returns the version of the copy.
pub fn newest_superblock(disk: &dyn Disk) -> Result<(VolumeId, u64, Superblock), SuperblockError> {
    match search(disk) {
        Err(SuperblockError::Foreign { lun, what }) if has_remains(disk)? => {
            let found = if what == NO_SIGNATURE { "other parts of the volume have survived".into() } else { format!("found {what}") };
            Err(SuperblockError::Damaged { lun, found })
        }
        // the kernel may still know the size from before the LUN grew
        Err(SuperblockError::Shrunk { lun_bytes, .. }) if disk.refresh_size(true, 0).is_ok_and(|now| now > lun_bytes) => search(disk),
        found => found,
    }
}

/// Like [`read_superblock`], for callers that write: rejects volumes with features that this version can only read.
pub fn read_superblock_to_write(disk: &dyn Disk) -> Result<(VolumeId, Superblock), SuperblockError> {
    newest_superblock_to_write(disk).map(|(id, _, sb)| (id, sb))
}

/// Like [`read_superblock_to_write`], but also returns the version of the copy.
pub fn newest_superblock_to_write(disk: &dyn Disk) -> Result<(VolumeId, u64, Superblock), SuperblockError> {
    let found = newest_superblock(disk)?;
    found.2.check_writable().map_err(|what| SuperblockError::Future { lun: disk.describe(), what })?;
    Ok(found)
}

/// Whether a repair is running or was interrupted. No host may mount the volume then.
pub fn is_marked(disk: &dyn Disk) -> Result<bool, SuperblockError> {
    Ok(read_superblock(disk)?.1.is_under_repair())
}

/// Whether a LUN without a superblock still holds parts of a volume. One that a volume has left, or is only about to use, does not.
fn has_remains(disk: &dyn Disk) -> Result<bool, LunError> {
    let mut block = Block::zeroed();
    if disk.geometry().size_bytes > LABEL_BLOCK * BLOCK_U64 {
        disk.read_at(&mut block.0, LABEL_BLOCK * BLOCK_U64)?;
    }
    Label::read(&block).map_or_else(|| traces::has_traces(disk), |label| Ok(label.number.is_some() && !label.is_only_known()))
}

/// Reads only the places of the superblock copies, so an overwritten volume is [`SuperblockError::Foreign`].
pub(crate) fn search(disk: &dyn Disk) -> Result<(VolumeId, u64, Superblock), SuperblockError> {
    let lun_bytes = disk.geometry().size_bytes;
    let blocks = lun_bytes / BLOCK_U64;
    let mut best: Option<(VolumeId, u64, Superblock)> = None;
    let mut first_error = None;
    let mut unreadable = None;
    let mut looks_like_luna = false;
    let mut positions = vec![0, blocks.saturating_sub(1)];
    let mut has_all_candidates = false;
    let mut at = 0;
    while at < positions.len() || (best.is_none() && !has_all_candidates) {
        if at == positions.len() {
            has_all_candidates = true;
            positions.extend(candidates(blocks).into_iter().skip(2));
            continue;
        }
        let block = positions[at];
        at += 1;
        let b = bad_blocks::read_block(disk, block)?;
        unreadable = unreadable.or(b.is_unreadable().then_some(block));
        match superblock::read(&b, block) {
            Ok((id, version, sb)) if sb.copies().contains(&block) => {
                if !positions.contains(&sb.copy_block) && sb.copy_block < blocks {
                    positions.push(sb.copy_block);
                }
                if best.as_ref().is_none_or(|(best_id, v, _)| *best_id == id && version > *v) {
                    best = Some((id, version, sb));
                }
            }
            Ok(_) => {}
            Err(_) if b.is_unreadable() => {}
            Err(e @ CheckError::Future { .. }) => return Err(SuperblockError::Future { lun: disk.describe(), what: e }),
            Err(e) => {
                looks_like_luna |= b.header().magic == luna_format::MAGIC;
                first_error.get_or_insert(e);
            }
        }
    }
    // The LUN must not pass for an empty one.
    if let Some(block) = unreadable.filter(|_| best.is_none()) {
        return Err(bad_blocks::error_at(block).into());
    }
    search_result(disk, lun_bytes, best, first_error, looks_like_luna)
}

fn search_result(
    disk: &dyn Disk,
    lun_bytes: u64,
    best: Option<(VolumeId, u64, Superblock)>,
    first_error: Option<CheckError>,
    looks_like_luna: bool,
) -> Result<(VolumeId, u64, Superblock), SuperblockError> {
    match (best, first_error) {
        (Some((.., sb)), _) if !sb.has_map() && sb.total_blocks * BLOCK_U64 > lun_bytes => {
            Err(SuperblockError::Shrunk { lun: disk.describe(), volume: sb.total_blocks * BLOCK_U64, lun_bytes })
        }
        (Some((.., sb)), _) if sb.next_volume().is_some() => Err(SuperblockError::Resignature(disk.describe())),
        (Some(newest), None) => Ok(newest),
        (Some((id, version, sb)), Some(e)) => {
            // if the LUN has grown, its last block is not a copy; this is not damage
            if lun_bytes / BLOCK_U64 == sb.total_blocks && !sb.has_map() {
                tracing::warn!(lun = disk.describe(), error = %e, "a superblock copy is damaged, another one is valid; run luna fsck");
            }
            Ok((id, version, sb))
        }
        (None, first) => Err(match (format0::find(disk)?, first) {
            (Some((_, sb)), _) if sb.total_blocks * BLOCK_U64 > lun_bytes => {
                SuperblockError::Shrunk { lun: disk.describe(), volume: sb.total_blocks * BLOCK_U64, lun_bytes }
            }
            (Some((id, sb)), _) => SuperblockError::Format0 { lun: disk.describe(), id, label: sb.label_text() },
            (None, Some(first)) if looks_like_luna => SuperblockError::Damaged { lun: disk.describe(), found: first.to_string() },
            (None, _) => SuperblockError::Foreign { lun: disk.describe(), what: signature(disk, None)?.unwrap_or(NO_SIGNATURE) },
        }),
    }
}

/// All blocks that can hold a superblock copy on a LUN of `blocks` blocks: first the two ends, then the possible middle copies.
fn candidates(blocks: u64) -> Vec<BlockNo> {
    let middle: std::collections::BTreeSet<_> = geometry::middle_copies().filter(|b| *b + 1 < blocks).collect();
    [0, blocks.saturating_sub(1)].into_iter().chain(middle).collect()
}

/// Erases all superblock copies of an earlier volume that [`read_superblock`] could find, and clears the places of the new ones. Also
/// erases its group headers, from which a repair could rebuild it, and the backup of a GPT.
pub fn erase_old_superblocks(disk: &dyn Disk, new: &[BlockNo]) -> Result<(), LunError> {
    let mut b = Block::zeroed();
    let blocks = disk.geometry().size_bytes / BLOCK_U64;
    disk.read_at(&mut b.0, 0)?;
    let old_groups = superblock::read(&b, 0).ok().map(|(volume, _, sb)| Grid::of(volume, &sb));
    for block in candidates(blocks).into_iter().chain(format0::middle_copies(blocks)) {
        disk.read_at(&mut b.0, block * BLOCK_U64)?;
        if b.header().magic == luna_format::MAGIC && b.header().kind == Kind::Superblock as u16 {
            disk.write_at(&Block::zeroed().0, block * BLOCK_U64, Durability::Plain)?;
        }
    }
    for block in new {
        disk.write_at(&Block::zeroed().0, block * BLOCK_U64, Durability::Plain)?;
    }
    erase_backup_gpt(disk)?;
    // A volume that can still be mounted must keep its groups.
    disk.flush()?;
    old_groups.map_or(Ok(()), |groups| groups.erase(disk))?;
    traces::erase(disk)?;
    disk.flush()
}
