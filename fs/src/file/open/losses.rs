//! Data that was lost after the reply: appended data that the LUN rejected, and the cache of the target (`fsync.rs`).
//!
//! As in Linux, every handle that was open reports lost appends at its next fsync(2). If none has done so, the next handle that is opened
//! does. So an application that opens a file only to sync it learns about data that another one has written.
//!
//! Tools such as `qemu-img convert` neither sync nor check close(2). So every handle that was open also fails all its further reads and writes
//! ([`KnownWriteLosses`]), and the file gets a mark that keeps it from being used (`mount/lost_writes.rs`).

use crate::error::FsError;
use luna_format::Ino;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

#[derive(Clone, Copy, Default, serde::Deserialize, serde::Serialize)]
struct Loss {
    /// The generation of the inode. Another host may delete the file and reuse its number.
    generation: u64,
    /// The sequence number of the file's last loss. All files share one sequence.
    last: u64,
    /// The last loss that was reported to an application.
    reported: u64,
    /// Whether the last error was a lack of space.
    no_space: bool,
    /// The file got a mark for its last loss. If that is gone, somebody has dealt with the loss, perhaps on another host.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    was_marked: bool,
}

#[derive(Clone, Default, serde::Deserialize, serde::Serialize)]
pub(in crate::file) struct Files {
    /// Number of losses since the mount.
    count: u64,
    lost: BTreeMap<Ino, Loss>,
    /// The files whose mark is not stored yet.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    unmarked: BTreeMap<Ino, MarkRequest>,
    /// A mark was requested since the files were last listed, or that list had some.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    knows_marks: bool,
}

/// Asks for a file to be marked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Deserialize, serde::Serialize)]
pub(crate) struct MarkRequest {
    /// That of the inode.
    pub(crate) generation: u64,
    /// Tells it from the request for a later loss of the same file.
    losses_so_far: u64,
}

/// The state of the background job that stores the marks, and keeps their index current.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum MarkingState {
    #[default]
    Idle,
    /// A report has found an entry whose file has no mark any more, or that the index must be refilled.
    HasOutdatedIndex,
    Running,
    /// It has failed, and may run again at this time since the mount.
    PausedUntil(Duration),
}

/// How often an open inode has lost buffered data.
#[derive(Debug, Default)]
pub(crate) struct WriteLosses(AtomicU64);

/// The value of [`WriteLosses`] when a handle was opened.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KnownWriteLosses(u64);

impl WriteLosses {
    /// What a new handle knows.
    pub(crate) fn known(&self) -> KnownWriteLosses {
        KnownWriteLosses(self.0.load(Ordering::Acquire))
    }

    pub(in crate::file) fn add(&self) {
        self.0.fetch_add(1, Ordering::AcqRel);
    }

    /// Fails if data was lost since the handle was opened. The daemon's own writes and those of mapped pages have no handle, and never fail.
    pub(crate) fn check(&self, handle: Option<KnownWriteLosses>) -> Result<(), FsError> {
        match handle {
            Some(known) if known.0 != self.0.load(Ordering::Acquire) => Err(FsError::Lost),
            _ => Ok(()),
        }
    }
}

/// The files that have lost data since the mount, except for those that are closed and whose loss was reported.
#[derive(Default)]
pub(crate) struct Losses(pub(in crate::file) Mutex<Files>);

impl Losses {
    /// The number of losses since the mount.
    pub(crate) fn count(&self) -> u64 {
        self.0.lock().count
    }

    pub(crate) fn add(&self, ino: Ino, generation: u64, e: &FsError) {
        let mut files = self.0.lock();
        files.count += 1;
        let last = files.count;
        let loss = files.lost.entry(ino).or_default();
        loss.generation = generation;
        loss.last = last;
        loss.no_space = e.errno() == libc::ENOSPC;
        loss.was_marked = false;
    }

    /// Asks for the file to be marked on the volume.
    pub(crate) fn request_mark(&self, ino: Ino, generation: u64) {
        let mut files = self.0.lock();
        let request = MarkRequest { generation, losses_so_far: files.count };
        files.unmarked.insert(ino, request);
        files.knows_marks = true;
    }

    /// The files that wait for their mark.
    pub(crate) fn unmarked(&self) -> BTreeMap<Ino, MarkRequest> {
        self.0.lock().unmarked.clone()
    }

    pub(crate) fn mark_request(&self, ino: Ino) -> Option<MarkRequest> {
        self.0.lock().unmarked.get(&ino).copied()
    }

    /// The files with a loss that no fsync(2) has reported.
    pub(crate) fn unreported(&self) -> Vec<Ino> {
        self.0.lock().lost.iter().filter(|(_, loss)| loss.reported != loss.last).map(|(ino, _)| *ino).collect()
    }

