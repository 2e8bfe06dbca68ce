//! The owners of a write: one until an executor takes it, one from then until the reply. And the first writes of a file that wait for the same
//! transaction.

use super::request::WriteRequest;
use crate::error::FsError;
use crate::file::io_lock::SharedGuard;
use crate::file::pages::{DirectWrite, InodeAccess, PageCache};
use crate::file::payload::WriteData;
use crate::metadata::extent::Run;
use crate::volume::Needs;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;

/// Receives the number of bytes written, or an error.
pub(crate) trait WriteReply: FnOnce(Result<u32, FsError>) + Send + 'static {}
impl<F: FnOnce(Result<u32, FsError>) + Send + 'static> WriteReply for F {}
pub(super) type BoxedReply = Box<dyn FnOnce(Result<u32, FsError>) + Send>;

/// Keeps pages out of the kernel's page cache during a direct write. `None` for a write-back of pages.
pub(super) struct NoPages(#[expect(dead_code, reason = "a guard: only its drop matters")] pub(super) Option<DirectWrite>);

impl NoPages {
    /// `None`: the file has pages.
    pub(super) fn try_take(pages: &Arc<PageCache>, request: &WriteRequest) -> Option<Self> {
        if request.page { Some(Self(None)) } else { pages.try_direct_write().map(|guard| Self(Some(guard))) }
    }
}

/// A write that no executor has taken yet.
pub(super) struct PendingWrite<'a, R> {
    pub(super) request: WriteRequest,
    pub(super) data: WriteData<'a>,
    pub(super) reply: R,
}

impl<'a, R> PendingWrite<'a, R> {
    /// For another thread.
    pub(super) fn with_copy(self) -> PendingWrite<'static, R> {
        PendingWrite { request: self.request, data: self.data.into_copy(), reply: self.reply }
    }

    /// For an executor that replies when the LUN has answered. It needs the data only until it is submitted.
    pub(super) fn lock(self, guards: Guards) -> (LockedWrite<R>, WriteData<'a>) {
        (LockedWrite { request: self.request, guards, reply: self.reply }, self.data)
    }
}

type Guards = (NoPages, InodeAccess, SharedGuard);

/// A write with the locks that it keeps until the reply.
pub(super) struct LockedWrite<R> {
    pub(super) request: WriteRequest,
    pub(super) guards: Guards,
    pub(super) reply: R,
}

impl<R: WriteReply> LockedWrite<R> {
    pub(super) fn access(&self) -> &InodeAccess {
        &self.guards.1
    }

    /// Sends the reply, then drops the locks.
    pub(super) fn finish(self, got: Result<(), FsError>) {
        (self.reply)(got.map(|()| self.request.len));
        drop(self.guards);
    }
}

/// A write of whole blocks, of which some were never written.
pub(super) type FirstWrite = LockedWrite<BoxedReply>;

/// Maximum writes in one transaction.
const MANY: usize = 32;

/// Writes that wait for the same kind of transaction. One thread at a time takes them.
pub(super) struct WaitingWrites<T>(Mutex<(VecDeque<T>, bool)>);

impl<T> Default for WaitingWrites<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T> WaitingWrites<T> {
    /// Adds a write. Returns `true` if no thread takes them: the caller must start one.
    pub(super) fn push(&self, write: T) -> bool {
        let mut waiting = self.0.lock();
        waiting.0.push_back(write);
        !std::mem::replace(&mut waiting.1, true)
    }

    /// Takes some writes, oldest first. If there is none, the thread must not come back.
    pub(super) fn take(&self) -> Vec<T> {
        let mut waiting = self.0.lock();
        let count = waiting.0.len().min(MANY);
        waiting.1 = count > 0;
        waiting.0.drain(..count).collect()
    }
}

/// The first writes of one file.
#[derive(Default)]
pub(crate) struct FirstWrites {
    /// They need blocks.
    pub(super) unallocated: WaitingWrites<(FirstWrite, WriteData<'static>)>,
    /// Their data is on the LUN.
    pub(super) unconverted: WaitingWrites<(FirstWrite, Vec<Run>)>,
    /// Locks that the last allocation needed.
    pub(super) needs: Mutex<Needs>,
}
