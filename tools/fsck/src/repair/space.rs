//! Records which blocks are in use, as a repair finds them, allocates new blocks, and rebuilds the groups from this at the end.
//!
//! The old headers and bitmaps are only hints: they say where lost inodes may be, and which blocks the repair allocates last. So they need
//! not be readable.
//!
//! Invariants: a block has one owner, and metadata is claimed before data. A newly allocated block was not reached, and no object in its
//! old state uses it (`pending_free`). So the old content of an object is intact until its inode is written.

use super::block_io::{BlockIo, BlockState};
use super::report::{Did, Losses, RepairError};
use crate::check::bits::Bitmap;
use crate::check::{Code, MAX_CLAIM_FACTOR, Place, is_not_extended_yet};
use luna_format::ag::{self, AG_BITMAP_UNINIT, AgHeader, BITS_PER_BITMAP, SEGMENT_BLOCKS, SegmentType};
use luna_format::group_copy::{self, COPY_AT};
use luna_format::superblock::Superblock;
use luna_format::{BLOCK_U64, Block, BlockNo, HEADER_BYTES, Kind, MAGIC};

struct Group {
    start: BlockNo,
    blocks: u64,
    reserved: u64,
    has_map: bool,
    /// The header is not even a damaged block of Luna.
    is_overwritten: bool,
    /// The header has room for a superblock copy, which a new header must keep.
    has_copy: bool,
    /// The old header. `None` if it is invalid.
    header: Option<Box<Block>>,
    /// The old bitmap. `None` if it is invalid. If it was never written, only the group's own blocks are set.
    used: Option<Bitmap>,
    /// Blocks in use: metadata and data.
    reached: Bitmap,
    meta: Bitmap,
    /// Inodes that were reached.
    inodes: Bitmap,
}

impl Group {
    fn segment(&self, s: u64) -> (u64, u64) {
        (s * SEGMENT_BLOCKS, ((s + 1) * SEGMENT_BLOCKS).min(self.blocks))
    }

    fn segments(&self) -> u64 {
        self.blocks.div_ceil(SEGMENT_BLOCKS)
    }

    /// Whether segment `s` is not mapped to any LUN. Only in volumes with a map.
    fn is_unmapped(&self, s: u64) -> bool {
        self.has_map && self.header.as_ref().is_some_and(|h| ag::segment(&h.0, s) == SegmentType::Gone)
    }

    /// The type that segment `s` must have for its content.
    fn segment_type(&self, s: u64) -> SegmentType {
        let (from, to) = self.segment(s);
        if self.is_unmapped(s) {
            SegmentType::Gone
        } else if self.meta.any(from, to) {
            SegmentType::Meta
        } else if self.reached.any(from, to) {
            SegmentType::Data
        } else if self.header.as_ref().is_some_and(|h| matches!(ag::segment(&h.0, s), SegmentType::Meta | SegmentType::Gone)) {
            SegmentType::Meta
        } else {
            SegmentType::Free
        }
    }

    /// Length of the group before this repair. Less than `blocks` if `luna grow` was interrupted before it extended the group.
    fn old_blocks(&self) -> u64 {
        let old = self.header.as_ref().and_then(|b| b.view::<AgHeader>(HEADER_BYTES)).map(|h| h.blocks);
        old.filter(|old| is_not_extended_yet(*old, self.blocks, self.reserved)).unwrap_or(self.blocks)
    }

    /// Whether the old bitmap marks any block of `[from, to)` as in use.
    fn was_used(&self, from: u64, to: u64) -> bool {
        self.used.as_ref().is_some_and(|used| used.any(from, to))
    }

    /// Whether block `rel` has no owner. With `strict`, the old bitmap must mark it free too.
    fn is_free(&self, rel: u64, strict: bool) -> bool {
        !self.reached.any(rel, rel + 1) && (!strict || !self.was_used(rel, rel + 1))
    }
}

pub(super) struct SpaceRebuild {
    sb: Superblock,
    groups: Vec<Group>,
    /// Total length of all extents so far. Counts blocks that several extents claim several times.
    extent_blocks: u64,
    /// Blocks whose content moves to new blocks. They become free at the end of the round.
    pending_free: Vec<BlockNo>,
    /// Group and segment where the search for a free block continues: for data, for metadata.
    next: [(usize, u64); 2],
    /// No block is free in the old bitmaps any more. Allocate blocks that only the old bitmaps mark in use.
    ignores_bitmaps: bool,
}

