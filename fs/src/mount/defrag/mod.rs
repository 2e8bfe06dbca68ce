//! The steps of `luna defrag`, and what they share with the daily pass (`pass.rs`). `file/defrag/relocate.rs` moves the data.

mod compaction;
mod pass;
pub(super) mod state;

use super::Fs;
use crate::error::{FsError, Step, Stop};
use crate::file::defrag::fragmentation::survey;
use crate::file::defrag::relocate::{MAX_REWRITES_PER_STEP, MAX_WINDOWS_PER_STEP, Relocated, Relocation};
use crate::file::defrag::relocation_plan::Rewrite;
use crate::file::defrag::relocation_state::WINDOW_BLOCKS;
use crate::file::open::open_inode::OpenInode;
use crate::metadata::transaction::Tx;
use crate::metadata::{inode, quota, version};
use crate::volume::{ImageEvent, Wait, statfs};
use luna_dlm::Mode;
use luna_format::attribute::Fragmentation;
use luna_format::inode::STAGED;
use luna_format::pressure::{
    MIN_FREE_PERCENT_FOR_BACKGROUND_DEFRAG, MIN_FREE_PERCENT_FOR_METADATA, MIN_FREE_PERCENT_FOR_REQUESTED_DEFRAG, Space,
};
use luna_format::retained::printable;
use luna_format::{BLOCK_U64, BlockNo, Ino};
use state::DefragState;
use std::sync::Arc;
use std::sync::atomic::Ordering;

const WINDOW_BYTES: u64 = WINDOW_BLOCKS * BLOCK_U64;
const UNREADABLE: &str = "the LUN cannot read a block";

/// What `luna status` shows about defragmentation on this host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DefragCounts {
    /// What the passes that are running may still copy.
    pub backlog_bytes: u64,
    /// Data that was moved since the mount, in the background or on request.
    pub moved_bytes: u64,
}

/// The result of [`Defragmenter::defragment`] or [`Defragmenter::defragment_within_budget`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DefragStep {
    /// Data that has a new location.
    pub moved_bytes: u64,
    /// The offset for the next step; `None` at the end of the file.
    pub next: Option<u64>,
    /// The offset of the first MiB that was skipped because the LUN cannot read it.
    pub unreadable: Option<u64>,
}

/// Defragments images, on request and in a daily pass.
pub struct Defragmenter<'a> {
    fs: &'a Arc<Fs>,
    state: &'a DefragState,
}

impl Fs {
    /// The defragmenter of this mount.
    pub fn defragmenter(self: &Arc<Self>) -> Defragmenter<'_> {
        Defragmenter { fs: self, state: &self.defrag }
    }
}

