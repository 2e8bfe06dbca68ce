//! Lets the background threads of a mount sleep while nothing changes in the cluster.
//!
//! These threads follow state that other threads derive from a change, often in several steps. So they poll for a while after each change,
//! instead of being woken for each step.
//!
//! Invariant: no pause lasts longer than [`MAX_PAUSE`], so a change that nobody announces is only noticed later.

use parking_lot::{Condvar, Mutex};
use std::time::{Duration, Instant};

/// How long threads keep polling after a change.
const SETTLE_TIME: Duration = Duration::from_secs(3);
/// The longest pause while nothing changes.
const MAX_PAUSE: Duration = Duration::from_secs(2);

/// Announces changes in the cluster to the threads that follow it.
#[derive(Debug)]
pub(crate) struct Changes {
    settles_at: Mutex<Instant>,
    changed: Condvar,
}

impl Changes {
    /// The start counts as a change.
    pub(crate) fn new() -> Self {
        Self { settles_at: Mutex::new(Instant::now() + SETTLE_TIME), changed: Condvar::new() }
    }

    /// Announces a change. Call it after the change has become visible.
    pub(crate) fn announce(&self) {
        *self.settles_at.lock() = Instant::now() + SETTLE_TIME;
        self.changed.notify_all();
    }

    pub(crate) fn have_settled(&self) -> bool {
        *self.settles_at.lock() <= Instant::now()
    }

    /// Sleeps for `interval` if there was a change recently, and otherwise until the next one.
    pub(crate) fn pause(&self, interval: Duration) {
        self.pause_at_most(interval, MAX_PAUSE);
    }

    /// Like [`Self::pause`], for a thread that has other work to do after `limit`.
    pub(crate) fn pause_at_most(&self, interval: Duration, limit: Duration) {
        let mut settles_at = self.settles_at.lock();
        if *settles_at <= Instant::now() {
            self.changed.wait_for(&mut settles_at, limit.min(MAX_PAUSE));
        } else {
            drop(settles_at);
            std::thread::sleep(interval.min(limit));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settled() -> Changes {
        Changes { settles_at: Mutex::new(Instant::now()), changed: Condvar::new() }
    }

    #[test]
    fn a_thread_does_not_poll_while_nothing_changes() {
        let limit = Duration::from_millis(50);
        let begun = Instant::now();
        settled().pause_at_most(Duration::ZERO, limit);
        assert!(begun.elapsed() >= limit);
    }

    /// An overloaded machine can delay any single attempt.
    #[test]
    fn a_change_ends_a_pause_whether_it_comes_before_or_during_it() {
        let ends_early = |delay: Duration| {
            let changes = settled();
            let begun = Instant::now();
            std::thread::scope(|scope| {
                scope.spawn(|| {
                    std::thread::sleep(delay);
                    changes.pause(Duration::ZERO);
                });
                std::thread::sleep(Duration::from_millis(50));
                changes.announce();
            });
            begun.elapsed() < MAX_PAUSE
        };
        for delay in [Duration::ZERO, Duration::from_millis(100)] {
            assert!((0..20).any(|_| ends_early(delay)), "a pause that begins after {delay:?}");
        }
    }
}
