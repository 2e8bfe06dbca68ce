//! Reclaims the open files of a daemon that has crashed or was evicted, after this one has joined the cluster as any mount does.
//!
//! Invariants, which `tests/model/src/resume.rs` shows to be needed:
//! - Nothing is reclaimed if the old journal lacks a batch that was durable, because the ring no longer has its writes.
//! - The inode lock is held from the check of the writer epoch until the redo has ended.
//! - File locks are retaken only after that check, so that a host which has lost a file does not disturb its new user.
//! - The mirror stays as it is until [`Reclaimed::commit`].

use super::Fs;
use super::lock_release::ATTRIBUTES;
use super::open_disks::{is_qemu_lock, note_lock};
use crate::error::FsError;
use crate::file::mirror::redo::Redone;
use crate::file::mirror::ring::Change;
use crate::file::mirror::table::{Entry, Handle, Lock};
use crate::file::{Mirror, OpenFile, OpenMode};
use crate::metadata::rule::Rule;
use crate::metadata::transaction::LockModes;
use crate::metadata::{inode, lock_names};
use crate::volume::{Ticket, Wait};
use luna_dlm::posix::{PosixError, Space};
use luna_dlm::{Answer, Mode};
use luna_format::Ino;
use luna_journal::Sequence;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

const MAX_CONCURRENT_FILES: usize = 32;

/// Why a file was not resumed.
#[derive(Debug, thiserror::Error)]
pub enum LossCause {
    /// The recovery also frees the open files that had no name.
    #[error("it was deleted")]
    Deleted,
    /// The inode has a newer writer epoch.
    #[error("another host has opened it for writing or changed it")]
    Used,
    /// A file lock could not be retaken.
    #[error("another host has locked it")]
    Locked,
    /// The ring lacks the writes to its device.
    #[error("it was attached as a block device")]
    Attached,
    /// For example, the volume is too full for the redo.
    #[error("{0}")]
    Failed(FsError),
}

impl From<FsError> for LossCause {
    fn from(error: FsError) -> Self {
        if matches!(error, FsError::Stale) { Self::Deleted } else { Self::Failed(error) }
    }
}

/// Why no file was resumed.
#[derive(Debug, thiserror::Error)]
pub enum ReclaimError {
    /// The LUN was reverted.
    #[error("the journal of the previous daemon lacks changes that were durable")]
    JournalTooShort,
    /// This daemon has lost the volume too. Another one may try again.
    #[error(transparent)]
    VolumeLost(#[from] FsError),
}

/// A file whose handles fail from now on.
#[derive(Debug)]
pub struct LostFile {
    /// Its inode number.
    pub ino: Ino,
    /// A VM seems to use it.
    pub is_disk: bool,
    /// Why.
    pub cause: LossCause,
}

/// The result of [`Fs::reclaim`].
#[derive(Debug, Default)]
pub struct Reclaimed {
    /// The files whose handles continue.
    pub resumed: Vec<Ino>,
    /// The others, and closed files whose last writes could not be repeated.
    pub lost: Vec<LostFile>,
    /// The entries of the ring that were repeated.
    pub redone_entries: usize,
    directories: Vec<Ino>,
}

/// What the mirror has about one file.
#[derive(Clone, Default)]
struct Claim {
    ino: Ino,
    generation: u64,
    handles: Vec<Handle>,
    locks: Vec<Lock>,
    changes: Vec<Change>,
    is_attached: bool,
}

impl Claim {
    fn require_generation(&self, found: u64) -> Result<(), LossCause> {
        if found == self.generation { Ok(()) } else { Err(LossCause::Deleted) }
    }
}

fn claims(mirror: &Mirror) -> Vec<Claim> {
    let mut claims = BTreeMap::<Ino, Claim>::new();
    for (ino, entry) in mirror.table.lock().entries() {
        let claim = claims.entry(ino).or_default();
        match entry {
            Entry::Handle(handle) => claim.handles.push(handle),
            Entry::Lock(lock) => claim.locks.push(lock),
            Entry::Attachment => claim.is_attached = true,
            Entry::FailedHandle { .. } | Entry::Directory { .. } => {}
        }
    }
    for change in mirror.ring.inherited() {
        claims.entry(change.ino).or_default().changes.push(change);
    }
    let complete = |(ino, mut claim): (Ino, Claim)| {
        let of_changes = claim.changes.iter().map(|change| change.generation);
        let newest = claim.handles.iter().map(|handle| handle.generation).chain(of_changes).max();
        let generation = newest.or(claim.is_attached.then_some(0))?;
        claim.changes.retain(|change| change.generation == generation);
        claim.locks.retain(|lock| claim.handles.iter().any(|handle| handle.number == lock.handle));
        // If a crash has left two modes for one range, the stronger one wins.
        claim.locks.sort_by_key(|lock| lock.is_exclusive);
        Some(Claim { ino, generation, ..claim })
    };
    claims.into_iter().filter_map(complete).collect()
}

impl Reclaimed {
    /// Makes the result final. Call [`Fs::use_mirror`] next.
    pub fn commit(&self, mirror: &Mirror) {
        // After a crash in between, a handle without its entries would be resumed, and entries without their attachment would be repeated.
        let mut table = mirror.table.lock();
        self.lost.iter().for_each(|file| table.fail_handles(file.ino));
        mirror.ring.clear_inherited();
        self.lost.iter().for_each(|file| table.remove(file.ino, |entry| matches!(entry, Entry::Lock(_) | Entry::Attachment)));
        mirror.note_resumed();
    }

