//! Moves blocks of an image to the locations that `relocation_plan.rs` chooses, while applications read and write it.
//!
//! | step | I/O lock | applications |
//! |---|---|---|
//! | start to note the writes | exclusive | wait for the I/O in flight |
//! | allocate new blocks at [`RELOCATION`], and copy the data | shared | continue |
//! | map the copy of every block that nobody has written meanwhile | exclusive | wait for the I/O in flight and for the transactions |
//! | free the rest of the new blocks | none | continue |
//!
//! A crash at any point leaves each block at its old location or at its new one, with the same data.
//!
//! Invariants:
//! - The inode lock is held in EX throughout, and the file is open. So no other host writes it, and no reaper frees it.
//! - The I/O lock is held while the copy is written, because whoever has that lock exclusively may free the new blocks.
//! - Nothing waits for another host under the I/O lock, unless [`Relocation::pauses_io`] is set. A discard of the guest would queue behind it,
//!   and all I/O behind that discard.
//! - Operations under the exclusive I/O lock are not tracked. If there was one since the start, nothing is moved.
//! - With [`Wait::ForLun`], nothing waits for another host at all. A third host would queue behind the inode lock, and the guest behind that host.
//! - The copy is written with FUA, so it is durable before the mapping that leads to it (R9), even if the target silently loses its cache.
//! - No I/O to the old blocks is in flight when they are freed.

use crate::error::{FsError, Step, Stop};
use crate::file::allocation::ahead::PUNCH_STEP;
use crate::file::defrag::relocation_plan::{Rewrite, Transfer, WindowRequest, is_shared, prepare_window};
use crate::file::defrag::relocation_state::{Tracking, WINDOW_BLOCKS};
use crate::file::extent_cache::clip;
use crate::file::io::FileIo;
use crate::file::open::open_inode::OpenInode;
use crate::file::pages::InodeAccess;
use crate::metadata::extent::{self, RELOCATION, Run};
use crate::metadata::rule::Rule;
use crate::metadata::transaction::Tx;
use crate::metadata::{inode, quota};
use crate::volume::{Needs, RunResult, Wait};
use luna_dlm::{Hold, Mode};
use luna_format::Ino;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The windows of one call. Applications wait twice for all of them together.
pub(crate) const MAX_WINDOWS_PER_STEP: usize = 256;
/// A step copies at most the data of this many whole windows.
pub(crate) const MAX_REWRITES_PER_STEP: usize = 8;
/// Windows are copied together until they have this many runs, or the data of a whole window. Whoever needs the file waits for that.
const MAX_RUNS_PER_BATCH: usize = 120;
/// One change of the extent tree replaces at most this many runs, because freeing each may change another bitmap.
const MAX_RUNS_PER_MOVE: usize = 8;

/// What to move.
#[derive(Clone, Copy)]
pub(crate) struct Relocation<'a> {
    /// The numbers of at most [`MAX_WINDOWS_PER_STEP`] windows, in ascending order.
    pub(crate) windows: &'a [u64],
    pub(crate) rewrite: Rewrite,
    /// No further window is begun once this many blocks have been copied.
    pub(crate) max_blocks: u64,
    /// Further windows keep their shared blocks once this many of those have been copied.
    pub(crate) max_shared_blocks: u64,
    /// [`Wait::ForLun`] requests a missing lock and ends the step.
    pub(crate) wait: Wait,
    /// Keep the exclusive I/O lock during the copy. Applications wait for it, but nothing can interrupt it.
    pub(crate) pauses_io: bool,
}

/// The result of [`FileIo::relocate`].
#[derive(Debug, Default)]
pub(crate) struct Relocated {
    /// How many of the windows, from the first one on, are done.
    pub(crate) windows: usize,
    /// The blocks of data that have a new location.
    pub(crate) blocks: u64,
    /// Those of them that were shared.
    pub(crate) shared_blocks: u64,
    /// The first window that was skipped because the LUN cannot read it.
    pub(crate) unreadable: Option<u64>,
}

impl Relocation<'_> {
    fn request(&self, window: u64) -> WindowRequest {
        WindowRequest { window, rewrite: self.rewrite, may_unshare: self.max_shared_blocks > 0, scratch: RELOCATION, goal: None }
    }
}

fn count_shared(runs: &[Run]) -> u64 {
    runs.iter().filter(|run| is_shared(run)).map(|run| run.len).sum()
}

impl Transfer {
    /// Divides the blocks that are not written into the arguments of [`extent::move_data`].
    fn moves(&self, is_written: &[bool]) -> Vec<Vec<Run>> {
        let mut first = self.window() * WINDOW_BLOCKS;
        let mut kept = Vec::new();
        for blocks in is_written.chunk_by(|a, b| a == b) {
            let end = first + blocks.len() as u64;
            if !blocks[0] {
                kept.extend(self.old.iter().filter_map(|run| clip(run, first, end)));
            }
            first = end;
        }
        let adjacent = kept.chunk_by(|a, b| a.logical + a.len == b.logical && a.kind.data().is_some() == b.kind.data().is_some());
        adjacent.flat_map(|runs| runs.chunks(MAX_RUNS_PER_MOVE)).map(<[Run]>::to_vec).collect()
    }

