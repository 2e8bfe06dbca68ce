//! How long requests take: a histogram that the data path can afford.
//!
//! Invariant: [`Latency::note`] adds two numbers and waits for nothing.

use crate::Durability;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// Number of buckets.
const BUCKETS: usize = 28;

/// Times of requests of one kind, since the mount.
#[derive(Debug, Default)]
pub struct Latency {
    /// Bucket n: up to 2^n microseconds, and longer than bucket n - 1. The last one has no limit.
    buckets: [AtomicU64; BUCKETS],
    nanos: AtomicU64,
}

/// The content of a [`Latency`] at one moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LatencySum {
    /// Requests by time. Bucket n: up to 2^n microseconds, and longer than bucket n - 1. The last one has no limit.
    pub buckets: [u64; BUCKETS],
    /// Sum of all times in nanoseconds.
    pub nanos: u64,
}

impl Latency {
    /// Counts a request.
    pub fn note(&self, took: Duration) {
        let us = took.as_micros() as u64;
        let bucket = (u64::BITS - us.saturating_sub(1).leading_zeros()) as usize;
        self.buckets[if us <= 1 { 0 } else { bucket.min(BUCKETS - 1) }].fetch_add(1, Relaxed);
        self.nanos.fetch_add(took.as_nanos() as u64, Relaxed);
    }

    /// Runs `request` and counts it, whether it succeeds or not.
    pub fn time<T>(&self, request: impl FnOnce() -> T) -> T {
        let begun = Instant::now();
        let got = request();
        self.note(begun.elapsed());
        got
    }

    /// The present content.
    pub fn sum(&self) -> LatencySum {
        let mut sum = LatencySum { nanos: self.nanos.load(Relaxed), ..LatencySum::default() };
        sum.buckets.iter_mut().zip(&self.buckets).for_each(|(to, from)| *to = from.load(Relaxed));
        sum
    }
}

impl LatencySum {
    /// Number of requests.
    pub fn count(&self) -> u64 {
        self.buckets.iter().sum()
    }
}

/// Times of the requests to a LUN, without the time for which they waited for the lease.
#[derive(Debug, Default)]
pub struct LunTimes {
    /// Reads.
    pub read: Latency,
    /// Writes that need not be durable at once.
    pub write: Latency,
    /// Flushes and forced writes.
    pub flush: Latency,
}

impl LunTimes {
    /// The times of writes with this durability.
    pub fn writes(&self, durability: Durability) -> &Latency {
        if durability == Durability::Fua { &self.flush } else { &self.write }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_counted_by_powers_of_two_microseconds() {
        let times = Latency::default();
        for (us, bucket) in [(0, 0), (1, 0), (2, 1), (3, 2), (4, 2), (5, 3), (1024, 10), (1025, 11), (u64::MAX / 2000, BUCKETS - 1)] {
            let before = times.sum().buckets[bucket];
            times.note(Duration::from_micros(us));
            assert_eq!(times.sum().buckets[bucket], before + 1, "{us} us");
        }
        assert_eq!(times.sum().count(), 9);
    }
}
