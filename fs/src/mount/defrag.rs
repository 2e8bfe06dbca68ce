//! Decides when images are defragmented: step by step for `luna defrag`, and in the background for the windows that copy-on-write has
//! fragmented. `file/relocate.rs` moves the data.
//!
//! The background job leaves alone the images that another host is using, and takes no space that others may need. It yields to the I/O of applications.

use super::Fs;
use crate::error::{FsError, Step, Stop};
use crate::file::fragmentation::{MIN_SEEKS_FOR_AUTO_DEFRAG, MIN_SEEKS_FOR_DEFRAG, survey};
use crate::file::open_inode::OpenInode;
use crate::file::relocate::{MAX_WINDOWS_PER_STEP, Relocated, Relocation};
use crate::file::relocation_state::WINDOW_BLOCKS;
use crate::metadata::transaction::Tx;
use crate::metadata::{inode, quota, version};
use luna_dlm::Mode;
use luna_format::attribute::Fragmentation;
use luna_format::{BLOCK_U64, Ino};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

const WINDOW_BYTES: u64 = WINDOW_BLOCKS * BLOCK_U64;
/// The background job copies only while at least this part of the volume, and of the image's quota, is free.
const MIN_FREE_DIVISOR: u64 = 5;
/// `luna defrag` copies shared data only while this part of the volume stays free for the VMs.
const HEADROOM_DIVISOR: u64 = 50;
const MAX_STEP_BLOCKS: u64 = MAX_WINDOWS_PER_STEP as u64 * WINDOW_BLOCKS;
/// After a step during which applications did I/O, the job pauses for this many times as long as the step took.
const PAUSE_FACTOR: u32 = 4;
/// The longest of these pauses, because an unmount waits for it.
const MAX_PAUSE: Duration = Duration::from_secs(1);
/// One image keeps the job for at most this many steps in a row.
const MAX_STEPS_PER_TURN: usize = 64;
/// Each step ends the direct mapping of an attached image, so those get their turn only this often, and a longer one.
const ATTACHED_INTERVAL: Duration = Duration::from_secs(600);
const MAX_STEPS_PER_ATTACHED_TURN: usize = 512;

/// What `luna status` shows about defragmentation on this host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DefragCounts {
    /// The windows that wait for the background job. Not 0 while it runs.
    pub backlog_bytes: u64,
    /// Data that was moved since the mount, in the background or on request.
    pub moved_bytes: u64,
}

/// The result of [`Fs::defragment`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DefragStep {
    /// Data that has a new location.
    pub moved_bytes: u64,
    /// The offset for the next step; `None` at the end of the file.
    pub next: Option<u64>,
    /// The data at `next` cannot be moved, because the volume has no free run that is long enough.
    pub lacks_contiguous_space: bool,
}

impl Fs {
    /// Images are no longer defragmented in the background.
    pub fn disable_auto_defrag(&self) {
        self.io.defragments.store(false, Ordering::Relaxed);
    }

    /// The backlog and the work so far.
    pub fn defrag_counts(&self) -> DefragCounts {
        let waiting: usize = self.inodes.all().iter().map(|inode| waiting_windows(inode)).sum();
        let windows = waiting.max(usize::from(self.auto_defrag.is_running.load(Ordering::Acquire)));
        let moved_bytes = self.auto_defrag.moved_blocks.load(Ordering::Relaxed) * BLOCK_U64;
        DefragCounts { backlog_bytes: windows as u64 * WINDOW_BYTES, moved_bytes }
    }

    /// Measures a part of a file or snapshot, from `offset` on, and returns the offset of the next part. The first one is at 0. It takes no lock
    /// from a host that writes the file.
    ///
    /// # Errors
    /// `Stale`: the file was removed.
    pub(crate) fn fragmentation(&self, ino: Ino, offset: u64) -> Result<(Fragmentation, Option<u64>), FsError> {
        let step = self.run_reading([ino], |tx| survey(tx, ino, offset / WINDOW_BYTES))?;
        Ok((step.found, step.next.map(|window| window * WINDOW_BYTES)))
    }

