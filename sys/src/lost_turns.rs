//! Tells when busy-polling costs more than it saves.
//!
//! A thread that polls yields its core. If a program that computes takes it, the thread gets it back only after milliseconds, while a thread that
//! sleeps would get it at once. So such yields may take only a small part of the time. Times count from any fixed moment.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// A yield that takes longer has given the core to a program that computes.
const LOST: Duration = Duration::from_micros(500);
/// Such yields may take one part in so many of the time.
const PARTS: u32 = 16;
/// The time that need not have passed yet. So a few of them on a quiet machine change nothing.
const ADVANCE: Duration = Duration::from_millis(100);
/// Longest time for one yield: the process may have been stopped.
const MAX_YIELD_PENALTY: Duration = Duration::from_secs(1);

/// The time, in microseconds, from which the lost turns so far are a small part.
pub(crate) struct LostTurns(AtomicU64);

impl LostTurns {
    pub(crate) const fn new() -> Self {
        Self(AtomicU64::new(0))
    }

    /// A yield that took `took` has ended `now`. Of two threads that say this at once, one may be missed.
    pub(crate) fn note_yield(&self, took: Duration, now: Duration) {
        if took > LOST {
            let until = self.until().max(now) + (took * PARTS).min(MAX_YIELD_PENALTY);
            self.0.store(until.as_micros() as u64, Ordering::Relaxed);
        }
    }

    /// Whether threads should sleep instead of polling.
    pub(crate) fn are_too_many(&self, now: Duration) -> bool {
        self.until() > now + ADVANCE
    }

    fn until(&self) -> Duration {
        Duration::from_micros(self.0.load(Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_frequent_long_yields_end_the_polling() {
        let (lost, ms) = (LostTurns::new(), Duration::from_millis);
        for n in 1..100 {
            lost.note_yield(Duration::from_micros(20), ms(100 * n));
            lost.note_yield(ms(3), ms(100 * n));
            assert!(!lost.are_too_many(ms(100 * n)));
        }
        (0..3).for_each(|n| lost.note_yield(ms(3), ms(20_000 + 3 * n)));
        assert!(lost.are_too_many(ms(20_010)) && !lost.are_too_many(ms(20_050)));
        lost.note_yield(ms(60_000), ms(90_000));
        assert!(lost.are_too_many(ms(90_000)) && !lost.are_too_many(ms(91_000)));
    }
}