impl SpaceRebuild {
    /// Reads the old headers and bitmaps.
    pub(super) fn read(io: &mut BlockIo<'_>, sb: &Superblock) -> Result<Self, RepairError> {
        let mut groups = Vec::new();
        for n in 0..sb.ag_count {
            groups.push(read_group(io, sb, n)?);
        }
        Ok(Self { sb: *sb, groups, extent_blocks: 0, pending_free: Vec::new(), next: [(0, 0); 2], ignores_bitmaps: false })
    }

    fn at(&mut self, block: BlockNo) -> Option<(&mut Group, u64)> {
        let n = self.sb.ag_of(block)?;
        let g = self.groups.get_mut(n as usize)?;
        let rel = block - g.start;
        Some((g, rel))
    }

    /// Whether `block` can be an inode or tree node: it lies in a group and is not the group's header or bitmap.
    pub(super) fn can_be_meta(&self, block: BlockNo) -> bool {
        self.sb.ag_of(block).and_then(|n| self.groups.get(n as usize)).is_some_and(|g| block - g.start >= g.reserved)
    }

    /// Claims a metadata block. Returns false if it already has an owner.
    pub(super) fn claim_meta(&mut self, block: BlockNo) -> bool {
        let Some((g, rel)) = self.at(block) else { return false };
        g.meta.set(rel, rel + 1);
        g.reached.set(rel, rel + 1).count == 0
    }

    /// Marks an inode as seen. Returns false if it was seen before.
    pub(super) fn mark_inode_seen(&mut self, block: BlockNo) -> bool {
        let Some((g, rel)) = self.at(block) else { return false };
        g.inodes.set(rel, rel + 1).count == 0
    }

    pub(super) fn is_inode_seen(&mut self, block: BlockNo) -> bool {
        self.at(block).is_some_and(|(g, rel)| g.inodes.any(rel, rel + 1))
    }

    /// Claims the blocks of an extent for a file. Returns the parts of the extent: first block, length, and result. `None` if the files
    /// claim so many more blocks than the volume has that further extents are not examined.
    pub(super) fn claim_blocks(&mut self, block: BlockNo, len: u64) -> Option<Vec<(BlockNo, u64, Claim)>> {
        self.extent_blocks = self.extent_blocks.saturating_add(len);
        if self.extent_blocks > self.sb.total_blocks.saturating_mul(MAX_CLAIM_FACTOR) {
            return None;
        }
        let mut runs: Vec<(BlockNo, u64, Claim)> = Vec::new();
        let mut done: u64 = 0;
        while done < len {
            let (n, claim) = self.claim_part(block + done, len - done);
            match runs.last_mut() {
                Some((_, last_len, last_claim)) if *last_claim == claim => *last_len += n,
                _ => runs.push((block + done, n, claim)),
            }
            done += n;
        }
        Some(runs)
    }

    /// Claims the first blocks of `[block, block + len)` that all have the same result. Returns their number and the result.
    fn claim_part(&mut self, block: BlockNo, len: u64) -> (u64, Claim) {
        let Some((g, rel)) = self.at(block) else { return (1, Claim::Outside) };
        let to = (rel + len).min(g.blocks).min((rel / SEGMENT_BLOCKS + 1) * SEGMENT_BLOCKS);
        let (from, end) = g.segment(rel / SEGMENT_BLOCKS);
        let has_metadata = g.meta.any(from, end);
        let first = |bitmap: &Bitmap, value: bool| bitmap.find(rel, to, value);
        if g.reached.any(rel, rel + 1) {
            let meta = g.meta.any(rel, rel + 1);
            let mut stop = first(&g.reached, false).unwrap_or(to);
            stop = if meta { first(&g.meta, false) } else { first(&g.meta, true) }.unwrap_or(to).min(stop);
            return (stop - rel, if meta { Claim::Metadata } else { Claim::OtherFile });
        }
        let stop = first(&g.reached, true).unwrap_or(to);
        g.reached.set(rel, stop);
        if has_metadata {
            // The blocks stay reserved until the data is copied.
            self.pending_free.extend(block..block + (stop - rel));
            return (stop - rel, Claim::AmongMetadata);
        }
        (stop - rel, Claim::Granted)
    }

