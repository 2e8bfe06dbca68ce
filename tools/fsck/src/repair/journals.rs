//! Replays all journals before anything else is repaired. A journal that cannot be read is recreated empty.
//!
//! Invariants: no host has the volume mounted and none can mount it; replay requires this proof. Afterwards, each journal admits the next
//! incarnation of its slot. The rules of replay are in `luna-journal`.

use super::block_io::BlockIo;
use super::report::{Did, RepairError};
use crate::check::finding::describe_check_error;
use crate::check::{Code, Place};
use luna_format::cluster::SLOT_FREE;
use luna_format::superblock::Superblock;
use luna_format::{Slot, VolumeId};
use luna_journal::{InFlightWrites, Journal, JournalError, ReplayProof};
use luna_lun::Disk;

/// Replays or recreates the journals of all slots.
pub(super) fn repair_journals(io: &mut BlockIo<'_>, id: VolumeId, sb: &Superblock, on_fix: &mut dyn FnMut(Did)) -> Result<(), RepairError> {
    let newest = super::slots::newest_record(io, id, sb)?;
    // An unreadable journal does not tell whether it was ever used, so this is reported only once.
    let mut possible_loss =
        Some("if a host was mounted there, or in another slot with an unreadable journal, the changes that it had not written back");
    for slot in 0..sb.slots as Slot {
        let region = sb.journal_region(slot);
        let place = Place::slot(slot);
        let next = newest.map_or(1, |r| r.slots[usize::from(slot)].incarnation + 1);
        let was_mounted = newest.is_some_and(|r| r.slots[usize::from(slot)].state != SLOT_FREE);
        let mut loss = || if was_mounted { Some("the changes that its host had not written back") } else { possible_loss.take() };
        let recreate = |io: &mut BlockIo<'_>, on_fix: &mut dyn FnMut(Did), code, text: &str, lost: Option<&str>| {
            let d = Did::new(code, place.clone().at_block(region.0), text);
            on_fix(Did { lost: lost.map(str::to_owned), ..d });
            let version = io.version();
            io.written += 1;
            Journal::reset(io.disk(), id, region, slot, next, version)
        };
        let mut plan = match luna_journal::plan(io.disk(), id, region, sb.homes(), slot, ReplayProof::FirstMount) {
            Ok(plan) => plan,
            Err(JournalError::Lun { .. }) if !was_mounted && io.reader().is_bad_sector(region.0) => {
                recreate(io, on_fix, Code::J03, "recreated empty: its header was unreadable", loss())?;
                continue;
            }
            Err(JournalError::Lun { source, .. }) => return Err(source.into()),
            Err(JournalError::BadImage { block, .. }) => {
                let lost = Some("what its host had acknowledged and not written back");
                recreate(io, on_fix, Code::J02, &format!("recreated empty: an image is not a valid block {block}"), lost)?;
                continue;
            }
            Err(JournalError::Check(e)) => {
                let (code, text) = describe_check_error(&e);
                recreate(io, on_fix, code, &format!("recreated empty ({text})"), loss())?;
                continue;
            }
            Err(e) => {
                recreate(io, on_fix, Code::J03, &format!("recreated empty ({e})"), loss())?;
                continue;
            }
        };
        if plan.is_clean() {
            if newest.is_some() && plan.incarnation() > next {
                recreate(io, on_fix, Code::J06, &format!("admits incarnation {next}, not only {}", plan.incarnation()), None)?;
            }
            continue;
        }
        if let Some(g) = plan.gap() {
            let lost = format!("at least records {} to {}, which their host had acknowledged", g.missing, g.later);
            on_fix(Did::lost(Code::J01, place.clone(), "replayed up to the damage", lost));
            plan.accept_gap();
        }
        let images = plan.images().count();
        if let Some(block) = plan.drop_images(&|block| sb.ag_of(block).is_none()) {
            on_fix(Did::lost(
                Code::J02,
                place.clone().at_block(block),
                "an image for a block outside of the groups is dropped",
                "that image",
            ));
        }
        let free = newest.is_some_and(|r| r.slots[usize::from(slot)].state == luna_format::cluster::SLOT_FREE);
        let report = plan.replay(io.disk(), &InFlightWrites::NONE)?;
        let code = if free { Code::J04 } else { Code::J05 };
        let text = format!("replayed: {} records, {} of {images} blocks written", report.records, report.written);
        on_fix(Did::new(code, place.clone(), text));
        io.written += 1;
        let admits = luna_journal::inspect(io.disk(), id, region, slot)?.incarnation;
        if newest.is_some() && admits > next {
            recreate(io, on_fix, Code::J06, &format!("admits incarnation {next}, not only {admits}"), None)?;
        }
    }
    io.flush()
}

/// Clears the damage flags that hosts set in their journals. Call this only if the whole volume was checked and is clean.
pub(super) fn clear_damage(disk: &dyn Disk, id: VolumeId, sb: &Superblock) -> Result<(), RepairError> {
    (0..sb.slots as Slot).try_for_each(|slot| luna_journal::clear_damage(disk, id, sb.journal_region(slot), slot))?;
    Ok(disk.flush()?)
}
