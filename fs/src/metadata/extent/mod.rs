//! The extents of a file: which blocks of the volume contain which logical blocks.
//!
//! The extents are sorted. Up to 160 of them are in the inode, more are in a tree. A call of `punch` or `allocate`
//! makes one transaction of limited size, and returns where the next call must continue.
//!
//! Invariants:
//! - The extents of a file do not overlap.
//! - `inode.blocks` is the exact number of data blocks and tree nodes.
//! - Each change of the mapping reports [`Effect::Mapped`] or [`Effect::Unmapped`]. Otherwise open files use an old mapping.
//! - Before `punch`, the caller must make sure that no write to these blocks is in flight. It would change blocks that
//!   may already belong to another file.
//!
//! Adjacent extents are merged only within a leaf. Inline data and file sizes are in `file`.

mod adoption;
mod compact;
mod compare;
#[cfg(test)]
mod crash_tests;
mod edit;
mod staging;
#[cfg(test)]
mod tests;
mod tree;

pub(crate) use adoption::Adoption;
pub(crate) use compact::Compaction;
pub use compare::{Change, compare, list_data, same_until};
pub(crate) use staging::{RELOCATION, SPARE, allocate_fitted, allocate_spare, blank_inherited, move_data, prepare_fitted, stage_all};
pub use staging::{adopt, stage, write_targets};
pub(crate) use tree::{expect_neighbors, missing_leaves};

use crate::error::{FsError, Step, Stop};
use crate::metadata::reserve::MetaUse;
use crate::metadata::transaction::{Effect, MAX_CHANGED_BLOCKS, Tx};
use crate::metadata::version::Version;
use crate::metadata::{alloc, inode};
use luna_format::inode::{BODY_AT, EXTENT_UNWRITTEN, Extent, FLAGS, INLINE_EXTENTS, Inode, Layout, MAX_SIZE, ROOT_ENTRIES};
use luna_format::superblock::Superblock;
use luna_format::tree::{ENTRIES_AT, Entry, LEAF_EXTENTS, NODE_ENTRIES, NodeHeader};
use luna_format::{BLOCK_U64, Block, BlockNo, CheckError, HEADER_BYTES, Ino, Kind};
use std::ops::Range;

/// Maximum number of holes that one call of [`allocate`] fills.
const MAX_HOLES_PER_CALL: usize = 64;
/// The number of runs that are mapped in one batch.
const RUNS_PER_BATCH: usize = 64;
/// One call of [`allocate`] examines about this many blocks of a file that is part of a snapshot or clone.
const MAX_BLOCKS_PER_CALL: u64 = 1 << 18;
/// If at most this many unmapped blocks are between a new extent and its neighbour, the same number of blocks stays
/// free between them on the volume. When the hole is filled later, the file is still contiguous.
const MAX_PRESERVED_GAP_BLOCKS: u64 = 1 << 14;

/// State of a run of logical blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RunKind {
    /// Not allocated; reads as zeroes.
    Hole,
    /// Contains data. The run starts at this block of the volume.
    Written(BlockNo),
    /// Allocated but never written; reads as zeroes. The run starts at this block of the volume.
    Unwritten(BlockNo),
    /// Contains data that belongs to another version of the image. A write requires copy-on-write.
    Inherited(BlockNo),
    /// The staged destination of a copy-on-write. Occurs only in the result of [`write_targets`].
    Staged(BlockNo),
    /// The new location of a copy-on-write, in the spare extent of the file. Never part of a mapping.
    Spare {
        /// First block on the volume.
        at: BlockNo,
        /// The position of that block in the spare extent.
        slot: u32,
    },
}

impl RunKind {
    /// Where the data is, if there is any.
    pub fn data(self) -> Option<BlockNo> {
        match self {
            Self::Written(at) | Self::Inherited(at) => Some(at),
            Self::Hole | Self::Unwritten(_) | Self::Staged(_) | Self::Spare { .. } => None,
        }
    }

    /// Where a write of whole blocks goes, if it needs no allocation.
    pub(crate) fn write_target(self) -> Option<BlockNo> {
        match self {
            Self::Written(at) | Self::Unwritten(at) | Self::Staged(at) | Self::Spare { at, .. } => Some(at),
            Self::Hole | Self::Inherited(_) => None,
        }
    }
}

