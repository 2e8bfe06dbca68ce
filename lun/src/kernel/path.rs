//! The data queue of a file or a block device. Requests run in the submitting thread while the disk is quick. Otherwise the kernel runs
//! them ([`AsyncDevice`]), or worker threads do.
//!
//! A local file in memory completes a request faster than another thread wakes up. A disk does not: if its requests ran inside the
//! submitting call, a host would have only one in flight.
//!
//! Replies arrive without help of the submitting threads, so [`DataQueue::poll_completions`] has nothing to do.
//!
//! Invariants: a thread that reads `/dev/fuse` never waits here for a slow disk or for the lease. No thread waits for space on a LUN that is
//! full ([`Line`](crate::space::Line)).

use std::os::fd::BorrowedFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use super::async_device::{AsyncDevice, Device, Done, MAX_BYTES, is_receiver};
use super::threads::Threads;
use crate::polling::is_readable;
use crate::space::Shortage;
use crate::{DataQueue, Disk, Durability, ReadDone, WriteDone, lane};

/// Maximum requests in flight if the device does not say how many it accepts.
const DEPTH: usize = 128;
/// Maximum requests in flight of any device. They cannot be cancelled when this host loses its lease.
const MAX_DEPTH: usize = 256;

/// How many of the requests that a device accepts the data queue may use. The rest is for the journal and for metadata: if the
/// device is full, they wait in the kernel behind the guests.
pub(crate) fn depth(accepted: Option<usize>) -> usize {
    accepted.map_or(DEPTH, |all| (all - all / 32).clamp(1, MAX_DEPTH))
}

pub(crate) struct PathQueue {
    disk: Arc<dyn Disk>,
    threads: Arc<Threads>,
    /// The device, until its first request. Programs that send none need no thread for it.
    unused: Mutex<Option<Device>>,
    device: OnceLock<Option<AsyncDevice>>,
    /// Further requests waited in `/dev/fuse` after the last one. They would also wait for the next one if a lane ran it.
    is_crowded: AtomicBool,
}

impl PathQueue {
    /// A queue over `disk` with at most `depth` worker threads. `device`: the block device below it, if it can be used without them.
    /// `shortage`: writes wait while the LUN is full; `disk` itself must not.
    pub(crate) fn new(disk: Arc<dyn Disk>, depth: usize, device: Option<Device>, shortage: Option<Arc<Shortage>>) -> Self {
        let threads = Threads::new(Arc::clone(&disk), depth, shortage);
        Self { disk, threads, unused: Mutex::new(device), device: OnceLock::new(), is_crowded: AtomicBool::new(false) }
    }

    /// Whether this thread runs a request of `len` bytes itself.
    fn runs_here(&self, len: usize, durability: Durability) -> bool {
        if !lane::is_lane() {
            return !is_receiver() && self.disk.is_quick(durability);
        }
        let goes_aside = self.is_crowded.load(Ordering::Relaxed) && durability == Durability::Plain && self.device(len).is_some();
        !goes_aside && lane::may_wait_for(&*self.disk, durability)
    }

    /// The device, if it can run a request of `len` bytes.
    fn device(&self, len: usize) -> Option<&AsyncDevice> {
        let start = || self.unused.lock().take().and_then(|device| AsyncDevice::start(device, Arc::clone(&self.threads)));
        self.device.get_or_init(start).as_ref().filter(|_| len <= MAX_BYTES)
    }
}

impl DataQueue for PathQueue {
    fn read(&self, offset: u64, len: u32, done: ReadDone) {
        if self.runs_here(len as usize, Durability::Plain) {
            return lane::briefly(|| self.threads.inline.read(offset, len, done));
        }
        match self.device(len as usize) {
            Some(device) => device.submit(self.threads.inline.buffers.take(len as usize), len as usize, offset, Done::Read(done)),
            None => self.threads.run(move |queue| queue.read(offset, len, done)),
        }
    }

    fn write(&self, offset: u64, data: &[u8], durability: Durability, done: WriteDone) {
        if self.runs_here(data.len(), durability) {
            return lane::briefly(|| self.threads.write_here(offset, data, durability, done));
        }
        let copy = self.threads.copy(data);
        match self.device(data.len()).filter(|_| durability == Durability::Plain) {
            Some(device) => device.submit(copy, data.len(), offset, Done::Write(done)),
            None => self.threads.write(copy, data.len(), offset, durability, done),
        }
    }

    fn flush(&self, done: WriteDone) {
        if self.runs_here(0, Durability::Forced) {
            return lane::briefly(|| self.threads.inline.flush(done));
        }
        self.threads.run(move |queue| queue.flush(done));
    }

    fn poll_completions(&self, _more: &dyn Fn() -> bool) {}

    fn poll_completions_until(&self, wake: BorrowedFd<'_>) {
        if self.device.get().is_some_and(Option::is_some) && self.disk.is_quick(Durability::Plain) {
            self.is_crowded.store(is_readable(wake), Ordering::Relaxed);
        }
    }

    fn send_buffered(&self) {}

    fn recall(&self) {
        self.threads.line.iter().for_each(|line| line.recall());
    }

    fn give_back(&self) {
        self.threads.line.iter().for_each(|line| line.give_back());
    }

    /// Requests that still wait for a worker or for a full device do not count: the lease is checked before they are submitted.
    fn is_drained(&self) -> bool {
        self.disk.is_drained() && self.device.get().and_then(Option::as_ref).is_none_or(AsyncDevice::is_drained)
    }
}
