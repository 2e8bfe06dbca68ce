//! Passes the file locks of applications to the lock manager, and leaves the traces that `resume` needs.
//!
//! Invariants:
//! - The mirror has a lock before the application does, and loses it before any other host can get it.
//! - A writer hears that a range is its own, or free, only when the inode has the current writer epoch. The range may have belonged to an
//!   evicted host, which must then not resume the file.

use super::Fs;
use crate::error::FsError;
use crate::file::OpenFile;
use crate::file::mirror::table::Lock;
use crate::file::open::open_inode::OpenInode;
use crate::metadata::lock_names;
use crate::metadata::rule::Rule;
use crate::volume::{Ticket, Wait};
use luna_dlm::posix::{Op, PosixError, PosixLock, PosixResult, Token};
use luna_format::Ino;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

type Done = Box<dyn FnOnce(PosixResult) + Send>;

impl Fs {
    /// Starts an operation through the handle with this number. Never waits.
    pub(crate) fn start_file_lock(self: &Arc<Self>, inode: &Arc<OpenInode>, handle: u64, op: Op, done: Done) -> Token {
        match op {
            Op::Set { .. } => inode.has_posix_locks.store(true, SeqCst),
            Op::Unset { .. } => self.mirror_file_lock(inode.ino, handle, op),
            Op::Get(_) => {}
        }
        let name = lock_names::posix(inode.ino);
        let marked_epoch = inode.marked_epoch.load(SeqCst);
        let fs = Arc::clone(self);
        let inode = Arc::clone(inode);
        let finish = move |result: PosixResult| {
            if result != Ok(None) {
                return done(result);
            }
            fs.mirror_file_lock(inode.ino, handle, op);
            if marked_epoch >= fs.volume.cluster.writer_epochs().current || !fs.is_use_as_writer(&inode, op) {
                return done(result);
            }
            Arc::clone(&fs.pool).spawn(move || match fs.io.mark(&inode, Wait::Yes, &Ticket::default()) {
                // QEMU takes shared locks, and tests for those of others. Their host may have returned just before the mark.
                Ok(_) if matches!(op, Op::Get(_)) => _ = fs.start_file_lock(&inode, handle, op, done),
                Ok(_) => done(result),
                Err(error) => done(Err(lock_error(&error))),
            });
        };
        self.posix.start(&name, op, Box::new(finish))
    }

    /// Whether a service has opened this handle to queue up behind another one ([`luna_format::lock_files`]).
    pub(crate) fn is_standing_by(&self, file: &OpenFile) -> bool {
        let entry = file.name.lock().clone().filter(|_| !file.how.sync);
        file.was_standing_by.load(SeqCst)
            || entry.is_some_and(|entry| self.volume.meta.lock().name_hints.is_queue(entry.parent, &entry.name))
    }

    fn is_use_as_writer(&self, inode: &OpenInode, op: Op) -> bool {
        let is_writer = inode.writers.load(SeqCst) > 0 || matches!(op, Op::Set { lock, .. } if lock.write);
        is_writer && !matches!(op, Op::Unset { .. }) && !inode.is_snapshot.load(SeqCst) && !self.io.disabled.contains(Rule::MarkAtLock)
    }

    pub(crate) fn mirror_file_lock(&self, ino: Ino, handle: u64, op: Op) {
        let Some(mirror) = self.io.mirror.get() else { return };
        match op {
            Op::Set { lock: PosixLock { owner, start, end, write, pid, .. }, .. } => {
                let lock = Lock { handle, owner: owner.id, start, end, is_exclusive: write, pid };
                mirror.table.lock().replace_locks(ino, owner.id, start, end, Some(lock));
            }
            Op::Unset { owner, start, end, .. } => mirror.table.lock().replace_locks(ino, owner.id, start, end, None),
            Op::Get(_) => {}
        }
    }
}

fn lock_error(error: &FsError) -> PosixError {
    if error.is_loss_of_volume() { PosixError::Withdrawn } else { PosixError::NoLocks }
}
