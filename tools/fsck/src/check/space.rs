//! Compares the blocks that the groups mark as in use (headers, bitmaps, counters) with the blocks that the check reaches from inodes.
//!
//! Invariants: a finding is reported if a claimed block is outside of the groups, lies in a segment of another type, is marked free, or
//! already has an owner. The counters of a group are checked last: a counter that matches the reached blocks is right, and then the bitmap
//! is wrong.

use super::bits::{Bitmap, Overlap};
use super::read::Fetched;
use super::space_state::{FreeCounts, Group, MAX_CLAIM_FACTOR};
use super::{Check, Code, Place, Result};
use luna_format::ag::{AG_BITMAP_UNINIT, AgHeader, BITS_PER_BITMAP, SEGMENT_BLOCKS, SEGMENTS_AT, SegmentType};
use luna_format::{BLOCK_BYTES, BlockNo, HEADER_BYTES, Kind};

/// Number of group headers or bitmap blocks to read per batch.
const BATCH: usize = 512;
/// Number of unowned metadata blocks to read per batch.
const UNOWNED_BATCH: usize = 256;

/// Reads the headers and bitmaps of all groups, and checks everything that does not depend on the owners of blocks.
pub(super) fn read_groups(c: &mut Check<'_>) -> Result<()> {
    let count = c.space.groups.len();
    for from in (0..count).step_by(BATCH) {
        c.progress("groups", from as u64, count as u64);
        let numbers = from..count.min(from + BATCH);
        let wanted: Vec<BlockNo> = numbers.clone().map(|n| c.space.groups[n].start).collect();
        let headers = c.reader.read_blocks(&wanted)?;
        let mut maps = Vec::new();
        for (n, fetched) in numbers.zip(headers) {
            let mut g = std::mem::replace(&mut c.space.groups[n], Group::new(&c.sb, n as u64));
            if check_header(c, n as u64, &mut g, &fetched) {
                maps.extend((1..g.reserved).map(|m| (n, m)));
            }
            g.reached.set(0, g.reserved);
            c.summary.blocks += g.blocks;
            for from in (0..g.blocks).step_by(SEGMENT_BLOCKS as usize) {
                if g.segment_of(from) == Some(SegmentType::Gone) && c.sb.has_map() {
                    let to = (from + SEGMENT_BLOCKS).min(g.blocks);
                    g.reached.set(from, to);
                    c.summary.blocks -= to - from;
                }
            }
            c.space.groups[n] = g;
        }
        for batch in maps.chunks(BATCH) {
            read_bitmaps(c, batch)?;
        }
    }
    for n in 0..count {
        check_bitmap(c, n);
    }
    Ok(())
}

/// Whether `luna grow` was interrupted before it extended this group from `old` to `blocks` blocks. It was the last one, and the next `luna
/// grow` or a repair extends it. The group's reserved blocks are the first `reserved`.
pub(crate) fn is_not_extended_yet(old: u64, blocks: u64, reserved: u64) -> bool {
    old < blocks && old > reserved && old.is_multiple_of(SEGMENT_BLOCKS)
}

