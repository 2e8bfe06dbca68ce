//! Marks the files that have lost buffered data, so that nobody takes them for whole, on any host and even after a reboot.
//!
//! The mark is the attribute [`LOST_WRITES`] of the file. It ends with the file or its content, or when somebody removes it. `luna status` finds
//! the marked files through an index (`lost_writes_index.rs`). The thread that notices a loss may be releasing a lock, so both are stored later.
//!
//! Invariants:
//! - A marked file cannot be read, written, attached or copied. It can be opened for writing, but only to truncate it to 0 bytes: the kernel
//!   does not pass O_TRUNC on, and truncates the file after it has opened it.
//! - A mark enters the index in the transaction that stores it.
//! - Until its mark is stored, for example on a full volume, the host that has lost the data treats the file as marked.

use super::Fs;
use super::lost_writes_index::{self as index, has_mark};
use crate::error::{FsError, Step};
use crate::file::OpenFile;
use crate::file::open::losses::{MarkRequest, MarkingState};
use crate::metadata::reserve::MetaUse;
use crate::metadata::transaction::Tx;
use crate::metadata::{inode, xattr};
use luna_format::Ino;
use luna_format::attribute::{LOST_WRITES, UNLISTED_FILES};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// So many paths always fit into the value of an attribute. The other files are named when these have been dealt with.
const MAX_NAMED_FILES: usize = 12;
const MAX_PATH_BYTES: usize = 4096;
/// The pause after marks could not be stored.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

impl Fs {
    /// Whether the volume had files with lost writes when this host last knew. Never waits.
    pub fn knows_lost_writes(&self) -> bool {
        self.io.losses.knows_marks()
    }

    /// Whether the file has the mark, or is about to get it.
    pub(crate) fn is_damaged(&self, tx: &mut Tx<'_>, ino: Ino) -> Step<bool> {
        let generation = inode::get(tx, ino)?.generation;
        Ok(self.io.losses.mark_request(ino).is_some_and(|request| request.generation == generation) || has_mark(tx, ino)?)
    }

    /// Refuses to use the content of a marked file.
    pub(super) fn require_whole(&self, tx: &mut Tx<'_>, ino: Ino) -> Step<()> {
        if self.is_damaged(tx, ino)? { Err(FsError::Incomplete.into()) } else { Ok(()) }
    }

    /// Refuses a reader of a marked file, and makes the handle of a writer fail until the file is repaired.
    pub(crate) fn check_damage_at_open(&self, tx: &mut Tx<'_>, file: &OpenFile) -> Step<()> {
        let is_damaged = self.is_damaged(tx, file.ino())?;
        file.inode.is_damaged.store(is_damaged, Ordering::Release);
        file.was_opened_damaged.store(is_damaged, Ordering::Release);
        if is_damaged && !file.how.write { Err(FsError::Incomplete.into()) } else { Ok(()) }
    }

    /// Fails while a file still lacks data that this host has lost, unless an fsync(2) has reported that. May wait for other hosts.
    pub(super) fn check_no_unreported_loss(&self) -> Result<(), FsError> {
        for ino in self.io.losses.unreported() {
            if self.generation_if_named(ino)?.is_some() && self.run_reading([ino], |tx| self.is_damaged(tx, ino))? {
                return Err(FsError::Lost);
            }
        }
        Ok(())
    }

    /// The value of [`luna_format::attribute::FILES_WITH_LOST_WRITES`]. It includes the files that cannot be examined. May wait for other hosts.
    pub(crate) fn describe_lost_writes(&self) -> Result<Vec<u8>, FsError> {
        let mut files = BTreeSet::new();
        // These come first, because a file leaves them only after it has entered the index.
        for (ino, request) in self.io.losses.unmarked() {
            if files.len() < MAX_NAMED_FILES && !self.generation_if_named(ino).is_ok_and(|found| found != Some(request.generation)) {
                files.insert(ino);
            }
        }
        let index = self.read_index()?;
        let mut is_outdated = index.needs_refill();
        for ino in index.files {
            if files.len() == MAX_NAMED_FILES {
                break;
            }
            if matches!(self.is_marked(ino), Ok(false)) {
                is_outdated = true;
            } else {
                files.insert(ino);
            }
        }
        if is_outdated
            && !self.volume.is_read_only()
            && let state @ MarkingState::Idle = &mut *self.marking.lock()
        {
            *state = MarkingState::HasOutdatedIndex;
        }
        let paths = self.find_paths(&files);
        if index.overflow.is_some() {
            files.insert(UNLISTED_FILES);
        }
        self.io.losses.note_listing(files.len());
        let path_of = |ino| paths.get(ino).filter(|path| path.len() <= MAX_PATH_BYTES).map_or("", String::as_str);
        Ok(files.iter().flat_map(|ino| format!("{ino}:{}\0", path_of(ino)).into_bytes()).collect())
    }

