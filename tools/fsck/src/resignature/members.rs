//! Drops the members that a copy has inherited: replays their journals, and records that their slots are free.
//!
//! Invariant: a slot is free only after its journal is clean, so a crash leaves what a host or a repair can recover.

use super::error::ResignatureError;
use crate::raw_blocks::{read_block, write_durably};
use luna_format::cluster::{self, DECIDE_NOTHING, Decision, EVENT_DECLARED_ORIGINAL, FEATURE_LEVEL, Record, SlotState};
use luna_format::superblock::{COMPAT_NEWEST_LEVEL, Superblock};
use luna_format::{BLOCK_BYTES, BLOCK_U64, Block, Epoch, Slot, VolumeId};
use luna_journal::{InFlightWrites, ReplayProof};
use luna_label::superblock::read_superblock;
use luna_lun::Disk;

/// The index of the first record of a volume, which is also its position in the log.
pub(super) const FIRST_RECORD: Epoch = 1;

pub(super) fn now_ms() -> u64 {
    std::time::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_millis() as u64)
}

pub(super) fn newest_record(disk: &dyn Disk, volume: VolumeId, sb: &Superblock) -> Result<Option<Record>, ResignatureError> {
    let mut bytes = vec![0; sb.log_blocks as usize * BLOCK_BYTES];
    disk.read_at(&mut bytes, sb.log_start * BLOCK_U64)?;
    let log: Vec<Block> = bytes.as_chunks().0.iter().copied().map(Block).collect();
    Ok(cluster::newest_record(&log, volume, sb)?)
}

/// Frees a slot as if its host had unmounted in record `index`. A host that counted as fenced would keep the LUN reserved.
pub(super) fn free(slot: &mut SlotState, index: Epoch) {
    if slot.incarnation > 0 {
        *slot = SlotState { incarnation: slot.incarnation, died_epoch: index, ..Record::genesis().slots[0] };
    }
}

/// Replays all journals and frees all slots, and returns how many journals were dirty. No host may be able to write to the LUNs.
///
/// With `is_declared_original`, the record is the event that says so.
pub fn drop_members(disk: &dyn Disk, is_declared_original: bool) -> Result<u32, ResignatureError> {
    let (volume, sb) = read_superblock(disk)?;
    let mut replayed = 0;
    for slot in 0..sb.slots as Slot {
        let plan = luna_journal::plan(disk, volume, sb.journal_region(slot), sb.homes(), slot, ReplayProof::FirstMount)?;
        if !plan.is_clean() {
            plan.replay(disk, &InFlightWrites::NONE)?;
            replayed += 1;
        }
    }
    let mut decision = Decision::new(DECIDE_NOTHING, 0, 0, 0);
    if is_declared_original {
        decision.method = EVENT_DECLARED_ORIGINAL;
        decision.text = cluster::text("resignature: these LUNs are the original now");
    }
    let index = append(disk, volume, &sb, decision.at(now_ms()))?;
    // The first record of the new volume must not overwrite the newest one of the old volume.
    if !is_declared_original && index % sb.log_blocks == FIRST_RECORD {
        append(disk, volume, &sb, decision)?;
    }
    Ok(replayed)
}

/// Appends a record in which all slots are free, and returns its index.
fn append(disk: &dyn Disk, volume: VolumeId, sb: &Superblock, decision: Decision) -> Result<Epoch, ResignatureError> {
    let address_of = |index: Epoch| sb.log_start + index % sb.log_blocks;
    let mut record = Record::genesis();
    if let Some(newest) = newest_record(disk, volume, sb)? {
        record = Record { prev: cluster::chain(&read_block(disk, address_of(newest.index))?), ..newest };
    } else if sb.compat & COMPAT_NEWEST_LEVEL != 0 {
        // The first host raises the level only if there is no record.
        record.settings.level = FEATURE_LEVEL;
    }
    let index = record.index + 1;
    record = Record { index, view_epoch: index, decision, resumable_since: 0, ..record };
    for (number, slot) in (0..sb.slots as Slot).zip(&mut record.slots) {
        // The journal is ahead of the record if the log was damaged. It would then reject the next host in this slot.
        let admitted = luna_journal::inspect(disk, volume, sb.journal_region(number), number)?.incarnation;
        slot.incarnation = slot.incarnation.max(admitted.saturating_sub(1));
        free(slot, index);
    }
    if record.map.version > 0 {
        // A member may have written to only one location of a moving chunk.
        record.map.last_evict = index;
    }
    write_durably(disk, address_of(index), &cluster::seal_record(&record, volume, address_of(index)))?;
    Ok(index)
}
