//! The queue of this host that frees the blocks of deleted snapshots and of large deleted files.
//!
//! One thread works in short turns, and pauses in between while guests are busy and have enough space.
//!
//! Invariant: a job may be dropped after any turn. The orphan directory leads the reaper back to it, directly or through a marker
//! (`metadata/sweep_marker.rs`).

mod batch;
mod delegation;
mod progress;
pub(super) mod queue;
mod sweep;
#[cfg(test)]
mod tests;

use super::Fs;
use crate::error::FsError;
use crate::file::open::open_inode::OpenInodeRef;
use crate::metadata::cache::MAX_DIRTY_BLOCKS;
use crate::metadata::orphan::Reaping;
use crate::metadata::{inode, lock_names};
use crate::volume::reaper::{self, Reaped};
use delegation::Delegation;
use luna_format::inode::{FLAG_SWEEP, Inode};
use luna_format::pressure::MIN_FREE_PERCENT_FOR_PACED_FREEING;
use luna_format::{BLOCK_U64, BlockNo, Ino};
use progress::TurnEnd;
use queue::{Job, TURN_TIME, Turn};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// After a turn during which guests did I/O, the queue pauses for this many times as long as the turn took.
const PAUSE_FACTOR: u32 = 4;
/// An unmount, or a guest that needs the space, waits for the current pause.
const MAX_PAUSE: Duration = Duration::from_millis(500);

/// What `luna status` shows about the queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FreeingBacklog {
    /// The images and deleted files that have blocks to free.
    pub files: u64,
    /// An estimate of their space, as far as it has been counted.
    pub bytes: u64,
}

/// Frees space in the background.
pub struct Freeing<'a> {
    fs: &'a Arc<Fs>,
}

impl Fs {
    /// The queue of this mount.
    pub fn freeing(self: &Arc<Self>) -> Freeing<'_> {
        Freeing { fs: self }
    }
}

