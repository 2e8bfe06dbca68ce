//! The data queue of a file or a block device. I/O runs on the submitting thread while the disk is fast. Otherwise it goes through Linux AIO
//! ([`AsyncDevice`]) or to worker threads.
//!
//! A local file in memory completes an I/O in less time than it takes to wake another thread. A real disk does not: if its I/O ran inside the
//! submitting call, a host would have only one I/O in flight.
//!
//! Completions arrive without help from the submitting threads, so [`DataQueue::poll_completions`] only submits what has been collected.
//!
//! Invariants: a FUSE reader thread never waits here for a slow disk or for the lease. No thread waits for space on a full LUN; such writes are
//! queued in a [`Line`](crate::space::Line).

use std::cell::OnceCell;
use std::os::fd::BorrowedFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use super::async_device::{AsyncDevice, Device, Done, MAX_IO_BYTES, is_completion_thread};
use super::threads::Threads;
use crate::polling::is_readable;
use crate::space::Shortage;
use crate::{DataQueue, Disk, Durability, ReadDone, WriteDone, lane};

/// The queue depth for a device that does not report its own.
const DEFAULT_DEPTH: usize = 128;
/// The queue depth is capped because I/O in flight cannot be canceled when this host loses its lease.
const MAX_DEPTH: usize = 256;

/// The part of a device's queue depth that the data queue may use. The rest is reserved for the journal and metadata, which would otherwise
/// wait in the kernel behind guest I/O.
pub(crate) fn depth(accepted: Option<usize>) -> usize {
    accepted.map_or(DEFAULT_DEPTH, |all| (all - all / 32).clamp(1, MAX_DEPTH))
}

pub(crate) struct PathQueue {
    disk: Arc<dyn Disk>,
    threads: Arc<Threads>,
    /// The device until its first I/O. AIO starts lazily, so that commands that submit no I/O need no completion thread.
    unused: Mutex<Option<Device>>,
    device: OnceLock<Option<AsyncDevice>>,
    /// More requests were pending in `/dev/fuse` after the last one. Running the next I/O on a FUSE reader thread would delay them.
    has_backlog: AtomicBool,
}

impl PathQueue {
    /// A queue over `disk` with at most `depth` worker threads. `device` is the underlying block device, if it can be used with AIO.
    /// With `shortage`, writes are queued while the LUN is full; `disk` itself must not wait for space.
    pub(crate) fn new(disk: Arc<dyn Disk>, depth: usize, device: Option<Device>, shortage: Option<Arc<Shortage>>) -> Self {
        let threads = Threads::new(Arc::clone(&disk), depth, shortage);
        Self { disk, threads, unused: Mutex::new(device), device: OnceLock::new(), has_backlog: AtomicBool::new(false) }
    }

    /// Whether an I/O of `len` bytes should run on the calling thread.
    fn runs_inline(&self, len: usize, durability: Durability) -> bool {
        if !lane::is_lane() {
            return !is_completion_thread() && self.disk.is_quick(durability);
        }
        let prefers_aio = self.has_backlog.load(Ordering::Relaxed) && durability == Durability::Plain && self.device(len).is_some();
        !prefers_aio && lane::may_wait_for(&*self.disk, durability)
    }

    /// The AIO queue, if it can take an I/O of `len` bytes.
    fn device(&self, len: usize) -> Option<&AsyncDevice> {
        let start = || self.unused.lock().take().and_then(|device| AsyncDevice::start(device, Arc::clone(&self.threads)));
        self.device.get_or_init(start).as_ref().filter(|_| len <= MAX_IO_BYTES)
    }

    /// The AIO queue, if an I/O has started it.
    fn started_device(&self) -> Option<&AsyncDevice> {
        self.device.get()?.as_ref()
    }
}

impl DataQueue for PathQueue {
    fn read(&self, offset: u64, len: u32, done: ReadDone) {
        if self.runs_inline(len as usize, Durability::Plain) {
            return lane::briefly(|| self.threads.inline.read(offset, len, done));
        }
        match self.device(len as usize) {
            Some(device) => device.submit(self.threads.inline.buffers.take(len as usize), len as usize, offset, Done::Read(done)),
            None => self.threads.run(move |queue| queue.read(offset, len, done)),
        }
    }

    fn write(&self, offset: u64, data: &[u8], durability: Durability, done: WriteDone) {
        if self.runs_inline(data.len(), durability) {
            return lane::briefly(|| self.threads.write_here(offset, data, durability, done));
        }
        let copy = self.threads.copy(data);
        match self.device(data.len()).filter(|_| durability == Durability::Plain) {
            Some(device) => device.submit(copy, data.len(), offset, Done::Write(done)),
            None => self.threads.write(copy, data.len(), offset, durability, done),
        }
    }

    fn flush(&self, done: WriteDone) {
        if self.runs_inline(0, Durability::Fua) {
            return lane::briefly(|| self.threads.inline.flush(done));
        }
        self.threads.run(move |queue| queue.flush(done));
    }

    fn poll_completions(&self, _more: &dyn Fn() -> bool) {
        self.send_buffered();
    }

    fn poll_completions_until(&self, wake: BorrowedFd<'_>) -> bool {
        let Some(device) = self.started_device() else { return false };
        let polled = OnceCell::new();
        let has_next_request = || *polled.get_or_init(|| is_readable(wake));
        device.end_request(has_next_request);
        if self.disk.is_quick(Durability::Plain) {
            self.has_backlog.store(has_next_request(), Ordering::Relaxed);
        }
        polled.get() == Some(&true)
    }

    fn send_buffered(&self) {
        if let Some(device) = self.started_device() {
            device.submit_collected();
        }
    }

    fn recall(&self) {
        self.threads.line.iter().for_each(|line| line.recall());
    }

    fn give_back(&self) {
        self.threads.line.iter().for_each(|line| line.give_back());
    }

    /// I/O that is still waiting for a worker or for a full device does not count, because the lease is checked before it is submitted.
    fn is_drained(&self) -> bool {
        self.disk.is_drained() && self.started_device().is_none_or(AsyncDevice::is_drained)
    }
}
