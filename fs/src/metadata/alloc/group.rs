//! One allocation group in a transaction: its header and bitmaps, and how blocks are allocated and freed in them.
//!
//! Invariants:
//! - In every transaction, `free` is the number of clear bits, and `free_meta` the number of clear bits in metadata
//!   segments.
//! - A bit is set only if it was clear, and cleared only if it was set. Otherwise the volume is damaged; the operation
//!   fails and repairs nothing.
//! - Segment types change only in these ways: Free to Data, Free to Meta, Data to Free when the segment becomes empty, and Free to Gone and
//!   back when a LUN is removed or added.
//!
//! The choice of blocks is in `search.rs`, the choice of groups in `mod.rs`.

use crate::error::{Fetch, FsError, Step, Stop};
use crate::metadata::cache::MetadataCache;
use crate::metadata::lock_names;
use crate::metadata::reserve;
use crate::metadata::transaction::Tx;
use luna_dlm::Mode;
use luna_format::ag::{self, AG_BITMAP_UNINIT, AgHeader, BITS_PER_BITMAP, SEGMENT_BLOCKS, SEGMENTS_AT, SegmentType};
use luna_format::superblock::Superblock;
use luna_format::{Block, BlockNo, CheckError, HEADER_BYTES, Kind};
use std::ops::Range;

/// Number of 64-bit words in a bitmap block.
pub(super) const WORDS: usize = (BITS_PER_BITMAP / 64) as usize;
pub(super) type Words = [u64; WORDS];

/// A group that the operation holds in EX, with a copy of its header. Block numbers inside the group are relative to
/// its start.
pub(super) struct Group {
    /// Number of the group.
    pub(super) ag: u64,
    /// First block of the group on the volume.
    pub(super) start: BlockNo,
    /// Copy of the header fields.
    pub(super) h: AgHeader,
}

/// The request that reads the header of a group.
pub(super) fn header_fetch(sb: &Superblock, ag: u64) -> Fetch {
    Fetch { block: sb.ag_region(ag).0, kind: Kind::AgHeader, owner: ag, lock: lock_names::group(ag) }
}

/// The group header and the bitmap that change when this block is freed.
pub(crate) fn reads_to_free(sb: &Superblock, block: BlockNo) -> Option<[Fetch; 2]> {
    let header = header_fetch(sb, sb.ag_of(block)?);
    Some([header, Fetch { block: header.block + 1 + (block - header.block) / BITS_PER_BITMAP, kind: Kind::AgBitmap, ..header }])
}

/// The error for a damaged group.
pub(super) fn corrupt(block: BlockNo, what: &'static str, found: u64) -> Stop {
    FsError::Corrupt(CheckError::Field { block, what, found }).into()
}

/// Checks the limits of all fields in a group header, and returns the header.
pub(crate) fn check_header(sb: &Superblock, ag: u64, b: &Block) -> Result<AgHeader, CheckError> {
    let (start, blocks) = sb.ag_region(ag);
    let bad = |what, found| Err(CheckError::Field { block: start, what, found });
    let Some(h) = b.view::<AgHeader>(HEADER_BYTES).copied() else { return bad("group header", 0) };
    let bitmaps = sb.bitmaps();
    // This may be the former last group, which has not received its new blocks since the volume grew.
    let is_short = h.blocks < blocks && h.blocks.is_multiple_of(SEGMENT_BLOCKS);
    if h.index != ag || !(h.blocks == blocks || is_short) || u64::from(h.bitmaps) != bitmaps || 1 + bitmaps > h.blocks {
        return bad("shape of a group", h.blocks);
    }
    let blocks = h.blocks;
    if h.flags & !AG_BITMAP_UNINIT != 0 {
        return bad("flags of a group", u64::from(h.flags));
    }
    if h.free > blocks - 1 - bitmaps || h.free_meta > h.free {
        return bad("free blocks of a group", h.free);
    }
    if h.version_floor > luna_format::COUNT_MAX {
        return bad("version floor of a group", h.version_floor);
    }
    Ok(h)
}

/// Whether the group header is cached. Then this host holds the lock, and the counts are exact.
pub(crate) fn is_cached(meta: &mut MetadataCache, sb: &Superblock, ag: u64) -> bool {
    meta.get(sb.ag_region(ag).0).is_some_and(|c| c.kind == Kind::AgHeader && check_header(sb, ag, &c.image).is_ok())
}

