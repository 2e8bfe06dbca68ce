//! Which recovery points the target keeps.
//!
//! Invariants:
//! - Of each period, the first recovery point stays. So a flood of new ones displaces none.
//! - Days count only if a recovery point arrived on them. So neither an outage nor a jump of the clock expires the history.
//! - The last recovery point before an interruption, a failover or the loss of a disk stays too. It may be the only copy of what the primary
//!   site has lost.
//! - Only a steady series of arrivals ages a recovery point. A single step of the clock never does.

use std::collections::BTreeSet;

/// The default number of days.
pub const DEFAULT_KEEP_DAYS: u32 = 7;
/// Each round lists the directory, which this keeps cheap.
pub const MAX_KEEP_DAYS: u32 = 1000;
/// The length of a day.
pub const DAY_MS: i64 = 24 * HOUR_MS;
const HOUR_MS: i64 = 60 * MINUTE_MS;
const MINUTE_MS: i64 = 60_000;

/// A longer time without a recovery point is an interruption.
const MAX_GAP_MS: i64 = 3 * HOUR_MS;
/// A hostile sender could replace a disk each time.
const MAX_LOSSES_PER_HOUR: usize = 32;

/// What the rule needs to know of a recovery point.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Arrival {
    /// When it was taken, by the target's clock.
    pub time_ms: i64,
    /// The epoch of the site that took it.
    pub epoch: u64,
    /// It has a disk that the next one lacks.
    pub loses_disk: bool,
}

/// For each recovery point, from old to new, whether it stays.
pub fn kept(points: &[Arrival], keep_days: u32) -> Vec<bool> {
    let mut is_kept = ends_of_runs(points);
    let days = periods(points, DAY_MS);
    let hours = periods(points, HOUR_MS);
    let minutes = periods(points, MINUTE_MS);
    let mut elapsed_ms = 0;
    let mut longest_step_ms = 0;
    for (index, point) in points.iter().enumerate().rev() {
        let step_ms = points.get(index + 1).map_or(0, |next| next.time_ms.saturating_sub(point.time_ms));
        if (0..=MAX_GAP_MS).contains(&step_ms) {
            elapsed_ms += step_ms;
            longest_step_ms = longest_step_ms.max(step_ms);
        }
        let age_ms = elapsed_ms - longest_step_ms;
        let is_hourly = hours[index].is_first && hours[index].later <= 24 && age_ms <= DAY_MS;
        let is_recent = minutes[index].is_first && minutes[index].later <= 60 && age_ms <= HOUR_MS;
        is_kept[index] = days[index].later <= keep_days as usize && (is_kept[index] || days[index].is_first || is_hourly || is_recent);
    }
    is_kept
}

/// Where a recovery point stands among the days, hours or minutes that have one.
struct Period {
    is_first: bool,
    /// How many other periods the later recovery points have.
    later: usize,
}

/// Each period counts once, even if the hosts' clocks make the times swing back and forth.
fn periods(points: &[Arrival], length_ms: i64) -> Vec<Period> {
    let numbers = || points.iter().map(|point| point.time_ms.div_euclid(length_ms));
    let mut seen = BTreeSet::new();
    let mut periods: Vec<Period> = numbers().map(|number| Period { is_first: seen.insert(number), later: 0 }).collect();
    seen.clear();
    for (period, number) in periods.iter_mut().zip(numbers()).rev() {
        seen.insert(number);
        period.later = seen.len() - 1;
    }
    periods
}

