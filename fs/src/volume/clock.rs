//! The clock of a host for file times. Each change gets a later time than all changes that this host has seen, including those of other
//! hosts.
//!
//! Otherwise a host with a slow clock could change a file without a newer modification time, and backups would skip the
//! file.
//!
//! Invariant: the times that one host assigns grow strictly, and are never further ahead of its system clock than the limit in
//! `change_time`. The second rule wins when the system clock is set back by more than that.

use crate::metadata::change_time::is_wrong;
use crate::volume::Volume;
use std::sync::LazyLock;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

impl Volume {
    /// The monotonic clock, for measuring durations.
    pub(crate) fn monotonic(&self) -> Duration {
        static START: LazyLock<Instant> = LazyLock::new(Instant::now);
        self.runtime.as_ref().map_or_else(|| START.elapsed(), |m| Duration::from_nanos(m.now_ns()))
    }

    pub(super) fn wall_ns(&self) -> i64 {
        self.runtime.as_ref().map_or_else(crate::volume::wall_ns, |m| m.now_ns()) as i64
    }

    /// Returns nanoseconds since 1970. Each call returns a higher value than the last one, so each change of a file
    /// changes its mtime.
    pub fn now_ns(&self) -> i64 {
        let wall = self.wall_ns();
        let prev = self.last_ns.fetch_max(wall, Ordering::Relaxed);
        if is_wrong(prev, wall) {
            self.last_ns.store(wall, Ordering::Relaxed);
            return wall;
        }
        if prev < wall { wall } else { self.last_ns.fetch_add(1, Ordering::Relaxed) + 1 }
    }

    /// Another host has changed something at this time. Later changes of this host get a later time.
    pub(crate) fn follow_clock(&self, ns: i64) {
        if ns > self.last_ns.load(Ordering::Relaxed) && !is_wrong(ns, self.wall_ns()) {
            self.last_ns.fetch_max(ns, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::testkit::kit;
    use std::sync::atomic::Ordering;

    const MINUTE_NS: i64 = 60_000_000_000;

    #[test]
    fn times_follow_a_clock_that_was_set_far_back_but_not_a_small_step() {
        let volume = &kit().vol;
        let slightly_ahead = volume.now_ns() + 4 * MINUTE_NS;
        volume.last_ns.store(slightly_ahead, Ordering::Relaxed);
        assert!(volume.now_ns() > slightly_ahead);
        volume.last_ns.store(slightly_ahead + 60 * MINUTE_NS, Ordering::Relaxed);
        let corrected = volume.now_ns();
        assert!(corrected <= volume.wall_ns());
        assert!((corrected + 1..slightly_ahead).contains(&volume.now_ns()));
    }
}