/// A run of logical blocks with the same state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Run {
    /// First logical block.
    pub logical: u64,
    /// Length in blocks.
    pub len: u64,
    /// State of the run, and its address on the volume.
    pub kind: RunKind,
}

/// Checks the extents or tree entries in a block that was read from the LUN.
pub(crate) fn check_block(b: &Block, kind: Kind, sb: &Superblock) -> Result<(), CheckError> {
    let block = b.header().block;
    let bad = |(what, found)| Err(CheckError::Field { block, what, found });
    let (list_of_extents, at, count) = match kind {
        Kind::Inode => {
            let Some(i) = b.view::<Inode>(HEADER_BYTES) else { return bad(("inode", 0)) };
            if i.flags & !FLAGS != 0 {
                return bad(("flags of an inode", u64::from(i.flags)));
            }
            match Layout::from_u8(i.layout) {
                Some(Layout::Extents) => (true, BODY_AT, usize::from(i.count).min(INLINE_EXTENTS + 1)),
                Some(Layout::ExtentTree) => (false, BODY_AT, usize::from(i.count).min(ROOT_ENTRIES + 1)),
                _ => return Ok(()),
            }
        }
        Kind::ExtentNode => {
            let Some(h) = b.view::<NodeHeader>(HEADER_BYTES) else { return bad(("tree node", 0)) };
            let max_count = if h.level == 0 { LEAF_EXTENTS } else { NODE_ENTRIES };
            (h.level == 0, ENTRIES_AT, usize::from(h.count).min(max_count + 1))
        }
        _ => return Ok(()),
    };
    if count == 0 {
        return bad(("entries of a tree node", 0));
    }
    let wrong = if list_of_extents {
        tree::items::<Extent>(&b.0[at..], count).map_or(Some(("number of extents", count as u64)), |l| edit::check(l, sb))
    } else {
        tree::items::<Entry>(&b.0[at..], count).map_or(Some(("number of entries", count as u64)), |l| check_entries(l, sb))
    };
    wrong.map_or(Ok(()), bad)
}

fn check_entries(list: &[Entry], sb: &Superblock) -> Option<(&'static str, u64)> {
    if let Some(e) = list.iter().find(|e| sb.room_of(e.child).is_none()) {
        return Some(("address of a tree node", e.child));
    }
    let keys = list.get(1..).unwrap_or_default();
    keys.windows(2).find(|w| w[0].key >= w[1].key).map(|w| ("order of keys", w[1].key))
}

/// An extent or a hole as the tree has it. Unlike a [`Run`], it stays true when a snapshot is created or deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StoredRun {
    pub(crate) logical: u64,
    pub(crate) len: u64,
    /// First block on the volume; 0 for a hole, because that block is the superblock.
    pub(crate) physical: BlockNo,
    /// As in [`Extent::flags`].
    pub(crate) flags: u32,
}

impl StoredRun {
    pub(crate) fn hole(logical: u64, len: u64) -> Self {
        Self { logical, len, physical: 0, flags: 0 }
    }

    pub(crate) fn of(e: &Extent) -> Self {
        Self { logical: e.logical, len: u64::from(e.len), physical: e.physical, flags: e.flags }
    }

    pub(crate) fn end(&self) -> u64 {
        self.logical + self.len
    }

    /// The part within `start..end`, which must overlap this run.
    pub(crate) fn part(&self, start: u64, end: u64) -> Self {
        let logical = start.max(self.logical);
        let physical = if self.physical == 0 { 0 } else { self.physical + (logical - self.logical) };
        Self { logical, len: end.min(self.end()) - logical, physical, flags: self.flags }
    }

    /// What the run is to a version with this [`Version::writable_from`].
    pub(crate) fn seen_by(&self, writable_from: u32) -> Run {
        let extent = Extent { logical: self.logical, physical: self.physical, len: 0, flags: self.flags };
        let kind = match (extent.birth() >= writable_from, extent.unwritten()) {
            _ if self.physical == 0 => RunKind::Hole,
            (true, true) => RunKind::Unwritten(self.physical),
            (true, false) => RunKind::Written(self.physical),
            (false, true) => RunKind::Hole,
            (false, false) => RunKind::Inherited(self.physical),
        };
        Run { logical: self.logical, len: self.len, kind }
    }
}

