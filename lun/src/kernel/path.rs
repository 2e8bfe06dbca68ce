//! The data queue of a file or a block device. I/O runs on the submitting thread while the disk is fast. Otherwise it goes through Linux AIO
//! ([`AsyncDevice`]) or to worker threads.
//!
//! A local file in memory completes an I/O in less time than it takes to wake another thread. A real disk does not: if its I/O ran inside the
//! submitting call, a host would have only one I/O in flight.
//!
//! Invariants: a lane never waits here for a slow disk or for the lease, unless another thread has replaced it. No thread waits for space on a
//! full LUN; such writes are queued in a [`Line`](crate::space::Line).

use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use super::async_device::{AsyncDevice, Device, Done, MAX_IO_BYTES};
use super::threads::Threads;
use crate::space::Shortage;
use crate::{DataQueue, Disk, Durability, ReadDone, WriteDone};
use luna_sys::aio::collected;
use luna_sys::{buffers, lane};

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
    /// The device until its first I/O. AIO starts lazily, so that commands that submit no I/O need no context.
    unused: Mutex<Option<Device>>,
    device: OnceLock<Option<AsyncDevice>>,
}

impl PathQueue {
    /// A queue over `disk` with at most `depth` worker threads. `device` is the underlying block device, if it can be used with AIO.
    /// With `shortage`, writes are queued while the LUN is full; `disk` itself must not wait for space.
    pub(crate) fn new(disk: Arc<dyn Disk>, depth: usize, device: Option<Device>, shortage: Option<Arc<Shortage>>) -> Self {
        let threads = Threads::new(Arc::clone(&disk), depth, shortage);
        Self { disk, threads, unused: Mutex::new(device), device: OnceLock::new() }
    }

    /// Whether an I/O of `len` bytes should run on the calling thread.
    fn runs_inline(&self, len: usize, durability: Durability) -> bool {
        if !lane::is_lane() {
            return !collected::is_completing() && self.disk.is_quick(durability);
        }
        let prefers_aio = lane::has_other_work() && durability == Durability::Plain && self.device(len).is_some();
        !prefers_aio && crate::may_wait_for(&*self.disk, durability)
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
            Some(device) => device.submit(buffers::take(len as usize), len as usize, offset, Done::Read(done)),
            None => self.threads.run(move |queue| queue.read(offset, len, done)),
        }
    }

    fn write(&self, offset: u64, data: &[u8], durability: Durability, done: WriteDone) {
        if lane::step_aside_for(data) || self.runs_inline(data.len(), durability) {
            return self.threads.write_here(offset, data, durability, done);
        }
        let copy = buffers::copy(data);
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

    fn needs_receiver(&self) -> bool {
        false
    }

    fn send_buffered(&self) {
        collected::submit();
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