    /// The file has its mark, or needs none any more. A later request stays.
    pub(crate) fn end_request(&self, ino: Ino, request: MarkRequest) {
        let mut files = self.0.lock();
        if files.unmarked.get(&ino) == Some(&request) {
            files.unmarked.remove(&ino);
            files.lost.entry(ino).and_modify(|loss| loss.was_marked = loss.last <= request.losses_so_far);
        }
    }

    /// Whether the file got a mark for a loss that this host still remembers.
    pub(crate) fn was_marked(&self, ino: Ino) -> bool {
        self.0.lock().lost.get(&ino).is_some_and(|loss| loss.was_marked)
    }

    /// The file has no mark any more, so new handles need not learn of the loss for which it got one.
    pub(crate) fn settle(&self, ino: Ino) {
        if let Some(loss) = self.0.lock().lost.get_mut(&ino).filter(|loss| loss.was_marked) {
            loss.reported = loss.last;
        }
    }

    /// Notes how many marked files a listing has found.
    pub(crate) fn note_listing(&self, count: usize) {
        let mut files = self.0.lock();
        files.knows_marks = count > 0 || !files.unmarked.is_empty();
    }

    /// Whether the volume had marked files when this host last knew.
    pub(crate) fn knows_marks(&self) -> bool {
        self.0.lock().knows_marks
    }

    /// Forgets the losses of earlier files that had this inode number.
    pub(crate) fn forget_earlier(&self, ino: Ino, generation: u64) {
        let lost = &mut self.0.lock().lost;
        if lost.get(&ino).is_some_and(|loss| loss.generation != generation) {
            lost.remove(&ino);
        }
    }

    /// The loss that a new handle counts as known.
    pub(crate) fn reported(&self, ino: Ino) -> u64 {
        self.0.lock().lost.get(&ino).map_or(0, |loss| loss.reported)
    }

    /// Fails if data was lost since `known`. With `remember`, the caller reports it to an application, and no later handle will.
    pub(in crate::file) fn check(&self, ino: Ino, known: &AtomicU64, remember: bool) -> Result<(), FsError> {
        let mut files = self.0.lock();
        let Some(loss) = files.lost.get_mut(&ino).filter(|loss| loss.last > known.load(Ordering::Acquire)) else { return Ok(()) };
        if remember {
            loss.reported = loss.last;
            known.store(loss.last, Ordering::Release);
        }
        Err(if loss.no_space { FsError::NoSpace } else { FsError::Lost })
    }

    /// No application of this host has the file open any more.
    pub(crate) fn forget_if_reported(&self, ino: Ino) {
        let lost = &mut self.0.lock().lost;
        if lost.get(&ino).is_some_and(|loss| loss.reported == loss.last) {
            lost.remove(&ino);
        }
    }

    /// The file was freed or truncated to 0 bytes, so nobody can miss its data any more.
    pub(crate) fn forget(&self, ino: Ino) {
        let mut files = self.0.lock();
        files.lost.remove(&ino);
        files.unmarked.remove(&ino);
    }
}

/// What this host knows of the losses of the target's cache.
#[derive(Clone, Copy, Default)]
pub(in crate::file) struct KnownLosses {
    /// See [`luna_lun::Disk::cache_losses`].
    pub(in crate::file) count: u64,
    /// See `Cluster::newest_failure`.
    pub(in crate::file) newest_failure: u64,
    /// The newest host failure that was known before the last loss was noticed.
    pub(in crate::file) failure_before: u64,
    /// When this host noticed the last loss.
    pub(in crate::file) noticed: Duration,
}

#[derive(Default)]
pub(in crate::file) struct CacheLosses(pub(in crate::file) Mutex<KnownLosses>);

/// What an open handle knows of the losses of the target's cache.
#[derive(Debug)]
pub(crate) struct HandleCache {
    /// The number of losses at its last fsync, or when it was opened, if all hosts had settled them by then.
    pub(in crate::file) losses: AtomicU64,
    /// The newest failure of a host when it was opened.
    pub(in crate::file) failure: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_loss_is_forgotten_before_a_program_knows_it() {
        let losses = Losses::default();
        let handles: Vec<AtomicU64> = (0..5000).map(|ino| losses.reported(ino).into()).collect();
        (0..5000).for_each(|ino| losses.add(ino, 1, &FsError::Lost));
        for (ino, known) in handles.iter().enumerate() {
            losses.forget_if_reported(ino as Ino);
            assert!(losses.check(ino as Ino, known, true).is_err() && losses.check(ino as Ino, known, true).is_ok(), "file {ino}");
            losses.forget_if_reported(ino as Ino);
        }
        assert!(losses.0.lock().lost.is_empty());
        // a handle that was opened before knows the earlier one only
        losses.add(7, 1, &FsError::NoSpace);
        std::assert_matches!(losses.check(7, &handles[7], false), Err(FsError::NoSpace));
        losses.forget(7);
        assert!(losses.check(7, &AtomicU64::new(0), false).is_ok(), "the number has a new file");
    }
}