/// Passes the extents and holes of `blocks` to `visit`, until it returns `false`. `is_scan`: the next leaves will be needed too.
pub(crate) fn walk(tx: &mut Tx<'_>, ino: Ino, blocks: Range<u64>, is_scan: bool, mut visit: impl FnMut(StoredRun) -> bool) -> Step<()> {
    let mut next_block = Some(blocks.start);
    while let Some(pos) = next_block.filter(|pos| *pos < blocks.end) {
        if is_scan {
            tree::expect_scan(tx, ino, pos)?;
        }
        next_block = tree::with_leaf(tx, ino, pos, |list, _, next| {
            let stop = blocks.end.min(next.unwrap_or(u64::MAX));
            let mut at = pos;
            for e in list[list.partition_point(|e| e.end() <= pos)..].iter().take_while(|e| e.logical < stop) {
                let e = edit::part(e, pos, stop);
                if e.logical > at && !visit(StoredRun::hole(at, e.logical - at)) || !visit(StoredRun::of(&e)) {
                    return None;
                }
                at = e.end();
            }
            (at == stop || visit(StoredRun::hole(at, stop - at))).then_some(stop)
        })?;
    }
    Ok(())
}

/// Returns the state of `[start, start + len)` as runs without gaps. Stops after `max_runs` runs.
pub fn map(tx: &mut Tx<'_>, ino: Ino, start: u64, len: u64, max_runs: usize) -> Step<Vec<Run>> {
    let writable_from = Version::of(ino, &inode::get(tx, ino)?).writable_from();
    let mut runs = Vec::new();
    walk(tx, ino, start..start.saturating_add(len), max_runs > RUNS_PER_BATCH, |run| {
        push(&mut runs, run.seen_by(writable_from));
        // Read one run more than requested: the last one may continue in the next leaf.
        runs.len() <= max_runs
    })?;
    runs.truncate(max_runs);
    Ok(runs)
}

/// Adds a run. Merges it with the last one if possible.
pub(crate) fn push(runs: &mut Vec<Run>, r: Run) {
    if let Some(last) = runs.last_mut() {
        let is_contiguous = match (last.kind, r.kind) {
            (RunKind::Hole, RunKind::Hole) => true,
            (RunKind::Written(a), RunKind::Written(b))
            | (RunKind::Unwritten(a), RunKind::Unwritten(b))
            | (RunKind::Inherited(a), RunKind::Inherited(b))
            | (RunKind::Staged(a), RunKind::Staged(b)) => a + last.len == b,
            _ => false,
        };
        if is_contiguous {
            last.len += r.len;
            return;
        }
    }
    runs.push(r);
}

/// Maps an extent into a hole and counts its blocks.
pub fn insert(tx: &mut Tx<'_>, ino: Ino, e: Extent) -> Step<()> {
    if e.len == 0 || u64::from(e.len) > edit::MAX_LEN || e.logical.checked_add(u64::from(e.len)).is_none() {
        return Err(FsError::Invalid("length of an extent").into());
    }
    let e = e.born(inode::get(tx, ino)?.birth);
    let mut pos = e.logical;
    while pos < e.end() {
        let mut leaf = tree::load(tx, ino, pos)?;
        // An extent must not cross into the next leaf.
        let stop = e.end().min(leaf.next.unwrap_or(u64::MAX));
        if !edit::insert(&mut leaf.extents, edit::part(&e, pos, stop)) {
            return Err(FsError::Damaged { ino, what: "logical blocks are mapped twice" }.into());
        }
        tree::store(tx, leaf)?;
        pos = stop;
    }
    inode::count_blocks(tx, ino, i64::from(e.len))?;
    if !e.unwritten() {
        tx.reveal_data();
    }
    report(tx, ino, &e);
    Ok(())
}

/// Reports where blocks are from now on.
fn report(tx: &mut Tx<'_>, ino: Ino, e: &Extent) {
    tx.effect(Effect::Mapped { ino, extent: *e });
}