    /// Claims all of these runs as data, or none. Returns a block that has another owner or lies among metadata.
    pub(super) fn claim_all(&mut self, runs: &[(BlockNo, u64)]) -> Option<BlockNo> {
        let mut claimed = Vec::with_capacity(runs.len());
        for (start, len) in runs {
            let mut at = *start;
            while at < start + len {
                let Some((g, rel)) = self.at(at) else {
                    self.release(&claimed);
                    return Some(at);
                };
                let to = (rel + start + len - at).min(g.blocks).min((rel / SEGMENT_BLOCKS + 1) * SEGMENT_BLOCKS);
                let (first, end) = g.segment(rel / SEGMENT_BLOCKS);
                if rel >= to || g.meta.any(first, end) || g.reached.any(rel, to) {
                    self.release(&claimed);
                    return Some(at);
                }
                g.reached.set(rel, to);
                claimed.push((at, to - rel));
                at += to - rel;
            }
        }
        None
    }

    /// Releases claimed data blocks.
    pub(super) fn release(&mut self, claimed: &[(BlockNo, u64)]) {
        for (start, len) in claimed {
            let mut at = *start;
            while let Some((g, rel)) = self.at(at).filter(|_| at < start + len) {
                let to = (rel + start + len - at).min(g.blocks);
                if to <= rel {
                    break;
                }
                g.reached.clear(rel, to);
                at += to - rel;
            }
        }
    }

    /// Frees a block at the end of the round, because its content is written to a new block.
    pub(super) fn free_later(&mut self, block: BlockNo) {
        self.pending_free.push(block);
    }

    /// Finds the first run of blocks in group `n`, from `at` on, that were not reached and may contain a lost inode.
    pub(super) fn unreached(&self, n: usize, at: u64) -> Option<(BlockNo, u64)> {
        let g = self.groups.get(n)?;
        let mut all = Bitmap::default();
        let used = g.used.as_ref().unwrap_or_else(|| {
            all.set(0, g.blocks);
            &all
        });
        let mut at = at.max(g.reserved);
        while let Some((from, to)) = used.only_in(&g.reached, at, g.blocks) {
            let s = from / SEGMENT_BLOCKS;
            let to = to.min((s + 1) * SEGMENT_BLOCKS);
            let meta = g.header.as_ref().is_none_or(|h| ag::segment(&h.0, s) == SegmentType::Meta || g.meta.any(s * 256, to));
            if meta {
                return Some((g.start + from, to - from));
            }
            at = to;
        }
        None
    }

    /// The group that contains `block`, if another program has overwritten its header.
    pub(super) fn overwritten_group(&self, block: BlockNo) -> Option<u64> {
        self.sb.ag_of(block).filter(|n| self.groups.get(*n as usize).is_some_and(|g| g.is_overwritten))
    }

    pub(super) fn has_overwritten_group(&self) -> bool {
        self.groups.iter().any(|group| group.is_overwritten)
    }

    pub(super) fn group_count(&self) -> usize {
        self.groups.len()
    }

    pub(super) fn group_start(&self, n: usize) -> BlockNo {
        self.groups.get(n).map_or(0, |g| g.start)
    }

    /// Allocates a metadata block.
    pub(super) fn allocate_metadata(&mut self, io: &BlockIo<'_>) -> Result<BlockNo, RepairError> {
        let (block, _) = self.allocate(io, SegmentType::Meta, 1)?.ok_or(RepairError::NoSpace)?;
        self.claim_meta(block);
        Ok(block)
    }

    /// Allocates up to `len` contiguous data blocks. `None` if the volume is full.
    pub(super) fn allocate_data(&mut self, io: &BlockIo<'_>, len: u64) -> Result<Option<(BlockNo, u64)>, RepairError> {
        let Some((block, len)) = self.allocate(io, SegmentType::Data, len)? else { return Ok(None) };
        if let Some((g, rel)) = self.at(block) {
            g.reached.set(rel, rel + len);
        }
        Ok(Some((block, len)))
    }