/// Marks the newest recovery point, and those that an interruption, another epoch or the loss of a disk follows.
fn ends_of_runs(points: &[Arrival]) -> Vec<bool> {
    let mut marks = Vec::new();
    let mut hour_of_last_failover = None;
    let mut hours_of_losses = Vec::new();
    for (index, point) in points.iter().enumerate() {
        let next = points.get(index + 1);
        let is_interrupted = next.is_none_or(|next| next.time_ms.saturating_sub(point.time_ms) > MAX_GAP_MS);
        // A hostile sender could raise the epoch each time.
        let hour = point.time_ms.div_euclid(HOUR_MS);
        let ends_epoch = next.is_some_and(|next| next.epoch != point.epoch) && hour_of_last_failover.replace(hour) != Some(hour);
        let ends_disk = point.loses_disk && hours_of_losses.iter().rev().nth(MAX_LOSSES_PER_HOUR - 1) != Some(&hour);
        hours_of_losses.extend(ends_disk.then_some(hour));
        marks.push(is_interrupted || ends_epoch || ends_disk);
    }
    marks
}

#[cfg(test)]
mod tests {
    use super::*;

    fn arrive(history: &mut Vec<i64>, times_ms: impl IntoIterator<Item = i64>) {
        for time in times_ms {
            history.push(time);
            let points: Vec<Arrival> = history.iter().map(|time| Arrival { time_ms: *time, epoch: 1, loses_disk: false }).collect();
            let mut is_kept = kept(&points, 7).into_iter();
            history.retain(|_| is_kept.next() == Some(true));
        }
    }

    #[test]
    fn a_year_leaves_a_week_a_day_and_an_hour() {
        let mut history = Vec::new();
        let end = 365 * DAY_MS + 12 * HOUR_MS;
        arrive(&mut history, (0..end - 2 * HOUR_MS).step_by(15 * MINUTE_MS as usize));
        arrive(&mut history, (end - 2 * HOUR_MS..=end + 5000).step_by(5000));
        let days = (358..=364).map(|day| day * DAY_MS);
        let hours = (1..=24).rev().map(|hour| end - hour * HOUR_MS);
        let minutes = (0..60).rev().map(|minute| end - minute * MINUTE_MS);
        assert_eq!(history, days.chain(hours).chain(minutes).chain([end + 5000]).collect::<Vec<_>>());
    }

    #[test]
    fn the_last_recovery_point_before_an_outage_or_a_failover_stays() {
        let mut history = Vec::new();
        arrive(&mut history, (0..DAY_MS).step_by(10 * MINUTE_MS as usize));
        arrive(&mut history, (4 * DAY_MS..=6 * DAY_MS).step_by(10 * MINUTE_MS as usize));
        assert_eq!(history[..3], [0, DAY_MS - 10 * MINUTE_MS, 4 * DAY_MS]);
        let points = [(0, 1), (1, 1), (2, 1), (3, 2), (4, 3), (5, 4)].map(|(time_ms, epoch)| Arrival { time_ms, epoch, loses_disk: false });
        assert_eq!(kept(&points, 7), [true, false, true, false, false, true]);
    }

    #[test]
    fn a_host_with_a_wrong_clock_does_not_thin_out_the_recent_history() {
        let now = 20 * DAY_MS;
        for (error_ms, rounds) in [(-2 * DAY_MS, 10), (2 * DAY_MS, 10), (2 * HOUR_MS, 1), (-2 * HOUR_MS, 1)] {
            let mut history = Vec::new();
            arrive(&mut history, (0..now).step_by(5 * MINUTE_MS as usize));
            let before = history.clone();
            arrive(&mut history, (0..rounds).flat_map(|round| [now + round + error_ms, now + round]));
            let lost = before.iter().filter(|time| !history.contains(time)).count();
            assert!(lost <= 6, "{lost} of {} are lost to an error of {error_ms} ms", before.len());
        }
    }

    #[test]
    fn a_flood_an_outage_or_a_wrong_clock_does_not_expire_the_history() {
        let week: Vec<i64> = (0..8).map(|day| day * DAY_MS).collect();
        let mut history = week.clone();
        arrive(&mut history, (1..50_000).map(|n| 7 * DAY_MS + n));
        assert!(history.starts_with(&week) && history.len() == 9);
        for later in [400 * DAY_MS, -400 * DAY_MS, i64::MAX, i64::MIN] {
            let mut history = week.clone();
            arrive(&mut history, [later]);
            assert!(history.starts_with(&week[1..]), "{later}");
        }
    }
}
