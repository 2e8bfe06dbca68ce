//! Gives data a new location. The new blocks are first mapped as unwritten beyond every possible file size, so a crash cannot leak them, and
//! are moved to their real offset once they hold the data.
//!
//! | logical blocks | used by |
//! |---|---|
//! | [`STAGED`] + the real offset | copy-on-write under the exclusive I/O lock |
//! | from [`SPARE`] on | concurrent copy-on-writes, which take the next blocks of this spare extent whatever their offset |
//! | from [`RELOCATION`] on | defragmentation |
//!
//! Every release frees all three before a snapshot and after the last close. Only files with a `family` may have them.

use super::{Placement, RUNS_PER_BATCH, Run, RunKind, allocate, allocate_with, edit, map, map_all, push, report, tree, unmap, walk};
use crate::error::{FsError, Step};
use crate::metadata::inode;
use crate::metadata::transaction::{MAX_CHANGED_BLOCKS, Tx};
use luna_format::inode::{EXTENT_UNWRITTEN, Extent, MAX_SIZE, STAGED};
use luna_format::{BLOCK_U64, BlockNo, Ino};
use std::ops::Range;

/// The logical block of slot 0 of the spare extent.
pub(crate) const SPARE: u64 = STAGED + (1 << 47);
/// The first logical block for the copies of a defragmentation, after the last slot.
pub(crate) const RELOCATION: u64 = SPARE + (1 << 33);
// `luna fsck` of every release accepts extents up to here.
const _: () = assert!(RELOCATION + (1 << 33) < STAGED + MAX_SIZE / BLOCK_U64);

/// Unmaps `start..end` without freeing its blocks. Returns the extents.
fn take(tx: &mut Tx<'_>, ino: Ino, start: u64, end: u64) -> Step<Vec<Extent>> {
    let mut from = Some(start);
    let mut all = Vec::new();
    while let Some(pos) = from {
        from = unmap(tx, ino, (pos, end), usize::MAX, &mut |_, _, e| {
            all.push(*e);
            Ok(())
        })?;
    }
    Ok(all)
}

/// Where a write of the whole blocks `start..end` goes. A run is a [`RunKind::Hole`] or [`RunKind::Inherited`] if it has no destination
/// yet; see [`allocate`] and [`stage`].
pub fn write_targets(tx: &mut Tx<'_>, ino: Ino, start: u64, end: u64) -> Step<Vec<Run>> {
    let mut all = Vec::new();
    for run in map_all(tx, ino, start, end)? {
        let RunKind::Inherited(old) = run.kind else {
            push(&mut all, run);
            continue;
        };
        for new in map_all(tx, ino, STAGED + run.logical, STAGED + run.logical + run.len)? {
            let logical = new.logical - STAGED;
            let kind = new.kind.write_target().map_or(RunKind::Inherited(old + (logical - run.logical)), RunKind::Staged);
            push(&mut all, Run { logical, len: new.len, kind });
        }
    }
    Ok(all)
}

/// Stages copy-on-write destinations for the inherited runs in a result of [`write_targets`]. If some are still missing afterwards, call
/// both again in a new transaction.
pub fn stage(tx: &mut Tx<'_>, ino: Ino, runs: &[Run], is_crowded: bool) -> Step<()> {
    for run in runs.iter().filter(|r| matches!(r.kind, RunKind::Inherited(_))) {
        let placement = if is_crowded { Placement::FirstFit } else { Placement::Contiguous { want_total: run.len } };
        allocate_with(tx, ino, STAGED + run.logical, run.len, placement)?;
    }
    Ok(())
}

/// Completes a copy-on-write: the staged blocks for `start..start + len` hold the data now, and replace the inherited ones. If another
/// write has done that already, it has also consumed the staged blocks.
pub fn adopt(tx: &mut Tx<'_>, ino: Ino, start: u64, len: u64) -> Step<()> {
    let new = take(tx, ino, STAGED + start, STAGED + start + len)?;
    for e in &new {
        replace(tx, ino, Extent { logical: e.logical - STAGED, flags: 0, ..*e })?;
    }
    let is_complete = new.iter().map(|e| u64::from(e.len)).sum::<u64>() == len;
    if !is_complete && map_all(tx, ino, start, start + len)?.iter().any(|r| matches!(r.kind, RunKind::Inherited(_))) {
        return Err(FsError::Damaged { ino, what: "a copy-on-write has lost its allocated blocks" }.into());
    }
    Ok(())
}

