//! Stops the threads that read `/dev/fuse`, so that new requests stay in the kernel's queue.
//!
//! `fuser` cannot stop its threads, so each waits at the end of its next request.
//!
//! Invariant: while nobody pauses them, a request pays one load of a flag.

use crate::mount::Fs;
use parking_lot::Mutex;
use rustix::event::{EventfdFlags, eventfd};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// One thread reads requests; the other one takes over when a request blocks the first (`luna_lun::lane`).
pub(super) const READERS: usize = 2;
const POLL_INTERVAL: Duration = Duration::from_micros(500);

/// The threads that read the requests of one mount.
pub(super) struct Readers {
    is_paused: AtomicBool,
    /// How many of them have stopped. They check `is_paused` under this mutex before they continue.
    stopped: Mutex<usize>,
    /// Readable after a pause.
    resumed: OwnedFd,
}

impl Readers {
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self { is_paused: false.into(), stopped: Mutex::new(0), resumed: eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)? })
    }

    pub(super) fn pause(&self) {
        let _ = rustix::io::read(&self.resumed, &mut [0_u8; 8]);
        self.is_paused.store(true, Ordering::SeqCst);
    }

    pub(super) fn resume(&self) {
        self.is_paused.store(false, Ordering::SeqCst);
        let _ = rustix::io::write(&self.resumed, &1_u64.to_ne_bytes());
    }

    pub(super) fn is_paused(&self) -> bool {
        self.is_paused.load(Ordering::SeqCst)
    }

    pub(super) fn have_stopped(&self) -> bool {
        *self.stopped.lock() == READERS
    }

    /// Returns whether there was a pause. The thread keeps receiving the completions of the LUN meanwhile.
    pub(super) fn wait_while_paused(&self, fs: &Fs) -> bool {
        if !self.is_paused() {
            return false;
        }
        *self.stopped.lock() += 1;
        loop {
            fs.volume.queue.poll_completions_until(self.resumed.as_fd());
            std::thread::sleep(POLL_INTERVAL);
            let mut stopped = self.stopped.lock();
            if !self.is_paused() {
                *stopped -= 1;
                return true;
            }
        }
    }
}