/// The first range of free but unusable blocks that overlaps `[from, to)`. Includes blocks that this transaction has
/// freed.
pub(super) fn next_pending_free(tx: &Tx<'_>, from: BlockNo, to: BlockNo) -> Option<(BlockNo, BlockNo)> {
    let before = tx.meta.pending_free.range(..=from).next_back().map(|(s, b)| (*s, s + b.len)).filter(|(_, end)| *end > from);
    let committed = before.or_else(|| tx.meta.pending_free.range(from..to).next().map(|(s, b)| (*s, s + b.len)));
    let own = tx.freed.iter().map(|(s, len, _)| (*s, s + len)).filter(|(s, end)| *s < to && *end > from).min();
    committed.into_iter().chain(own).min()
}

/// Changes the type of segment `n` in a copy of the header block.
fn change_type(types: &mut Block, n: u64, new: SegmentType) {
    let old = ag::segment(&types.0, n);
    let is_allowed = matches!((old, new), (SegmentType::Free, _) | (SegmentType::Data | SegmentType::Gone, SegmentType::Free));
    debug_assert!(is_allowed, "segment {n} must not change from {old:?} to {new:?}");
    ag::set_segment(&mut types.0, n, new);
}

/// Mask of the bits `[from, to)` in the word that starts at bit `base`.
fn mask(base: u64, from: u64, to: u64) -> u64 {
    let low = from.saturating_sub(base).min(64) as u32;
    let high = to.saturating_sub(base).min(64) as u32;
    let below = |n: u32| if n >= 64 { u64::MAX } else { (1 << n) - 1 };
    below(high) & !below(low)
}

/// Sets or clears the bits `[from, to)`. Returns `false`, and changes nothing, if one of them already has the new
/// value.
fn change_bits(words: &mut Words, from: u64, to: u64, set: bool) -> bool {
    let span = (from / 64) as usize..to.div_ceil(64) as usize;
    let fits = span.clone().all(|w| {
        let m = mask(w as u64 * 64, from, to);
        words[w] & m == if set { 0 } else { m }
    });
    if fits {
        for w in span {
            let m = mask(w as u64 * 64, from, to);
            words[w] = if set { words[w] | m } else { words[w] & !m };
        }
    }
    fits
}

impl Group {
    /// Loads the header of a group. Needs EX.
    pub(super) fn load(tx: &mut Tx<'_>, ag: u64) -> Step<Self> {
        tx.need(lock_names::group(ag), Mode::Ex)?;
        // An earlier search of this run may have given up the group.
        tx.unneeded.retain(|name| *name != lock_names::group(ag));
        let sb = tx.sb;
        let f = header_fetch(sb, ag);
        let h = check_header(sb, ag, tx.read(f)?)?;
        Ok(Self { ag, start: f.block, h })
    }

    /// Adds the missing blocks to a group that was the last one before the volume grew.
    pub(super) fn extend(&mut self, tx: &mut Tx<'_>) -> Step<()> {
        let (_, blocks) = tx.sb.ag_region(self.ag);
        let more = blocks - self.h.blocks;
        if more == 0 {
            return Ok(());
        }
        if self.h.flags & AG_BITMAP_UNINIT == 0 {
            self.mark(tx, self.h.blocks, more, false)?;
        }
        self.h.blocks = blocks;
        self.h.free += more;
        self.save(tx)
    }

    /// Number of segments. The last one may be shorter.
    pub(super) fn segments(&self) -> u64 {
        self.h.blocks.div_ceil(SEGMENT_BLOCKS)
    }

    /// First block of segment `n`, and its end (exclusive).
    pub(super) fn segment_range(&self, n: u64) -> (u64, u64) {
        (n * SEGMENT_BLOCKS, ((n + 1) * SEGMENT_BLOCKS).min(self.h.blocks))
    }

    /// Returns a copy of the header block, which contains the segment types.
    pub(super) fn types(&self, tx: &mut Tx<'_>) -> Step<Box<Block>> {
        Ok(Box::new(tx.read(header_fetch(tx.sb, self.ag))?.clone()))
    }

    fn bitmap_fetch(&self, n: u64) -> Fetch {
        Fetch { block: self.start + 1 + n, kind: Kind::AgBitmap, owner: self.ag, lock: lock_names::group(self.ag) }
    }

