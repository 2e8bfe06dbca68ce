//! Stops the threads that read `/dev/fuse`, so that new requests stay in the kernel's queue.
//!
//! `fuser` cannot stop its threads, so each waits at the end of its next request.
//!
//! Invariant: while nobody pauses them, a request pays one load of a flag.

use crate::mount::Fs;
use luna_sys::lane::{self, Lanes};
use parking_lot::Mutex;
use rustix::event::{EventfdFlags, eventfd};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_micros(500);

/// The threads that read the requests of one mount.
pub(super) struct Readers {
    pub(super) lanes: Arc<Lanes>,
    is_paused: AtomicBool,
    /// How many of them have stopped. They check `is_paused` under this mutex before they continue.
    stopped: Mutex<usize>,
    /// Readable after a pause.
    resumed: OwnedFd,
}

impl Readers {
    pub(super) fn new(lanes: Option<usize>, connection: &OwnedFd) -> io::Result<Self> {
        // Tests force the number this way, so that it also applies to the mounts that systemd, setup and the integrations make.
        #[cfg(feature = "fault-injection")]
        let lanes = lanes.or_else(|| std::env::var("LUNA_LANES").ok()?.parse().ok());
        let lanes = Lanes::new(lanes.unwrap_or_else(lane::default_count), connection.try_clone()?)?;
        Ok(Self {
            lanes,
            is_paused: false.into(),
            stopped: Mutex::new(0),
            resumed: eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?,
        })
    }

    pub(super) fn pause(&self) {
        let _ = rustix::io::read(&self.resumed, &mut [0_u8; 8]);
        self.is_paused.store(true, Ordering::SeqCst);
        self.lanes.suspend_parking(true);
    }

    pub(super) fn resume(&self) {
        self.lanes.suspend_parking(false);
        self.is_paused.store(false, Ordering::SeqCst);
        let _ = rustix::io::write(&self.resumed, &1_u64.to_ne_bytes());
    }

    pub(super) fn is_paused(&self) -> bool {
        self.is_paused.load(Ordering::SeqCst)
    }

    pub(super) fn have_stopped(&self) -> bool {
        *self.stopped.lock() == self.lanes.thread_count()
    }

    /// Returns whether there was a pause. The thread keeps receiving NBD replies meanwhile.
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
