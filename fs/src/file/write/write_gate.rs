//! Holds back the writes of applications during `luna freeze`, before they take any lock.
//!
//! The gate is not what keeps the LUN unchanged; that is the barrier below the file system (`luna_lun::span::WriteBarrier`). A write that
//! waited there would keep the locks of its file, so reads of the file would have to wait too.
//!
//! Invariants:
//! - An open gate costs a write one load of a flag.
//! - A write-back of mapped pages passes the gate, because the release of a lock may wait for it.

use crate::error::FsError;
use crate::file::OpenFile;
use crate::file::io::FileIo;
use crate::file::open::open_inode::OpenInode;
use crate::file::qos::limiter::Job;
use crate::file::write::pending::WriteReply;
use crate::file::write::request::WriteOptions;
use crate::metadata::transaction::LockModes;
use crate::volume::{Needs, Ticket, Wait};
use luna_dlm::{Hold, Mode};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How often a worker thread checks whether the gate has opened.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

impl FileIo {
    pub(crate) fn is_gate_closed(&self) -> bool {
        self.is_frozen.load(Ordering::Acquire)
    }

    /// From now on, new writes wait and no append buffer opens.
    pub(crate) fn close_gate(&self) {
        self.is_frozen.swap(true, Ordering::AcqRel);
    }

    /// Starts the waiting writes, in the order of their arrival.
    pub(crate) fn open_gate(self: &Arc<Self>) {
        self.is_frozen.swap(false, Ordering::AcqRel);
        let writes = std::mem::take(&mut *self.waiting.for_thaw.lock());
        let io = Arc::clone(self);
        self.pool.spawn_disk(move || {
            writes.into_iter().for_each(|write| write());
            io.poll_completions();
        });
    }

    /// [`Self::write_for`], as soon as the gate is open.
    pub(in crate::file) fn write_through_gate(
        self: &Arc<Self>,
        file: &Arc<OpenFile>,
        offset: u64,
        data: &[u8],
        options: WriteOptions,
        ticket: Ticket,
        reply: impl WriteReply,
    ) {
        if !self.is_gate_closed() || options.is_writeback {
            return self.write_for(file, offset, data, options, ticket, reply);
        }
        let io = Arc::clone(self);
        let file = Arc::clone(file);
        let data = self.copies.copy(data);
        self.run_when_open(Box::new(move || io.write_for(&file, offset, data.bytes(), options, ticket, reply)));
    }

    #[cold]
    fn run_when_open(&self, write: Job) {
        let mut waiting = self.waiting.for_thaw.lock();
        if self.is_gate_closed() {
            return waiting.push(write);
        }
        drop(waiting);
        write();
    }

    /// Blocks a worker thread that is about to lock a file in order to change it.
    pub(crate) fn wait_at_gate(&self) {
        while self.is_gate_closed() {
            self.volume.sleep(POLL_INTERVAL);
        }
    }

    fn hold_exclusively(&self, inode: &OpenInode) -> Result<Hold, FsError> {
        self.volume.locks.hold(inode.handle.name(), Mode::Ex).map_err(|e| FsError::Withdrawn(e.to_string()))
    }

    /// Makes the kernel write back the pages of a file that applications have changed through a mapping, and waits for them.
    pub(crate) fn write_back_pages(&self, inode: &OpenInode) -> Result<(), FsError> {
        if inode.pages.may_be_dirty() {
            let _hold = self.hold_exclusively(inode)?;
            drop(inode.pages.direct_write());
        }
        Ok(())
    }

    /// Waits for the writes to a file that have passed the gate, ends FUSE bypass for it, and stores its modification time.
    pub(crate) fn finish_writes_to(&self, inode: &Arc<OpenInode>) -> Result<(), FsError> {
        self.volume.wait_until_changes_allowed();
        let hold = self.hold_exclusively(inode)?;
        let _io_guard = self.lock_exclusive(inode);
        let held = LockModes::from([(*inode.handle.name(), hold.mode())]);
        self.write_mtime_with(inode, &held, Needs::new(), Wait::ForLun).map(drop)
    }
}
