//! Searches in one allocation group: a long run for data, one block for metadata, or a free segment for more metadata.
//!
//! Invariant: a search returns only free blocks in a segment of the right type whose freeing transaction is durable
//! (R9).
//!
//! Metadata starts at the last segment of a group and grows down, data starts at the first one and grows up. So long
//! runs stay long. The search reads the bitmap in words, not bit by bit.

use super::group::{Group, Words, corrupt, next_pending_free};
use crate::error::{Step, Stop};
use crate::metadata::reserve::{Scope, first_excluded};
use crate::metadata::transaction::Tx;
use luna_format::Block;
use luna_format::ag::{self, BITS_PER_BITMAP, SEGMENT_BLOCKS, SegmentType};

/// A run of free blocks, relative to the start of its group.
#[derive(Clone, Copy, Default)]
pub(super) struct FreeRun {
    pub(super) start: u64,
    pub(super) len: u64,
}

/// Finds the longest usable run while a scan reports free blocks in ascending order.
struct Finder {
    want: u64,
    run: Option<(u64, u64)>,
    best: FreeRun,
}

impl Finder {
    /// Adds free blocks. Returns `true` when the search is complete.
    fn extend(&mut self, tx: &Tx<'_>, start: u64, at: u64, n: u64) -> bool {
        let over = match self.run {
            Some((_, end)) if end == at => false,
            _ => self.close(tx, start),
        };
        let from = self.run.map_or(at, |(s, _)| s);
        self.run = Some((from, at + n));
        over || (at + n - from >= self.want && self.offer(tx, start))
    }

    /// Ends the current run. Returns `true` when the search is complete.
    fn close(&mut self, tx: &Tx<'_>, start: u64) -> bool {
        let over = self.offer(tx, start);
        self.run = None;
        over
    }

    /// Considers the usable parts of the current run. Afterwards the run starts after its last unusable block.
    fn offer(&mut self, tx: &Tx<'_>, start: u64) -> bool {
        let Some((mut at, end)) = self.run.filter(|(at, end)| end - at > self.best.len) else { return false };
        while at < end {
            let Some((from, to)) = next_pending_free(tx, start + at, start + end) else { break };
            if self.candidate(at, from.saturating_sub(start).max(at)) {
                return true;
            }
            at = (to - start).min(end);
        }
        self.run = (at < end).then_some((at, end));
        self.candidate(at, end)
    }

    fn candidate(&mut self, from: u64, to: u64) -> bool {
        let len = to.saturating_sub(from).min(self.want);
        if len > self.best.len {
            self.best = FreeRun { start: from, len };
        }
        self.best.len >= self.want
    }
}

/// What a data search needs besides the bitmaps: segment types, and the empty segments that it must leave alone.
pub(super) struct DataView {
    types: Box<Block>,
    first_excluded: u64,
}

impl DataView {
    pub(super) fn new(tx: &mut Tx<'_>, g: &Group, scope: Scope) -> Step<Self> {
        let types = g.types(tx)?;
        let first_excluded = first_excluded(&types, &g.h, scope);
        Ok(Self { types, first_excluded })
    }

    pub(super) fn usable(&self, segment: u64) -> bool {
        match ag::segment(&self.types.0, segment) {
            SegmentType::Data => true,
            SegmentType::Free => segment < self.first_excluded,
            SegmentType::Meta | SegmentType::Gone => false,
        }
    }
}

/// Reads bitmap words. Keeps a copy of the current bitmap block.
#[derive(Default)]
pub(super) struct Bits {
    block: Option<(u64, Box<Words>)>,
}

impl Bits {
    /// Returns the word that contains bit `rel`.
    pub(super) fn word(&mut self, tx: &mut Tx<'_>, g: &Group, rel: u64) -> Step<u64> {
        let n = rel / BITS_PER_BITMAP;
        if self.block.as_ref().is_none_or(|(have, _)| *have != n) {
            self.block = Some((n, g.words(tx, n)?));
        }
        let word = ((rel % BITS_PER_BITMAP) / 64) as usize;
        Ok(self.block.as_ref().map_or(u64::MAX, |(_, words)| words[word]))
    }
}

