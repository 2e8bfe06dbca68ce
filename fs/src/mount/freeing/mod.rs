//! The queue of this host that frees the blocks of deleted snapshots and of large deleted files, in the background.
//!
//! # The work
//!
//! A *version* is an image or a snapshot. Its *deadlist* has the blocks that it has inherited from an older snapshot and no longer maps.
//!
//! - A **sweep** follows the deletion of a snapshot. The snapshot's child then owns some of the blocks on its deadlist. Nothing maps them
//!   any more, so the sweep walks the list and frees them. The child has `FLAG_SWEEP` until that is done.
//! - **Reaping** frees a deleted file. The *reaper* (`volume/reaper.rs`) does that for the files in the orphan directory, and passes the
//!   large ones to this queue.
//! - A **marker** is the inode of the deleted snapshot. It stays in the orphan directory and names the child, so that the reaper finds
//!   an unfinished sweep after a crash (`metadata/sweep_marker.rs`).
//!
//! # Who does it
//!
//! - A **job** is the sweep and the reaping of one inode on this host.
//! - A **worker** is a thread that works on one job for a **turn** of 25 ms, and then asks the queue for the next turn.
//! - A **tick** is the call of [`Freeing::resume`] once a second. It continues whatever had to wait.
//! - A **delegation** is a sweep that this host leaves to a host that has the image open, because that host's guest needs the same lock.
//!   This host checks the progress, and takes the sweep back if there is none.
//! - An **announcement** tells the other host of such a sweep. It is no message of its own: this host requests the image's open lock to
//!   learn whether it is open elsewhere, and the holder notices that request.
//!
//! | module | job |
//! |---|---|
//! | `job`, `delegation` | the two state machines, which are pure |
//! | `queue` | holds the jobs and delegations, and chooses the next turn |
//! | `worker` | takes turns, and paces them |
//! | `sweep`, `batch`, `progress` | one turn of a sweep, its transactions, and what it keeps for the next turn |
//! | this file | takes requests from the rest of the mount, and performs the checks of delegations |
//!
//! Invariant: a job may be dropped after any turn. The orphan directory leads the reaper back to it, directly or through a marker.

mod batch;
mod delegation;
mod job;
mod progress;
pub(super) mod queue;
mod sweep;
#[cfg(test)]
mod tests;
mod worker;