/// Marks the unwritten blocks in `[start, start + len)` as written.
pub fn convert(tx: &mut Tx<'_>, ino: Ino, start: u64, len: u64) -> Step<()> {
    let end = start.saturating_add(len);
    let mut pos = start;
    while pos < end {
        let mut leaf = tree::load(tx, ino, pos)?;
        let stop = end.min(leaf.next.unwrap_or(u64::MAX));
        let changed = edit::mark(&mut leaf.extents, (pos, stop), true, |_| true);
        if !changed.is_empty() {
            tree::store(tx, leaf)?;
            tx.reveal_data();
        }
        changed.iter().for_each(|e| report(tx, ino, e));
        pos = stop;
    }
    Ok(())
}

/// Marks the blocks in `[start, end)` that the version may change as unwritten, so that they stay allocated but read as zeroes. Inherited
/// data is left alone. `budget` and the result are those of [`punch`].
pub fn blank(tx: &mut Tx<'_>, ino: Ino, start: u64, end: u64, budget: usize) -> Step<Option<u64>> {
    let mut pos = start;
    let mut left = budget.max(1);
    while pos < end {
        if pos > start {
            tree::expect_scan(tx, ino, pos)?;
        }
        let mut leaf = tree::load(tx, ino, pos)?;
        let stop = end.min(leaf.next.unwrap_or(u64::MAX));
        let version = leaf.version;
        let changed = edit::mark(&mut leaf.extents, (pos, stop), false, |e| version.may_change(e.birth()));
        if !changed.is_empty() {
            tree::store(tx, leaf)?;
        }
        changed.iter().for_each(|e| report(tx, ino, e));
        left = left.saturating_sub(changed.len().max(1));
        pos = stop;
        if pos < end && (left == 0 || tx.changed() >= MAX_CHANGED_BLOCKS) {
            return Ok(Some(pos));
        }
    }
    Ok(None)
}

/// Frees the first written run in `[start, end)`, about `budget` extents. For the result, see [`punch`].
pub(crate) fn punch_written(tx: &mut Tx<'_>, ino: Ino, start: u64, end: u64, budget: usize) -> Step<Option<u64>> {
    let runs = map(tx, ino, start, end - start, RUNS_PER_BATCH)?;
    let next = match runs.iter().find(|r| r.kind.data().is_some()) {
        Some(r) => punch(tx, ino, r.logical, r.logical + r.len, budget)?.unwrap_or(r.logical + r.len),
        None => runs.last().map_or(end, |r| r.logical + r.len),
    };
    Ok(Some(next).filter(|at| *at < end))
}

/// What [`unmap`] does with each extent.
type OnExtent<'a> = dyn FnMut(&mut Tx<'_>, Version, &Extent) -> Step<()> + 'a;

/// Unmaps `[start, end)` and frees its blocks, about `budget` extents per call. `Some(next)`: call again from `next`,
/// in a new transaction. `None`: complete.
pub fn punch(tx: &mut Tx<'_>, ino: Ino, start: u64, end: u64, budget: usize) -> Step<Option<u64>> {
    tx.meta_use = tx.meta_use.max(MetaUse::Unmapping);
    unmap(tx, ino, (start, end), budget, &mut drop_extent)
}

fn drop_extent(tx: &mut Tx<'_>, version: Version, extent: &Extent) -> Step<()> {
    version.drop_data(tx, extent.physical, extent.len, extent.birth())
}

/// Like [`punch`], for blocks that were allocated in advance. They have never held data, so the LUN gets no discard for them.
pub(crate) fn punch_unused(tx: &mut Tx<'_>, ino: Ino, start: u64, end: u64, budget: usize) -> Step<Option<u64>> {
    tx.meta_use = tx.meta_use.max(MetaUse::Unmapping);
    unmap(tx, ino, (start, end), budget, &mut |tx, version, e| match e.unwritten() && version.owns(e.birth()) {
        true => alloc::free_unused(tx, e.physical, u64::from(e.len)),
        false => drop_extent(tx, version, e),
    })
}