/// Stages copy-on-write destinations for all inherited data in `[start, end)`. The data stays as it is. The result is that of [`punch`].
pub(crate) fn stage_all(tx: &mut Tx<'_>, ino: Ino, start: u64, end: u64) -> Step<Option<u64>> {
    let runs = map(tx, ino, start, end - start, RUNS_PER_BATCH)?;
    for run in runs.iter().filter(|r| matches!(r.kind, RunKind::Inherited(_))) {
        let upto = allocate(tx, ino, STAGED + run.logical, run.len, end - run.logical)? - STAGED;
        if upto < run.logical + run.len || tx.changed() >= MAX_CHANGED_BLOCKS {
            return Ok(Some(upto).filter(|at| *at < end));
        }
    }
    Ok(runs.last().map(|r| r.logical + r.len).filter(|at| *at < end))
}

/// Makes the inherited data in `[start, end)` read as zeroes: the unwritten blocks from [`stage_all`] replace it, so no data block is
/// allocated here. `budget` and the result are those of [`punch`].
pub(crate) fn blank_inherited(tx: &mut Tx<'_>, ino: Ino, start: u64, end: u64, budget: usize) -> Step<Option<u64>> {
    let mut pos = start;
    for _ in 0..budget.max(1) {
        let Some(run) = map(tx, ino, pos, end - pos, 1)?.pop() else { return Ok(None) };
        pos = run.logical + run.len;
        if matches!(run.kind, RunKind::Inherited(_)) {
            let staged = map(tx, ino, STAGED + run.logical, run.len, 1)?.pop().filter(|p| p.kind.write_target().is_some());
            let Some(staged) = staged else {
                return Err(FsError::Damaged { ino, what: "no blocks are allocated for a copy-on-write" }.into());
            };
            for e in take(tx, ino, staged.logical, staged.logical + staged.len)? {
                replace(tx, ino, Extent { logical: e.logical - STAGED, ..e })?;
            }
            pos = run.logical + staged.len;
        }
        if pos >= end || tx.changed() >= MAX_CHANGED_BLOCKS {
            break;
        }
    }
    Ok(Some(pos).filter(|at| *at < end))
}

/// Maps `new` over blocks that are all mapped, and drops their old location.
fn replace(tx: &mut Tx<'_>, ino: Ino, new: Extent) -> Step<()> {
    let new = new.born(inode::get(tx, ino)?.birth);
    let mut pos = new.logical;
    while pos < new.end() {
        let mut leaf = tree::load(tx, ino, pos)?;
        let stop = new.end().min(leaf.next.unwrap_or(u64::MAX));
        replace_in_leaf(tx, &mut leaf, edit::part(&new, pos, stop))?;
        tree::store(tx, leaf)?;
        pos = stop;
    }
    if !new.unwritten() {
        tx.reveal_data();
    }
    report(tx, ino, &new);
    Ok(())
}

pub(super) fn replace_in_leaf(tx: &mut Tx<'_>, leaf: &mut tree::Leaf, new: Extent) -> Step<()> {
    let (replaced, _) = edit::cut(&mut leaf.extents, new.logical, new.end(), usize::MAX);
    edit::insert(&mut leaf.extents, new);
    replaced.into_iter().try_for_each(|old| leaf.version.drop_data(tx, old.physical, old.len, old.birth()))
}

