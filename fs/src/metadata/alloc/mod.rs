//! The block allocator: finds free blocks and frees blocks.
//!
//! Each allocation group has one lock, taken in EX, for its header and bitmaps. An operation searches first the groups
//! that it has locked, then the home group of this host, then the others. Hints (free counts, lost locks, failed
//! searches) exclude groups that are full. Hints may be wrong, so blocks are always taken from the bitmap, under the
//! lock of the group.
//!
//! Invariants:
//! - Data is only in Data segments, metadata only in Meta segments. A Meta segment stays one (R7), and it is zeroed
//!   before it becomes one. Otherwise replay could take bytes that a guest wrote for metadata.
//! - A freed block is not reused before its freeing transaction is durable (R9). Otherwise a crash could give the block
//!   back to its old owner with foreign data.
//! - ENOSPC is returned only after a survey (`volume::survey`), when each group that may have free blocks was searched
//!   under its lock. The cost is linear in the number of groups.
//! - A search for a better location costs the same on a volume of any size: an index finds its candidates, it locks only a few, and it
//!   pauses after repeated failures (`scarcity`).
//! - While the LUN is full, only groups with free metadata blocks are searched for metadata, and none that was never used. So a host does not
//!   take the locks of thousands of groups in vain.
//! - A group whose lock is overdue is searched only if no other one has space, because waiting for it may cost a silent host its VMs.
//! - A searched group without free blocks is unlocked again, so that an operation does not hold thousands of locks.

#[cfg(test)]
mod crowded_tests;
mod gaps;
mod group;
mod pending_free;
mod search;
#[cfg(test)]
mod tests;
mod unused;

pub(crate) use gaps::{allocate_at, free_within};
pub(crate) use group::{check_header, is_cached, reads_to_free};
pub(crate) use pending_free::{add_pending_free, remove_pending_free};
pub(crate) use unused::{free_segments, unused};

use crate::error::{FsError, Step, Stop};
use crate::metadata::cache::{MetadataCache, SearchCursor};
use crate::metadata::group_hints::{Selection, SpaceRequest};
use crate::metadata::lock_names;
use crate::metadata::reserve::Scope;
use crate::metadata::transaction::{BlockToFill, Tx};
use group::{Group, corrupt, header_fetch};
use luna_dlm::Mode;
use luna_format::ag::{self, AG_BITMAP_UNINIT, AgHeader, SegmentType};
use luna_format::group_copy::GroupCopy;
use luna_format::superblock::Superblock;
use luna_format::{Block, BlockNo, HEADER_BYTES, Kind};
use search::FreeRun;
use std::collections::BTreeSet;

/// A data run of this length is long enough for any file. Shorter runs are taken only if no group has a longer one.
const PREFERRED_RUN_BLOCKS: u64 = 2048;
/// At the wanted address, a run of this length is enough, even if a longer one is elsewhere.
const MIN_RUN_AT_GOAL_BLOCKS: u64 = 64;
/// Maximum number of groups that an operation locks to find a long run.
const MAX_CANDIDATES: usize = 8;

/// Allocates one metadata block, near `near` if possible. Returns its address and the version floor for [`Tx::create`].
pub fn meta_block(tx: &mut Tx<'_>, near: BlockNo) -> Step<(BlockNo, u64)> {
    let sb = tx.sb;
    let home = tx.meta.home_group;
    let close = sb.ag_of(near);
    // Use the group of `near` only if that takes the lock from no other host.
    let first = close.filter(|ag| *ag == home && !tx.meta.hints.is_lock_lost(home) || is_cached(tx.meta, sb, *ag));
    let room = 1 + tx.meta_use.blocks_to_leave();
    let take = |tx: &mut Tx<'_>, ag: u64| {
        let mut g = Group::load(tx, ag)?;
        if !g.has_meta_room(tx, room)? || g.is_blocked_by_full_lun(tx) {
            return Ok(None);
        }
        g.init_bitmaps(tx)?;
        let last = cursor(tx, ag).metadata;
        let near = if close == Some(ag) { near - g.start } else { last };
        let Some(rel) = search::meta_in(tx, &mut g, near, last)? else {
            note_failed_search(tx, &g, None);
            return Ok(None);
        };
        g.allocate_meta(tx, rel)?;
        tx.meta.cursor.entry(ag).or_default().metadata = rel;
        Ok(Some((g.start + rel, g.h.version_floor)))
    };
    search_volume(tx, first, SpaceRequest::Meta(room), take)
}