/// Checks the header of a group. Returns whether its bitmap blocks must be read.
fn check_header(c: &mut Check<'_>, n: u64, g: &mut Group, fetched: &Fetched) -> bool {
    let Some((b, _)) = c.open_block(fetched, Kind::AgHeader, g.start, n, Place::group(n)) else { return false };
    let Some(h) = b.view::<AgHeader>(HEADER_BYTES).copied() else { return false };
    let bitmaps = g.reserved - 1;
    if is_not_extended_yet(h.blocks, g.blocks, g.reserved) {
        g.blocks = h.blocks;
    }
    if h.index != n || h.blocks != g.blocks || u64::from(h.bitmaps) != bitmaps || h.flags & !AG_BITMAP_UNINIT != 0 {
        let text = format!(
            "expected group {n} of {} blocks with {bitmaps} bitmaps, found group {} of {} blocks with {} bitmaps, flags {:#x}",
            g.blocks, h.index, h.blocks, h.bitmaps, h.flags
        );
        c.add_finding(Code::G01, Place::group(n), text);
        if h.flags & !AG_BITMAP_UNINIT != 0 {
            c.incomplete = true;
            return false;
        }
    }
    g.counted = Some(FreeCounts { total: h.free, metadata: h.free_meta });
    g.types = b.0[SEGMENTS_AT..SEGMENTS_AT + g.segments().div_ceil(4) as usize].to_vec();
    segment_types(c, n, g);
    if h.flags & AG_BITMAP_UNINIT == 0 {
        g.used = Some(Bitmap::default());
        g.known = true;
        return true;
    }
    let mut used = Bitmap::default();
    used.set(0, g.reserved);
    used.set(g.blocks, bitmaps * BITS_PER_BITMAP);
    if n == 0 {
        let orphans = c.sb.orphan_ino - g.start;
        used.set(c.sb.root_ino - g.start, c.sb.root_ino - g.start + 1);
        used.set(orphans, orphans + u64::from(c.sb.slots));
    }
    g.used = Some(used);
    g.known = true;
    false
}

fn segment_types(c: &mut Check<'_>, n: u64, g: &Group) {
    for s in 0..g.segments() {
        if g.segment_of(s * SEGMENT_BLOCKS) == Some(SegmentType::Gone) && !c.sb.has_map() {
            c.add_finding(Code::G09, Place::group(n), format!("expected type 0, 1 or 2 of segment {s}, found 3"));
        }
    }
    if g.segment_of(0) != Some(SegmentType::Meta) {
        c.add_finding(Code::G04, Place::group(n), format!("expected segment 0 to be Meta, found {:?}", g.segment_of(0)));
    }
}

fn read_bitmaps(c: &mut Check<'_>, batch: &[(usize, u64)]) -> Result<()> {
    let wanted: Vec<BlockNo> = batch.iter().map(|(n, m)| c.space.groups[*n].start + m).collect();
    for ((n, m), fetched) in batch.iter().zip(c.reader.read_blocks(&wanted)?) {
        let block = c.space.groups[*n].start + m;
        let opened = c.open_block(&fetched, Kind::AgBitmap, block, *n as u64, Place::group(*n as u64));
        let g = &mut c.space.groups[*n];
        let Some((b, _)) = opened else {
            g.known = false;
            continue;
        };
        if let Some(used) = &mut g.used {
            used.load((m - 1) * BITS_PER_BITMAP, &b.0[HEADER_BYTES..]);
        }
    }
    Ok(())
}

/// Checks the bitmap of a group as far as possible without the owners of blocks.
fn check_bitmap(c: &mut Check<'_>, n: usize) {
    let g = &c.space.groups[n];
    let (Some(used), true) = (g.used.as_ref(), g.known) else { return };
    let blocks = g.blocks;
    let reserved = g.reserved;
    let place = Place::group(n as u64);
    let mut out: Vec<(Code, String)> = Vec::new();
    if let Some(rel) = used.find(0, reserved, false) {
        out.push((Code::G05, format!("expected the first {reserved} bits set, found bit {rel} clear")));
    }
    if let Some(rel) = used.find(blocks, (reserved - 1) * BITS_PER_BITMAP, false) {
        out.push((Code::G06, format!("expected all bits from {blocks} on set, found bit {rel} clear")));
    }
    for s in 0..g.segments() {
        let from = s * SEGMENT_BLOCKS;
        let to = ((s + 1) * SEGMENT_BLOCKS).min(blocks);
        let set = used.count(from, to);
        match g.segment_of(from) {
            Some(SegmentType::Free) if set > 0 => {
                out.push((Code::G07, format!("expected no block of free segment {s} in use, found {set}")));
            }
            Some(SegmentType::Gone) if set < to - from && c.sb.has_map() => {
                out.push((Code::G07, format!("expected all blocks of segment {s}, which is not mapped to a LUN, in use, found {set}")));
            }
            Some(SegmentType::Data) if set == 0 => {
                out.push((Code::G08, format!("expected data segment {s} to be free or in use, found it empty")));
            }
            _ => {}
        }
    }
    c.space.expected += used.count(0, blocks);
    for (code, text) in out {
        c.add_finding(code, place.clone(), text);
    }
}

