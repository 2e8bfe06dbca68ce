//! Measures how fragmented a file is.
//!
//! The unit is the *seek*: a point within a window where the next block of data does not follow the previous one on the volume. Reading a
//! window without holes takes one request more than it has seeks.

use crate::error::Step;
use crate::file::defrag::relocation_state::WINDOW_BLOCKS;
use crate::file::extent_cache::clip;
use crate::metadata::extent::{self, Run, RunKind};
use crate::metadata::inode;
use crate::metadata::transaction::Tx;
use crate::metadata::version::Version;
use luna_format::attribute::Fragmentation;
use luna_format::inode::{S_IFMT, S_IFREG};
use luna_format::{BLOCK_U64, Ino};
use std::collections::BTreeMap;

/// Defragmentation repairs a window with this many seeks. A single one costs too little to be worth a copy.
pub(crate) const MIN_SEEKS_FOR_DEFRAG: usize = 2;
/// The runs that one transaction of a survey reads. They cover at least three windows.
const MAX_RUNS_PER_STEP: usize = 1024;

/// One step of a survey.
#[derive(Debug, Default)]
pub(crate) struct Survey {
    pub(crate) found: Fragmentation,
    /// The windows that `luna defrag` would rewrite.
    pub(crate) windows: Vec<u64>,
    /// The window at which the next step begins; `None` at the end of the file.
    pub(crate) next: Option<u64>,
}

/// Whether both runs are data, and `next` follows `run` directly in the file.
fn is_data_pair(run: &Run, next: &Run) -> bool {
    run.kind.data().is_some() && next.kind.data().is_some() && run.logical + run.len == next.logical
}

fn is_seek(run: &Run, next: &Run) -> bool {
    is_data_pair(run, next) && run.kind.data().map(|at| at + run.len) != next.kind.data()
}

/// The seeks between the runs of one window.
pub(in crate::file) fn count_seeks(runs: &[Run]) -> usize {
    runs.array_windows().filter(|[left, right]| is_seek(left, right)).count()
}

/// Surveys whole windows of a file, from number `first_window` on, as far as one transaction should read.
pub(crate) fn survey(tx: &mut Tx<'_>, ino: Ino, first_window: u64) -> Step<Survey> {
    let i = inode::get(tx, ino)?;
    let start = first_window.saturating_mul(WINDOW_BLOCKS);
    let file_end = i.size.div_ceil(BLOCK_U64);
    let has_blocks = i.mode & S_IFMT == S_IFREG && i.has_extents();
    if !has_blocks || start >= file_end {
        return Ok(Survey::default());
    }
    // The block before the start shows whether an extent continues from the previous step.
    let before = start.saturating_sub(1);
    let writable_from = Version::of(ino, &i).writable_from();
    let mut runs = Vec::new();
    // One physical run of an old image can consist of millions of stored ones, so the limit counts those.
    let mut stored_runs = 0;
    let mut data_starts = Vec::new();
    extent::walk(tx, ino, before..file_end, true, |run| {
        let run = run.seen_by(writable_from);
        data_starts.extend(run.kind.data().map(|_| run.logical));
        extent::push(&mut runs, run);
        stored_runs += 1;
        stored_runs < MAX_RUNS_PER_STEP
    })?;
    let mapped_end = runs.last().map_or(file_end, |run| run.logical + run.len);
    let end = if mapped_end == file_end { file_end } else { mapped_end / WINDOW_BLOCKS * WINDOW_BLOCKS };

    let stored_extents = data_starts.iter().filter(|logical| (start..end).contains(logical)).count() as u64;
    let mut found = Fragmentation { stored_extents, ..Fragmentation::default() };
    let mut seeks = BTreeMap::<u64, usize>::new();
    for (n, whole) in runs.iter().enumerate() {
        let Some(run) = clip(whole, start, end).filter(|run| run.kind.data().is_some()) else { continue };
        let previous = runs[..n].last();
        let continues =
            whole.logical < start || previous.is_some_and(|previous| is_data_pair(previous, whole) && !is_seek(previous, whole));
        let is_inside_window = !run.logical.is_multiple_of(WINDOW_BLOCKS);
        found.extents += u64::from(!continues);
        found.data_bytes += run.len * BLOCK_U64;
        found.read_requests += (run.logical + run.len).div_ceil(WINDOW_BLOCKS) - run.logical / WINDOW_BLOCKS;
        found.read_requests -= u64::from(continues && is_inside_window);
        if is_inside_window && previous.is_some_and(|previous| is_seek(previous, whole)) {
            *seeks.entry(run.logical / WINDOW_BLOCKS).or_default() += 1;
        }
    }
    seeks.retain(|_, seeks| *seeks >= MIN_SEEKS_FOR_DEFRAG);
    found.avoidable_requests = seeks.values().sum::<usize>() as u64;
    let windows: Vec<u64> = seeks.into_keys().collect();
    for window in &windows {
        let first = window * WINDOW_BLOCKS;
        let overlapping = runs[runs.partition_point(|run| run.logical + run.len <= first)..].iter();
        for run in overlapping.map_while(|run| clip(run, first, first + WINDOW_BLOCKS)).filter(|run| run.kind.data().is_some()) {
            found.fragmented_bytes += run.len * BLOCK_U64;
            found.shared_bytes += if matches!(run.kind, RunKind::Inherited(_)) { run.len * BLOCK_U64 } else { 0 };
        }
    }
    Ok(Survey { found, windows, next: (end < file_end).then_some(end / WINDOW_BLOCKS) })
}
