//! Busy-polls for a moment before a thread sleeps, for as long as that pays.

use std::os::fd::BorrowedFd;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::lost_turns::LostTurns;

/// Calls `attempt` until it returns a value, for up to `limit`. Yields the core between two calls (`sched_yield`), because the peer may
/// need this core to send the data. Calls it only once while the machine has no core to spare.
#[inline]
pub fn busy_poll<T>(limit: Duration, mut attempt: impl FnMut() -> Option<T>) -> Option<T> {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    static LOST: LostTurns = LostTurns::new();
    let mut now = START.elapsed();
    let until = now + limit;
    loop {
        let found = attempt();
        if found.is_some() || LOST.are_too_many(now) {
            return found;
        }
        std::thread::yield_now();
        let before = std::mem::replace(&mut now, START.elapsed());
        LOST.note_yield(now - before, now);
        if now >= until {
            return None;
        }
    }
}

/// Decides whether to busy-poll before sleeping. Polling pays only if data usually arrive within the polling time.
///
/// A success adds one credit, a failure costs four. Without credit, the next `pause` waits do not poll.
#[derive(Debug)]
pub struct AdaptivePoll {
    credit: i32,
    pause: i32,
}

impl AdaptivePoll {
    /// `pause`: number of waits without polling after too many failures.
    pub const fn new(pause: i32) -> Self {
        Self { credit: 4, pause }
    }

    /// Calls [`busy_poll`] if polling recently succeeded, and notes the result. `None`: the caller must sleep.
    #[inline]
    pub fn poll<T>(&mut self, limit: Duration, attempt: impl FnMut() -> Option<T>) -> Option<T> {
        if !self.should_poll() {
            return None;
        }
        let found = busy_poll(limit, attempt);
        match found {
            Some(_) => self.note_success(),
            None => self.note_failure(),
        }
        found
    }

    /// Whether to poll in this wait. Call it once per wait.
    pub fn should_poll(&mut self) -> bool {
        let polls = self.credit > 0;
        if !polls {
            self.credit += 1;
        }
        polls
    }

    /// Data arrived while polling.
    pub fn note_success(&mut self) {
        self.credit = (self.credit + 1).min(16);
    }

    /// No data arrived while polling.
    pub fn note_failure(&mut self) {
        self.credit = if self.credit > 4 { self.credit - 4 } else { -self.pause };
    }

    /// Another program needs the core. The next `waits` waits do not poll.
    pub fn pause_for(&mut self, waits: i32) {
        self.credit = -waits;
    }
}

/// Whether a read of `fd` would return without waiting.
pub fn is_readable(fd: BorrowedFd<'_>) -> bool {
    let now = Timespec { tv_sec: 0, tv_nsec: 0 };
    matches!(poll(&mut [PollFd::from_borrowed_fd(fd, PollFlags::IN)], Some(&now)), Ok(count) if count > 0)
}
