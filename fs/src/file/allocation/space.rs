//! Requests that wait until a full LUN has space again: for data, or for a new metadata segment.
//!
//! One thread periodically retries a few of them. Once none comes back, it retries all the others.
//!
//! Invariants:
//! - A request waits here without a thread, so hundreds of them do not block the other images on this host.
//! - A write waits without any lock, unless its data is on the LUN already and only its transaction needs space. The write-back of a mapped page
//!   keeps the inode lock ([`InodeAccess::for_wait`](crate::file::pages::InodeAccess::for_wait)). An allocating write can also wait in the data queue, with
//!   its locks. It gives them up when a thread of this host or another host needs them (`FileIo::end_waits_for_space`).
//! - Nothing waits forever: once this host is evicted or its lease cannot be renewed, the next retry fails.

use crate::volume::{SPACE_RETRY_INTERVAL, Volume};
use parking_lot::Mutex;
use std::collections::VecDeque;

/// The number of requests that are retried per round while the LUN is full.
const MAX_PROBES: usize = 8;

type Start = Box<dyn FnOnce() + Send>;

#[derive(Default)]
struct State {
    waiting: VecDeque<Start>,
    /// A request was queued since the last round, possibly a retry that has failed again.
    has_new: bool,
    has_thread: bool,
}

/// The requests of a mount that wait for space.
#[derive(Default)]
pub(in crate::file) struct SpaceWaiters(Mutex<State>);

impl SpaceWaiters {
    /// The requests to retry now, and whether any remain. If none do, the thread must exit.
    fn next(&self) -> (Vec<Start>, bool) {
        let mut s = self.0.lock();
        let count = if std::mem::take(&mut s.has_new) { MAX_PROBES.min(s.waiting.len()) } else { s.waiting.len() };
        let ready = s.waiting.drain(..count).collect();
        s.has_thread = !s.waiting.is_empty();
        (ready, s.has_thread)
    }

    /// Queues a request. Returns `true` if the caller must start the retry thread.
    pub(in crate::file) fn push(&self, start: Start) -> bool {
        let mut s = self.0.lock();
        s.waiting.push_back(start);
        s.has_new = true;
        !std::mem::replace(&mut s.has_thread, true)
    }

    /// The loop of the retry thread.
    pub(in crate::file) fn retry_until_empty(&self, volume: &Volume) {
        loop {
            volume.sleep(SPACE_RETRY_INTERVAL);
            let (ready, has_waiting) = self.next();
            ready.into_iter().for_each(|start| start());
            if !has_waiting {
                return;
            }
        }
    }
}
