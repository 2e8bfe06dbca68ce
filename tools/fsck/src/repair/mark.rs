//! Sets and clears the mark "a repair is running or was interrupted" in the superblock, and writes the membership records of a repair.
//!
//! While the mark is set, no host mounts the volume or replays a journal. A mounting host reads the mark again after its first heartbeat is
//! on the LUN, so either the host sees the mark or the repair sees the heartbeat. The mark is an incompatible feature, so versions that do
//! not know it reject the volume too. An interrupted repair leaves the mark set, and the next repair continues.
//!
//! Invariant: after a crash, the superblock copy with the highest version says whether the mark is set ([`luna_label::copies`]). The
//! caller checks that no host is running (`tools/exclusive/src/lib.rs`).

use super::block_io::BlockIo;
use super::report::{Did, RepairError};
use crate::check::{Code, FsckError, Place};
use luna_format::BLOCK_U64;
use luna_format::cluster::{
    self, DECIDE_NOTHING, Decision, Record, SLOT_EVICTED, SLOT_FENCED, SLOT_FREE, SLOT_JOINED, SLOT_MEMBER, SlotState,
};
use luna_format::superblock::INCOMPAT_REPAIR;
use luna_label::copies::{make_equal, publish};
use luna_label::superblock::read_superblock;
use luna_lun::{Disk, Durability};

/// Sets or clears the mark. It is durable when this returns. Writes all copies, so it also repairs damaged ones, and reports this to `on_fix`.
pub fn mark(disk: &dyn Disk, under_way: bool, on_fix: &mut dyn FnMut(Did)) -> Result<(), RepairError> {
    let (_, mut sb) = read_superblock(disk).map_err(FsckError::from)?;
    copies(disk, on_fix)?;
    sb.incompat = if under_way { sb.incompat | INCOMPAT_REPAIR } else { sb.incompat & !INCOMPAT_REPAIR };
    publish(disk, &sb)?;
    Ok(())
}

/// Writes a record in which every member is evicted and fenced. A suspended member finds out that it is no member before it may write
/// again.
///
/// Call this only after all members were silent for the time W, and with the mark set. It leaves the same state as a host that failed
/// during a recovery: the next mount or the repair continues from there.
pub fn fence_members(disk: &dyn Disk) -> Result<(), RepairError> {
    let taken = |s: &SlotState| matches!(s.state, SLOT_MEMBER | SLOT_JOINED | SLOT_EVICTED);
    add_record(disk, "repair: members that were silent are fenced", &taken, &|s, slot, index, members| {
        if s.state != SLOT_EVICTED {
            s.died_epoch = index;
            s.last_members = members;
        }
        s.state = SLOT_FENCED;
        s.recoverer = 1 + slot;
    })
}

/// Writes a record in which every member is evicted. Running members read it and stop. Before it writes, the caller must wait until all of
/// them were silent for the time W.
pub fn evict(disk: &dyn Disk) -> Result<(), RepairError> {
    let is_in = |s: &SlotState| matches!(s.state, SLOT_MEMBER | SLOT_JOINED);
    add_record(disk, "mkfs --force: the volume is destroyed", &is_in, &|s, _, index, members| {
        s.state = SLOT_EVICTED;
        s.died_epoch = index;
        s.last_members = members;
    })
}

/// Writes a record in which every fenced slot is free. Call this only after their journals are replayed.
pub fn free_slots(disk: &dyn Disk) -> Result<(), RepairError> {
    add_record(disk, "repair: journals are replayed", &|s| s.state == SLOT_FENCED, &|s, _, _, _| {
        s.state = SLOT_FREE;
        s.recoverer = 0;
        s.died_epoch = 0;
        s.last_members = 0;
    })
}

/// Changes one slot. Arguments: its state, its number, the index of the new record, and the members before it as a bit mask.
type Change<'c> = &'c dyn Fn(&mut SlotState, u32, u64, u64);

/// Appends a record that applies `change` to all slots for which `which` is true. It also keeps failed hosts from resuming files that
/// the repair may change. Writes nothing if neither is needed.
fn add_record(disk: &dyn Disk, text: &str, which: &dyn Fn(&SlotState) -> bool, change: Change<'_>) -> Result<(), RepairError> {
    let (id, sb) = read_superblock(disk).map_err(FsckError::from)?;
    let io = BlockIo::new(disk, id, sb.total_blocks);
    let Some(old) = super::slots::newest_record(&io, id, &sb)?.filter(|r| r.resumable_since != 0 || r.slots.iter().any(which)) else {
        return Ok(());
    };
    let place = |index: u64| sb.log_start + index % sb.log_blocks;
    let prev = cluster::chain(&io.read_block(place(old.index))?);
    let index = old.index + 1;
    let mut decision = Decision::new(DECIDE_NOTHING, 0, 0, 0);
    decision.text = cluster::text(text);
    let now = std::time::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_millis() as u64);
    let decision = decision.at(now);
    let mut r = Record { index, prev, view_epoch: index, decision, resumable_since: 0, ..old };
    if r.map.version > 0 {
        // A failed host may have written to one location of a chunk and not to the other.
        r.map.last_evict = index;
    }
    let members = (0..).zip(&old.slots).filter(|(_, s)| s.state == SLOT_MEMBER).map(|(n, _)| 1u64 << n).sum();
    for (slot, s) in (0..).zip(&mut r.slots).filter(|(_, s)| which(s)) {
        change(s, slot, index, members);
    }
    disk.write_at(&cluster::seal_record(&r, id, place(index)).0, place(index) * BLOCK_U64, Durability::Fua)?;
    Ok(disk.flush()?)
}

/// Makes all superblock copies valid and equal.
pub(super) fn copies(disk: &dyn Disk, on_fix: &mut dyn FnMut(Did)) -> Result<(), RepairError> {
    Ok(make_equal(disk, &mut |block, damaged| {
        let code = if damaged { Code::S01 } else { Code::S02 };
        on_fix(Did::new(code, Place::block(block), "rewritten from the newest valid copy"));
    })?)
}