    /// Returns a copy of bitmap block `n`.
    pub(super) fn words(&self, tx: &mut Tx<'_>, n: u64) -> Step<Box<Words>> {
        let f = self.bitmap_fetch(n);
        let words = tx.read(f)?.view::<Words>(HEADER_BYTES).ok_or_else(|| corrupt(f.block, "bitmap", n))?;
        Ok(Box::new(*words))
    }

    /// Whether the group was never used, and must be provisioned on the LUN first.
    fn needs_provisioning(&self, tx: &Tx<'_>) -> bool {
        let is_unused = self.h.flags & AG_BITMAP_UNINIT != 0 && self.ag > 0;
        is_unused && tx.meta.provisions_groups && !tx.meta.zeroed.contains_key(&(self.start + 1))
    }

    /// Whether metadata could use this many of the group's free blocks.
    pub(super) fn has_meta_room(&self, tx: &mut Tx<'_>, blocks: u64) -> Step<bool> {
        if self.h.free_meta >= blocks {
            return Ok(true);
        }
        let types = self.types(tx)?;
        let empty_segments = reserve::count_empty(&types, &self.h);
        Ok(reserve::meta_room(self.h.free, self.h.free_meta, empty_segments) >= blocks)
    }

    /// Whether the group cannot be used because the LUN is full.
    pub(super) fn is_blocked_by_full_lun(&self, tx: &Tx<'_>) -> bool {
        tx.meta.is_lun_full && self.needs_provisioning(tx)
    }

    /// Creates the bitmaps of a group that was never used.
    pub(super) fn init_bitmaps(&mut self, tx: &mut Tx<'_>) -> Step<()> {
        if self.h.flags & AG_BITMAP_UNINIT == 0 {
            return Ok(());
        }
        if self.needs_provisioning(tx) {
            // This covers the bitmaps and the rest of the first segment, which holds metadata.
            return Err(Stop::Zero { start: self.start + 1, len: self.h.blocks.min(SEGMENT_BLOCKS) - 1 });
        }
        let own = 1 + u64::from(self.h.bitmaps);
        let mut used = vec![(0, own), (self.h.blocks, u64::from(self.h.bitmaps) * BITS_PER_BITMAP)];
        if self.ag == 0 {
            let orphans = tx.sb.orphan_ino - self.start;
            used.push((tx.sb.root_ino - self.start, tx.sb.root_ino - self.start + 1));
            used.push((orphans, orphans + u64::from(tx.sb.slots)));
        }
        for n in 0..u64::from(self.h.bitmaps) {
            let first = n * BITS_PER_BITMAP;
            let f = self.bitmap_fetch(n);
            let block = tx.create(f, self.h.version_floor)?;
            let words = block.view_mut::<Words>(HEADER_BYTES).ok_or_else(|| corrupt(f.block, "bitmap", n))?;
            for (from, to) in &used {
                let from = from.max(&first) - first;
                let to = (*to).min(first + BITS_PER_BITMAP).saturating_sub(first);
                if from < to {
                    change_bits(words, from, to, true);
                }
            }
        }
        self.h.flags &= !AG_BITMAP_UNINIT;
        self.save(tx)
    }

    fn save(&self, tx: &mut Tx<'_>) -> Step<()> {
        assert!(self.h.free_meta <= self.h.free && self.h.free <= self.h.blocks, "counters of group {} are inconsistent", self.ag);
        let block = tx.change(header_fetch(tx.sb, self.ag))?;
        let h = block.view_mut::<AgHeader>(HEADER_BYTES).ok_or_else(|| corrupt(self.start, "group header", 0))?;
        *h = self.h;
        Ok(())
    }

    pub(super) fn segment(&self, tx: &mut Tx<'_>, n: u64) -> Step<SegmentType> {
        Ok(ag::segment(&tx.read(header_fetch(tx.sb, self.ag))?.0, n))
    }

    /// Writes changed segment types into the header. `types` is a changed copy of the header block.
    fn save_types(&self, tx: &mut Tx<'_>, types: &Block) -> Step<()> {
        tx.change(header_fetch(tx.sb, self.ag))?.0[SEGMENTS_AT..].copy_from_slice(&types.0[SEGMENTS_AT..]);
        Ok(())
    }