/// Allocates `n` adjacent metadata blocks, at most a segment. Returns the first address, and the version floor for [`Tx::create`].
pub fn meta_run(tx: &mut Tx<'_>, near: BlockNo, n: u64) -> Step<(BlockNo, u64)> {
    let first = tx.sb.ag_of(near).filter(|ag| is_cached(tx.meta, tx.sb, *ag));
    let room = n + tx.meta_use.blocks_to_leave();
    search_volume(tx, first, SpaceRequest::Meta(room), |tx, ag| {
        let mut g = Group::load(tx, ag)?;
        if !g.has_meta_room(tx, room)? || g.is_blocked_by_full_lun(tx) {
            return Ok(None);
        }
        g.init_bitmaps(tx)?;
        let Some(rel) = search::meta_run_in(tx, &mut g, n)? else { return Ok(None) };
        (rel..rel + n).try_for_each(|rel| g.allocate_meta(tx, rel))?;
        Ok(Some((g.start + rel, g.h.version_floor)))
    })
}

/// Frees a metadata block that this transaction has read or changed. The next use of the address starts above its last
/// version. Changes of the block in this transaction are dropped. If the caller changes the block again afterwards, as
/// for a cleared inode, that image is still written, with the version counted here.
pub fn free_meta(tx: &mut Tx<'_>, block: BlockNo) -> Step<()> {
    let Some(ag) = tx.sb.room_of(block) else { return Err(corrupt(block, "address of a freed metadata block", block)) };
    tx.need(lock_names::space(), Mode::Cw)?;
    let mut g = Group::load(tx, ag)?;
    let version = tx.version_of(block);
    if version == 0 {
        return Err(FsError::Invalid("a metadata block is freed without being read").into());
    }
    g.free_meta(tx, block - g.start, version)?;
    tx.note_freed(block, 1, false);
    tx.unstage(block);
    Ok(())
}

/// Allocates one run of `min` to `want` data blocks: at `goal` if possible, otherwise where a long run is free.
pub fn data(tx: &mut Tx<'_>, goal: Option<BlockNo>, want: u64, min: u64) -> Step<(BlockNo, u64)> {
    data_with_room(tx, goal, want, min, want)
}

/// Like [`data`], but prefers a location with `room` free blocks, for a file that is going to grow.
pub fn data_with_room(tx: &mut Tx<'_>, goal: Option<BlockNo>, want: u64, min: u64, room: u64) -> Step<(BlockNo, u64)> {
    match unreserved_data(tx, goal, want, min, room) {
        Err(Stop::Full) => {
            let wanted = DataRequest { goal, want, room: want, min_len: min.max(1), scope: Scope::All };
            let first = group_of_goal(tx, goal);
            search_volume(tx, first, SpaceRequest::Data(wanted.min_len, Scope::All), |tx, ag| allocate_from_group(tx, ag, wanted))
        }
        other => other,
    }
}

/// Allocates one data block that holds `bytes`, padded with zeroes, when the transaction commits. This is for data that cannot be mapped as
/// unwritten first. The operation must be allowed to wait for the LUN, and must pass the same bytes in each run.
pub(crate) fn filled_block(tx: &mut Tx<'_>, bytes: &[u8]) -> Step<BlockNo> {
    assert!(tx.block_to_fill.is_none(), "an operation can fill only one block");
    if let Some(block) = tx.filled_block {
        return allocate_at(tx, block, 1).map(|()| block);
    }
    let (block, _) = data(tx, None, 1, 1)?;
    let mut content = Box::new(Block::zeroed());
    content.0[..bytes.len()].copy_from_slice(bytes);
    tx.block_to_fill = Some(BlockToFill { block, content });
    Ok(block)
}

