//! Which recovery points the target keeps.
//!
//! Invariants:
//! - Of each period, the first recovery point stays. So a flood of new ones displaces none.
//! - Days count only if a recovery point arrived on them. So neither an outage nor a jump of the clock expires the history.
//! - The last recovery point before an interruption or a failover stays too. It may be the only copy of what the primary site has lost.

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

/// What the rule needs to know of a recovery point.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Arrival {
    /// When it was taken, by the target's clock.
    pub time_ms: i64,
    /// The epoch of the site that took it.
    pub epoch: u64,
}

/// For each recovery point, from old to new, whether it stays.
pub fn kept(points: &[Arrival], keep_days: u32) -> Vec<bool> {
    let Some(newest) = points.last() else { return Vec::new() };
    let mut is_kept = ends_of_runs(points);
    let mut days = 0;
    let mut hours = 0;
    let mut minutes = 0;
    for (index, point) in points.iter().enumerate().rev() {
        let age = newest.time_ms.saturating_sub(point.time_ms).saturating_abs();
        let starts = |period: i64| index == 0 || points[index - 1].time_ms.div_euclid(period) != point.time_ms.div_euclid(period);
        // The counts limit the total even if the clock swings back and forth.
        is_kept[index] = days <= keep_days && (is_kept[index] || starts(DAY_MS))
            || hours <= 24 && age <= DAY_MS && starts(HOUR_MS)
            || minutes <= 60 && age <= HOUR_MS && starts(MINUTE_MS);
        days += u32::from(starts(DAY_MS));
        hours += u32::from(starts(HOUR_MS));
        minutes += u32::from(starts(MINUTE_MS));
    }
    is_kept
}

/// Marks the newest recovery point, and those that an interruption or another epoch follows.
fn ends_of_runs(points: &[Arrival]) -> Vec<bool> {
    let mut marks = Vec::new();
    let mut hour_of_last_failover = None;
    for (index, point) in points.iter().enumerate() {
        let next = points.get(index + 1);
        let is_interrupted = next.is_none_or(|next| next.time_ms.saturating_sub(point.time_ms) > MAX_GAP_MS);
        // A hostile sender could raise the epoch each time.
        let hour = point.time_ms.div_euclid(HOUR_MS);
        let ends_epoch = next.is_some_and(|next| next.epoch != point.epoch) && hour_of_last_failover.replace(hour) != Some(hour);
        marks.push(is_interrupted || ends_epoch);
    }
    marks
}

#[cfg(test)]
mod tests {
    use super::*;

    fn arrive(history: &mut Vec<i64>, times_ms: impl IntoIterator<Item = i64>) {
        for time in times_ms {
            history.push(time);
            let points: Vec<Arrival> = history.iter().map(|time| Arrival { time_ms: *time, epoch: 1 }).collect();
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
        let hours = (1..24).rev().map(|hour| end - hour * HOUR_MS);
        let minutes = (0..60).rev().map(|minute| end - minute * MINUTE_MS);
        assert_eq!(history, days.chain(hours).chain(minutes).chain([end + 5000]).collect::<Vec<_>>());
    }

    #[test]
    fn the_last_recovery_point_before_an_outage_or_a_failover_stays() {
        let mut history = Vec::new();
        arrive(&mut history, (0..DAY_MS).step_by(10 * MINUTE_MS as usize));
        arrive(&mut history, (4 * DAY_MS..=6 * DAY_MS).step_by(10 * MINUTE_MS as usize));
        assert_eq!(history[..3], [0, DAY_MS - 10 * MINUTE_MS, 4 * DAY_MS]);
        let points = [(0, 1), (1, 1), (2, 1), (3, 2), (4, 3), (5, 4)].map(|(time_ms, epoch)| Arrival { time_ms, epoch });
        assert_eq!(kept(&points, 7), [true, false, true, false, false, true]);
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