    fn mark(&mut self, tx: &mut Tx<'_>, rel: u64, len: u64, set: bool) -> Step<()> {
        self.init_bitmaps(tx)?;
        let mut at = rel;
        while at < rel + len {
            let n = at / BITS_PER_BITMAP;
            let end = (rel + len).min((n + 1) * BITS_PER_BITMAP);
            let f = self.bitmap_fetch(n);
            let words = tx.change(f)?.view_mut::<Words>(HEADER_BYTES).ok_or_else(|| corrupt(f.block, "bitmap", n))?;
            let first = n * BITS_PER_BITMAP;
            if !change_bits(words, at - first, end - first, set) {
                let what = if set { "allocation of blocks already in use, first" } else { "double free of blocks, first" };
                return Err(corrupt(f.block, what, self.start + at));
            }
            at = end;
        }
        Ok(())
    }

    /// Whether none of these blocks was freed by a transaction that a crash could still undo.
    fn is_usable(&self, tx: &Tx<'_>, blocks: Range<u64>) -> bool {
        next_pending_free(tx, self.start + blocks.start, self.start + blocks.end).is_none()
    }

    /// Allocates `[rel, rel + len)` for data. The segments must be Free or Data.
    pub(super) fn allocate_data(&mut self, tx: &mut Tx<'_>, rel: u64, len: u64) -> Step<()> {
        debug_assert!(self.is_usable(tx, rel..rel + len), "freed blocks are reused before their transaction is durable (R9)");
        self.mark(tx, rel, len, true)?;
        let mut types = self.types(tx)?;
        for n in rel / SEGMENT_BLOCKS..=(rel + len - 1) / SEGMENT_BLOCKS {
            match ag::segment(&types.0, n) {
                SegmentType::Data => {}
                SegmentType::Free => {
                    change_type(&mut types, n, SegmentType::Data);
                    tx.note_segment_typed(self.start + n * SEGMENT_BLOCKS);
                }
                SegmentType::Meta | SegmentType::Gone => return Err(corrupt(self.start, "segment of another type allocated for data", n)),
            }
        }
        self.save_types(tx, &types)?;
        let free = self.h.free.checked_sub(len).filter(|f| *f >= self.h.free_meta);
        self.h.free = free.ok_or_else(|| corrupt(self.start, "free blocks of a group", self.h.free))?;
        self.save(tx)
    }

    /// Frees `[rel, rel + len)` in Data segments. Segments that become empty become Free; returns their blocks on the volume.
    pub(super) fn free_data(&mut self, tx: &mut Tx<'_>, rel: u64, len: u64) -> Step<Option<Range<BlockNo>>> {
        let first = rel / SEGMENT_BLOCKS;
        let last = (rel + len - 1) / SEGMENT_BLOCKS;
        let mut types = self.types(tx)?;
        if let Some(n) = (first..=last).find(|n| ag::segment(&types.0, *n) != SegmentType::Data) {
            return Err(corrupt(self.start, "data freed in a segment that holds none", n));
        }
        self.mark(tx, rel, len, false)?;
        let mut emptied: Option<Range<BlockNo>> = None;
        for n in first..=last {
            // Segments between the first and the last one were freed completely.
            if (n != first && n != last) || self.is_empty(tx, n)? {
                change_type(&mut types, n, SegmentType::Free);
                let (from, to) = self.segment_range(n);
                emptied = Some(emptied.map_or(self.start + from, |blocks| blocks.start)..self.start + to);
            }
        }
        self.save_types(tx, &types)?;
        self.h.free += len;
        self.check_free()?;
        self.save(tx)?;
        Ok(emptied)
    }

    /// Takes the Free segments `[first, end)` out of use, because they will no longer be mapped to a LUN. With `is_mapped`, makes them Free
    /// again. Returns `false`, and changes nothing, if one of them has another type or blocks that are not usable yet.
    pub(super) fn set_segments_mapped(&mut self, tx: &mut Tx<'_>, first: u64, end: u64, is_mapped: bool) -> Step<bool> {
        let (from, _) = self.segment_range(first);
        let (_, to) = self.segment_range(end - 1);
        let (was, is) = if is_mapped { (SegmentType::Gone, SegmentType::Free) } else { (SegmentType::Free, SegmentType::Gone) };
        let mut types = self.types(tx)?;
        let is_pending = next_pending_free(tx, self.start + from, self.start + to).is_some();
        if is_pending || to > self.h.blocks || (first..end).any(|n| ag::segment(&types.0, n) != was) {
            return Ok(false);
        }
        self.mark(tx, from, to - from, !is_mapped)?;
        for n in first..end {
            change_type(&mut types, n, is);
            tx.note_segment_typed(self.start + n * SEGMENT_BLOCKS);
        }
        self.save_types(tx, &types)?;
        self.h.free = if is_mapped { self.h.free + (to - from) } else { self.h.free - (to - from) };
        self.check_free()?;
        self.save(tx)?;
        Ok(true)
    }

