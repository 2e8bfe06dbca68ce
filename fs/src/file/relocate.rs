//! Rewrites fragmented windows of an image to contiguous locations, while applications read and write it.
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
//! - The copy is durable before the mapping that leads to it (R9), and no I/O to the old blocks is in flight when they are freed.

use super::extent_cache::clip;
use super::fragmentation::count_seeks;
use super::io::FileIo;
use super::mtime::PUNCH_STEP;
use super::open_inode::OpenInode;
use super::pages::InodeAccess;
use super::relocation_state::{Tracking, WINDOW_BLOCKS};
use crate::error::{FsError, Step, Stop};
use crate::metadata::extent::{self, RELOCATION, Run, RunKind};
use crate::metadata::rule::Rule;
use crate::metadata::transaction::Tx;
use crate::metadata::{alloc, inode, quota, version};
use crate::volume::{Needs, RunResult, Wait};
use luna_dlm::{Hold, Mode};
use luna_format::inode::{EXTENT_UNWRITTEN, Extent};
use luna_format::{BLOCK_U64, BlockNo, Ino};
use luna_lun::{AlignedBuf, Durability, LunError};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The windows of one call. Applications wait twice for all of them together.
pub(crate) const MAX_WINDOWS_PER_STEP: usize = 8;
/// One change of the extent tree replaces at most this many runs, because freeing each may change another bitmap.
const MAX_RUNS_PER_MOVE: usize = 8;

/// What to rewrite.
pub(crate) struct Relocation<'a> {
    /// The numbers of at most [`MAX_WINDOWS_PER_STEP`] windows, in ascending order.
    pub(crate) windows: &'a [u64],
    /// A window that has fewer seeks by now is left alone.
    pub(crate) min_seeks: usize,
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
    /// The next window has found no contiguous free space.
    pub(crate) lacks_space: bool,
}

/// A window and its new location.
struct WindowCopy {
    window: u64,
    /// The runs that had blocks when the copy began.
    old: Vec<Run>,
    /// The new blocks, as they are mapped for now. The first one is for the first block of `old`, and the others keep their distance.
    new: Extent,
}

enum Prepared {
    Copy(WindowCopy),
    NotFragmented,
    NoSpace,
}

impl WindowCopy {
    /// The position of a logical block in the new blocks.
    fn offset_of(&self, logical: u64) -> u64 {
        logical - self.old[0].logical
    }

    /// Divides the blocks that are not written into the arguments of [`extent::move_data`].
    fn moves(&self, is_written: &[bool]) -> Vec<Vec<Run>> {
        let mut first = self.window * WINDOW_BLOCKS;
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
        let offset = self.offset_of(runs[0].logical);
        let has_moved = extent::move_data(tx, ino, runs, self.new.logical + offset, self.new.physical + offset)?;
        Ok(runs.iter().filter(|run| has_moved && run.kind.data().is_some()).map(|run| run.len).sum())
    }
}