/// Like [`punch`], with `each` instead of freeing the blocks.
fn unmap(tx: &mut Tx<'_>, ino: Ino, (start, end): (u64, u64), budget: usize, each: &mut OnExtent<'_>) -> Step<Option<u64>> {
    let mut pos = start;
    let mut left = budget.max(1);
    while pos < end {
        if pos > start {
            tree::expect_scan(tx, ino, pos)?;
        }
        let mut leaf = tree::load(tx, ino, pos)?;
        let stop = end.min(leaf.next.unwrap_or(u64::MAX));
        let (taken, upto) = take_from_leaf(tx, &mut leaf, (pos, stop), left, each)?;
        if !taken.is_empty() {
            tree::store(tx, leaf)?;
            let blocks: i64 = taken.iter().map(|e| i64::from(e.len)).sum();
            inode::count_blocks(tx, ino, -blocks)?;
            tx.effect(Effect::Unmapped { ino, start: pos, end: upto });
        }
        left = left.saturating_sub(taken.len().max(1));
        pos = upto;
        if pos < end && (left == 0 || tx.changed() >= MAX_CHANGED_BLOCKS) {
            return Ok(Some(pos));
        }
    }
    Ok(None)
}

/// Removes extents from a leaf and calls `each`, until the transaction is large enough. Returns the extents, and the end of the unmapped
/// range.
fn take_from_leaf(
    tx: &mut Tx<'_>,
    leaf: &mut tree::Leaf,
    (from, to): (u64, u64),
    max_count: usize,
    each: &mut OnExtent<'_>,
) -> Step<(Vec<Extent>, u64)> {
    let mut taken = Vec::new();
    let mut pos = from;
    while pos < to && taken.len() < max_count {
        let (chunk, stop) = edit::cut(&mut leaf.extents, pos, to, 1);
        for e in &chunk {
            each(tx, leaf.version, e)?;
        }
        pos = stop;
        taken.extend(chunk);
        if tx.changed() >= MAX_CHANGED_BLOCKS {
            break;
        }
    }
    Ok((taken, pos))
}

/// A hole, and the extents before and after it.
struct Gap {
    start: u64,
    end: u64,
    before: Option<Extent>,
    after: Option<Extent>,
}

/// Returns the first hole in `[from, to)` within one leaf. The inner `Err` contains the end of the range that has no
/// hole.
fn find_gap(tx: &mut Tx<'_>, ino: Ino, from: u64, to: u64) -> Step<Result<Gap, u64>> {
    tree::with_leaf(tx, ino, from, |list, _, next| {
        let stop = to.min(next.unwrap_or(u64::MAX));
        let mut at = list.partition_point(|e| e.end() <= from);
        let mut pos = from;
        while let Some(e) = list.get(at).filter(|e| e.logical <= pos) {
            pos = e.end();
            at += 1;
        }
        if pos >= stop {
            return Err(pos.min(stop));
        }
        let after = list.get(at).copied();
        let end = after.map_or(stop, |e| e.logical.min(stop));
        Ok(Gap { start: pos, end, before: at.checked_sub(1).and_then(|i| list.get(i)).copied(), after })
    })
}

/// Returns the last extent before `logical`. Also searches the previous leaf.
fn extent_before(tx: &mut Tx<'_>, ino: Ino, logical: u64) -> Step<Option<Extent>> {
    let mut from = logical;
    for _ in 0..2 {
        let (found, low) = tree::with_leaf(tx, ino, from, |list, low, _| {
            let n = list.partition_point(|e| e.logical < logical);
            (n.checked_sub(1).and_then(|i| list.get(i)).copied(), low)
        })?;
        if found.is_some() || low == 0 {
            return Ok(found);
        }
        from = low - 1;
    }
    Ok(None)
}

/// Best address for the blocks of a hole: after the previous extent, or before the next one.
fn goal_for(sb: &Superblock, gap: &Gap) -> Option<BlockNo> {
    if let Some(e) = gap.before {
        let distance = gap.start - e.end();
        let behind = e.physical + u64::from(e.len);
        let apart = behind.saturating_add(distance);
        let keep = distance <= MAX_PRESERVED_GAP_BLOCKS && sb.ag_of(apart).is_some() && sb.ag_of(apart) == sb.ag_of(e.physical);
        return Some(if keep { apart } else { behind }).filter(|b| sb.ag_of(*b).is_some());
    }
    let e = gap.after?;
    let distance = e.logical - gap.start;
    e.physical
        .checked_sub(distance)
        .filter(|b| distance <= MAX_PRESERVED_GAP_BLOCKS && sb.ag_of(*b).is_some() && sb.ag_of(*b) == sb.ag_of(e.physical))
}