    fn check_free(&self) -> Step<()> {
        let most = self.h.blocks - 1 - u64::from(self.h.bitmaps);
        if self.h.free > most { Err(corrupt(self.start, "free blocks of a group", self.h.free)) } else { Ok(()) }
    }

    /// Whether all blocks of segment `n` are free.
    pub(super) fn is_empty(&self, tx: &mut Tx<'_>, n: u64) -> Step<bool> {
        let (from, to) = self.segment_range(n);
        let f = self.bitmap_fetch(from / BITS_PER_BITMAP);
        let first = from / BITS_PER_BITMAP * BITS_PER_BITMAP;
        let words = tx.read(f)?.view::<Words>(HEADER_BYTES).ok_or_else(|| corrupt(f.block, "bitmap", n))?;
        let from = from - first;
        let to = to - first;
        Ok((from / 64..to.div_ceil(64)).all(|w| words[w as usize] & mask(w * 64, from, to) == 0))
    }

    /// Allocates one block in a Meta segment.
    pub(super) fn allocate_meta(&mut self, tx: &mut Tx<'_>, rel: u64) -> Step<()> {
        debug_assert!(self.is_usable(tx, rel..rel + 1), "a freed block is reused before its transaction is durable (R9)");
        debug_assert_eq!(self.segment(tx, rel / SEGMENT_BLOCKS)?, SegmentType::Meta, "metadata belongs in a metadata segment (R7)");
        self.mark(tx, rel, 1, true)?;
        let free = self.h.free.checked_sub(1);
        let meta = self.h.free_meta.checked_sub(1);
        self.h.free = free.ok_or_else(|| corrupt(self.start, "free blocks of a group", 0))?;
        self.h.free_meta = meta.ok_or_else(|| corrupt(self.start, "free metadata blocks of a group", 0))?;
        self.save(tx)
    }

    /// Frees one block in a Meta segment. `version` is its last version.
    pub(super) fn free_meta(&mut self, tx: &mut Tx<'_>, rel: u64, version: u64) -> Step<()> {
        if self.segment(tx, rel / SEGMENT_BLOCKS)? != SegmentType::Meta || rel <= u64::from(self.h.bitmaps) {
            return Err(corrupt(self.start, "metadata freed in a segment that holds none", rel));
        }
        self.mark(tx, rel, 1, false)?;
        self.h.free += 1;
        self.h.free_meta += 1;
        self.h.version_floor = self.h.version_floor.max(version);
        self.check_free()?;
        self.save(tx)
    }

    /// Turns segment `n` into a metadata segment. It must be Free, empty and zeroed.
    pub(super) fn make_meta(&mut self, tx: &mut Tx<'_>, n: u64) -> Step<()> {
        let (from, to) = self.segment_range(n);
        debug_assert!(tx.meta.zeroed.contains_key(&(self.start + from)), "replay could take the old data of segment {n} for metadata");
        debug_assert!(self.is_usable(tx, from..to), "a crash could give segment {n} back to a file");
        let mut types = self.types(tx)?;
        change_type(&mut types, n, SegmentType::Meta);
        self.save_types(tx, &types)?;
        tx.note_segment_typed(self.start + from);
        self.h.free_meta += to - from;
        if self.h.free_meta > self.h.free {
            return Err(corrupt(self.start, "free metadata blocks of a group", self.h.free_meta));
        }
        self.save(tx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn masks_select_the_right_bits() {
        for (from, to) in [(0, 1), (0, 64), (3, 64), (63, 65), (64, 128), (5, 200), (70, 71)] {
            for base in [0, 64, 128, 192] {
                let expected = (0..64).filter(|b| (from..to).contains(&(base + b))).fold(0u64, |m, b| m | 1 << b);
                assert_eq!(mask(base, from, to), expected, "{base} {from}..{to}");
            }
        }
    }

    #[test]
    fn bits_change_all_or_none() {
        let mut w: Words = [0; WORDS];
        assert!(change_bits(&mut w, 10, 300, true));
        let before = w;
        assert!(!change_bits(&mut w, 299, 301, true));
        assert!(!change_bits(&mut w, 299, 301, false));
        assert_eq!(w, before);
        assert!(change_bits(&mut w, 10, 300, false));
        assert_eq!(w, [0; WORDS]);
    }
}