/// Allocates the missing ones of these slots of the spare extent, as far as one transaction can, and reports the others again: the cache of
/// the file may not have them. With `min_gap_blocks`, they come from gaps between data.
pub(crate) fn allocate_spare(tx: &mut Tx<'_>, ino: Ino, slots: Range<u64>, min_gap_blocks: Option<u64>) -> Step<()> {
    let len = slots.end - slots.start;
    let mut present = Vec::new();
    walk(tx, ino, SPARE + slots.start..SPARE + slots.end, false, |run| {
        if run.physical != 0 {
            present.push(Extent { logical: run.logical, physical: run.physical, len: run.len as u32, flags: run.flags });
        }
        true
    })?;
    present.iter().for_each(|extent| report(tx, ino, extent));
    let placement = min_gap_blocks.map_or(Placement::Contiguous { want_total: len }, |len| Placement::ForWrites { len });
    allocate_with(tx, ino, SPARE + slots.start, len, placement).map(drop)
}

/// Replaces the inherited ones among the `runs` of a write with blocks that fit them. The write owns a slot for each of its blocks, from
/// `first_slot` on. `None`: some are still missing; call again in a new transaction.
pub(crate) fn allocate_fitted(tx: &mut Tx<'_>, ino: Ino, runs: &[Run], first_slot: u64) -> Step<Option<Vec<Run>>> {
    let is_inherited = |run: &Run| matches!(run.kind, RunKind::Inherited(_));
    let mut fitted = Vec::with_capacity(runs.len());
    for group in runs.chunk_by(|a, b| is_inherited(a) && is_inherited(b)) {
        if !is_inherited(&group[0]) {
            fitted.push(group[0]);
            continue;
        }
        if tx.changed() >= MAX_CHANGED_BLOCKS {
            return Ok(None);
        }
        let start = SPARE + first_slot + (group[0].logical - runs[0].logical);
        let len = group.iter().map(|run| run.len).sum();
        if allocate_with(tx, ino, start, len, Placement::FirstFit)? < start + len {
            return Ok(None);
        }
        for part in map_all(tx, ino, start, start + len)? {
            let RunKind::Unwritten(at) = part.kind else {
                return Err(FsError::Damaged { ino, what: "the spare extent holds data" }.into());
            };
            let kind = RunKind::Spare { at, slot: (part.logical - SPARE) as u32 };
            fitted.push(Run { logical: group[0].logical + (part.logical - start), len: part.len, kind });
        }
    }
    Ok(Some(fitted))
}

/// Allocates the missing ones of these slots, as far as one transaction can, for future writes of `len` blocks each.
pub(crate) fn prepare_fitted(tx: &mut Tx<'_>, ino: Ino, slots: Range<u64>, len: u64) -> Step<()> {
    allocate_with(tx, ino, SPARE + slots.start, slots.end - slots.start, Placement::Ahead { len }).map(drop)
}

/// Replaces `old`, adjacent runs without holes, with their copy at block `at` of the volume, which is mapped from logical block `copy` on.
/// Changes nothing if the file no longer has exactly these runs. Returns whether it has moved them.
pub(crate) fn move_data(tx: &mut Tx<'_>, ino: Ino, old: &[Run], copy: u64, at: BlockNo) -> Step<bool> {
    let Some(first) = old.first() else { return Ok(false) };
    let Some(last) = old.last() else { return Ok(false) };
    let end = last.logical + last.len;
    if map_all(tx, ino, first.logical, end)? != old {
        return Ok(false);
    }
    let flags = if first.kind.data().is_some() { 0 } else { EXTENT_UNWRITTEN };
    let new = Extent { logical: first.logical, physical: at, len: (end - first.logical) as u32, flags };
    take_exactly(tx, ino, Extent { logical: copy, ..new })?;
    replace(tx, ino, new)?;
    Ok(true)
}

/// Unmaps `staged`, whose blocks move to their real offset.
pub(super) fn take_exactly(tx: &mut Tx<'_>, ino: Ino, staged: Extent) -> Step<()> {
    let taken = take(tx, ino, staged.logical, staged.end())?;
    let is_there = taken.iter().all(|e| e.physical == staged.physical + (e.logical - staged.logical));
    if !is_there || taken.iter().map(|e| e.len).sum::<u32>() != staged.len {
        return Err(FsError::Damaged { ino, what: "the new location of data is no longer allocated" }.into());
    }
    Ok(())
}
