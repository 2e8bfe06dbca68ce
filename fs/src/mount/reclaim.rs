//! Reclaims the open files of a daemon that has crashed or was evicted, after this one has joined the cluster as any mount does.
//!
//! Invariants, which the models `resume` and `lost_locks` show to be needed:
//! - Nothing is reclaimed if the old journal lacks a batch that was durable, because the ring no longer has its writes.
//! - The inode lock is held from the check of the writer epoch until the redo has ended.
//! - File locks are retaken only after that check, so that a host which has lost a file does not disturb its new user.
//! - A VM that loses the locks of a writable image loses all images that it writes to, so that they show one instant and can be used elsewhere.
//! - The mirror stays as it is until [`Reclaimed::commit`].

use super::Fs;
use super::lock_release::ATTRIBUTES;
use super::open_disks::note_lock;
use crate::error::FsError;
use crate::file::mirror::redo::Redone;
use crate::file::mirror::ring::Change;
use crate::file::mirror::table::{Entry, Handle, Lock, LostLock, QemuWriter};
use crate::file::{Mirror, OpenFile, OpenMode};
use crate::metadata::rule::Rule;
use crate::metadata::transaction::LockModes;
use crate::metadata::{inode, lock_names};
use crate::volume::{Ticket, Wait};
use luna_dlm::posix::{PosixError, Space};
use luna_dlm::{Answer, Mode};
use luna_format::Ino;
use luna_journal::Sequence;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

const MAX_CONCURRENT_FILES: usize = 32;
/// A conflict may be brief: `qemu-img info` locks an image too, and so does a QEMU that is about to be refused.
const MAX_LOCK_RETRIES: u32 = 8;
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(250);

/// Why a file was not resumed.
#[derive(Debug, thiserror::Error)]
pub enum LossCause {
    /// The recovery also frees the open files that had no name.
    #[error("it was deleted")]
    Deleted,
    /// The inode has a newer writer epoch.
    #[error("another host has opened it for writing or changed it")]
    Used,
    /// The content is complete, but a change of its attributes could not be repeated.
    #[error("another host has renamed it or changed its attributes")]
    Attributes,
    /// A file lock could not be retaken.
    #[error("another host has locked it")]
    Locked,
    /// Only the handles of that VM fail.
    #[error("its VM has lost another image")]
    OtherImage,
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

impl From<PosixError> for LossCause {
    fn from(error: PosixError) -> Self {
        if error == PosixError::Withdrawn { FsError::Withdrawn(error.to_string()).into() } else { Self::Locked }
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
    handles: Vec<u64>,
    locks: BTreeSet<LostLock>,
}

impl LostFile {
    /// Whether a process has lost a lock with it, and therefore gets errors for all files.
    pub fn has_lost_lock(&self) -> bool {
        !self.locks.is_empty()
    }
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
    known_inodes: Vec<Ino>,
}

/// What the mirror has about one file.
#[derive(Clone, Default)]
struct Claim {
    ino: Ino,
    generation: u64,
    handles: Vec<Handle>,
    unused_handles: BTreeSet<u64>,
    handles_with_lost_appends: BTreeSet<u64>,
    sources: BTreeMap<u64, QemuWriter>,
    locks: Vec<Lock>,
    changes: Vec<Change>,
    is_attached: bool,
}

impl Claim {
    /// Whether this host has neither changed nor cached the file, and has no lock against writers.
    fn is_unused(&self) -> bool {
        let are_handles_unused = self.handles.iter().all(|handle| self.unused_handles.contains(&handle.number));
        are_handles_unused && self.changes.is_empty() && self.locks.iter().all(Lock::tolerates_writers)
    }

    /// Whether there is evidence that no handle relies on what it has read: its lock allows writers, or `writer` has been changing the file
    /// ever since the handle was opened. The mere absence of locks is no evidence.
    fn expects_writers(&self, writer: Option<QemuWriter>) -> bool {
        let has_invited = |number| self.locks.iter().any(|lock| lock.handle == number && lock.tolerates_writers());
        let has_same_source = |number| writer.is_some() && self.sources.get(&number) == writer.as_ref();
        self.handles.iter().all(|handle| has_invited(handle.number) || has_same_source(handle.number))
    }

    fn is_writable(&self, number: u64) -> bool {
        self.handles.iter().any(|handle| handle.number == number && OpenMode::from_flags(handle.flags).write)
    }

