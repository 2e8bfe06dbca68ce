//! Marks the files that have lost buffered data, so that `luna status` names them on every host, even after a reboot.
//!
//! The mark is the attribute [`LOST_WRITES`] of the file. It ends with the file or its content, or when somebody removes it. An index in the
//! attributes of the root directory leads to the marked files. The thread that notices a loss may be releasing a lock, so both are stored later.
//!
//! Invariants:
//! - A mark and its entry in the index are stored in one transaction, and an entry is removed only in one that finds no mark.
//! - Until its mark is stored, for example on a full volume, the host that has lost the data reports the file from memory.

use super::Fs;
use crate::error::{FsError, Step, Stop};
use crate::file::open::losses::{MarkRequest, MarkingState};
use crate::metadata::reserve::MetaUse;
use crate::metadata::transaction::Tx;
use crate::metadata::{inode, xattr};
use luna_format::Ino;
use luna_format::attribute::{LOST_WRITES, LOST_WRITES_INDEX};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// So many paths always fit into the value of an attribute. The other files are named when these have been dealt with.
const MAX_NAMED_FILES: usize = 12;
const MAX_PATH_BYTES: usize = 4096;
/// The pause after marks could not be stored.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

fn index_entry(ino: Ino) -> Vec<u8> {
    format!("{LOST_WRITES_INDEX}{ino}").into_bytes()
}

fn has_mark(tx: &mut Tx<'_>, ino: Ino) -> Step<bool> {
    match xattr::get(tx, ino, LOST_WRITES.as_bytes()) {
        Ok(_) => Ok(inode::get(tx, ino)?.nlink > 0),
        Err(Stop::Error(FsError::NoAttribute)) => Ok(false),
        Err(stop) => Err(stop),
    }
}

impl Fs {
    /// Whether the volume had files with lost writes when this host last knew. Never waits.
    pub fn knows_lost_writes(&self) -> bool {
        self.io.losses.knows_marks()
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
        for ino in self.indexed_files()? {
            if files.len() == MAX_NAMED_FILES {
                break;
            }
            if !matches!(self.is_marked(ino), Ok(false)) {
                files.insert(ino);
            } else if let state @ MarkingState::Idle = &mut *self.marking.lock()
                && !self.volume.is_read_only()
            {
                *state = MarkingState::HasObsoleteEntries;
            }
        }
        self.io.losses.note_listing(files.len());
        let paths = self.find_paths(&files);
        let path_of = |ino| paths.get(ino).filter(|path| path.len() <= MAX_PATH_BYTES).map_or("", String::as_str);
        Ok(files.iter().flat_map(|ino| format!("{ino}:{}\0", path_of(ino)).into_bytes()).collect())
    }

    /// Starts the job on a worker thread if it has work. `now` is the time since the mount.
    pub(super) fn store_loss_marks_soon(self: &Arc<Self>, now: Duration) {
        let mut state = self.marking.lock();
        let is_due = match *state {
            MarkingState::Idle => !self.io.losses.unmarked().is_empty(),
            MarkingState::HasObsoleteEntries => true,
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
            let next = match fs.update_marks() {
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
            && let Err(error) = self.update_marks()
        {
            let inodes: Vec<Ino> = self.io.losses.unmarked().into_keys().collect();
            tracing::error!(?inodes, %error, "cannot mark the files that have lost writes, so luna status will not name them");
        }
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
        let Some(request) = request else { return xattr::remove(tx, ino, LOST_WRITES.as_bytes()) };
        xattr::remove_if_present(tx, ino, LOST_WRITES.as_bytes())?;
        self.io.losses.end_request(ino, request);
        Ok(())
    }

    /// Returns the first error, but a file that fails does not keep the others from their marks.
    fn update_marks(&self) -> Result<(), FsError> {
        let mut results = Vec::new();
        for (ino, request) in self.io.losses.unmarked() {
            results.push(self.store_mark(ino, request));
        }
        for ino in self.indexed_files()? {
            results.push(self.remove_entry_if_obsolete(ino));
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
                xattr::set_unchecked(tx, root, &index_entry(ino), b"", 0)
            })?;
            self.forget_attributes([ino, root]);
            self.volume.sync_all()?;
        }
        self.io.losses.end_request(ino, request);
        Ok(())
    }

    fn remove_entry_if_obsolete(&self, ino: Ino) -> Result<(), FsError> {
        let has_name = self.generation_if_named(ino)?.is_some();
        self.run(|tx| if has_name && has_mark(tx, ino)? { Ok(()) } else { xattr::remove_if_present(tx, tx.sb.root_ino, &index_entry(ino)) })
    }

    fn is_marked(&self, ino: Ino) -> Result<bool, FsError> {
        Ok(self.generation_if_named(ino)?.is_some() && self.run_reading([ino], |tx| has_mark(tx, ino))?)
    }

    fn indexed_files(&self) -> Result<Vec<Ino>, FsError> {
        let root = self.volume.sb().root_ino;
        let names = self.run_reading([root], |tx| xattr::list(tx, root))?;
        let inode_number = |name: &[u8]| str::from_utf8(name).ok()?.strip_prefix(LOST_WRITES_INDEX)?.parse().ok();
        Ok(names.split(|byte| *byte == 0).filter_map(inode_number).collect())
    }

    /// `None` if the file was deleted. Its block may have any other use by now.
    fn generation_if_named(&self, ino: Ino) -> Result<Option<u64>, FsError> {
        match self.lookup_handle(ino) {
            Ok(attributes) => Ok(Some(attributes.generation)),
            Err(FsError::Stale) => Ok(None),
            Err(error) => Err(error),
        }
    }
}