/// Returns how many blocks from `rel` on are free for data, at most `want`.
pub(super) fn run_at(tx: &mut Tx<'_>, g: &Group, view: &DataView, rel: u64, want: u64) -> Step<u64> {
    let end = rel.saturating_add(want).min(g.h.blocks);
    let mut at = rel;
    let mut bits = Bits::default();
    while at < end && view.usable(at / SEGMENT_BLOCKS) {
        let off = at % 64;
        let rest = bits.word(tx, g, at)? >> off;
        let n = if rest == 0 { 64 - off } else { u64::from(rest.trailing_zeros()) };
        at += n;
        if n < 64 - off {
            break;
        }
    }
    let at = at.min(end);
    Ok(next_pending_free(tx, g.start + rel, g.start + at).map_or(at, |(pending, _)| pending.saturating_sub(g.start).max(rel)) - rel)
}

/// Searches a free data run of `want` blocks, first from `from` on, then before it. Returns first block and length; if
/// there is no such run, the longest one. Length 0: none.
pub(super) fn find_data(tx: &mut Tx<'_>, g: &Group, view: &DataView, from: u64, want: u64) -> Step<FreeRun> {
    let mut f = Finder { want: want.max(1), run: None, best: FreeRun::default() };
    let from = if from < g.h.blocks { from } else { 0 };
    if !scan(tx, g, view, &mut f, (from, g.h.blocks))? {
        scan(tx, g, view, &mut f, (0, from))?;
    }
    Ok(f.best)
}

/// The first free run of `len` blocks from `from` on.
pub(super) fn find_first(tx: &mut Tx<'_>, g: &Group, view: &DataView, from: u64, len: u64) -> Step<Option<u64>> {
    let mut finder = Finder { want: len, run: None, best: FreeRun { start: 0, len: len - 1 } };
    let is_found = scan(tx, g, view, &mut finder, (from, g.h.blocks))?;
    Ok(is_found.then_some(finder.best.start))
}

/// The first block of a whole, empty segment for data: the next one from `from` on, or else one before it.
pub(super) fn find_empty_segment(tx: &mut Tx<'_>, g: &Group, from: u64) -> Step<Option<u64>> {
    let view = DataView::new(tx, g, Scope::Unreserved)?;
    let count = g.h.blocks / SEGMENT_BLOCKS;
    let first = from.div_ceil(SEGMENT_BLOCKS).min(count);
    let is_empty = |n: &u64| {
        let (from, to) = g.segment_range(*n);
        let is_free = ag::segment(&view.types.0, *n) == SegmentType::Free && view.usable(*n);
        is_free && next_pending_free(tx, g.start + from, g.start + to).is_none()
    };
    Ok((first..count).chain(0..first).find(is_empty).map(|n| n * SEGMENT_BLOCKS))
}

/// Passes the free blocks of `[from, to)` to the finder. Returns `true` when the search is complete.
fn scan(tx: &mut Tx<'_>, g: &Group, view: &DataView, f: &mut Finder, (from, to): (u64, u64)) -> Step<bool> {
    let mut at = from;
    let mut bits = Bits::default();
    while at < to {
        let segment = at / SEGMENT_BLOCKS;
        let end = ((segment + 1) * SEGMENT_BLOCKS).min(to);
        if !view.usable(segment) {
            if f.close(tx, g.start) {
                return Ok(true);
            }
            at = end;
            continue;
        }
        while at < end {
            let word = bits.word(tx, g, at)?;
            let stop = ((at / 64 + 1) * 64).min(end);
            if feed(tx, g.start, f, word, (at, stop)) {
                return Ok(true);
            }
            at = stop;
        }
    }
    Ok(f.close(tx, g.start))
}

/// Passes the free blocks of one bitmap word in `[at, stop)` to the finder.
fn feed(tx: &Tx<'_>, start: u64, f: &mut Finder, word: u64, (mut at, stop): (u64, u64)) -> bool {
    while at < stop {
        let rest = word >> (at % 64);
        let free = if rest == 0 { stop - at } else { u64::from(rest.trailing_zeros()).min(stop - at) };
        if free > 0 {
            if f.extend(tx, start, at, free) {
                return true;
            }
            at += free;
        } else {
            if f.close(tx, start) {
                return true;
            }
            at += u64::from(rest.trailing_ones()).min(stop - at);
        }
    }
    false
}