    fn allocate(&mut self, io: &BlockIo<'_>, kind: SegmentType, len: u64) -> Result<Option<(BlockNo, u64)>, RepairError> {
        let which = usize::from(kind == SegmentType::Meta);
        loop {
            let strict = !self.ignores_bitmaps;
            let (mut n, mut s) = self.next[which];
            while let Some(g) = self.groups.get(n) {
                while s < g.segments() {
                    let (from, to) = g.segment(s);
                    let now = g.segment_type(s);
                    if (now == kind || now == SegmentType::Free)
                        && let Some(rel) = (from.max(g.reserved)..to).find(|r| g.is_free(*r, strict))
                    {
                        let run = (rel..to).take_while(|r| *r < rel + len && g.is_free(*r, strict)).count() as u64;
                        self.next[which] = (n, s);
                        let block = g.start + rel;
                        if now == SegmentType::Free && kind == SegmentType::Meta {
                            // Rule R7: a segment is all zero before it becomes metadata.
                            io.disk().write_zeroes((g.start + from) * BLOCK_U64, (to - from) * BLOCK_U64)?;
                        }
                        return Ok(Some((block, run)));
                    }
                    s += 1;
                }
                n += 1;
                s = 0;
            }
            if self.ignores_bitmaps {
                self.next[which] = (self.groups.len(), 0);
                return Ok(None);
            }
            self.ignores_bitmaps = true;
            self.next = [(0, 0); 2];
        }
    }

    /// Rebuilds headers and bitmaps from the blocks in use, and writes those that change. Returns the repairs.
    pub(super) fn write(&mut self, io: &mut BlockIo<'_>, losses: &mut Losses) -> Result<Vec<Did>, RepairError> {
        for block in std::mem::take(&mut self.pending_free) {
            if let Some((g, rel)) = self.at(block) {
                g.reached.clear(rel, rel + 1);
                g.meta.clear(rel, rel + 1);
            }
        }
        let mut done = Vec::new();
        for (n, group) in self.groups.iter().enumerate() {
            write_group(io, group, n as u64, losses, &mut done)?;
        }
        Ok(done)
    }
}

/// Result of claiming blocks as data of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Claim {
    /// The file now owns them.
    Granted,
    /// Another file owns them.
    OtherFile,
    /// They are metadata.
    Metadata,
    /// They have no other owner, but lie in a segment with metadata, so the data must be copied.
    AmongMetadata,
    /// They are outside of the groups.
    Outside,
}

fn read_group(io: &mut BlockIo<'_>, sb: &Superblock, n: u64) -> Result<Group, RepairError> {
    let (start, blocks) = sb.ag_region(n);
    let reserved = 1 + sb.bitmaps();
    let b = io.read_block(start)?;
    let is_overwritten = b.header().magic != MAGIC;
    let has_copy = group_copy::belongs_in(sb, n);
    let mut g = Group {
        start,
        blocks,
        reserved,
        has_map: sb.has_map(),
        is_overwritten,
        has_copy,
        header: None,
        used: None,
        reached: Bitmap::default(),
        meta: Bitmap::default(),
        inodes: Bitmap::default(),
    };
    g.meta.set(0, reserved);
    g.reached.set(0, reserved);
    let is_valid = matches!(io.classify(&b, Kind::AgHeader, start, n), BlockState::Valid);
    let h = b.view::<AgHeader>(HEADER_BYTES).copied().filter(|h| is_valid && h.flags & !AG_BITMAP_UNINIT == 0);
    if let Some(h) = h {
        io.note_version(h.version_floor);
        g.header = Some(Box::new(b));
        for s in (0..g.segments()).filter(|s| g.is_unmapped(*s)).collect::<Vec<_>>() {
            let (from, to) = g.segment(s);
            g.reached.set(from, to);
        }
    }
    if h.is_some_and(|h| h.flags & AG_BITMAP_UNINIT != 0) {
        g.used.get_or_insert_default().set(0, reserved);
        return Ok(g);
    }
    let maps: Vec<BlockNo> = (1..reserved).map(|m| start + m).collect();
    let mut used = Bitmap::default();
    for (m, b) in io.read_blocks(&maps)?.iter().enumerate() {
        if !matches!(io.classify(b, Kind::AgBitmap, start + 1 + m as u64, n), BlockState::Valid) {
            return Ok(g);
        }
        used.load(m as u64 * BITS_PER_BITMAP, &b.0[HEADER_BYTES..]);
    }
    g.used = Some(used);
    Ok(g)
}