/// Allocates unwritten blocks for the holes in `[start, start + len)`, after the previous extent if possible. `want_total`: number of
/// blocks that the file will probably need; used to place its first run.
///
/// Returns the end of the range that is allocated now. If it is before `start + len`, call again from there, in a new
/// transaction.
pub fn allocate(tx: &mut Tx<'_>, ino: Ino, start: u64, len: u64, want_total: u64) -> Step<u64> {
    allocate_with(tx, ino, start, len, Placement::Contiguous { want_total })
}

/// Gives a short range of unwritten blocks another location, at `goal` if that is free. The old blocks cannot be chosen again, because their
/// release is not durable yet.
pub(crate) fn relocate_unwritten(tx: &mut Tx<'_>, ino: Ino, blocks: Range<u64>, goal: BlockNo) -> Step<()> {
    let mut rest = Some(blocks.start);
    while let Some(start) = rest {
        rest = punch(tx, ino, start, blocks.end, usize::MAX)?;
    }
    let goal = tx.sb.ag_of(goal).map(|_| goal);
    let mut logical = blocks.start;
    while logical < blocks.end {
        let (physical, len) = alloc::data(tx, goal, blocks.end - logical, 1)?;
        insert(tx, ino, Extent { logical, physical, len: len as u32, flags: EXTENT_UNWRITTEN })?;
        logical += len;
    }
    Ok(())
}

/// How new blocks are chosen.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Placement {
    /// As in [`allocate`].
    Contiguous { want_total: u64 },
    /// In the first gap between other data that holds them all.
    FirstFit,
    /// Like that, for each of several writes of `len` blocks.
    ForWrites { len: u64 },
    /// The same for writes that may never come. It allocates nothing rather than wait for a lock or for space.
    Ahead { len: u64 },
}

/// Like [`allocate`], with any placement.
pub(crate) fn allocate_with(tx: &mut Tx<'_>, ino: Ino, start: u64, len: u64, placement: Placement) -> Step<u64> {
    let Some(end) = start.checked_add(len) else { return Err(FsError::TooBig.into()) };
    let end = drop_inherited_zeroes(tx, ino, start, end)?;
    let mut pos = start;
    let mut filled = 0;
    while pos < end {
        let mut gap = match find_gap(tx, ino, pos, end)? {
            Ok(gap) => gap,
            Err(upto) => {
                pos = upto;
                continue;
            }
        };
        if filled >= MAX_HOLES_PER_CALL || (filled > 0 && tx.changed() >= MAX_CHANGED_BLOCKS) {
            return Ok(gap.start);
        }
        let want = (gap.end - gap.start).min(edit::MAX_LEN);
        let allocated = match placement {
            Placement::Contiguous { want_total } => {
                if gap.before.is_none() {
                    gap.before = extent_before(tx, ino, gap.start)?;
                }
                let goal = goal_for(tx.sb, &gap);
                let room = if goal.is_none() { want_total.max(want) } else { want };
                alloc::data_with_room(tx, goal, want, 1, room)
            }
            Placement::FirstFit => alloc::first_fit(tx, want, want),
            Placement::ForWrites { len } | Placement::Ahead { len } => alloc::first_fit(tx, want, len),
        };
        let (physical, n) = match allocated {
            // Keep what was allocated, and let the next call handle the reason to stop. So a large file can fill one
            // group after the other.
            Err(Stop::Error(FsError::NoSpace) | Stop::Lock(..) | Stop::Block(_) | Stop::Full | Stop::Journal)
                if filled > 0 || matches!(placement, Placement::Ahead { .. }) =>
            {
                return Ok(gap.start);
            }
            other => other?,
        };
        insert(tx, ino, Extent { logical: gap.start, physical, len: n as u32, flags: EXTENT_UNWRITTEN })?;
        filled += 1;
        pos = gap.start + n;
    }
    Ok(end)
}