/// The group of `goal`, unless another host is using it.
fn group_of_goal(tx: &Tx<'_>, goal: Option<BlockNo>) -> Option<u64> {
    goal.and_then(|b| tx.sb.ag_of(b)).filter(|ag| !tx.meta.hints.is_lock_lost(*ag) || tx.own_groups().contains(ag))
}

fn unreserved_data(tx: &mut Tx<'_>, goal: Option<BlockNo>, want: u64, min: u64, room: u64) -> Step<(BlockNo, u64)> {
    if want == 0 || min > want {
        return Err(FsError::Invalid("allocation of zero blocks").into());
    }
    tx.obeys_quotas = true;
    let min = min.max(1);
    let first = group_of_goal(tx, goal);
    let good = want.min(PREFERRED_RUN_BLOCKS).max(min);
    let wanted = DataRequest { goal, want, room: room.max(want), min_len: good, scope: Scope::Unreserved };
    if let Some(found) = long_run(tx, first, wanted, min)? {
        return Ok(found);
    }
    let wanted = DataRequest { min_len: min, ..wanted };
    search_volume(tx, first, SpaceRequest::Data(min, Scope::Unreserved), |tx, ag| allocate_from_group(tx, ag, wanted))
}

/// Allocates a run of the preferred length, if a short search finds one, or else an empty segment. Never takes less than `min`.
fn long_run(tx: &mut Tx<'_>, first: Option<u64>, wanted: DataRequest, min: u64) -> Step<Option<(BlockNo, u64)>> {
    tx.meta.hints.scarce_runs.note_allocation();
    let request = SpaceRequest::Data(wanted.min_len, wanted.scope);
    let take = |tx: &mut Tx<'_>, ag| {
        let found = allocate_from_group(tx, ag, wanted)?;
        tx.meta.hints.scarce_runs.note_search(ag, wanted.min_len, found.is_some());
        Ok(found)
    };
    let mut seen = BTreeSet::new();
    let near = search_near(tx, first, request, &mut seen, take)?;
    if near.is_some() || tx.own_groups().len() >= MAX_CANDIDATES {
        return Ok(near);
    }
    if !has_many_groups(tx) || !tx.meta.hints.scarce_runs.is_scarce(wanted.min_len) {
        return search_all(tx, request, &mut seen, take);
    }
    if let Some(found) = search_near(tx, tx.meta.hints.scarce_runs.source(wanted.min_len), request, &mut seen, take)? {
        return Ok(Some(found));
    }
    // The headers count empty segments, so this search is no gamble.
    let wanted = DataRequest { min_len: wanted.min_len.min(ag::SEGMENT_BLOCKS.max(min)), ..wanted };
    search_within(tx, Reach::Uncontested, SpaceRequest::Segment, |tx, ag| allocate_from_group(tx, ag, wanted))
}

/// On a smaller volume, one operation can search all groups, and the hints remember the result.
fn has_many_groups(tx: &Tx<'_>) -> bool {
    tx.sb.ag_count > MAX_CANDIDATES as u64
}

