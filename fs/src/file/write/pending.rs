//! The states of a write in progress: [`PendingWrite`] until an executor takes it, and [`LockedWrite`] from then until the reply. This module
//! also has the queues in which the allocating writes of a file wait for a batch transaction.

use super::block_locks::BlockGuard;
use super::request::WriteRequest;
use crate::error::FsError;
use crate::file::open::io_lock::SharedGuard;
use crate::file::pages::{DirectWrite, InodeAccess, PageCache};
use crate::file::write::copy_pool::{Admission, CopyPool};
use crate::file::write::payload::WriteData;
use crate::metadata::extent::Run;
use crate::volume::{Needs, Ticket};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32};

/// Receives the number of bytes written, or an error.
pub(crate) trait WriteReply: FnOnce(Result<u32, FsError>) + Send + 'static {}
impl<F: FnOnce(Result<u32, FsError>) + Send + 'static> WriteReply for F {}
pub(crate) type BoxedReply = Box<dyn FnOnce(Result<u32, FsError>) + Send>;

/// Keeps pages out of the kernel's page cache during a direct write. `None` for a write-back of pages.
pub(super) struct NoPages(#[expect(dead_code, reason = "a guard: only its drop matters")] pub(super) Option<DirectWrite>);

impl NoPages {
    /// Returns `None` if the file has cached pages.
    pub(super) fn try_take(pages: &Arc<PageCache>, request: &WriteRequest) -> Option<Self> {
        if request.origin.is_mapped_pages() { Some(Self(None)) } else { pages.try_direct_write().map(|guard| Self(Some(guard))) }
    }
}

/// A write that no executor has taken yet.
pub(super) struct PendingWrite<'a, R> {
    pub(super) request: WriteRequest,
    pub(super) data: WriteData<'a>,
    /// The default for the rest of a write that an executor has begun.
    pub(super) ticket: Ticket,
    pub(super) reply: R,
}

impl<'a, R> PendingWrite<'a, R> {
    /// Copies the data, so that the write can move to another thread. See [`WriteData::into_copy`].
    pub(super) fn with_copy(self, pool: &Arc<CopyPool>, admit: impl FnOnce(usize) -> Option<Admission>) -> PendingWrite<'static, R> {
        PendingWrite { request: self.request, data: self.data.into_copy(pool, admit), ticket: self.ticket, reply: self.reply }
    }

    /// Attaches the locks for an asynchronous executor. The data is returned separately, because it is needed only until submission.
    pub(super) fn lock(self, guards: Guards) -> (LockedWrite<R>, WriteData<'a>) {
        (LockedWrite { request: self.request, guards, reply: self.reply }, self.data)
    }
}

/// The locks of a write. They are released in the order of the fields.
pub(super) struct Guards {
    pub(super) no_pages: NoPages,
    pub(super) access: InodeAccess,
    /// Most overwrites need none.
    pub(super) blocks: Option<BlockGuard>,
    pub(super) io_guard: SharedGuard,
    /// The share of the write in the mount's limit on buffered write data.
    pub(super) admission: Option<Admission>,
}

/// A write with the locks that it keeps until the reply.
pub(super) struct LockedWrite<R> {
    pub(super) request: WriteRequest,
    pub(super) guards: Guards,
    pub(super) reply: R,
}

impl<R: WriteReply> LockedWrite<R> {
    pub(super) fn access(&self) -> &InodeAccess {
        &self.guards.access
    }

    /// Sends the reply, then drops the locks.
    pub(super) fn finish(self, result: Result<(), FsError>) {
        (self.reply)(result.map(|()| self.request.len));
        drop(self.guards);
    }
}

/// A write to blocks of which some were never written. It covers those completely, with padding if necessary.
pub(super) type AllocatingWrite = LockedWrite<BoxedReply>;

/// An allocating write that still needs blocks.
pub(super) struct Unallocated {
    pub(super) write: AllocatingWrite,
    /// The first of the slots that are reserved for it alone, if it has any.
    pub(super) fitted_slot: Option<u64>,
}

/// An allocating write whose data has been sent to `runs`.
pub(super) struct Unconverted {
    pub(super) write: AllocatingWrite,
    pub(super) runs: Vec<Run>,
}

/// The maximum number of writes in one transaction.
const MAX_BATCH_WRITES: usize = 32;

/// Writes that wait for the same kind of transaction. One thread at a time takes them.
pub(super) struct BatchQueue<T> {
    queue: Mutex<Queue<T>>,
}

/// Who takes a write that was just queued.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pushed {
    WorkerIsRunning,
    /// The caller now counts as the worker. It must drain the queue, or start a thread for that.
    CallerMustDrain,
}

struct Queue<T> {
    writes: VecDeque<T>,
    /// A worker is draining the queue, or is about to start.
    has_worker: bool,
}

impl<T> Default for BatchQueue<T> {
    fn default() -> Self {
        Self { queue: Mutex::new(Queue { writes: VecDeque::new(), has_worker: false }) }
    }
}

impl<T> BatchQueue<T> {
    pub(super) fn push(&self, write: T) -> Pushed {
        let mut queue = self.queue.lock();
        queue.writes.push_back(write);
        if std::mem::replace(&mut queue.has_worker, true) { Pushed::WorkerIsRunning } else { Pushed::CallerMustDrain }
    }

    /// For the worker: stops it if the queue is empty. Returns whether it must continue.
    pub(super) fn has_more(&self) -> bool {
        let mut queue = self.queue.lock();
        queue.has_worker = !queue.writes.is_empty();
        queue.has_worker
    }

    /// Takes a batch of writes, oldest first. After an empty batch the worker must stop, because the next `push` starts a new one.
    pub(super) fn take(&self) -> Vec<T> {
        let mut queue = self.queue.lock();
        let count = queue.writes.len().min(MAX_BATCH_WRITES);
        queue.has_worker = count > 0;
        queue.writes.drain(..count).collect()
    }
}

/// The queued allocating writes of one file.
#[derive(Default)]
pub(crate) struct AllocatingWrites {
    /// Writes that are waiting for blocks.
    pub(super) unallocated: BatchQueue<(Unallocated, WriteData<'static>)>,
    /// Writes whose data is on the LUN, but whose blocks are not yet marked as written.
    pub(super) unconverted: BatchQueue<Unconverted>,
    /// Locks that the last allocation needed.
    pub(super) needs: Mutex<Needs>,
    /// The next stretch of a log could not be read, so later commits do not wait for the same error (`log_ahead.rs`).
    pub(super) has_failed_stretch: AtomicBool,
    /// How many of the next writes look for their leaf before they submit their data (`leaves.rs`).
    pub(super) leaf_lookups_left: AtomicU32,
}