    /// Returns the number of data blocks that have moved.
    fn apply(&self, tx: &mut Tx<'_>, ino: Ino, runs: &[Run]) -> Step<u64> {
        tx.is_optional = true;
        let offset = self.offset_of(runs[0].logical);
        let has_moved = extent::move_data(tx, ino, runs, self.new.logical + offset, self.new.physical + offset)?;
        Ok(runs.iter().filter(|run| has_moved && run.kind.data().is_some()).map(|run| run.len).sum())
    }
}

impl OpenInode {
    /// Waits for a relocation that is copying data of this file.
    pub(crate) fn finish_relocation(&self) {
        if self.is_relocating() {
            drop(self.take_version_turn());
        }
    }

    pub(crate) fn is_relocating(&self) -> bool {
        self.write_tracker.is_active()
    }
}

impl FileIo {
    /// Rewrites some windows of a file; it ends early if others need the file. The caller has the file open, has its `version_turn`, and passes
    /// its inode lock in EX.
    pub(crate) fn relocate(&self, inode: &Arc<OpenInode>, hold: Hold, relocation: &Relocation<'_>) -> Result<Relocated, FsError> {
        if self.has_ended() {
            return Err(FsError::ended());
        }
        let access = InodeAccess::Held(hold);
        let _no_appends = self.require_appends(inode)?;
        // A host that failed here has left its blocks behind.
        if !self.free_scratch(inode, &access, relocation.wait)? {
            return Ok(Relocated::default());
        }
        let relocated = self.skip_and_move(inode, &access, relocation);
        let freed = self.free_scratch(inode, &access, relocation.wait);
        // Otherwise the last close frees them.
        inode.allocated_ahead.fetch_or(!matches!(freed, Ok(true)), Ordering::AcqRel);
        relocated
    }