impl Defragmenter<'_> {
    /// The backlog and the work so far.
    pub fn counts(&self) -> DefragCounts {
        DefragCounts {
            backlog_bytes: self.state.backlog_blocks.load(Ordering::Relaxed) * BLOCK_U64,
            moved_bytes: self.state.moved_blocks.load(Ordering::Relaxed) * BLOCK_U64,
        }
    }

    /// Measures a part of a file or snapshot, from `offset` on, and returns the offset of the next part. The first one is at 0. It takes no lock
    /// from a host that writes the file.
    ///
    /// # Errors
    /// `Stale`: the file was removed.
    pub(crate) fn fragmentation(&self, ino: Ino, offset: u64) -> Result<(Fragmentation, Option<u64>), FsError> {
        let step = self.fs.run_reading([ino], |tx| survey(tx, ino, offset / WINDOW_BYTES))?;
        Ok((step.found, step.next.map(|window| window * WINDOW_BYTES)))
    }

    /// One step of `luna defrag`: moves up to 8 MiB of an image, from `offset` on. The first step is at 0. A step keeps no state, so a run can
    /// end anywhere, and the next one skips what is contiguous by then. Waits for other hosts.
    ///
    /// # Errors
    /// `Stale`: the file was removed. `Invalid`: it is a snapshot or not a regular file.
    /// `NoSpace`: the volume or its quota is nearly full. Also the errors of the LUN.
    pub fn defragment(&self, ino: Ino, offset: u64) -> Result<DefragStep, FsError> {
        self.defragment_step(ino, offset, Rewrite::Always)
    }

    /// Like [`Self::defragment`], but copies only what the daily pass would. If space is short, it moves just the blocks that are not shared.
    ///
    /// # Errors
    /// As for [`Self::defragment`].
    pub fn defragment_in_place(&self, ino: Ino, offset: u64) -> Result<DefragStep, FsError> {
        if offset == 0 {
            // The previous sweep has freed homes.
            self.fs.volume.reclaim_all()?;
        }
        self.defragment_step(ino, offset, self.rewrite_in_place())
    }

    fn rewrite_in_place(&self) -> Rewrite {
        Rewrite::IfMostlyDisplaced { min_seeks: self.state.policy.lock().min_seeks_for_rewrite }
    }

    fn defragment_step(&self, ino: Ino, offset: u64, rewrite: Rewrite) -> Result<DefragStep, FsError> {
        let found = self.fs.run_reading([ino], |tx| {
            version::require_image(tx, ino)?;
            survey(tx, ino, offset / WINDOW_BYTES)
        })?;
        let max_windows = if rewrite == Rewrite::Always { MAX_REWRITES_PER_STEP } else { MAX_WINDOWS_PER_STEP };
        let windows = &found.windows[..found.windows.len().min(max_windows)];
        let mut done = Relocated::default();
        let mut moved_blocks = 0;
        if !windows.is_empty() {
            // Each step checks the space, because a snapshot during a long run makes all further steps cost some.
            let min_free_percent = match rewrite {
                Rewrite::Always => MIN_FREE_PERCENT_FOR_REQUESTED_DEFRAG,
                Rewrite::IfMostlyDisplaced { .. } => MIN_FREE_PERCENT_FOR_BACKGROUND_DEFRAG,
            };
            let spare_blocks = || self.spare_blocks(ino, min_free_percent);
            let mut max_shared_blocks = spare_blocks()?;
            if max_shared_blocks == 0 && found.found.shared_bytes > 0 {
                self.fs.volume.refresh_free_space()?;
                max_shared_blocks = spare_blocks()?;
            }
            let rewritten_shared_blocks = (found.found.shared_bytes / BLOCK_U64).min(windows.len() as u64 * WINDOW_BLOCKS);
            if rewrite == Rewrite::Always && max_shared_blocks < rewritten_shared_blocks {
                return Err(FsError::NoSpace);
            }
            let inode = self.fs.inodes.get_or_insert(ino, &self.fs.volume.locks);
            let relocation = Relocation { windows, rewrite, max_blocks: u64::MAX, max_shared_blocks, wait: Wait::Yes, pauses_io: false };
            done = self.relocate_on_request(&inode, &relocation)?;
            moved_blocks = done.blocks;
            if done.windows == 0 {
                // A guest that discards all the time would interrupt every attempt.
                done = self.relocate_on_request(&inode, &Relocation { windows: &windows[..1], pauses_io: true, ..relocation })?;
                moved_blocks += done.blocks;
            }
        }
        let next = found.windows.get(done.windows).copied().or(found.next).map(|window| window * WINDOW_BYTES);
        let may_unshare = rewrite == Rewrite::Always && self.spare_blocks(ino, MIN_FREE_PERCENT_FOR_REQUESTED_DEFRAG)? > 0;
        self.compact_tree(
            &self.plan_compaction(ino, may_unshare)?,
            offset / BLOCK_U64..next.map_or(STAGED, |next| next / BLOCK_U64),
            Wait::Yes,
        )?;
        let unreadable = done.unreadable.map(|window| window * WINDOW_BYTES);
        unreadable.inspect(|offset| self.report_failure(ino, *offset, UNREADABLE));
        Ok(DefragStep { moved_bytes: moved_blocks * BLOCK_U64, next, unreadable })
    }

    /// The blocks that the volume and the quota of an image both have beyond `min_free_percent`. Retained images count as used.
    fn spare_blocks(&self, ino: Ino, min_free_percent: u64) -> Result<u64, FsError> {
        let spare = |space: Space| space.blocks_beyond(min_free_percent);
        // Two transactions, so that the image is not locked during a wait for the quota.
        let address = self.fs.run_reading([ino], |tx| Ok(inode::get(tx, ino)?.quota))?;
        let quota = self.fs.run_reading([], |tx| quota_space(tx, address))?;
        let volume = statfs(&self.fs.volume);
        // Moving a shared block also copies its tree nodes.
        if volume.metadata_room() < volume.blocks / 100 * MIN_FREE_PERCENT_FOR_METADATA {
            return Ok(0);
        }
        Ok(spare(Space { total_blocks: volume.blocks, free_blocks: volume.free }).min(quota.map_or(u64::MAX, spare)))
    }

    /// May wait for other hosts, so the caller must not hold the lock of the image.
    fn report_failure(&self, ino: Ino, offset: u64, reason: &str) {
        let path = self.fs.find_paths(&[ino].into()).remove(&ino).map_or_else(|| format!("inode {ino}"), |path| printable(path.as_bytes()));
        self.fs.volume.image_events.push(ImageEvent::DefragFailed { path, offset, reason: reason.into() });
    }

    fn relocate_on_request(&self, inode: &Arc<OpenInode>, relocation: &Relocation<'_>) -> Result<Relocated, FsError> {
        self.fs.io.wait_at_gate();
        let _turn = inode.take_version_turn();
        let done = self.while_open(inode, || {
            let hold = self.fs.volume.locks.hold(inode.handle.name(), Mode::Ex).map_err(|e| FsError::Withdrawn(e.to_string()))?;
            self.fs.io.relocate(inode, hold, relocation)
        });
        // A VM on another host is waiting for the lock.
        inode.handle.finished();
        done
    }

    /// Keeps the reaper and rollbacks away from a file during a relocation, and counts the result.
    fn while_open(&self, inode: &OpenInode, relocate: impl FnOnce() -> Result<Relocated, FsError>) -> Result<Relocated, FsError> {
        let file = self.fs.open_wait(inode.ino, libc::O_RDONLY)?;
        let done = relocate();
        self.fs.close(file);
        done.inspect(|done| _ = self.state.moved_blocks.fetch_add(done.blocks, Ordering::Relaxed))
    }
}

/// What this host can still allocate under the quota at `address`, if there is one.
fn quota_space(tx: &mut Tx<'_>, address: BlockNo) -> Step<Option<Space>> {
    if address == 0 {
        return Ok(None);
    }
    let limits = match quota::read_limits(tx, address) {
        // The quota was removed.
        Err(Stop::Error(FsError::Stale)) => return Ok(None),
        other => other?,
    };
    let free = limits.free.blocks + quota::read_grant(tx, address, tx.slot)?.blocks;
    Ok(Some(Space { total_blocks: limits.limit.blocks.max(0).cast_unsigned(), free_blocks: free.max(0).cast_unsigned() }))
}
