//! Repairs the blocks with which the hosts coordinate: heartbeats, Paxos registers, membership records. No host has the volume mounted.
//!
//! The newest record contains the complete state. So a damaged older record, or one that does not match its successor, is cleared, and the
//! log has a gap there. A damaged register is cleared too. It may have held a decision, but no host acts on a decision before its record is
//! on the LUN, and all hosts were silent for longer than they may act.

use super::block_io::BlockIo;
use super::report::{Did, RepairError};
use crate::check::finding::describe_check_error;
use crate::check::{Code, Place};
use luna_format::cluster::{self, Record, SLOT_FREE};
use luna_format::superblock::Superblock;
use luna_format::{Block, BlockNo, CheckError, Slot, VolumeId};
use std::collections::BTreeMap;

/// The newest valid membership record. A record of a newer format is an error: it may be the newest one, and this version cannot continue
/// it.
pub(super) fn newest_record(io: &BlockIo<'_>, id: VolumeId, sb: &Superblock) -> Result<Option<Record>, RepairError> {
    let log = luna_lun::bad_blocks::read_blocks(io.disk(), sb.log_start, sb.log_blocks)?;
    cluster::newest_record(&log, id, sb).map_err(|error| match error {
        CheckError::Future { block, what, .. } => RepairError::Newer { block, why: what.into() },
        other => RepairError::Unreadable { block: sb.log_start, why: other.to_string() },
    })
}

/// Repairs the records, heartbeats and registers of all slots.
pub(super) fn repair_slots(io: &mut BlockIo<'_>, id: VolumeId, sb: &Superblock, on_fix: &mut dyn FnMut(Did)) -> Result<(), RepairError> {
    repair_records(io, id, sb, on_fix)?;
    let newest = newest_record(io, id, sb)?.map_or(0, |r| r.index);
    for slot in 0..sb.slots as Slot {
        let place = |block| Place::slot(slot).at_block(block);
        let beat = sb.beat_start + u64::from(slot);
        let px = sb.px_start + u64::from(slot);
        if let Err(e) = cluster::read_beat(&io.read_block(beat)?, id, beat, slot) {
            io.note_rejected(&e);
            on_fix(Did::new(Code::C01, place(beat), format!("cleared ({})", describe_check_error(&e).1)));
            io.write_sealed(beat, &Block::zeroed())?;
        }
        let (code, text) = match cluster::read_paxos(&io.read_block(px)?, id, px, slot) {
            Err(e) => {
                io.note_rejected(&e);
                (Code::C02, describe_check_error(&e).1)
            }
            Ok(Some(p)) if p.instance > newest + 1 => (Code::C09, format!("it is at record {}, the log at {newest}", p.instance)),
            Ok(_) => continue,
        };
        on_fix(Did::lost(code, place(px), format!("cleared ({text})"), "at most a decision on which no host has acted"));
        io.write_sealed(px, &Block::zeroed())?;
    }
    io.flush()
}

fn repair_records(io: &mut BlockIo<'_>, id: VolumeId, sb: &Superblock, on_fix: &mut dyn FnMut(Did)) -> Result<(), RepairError> {
    let start = sb.log_start;
    let len = sb.log_blocks;
    let all: Vec<BlockNo> = (0..len).map(|n| start + n).collect();
    let mut good = BTreeMap::<u64, (Record, [u8; 16])>::new();
    let mut bad = Vec::new();
    for (n, b) in (0..len).zip(io.read_blocks(&all)?) {
        match cluster::read_record(&b, id, start, len, n) {
            Ok(Some(r)) => drop(good.insert(r.index, (r, cluster::chain(&b)))),
            Ok(None) => {}
            Err(e) => {
                io.note_rejected(&e);
                bad.push((n, e));
            }
        }
    }
    let newest = good.last_key_value().map(|(_, (r, _))| *r);
    let next = newest.map_or(1, |r| r.index + 1);
    for (n, e) in bad.iter().filter(|(n, _)| *n != next % len) {
        let text = format!("cleared ({})", describe_check_error(e).1);
        on_fix(Did::lost(Code::C03, Place::block(start + n), text, "a part of the membership history"));
        io.write_sealed(start + n, &Block::zeroed())?;
    }
    for (index, (r, _)) in &good {
        let before = if *index == 1 { Some([0; 16]) } else { good.get(&(index - 1)).map(|(_, hash)| *hash) };
        if before.is_none_or(|own| own == r.prev) {
            continue;
        }
        let at = if *index == 1 { index % len } else { (index - 1) % len };
        on_fix(Did::lost(
            Code::C04,
            Place::block(start + at),
            format!("cleared: record {index} does not continue it"),
            "a part of the membership history",
        ));
        if *index > 1 {
            io.write_sealed(start + at, &Block::zeroed())?;
        } else {
            let first = Record { prev: [0; 16], ..*r };
            io.write_sealed(start + at, &cluster::seal_record(&first, id, start + at))?;
        }
    }
    if let Some(r) = newest
        && r.slots.iter().skip(sb.slots as usize).any(|s| s.state != SLOT_FREE)
    {
        let mut r = r;
        r.slots.iter_mut().skip(sb.slots as usize).for_each(|s| *s = luna_format::cluster::Record::genesis().slots[0]);
        if r.index == 1 {
            r.prev = [0; 16];
        }
        let at = start + r.index % len;
        on_fix(Did::new(Code::C08, Place::block(at), format!("record {} no longer names slots beyond {}", r.index, sb.slots)));
        io.write_sealed(at, &cluster::seal_record(&r, id, at))?;
    }
    Ok(())
}
