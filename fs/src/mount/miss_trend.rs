//! Tells a cache that is too small from one that is warming up or has met a short burst.

use std::time::Duration;

const PERIOD: Duration = Duration::from_mins(1);
/// Misses are reported once they have lasted this many periods in a row.
const MIN_PERIODS: u32 = 5;
/// Fewer misses are not worth more memory, however large their share is.
const MIN_MISSES_PER_PERIOD: u64 = 600;
const MIN_MISS_PERCENT: u64 = 5;

/// Counts since the mount.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Sample {
    pub(super) time: Duration,
    pub(super) transfers: u64,
    pub(super) misses: u64,
    pub(super) evictions: u64,
}

#[derive(Debug, Default)]
pub(super) struct MissTrend {
    period_start: Sample,
    bad_periods: u32,
    percent: u64,
}

/// The two caches that the I/O of an image needs.
#[derive(Debug, Default)]
pub(super) struct MissTrends {
    /// Extent maps, for all I/O.
    pub(super) extents: MissTrend,
    /// Leaves in the metadata cache, for allocating writes.
    pub(super) leaves: MissTrend,
}

impl MissTrends {
    pub(super) fn lasting_percent(&self) -> u64 {
        self.extents.lasting_percent().max(self.leaves.lasting_percent())
    }
}

impl MissTrend {
    pub(super) fn observe(&mut self, now: Sample) {
        if now.time < self.period_start.time + PERIOD {
            return;
        }
        let before = std::mem::replace(&mut self.period_start, now);
        let misses = now.misses - before.misses;
        self.percent = 100 * misses / (now.transfers - before.transfers).max(misses).max(1);
        let is_bad = now.evictions > before.evictions && misses >= MIN_MISSES_PER_PERIOD && self.percent >= MIN_MISS_PERCENT;
        self.bad_periods = if is_bad { self.bad_periods.saturating_add(1) } else { 0 };
    }

    /// The share of the transfers that missed in the last period, or 0 unless the misses have lasted.
    fn lasting_percent(&self) -> u64 {
        if self.bad_periods >= MIN_PERIODS { self.percent } else { 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each minute is given by its transfers, misses and evictions.
    fn percent_after(minutes: &[[u64; 3]]) -> u64 {
        let mut trend = MissTrend::default();
        let mut sample = Sample::default();
        for [transfers, misses, evictions] in minutes {
            sample.time += PERIOD;
            sample.transfers += transfers;
            sample.misses += misses;
            sample.evictions += evictions;
            trend.observe(sample);
        }
        trend.lasting_percent()
    }

    #[test]
    fn only_frequent_and_lasting_misses_of_a_full_cache_are_reported() {
        let bad = [10_000, 4000, 4000];
        assert_eq!(percent_after(&[bad; 5]), 40);
        assert_eq!(percent_after(&[bad; 4]), 0, "a burst");
        assert_eq!(percent_after(&[bad, bad, bad, bad, bad, [0; 3]]), 0, "the load has ended");
        assert_eq!(percent_after(&[[10_000, 4000, 0]; 9]), 0, "the cache is warming up");
        assert_eq!(percent_after(&[[100_000, 4000, 4000]; 9]), 0, "a small share");
        assert_eq!(percent_after(&[[100; 3]; 9]), 0, "a nearly idle host");
    }
}