    fn free_scratch(&self, inode: &OpenInode, access: &InodeAccess, wait: Wait) -> Result<bool, FsError> {
        let step = |tx: &mut Tx<'_>, from: u64| {
            let i = inode::get(tx, inode.ino)?;
            let has_blocks = i.family != 0 && i.has_extents();
            let end = if has_blocks { extent::end_of_allocation(tx, inode.ino)? } else { 0 };
            extent::punch(tx, inode.ino, from, end.min(RELOCATION + MAX_WINDOWS_PER_STEP as u64 * WINDOW_BLOCKS), PUNCH_STEP)
        };
        self.run_in_steps(inode, access, wait, RELOCATION, step)
    }

    /// Skips the windows in which nothing can move, without disturbing applications, and continues from the first other one.
    fn skip_and_move(&self, inode: &Arc<OpenInode>, access: &InodeAccess, relocation: &Relocation<'_>) -> Result<Relocated, FsError> {
        for (skipped, &window) in relocation.windows.iter().enumerate() {
            let mut has_work = true;
            let is_ready = self.rehearse(inode, access, relocation.wait, |tx| {
                prepare_window(tx, inode.ino, relocation.request(window)).map(|transfers| has_work = !transfers.is_empty())
            })?;
            if !is_ready {
                return Ok(Relocated { windows: skipped, ..Relocated::default() });
            }
            if has_work {
                let done = self.copy_and_switch(inode, access, &Relocation { windows: &relocation.windows[skipped..], ..*relocation })?;
                return Ok(Relocated { windows: skipped + done.windows, ..done });
            }
        }
        Ok(Relocated { windows: relocation.windows.len(), ..Relocated::default() })
    }

    fn copy_and_switch(&self, inode: &Arc<OpenInode>, access: &InodeAccess, relocation: &Relocation<'_>) -> Result<Relocated, FsError> {
        let exclusive = self.lock_exclusive(inode);
        let tracking = inode.write_tracker.start(relocation.windows);
        if relocation.pauses_io {
            let (copies, prepared) = self.copy_windows(inode, access, relocation, Wait::Yes)?;
            return self.switch(inode, access, &tracking, (&copies, prepared), Wait::Yes);
        }
        let next_number = exclusive.number() + 1;
        drop(exclusive);
        let shared = self.lock_shared(inode);
        let (copies, prepared) = self.copy_windows(inode, access, relocation, Wait::ForLun)?;
        drop(shared);
        if copies.is_empty() {
            return Ok(prepared);
        }
        for window in copies.chunk_by(|a, b| a.window() == b.window()) {
            let apply = |tx: &mut Tx<'_>, copy: &Transfer| {
                copy.moves(&[false; WINDOW_BLOCKS as usize]).iter().try_for_each(|runs| copy.apply(tx, inode.ino, runs).map(drop))
            };
            self.rehearse(inode, access, relocation.wait, |tx| window.iter().try_for_each(|copy| apply(tx, copy)))?;
        }
        let exclusive = self.lock_exclusive(inode);
        if exclusive.number() != next_number && !self.disabled.contains(Rule::AbandonInterruptedMove) {
            return Ok(Relocated::default());
        }
        // Applications are waiting, so this must wait neither for another host nor for a freeze to end.
        self.switch(inode, access, &tracking, (&copies, prepared), Wait::ForLun)
    }

    /// Allocates and fills the new blocks. Also returns what the result will be if all copies are mapped.
    fn copy_windows(
        &self,
        inode: &OpenInode,
        access: &InodeAccess,
        relocation: &Relocation<'_>,
        wait: Wait,
    ) -> Result<(Vec<Transfer>, Relocated), FsError> {
        let count_blocks = |copies: &[Transfer]| copies.iter().map(|copy| u64::from(copy.new.len)).sum::<u64>();
        let count_runs = |copies: &[Transfer]| copies.iter().map(|copy| copy.old.len()).sum::<usize>();
        let max_blocks = relocation.max_blocks.min((MAX_REWRITES_PER_STEP as u64 - 1) * WINDOW_BLOCKS + 1);
        let mut copies = Vec::<Transfer>::new();
        // The copies from this one on have no data yet.
        let mut batch_start = 0;
        let mut unreadable = BTreeSet::new();
        let mut result = Relocated::default();
        for &window in relocation.windows {
            let is_awaited =
                inode.io_lock.is_wanted() || inode.version_waiters.load(Ordering::Acquire) > 0 || inode.handle.available_mode() != Mode::Ex;
            let is_full =
                count_blocks(&copies) >= max_blocks || result.windows >= MAX_REWRITES_PER_STEP && count_runs(&copies) >= MAX_RUNS_PER_BATCH;
            if result.windows > 0 && (is_awaited || is_full) {
                break;
            }
            let request = WindowRequest {
                may_unshare: copies.iter().map(|copy| count_shared(&copy.old)).sum::<u64>() < relocation.max_shared_blocks,
                scratch: RELOCATION + result.windows as u64 * WINDOW_BLOCKS,
                goal: copies.last().map(|copy| copy.new.physical + u64::from(copy.new.len)),
                ..relocation.request(window)
            };
            let Some((transfers, _)) = self.transact(inode, access, wait, |tx| prepare_window(tx, inode.ino, request))? else { break };
            result.windows += 1;
            copies.extend(transfers);
            let batch = &copies[batch_start..];
            if count_runs(batch) >= MAX_RUNS_PER_BATCH || count_blocks(batch) >= WINDOW_BLOCKS {
                unreadable.extend(self.copy_data(batch)?);
                batch_start = copies.len();
            }
        }
        unreadable.extend(self.copy_data(&copies[batch_start..])?);
        copies.retain(|copy| !unreadable.contains(&copy.window()));
        result.unreadable = unreadable.pop_first();
        Ok((copies, result))
    }

    /// Runs a transaction without committing it, which gets its locks and blocks while applications can continue. The caller has no I/O lock,
    /// so the file may have changed, and errors of the transaction mean nothing. Returns `false` if it would have to wait.
    fn rehearse(
        &self,
        inode: &OpenInode,
        access: &InodeAccess,
        wait: Wait,
        mut body: impl FnMut(&mut Tx<'_>) -> Step<()>,
    ) -> Result<bool, FsError> {
        let uncommitted = |tx: &mut Tx<'_>| -> Step<()> {
            match body(tx).and_then(|()| quota::settle(tx)) {
                Ok(()) | Err(Stop::Error(_)) => Err(FsError::WouldBlock.into()),
                Err(stop) => Err(stop),
            }
        };
        match self.transact(inode, access, wait, uncommitted) {
            Ok(ran) => Ok(ran.is_some()),
            Err(FsError::WouldBlock) => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// Maps the copies. The caller has the exclusive I/O lock.
    fn switch(
        &self,
        inode: &OpenInode,
        access: &InodeAccess,
        tracking: &Tracking<'_>,
        (copies, mut result): (&[Transfer], Relocated),
        wait: Wait,
    ) -> Result<Relocated, FsError> {
        let mut moves = Vec::new();
        for copy in copies {
            let mut is_written = tracking.written_blocks(copy.window());
            if self.disabled.contains(Rule::KeepBlocksWrittenDuringMove) {
                is_written.fill(false);
            }
            moves.extend(copy.moves(&is_written).into_iter().map(|runs| (copy, runs)));
        }
        let held = access.held_locks(&inode.handle);
        let limit = self.transaction_limit();
        let mut needs = Needs::new();
        let mut rest = &moves[..];
        while !rest.is_empty() {
            let ran = self.volume.run_given(&held, &mut needs, wait, |tx| {
                let mut blocks = 0;
                let mut count = 0;
                while let Some((copy, runs)) = rest.get(count).filter(|_| count == 0 || tx.changed() < limit) {
                    blocks += copy.apply(tx, inode.ino, runs)?;
                    count += 1;
                }
                Ok((count, blocks))
            })?;
            let RunResult::Done((count, blocks), _) = ran else { return Ok(Relocated { windows: 0, ..result }) };
            result.blocks += blocks;
            result.shared_blocks += rest[..count].iter().map(|(_, runs)| count_shared(runs)).sum::<u64>();
            rest = &rest[count..];
        }
        Ok(result)
    }
}