/// Searches one leaf, from block `from` on, for an inherited extent. Returns the extent, or the block from which the next call continues
/// (`u64::MAX`: there is nothing more).
pub fn find_inherited(tx: &mut Tx<'_>, ino: Ino, from: u64) -> Step<Result<Extent, u64>> {
    let i = inode::get(tx, ino)?;
    if !i.has_extents() {
        return Ok(Err(u64::MAX));
    }
    let v = Version::of(ino, &i);
    tree::with_leaf(tx, ino, from, |list, _, next| {
        let inherited = list.iter().find(|e| e.end() > from && !v.owns(e.birth()));
        inherited.map(|e| edit::part(e, from, e.end())).ok_or(next.unwrap_or(u64::MAX))
    })
}

/// Punches out inherited unwritten extents: a hole reads as zeroes too, and can be allocated. Returns the end of the processed range.
pub(crate) fn drop_inherited_zeroes(tx: &mut Tx<'_>, ino: Ino, start: u64, end: u64) -> Step<u64> {
    let v = Version::of(ino, &inode::get(tx, ino)?);
    let mut pos = start;
    while v.birth > 0 && pos < end {
        let (found, next) = tree::with_leaf(tx, ino, pos, |list, _, next| {
            let is_inherited = |e: &&Extent| e.unwritten() && !v.may_change(e.birth()) && e.end() > pos && e.logical < end;
            (list.iter().find(is_inherited).map(|e| edit::part(e, pos, end)), next.unwrap_or(end))
        })?;
        match found {
            Some(_) if tx.changed() >= MAX_CHANGED_BLOCKS => return Ok(pos),
            Some(e) => _ = unmap(tx, ino, (e.logical, e.end()), 1, &mut drop_extent)?,
            // Leave the rest to the next call, because a transaction must not read thousands of leaves.
            None if next - start >= MAX_BLOCKS_PER_CALL => return Ok(next.min(end)),
            None => pos = next,
        }
    }
    Ok(end)
}

/// All runs of `start..end`.
pub fn map_all(tx: &mut Tx<'_>, ino: Ino, start: u64, end: u64) -> Step<Vec<Run>> {
    let mut pos = start;
    let mut all = Vec::new();
    while pos < end {
        let runs = map(tx, ino, pos, end - pos, RUNS_PER_BATCH)?;
        pos = runs.last().map_or(end, |r| r.logical + r.len);
        all.extend(runs);
    }
    Ok(all)
}

/// Frees the blocks that a deleted version owns, about `budget` extents per call. Returns whether it has finished. An inherited node is
/// skipped, because its whole subtree is inherited too.
pub fn discard(tx: &mut Tx<'_>, ino: Ino, budget: usize) -> Step<bool> {
    let mut left = budget.max(1);
    while matches!(Layout::from_u8(inode::get(tx, ino)?.layout), Some(Layout::Extents | Layout::ExtentTree)) {
        if left == 0 || tx.changed() >= MAX_CHANGED_BLOCKS {
            return Ok(false);
        }
        let Some(mut leaf) = tree::load_first(tx, ino)? else {
            left -= 1;
            continue;
        };
        let mut freed = 0;
        while let Some(e) = leaf.extents.get(freed).filter(|_| freed < left && tx.changed() < MAX_CHANGED_BLOCKS) {
            leaf.version.drop_data(tx, e.physical, e.len, e.birth())?;
            freed += 1;
        }
        leaf.extents.drain(..freed);
        left -= freed;
        tree::store(tx, leaf)?;
    }
    Ok(true)
}

/// Returns the logical blocks whose extents are in the same leaf as those of block `logical`.
pub fn leaf_around(tx: &mut Tx<'_>, ino: Ino, logical: u64) -> Step<(u64, u64)> {
    tree::with_leaf(tx, ino, logical, |_, low, next| (low, next.unwrap_or(MAX_SIZE / BLOCK_U64)))
}

/// Returns the first logical block after the last extent; 0 if there is no extent.
pub fn end_of_allocation(tx: &mut Tx<'_>, ino: Ino) -> Step<u64> {
    tree::with_leaf(tx, ino, u64::MAX, |list, _, _| list.last().map_or(0, Extent::end))
}
