//! Allocates from *gaps*: the free runs in segments that hold data. Deleted snapshots leave most of their space in this form.
//!
//! Invariant: nothing here takes an empty segment, or a block whose freeing is not durable yet (R9).

use super::group::{Group, corrupt, next_pending_free};
use super::search::{self, Bits, DataView};
use crate::error::Step;
use crate::metadata::reserve::Scope;
use crate::metadata::transaction::Tx;
use luna_format::BlockNo;
use luna_format::ag::SEGMENT_BLOCKS;
use std::ops::{Range, RangeInclusive};

/// Allocates a run with one of these lengths in the first gap of group `ag` that holds it. A run above `unit` is a multiple of that.
pub(super) fn allocate_first(tx: &mut Tx<'_>, ag: u64, lengths: RangeInclusive<u64>, unit: u64) -> Step<Option<(BlockNo, u64)>> {
    let min_len = *lengths.start();
    let mut group = Group::load(tx, ag)?;
    let view = DataView::new(tx, &group, Scope::Gaps)?;
    let from = tx.meta.hints.first_gap(ag, min_len);
    let found = search::find_first(tx, &group, &view, from, min_len)?;
    // The transaction may be dropped, and the gaps that it has filled must then be found again.
    if !tx.staged.contains_key(&group.start) {
        tx.meta.hints.note_first_gap(ag, min_len, found);
    }
    tx.meta.hints.scarce_gaps.note_search(ag, min_len, found.is_some());
    let Some(rel) = found else { return Ok(None) };
    let available = search::run_at(tx, &group, &view, rel, *lengths.end())?;
    let len = if available > unit { available / unit * unit } else { available };
    group.allocate_data(tx, rel, len)?;
    Ok(Some((group.start + rel, len)))
}

/// The gaps within `blocks`, as far as they lie in the same group as block `anchor`.
pub(crate) fn free_within(tx: &mut Tx<'_>, anchor: BlockNo, blocks: Range<BlockNo>) -> Step<Vec<Range<BlockNo>>> {
    let group = group_of(tx, anchor)?;
    let view = DataView::new(tx, &group, Scope::Gaps)?;
    let mut bits = Bits::default();
    let mut gaps = Vec::<Range<BlockNo>>::new();
    for block in blocks.start.max(group.start)..blocks.end.min(group.start + group.h.blocks) {
        let rel = block - group.start;
        let is_free = view.usable(rel / SEGMENT_BLOCKS) && bits.word(tx, &group, rel)? >> (rel % 64) & 1 == 0;
        if !is_free || next_pending_free(tx, block, block + 1).is_some() {
            continue;
        }
        match gaps.last_mut() {
            Some(last) if last.end == block => last.end += 1,
            _ => gaps.push(block..block + 1),
        }
    }
    Ok(gaps)
}

/// Allocates blocks that [`free_within`] has found in this transaction, or that the driver has kept free for it.
pub(crate) fn allocate_at(tx: &mut Tx<'_>, start: BlockNo, len: u64) -> Step<()> {
    tx.obeys_quotas = true;
    let mut group = group_of(tx, start)?;
    group.allocate_data(tx, start - group.start, len)
}

fn group_of(tx: &mut Tx<'_>, block: BlockNo) -> Step<Group> {
    let ag = tx.sb.ag_of(block).ok_or_else(|| corrupt(block, "address of a data block", block))?;
    Group::load(tx, ag)
}