/// Allocates `len` adjacent data blocks, at most a segment, for data that can also stay where it is. A long run gets an empty segment if
/// possible, so that it frees a whole one later. `None`: this host knows of no such run; that starts no survey and is no ENOSPC.
pub(crate) fn contiguous_data(tx: &mut Tx<'_>, goal: Option<BlockNo>, len: u64) -> Step<Option<BlockNo>> {
    tx.obeys_quotas = true;
    let in_empty_segment = |tx: &mut Tx<'_>| {
        let may_lock_more = tx.own_groups().len() < MAX_CANDIDATES;
        let first = group_of_goal(tx, goal);
        let mut take = |tx: &mut Tx<'_>, ag| allocate_in_empty_segment(tx, ag, goal, len);
        let mut seen = BTreeSet::new();
        match search_near(tx, first, SpaceRequest::Segment, &mut seen, &mut take)? {
            None if may_lock_more => search_all(tx, SpaceRequest::Segment, &mut seen, &mut take),
            found => Ok(found),
        }
    };
    let is_long = len > ag::SEGMENT_BLOCKS / 2;
    if is_long && let Some(start) = in_empty_segment(tx)? {
        return Ok(Some(start));
    }
    // Only the bitmaps tell whether a group has such a run. On an aged volume, a search of all groups would lock and read them in vain.
    let wanted = DataRequest { goal, want: len, room: len, min_len: len, scope: Scope::Unreserved };
    match search_within(tx, Reach::Locked, SpaceRequest::Data(len, Scope::Unreserved), |tx, ag| allocate_from_group(tx, ag, wanted))? {
        Some((start, _)) => Ok(Some(start)),
        None if is_long => Ok(None),
        None => in_empty_segment(tx),
    }
}

/// Allocates up to `want` blocks, at most a segment, for a copy-on-write: in the first gap that has `min_len` blocks, or else in an empty segment.
/// A gap is used in multiples of `min_len`. The run is shorter than that only if the search finds neither.
pub(crate) fn first_fit(tx: &mut Tx<'_>, want: u64, min_len: u64) -> Step<(BlockNo, u64)> {
    tx.obeys_quotas = true;
    tx.meta.hints.scarce_gaps.note_allocation();
    let want = want.min(ag::SEGMENT_BLOCKS);
    let min_len = min_len.clamp(1, want);
    let in_gap = |tx: &mut Tx<'_>, shortest, reach| {
        let request = SpaceRequest::Data(shortest, Scope::Gaps);
        let take = |tx: &mut Tx<'_>, ag| gaps::allocate_first(tx, ag, shortest..=want, min_len);
        let scarcity = &tx.meta.hints.scarce_gaps;
        if has_many_groups(tx) && scarcity.is_scarce(shortest) {
            let source = scarcity.source(shortest).filter(|ag| !tx.meta.hints.is_lock_lost(*ag));
            search_among(tx, tx.own_groups().into_iter().chain(source), request, &mut BTreeSet::new(), take)
        } else {
            search_within(tx, reach, request, take)
        }
    };
    for reach in [Reach::Locked, Reach::Uncontested] {
        if let Some(found) = in_gap(tx, min_len, reach)? {
            return Ok(found);
        }
        if let Some(start) = search_within(tx, reach, SpaceRequest::Segment, |tx, ag| allocate_in_empty_segment(tx, ag, None, want))? {
            return Ok((start, want));
        }
    }
    for halvings in 1..=min_len.ilog2() {
        if let Some(found) = in_gap(tx, min_len >> halvings, Reach::Uncontested)? {
            return Ok(found);
        }
    }
    data(tx, None, want, 1)
}

/// The groups that a search for a better location may use.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reach {
    /// Those whose lock this host has, so that the search sends no message.
    Locked,
    /// All that no other host has recently taken from this one.
    Uncontested,
}

