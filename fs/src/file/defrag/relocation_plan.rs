//! Decides where the blocks of a fragmented window go, and allocates those locations. `relocate.rs` moves the data.
//!
//! The *home* of a range without holes is the position on the volume at which most of its blocks already lie in order. Copy-on-write displaces
//! blocks from there, and an expired snapshot leaves gaps exactly where they belong. So a window is normally repaired in place, by copying only
//! the displaced blocks back. That needs no long free run, and unshares nothing else.
//!
//! Invariants:
//! - A home is only a hint. The blocks come from the bitmap, under the lock of their group, and never from the reserve for metadata.
//! - Unless [`Rewrite::Always`] is requested, at most two blocks are copied for each displaced one.

use crate::error::Step;
use crate::file::defrag::fragmentation::{MIN_SEEKS_FOR_DEFRAG, count_seeks};
use crate::file::defrag::relocation_state::WINDOW_BLOCKS;
use crate::file::extent_cache::clip;
use crate::metadata::extent::{self, Run, RunKind};
use crate::metadata::transaction::{MAX_CHANGED_BLOCKS, Tx};
use crate::metadata::{alloc, inode, lock_names, version};
use luna_dlm::Mode;
use luna_format::inode::{EXTENT_UNWRITTEN, Extent};
use luna_format::{BLOCK_U64, BlockNo, Ino};
use std::collections::BTreeMap;

/// When a window that cannot return home completely is copied as a whole, provided that a long run is free.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rewrite {
    Always,
    /// If less than half of it is at home, and it has this many seeks.
    IfMostlyDisplaced {
        min_seeks: usize,
    },
}

/// What to do with one window.
#[derive(Clone, Copy)]
pub(in crate::file) struct WindowRequest {
    pub(in crate::file) window: u64,
    pub(in crate::file) rewrite: Rewrite,
    /// Whether blocks may be copied that a snapshot or a template shares. That costs space.
    pub(in crate::file) may_unshare: bool,
    /// The logical block from which the new blocks are mapped for now.
    pub(in crate::file) scratch: u64,
    /// Where a rewritten window should begin.
    pub(in crate::file) goal: Option<BlockNo>,
}

/// Runs of one window, and their new location.
pub(in crate::file) struct Transfer {
    /// The runs as they were when the copy began.
    pub(in crate::file) old: Vec<Run>,
    /// The new blocks, as they are mapped for now. The first one is for the first block of `old`, and the others keep their distance.
    pub(in crate::file) new: Extent,
}

impl Transfer {
    pub(in crate::file) fn window(&self) -> u64 {
        self.old[0].logical / WINDOW_BLOCKS
    }

    /// The position of a logical block in the new blocks.
    pub(in crate::file) fn offset_of(&self, logical: u64) -> u64 {
        logical - self.old[0].logical
    }
}

pub(in crate::file) fn is_shared(run: &Run) -> bool {
    matches!(run.kind, RunKind::Inherited(_))
}

/// The blocks from the first run to the end of the last one.
fn span(runs: &[Run]) -> u64 {
    runs.last().map_or(0, |last| last.logical + last.len - runs[0].logical)
}

fn count_blocks(runs: &[Run]) -> u64 {
    runs.iter().map(|run| run.len).sum()
}

fn address(run: &Run) -> BlockNo {
    run.kind.data().or(run.kind.write_target()).unwrap_or(0)
}

/// The address minus the logical block. Runs that lie in order have the same shift.
fn shift(run: &Run) -> i64 {
    address(run).cast_signed() - run.logical.cast_signed()
}

/// What a repair in place can do.
#[derive(Default)]
struct InPlaceRepair {
    /// Adjacent runs whose home is free, and its address.
    moves: Vec<(Vec<Run>, BlockNo)>,
    displaced_blocks: u64,
}