/// Searches a free block in the metadata segments: first in the segment of `near`, from `near` on, then in all, beginning with that of
/// `last`, the block that was found before. A group has thousands of segments, and most of them are full of data.
fn find_meta(tx: &mut Tx<'_>, g: &Group, near: u64, last: u64) -> Step<Option<u64>> {
    if g.h.free_meta == 0 {
        return Ok(None);
    }
    let types = g.types(tx)?;
    let segments = g.segments();
    let mut bits = Bits::default();
    let [near_segment, last_segment] = [near, last].map(|at| if at < g.h.blocks { at / SEGMENT_BLOCKS } else { 0 });
    let all = (0..segments).map(|step| ((last_segment + step) % segments, 0));
    for (n, from) in std::iter::once((near_segment, near / 64 * 64)).chain(all) {
        if ag::segment(&types.0, n) != SegmentType::Meta {
            continue;
        }
        let (mut at, end) = g.segment_range(n);
        at = at.max(from);
        while at < end {
            let mut free = !bits.word(tx, g, at)?;
            while free != 0 {
                let rel = at + u64::from(free.trailing_zeros());
                if rel < end && next_pending_free(tx, g.start + rel, g.start + rel + 1).is_none() {
                    return Ok(Some(rel));
                }
                free &= free - 1;
            }
            at += 64;
        }
    }
    Ok(None)
}

/// The last free segment whose blocks are all usable.
pub(super) fn find_free_segment(tx: &mut Tx<'_>, g: &Group) -> Step<Option<u64>> {
    let types = g.types(tx)?;
    for n in (0..g.segments()).rev() {
        let (from, to) = g.segment_range(n);
        if ag::segment(&types.0, n) != SegmentType::Free || next_pending_free(tx, g.start + from, g.start + to).is_some() {
            continue;
        }
        if !g.is_empty(tx, n)? {
            return Err(corrupt(g.start, "free segment with blocks in use", n));
        }
        return Ok(Some(n));
    }
    Ok(None)
}

/// Finds a free metadata block. If there is none, turns a free segment into a metadata segment.
pub(super) fn meta_in(tx: &mut Tx<'_>, g: &mut Group, near: u64, last: u64) -> Step<Option<u64>> {
    match find_meta(tx, g, near, last)? {
        None => new_meta_segment(tx, g),
        found => Ok(found),
    }
}

/// Finds `n` adjacent free metadata blocks. If there are none, turns a free segment into a metadata segment.
pub(super) fn meta_run_in(tx: &mut Tx<'_>, g: &mut Group, n: u64) -> Step<Option<u64>> {
    let types = g.types(tx)?;
    let mut bits = Bits::default();
    for segment in (0..g.segments()).filter(|s| ag::segment(&types.0, *s) == SegmentType::Meta) {
        let (from, to) = g.segment_range(segment);
        let mut run = 0;
        for rel in from..to {
            let is_used = bits.word(tx, g, rel)? >> (rel % 64) & 1 != 0;
            run = if is_used || next_pending_free(tx, g.start + rel, g.start + rel + 1).is_some() { 0 } else { run + 1 };
            if run == n {
                return Ok(Some(rel + 1 - n));
            }
        }
    }
    new_meta_segment(tx, g)
}

/// Turns a free segment into a metadata segment, and returns its first block. `None`: there is none, or the LUN has no space for it.
fn new_meta_segment(tx: &mut Tx<'_>, g: &mut Group) -> Step<Option<u64>> {
    let Some(n) = find_free_segment(tx, g)? else { return Ok(None) };
    let (from, to) = g.segment_range(n);
    if !tx.meta.zeroed.contains_key(&(g.start + from)) {
        if tx.meta.is_lun_full {
            return Ok(None);
        }
        return Err(Stop::Zero { start: g.start + from, len: to - from });
    }
    g.make_meta(tx, n)?;
    Ok(Some(from))
}