    /// One step of `luna defrag`: moves up to 8 MiB of an image, from `offset` on. The first step is at 0. A step keeps no state, so a run can
    /// end anywhere, and the next one skips what is contiguous by then. Waits for other hosts.
    ///
    /// # Errors
    /// `Stale`: the file was removed. `Invalid`: it is a snapshot or no regular file. `NotSupported`: the volume has feature
    /// level 1. `NoSpace`: the volume or its quota is nearly full. Also the errors of the LUN.
    pub fn defragment(self: &Arc<Self>, ino: Ino, offset: u64) -> Result<DefragStep, FsError> {
        self.require_level()?;
        let found = self.run_reading([ino], |tx| {
            version::require_disk(tx, ino)?;
            survey(tx, ino, offset / WINDOW_BYTES)
        })?;
        let windows = &found.windows[..found.windows.len().min(MAX_WINDOWS_PER_STEP)];
        let mut done = Relocated::default();
        let mut moved_blocks = 0;
        if !windows.is_empty() {
            self.require_space_for_step(ino, windows.len() as u64 * WINDOW_BLOCKS, found.found.shared_bytes > 0)?;
            let inode = self.inodes.get_or_insert(ino, &self.volume.locks);
            let mut relocation = Relocation { windows, min_seeks: MIN_SEEKS_FOR_DEFRAG, pauses_io: false };
            done = self.relocate_on_request(&inode, &relocation)?;
            moved_blocks = done.blocks;
            if done.windows == 0 {
                if done.lacks_space {
                    // The earlier steps have freed blocks, and other hosts may have.
                    self.volume.refresh_free_space()?;
                }
                // A guest that discards all the time would interrupt every attempt.
                relocation = Relocation { windows: &windows[..1], pauses_io: !done.lacks_space, ..relocation };
                done = self.relocate_on_request(&inode, &relocation)?;
                moved_blocks += done.blocks;
            }
        }
        let next = found.windows.get(done.windows).copied().or(found.next).map(|window| window * WINDOW_BYTES);
        Ok(DefragStep { moved_bytes: moved_blocks * BLOCK_U64, next, lacks_contiguous_space: done.lacks_space && done.windows == 0 })
    }

    /// Each step checks this, because a snapshot during a long run makes all further steps cost space. Retained images count as used: an
    /// allocation that found no room would purge them.
    fn require_space_for_step(&self, ino: Ino, step_blocks: u64, copies_shared_data: bool) -> Result<(), FsError> {
        let has_headroom = || {
            let (blocks, free) = self.volume.space();
            !copies_shared_data || free >= blocks / HEADROOM_DIVISOR + step_blocks
        };
        if !has_headroom() {
            self.volume.refresh_free_space()?;
        }
        let has_room = has_headroom() && self.run_reading([ino], |tx| has_quota_to_spare(tx, ino, step_blocks, HEADROOM_DIVISOR))?;
        if has_room { Ok(()) } else { Err(FsError::NoSpace) }
    }

    fn relocate_on_request(self: &Arc<Self>, inode: &Arc<OpenInode>, relocation: &Relocation<'_>) -> Result<Relocated, FsError> {
        self.io.wait_at_gate();
        let _turn = inode.take_version_turn();
        let done = self.while_open(inode, || {
            let hold = self.volume.locks.hold(inode.handle.name(), Mode::Ex).map_err(|e| FsError::Withdrawn(e.to_string()))?;
            self.io.relocate(inode, hold, relocation)
        });
        // A VM on another host is waiting for the lock.
        inode.handle.finished();
        done
    }

    /// Keeps the reaper and rollbacks away from a file during a relocation, and counts the result.
    fn while_open(
        self: &Arc<Self>,
        inode: &OpenInode,
        relocate: impl FnOnce() -> Result<Relocated, FsError>,
    ) -> Result<Relocated, FsError> {
        let file = self.open_wait(inode.ino, libc::O_RDONLY)?;
        // A host of an earlier release tells only by this lock that it has the image attached.
        let done = self.while_detached(&[inode.ino], relocate);
        self.close(file);
        done.inspect(|done| _ = self.auto_defrag.moved_blocks.fetch_add(done.blocks, Ordering::Relaxed))
    }

    /// Called once a second: starts the background job if it has work.
    pub(super) fn start_auto_defrag(self: &Arc<Self>) {
        let now = self.volume.monotonic();
        let is_attached_due = now >= *self.auto_defrag.attached_due.lock();
        let mut images = self.inodes.all();
        images.retain(|inode| waiting_windows(inode) > 0 && (is_attached_due || !inode.is_attached()));
        if images.is_empty() || self.auto_defrag.is_running.swap(true, Ordering::AcqRel) {
            return;
        }
        let fs = Arc::clone(self);
        self.pool.spawn(move || {
            for inode in images.iter().filter_map(|inode| fs.inodes.get_used(inode.ino)) {
                if let Err(error) = fs.defragment_in_background(&inode) {
                    tracing::debug!(ino = inode.ino, %error, "cannot defragment an image in the background");
                    inode.fragmented.clear();
                }
                if inode.is_attached() {
                    *fs.auto_defrag.attached_due.lock() = fs.volume.monotonic() + ATTACHED_INTERVAL;
                }
            }
            fs.auto_defrag.is_running.store(false, Ordering::Release);
        });
    }