use super::Fs;
use crate::error::FsError;
use crate::file::open::open_inode::OpenInodeRef;
use crate::metadata::orphan::Reaping;
use crate::metadata::{inode, lock_names};
use crate::volume::reaper;
use delegation::{Delegation, Verdict};
use luna_format::inode::{FLAG_SWEEP, Inode};
use luna_format::{BLOCK_U64, BlockNo, Ino};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// What a request adds to a job.
enum Work {
    /// The sweep of a version, and the marker that has led to it.
    Sweep { marker: Option<Ino> },
    /// The rest of a deleted file.
    Reaping(Reaping),
}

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
        self.add(inode, Work::Sweep { marker: None });
    }

    /// Queues a sweep, or announces and delegates it if another host has the image open. May wait for other hosts.
    pub(super) fn sweep_unless_open_elsewhere(&self, inode: OpenInodeRef, marker: Option<Ino>) -> Result<(), FsError> {
        if self.fs.is_open_elsewhere(inode.ino)? == Some(true) {
            self.fs.freeing.lock().delegate(inode.ino, marker);
        } else {
            self.add(inode, Work::Sweep { marker });
        }
        Ok(())
    }

    /// Called once a second for each inode in use: looks for a sweep if another host has asked whether the file is open here.
    pub(super) fn follow_announcement(&self, ino: Ino) {
        if self.fs.volume.is_read_only() || !self.fs.volume.locks.take_remote_request(&lock_names::open(ino)) {
            return;
        }
        let fs = Arc::clone(self.fs);
        self.fs.pool.spawn_background(move || fs.freeing().sweep_if_needed(ino));
    }

    fn sweep_if_needed(&self, ino: Ino) {
        // After an error, the other host takes the sweep back.
        if let Ok(Some(_)) = self.unswept(ino)
            && let Some(inode) = self.fs.inodes.get_used(ino)
        {
            self.sweep_soon(inode);
        }
    }

    /// The fields of a version, if it needs a sweep. May wait for other hosts.
    fn unswept(&self, ino: Ino) -> Result<Option<Inode>, FsError> {
        match self.fs.run_reading([ino], |tx| inode::get(tx, ino)) {
            Err(FsError::Stale) => Ok(None),
            fields => Ok(Some(fields?).filter(|fields| fields.flags & FLAG_SWEEP != 0)),
        }
    }

    /// Queues the rest of a large deleted file.
    pub(super) fn continue_reaping(&self, ino: Ino, progress: Reaping) {
        self.add(self.fs.inodes.get_or_insert(ino, &self.fs.volume.locks), Work::Reaping(progress));
    }

    pub(super) fn is_reaping(&self, ino: Ino) -> bool {
        self.fs.freeing.lock().jobs.get(&ino).is_some_and(|job| job.reaping.is_some())
    }

    /// Whether a job or a delegated sweep may free space in this quota, or anywhere if there is none. The files `except` do not count.
    pub(super) fn may_free_in(&self, quota: Option<BlockNo>, except: &[Ino]) -> bool {
        let queue = self.fs.freeing.lock();
        let jobs = queue.jobs.iter().filter(|(_, job)| job.may_free_in(quota)).map(|(ino, _)| ino);
        jobs.chain(queue.delegations.keys()).any(|ino| !except.contains(ino))
    }

    fn has_jobs(&self) -> bool {
        !self.fs.freeing.lock().jobs.is_empty()
    }

    pub(super) fn has_sweeps(&self) -> bool {
        self.fs.freeing.lock().jobs.values().any(|job| job.reaping.is_none())
    }

    #[cfg(test)]
    pub(crate) fn has_postponed_jobs(&self) -> bool {
        self.fs.freeing.lock().jobs.values().any(|job| job.state == job::State::Postponed)
    }

    /// The tick, which is called once a second: continues the jobs that had to wait, and checks the delegations that are due.
    pub(crate) fn resume(&self) {
        self.fs.freeing.lock().tick();
        self.start_due_checks();
        self.start_worker();
    }

    fn add(&self, inode: OpenInodeRef, work: Work) {
        inode.must_sweep.store(false, Ordering::Release);
        if self.fs.volume.is_read_only() {
            return;
        }
        let inode = Arc::new(inode);
        let mut queue = self.fs.freeing.lock();
        let job = queue.request(&inode);
        match work {
            Work::Sweep { marker } => job.markers.extend(marker),
            Work::Reaping(progress) => {
                job.reaping = Some(progress);
                job.remaining_blocks = progress.remaining_blocks;
            }
        }
        drop(queue);
        self.start_worker();
    }

    fn start_due_checks(&self) {
        let now = self.fs.volume.monotonic();
        let due = self.fs.freeing.lock().begin_due_checks(now);
        if !due.is_empty() {
            let fs = Arc::clone(self.fs);
            self.fs.pool.spawn_background(move || fs.freeing().check_delegations(due));
        }
    }

    fn check_delegations(&self, due: Vec<Ino>) {
        for ino in due {
            if self.is_stopping() {
                return;
            }
            match self.unswept(ino) {
                Ok(Some(fields)) => self.take_back_if_neglected(ino, fields),
                // A marker whose sweep is unfinished stays, and leads back here.
                Ok(None) | Err(_) => self.end_delegation(ino),
            }
        }
    }

    fn take_back_if_neglected(&self, ino: Ino, fields: Inode) {
        let volume = &self.fs.volume;
        let now = volume.monotonic();
        let verdict = self.fs.freeing.lock().delegations.get_mut(&ino).map(|delegation| delegation.end_check(fields, now));
        if verdict == Some(Verdict::TakeBack) {
            self.sweep_soon(self.fs.inodes.get_or_insert(ino, &volume.locks));
        }
    }

    fn end_delegation(&self, ino: Ino) {
        let ended = self.fs.freeing.lock().delegations.remove(&ino);
        if let Some(delegation) = ended {
            self.reap_markers(delegation.markers);
        }
    }

    fn reap_markers(&self, markers: BTreeSet<Ino>) {
        for marker in markers {
            // The reaper tries again after a failure, and reports it.
            let _ = reaper::reap(&self.fs.volume, marker);
        }
    }

    fn is_stopping(&self) -> bool {
        self.fs.stopping.load(Ordering::Acquire)
    }
}
