//! Requests that wait until a full LUN has space again: for data, or for a new metadata segment.
//!
//! One thread starts some of them again from time to time. When these have got their space, it starts all others.
//!
//! Invariants:
//! - A request waits here without a thread, so hundreds of them stop no other disk of this host.
//! - A write waits without any lock, unless its data is on the LUN already and only its transaction needs space. The write-back of a mapped page
//!   keeps the inode lock ([`InodeAccess::for_wait`](super::pages::InodeAccess::for_wait)). An allocating write can also wait in the data queue, with
//!   its locks. It gives them up when a thread of this host or another host needs them (`FileIo::end_waits_for_space`).
//! - Nothing waits for ever: when this host is evicted, or its lease cannot come back, the next try fails.

use crate::volume::{SPACE_PAUSE, Volume};
use parking_lot::Mutex;
use std::collections::VecDeque;

/// Requests that are tried at a time while there is no space.
const FEW: usize = 8;

type Start = Box<dyn FnOnce() + Send>;

#[derive(Default)]
struct State {
    waiting: VecDeque<Start>,
    /// A request has come since the last round. It may be one of those that were tried.
    has_new: bool,
    has_thread: bool,
}

/// The requests of a mount that wait for space.
#[derive(Default)]
pub(super) struct SpaceLine(Mutex<State>);

impl SpaceLine {
    /// The requests to start now, and whether others wait. If not, the thread must not come back.
    fn next(&self) -> (Vec<Start>, bool) {
        let mut s = self.0.lock();
        let count = if std::mem::take(&mut s.has_new) { FEW.min(s.waiting.len()) } else { s.waiting.len() };
        let ready = s.waiting.drain(..count).collect();
        s.has_thread = !s.waiting.is_empty();
        (ready, s.has_thread)
    }

    /// Adds a request. Returns `true` if no thread starts them: the caller must start one.
    pub(super) fn push(&self, start: Start) -> bool {
        let mut s = self.0.lock();
        s.waiting.push_back(start);
        s.has_new = true;
        !std::mem::replace(&mut s.has_thread, true)
    }

    /// The job of that thread.
    pub(super) fn start_waiting(&self, volume: &Volume) {
        loop {
            volume.sleep(SPACE_PAUSE);
            let (ready, goes_on) = self.next();
            ready.into_iter().for_each(|start| start());
            if !goes_on {
                return;
            }
        }
    }
}