    /// Starts the job on a worker thread if it has work. `now` is the time since the mount.
    pub(super) fn store_loss_marks_soon(self: &Arc<Self>, now: Duration) {
        let mut state = self.marking.lock();
        let is_due = match *state {
            MarkingState::Idle => !self.io.losses.unmarked().is_empty(),
            MarkingState::HasOutdatedIndex => true,
            MarkingState::Running => false,
            MarkingState::PausedUntil(end) => now >= end,
        };
        if !is_due {
            return;
        }
        *state = MarkingState::Running;
        drop(state);
        let fs = Arc::clone(self);
        self.pool.spawn_background(move || {
            let next = match fs.store_marks().and(fs.update_index()) {
                Ok(()) => MarkingState::Idle,
                Err(error) => {
                    fs.volume.log_background_error("cannot mark a file that has lost writes; trying again later", None, &error);
                    MarkingState::PausedUntil(now + RETRY_INTERVAL)
                }
            };
            *fs.marking.lock() = next;
        });
    }

    /// Stores the remaining marks before an unmount. May wait for other hosts.
    pub(super) fn store_loss_marks(&self) {
        if !self.io.losses.unmarked().is_empty()
            && let Err(error) = self.store_marks()
        {
            let inodes: Vec<Ino> = self.io.losses.unmarked().into_keys().collect();
            tracing::error!(?inodes, %error, "cannot mark the files that have lost writes, so luna status will not name them");
        }
    }

    /// Stores the mark of this file if it waits for one. After a failure, the background job tries again. May wait for other hosts.
    pub(super) fn store_mark_now(&self, ino: Ino) {
        if let Some(request) = self.io.losses.mark_request(ino) {
            let _ = self.store_mark(ino, request);
        }
    }

    /// setxattr(2) of [`LOST_WRITES`], as when an archive with such a file is unpacked.
    pub(crate) fn mark_on_request(&self, tx: &mut Tx<'_>, ino: Ino, value: &[u8], flags: u32) -> Step<()> {
        xattr::set(tx, ino, LOST_WRITES.as_bytes(), value, flags)?;
        index::add(tx, ino)
    }

    /// Puts an undeleted file back into the index, if it has a mark.
    pub(super) fn index_if_marked(&self, ino: Ino, generation: u64) {
        if matches!(self.is_marked(ino), Ok(true)) {
            self.io.losses.request_mark(ino, generation);
        }
    }

    /// At the first open: spares a file that was repaired in the meantime the error of its earlier content.
    pub(super) fn settle_repaired_loss(&self, tx: &mut Tx<'_>, ino: Ino) -> Step<()> {
        if self.io.losses.was_marked(ino) && !has_mark(tx, ino)? {
            self.io.losses.settle(ino);
        }
        Ok(())
    }

    /// removexattr(2) of [`LOST_WRITES`]. It also ends a request whose mark could not be stored yet.
    pub(crate) fn unmark(&self, tx: &mut Tx<'_>, ino: Ino, request: Option<MarkRequest>) -> Step<()> {
        if let Some(request) = request {
            xattr::remove_if_present(tx, ino, LOST_WRITES.as_bytes())?;
            self.io.losses.end_request(ino, request);
        } else {
            xattr::remove_unchecked(tx, ino, LOST_WRITES.as_bytes())?;
        }
        if let Some(inode) = self.inodes.find(ino) {
            inode.is_damaged.store(false, Ordering::Release);
        }
        Ok(())
    }

    /// Returns the first error, but a file that fails does not keep the others from their marks.
    fn store_marks(&self) -> Result<(), FsError> {
        let mut results = Vec::new();
        for (ino, request) in self.io.losses.unmarked() {
            results.push(self.store_mark(ino, request));
        }
        results.into_iter().collect()
    }

    fn store_mark(&self, ino: Ino, request: MarkRequest) -> Result<(), FsError> {
        let root = self.volume.sb().root_ino;
        if self.generation_if_named(ino)? == Some(request.generation) {
            self.run(|tx| {
                // The file may have been replaced, or truncated and written anew, while this waited for its lock.
                if inode::get(tx, ino)?.generation != request.generation || self.io.losses.mark_request(ino).is_none() {
                    return Ok(());
                }
                tx.meta_use = MetaUse::BufferedData;
                xattr::set_unchecked(tx, ino, LOST_WRITES.as_bytes(), b"1", 0)?;
                index::add(tx, ino)
            })?;
            self.forget_attributes([ino, root]);
            self.volume.sync_all()?;
        }
        self.io.losses.end_request(ino, request);
        Ok(())
    }
}