    fn add(&mut self, claim: &Claim, result: Result<(), LossCause>) -> Result<(), FsError> {
        match result {
            Ok(()) => {
                self.resumed.extend((!claim.handles.is_empty()).then_some(claim.ino));
                self.redone_entries += claim.changes.len();
            }
            Err(LossCause::Failed(error)) if error.is_loss_of_volume() => return Err(error),
            Err(LossCause::Deleted) if claim.handles.is_empty() => {}
            Err(cause) => {
                let has_qemu_lock = claim.locks.iter().any(|lock| is_qemu_lock(lock.start, lock.end));
                let is_disk = claim.is_attached || has_qemu_lock || claim.handles.iter().any(|handle| handle.is_disk);
                self.lost.push(LostFile { ino: claim.ino, is_disk, cause });
            }
        }
        Ok(())
    }
}

impl Fs {
    /// Opens and locks the files in the mirror that no other host has used, and makes their acknowledged writes durable. Waits for the recovery
    /// of the previous daemon, whose journal has the batches before `journal_end`.
    pub fn reclaim(self: &Arc<Self>, mirror: &Mirror, journal_end: Sequence) -> Result<Reclaimed, ReclaimError> {
        if !mirror.ring.is_continuation_of(journal_end) && !self.io.disabled.contains(Rule::RequireWholeJournal) {
            return Err(ReclaimError::JournalTooShort);
        }
        #[cfg(feature = "fault-injection")]
        if std::env::var_os("LUNA_SKIP_REDO").is_some() {
            self.disable_rule(Rule::Redo);
        }
        let own_epoch = mirror.writer_epoch();
        let start = |claim: &Claim| {
            let answer = Arc::new(Answer::default());
            let theirs = Arc::clone(&answer);
            let fs = Arc::clone(self);
            let claim = claim.clone();
            self.pool.spawn(move || theirs.give(fs.reclaim_file(&claim, own_epoch)));
            answer
        };
        let entries = mirror.table.lock().entries();
        let directories = entries.into_iter().filter_map(|(ino, entry)| matches!(entry, Entry::Directory { .. }).then_some(ino));
        let mut reclaimed = Reclaimed { directories: directories.chain([self.volume.sb().root_ino]).collect(), ..Reclaimed::default() };
        for batch in claims(mirror).chunks(MAX_CONCURRENT_FILES) {
            let answers: Vec<_> = batch.iter().map(start).collect();
            let results: Vec<_> = answers.iter().map(|answer| answer.take(self.volume.threads())).collect();
            batch.iter().zip(results).try_for_each(|(claim, result)| reclaimed.add(claim, result))?;
        }
        // Overwrites of the previous daemon may still be in the cache of the LUN, and no later fsync would know.
        self.volume.note_data_write();
        self.volume.sync_all()?;
        Ok(reclaimed)
    }