impl InPlaceRepair {
    /// Adds a range without holes.
    fn add(&mut self, tx: &mut Tx<'_>, runs: &[Run], may_unshare: bool) -> Step<()> {
        let mut votes = BTreeMap::<i64, u64>::new();
        runs.iter().for_each(|run| *votes.entry(shift(run)).or_default() += run.len);
        let Some(anchor) = runs.iter().max_by_key(|run| (votes[&shift(run)], -shift(run))) else { return Ok(()) };
        let home = shift(anchor);
        self.displaced_blocks += span(runs) - votes[&home];
        let may_move = |run: &&Run| shift(run) != home && (may_unshare || !is_shared(run));
        let movable: Vec<Run> = runs.iter().filter(may_move).copied().collect();
        let Some(first) = movable.first().map(|run| run.logical) else { return Ok(()) };
        let blocks = first.saturating_add_signed(home)..(first + span(&movable)).saturating_add_signed(home);
        for gap in alloc::free_within(tx, address(anchor), blocks)? {
            // The homes of two ranges can overlap.
            if self.moves.iter().any(|(runs, at)| *at < gap.end && gap.start < at + span(runs)) {
                continue;
            }
            let start = gap.start.saturating_add_signed(-home);
            let fitting: Vec<Run> = movable.iter().filter_map(|run| clip(run, start, start + (gap.end - gap.start))).collect();
            let adjacent = fitting.chunk_by(|a, b| a.logical + a.len == b.logical);
            self.moves.extend(adjacent.map(|runs| (runs.to_vec(), runs[0].logical.saturating_add_signed(home))));
        }
        Ok(())
    }

    fn is_complete(&self) -> bool {
        self.moves.iter().map(|(runs, _)| count_blocks(runs)).sum::<u64>() == self.displaced_blocks
    }
}

/// Reads the runs of a window, and allocates new blocks for those that should move.
pub(in crate::file) fn prepare_window(tx: &mut Tx<'_>, ino: Ino, request: WindowRequest) -> Step<Vec<Transfer>> {
    tx.is_optional = true;
    version::require_image(tx, ino)?;
    let i = inode::get(tx, ino)?;
    if !i.has_extents() {
        return Ok(Vec::new());
    }
    let first = request.window * WINDOW_BLOCKS;
    let mut runs = extent::map_all(tx, ino, first, i.size.div_ceil(BLOCK_U64).min(first + WINDOW_BLOCKS))?;
    runs.retain(|run| run.kind != RunKind::Hole);
    let seeks = count_seeks(&runs);
    if seeks < MIN_SEEKS_FOR_DEFRAG {
        return Ok(Vec::new());
    }
    let mut repair = InPlaceRepair::default();
    for range in runs.chunk_by(|a, b| a.logical + a.len == b.logical).filter(|range| count_seeks(range) > 0) {
        repair.add(tx, range, request.may_unshare)?;
    }
    let deserves_rewrite = match request.rewrite {
        Rewrite::Always => true,
        Rewrite::IfMostlyDisplaced { min_seeks } => seeks >= min_seeks && 2 * repair.displaced_blocks > count_blocks(&runs),
    };
    if deserves_rewrite && !repair.is_complete() && (request.may_unshare || !runs.iter().any(is_shared)) {
        let before = extent::map_all(tx, ino, first.saturating_sub(1), first)?;
        let behind_previous = before.first().and_then(|run| run.kind.data()).map(|at| at + 1);
        if let Some(physical) = alloc::contiguous_data(tx, request.goal.or(behind_previous).or(runs[0].kind.data()), span(&runs))? {
            return Ok(vec![map_scratch(tx, ino, request.scratch, runs, physical)?]);
        }
    }
    let mut transfers = Vec::new();
    for (old, physical) in repair.moves {
        if tx.changed() >= MAX_CHANGED_BLOCKS {
            break;
        }
        alloc::allocate_at(tx, physical, span(&old))?;
        transfers.push(map_scratch(tx, ino, request.scratch, old, physical)?);
    }
    Ok(transfers)
}

fn map_scratch(tx: &mut Tx<'_>, ino: Ino, scratch: u64, old: Vec<Run>, physical: BlockNo) -> Step<Transfer> {
    // The copy would be in vain without the locks for freeing the old blocks.
    tx.need(lock_names::space(), Mode::Cw)?;
    let sb = tx.sb;
    for ag in old.iter().filter_map(|run| sb.ag_of(run.kind.write_target()?)) {
        tx.need(lock_names::group(ag), Mode::Ex)?;
        tx.unneeded.retain(|name| *name != lock_names::group(ag));
    }
    version::start_family(tx, ino)?;
    let new = Extent { logical: scratch + old[0].logical % WINDOW_BLOCKS, physical, len: span(&old) as u32, flags: EXTENT_UNWRITTEN };
    extent::insert(tx, ino, new)?;
    Ok(Transfer { old, new })
}
