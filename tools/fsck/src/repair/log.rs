//! Continues a membership log whose newest records are lost.
//!
//! The lost records had given out incarnations and epochs that others still remember: journals and `luna serve` refuse old incarnations, and
//! a suspended host trusts a log that ends near its own epoch. The highest ones may be unknown, so the new record continues both counters at
//! the current time in seconds, which they cannot have reached.
//!
//! Invariant: the new record lists no member, so the caller must have waited until no host can write, and must replay the journals next.

use super::block_io::BlockIo;
use super::report::RepairError;
use super::slots::newest_record;
use luna_format::cluster::{self, DECIDE_NOTHING, Decision, MAP_LEVEL, MapState, Record};
use luna_format::group_copy::GroupCopy;
use luna_format::superblock::Superblock;
use luna_format::{BLOCK_U64, Slot, VolumeId};
use luna_journal::{HeaderInfo, JournalError};
use luna_label::traces::Grid;
use luna_lun::{Disk, Durability, bad_blocks};

/// Higher counters are damage, and are not continued.
const MAX_PLAUSIBLE: u64 = 1 << 40;

/// What is lost with the whole log.
pub(crate) const LOST_WITH_LOG: &str = "the event history, and the settings of 'luna tune' except level and undelete";

/// The header of each slot's journal; `None` if it is damaged.
fn journal_headers(disk: &dyn Disk, volume: VolumeId, sb: &Superblock) -> Result<Vec<Option<HeaderInfo>>, RepairError> {
    let header = |slot: Slot| match luna_journal::inspect(disk, volume, sb.journal_region(slot), slot) {
        Err(JournalError::Lun { .. }) if bad_blocks::read_block(disk, sb.journal_region(slot).0)?.is_unreadable() => Ok(None),
        Err(JournalError::Lun { source, .. }) => Err(source.into()),
        result => Ok(result.ok()),
    };
    (0..sb.slots as Slot).map(header).collect()
}

/// Whether every journal was closed, which proves that no host has the volume mounted.
pub fn are_journals_clean(disk: &dyn Disk, volume: VolumeId, sb: &Superblock) -> Result<bool, RepairError> {
    Ok(journal_headers(disk, volume, sb)?.iter().all(|header| header.as_ref().is_some_and(|header| header.clean)))
}

/// Whether the journals show that hosts have used the volume after `newest`, the newest record that is left.
pub(crate) fn has_lost_records(disk: &dyn Disk, volume: VolumeId, sb: &Superblock, newest: Option<&Record>) -> Result<bool, RepairError> {
    let is_ahead = |(slot, header): (usize, &Option<HeaderInfo>)| {
        let last_given = newest.map_or(0, |record| record.slots[slot].incarnation);
        header.as_ref().map_or(newest.is_none(), |header| header.incarnation.saturating_sub(u64::from(header.clean)) > last_given)
    };
    Ok(journal_headers(disk, volume, sb)?.iter().enumerate().any(is_ahead))
}

/// Writes a record in which all slots are free and admitted by their journals. `map` replaces the map that the old log names.
pub(crate) fn continue_log(
    disk: &dyn Disk,
    volume: VolumeId,
    sb: &Superblock,
    now_ns: i64,
    map: Option<MapState>,
) -> Result<(), RepairError> {
    let io = BlockIo::new(disk, volume, sb.total_blocks);
    let old = newest_record(&io, volume, sb)?;
    let now_seconds = u64::try_from(now_ns / 1_000_000_000).unwrap_or(0);
    let copy = Grid::of(volume, sb).newest_copy(disk)?;
    // What is left of the log may be old. Too long a period costs nothing, whereas too short a one frees retained images.
    let retention_seconds = old.map(|old| old.retention_seconds).max(copy.map(|copy| copy.retention_seconds.into())).unwrap_or(0);
    let mut record = Record { settings: old.unwrap_or_else(Record::genesis).settings, retention_seconds, ..Record::genesis() };
    let mut last_epoch = old.map_or(0, |old| old.index);
    for (slot, header) in (0..).zip(journal_headers(disk, volume, sb)?) {
        let address = sb.beat_start + u64::from(slot);
        let beat = cluster::read_beat(&io.read_block(address)?, volume, address, slot).ok().flatten();
        last_epoch = last_epoch.max(beat.map(|beat| beat.epoch_seen).filter(|epoch| *epoch < MAX_PLAUSIBLE).unwrap_or(0));
        let known = [
            old.map(|old| old.slots[usize::from(slot)].incarnation),
            beat.map(|beat| beat.incarnation),
            header.map(|header| header.incarnation),
        ];
        let highest = known.into_iter().flatten().filter(|incarnation| *incarnation < MAX_PLAUSIBLE).max();
        record.slots[usize::from(slot)].incarnation = highest.unwrap_or(0).max(now_seconds);
    }
    // The gap keeps the check from expecting this record to continue the hash chain.
    record.index = now_seconds.max(last_epoch + 2);
    record.view_epoch = record.index;
    record.map = map.or(old.map(|old| old.map)).unwrap_or_default();
    if record.map.version > 0 {
        // A failed host may have written to one location of a moving chunk and not to the other.
        record.map.last_evict = record.index;
    }
    record.settings.level = feature_level(sb, copy.as_ref(), old.as_ref());
    if record.settings.level >= cluster::RESUME_LEVEL {
        // Inodes may have the epochs of lost records, but there were fewer evictions than records.
        record.writer_epoch = u32::try_from(record.index).unwrap_or(u32::MAX);
    }
    let text = cluster::text("repair: the membership log had lost records");
    record.decision = Decision { text, ..Decision::new(DECIDE_NOTHING, 0, 0, 0) }.at(now_seconds * 1000);
    let address = sb.log_start + record.index % sb.log_blocks;
    disk.write_at(&cluster::seal_record(&record, volume, address).0, address * BLOCK_U64, Durability::Fua)?;
    Ok(disk.flush()?)
}

/// The feature level for the new record. Releases that write no copies into group headers know no level above [`MAP_LEVEL`].
fn feature_level(sb: &Superblock, copy: Option<&GroupCopy>, old: Option<&Record>) -> u32 {
    let level = copy.map(|copy| copy.level).max(old.map(|old| old.settings.level)).unwrap_or(MAP_LEVEL);
    if sb.has_map() { level.max(MAP_LEVEL) } else { level }
}
