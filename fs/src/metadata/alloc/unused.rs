//! Finds the free data blocks of a group, so that their space can be discarded on the LUN.

use super::group::{Group, next_pending_free};
use super::search::{Bits, DataView};
use crate::error::Step;
use crate::metadata::reserve::Scope;
use crate::metadata::rule::Rule;
use crate::metadata::transaction::Tx;
use luna_format::BlockNo;
use luna_format::ag::{self, AG_BITMAP_UNINIT, SEGMENT_BLOCKS, SegmentType};
use std::ops::Range;

/// Free runs: first block and length.
type Runs = Vec<(BlockNo, u64)>;

/// A search ends with the segment in which it has found this many runs. Each is a request, and other hosts may wait for the group.
const MAX_RUNS_PER_SEARCH: usize = 64;

/// The free runs of at least `min_len` blocks in these segments of group `ag`, whose content is not needed. Excludes the segments that are
/// zeroed or kept for metadata. Also returns the first segment that was not searched.
pub(crate) fn unused(tx: &mut Tx<'_>, ag: u64, mut segments: Range<u64>, min_len: u64) -> Step<(Runs, u64)> {
    let g = Group::load(tx, ag)?;
    let view = DataView::new(tx, &g, Scope::All)?;
    let mut bits = Bits::default();
    let is_new = g.h.flags & AG_BITMAP_UNINIT != 0;
    let mut runs = Runs::new();
    let mut run = 0..0;
    for n in segments.start..segments.end.min(g.segments()) {
        if runs.len() >= MAX_RUNS_PER_SEARCH {
            segments.end = n;
            break;
        }
        let (from, to) = g.segment_range(n);
        // The first segment of a group begins with its bitmaps.
        let is_kept = !view.usable(n) || tx.meta.zeroed.contains_key(&(g.start + from)) || is_new && n == 0;
        for at in (from..to).step_by(64).filter(|_| !is_kept) {
            let mut used = if is_new { 0 } else { bits.word(tx, &g, at)? };
            let stop = (at + 64).min(to);
            let mut next = at;
            while next < stop {
                let free = u64::from(used.trailing_zeros()).min(stop - next);
                if run.end != next {
                    close(tx, g.start, run, min_len, &mut runs);
                    run = next..next;
                }
                run.end += free;
                next += free;
                used = used.checked_shr(free as u32).unwrap_or(0);
                let taken = u64::from(used.trailing_ones());
                next += taken;
                used = used.checked_shr(taken as u32).unwrap_or(0);
            }
        }
    }
    close(tx, g.start, run, min_len, &mut runs);
    Ok((runs, segments.end))
}

/// The runs of empty segments within `blocks` of group `ag` that nothing else is using. Reads only the header of the group.
pub(crate) fn free_segments(tx: &mut Tx<'_>, ag: u64, blocks: Range<BlockNo>) -> Step<Runs> {
    let g = Group::load(tx, ag)?;
    let types = g.types(tx)?;
    let mut runs = Runs::new();
    for n in (blocks.start - g.start) / SEGMENT_BLOCKS..(blocks.end - g.start).div_ceil(SEGMENT_BLOCKS).min(g.segments()) {
        let (from, to) = g.segment_range(n);
        let start = g.start + from;
        let is_free = ag::segment(&types.0, n) == SegmentType::Free || tx.meta.disabled.contains(Rule::DiscardOnlyFreeSegments);
        if !is_free || tx.meta.zeroed.contains_key(&start) || next_pending_free(tx, start, g.start + to).is_some() {
            continue;
        }
        match runs.last_mut() {
            Some((first, len)) if *first + *len == start => *len += to - from,
            _ => runs.push((start, to - from)),
        }
    }
    Ok(runs)
}

/// Adds the usable parts of a free run.
fn close(tx: &Tx<'_>, start: BlockNo, run: Range<u64>, min_len: u64, runs: &mut Runs) {
    let mut at = start + run.start;
    let end = start + run.end;
    while at < end {
        let (from, to) = next_pending_free(tx, at, end).unwrap_or((end, end));
        let stop = from.max(at);
        if stop - at >= min_len {
            runs.push((at, stop - at));
        }
        at = to.min(end);
    }
}