    /// Drops what the kernel has cached under the locks of the previous daemon. Requests must be served meanwhile.
    pub fn invalidate_reclaimed(&self, reclaimed: &Reclaimed) {
        let Some(invalidate) = self.kernel.invalidate.get() else { return };
        // These fail harmlessly if the kernel has forgotten the inode.
        reclaimed.directories.iter().for_each(|ino| drop(invalidate(*ino, ATTRIBUTES, 0)));
        reclaimed.lost.iter().map(|file| &file.ino).chain(&reclaimed.resumed).for_each(|ino| drop(invalidate(*ino, 0, 0)));
    }

    fn reclaim_file(self: &Arc<Self>, claim: &Claim, own_epoch: u32) -> Result<(), LossCause> {
        if claim.is_attached {
            return Err(LossCause::Attached);
        }
        // The block of a freed inode may have any other use.
        claim.require_generation(self.lookup_handle(claim.ino)?.generation)?;
        let file = self.reopen(claim.ino, libc::O_RDONLY)?;
        let result = self.reopen_handles(claim).and_then(|()| self.check_and_redo(&file, claim, own_epoch));
        if result.is_err() {
            for lock in &claim.locks {
                let _ = self.posix.release_owner(&lock_names::posix(claim.ino), Space::Range, lock.owner);
            }
            claim.handles.iter().for_each(|handle| self.close_handle(claim.ino, handle.number));
        }
        self.close(file);
        result
    }

    fn reopen(self: &Arc<Self>, ino: Ino, flags: i32) -> Result<Arc<OpenFile>, FsError> {
        self.open_unmarked(&Ticket::default(), ino, OpenMode::from_flags(flags), Wait::Yes)?.ok_or(FsError::WouldBlock)
    }

    fn reopen_handles(self: &Arc<Self>, claim: &Claim) -> Result<(), LossCause> {
        for handle in &claim.handles {
            let file = self.reopen(claim.ino, handle.flags)?;
            file.is_append_only.store(handle.is_append_only, SeqCst);
            file.is_disk.store(handle.is_disk, SeqCst);
            claim
                .locks
                .iter()
                .filter(|lock| lock.handle == handle.number)
                .for_each(|lock| note_lock(&file, lock.start, lock.end, lock.pid));
            self.files.insert_as(handle.number, file);
        }
        Ok(())
    }

    fn check_and_redo(&self, file: &OpenFile, claim: &Claim, own_epoch: u32) -> Result<(), LossCause> {
        let inode = &file.inode;
        let is_writer = inode.writers.load(SeqCst) > 0 || !claim.changes.is_empty();
        let mode = if is_writer { Mode::Ex } else { Mode::Pr };
        let _hold = self.volume.hold_for(&Ticket::default(), inode.handle.name(), mode)?;
        let stored = self.volume.run_under(&LockModes::from([(*inode.handle.name(), mode)]), |tx| inode::get(tx, claim.ino))?;
        claim.require_generation(stored.generation)?;
        if stored.writer_epoch > own_epoch {
            return Err(LossCause::Used);
        }
        for lock in claim.locks.iter().filter(|_| !self.io.disabled.contains(Rule::RetakeFileLocks)) {
            inode.has_posix_locks.store(true, SeqCst);
            match self.posix.setlk(&lock_names::posix(claim.ino), lock.owner, lock.start, lock.end, lock.is_exclusive, false, lock.pid) {
                Ok(()) => {}
                Err(error @ PosixError::Withdrawn) => return Err(FsError::Withdrawn(error.to_string()).into()),
                Err(_) => return Err(LossCause::Locked),
            }
        }
        let redone = self.io.redo(inode, &claim.changes);
        if !self.io.disabled.contains(Rule::FailWithRedo) && redone? == Redone::ContentOnly {
            return Err(LossCause::Used);
        }
        if is_writer && claim.changes.is_empty() {
            // The time of the last overwrite is lost, and a backup must not skip the file.
            inode.note_write(self.volume.now_ns());
        }
        let mappers = claim.handles.iter().filter(|handle| OpenMode::from_flags(handle.flags).can_map_writable()).count();
        inode.pages.inherit(mappers as u32, !claim.handles.is_empty(), mode);
        Ok(())
    }
}