/// Builds the new header of a group.
fn header_of(g: &Group, n: u64, io: &BlockIo<'_>) -> Block {
    let old = g.header.as_ref().and_then(|b| b.view::<AgHeader>(HEADER_BYTES).copied());
    let mut b = Block::zeroed();
    if let Some(old) = g.header.as_ref().filter(|_| g.has_copy) {
        b.0[COPY_AT..].copy_from_slice(&old.0[COPY_AT..]);
    }
    let mut free_meta = 0;
    let count = |from, to| g.reached.count(from, to);
    for s in 0..g.segments() {
        let (from, to) = g.segment(s);
        let kind = g.segment_type(s);
        ag::set_segment(&mut b.0, s, kind);
        if kind == SegmentType::Meta {
            free_meta += to - from - count(from, to);
        }
    }
    let untouched = old.is_some_and(|h| h.flags & AG_BITMAP_UNINIT != 0) && count(0, g.blocks) == g.reserved && n != 0;
    let h = AgHeader {
        index: n,
        blocks: g.blocks,
        free: g.blocks - count(0, g.blocks),
        version_floor: old.map_or(0, |h| h.version_floor),
        bitmaps: (g.reserved - 1) as u32,
        flags: if untouched { AG_BITMAP_UNINIT } else { 0 },
        free_meta,
        reserved: [0; 2],
    };
    if let Some(to) = b.view_mut::<AgHeader>(HEADER_BYTES) {
        *to = h;
    }
    if g.header.as_ref().is_none_or(|old| old.0[HEADER_BYTES..] != b.0[HEADER_BYTES..])
        && let Some(to) = b.view_mut::<AgHeader>(HEADER_BYTES)
    {
        // New blocks of this group must get higher versions than all old ones.
        to.version_floor = to.version_floor.max(io.version());
    }
    b
}

fn write_group(io: &mut BlockIo<'_>, g: &Group, n: u64, losses: &mut Losses, done: &mut Vec<Did>) -> Result<(), RepairError> {
    let header = header_of(g, n, io);
    let initialized = header.view::<AgHeader>(HEADER_BYTES).is_some_and(|h| h.flags & AG_BITMAP_UNINIT == 0);
    let was_uninit =
        g.header.as_ref().and_then(|b| b.view::<AgHeader>(HEADER_BYTES).copied()).is_some_and(|h| h.flags & AG_BITMAP_UNINIT != 0);
    report_bitmap_errors(g, n, was_uninit, losses, done);
    report_header_errors(g, n, &header, done);
    if initialized {
        for m in 1..g.reserved {
            let mut b = Block::zeroed();
            let mut changed = was_uninit || g.used.is_none();
            for (i, w) in b.0[HEADER_BYTES..].as_chunks_mut::<8>().0.iter_mut().enumerate() {
                let at = (m - 1) * BITS_PER_BITMAP + i as u64 * 64;
                let word = bitmap_word(g, at);
                let old = g.used.as_ref().map(|used| used.word(at));
                changed |= old != Some(word);
                w.copy_from_slice(&word.to_le_bytes());
            }
            if changed {
                io.seal_and_write(g.start + m, Kind::AgBitmap, n, b)?;
            }
        }
    }
    if g.header.as_ref().is_none_or(|old| old.0[HEADER_BYTES..] != header.0[HEADER_BYTES..]) {
        io.flush()?;
        io.seal_and_write(g.start, Kind::AgHeader, n, header)?;
    }
    Ok(())
}

/// 64 bits of the new bitmap, from bit `at` on. Bits beyond the end of the group are set.
fn bitmap_word(g: &Group, at: u64) -> u64 {
    let reached = g.reached.word(at);
    match g.blocks.checked_sub(at) {
        None | Some(0) => u64::MAX,
        Some(n) if n >= 64 => reached,
        Some(n) => reached | (u64::MAX << n),
    }
}

