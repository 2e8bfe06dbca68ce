//! The thread that takes the turns. The queue chooses each job, and decides what follows its turn.
//!
//! A worker pauses between two turns while guests are busy and have enough space.

use super::Freeing;
use super::job::{Exit, TurnEnd};
use super::queue::{Departure, TURN_TIME, Turn, WorkerId};
use super::sweep::Target;
use crate::error::FsError;
use crate::file::open::open_inode::OpenInode;
use crate::metadata::cache::MAX_DIRTY_BLOCKS;
use crate::metadata::orphan::Reaping;
use crate::volume::reaper::Reaped;
use luna_format::pressure::MIN_FREE_PERCENT_FOR_PACED_FREEING;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// After a turn during which guests did I/O, the queue pauses for this many times as long as the turn took.
const PAUSE_FACTOR: u32 = 4;
/// An unmount, or a guest that needs the space, waits for the current pause.
const MAX_PAUSE: Duration = Duration::from_millis(500);

impl Freeing<'_> {
    /// Starts a worker if the queue needs one.
    pub(super) fn start_worker(&self) {
        let now = self.fs.volume.monotonic();
        if self.is_stopping() {
            return;
        }
        let Some(worker) = self.fs.freeing.lock().new_worker(now) else { return };
        let fs = Arc::clone(self.fs);
        self.fs.pool.spawn_background(move || fs.freeing().work(worker));
    }

    fn work(&self, worker: WorkerId) {
        let volume = &self.fs.volume;
        let mut served_before = self.fs.served_requests();
        while let Some(mut turn) = self.next_turn(worker) {
            let end = match self.take_turn(&mut turn) {
                Ok(end) => end,
                Err(error) => {
                    volume.log_background_error("cannot free deleted data; trying again later", Some(turn.inode.ino), &error);
                    TurnEnd::Postponed
                }
            };
            let took = volume.monotonic().saturating_sub(turn.begun);
            self.end_turn(turn, end);

            let served = self.fs.served_requests();
            // The daemon does not see the I/O of attached images.
            let are_guests_busy = served != served_before || self.fs.inodes.all().iter().any(|inode| inode.is_attached());
            served_before = served;
            if are_guests_busy && self.has_jobs() && !self.is_space_needed() {
                volume.sleep((took * PAUSE_FACTOR).min(MAX_PAUSE));
            }
        }
    }

    fn next_turn(&self, worker: WorkerId) -> Option<Turn> {
        if self.is_stopping() {
            return None;
        }
        let now = self.fs.volume.monotonic();
        self.fs.freeing.lock().next_turn(worker, now)
    }

    /// Sweeps first. If the file is deleted, reaps it with the time that is left.
    fn take_turn(&self, turn: &mut Turn) -> Result<TurnEnd, FsError> {
        let deadline = turn.begun + TURN_TIME;
        let target = if turn.reaping.is_some() { Target::DeletedVersion } else { Target::LiveVersion };
        let swept = turn.sweep.take_turn(self.fs, &turn.inode, target, deadline)?;
        let end = match (swept, &mut turn.reaping) {
            (TurnEnd::Disturbed, _) => return self.settle_disturbance(&turn.inode),
            (TurnEnd::Done, Some(reaping)) => self.reap_until(reaping, deadline)?,
            _ => swept,
        };
        if end == TurnEnd::Unfinished {
            self.write_changes()?;
            self.fs.volume.wait_until_changes_allowed();
        }
        Ok(end)
    }

    /// Decides which host continues a sweep that another host has disturbed. The host whose guest uses the image has priority.
    fn settle_disturbance(&self, inode: &OpenInode) -> Result<TurnEnd, FsError> {
        if self.fs.is_open_elsewhere(inode.ino)? == Some(true) {
            Ok(TurnEnd::Yielded)
        } else if inode.writers.load(Ordering::Acquire) > 0 {
            Ok(TurnEnd::Unfinished)
        } else {
            Ok(TurnEnd::Disturbed)
        }
    }

    fn reap_until(&self, reaping: &mut Reaping, deadline: Duration) -> Result<TurnEnd, FsError> {
        let volume = &self.fs.volume;
        loop {
            match reaping.step(volume)? {
                Some(Reaped::InUse) => return Ok(TurnEnd::Postponed),
                Some(_) => return Ok(TurnEnd::Done),
                None if volume.monotonic() >= deadline => return Ok(TurnEnd::Unfinished),
                None => {}
            }
        }
    }

    /// Writes what a turn has changed. Otherwise a guest's next flush would write the queue's records, or its next allocation would find
    /// the journal full.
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
        let Some(Departure { job, exit }) = self.fs.freeing.lock().end_turn(turn, end, now) else { return };
        match exit {
            Exit::Delegated => self.fs.freeing.lock().delegate(ino, job.markers),
            Exit::Finished => {
                volume.retention().note_swept(ino);
                self.reap_markers(job.markers);
            }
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