    /// One turn of the background job for an image. What it cannot do now stays queued. After an error, the caller forgets the queue.
    fn defragment_in_background(self: &Arc<Self>, inode: &Arc<OpenInode>) -> Result<(), FsError> {
        let mut from = 0;
        let max_steps = if inode.is_attached() { MAX_STEPS_PER_ATTACHED_TURN } else { MAX_STEPS_PER_TURN };
        for _ in 0..max_steps {
            let is_frozen = self.io.is_gate_closed() || self.volume.freeze.check_allowed().is_err();
            if is_frozen || self.stopping.load(Ordering::Acquire) || waiting_windows(inode) == 0 {
                return Ok(());
            }
            if !self.has_space_to_spare(inode.ino)? {
                return Err(FsError::NoSpace);
            }
            let began = self.volume.monotonic();
            let served_before = self.served_requests();
            let windows = inode.fragmented.take(from, MAX_WINDOWS_PER_STEP);
            let done = self.try_relocate(inode, &windows)?;
            if done.lacks_space {
                return Err(FsError::NoSpace);
            }
            windows[done.windows..].iter().for_each(|window| inode.fragmented.insert(*window));
            let Some(last) = windows[..done.windows].last() else { return Ok(()) };
            from = last + 1;
            if self.served_requests() != served_before && !inode.is_attached() {
                self.volume.sleep((self.volume.monotonic().saturating_sub(began) * PAUSE_FACTOR).min(MAX_PAUSE));
            }
        }
        Ok(())
    }

    /// Does nothing if a snapshot command or another host is using the image.
    fn try_relocate(self: &Arc<Self>, inode: &Arc<OpenInode>, windows: &[u64]) -> Result<Relocated, FsError> {
        let Some(_turn) = inode.version_turn.try_take().filter(|_| !windows.is_empty()) else { return Ok(Relocated::default()) };
        self.while_open(inode, || {
            let hold = inode.handle.try_hold(Mode::Ex).or_else(|| self.volume.locks.try_upgrade(inode.handle.name()).ok());
            let relocation = Relocation { windows, min_seeks: MIN_SEEKS_FOR_AUTO_DEFRAG, pauses_io: false };
            hold.map_or_else(|| Ok(Relocated::default()), |hold| self.io.relocate(inode, hold, &relocation))
        })
    }

    /// The reads and writes that the open files have had. Only changes of this number mean anything.
    fn served_requests(&self) -> u64 {
        self.inodes.all().iter().fold(0, |sum, inode| sum.wrapping_add(inode.usage.served()))
    }

    /// Whether the LUN, the volume and the quota of an image all have room for copies that nobody has asked for.
    fn has_space_to_spare(&self, ino: Ino) -> Result<bool, FsError> {
        let (blocks, free) = self.volume.space();
        if self.volume.disk.is_full() || free < blocks / MIN_FREE_DIVISOR {
            return Ok(false);
        }
        self.run_reading([ino], |tx| has_quota_to_spare(tx, ino, MAX_STEP_BLOCKS, MIN_FREE_DIVISOR))
    }
}

/// The backlog of an image. It is kept, but does not count, while only readers have the image open. The last close ends it.
fn waiting_windows(inode: &OpenInode) -> usize {
    if inode.writers.load(Ordering::Acquire) == 0 { 0 } else { inode.fragmented.count() }
}

/// Whether a step leaves the quota of an image at least its limit divided by `divisor`.
fn has_quota_to_spare(tx: &mut Tx<'_>, ino: Ino, step_blocks: u64, divisor: u64) -> Step<bool> {
    let address = inode::get(tx, ino)?.quota;
    if address == 0 {
        return Ok(true);
    }
    let limits = match quota::read_limits(tx, address) {
        // The quota was removed.
        Err(Stop::Error(FsError::Stale)) => return Ok(true),
        other => other?,
    };
    let free = limits.free.blocks + quota::read_grant(tx, address, tx.slot)?.blocks;
    Ok(free - step_blocks.cast_signed() >= limits.limit.blocks / divisor.cast_signed())
}
