//! Preallocates the journal ring on a thin-provisioned LUN.
//!
//! `mkfs` writes only the header, so the ring of a new journal has no backing storage. If the thin pool were full when the writer reached
//! such a block, all metadata changes of its host would stall. So each ring is preallocated once, before it is used.
//!
//! A ring that has wrapped around is fully allocated, and its positions show that because they only grow. Preallocation therefore advances
//! the tail by one ring length, which maps to the same block. This needs no header field, and works for journals of every release.

use crate::layout::Region;
use crate::replay::read_header;
use crate::writer::write_header;
use crate::{JournalError, Result};
use luna_format::journal::{JournalHeader, STATE_CLEAN};
use luna_format::{BLOCK_U64, BlockNo, Slot, VolumeId};
use luna_lun::Disk;

/// Blocks in one request: 8 MiB, so that heartbeats need not wait long behind it.
const MAX_REQUEST_BLOCKS: u64 = 2048;

/// Preallocates the ring of a clean journal, unless it has wrapped around. Returns whether it did so. Call it as the owner of the slot,
/// before [`crate::Journal::open`]. The journal remains usable if this fails. `disk` must not block when the thin pool is full.
pub fn provide_space(disk: &dyn Disk, volume: VolumeId, region: (BlockNo, u64), slot: Slot) -> Result<bool> {
    let region = Region::new(volume, slot, region);
    let (version, header) = read_header(disk, &region)?;
    if header.state != STATE_CLEAN || header.tail >= region.ring() {
        return Ok(false);
    }
    let lun = |source| JournalError::Lun { slot, what: "providing space", source };
    for at in (0..region.ring()).step_by(MAX_REQUEST_BLOCKS as usize) {
        let len = MAX_REQUEST_BLOCKS.min(region.ring() - at);
        disk.allocate((region.start + 1 + at) * BLOCK_U64, len * BLOCK_U64).map_err(lun)?;
    }
    disk.flush().map_err(lun)?;
    let header = JournalHeader { tail: header.tail + region.ring(), reach: 0, ..header };
    write_header(disk, &region, &header, version + 1).map(|()| true)
}