impl Freeing<'_> {
    /// The work that is left, including what this host has left to others.
    pub fn backlog(&self) -> FreeingBacklog {
        let queue = self.fs.freeing.lock();
        let own_blocks = queue.jobs.values().map(|job| job.remaining_blocks);
        let delegated_blocks = queue.delegations.values().map(Delegation::remaining_blocks);
        FreeingBacklog {
            files: (queue.jobs.len() + queue.delegations.len()) as u64,
            bytes: own_blocks.chain(delegated_blocks).fold(0, u64::saturating_add).saturating_mul(BLOCK_U64),
        }
    }

    /// Queues the sweep of a version that has `FLAG_SWEEP`.
    pub(crate) fn sweep_soon(&self, inode: OpenInodeRef) {
        self.add(inode, |_| ());
    }

    /// A host that has the image open sweeps it itself, because its guest needs the same lock. The request for the open lock announces the
    /// work to that host. May wait for other hosts.
    pub(super) fn sweep_unless_open_elsewhere(&self, inode: OpenInodeRef, marker: Option<Ino>) -> Result<(), FsError> {
        if self.fs.is_open_elsewhere(inode.ino)? == Some(true) {
            self.fs.freeing.lock().delegate(inode.ino, marker);
        } else {
            self.add(inode, |job| job.markers.extend(marker));
        }
        Ok(())
    }

    /// Called once a second for each inode in use: looks for a sweep if another host has asked whether the file is open here.
    pub(super) fn follow_announcement(&self, ino: Ino) {
        if self.fs.volume.is_read_only() || !self.fs.volume.locks.take_remote_request(&lock_names::open(ino)) {
            return;
        }
        let fs = Arc::clone(self.fs);
        self.fs.pool.spawn_background(move || {
            // After an error, the other host takes the sweep back.
            if let Ok(Some(_)) = fs.freeing().unswept(ino)
                && let Some(inode) = fs.inodes.get_used(ino)
            {
                fs.freeing().sweep_soon(inode);
            }
        });
    }

    /// The fields of a version, if it needs a sweep. May wait for other hosts.
    fn unswept(&self, ino: Ino) -> Result<Option<Inode>, FsError> {
        match self.fs.run_reading([ino], |tx| inode::get(tx, ino)) {
            Err(FsError::Stale) => Ok(None),
            fields => Ok(Some(fields?).filter(|fields| fields.flags & FLAG_SWEEP != 0)),
        }
    }

    fn check_delegation(&self, ino: Ino) {
        let volume = &self.fs.volume;
        let Ok(Some(fields)) = self.unswept(ino) else {
            // A marker whose sweep is unfinished stays, and leads back here.
            let ended = self.fs.freeing.lock().delegations.remove(&ino);
            return ended.into_iter().flat_map(|delegation| delegation.markers).for_each(|marker| _ = reaper::reap(volume, marker));
        };
        let now = volume.monotonic();
        let is_neglected = self.fs.freeing.lock().delegations.get_mut(&ino).is_some_and(|delegation| {
            delegation.end_check(fields, now);
            delegation.is_neglected()
        });
        if is_neglected {
            self.sweep_soon(self.fs.inodes.get_or_insert(ino, &volume.locks));
        }
    }

    fn start_due_checks(&self) {
        let now = self.fs.volume.monotonic();
        let mut queue = self.fs.freeing.lock();
        let due: Vec<Ino> =
            queue.delegations.iter_mut().filter_map(|(ino, delegation)| delegation.begin_check(now).then_some(*ino)).collect();
        drop(queue);
        if !due.is_empty() {
            let fs = Arc::clone(self.fs);
            self.fs.pool.spawn_background(move || {
                let freeing = fs.freeing();
                due.into_iter().take_while(|_| !freeing.is_stopping()).for_each(|ino| freeing.check_delegation(ino));
            });
        }
    }

    pub(super) fn continue_reaping(&self, ino: Ino, progress: Reaping) {
        self.add(self.fs.inodes.get_or_insert(ino, &self.fs.volume.locks), |job| {
            job.reaping = Some(progress);
            job.remaining_blocks = progress.remaining_blocks;
        });
    }

    pub(super) fn is_reaping(&self, ino: Ino) -> bool {
        self.fs.freeing.lock().jobs.get(&ino).is_some_and(|job| job.reaping.is_some())
    }

    /// Whether a job may free space in this quota, or anywhere if there is none.
    pub(super) fn has_jobs_in(&self, quota: Option<BlockNo>) -> bool {
        self.fs.freeing.lock().jobs.values().any(|job| quota.zip(job.quota).is_none_or(|(wanted, own)| wanted == own))
    }

    pub(super) fn has_delegations(&self) -> bool {
        !self.fs.freeing.lock().delegations.is_empty()
    }

    pub(super) fn has_sweeps(&self) -> bool {
        self.fs.freeing.lock().jobs.values().any(|job| job.reaping.is_none())
    }

    #[cfg(test)]
    pub(crate) fn has_postponed_jobs(&self) -> bool {
        self.fs.freeing.lock().jobs.values().any(|job| job.is_postponed)
    }

    /// Called once a second: continues the jobs that had to wait.
    pub(crate) fn resume(&self) {
        self.fs.freeing.lock().jobs.values_mut().for_each(|job| job.is_postponed = false);
        self.start_due_checks();
        self.start_worker();
    }

    fn add(&self, inode: OpenInodeRef, update: impl FnOnce(&mut Job)) {
        inode.must_sweep.store(false, Ordering::Release);
        if self.fs.volume.is_read_only() {
            return;
        }
        let inode = Arc::new(inode);
        update(self.fs.freeing.lock().request(&inode));
        self.start_worker();
    }

    fn is_stopping(&self) -> bool {
        self.fs.stopping.load(Ordering::Acquire)
    }

    fn start_worker(&self) {
        let now = self.fs.volume.monotonic();
        let worker = if self.is_stopping() { None } else { self.fs.freeing.lock().new_worker(now) };
        if let Some(worker) = worker {
            let fs = Arc::clone(self.fs);
            self.fs.pool.spawn_background(move || fs.freeing().work(worker));
        }
    }

    fn work(&self, worker: u64) {
        let volume = &self.fs.volume;
        let next_turn = |now| self.fs.freeing.lock().next_turn(worker, now);
        let mut served = self.fs.served_requests();
        while !self.is_stopping()
            && let Some(mut turn) = next_turn(volume.monotonic())
        {
            let end = self.take_turn(&mut turn).unwrap_or_else(|error| {
                volume.log_background_error("cannot free deleted data; trying again later", Some(turn.inode.ino), &error);
                TurnEnd::Postponed
            });
            let took = volume.monotonic().saturating_sub(turn.begun);
            self.end_turn(turn, end);
            // The daemon does not see the I/O of attached images.
            let are_guests_busy = std::mem::replace(&mut served, self.fs.served_requests()) != served
                || self.fs.inodes.all().iter().any(|inode| inode.is_attached());
            if are_guests_busy && self.has_jobs_in(None) && !self.is_space_needed() {
                volume.sleep((took * PAUSE_FACTOR).min(MAX_PAUSE));
            }
        }
    }

    fn take_turn(&self, turn: &mut Turn) -> Result<TurnEnd, FsError> {
        let deadline = turn.begun + TURN_TIME;
        let volume = &self.fs.volume;
        let mut end = turn.sweep.take_turn(self.fs, &turn.inode, turn.reaping.is_some(), deadline)?;
        if end == TurnEnd::Disturbed {
            return Ok(match self.fs.is_open_elsewhere(turn.inode.ino)? {
                Some(true) => TurnEnd::Yielded,
                _ if turn.inode.writers.load(Ordering::Acquire) > 0 => TurnEnd::Unfinished,
                _ => end,
            });
        }
        while end == TurnEnd::Done
            && let Some(reaping) = &mut turn.reaping
        {
            match reaping.step(volume)? {
                Some(Reaped::InUse) => end = TurnEnd::Postponed,
                Some(_) => break,
                None if volume.monotonic() >= deadline => end = TurnEnd::Unfinished,
                None => {}
            }
        }
        if end == TurnEnd::Unfinished {
            self.write_changes()?;
            volume.wait_until_changes_allowed()?;
        }
        Ok(end)
    }

    /// Otherwise a guest's next flush would write the queue's records, or its next allocation would find the journal full.
    fn write_changes(&self) -> Result<(), FsError> {
        let volume = &self.fs.volume;
        volume.journal.flush_to(volume.journal.running()).map_err(|error| volume.journal_failed(&error))?;
        volume.reclaim_without_waiting();
        let (_, dirty_blocks) = volume.meta_counts();
        if dirty_blocks > MAX_DIRTY_BLOCKS / 2 || volume.journal.stats().used_blocks > volume.sb().journal_blocks / 3 {
            volume.write_back_all()?;
        }
        Ok(())
    }

    fn end_turn(&self, turn: Turn, end: TurnEnd) {
        let volume = &self.fs.volume;
        let ino = turn.inode.ino;
        let now = volume.monotonic();
        let finished = self.fs.freeing.lock().end_turn(turn, end, now);
        let Some(job) = finished else { return };
        if end == TurnEnd::Yielded {
            self.fs.freeing.lock().delegate(ino, job.markers);
        } else {
            volume.retention().note_swept(ino);
            // The reaper tries again after a failure, and reports it.
            job.markers.into_iter().for_each(|marker| _ = reaper::reap(volume, marker));
        }
    }

    fn is_space_needed(&self) -> bool {
        let volume = &self.fs.volume;
        let (total_blocks, _) = volume.space();
        volume.free_data_blocks() < total_blocks / 100 * MIN_FREE_PERCENT_FOR_PACED_FREEING
            || volume.disk.is_full()
            || volume.removed.is_awaited(volume.monotonic())
    }
}