/// Searches from the home group on, and locks at most [`MAX_CANDIDATES`] groups.
fn search_within<T>(
    tx: &mut Tx<'_>,
    reach: Reach,
    request: SpaceRequest,
    mut take: impl FnMut(&mut Tx<'_>, u64) -> Step<Option<T>>,
) -> Step<Option<T>> {
    let own = tx.own_groups();
    let selections = [Selection { lost: false, only_cached: reach == Reach::Locked }, Selection { lost: true, only_cached: true }];
    let mut seen = BTreeSet::new();
    if own.len() < MAX_CANDIDATES
        && let Some(found) = search_selected(tx, selections, request, &mut seen, &mut take)?
    {
        return Ok(Some(found));
    }
    search_among(tx, own, request, &mut seen, take)
}

fn allocate_in_empty_segment(tx: &mut Tx<'_>, ag: u64, goal: Option<BlockNo>, len: u64) -> Step<Option<BlockNo>> {
    let mut g = Group::load(tx, ag)?;
    if g.h.free - g.h.free_meta < ag::SEGMENT_BLOCKS || g.is_blocked_by_full_lun(tx) {
        return Ok(None);
    }
    g.init_bitmaps(tx)?;
    let from = goal.filter(|b| tx.sb.ag_of(*b) == Some(ag)).map_or(0, |b| b - g.start);
    let Some(rel) = search::find_empty_segment(tx, &g, from)? else { return Ok(None) };
    g.allocate_data(tx, rel, len)?;
    if len < ag::SEGMENT_BLOCKS {
        tx.meta.hints.note_new_gap(ag, rel);
    }
    Ok(Some(g.start + rel))
}

/// What to search for. `min_len`: shorter runs do not count. `room`: preferred length of the free run.
#[derive(Clone, Copy)]
struct DataRequest {
    goal: Option<BlockNo>,
    want: u64,
    room: u64,
    min_len: u64,
    scope: Scope,
}

/// Allocates data in one group; `None` if the group has no free run of `min_len` blocks.
fn allocate_from_group(tx: &mut Tx<'_>, ag: u64, a: DataRequest) -> Step<Option<(BlockNo, u64)>> {
    let mut g = Group::load(tx, ag)?;
    if g.h.free - g.h.free_meta < a.min_len || g.is_blocked_by_full_lun(tx) {
        return Ok(None);
    }
    g.init_bitmaps(tx)?;
    let view = search::DataView::new(tx, &g, a.scope)?;
    let goal = a.goal.filter(|b| tx.sb.ag_of(*b) == Some(ag)).map(|b| b - g.start);
    let mut found = FreeRun::default();
    if let Some(rel) = goal {
        found = FreeRun { start: rel, len: search::run_at(tx, &g, &view, rel, a.want)? };
    }
    if found.len < a.want.min(MIN_RUN_AT_GOAL_BLOCKS.max(a.min_len)) {
        let from = goal.unwrap_or_else(|| cursor(tx, ag).data);
        let FreeRun { start: rel, len } = search::find_data(tx, &g, &view, from, a.room)?;
        if len < a.min_len {
            note_failed_search(tx, &g, Some((len, a.scope)));
        }
        if len.min(a.want) > found.len {
            found = FreeRun { start: rel, len: len.min(a.want) };
        }
    }
    if found.len < a.min_len {
        return Ok(None);
    }
    g.allocate_data(tx, found.start, found.len)?;
    tx.meta.cursor.entry(ag).or_default().data = found.start + found.len;
    Ok(Some((g.start + found.start, found.len)))
}

/// Adds the missing blocks to group `ag`, which was the last group before the volume grew.
pub fn extend(tx: &mut Tx<'_>, ag: u64) -> Step<()> {
    // These blocks count as freed: hosts that know that the volume is full must search again.
    tx.need(lock_names::space(), Mode::Cw)?;
    Group::load(tx, ag)?.extend(tx)
}

/// Stores a superblock copy in the header of group `ag`, which must be one of [`luna_format::group_copy::groups`].
pub fn store_superblock_copy(tx: &mut Tx<'_>, ag: u64, copy: &GroupCopy) -> Step<()> {
    // This locks the group and checks its header.
    Group::load(tx, ag)?;
    copy.write(tx.change(header_fetch(tx.sb, ag))?);
    Ok(())
}

/// What a LUN migration needs to know about a segment.
#[derive(Clone, Copy, Debug)]
pub struct SegmentState {
    /// It is empty, and all its blocks can be allocated.
    pub is_free: bool,
    /// It is not mapped to any LUN.
    pub is_unmapped: bool,
}

/// Returns the state of each segment of group `ag`.
///
/// The caller might not preserve the content of free segments, so this host forgets which ones it has zeroed. The other hosts did so when
/// they lost the lock.
pub fn segments(tx: &mut Tx<'_>, ag: u64) -> Step<Vec<SegmentState>> {
    let g = Group::load(tx, ag)?;
    tx.meta.zeroed.retain(|_, group| *group != ag);
    let types = g.types(tx)?;
    let one = |n| {
        let (from, to) = g.segment_range(n);
        let is_pending = group::next_pending_free(tx, g.start + from, g.start + to).is_some();
        let kind = ag::segment(&types.0, n);
        SegmentState { is_free: kind == SegmentType::Free && !is_pending, is_unmapped: kind == SegmentType::Gone }
    };
    Ok((0..g.segments()).map(one).collect())
}

/// Whether a block lies in a metadata segment. Only then is it safe to read it as an inode: a guest can write anything to a data block.
pub(crate) fn is_in_metadata_segment(tx: &mut Tx<'_>, block: BlockNo) -> Step<bool> {
    let Some(ag) = tx.sb.ag_of(block) else { return Ok(false) };
    let fetch = group::header_fetch(tx.sb, ag);
    let segment = (block - fetch.block) / ag::SEGMENT_BLOCKS;
    Ok(ag::segment(&tx.read(fetch)?.0, segment) == SegmentType::Meta)
}

/// Whether nothing needs the content of a block in a group. A free metadata block is needed: replay compares the version of its last image.
pub fn is_unused(tx: &mut Tx<'_>, block: BlockNo) -> Step<bool> {
    let Some(ag) = tx.sb.ag_of(block) else { return Ok(false) };
    let g = Group::load(tx, ag)?;
    let rel = block - g.start;
    if group::next_pending_free(tx, block, block + 1).is_some() {
        return Ok(false);
    }
    if g.h.flags & AG_BITMAP_UNINIT != 0 {
        // The group was never used. Only group 0 holds inodes from the start.
        return Ok(ag > 0 && rel > u64::from(g.h.bitmaps));
    }
    if g.segment(tx, rel / ag::SEGMENT_BLOCKS)? == SegmentType::Meta {
        return Ok(false);
    }
    let word = g.words(tx, rel / ag::BITS_PER_BITMAP)?[(rel % ag::BITS_PER_BITMAP / 64) as usize];
    Ok(word & 1 << (rel % 64) == 0)
}

/// Takes free segments out of use, because they will no longer be mapped to a LUN. With `is_mapped`, puts them back into use. `start` and
/// `len` are multiples of a segment, inside one group. Returns `false` if they are in use.
pub fn set_mapped(tx: &mut Tx<'_>, start: BlockNo, len: u64, is_mapped: bool) -> Step<bool> {
    let Some(ag) = tx.sb.ag_of(start) else { return Ok(false) };
    if is_mapped {
        // Hosts that know that the volume is full must search again.
        tx.need(lock_names::space(), Mode::Cw)?;
    }
    let mut g = Group::load(tx, ag)?;
    let first = (start - g.start) / ag::SEGMENT_BLOCKS;
    g.set_segments_mapped(tx, first, first + len / ag::SEGMENT_BLOCKS, is_mapped)
}

/// Frees data blocks. The run may cross segments and groups.
pub fn free_data(tx: &mut Tx<'_>, start: BlockNo, len: u64) -> Step<()> {
    free_run(tx, start, len, true)
}

/// Like [`free_data`], for blocks that were never written and therefore need no discard.
pub(crate) fn free_unused(tx: &mut Tx<'_>, start: BlockNo, len: u64) -> Step<()> {
    free_run(tx, start, len, false)
}

fn free_run(tx: &mut Tx<'_>, start: BlockNo, len: u64, needs_discard: bool) -> Step<()> {
    let end = start.checked_add(len).ok_or_else(|| corrupt(start, "length of a freed run", len))?;
    tx.need(lock_names::space(), Mode::Cw)?;
    let mut at = start;
    while at < end {
        let Some(ag) = tx.sb.room_of(at) else { return Err(corrupt(at, "address of a freed block", at)) };
        let (first, blocks) = tx.sb.ag_region(ag);
        let stop = end.min(first + blocks);
        let mut g = Group::load(tx, ag)?;
        let emptied = g.free_data(tx, at - first, stop - at)?;
        match emptied {
            Some(segments) if needs_discard => tx.emptied.push(segments),
            // The rest of a segment that this run covers only in part may have held data.
            Some(segments) => {
                let head_end = if segments.start < at { segments.end.min(segments.start + ag::SEGMENT_BLOCKS) } else { segments.start };
                let last_start = segments.start + (segments.end - segments.start - 1) / ag::SEGMENT_BLOCKS * ag::SEGMENT_BLOCKS;
                let tail_start = if segments.end > stop { last_start.max(head_end) } else { segments.end };
                tx.emptied.extend([segments.start..head_end, tail_start..segments.end].into_iter().filter(|part| !part.is_empty()));
            }
            None => {}
        }
        at = stop;
    }
    tx.note_freed(start, len, true);
    Ok(())
}

/// Whether a range can be zeroed. It is a segment that is Free in the cached header, and all its blocks are usable; or it is what follows the
/// header of a group that was never used.
pub(crate) fn may_zero(meta: &mut MetadataCache, sb: &Superblock, start: BlockNo, len: u64) -> bool {
    let Some(region) = sb.ag_of(start).map(|ag| sb.ag_region(ag).0) else { return false };
    let n = (start - region) / ag::SEGMENT_BLOCKS;
    let was_never_used = |header: &Block| header.view::<AgHeader>(HEADER_BYTES).is_some_and(|h| h.flags & AG_BITMAP_UNINIT != 0);
    let is_free = |header| if start == region + 1 { was_never_used(header) } else { ag::segment(&header.0, n) == SegmentType::Free };
    let free = meta.get(region).is_some_and(|c| c.kind == Kind::AgHeader && is_free(&c.image));
    let pending = meta.pending_free.range(..start + len).next_back().is_some_and(|(s, b)| s + b.len > start);
    free && !pending && !meta.zeroed.contains_key(&start)
}

fn cursor(tx: &Tx<'_>, ag: u64) -> SearchCursor {
    tx.meta.cursor.get(&ag).copied().unwrap_or_default()
}

/// Records a failed search in the hints. A search does not count if it saw changes of this transaction, which may still be aborted, or if a
/// full LUN kept it from using new segments.
fn note_failed_search(tx: &mut Tx<'_>, g: &Group, longest_run: Option<(u64, Scope)>) {
    if !tx.meta.is_lun_full && !tx.staged.contains_key(&g.start) {
        tx.meta.hints.note_failed_search(g.ag, longest_run);
    }
}

/// Searches all groups that may satisfy the request, near ones first. Unlocks groups that do not satisfy it, except on a full LUN: there
/// the hints do not remember failed searches, and such groups would be locked in turn forever.
fn search_volume<T>(
    tx: &mut Tx<'_>,
    first: Option<u64>,
    request: SpaceRequest,
    mut take: impl FnMut(&mut Tx<'_>, u64) -> Step<Option<T>>,
) -> Step<T> {
    let mut take = |tx: &mut Tx<'_>, ag| {
        let found = take(tx, ag)?;
        if found.is_none() && !tx.meta.is_lun_full && !tx.staged.contains_key(&tx.sb.ag_region(ag).0) {
            tx.unneeded.push(lock_names::group(ag));
        }
        Ok(found)
    };
    // A group may be granted at any moment, so this list must be older than the searches that skip it.
    let overdue: Vec<u64> = tx.meta.hints.overdue_groups().collect();
    let mut seen = BTreeSet::new();
    if let Some(found) = search_near(tx, first, request, &mut seen, &mut take)? {
        return Ok(found);
    }
    if let Some(found) = search_all(tx, request, &mut seen, &mut take)? {
        return Ok(found);
    }
    for ag in overdue {
        if tx.meta.hints.may_satisfy(ag, request, tx.meta.is_lun_full)
            && let Some(found) = take(tx, ag)?
        {
            return Ok(found);
        }
    }
    // The driver now makes blocks usable that this host has freed, and runs a survey for blocks that other hosts have
    // freed.
    Err(Stop::Full)
}

/// Searches `first`, the groups that this operation has locked, and the home group, if they may satisfy the request.
fn search_near<T>(
    tx: &mut Tx<'_>,
    first: Option<u64>,
    request: SpaceRequest,
    seen: &mut BTreeSet<u64>,
    take: impl FnMut(&mut Tx<'_>, u64) -> Step<Option<T>>,
) -> Step<Option<T>> {
    let home = tx.meta.home_group;
    let home = (home < tx.sb.ag_count && !tx.meta.hints.is_lock_lost(home)).then_some(home);
    search_among(tx, first.into_iter().chain(tx.own_groups()).chain(home), request, seen, take)
}

/// Searches those of the groups that may satisfy the request.
fn search_among<T>(
    tx: &mut Tx<'_>,
    groups: impl IntoIterator<Item = u64>,
    request: SpaceRequest,
    seen: &mut BTreeSet<u64>,
    mut take: impl FnMut(&mut Tx<'_>, u64) -> Step<Option<T>>,
) -> Step<Option<T>> {
    for ag in groups {
        if tx.meta.hints.may_satisfy(ag, request, tx.meta.is_lun_full)
            && !tx.meta.hints.is_overdue(ag)
            && seen.insert(ag)
            && let Some(found) = take(tx, ag)?
        {
            return Ok(Some(found));
        }
    }
    Ok(None)
}

/// Searches all groups that may satisfy the request, from the home group on. Groups that other hosts use come last.
fn search_all<T>(
    tx: &mut Tx<'_>,
    request: SpaceRequest,
    seen: &mut BTreeSet<u64>,
    mut take: impl FnMut(&mut Tx<'_>, u64) -> Step<Option<T>>,
) -> Step<Option<T>> {
    // The host that delays one group may delay any other that this host does not have yet.
    let has_overdue_group = tx.meta.hints.overdue_groups().next().is_some();
    let locked = [false, true].map(|lost| Selection { lost, only_cached: true });
    if has_overdue_group && let Some(found) = search_selected(tx, locked, request, seen, &mut take)? {
        return Ok(Some(found));
    }
    search_selected(tx, [false, true].map(|lost| Selection { lost, only_cached: false }), request, seen, take)
}

/// Searches one selection of groups after the other, each from the home group on.
fn search_selected<T>(
    tx: &mut Tx<'_>,
    selections: [Selection; 2],
    request: SpaceRequest,
    seen: &mut BTreeSet<u64>,
    mut take: impl FnMut(&mut Tx<'_>, u64) -> Step<Option<T>>,
) -> Step<Option<T>> {
    let count = tx.sb.ag_count;
    let home = tx.meta.home_group.min(count);
    for (selection, range) in selections.into_iter().flat_map(|selection| [(selection, home..count), (selection, 0..home)]) {
        let mut from = range.start;
        while let Some(ag) = tx.meta.hints.next_candidate(from..range.end, request, selection, tx.meta.is_lun_full) {
            from = ag + 1;
            if !tx.meta.hints.is_overdue(ag)
                && seen.insert(ag)
                && let Some(found) = take(tx, ag)?
            {
                return Ok(Some(found));
            }
        }
    }
    Ok(None)
}