    /// QEMU's locks on a read-only image protect no other file, so a VM goes on without an ISO image.
    fn lost_locks(&self) -> BTreeSet<LostLock> {
        let is_harmless = |lock: &Lock| lock.is_of_qemu() && !self.is_writable(lock.handle);
        let lost = self.locks.iter().filter(|lock| !is_harmless(lock));
        lost.map(|lock| LostLock { handle: lock.handle, pid: lock.pid, is_of_qemu: lock.is_of_qemu() }).collect()
    }

    fn require_generation(&self, found: u64) -> Result<(), LossCause> {
        if found == self.generation { Ok(()) } else { Err(LossCause::Deleted) }
    }
}

fn claims(mirror: &Mirror) -> Vec<Claim> {
    let mut claims = BTreeMap::<Ino, Claim>::new();
    for (ino, entry) in mirror.table.lock().entries() {
        let claim = claims.entry(ino).or_default();
        match entry {
            Entry::UnusedHandle { number } => _ = claim.unused_handles.insert(number),
            Entry::LostAppends { handle } => _ = claim.handles_with_lost_appends.insert(handle),
            Entry::Source { handle, writer } => _ = claim.sources.insert(handle, writer),
            Entry::Handle(handle) => claim.handles.push(handle),
            Entry::Lock(lock) => claim.locks.push(lock),
            Entry::Attachment => claim.is_attached = true,
            Entry::FailedHandle { .. } | Entry::Known { .. } | Entry::LostLock(_) | Entry::FailedProcess { .. } => {}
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
        for file in &self.lost {
            file.locks.iter().for_each(|lock| table.add(file.ino, Entry::LostLock(*lock)));
        }
        self.lost.iter().for_each(|file| table.fail_handles(file.ino, &file.handles));
        mirror.ring.clear_inherited();
        for file in &self.lost {
            table.remove(file.ino, |entry| match entry {
                Entry::Lock(lock) => file.handles.contains(&lock.handle),
                _ => entry == Entry::Attachment,
            });
        }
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
                let has_qemu_lock = claim.locks.iter().any(Lock::is_of_qemu);
                let is_disk = claim.is_attached || has_qemu_lock || claim.handles.iter().any(|handle| handle.is_disk);
                let handles = claim.handles.iter().map(|handle| handle.number).collect();
                self.lost.push(LostFile { ino: claim.ino, is_disk, handles, locks: claim.lost_locks(), cause });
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
            self.pool.spawn(move || theirs.give(fs.reclaim_patiently(&claim, own_epoch)));
            answer
        };
        let entries = mirror.table.lock().entries();
        let known = entries.into_iter().filter_map(|(ino, entry)| matches!(entry, Entry::Known { .. }).then_some(ino));
        let mut reclaimed = Reclaimed { known_inodes: known.chain([self.volume.sb().root_ino]).collect(), ..Reclaimed::default() };
        let claims = claims(mirror);
        for batch in claims.chunks(MAX_CONCURRENT_FILES) {
            let answers: Vec<_> = batch.iter().map(start).collect();
            let results: Vec<_> = answers.iter().map(|answer| answer.take(self.volume.threads())).collect();
            batch.iter().zip(results).try_for_each(|(claim, result)| reclaimed.add(claim, result))?;
        }
        if !self.io.disabled.contains(Rule::FailOtherImages) {
            self.report_at_next_fsync(&claims, &reclaimed, &mirror.ring.files_written_after(journal_end));
            self.fail_other_images(&claims, &mut reclaimed);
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
        reclaimed.known_inodes.iter().for_each(|ino| drop(invalidate(*ino, ATTRIBUTES, 0)));
        reclaimed.lost.iter().map(|file| &file.ino).chain(&reclaimed.resumed).for_each(|ino| drop(invalidate(*ino, 0, 0)));
    }

    /// Nobody else would learn that the last writes to a closed file are lost.
    fn report_at_next_fsync(&self, claims: &[Claim], reclaimed: &Reclaimed, undone: &BTreeSet<Ino>) {
        let closed: BTreeSet<Ino> = reclaimed
            .lost
            .iter()
            .filter(|file| file.handles.is_empty() && !matches!(file.cause, LossCause::Attributes))
            .map(|file| file.ino)
            .collect();
        for claim in claims.iter().filter(|claim| closed.contains(&claim.ino) && undone.contains(&claim.ino)) {
            self.io.losses.add(claim.ino, claim.generation, &FsError::Lost);
        }
    }

    fn fail_other_images(self: &Arc<Self>, claims: &[Claim], reclaimed: &mut Reclaimed) {
        let lost_locks = reclaimed.lost.iter().flat_map(|file| &file.locks);
        let failed_vms: BTreeSet<u32> = lost_locks.filter(|lock| lock.is_of_qemu && lock.pid != 0).map(|lock| lock.pid).collect();
        for claim in claims {
            let is_of_failed_vm = |lock: &&Lock| lock.is_of_qemu() && failed_vms.contains(&lock.pid) && claim.is_writable(lock.handle);
            let handles: Vec<u64> = claim.locks.iter().filter(is_of_failed_vm).map(|lock| lock.handle).collect();
            if !handles.is_empty() && reclaimed.resumed.contains(&claim.ino) {
                handles.iter().for_each(|number| self.give_up_handle(claim, *number));
                reclaimed.resumed.retain(|ino| *ino != claim.ino);
                reclaimed.lost.push(LostFile {
                    ino: claim.ino,
                    is_disk: true,
                    cause: LossCause::OtherImage,
                    handles,
                    locks: BTreeSet::new(),
                });
            }
        }
    }

    fn give_up_handle(self: &Arc<Self>, claim: &Claim, number: u64) {
        for lock in claim.locks.iter().filter(|lock| lock.handle == number) {
            let _ = self.posix.release_owner(&lock_names::posix(claim.ino), Space::Range, lock.owner);
        }
        self.close_handle(claim.ino, number);
    }

    /// Holds no lock between two attempts, because the holder of the conflicting one may need the inode to finish.
    fn reclaim_patiently(self: &Arc<Self>, claim: &Claim, own_epoch: u32) -> Result<(), LossCause> {
        for _ in 0..MAX_LOCK_RETRIES {
            match self.reclaim_file(claim, own_epoch) {
                Err(LossCause::Locked) => self.volume.sleep(LOCK_RETRY_DELAY),
                result => return result,
            }
        }
        self.reclaim_file(claim, own_epoch)
    }

    fn retake_locks(&self, claim: &Claim) -> Result<(), LossCause> {
        let name = lock_names::posix(claim.ino);
        let retake = |lock: &Lock| self.posix.setlk(&name, lock.owner, lock.start, lock.end, lock.is_exclusive, false, lock.pid);
        let tested = if self.io.disabled.contains(Rule::RepeatQemuTests) { &[][..] } else { &claim.locks };
        self.with_qemu_tests(claim.ino, tested, || claim.locks.iter().try_for_each(retake)).map_err(LossCause::from)
    }

    fn relies_on_content(&self, claim: &Claim) -> Result<bool, LossCause> {
        if !claim.is_unused() {
            return Ok(true);
        }
        let writer = if claim.sources.is_empty() { None } else { self.remote_qemu_writer(claim.ino)? };
        Ok(!claim.expects_writers(writer) && !self.io.disabled.contains(Rule::RequireEvidence))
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
            claim.handles.iter().for_each(|handle| self.give_up_handle(claim, handle.number));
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
            file.is_unused.store(claim.unused_handles.contains(&handle.number), SeqCst);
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
        if stored.writer_epoch > own_epoch && self.relies_on_content(claim)? {
            return Err(LossCause::Used);
        }
        if !claim.locks.is_empty() && !self.io.disabled.contains(Rule::RetakeFileLocks) {
            inode.has_posix_locks.store(true, SeqCst);
            self.retake_locks(claim)?;
        }
        let redone = self.io.redo(inode, &claim.changes);
        if !self.io.disabled.contains(Rule::FailWithRedo) && redone? == Redone::ContentOnly {
            return Err(LossCause::Attributes);
        }
        if claim.handles.iter().any(|handle| claim.handles_with_lost_appends.contains(&handle.number)) {
            return Err(FsError::Lost.into());
        }
        if is_writer && !claim.is_unused() && claim.changes.is_empty() {
            // The time of the last overwrite is lost, and a backup must not skip the file.
            inode.note_write(self.volume.now_ns());
        }
        let mappers = claim.handles.iter().filter(|handle| OpenMode::from_flags(handle.flags).can_map_writable()).count();
        inode.pages.inherit(mappers as u32, !claim.handles.is_empty(), mode);
        Ok(())
    }
}