/// Reports the errors in the old bitmap.
fn report_bitmap_errors(g: &Group, n: u64, was_uninit: bool, losses: &mut Losses, done: &mut Vec<Did>) {
    let place = Place::group(n);
    let Some(used) = g.used.as_ref() else {
        losses.uncounted_groups += 1;
        return done.push(Did::new(Code::B01, place, "bitmap rebuilt from the blocks in use"));
    };
    if used.find(0, g.reserved, false).is_some() {
        done.push(Did::new(Code::G05, place.clone(), "the group's own blocks are marked in use"));
    }
    if !was_uninit && used.find(g.blocks, (g.reserved - 1) * BITS_PER_BITMAP, false).is_some() {
        done.push(Did::new(Code::G06, place.clone(), "the bits beyond the end are set"));
    }
    let runs = |a: &Bitmap, b: &Bitmap| {
        let mut at = g.reserved;
        let mut all = Vec::new();
        while let Some((from, to)) = a.only_in(b, at, g.blocks) {
            all.push((from, to));
            at = to;
        }
        all
    };
    let missing: u64 = runs(&g.reached, used).iter().map(|(a, b)| b - a).sum();
    if missing > 0 && !was_uninit {
        done.push(Did::new(Code::U02, place.clone(), format!("{missing} blocks that have an owner are marked in use")));
    }
    let mut leaks = [0u64; 3];
    // All bits beyond the old end were set.
    let end = g.old_blocks();
    for (from, to) in runs(used, &g.reached) {
        for rel in from..to.min(end) {
            let old = g.header.as_ref().map(|h| ag::segment(&h.0, rel / SEGMENT_BLOCKS));
            let kind = match old {
                Some(SegmentType::Free) => 0,
                Some(SegmentType::Data) | None => 1,
                Some(SegmentType::Meta | SegmentType::Gone) => 2,
            };
            leaks[kind] += 1;
        }
    }
    losses.ownerless_blocks += leaks[1];
    for (n, code, what) in [(leaks[0], Code::G07, "blocks"), (leaks[1], Code::U03, "data blocks"), (leaks[2], Code::U04, "metadata blocks")]
    {
        if n > 0 {
            let may_be_files = code == Code::U03 && losses.has_lost_metadata;
            let lost = may_be_files.then(|| "their content, which may have belonged to files whose metadata was destroyed".to_owned());
            done.push(Did { lost, ..Did::new(code, place.clone(), format!("{n} {what} without an owner are marked free")) });
        }
    }
}

/// Reports the errors in the old header.
fn report_header_errors(g: &Group, n: u64, new: &Block, done: &mut Vec<Did>) {
    let place = Place::group(n);
    let view = |b: &Block| b.view::<AgHeader>(HEADER_BYTES).copied();
    let (Some(old), Some(now)) = (g.header.as_deref(), view(new)) else {
        return done.push(Did::new(Code::B01, place, "group header rebuilt from the blocks in use"));
    };
    let Some(h) = view(old) else { return };
    let added = g.blocks - g.old_blocks();
    if added > 0 {
        done.push(Did::new(Code::G01, place.clone(), format!("{added} blocks added: `luna grow` was interrupted before that")));
    } else if (h.index, h.blocks, h.bitmaps) != (now.index, now.blocks, now.bitmaps) {
        done.push(Did::new(Code::G01, place.clone(), "index, length and number of bitmaps set as in the superblock"));
    }
    if ag::segment(&old.0, 0) != SegmentType::Meta {
        done.push(Did::new(Code::G04, place.clone(), "segment 0 is metadata"));
    }
    for s in 0..g.segments() {
        let (from, to) = g.segment(s);
        let was = ag::segment(&old.0, s);
        let is = ag::segment(&new.0, s);
        let code = match (was, is) {
            (SegmentType::Gone, _) if !g.has_map => Code::G09,
            _ if was == is || s == 0 => continue,
            (SegmentType::Free, _) if g.was_used(from, to) => Code::G07,
            (SegmentType::Free, _) => continue,
            (SegmentType::Data, SegmentType::Free) => Code::G08,
            (_, SegmentType::Data) => Code::U06,
            _ => Code::U05,
        };
        done.push(Did::new(code, place.clone(), format!("segment {s} is {is:?}, not {was:?}")));
    }
    if h.free.saturating_add(added) != now.free {
        done.push(Did::new(Code::G02, place.clone(), format!("{} free blocks, not {}", now.free, h.free)));
    }
    if h.free_meta != now.free_meta {
        done.push(Did::new(Code::G03, place, format!("{} free metadata blocks, not {}", now.free_meta, h.free_meta)));
    }
}
