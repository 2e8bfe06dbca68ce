//! Blocking calls on open files, for code in this process, such as the simulator.
//!
//! Invariant: each call does what the FUSE handler does, and then waits for the result. Operations on names run through
//! [`Fs::run`] instead.

use crate::error::FsError;
use crate::file::{AttachedFile, OpenFile, OpenMode, WriteOptions};
use crate::mount::Fs;
use crate::op::{self, Attr, Cred, SetAttr};
use crate::volume::{Ticket, Wait};
use luna_dlm::Answer;
use luna_dlm::posix::{Op, PosixResult};
use luna_format::Ino;
use std::sync::Arc;

impl Fs {
    /// open(2) of an existing file.
    pub fn open_wait(self: &Arc<Self>, ino: Ino, flags: i32) -> Result<Arc<OpenFile>, FsError> {
        self.open(ino, OpenMode::from_flags(flags), Wait::Yes)?.ok_or(FsError::WouldBlock)
    }

    /// The first attempt at open(2), which a FUSE thread makes. `None`: it would have to wait.
    pub fn try_open(self: &Arc<Self>, ino: Ino, flags: i32) -> Result<Option<Arc<OpenFile>>, FsError> {
        self.open(ino, OpenMode::from_flags(flags), Wait::No)
    }

    /// Like [`Self::open_wait`], but returns the number of a handle, which can be resumed. Call [`Self::note_use`] before a change through it.
    pub fn open_handle(self: &Arc<Self>, ino: Ino, flags: i32) -> Result<u64, FsError> {
        Ok(self.add_unused_handle(self.open_wait(ino, flags)?, 0))
    }

    /// `None` if the handle is closed or was not resumed.
    pub fn file_of_handle(&self, handle: u64) -> Option<Arc<OpenFile>> {
        self.files.get(handle)
    }

    /// Takes, tests or releases a file lock, as fcntl(2) does.
    pub fn lock_file(self: &Arc<Self>, file: &OpenFile, handle: u64, op: Op) -> PosixResult {
        let answer = Arc::new(Answer::default());
        let theirs = Arc::clone(&answer);
        self.start_file_lock(&file.inode, handle, op, Box::new(move |result| theirs.give(result)));
        answer.take(self.volume.threads())
    }

    /// Whether a file is open on this host, or the work of its last close is still going on.
    pub fn is_in_use(&self, ino: Ino) -> bool {
        self.inodes.find(ino).is_some()
    }

    /// close(2).
    pub fn close_file(self: &Arc<Self>, file: Arc<OpenFile>) {
        self.close(file);
    }

    /// pread(2). `on_complete` is called with the result, before the locks of the read are dropped.
    pub fn pread(
        self: &Arc<Self>,
        file: &OpenFile,
        offset: u64,
        len: u32,
        on_complete: impl FnOnce(&Result<Vec<u8>, FsError>) + Send + 'static,
    ) -> Result<Vec<u8>, FsError> {
        let answer = Arc::new(Answer::default());
        let theirs = Arc::clone(&answer);
        self.io.read(file, offset, len, false, move |got: Result<&[u8], FsError>| {
            let got = got.map(<[u8]>::to_vec);
            on_complete(&got);
            theirs.give(got);
        });
        self.io.poll_completions();
        answer.take(self.volume.threads())
    }

    /// pwrite(2). `on_complete` is called with the result, before the locks of the write are dropped.
    pub fn pwrite(
        self: &Arc<Self>,
        file: &OpenFile,
        offset: u64,
        data: &[u8],
        on_complete: impl FnOnce(&Result<u32, FsError>) + Send + 'static,
    ) -> Result<u32, FsError> {
        let answer = Arc::new(Answer::default());
        let theirs = Arc::clone(&answer);
        self.io.write(file, offset, data, WriteOptions::default(), move |got: Result<u32, FsError>| {
            on_complete(&got);
            theirs.give(got);
        });
        self.io.poll_completions();
        answer.take(self.volume.threads())
    }

    /// ftruncate(2).
    pub fn ftruncate(&self, file: &OpenFile, size: u64) -> Result<(), FsError> {
        self.io.truncate(&file.inode, size, false, Wait::Yes)?.ok_or(FsError::WouldBlock)?;
        self.io.empty_ring()
    }

    /// chmod(2), chown(2) and utimensat(2).
    pub fn set_attributes(&self, ino: Ino, set: &SetAttr, cred: &Cred) -> Result<Attr, FsError> {
        let ((changed, draft), batch) = self.volume.run_seq(|tx| {
            let changed = op::setattr(tx, ino, set, cred)?;
            Ok((changed, self.io.draft_attributes(tx, ino, set.mtime.is_some())?))
        })?;
        let answer = Arc::new(Answer::default());
        let theirs = Arc::clone(&answer);
        self.io.record_attributes(draft, batch, move |result| theirs.give(result.map(|()| changed)));
        answer.take(self.volume.threads())
    }

    /// fallocate(2).
    pub fn fallocate_wait(&self, file: &OpenFile, mode: i32, offset: u64, len: u64) -> Result<(), FsError> {
        self.io.fallocate_for(&Ticket::default(), file, mode, offset, len, Wait::Yes)?.ok_or(FsError::WouldBlock)
    }

    /// Prepares a file for a block device over it. Waits for other hosts.
    ///
    /// # Errors
    /// This host has withdrawn, or the file cannot be read or is marked as damaged.
    pub fn attach(&self, file: &OpenFile) -> Result<AttachedFile, FsError> {
        self.run_reading([file.ino()], |tx| self.require_whole(tx, file.ino()))?;
        AttachedFile::new(&self.io, file)
    }

    /// fsync(2) of a directory.
    pub fn sync_dir(&self, ino: Ino) -> Result<(), FsError> {
        self.io.sync_dir(ino, Wait::Yes, &Ticket::default()).map(|_| ())
    }

    /// fsync(2).
    pub fn fsync(&self, file: &OpenFile) -> Result<(), FsError> {
        self.io.sync_handle(file, false, Wait::Yes, &Ticket::default()).map(|_| ())
    }

    /// fdatasync(2).
    pub fn fdatasync(&self, file: &OpenFile) -> Result<(), FsError> {
        self.io.sync_handle(file, true, Wait::Yes, &Ticket::default()).map(|_| ())
    }
}
