//! The age of the newest recovery point over time. It grows by one second per second, and drops whenever a recovery point arrives.
//!
//! Invariant: shares and quantiles are weighted by time, not by recovery points, so one long stall counts with its full length.

use std::ops::Range;

/// A recovery point on the target. The times are in seconds.
#[derive(Clone, Copy)]
pub(super) struct Arrival {
    pub(super) taken: f64,
    pub(super) complete: f64,
}

/// The ages that were passed through between each two arrivals.
pub(super) struct Ages(Vec<Range<f64>>);

impl Ages {
    /// The age of the set that is furthest behind, at each moment of `window`. Every set needs an arrival before the window.
    pub(super) fn of_oldest(sets: &[Vec<Arrival>], window: &Range<f64>) -> Self {
        let mut bounds: Vec<f64> = sets.iter().flatten().map(|arrival| arrival.complete).filter(|time| window.contains(time)).collect();
        bounds.extend([window.start, window.end]);
        bounds.sort_by(f64::total_cmp);
        let ages = bounds.windows(2).map(|bounds| {
            let newest = |set: &Vec<Arrival>| Some(set[..set.partition_point(|arrival| arrival.complete <= bounds[0])].last()?.taken);
            let oldest = sets.iter().filter_map(newest).fold(bounds[0], f64::min);
            bounds[0] - oldest..bounds[1] - oldest
        });
        Self(ages.collect())
    }

    /// The ages of all sets, each with the same weight.
    pub(super) fn of_each(sets: &[Vec<Arrival>], window: &Range<f64>) -> Self {
        Self(sets.chunks(1).map(|set| Self::of_oldest(set, window)).flat_map(|Self(ranges)| ranges).collect())
    }

    /// Share of the time in which the age was at most `limit`, from 0 to 1.
    pub(super) fn share_within(&self, limit: f64) -> f64 {
        let Self(ranges) = self;
        let within: f64 = ranges.iter().map(|ages| (ages.end.min(limit) - ages.start).max(0.0)).sum();
        within / ranges.iter().map(|ages| ages.end - ages.start).sum::<f64>()
    }

    pub(super) fn max(&self) -> f64 {
        let Self(ranges) = self;
        ranges.iter().map(|ages| ages.end).fold(0.0, f64::max)
    }

    /// The age that was not exceeded for `share` of the time, to a millisecond.
    pub(super) fn quantile(&self, share: f64) -> f64 {
        let mut bounds = 0.0..self.max();
        while bounds.end - bounds.start > 0.001 {
            let middle = bounds.start.midpoint(bounds.end);
            bounds = if self.share_within(middle) < share { middle..bounds.end } else { bounds.start..middle };
        }
        bounds.end
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_set_that_stalls_counts_until_the_end_of_the_window() {
        let steady: Vec<Arrival> = (0..4).map(|n| f64::from(n) * 5.0).map(|taken| Arrival { taken, complete: taken + 1.0 }).collect();
        let stalled = steady[..1].to_vec();
        let sets = [steady, stalled];
        let window = 1.0..21.0;
        let assert_near = |found: f64, expected: f64| assert!((found - expected).abs() < 0.002, "{found} instead of {expected}");

        let steady = Ages::of_oldest(&sets[..1], &window);
        assert_near(steady.max(), 6.0);
        assert_near(steady.quantile(0.5), 3.5);
        let oldest = Ages::of_oldest(&sets, &window);
        assert_near(oldest.max(), 21.0);
        assert_near(oldest.share_within(10.0), 0.45);
        assert_near(Ages::of_each(&sets, &window).share_within(10.0), 0.725);
    }
}
