//! Prepares the next stretch of a log, so that its commits are overwrites and take one round trip instead of two.
//!
//! A database fills its log in ascending order, and flushes after each write. On a thin-provisioned image or after a snapshot, each commit would
//! wait for its data and then for the journal. So such a write is padded with the present content of the blocks that follow it (`partial.rs`).
//! There is no background job, and no log is tracked: a log is a durable write at the end of a series of blocks that the image owns.
//!
//! Invariants:
//! - Preparing changes no byte that anybody can read. The padding is read and written under the exclusive lock of its blocks, so other writes
//!   wait for it, and under the shared I/O lock, so discards and snapshots wait too. It is on the LUN before its mapping, like all new data.
//! - It is optional. It takes no space from a nearly full volume, from a LUN that has refused a write, or from a quota, and no memory beyond the
//!   budget. If the padding cannot be read or allocated, the write is retried without it.
//! - A stretch is no longer than the series of written blocks before it, which includes earlier stretches. So a wrong guess takes less than
//!   256 KiB for each write, and only an ascending series of commits can make one.

use super::pending::AllocatingWrite;
use crate::file::io::FileIo;
use crate::file::open::open_inode::OpenInode;
use crate::metadata::extent::{self, Run, RunKind};
use crate::metadata::inode;
use crate::metadata::rule::Rule;
use crate::metadata::transaction::Tx;
use crate::volume::Wait;
use luna_format::BLOCK_U64;
use std::ops::Range;
use std::sync::atomic::Ordering;

/// A write and its stretch together have at most this many blocks (256 KiB).
const MAX_PADDED_BLOCKS: u64 = 64;
/// The log must have written this many times the length of the write in a row, and as much must be left to prepare. Random writes rarely
/// meet both conditions.
const MIN_WRITES_IN_A_ROW: u64 = 4;

fn is_written(run: &Run) -> bool {
    matches!(run.kind, RunKind::Written(_))
}

/// The blocks that a write of `written` may prepare, and how many of them are worth it. `None` if it does not continue a log.
fn candidate_stretch(inode: &OpenInode, written: Range<u64>) -> Option<(Range<u64>, u64)> {
    let written_blocks = written.end - written.start;
    let min_blocks = MIN_WRITES_IN_A_ROW * written_blocks;
    let max_blocks = MAX_PADDED_BLOCKS.checked_sub(written_blocks)?;
    if written.start < min_blocks || max_blocks < min_blocks {
        return None;
    }
    let cache = inode.cache.read();
    let before = cache.extents.lookup(written.start.saturating_sub(max_blocks), written.start).runs();
    let blocks_in_a_row: u64 = before.iter().rev().take_while(|run| is_written(run)).map(|run| run.len).sum();
    let end = (written.end + blocks_in_a_row).min(cache.size / BLOCK_U64);
    (end >= written.end + min_blocks).then_some((written.end..end, min_blocks))
}

impl FileIo {
    /// If `write` continues a log, locks the next stretch and adds it to `runs`, which map the write. Never blocks.
    pub(super) fn add_stretch_of_log(&self, inode: &OpenInode, write: &mut AllocatingWrite, runs: &mut Vec<Run>) {
        let request = &write.request;
        let is_direct_sync = request.is_sync() && request.origin.is_direct();
        let is_commit = request.writes_through() || is_direct_sync;
        let has_failed = inode.allocating_writes.has_failed_stretch.load(Ordering::Relaxed);
        if !is_commit || request.origin.is_attached() || has_failed || runs.last().is_none_or(is_written) {
            return;
        }
        let (first, end) = request.blocks();
        let Some((candidate, min_blocks)) = candidate_stretch(inode, first..end) else { return };
        let stretch = self.runs_to_prepare(inode, write, candidate);
        let stretch_end = end + stretch.iter().map(|run| run.len).sum::<u64>();
        if stretch_end < end + min_blocks || !self.volume.has_space_to_spare() {
            return;
        }
        let Some(admission) = self.copies.try_admit(((stretch_end - first) * BLOCK_U64) as usize) else { return };
        let is_locked = self.disabled.contains(Rule::LockPreparedBlocks)
            || write.guards.blocks.as_ref().is_some_and(|guard| guard.try_extend(stretch_end));
        // Another write may have changed these blocks before they were locked.
        if !is_locked || self.runs_to_prepare(inode, write, end..stretch_end) != stretch {
            return;
        }
        inode.write_tracker.note_write(end..stretch_end);
        write.guards.admission = Some(admission);
        runs.extend(stretch);
    }

    /// The runs of `blocks` up to the first written one. There are none if the image has a quota, or if its mapping would have to be read.
    fn runs_to_prepare(&self, inode: &OpenInode, write: &AllocatingWrite, blocks: Range<u64>) -> Vec<Run> {
        let map = |tx: &mut Tx<'_>| {
            let has_quota = inode::get(tx, inode.ino)?.quota != 0;
            if has_quota { Ok(Vec::new()) } else { extent::map_all(tx, inode.ino, blocks.start, blocks.end) }
        };
        let Ok(Some((runs, _))) = self.transact(inode, write.access(), Wait::Never, map) else { return Vec::new() };
        runs.into_iter().take_while(|run| !is_written(run)).collect()
    }
}