/// Reads the runs of a window, and allocates its new blocks at logical block `scratch`. `goal`: the end of the previous window's new blocks.
fn prepare_window(tx: &mut Tx<'_>, ino: Ino, window: u64, min_seeks: usize, scratch: u64, goal: Option<BlockNo>) -> Step<Prepared> {
    version::require_disk(tx, ino)?;
    let i = inode::get(tx, ino)?;
    if !i.has_extents() {
        return Ok(Prepared::NotFragmented);
    }
    let first = window * WINDOW_BLOCKS;
    let mut old = extent::map_all(tx, ino, first, i.size.div_ceil(BLOCK_U64).min(first + WINDOW_BLOCKS))?;
    old.retain(|run| run.kind != RunKind::Hole);
    let (Some(head), Some(tail)) = (old.first(), old.last()) else { return Ok(Prepared::NotFragmented) };
    if count_seeks(&old) < min_seeks {
        return Ok(Prepared::NotFragmented);
    }
    let len = tail.logical + tail.len - head.logical;
    let before = extent::map_all(tx, ino, first.saturating_sub(1), first)?;
    let behind_previous = before.first().and_then(|run| run.kind.data()).map(|at| at + 1);
    let Some(physical) = alloc::contiguous_data(tx, goal.or(behind_previous).or(head.kind.data()), len)? else {
        return Ok(Prepared::NoSpace);
    };
    version::found_family(tx, ino)?;
    let new = Extent { logical: scratch, physical, len: len as u32, flags: EXTENT_UNWRITTEN };
    extent::insert(tx, ino, new)?;
    Ok(Prepared::Copy(WindowCopy { window, old, new }))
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
        self.free_scratch(inode, &access)?;
        let relocated = self.copy_and_switch(inode, &access, relocation);
        let freed = self.free_scratch(inode, &access);
        // Otherwise the last close frees them.
        inode.allocated_ahead.fetch_or(freed.is_err(), Ordering::AcqRel);
        relocated
    }

    fn free_scratch(&self, inode: &OpenInode, access: &InodeAccess) -> Result<(), FsError> {
        let step = |tx: &mut Tx<'_>, from: u64| {
            let i = inode::get(tx, inode.ino)?;
            let has_blocks = i.family != 0 && i.has_extents();
            let end = if has_blocks { extent::end_of_allocation(tx, inode.ino)? } else { 0 };
            extent::punch(tx, inode.ino, from, end.min(RELOCATION + MAX_WINDOWS_PER_STEP as u64 * WINDOW_BLOCKS), PUNCH_STEP)
        };
        self.run_in_steps(inode, access, Wait::Yes, RELOCATION, step).map(drop)
    }

    fn copy_and_switch(&self, inode: &Arc<OpenInode>, access: &InodeAccess, relocation: &Relocation<'_>) -> Result<Relocated, FsError> {
        if let Some(&window) = relocation.windows.first() {
            self.rehearse(inode, access, |tx| prepare_window(tx, inode.ino, window, relocation.min_seeks, RELOCATION, None).map(drop))?;
        }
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
        for copy in &copies {
            let moves = copy.moves(&[false; WINDOW_BLOCKS as usize]);
            self.rehearse(inode, access, |tx| moves.iter().try_for_each(|runs| copy.apply(tx, inode.ino, runs).map(drop)))?;
        }
        let exclusive = self.lock_exclusive(inode);
        if exclusive.number() != next_number && !self.disabled.contains(Rule::AbandonInterruptedMove) {
            return Ok(Relocated::default());
        }
        // Applications are waiting, so this must wait neither for another host nor for a thaw.
        self.switch(inode, access, &tracking, (&copies, prepared), Wait::ForLun)
    }

    /// Allocates and fills the new blocks. Also returns what the result will be if all copies are mapped.
    fn copy_windows(
        &self,
        inode: &OpenInode,
        access: &InodeAccess,
        relocation: &Relocation<'_>,
        wait: Wait,
    ) -> Result<(Vec<WindowCopy>, Relocated), FsError> {
        let mut copies = Vec::<WindowCopy>::new();
        let mut result = Relocated::default();
        for &window in relocation.windows {
            let is_awaited =
                inode.io_lock.is_wanted() || inode.awaited.load(Ordering::Acquire) > 0 || inode.handle.available_mode() != Mode::Ex;
            if result.windows > 0 && is_awaited {
                break;
            }
            let scratch = RELOCATION + copies.len() as u64 * WINDOW_BLOCKS;
            let goal = copies.last().map(|copy| copy.new.physical + u64::from(copy.new.len));
            let prepare = |tx: &mut Tx<'_>| prepare_window(tx, inode.ino, window, relocation.min_seeks, scratch, goal);
            let Some((prepared, _)) = self.transact(inode, access, wait, prepare)? else { break };
            match prepared {
                Prepared::Copy(copy) => {
                    self.copy_data(inode.ino, &copy)?;
                    copies.push(copy);
                }
                Prepared::NotFragmented => {}
                Prepared::NoSpace => {
                    result.lacks_space = true;
                    break;
                }
            }
            result.windows += 1;
        }
        Ok((copies, result))
    }

    fn copy_data(&self, ino: Ino, copy: &WindowCopy) -> Result<(), FsError> {
        let byte_of = |logical| (copy.offset_of(logical) * BLOCK_U64) as usize;
        let sources: Vec<(Run, usize)> =
            copy.old.iter().filter(|run| run.kind.data().is_some()).map(|run| (*run, byte_of(run.logical))).collect();
        let buffer = Arc::new(Mutex::new(Ok::<_, LunError>(AlignedBuf::new((u64::from(copy.new.len) * BLOCK_U64) as usize))));
        let disk = Arc::clone(&self.volume.disk);
        let requests = sources.clone();
        let destination = Arc::clone(&buffer);
        self.volume.send_at_once(sources.len(), move |n| {
            let (run, start) = requests[n];
            let mut part = AlignedBuf::new((run.len * BLOCK_U64) as usize);
            let read = disk.read_at(part.bytes_mut(), run.kind.data().unwrap_or(0) * BLOCK_U64);
            match (&mut *destination.lock(), read) {
                (Ok(whole), Ok(())) => whole.bytes_mut()[start..start + part.bytes().len()].copy_from_slice(part.bytes()),
                (whole, Err(error)) => *whole = Err(error),
                (Err(_), Ok(())) => {}
            }
        });
        let data = std::mem::replace(&mut *buffer.lock(), Ok(AlignedBuf::empty()))?;
        for adjacent in sources.chunk_by(|(a, _), (b, _)| a.logical + a.len == b.logical) {
            let (_, start) = adjacent[0];
            let len = adjacent.iter().map(|(run, _)| run.len * BLOCK_U64).sum::<u64>() as usize;
            let at = copy.new.physical * BLOCK_U64 + start as u64;
            let bytes = &data.bytes()[start..start + len];
            self.write_copy(ino, at, bytes)?;
        }
        Ok(())
    }

    /// Counts as a transfer, so that this host does not leave the cluster unfenced while the write may still arrive.
    fn write_copy(&self, ino: Ino, at: u64, bytes: &[u8]) -> Result<(), FsError> {
        self.in_flight.fetch_add(1, Ordering::SeqCst);
        let written = if self.has_ended() {
            Err(FsError::ended())
        } else if self.disabled.contains(Rule::FlushBeforeMove) {
            self.volume.disk.write_at(bytes, at, Durability::Plain).map_err(FsError::from)
        } else {
            self.write_at(ino, at, bytes, Durability::Plain)
        };
        self.in_flight.fetch_sub(1, Ordering::SeqCst);
        written
    }

    /// Runs a transaction without committing it, which gets its locks and blocks while applications can continue. The caller has no I/O lock,
    /// so the file may have changed, and errors of the transaction mean nothing.
    fn rehearse(&self, inode: &OpenInode, access: &InodeAccess, mut body: impl FnMut(&mut Tx<'_>) -> Step<()>) -> Result<(), FsError> {
        let uncommitted = |tx: &mut Tx<'_>| -> Step<()> {
            match body(tx).and_then(|()| quota::settle(tx)) {
                Ok(()) | Err(Stop::Error(_)) => Err(FsError::WouldBlock.into()),
                Err(stop) => Err(stop),
            }
        };
        match self.transact(inode, access, Wait::Yes, uncommitted) {
            Ok(_) | Err(FsError::WouldBlock) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Maps the copies. The caller has the exclusive I/O lock.
    fn switch(
        &self,
        inode: &OpenInode,
        access: &InodeAccess,
        tracking: &Tracking<'_>,
        (copies, mut result): (&[WindowCopy], Relocated),
        wait: Wait,
    ) -> Result<Relocated, FsError> {
        let mut moves = Vec::new();
        for copy in copies {
            let mut is_written = tracking.written_blocks(copy.window);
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
            let RunResult::Done((count, blocks), _) = ran else { return Ok(Relocated { blocks: result.blocks, ..Relocated::default() }) };
            result.blocks += blocks;
            rest = &rest[count..];
        }
        Ok(result)
    }
}