impl Check<'_> {
    /// Records an owner for `[start, start + len)`. Returns false if a block already has one. Also checks that the blocks are marked in use
    /// and lie in segments of type `kind`. The range must lie inside the groups.
    pub(super) fn claim(&mut self, start: BlockNo, len: u64, kind: SegmentType, place: &dyn Fn(&Self) -> Place) -> bool {
        if kind == SegmentType::Data {
            self.space.extent_blocks = self.space.extent_blocks.saturating_add(len);
        }
        if kind == SegmentType::Data && self.space.extent_blocks > self.sb.total_blocks.saturating_mul(MAX_CLAIM_FACTOR) {
            let text =
                format!("{len} blocks from {start} are not examined: files have {MAX_CLAIM_FACTOR} times as many blocks as there are");
            self.add_finding(Code::U01, place(self).at_block(start), text);
            return false;
        }
        let mut at = start;
        let mut is_only_owner = true;
        while at < start + len {
            let Some(n) = self.sb.ag_of(at) else { return false };
            let g = &self.space.groups[n as usize];
            let end = (start + len).min(g.start + g.blocks);
            if end <= at {
                let text = format!("expected blocks of group {n}, found block {at} beyond its end");
                self.add_finding(Code::U02, place(self).at_block(at), text);
                return false;
            }
            is_only_owner &= self.claim_in_group(n as usize, at, end, kind, place);
            at = end;
        }
        is_only_owner
    }

    fn claim_in_group(&mut self, n: usize, from: BlockNo, to: BlockNo, kind: SegmentType, place: &dyn Fn(&Self) -> Place) -> bool {
        let g = &mut self.space.groups[n];
        let start = g.start;
        let rel_from = from - g.start;
        let rel_to = to - g.start;
        let Overlap { count: multiply_claimed, first } = g.reached.set(rel_from, rel_to);
        let g = &self.space.groups[n];
        let free = g.used.as_ref().filter(|_| g.known && multiply_claimed == 0);
        let clear = free.map_or(0, |used| rel_to - rel_from - used.count(rel_from, rel_to));
        let segments = rel_from / SEGMENT_BLOCKS..=(rel_to - 1) / SEGMENT_BLOCKS;
        let wrong = segments.clone().find_map(|s| g.segment_of(s * SEGMENT_BLOCKS).filter(|t| *t != kind).map(|t| (s, t)));
        self.space.claimed += to - from - multiply_claimed;
        let len = to - from;
        if let Some(rel) = first {
            let text = format!(
                "expected {len} blocks from {from} to have no other owner, found {multiply_claimed} that have, the first {}",
                start + rel
            );
            let place = place(self).at_block(start + rel);
            self.add_finding(Code::U01, place, text);
        }
        if clear > 0 {
            let text = format!("expected {len} blocks from {from} marked in use in group {n}, found {clear} marked free");
            let place = place(self).at_block(from);
            self.add_finding(Code::U02, place, text);
        }
        if let Some((s, t)) = wrong {
            let code = if kind == SegmentType::Meta { Code::U05 } else { Code::U06 };
            let text = format!("expected segment {s} of group {n} to be {kind:?}, found {t:?}");
            let place = place(self).at_block(from);
            self.add_finding(code, place, text);
        }
        multiply_claimed == 0
    }
}

/// Compares the bitmaps with the reached blocks, and the counters with both.
pub(super) fn compare_with_owners(c: &mut Check<'_>) -> Result<()> {
    let mut unchecked = 0;
    let count = c.space.groups.len();
    for n in 0..count {
        c.progress("free space", n as u64, count as u64);
        check_counters(c, n);
        let mut at = 0;
        while let Some((from, to)) = c.space.groups[n].unreached(at).filter(|_| c.space.groups[n].known) {
            at = to;
            if c.incomplete {
                unchecked += to - from;
            } else {
                report_leak(c, n, from, to)?;
            }
        }
    }
    if unchecked > 0 {
        let text = format!("{unchecked} blocks in use were not reached; they may belong to unreadable metadata");
        c.add_finding(Code::U08, Place::default(), text);
    }
    c.summary.reached = c.space.claimed;
    Ok(())
}

