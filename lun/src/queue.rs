//! The asynchronous interface of a LUN, for file data.

use crate::{Disk, Durability, NbdQueue, ReadDone, WriteDone};
use luna_sys::buffers;
use luna_sys::polling;
use std::os::fd::BorrowedFd;
use std::sync::Arc;

/// Asynchronous access to a LUN: many requests in flight. A thread that reads `/dev/fuse` can submit without waiting for a slow
/// disk, a lease or a broken connection.
///
/// A completion runs on the thread that receives the reply. This can be the submitting thread, even before the submitting call
/// returns: local disks complete inline, so completions that submit again recurse. A completion may submit requests, but must not
/// call [`DataQueue::poll_completions`].
pub trait DataQueue: Send + Sync {
    /// Reads `len` bytes at `offset`.
    fn read(&self, offset: u64, len: u32, done: ReadDone);

    /// Writes `data` at `offset`. The caller may reuse `data` when the call returns.
    fn write(&self, offset: u64, data: &[u8], durability: Durability, done: WriteDone);

    /// Makes all writes durable that completed before this call.
    fn flush(&self, done: WriteDone);

    /// Sends buffered requests and receives replies. Every thread must call it after it has submitted requests.
    ///
    /// Sending may be postponed while `more()` returns true: then another request follows, and its submitter calls `poll_completions` as
    /// well. If requests are in flight on a connection that no thread receives from, this thread becomes the receiver: it runs completions
    /// until nothing is in flight. On a file or a block device, a worker receives, and this function returns at once.
    fn poll_completions(&self, more: &dyn Fn() -> bool);

    /// Like [`DataQueue::poll_completions`], for a thread that also serves `wake`, for example `/dev/fuse`. Returns as soon as `wake` is
    /// readable, even if requests are unsent or in flight. The thread that then reads from `wake` must call this function again, whatever
    /// it has read. Otherwise those requests make no progress.
    ///
    /// Returns `true` if it has found `wake` readable, so that the caller need not poll it again. `false` means that this is unknown.
    fn poll_completions_until(&self, wake: BorrowedFd<'_>) -> bool {
        self.poll_completions(&|| polling::is_readable(wake));
        false
    }

    /// Whether a lane must call [`DataQueue::poll_completions_until`], because replies may not arrive in its AIO context or on a worker.
    fn needs_receiver(&self) -> bool {
        true
    }

    /// Sends all buffered requests. Does not receive.
    fn send_buffered(&self);

    /// Like [`Disk::recall`].
    fn recall(&self) {}

    /// Ends the writes that wait for space: their errors have the data (`given_back`). One that is being tried stays, so this may have to be
    /// repeated.
    fn give_back(&self) {}

    /// The queue of the NBD server below, if there is one. Its replies arrive only while a thread is in [`DataQueue::poll_completions`].
    fn nbd(&self) -> Option<&NbdQueue> {
        None
    }

    /// Whether it is certain that no request submitted here can take effect later. An evicted host reports this to the others.
    fn is_drained(&self) -> bool {
        false
    }
}

/// Whether the calling thread may wait for `disk`, as [`luna_sys::lane::may_wait`] explains.
pub fn may_wait_for(disk: &dyn Disk, durability: Durability) -> bool {
    luna_sys::lane::may_wait(|| disk.is_quick(durability))
}

/// Lets a lane receive the replies of a queue.
pub struct Receivers<'a>(pub &'a dyn DataQueue);

impl luna_sys::lane::NbdServers for Receivers<'_> {
    fn are_in_use(&self) -> bool {
        self.0.needs_receiver()
    }

    fn receive_until(&self, wake: BorrowedFd<'_>) -> bool {
        self.0.poll_completions_until(wake)
    }
}

/// A [`DataQueue`] over any [`Disk`] that completes each request in the submitting call.
///
/// Measured as the fastest way for local files: passing a request to an I/O ring or a thread pool costs more than the call.
pub struct InlineQueue {
    pub(crate) disk: Arc<dyn Disk>,
}

impl InlineQueue {
    /// A queue over `disk`.
    pub fn new(disk: Arc<dyn Disk>) -> Self {
        Self { disk }
    }
}

impl DataQueue for InlineQueue {
    fn read(&self, offset: u64, len: u32, done: ReadDone) {
        let mut buffer = buffers::take(len as usize);
        let target = &mut buffer.bytes_mut()[..len as usize];
        match self.disk.read_at(target, offset) {
            Ok(()) => done(Ok(target)),
            Err(error) => done(Err(error)),
        }
        buffers::give_back(buffer);
    }

    fn write(&self, offset: u64, data: &[u8], durability: Durability, done: WriteDone) {
        done(self.disk.write_at(data, offset, durability));
    }

    fn flush(&self, done: WriteDone) {
        done(self.disk.flush());
    }

    fn poll_completions(&self, _more: &dyn Fn() -> bool) {}

    fn send_buffered(&self) {}

    fn is_drained(&self) -> bool {
        self.disk.is_drained()
    }
}