fn check_counters(c: &mut Check<'_>, n: usize) {
    let g = &c.space.groups[n];
    let (Some(counted), Some(used), true) = (g.counted, g.used.as_ref(), g.known) else { return };
    let free = |bitmap: &Bitmap| {
        let all = g.blocks - bitmap.count(0, g.blocks);
        let segment = |s: u64| (s * SEGMENT_BLOCKS, ((s + 1) * SEGMENT_BLOCKS).min(g.blocks));
        let metas = (0..g.segments()).map(segment).filter(|(from, _)| g.segment_of(*from) == Some(SegmentType::Meta));
        FreeCounts { total: all, metadata: metas.map(|(from, to)| to - from - bitmap.count(from, to)).sum() }
    };
    let by_bits = free(used);
    let by_walk = (!c.incomplete).then(|| free(&g.reached));
    let is_consistent = |pick: fn(FreeCounts) -> u64| pick(counted) == pick(by_bits) || by_walk.is_some_and(|w| pick(w) == pick(counted));
    let is_total_correct = is_consistent(|f| f.total);
    let is_metadata_correct = is_consistent(|f| f.metadata);
    if !is_total_correct {
        c.add_finding(Code::G02, Place::group(n as u64), format!("expected {} free blocks, found {}", by_bits.total, counted.total));
    }
    if !is_metadata_correct {
        c.add_finding(
            Code::G03,
            Place::group(n as u64),
            format!("expected {} free metadata blocks, found {}", by_bits.metadata, counted.metadata),
        );
    }
}

/// Reports a run of blocks that are marked in use but have no owner. Splits it where the segment type changes.
fn report_leak(c: &mut Check<'_>, n: usize, from: u64, to: u64) -> Result<()> {
    let mut at = from;
    while at < to {
        let g = &c.space.groups[n];
        let kind = g.segment_of(at);
        let mut end = at;
        while end < to && g.segment_of(end) == kind {
            end = ((end / SEGMENT_BLOCKS + 1) * SEGMENT_BLOCKS).min(to);
        }
        let first = g.start + at;
        let last = g.start + end;
        match kind {
            Some(SegmentType::Data) => {
                let place = Place { group: Some(n as u64), block: Some(first), ..Place::default() };
                c.add_finding(Code::U03, place, format!("expected an owner of blocks {first} to {}, found none", last - 1));
            }
            Some(SegmentType::Meta) => report_metadata_leak(c, n, first, last)?,
            // This was already reported as G07.
            _ => {}
        }
        at = end;
    }
    Ok(())
}

fn report_metadata_leak(c: &mut Check<'_>, n: usize, first: BlockNo, last: BlockNo) -> Result<()> {
    let all: Vec<BlockNo> = (first..last).collect();
    for batch in all.chunks(UNOWNED_BATCH) {
        for (block, fetched) in batch.iter().zip(c.reader.read_blocks(batch)?) {
            let place = Place { group: Some(n as u64), block: Some(*block), ..Place::default() };
            c.add_finding(Code::U04, place, format!("expected an owner, found none; it holds {}", describe_content(c, *block, &fetched)));
        }
    }
    Ok(())
}

/// Describes the content of a block without an owner.
fn describe_content(c: &Check<'_>, block: BlockNo, fetched: &Fetched) -> String {
    let Ok(b) = fetched else { return "unreadable data".into() };
    match luna_format::peek(b, &c.id, block) {
        Ok(h) => {
            let kind = Kind::from_u16(h.kind).map_or_else(|| format!("kind {}", h.kind), |k| format!("{k:?}"));
            format!("a block of kind {kind} owned by {}", h.owner)
        }
        Err(_) if b.0 == [0; BLOCK_BYTES] => "zeroes".into(),
        Err(_) => "no metadata block".into(),
    }
}
