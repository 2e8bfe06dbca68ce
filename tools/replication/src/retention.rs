//! Which recovery points the target keeps.
//!
//! Invariants:
//! - Of each period, the first recovery point stays. So a flood of new ones displaces none.
//! - Days count only if a recovery point arrived on them. So neither an outage nor a jump of the clock expires the history.

/// The default number of days.
pub const DEFAULT_KEEP_DAYS: u32 = 7;
/// With more days, the list of recovery points would not fit into a frame.
pub const MAX_KEEP_DAYS: u32 = 1000;
/// The length of a day.
pub const DAY_MS: i64 = 24 * HOUR_MS;
const HOUR_MS: i64 = 60 * MINUTE_MS;
const MINUTE_MS: i64 = 60_000;

/// For each recovery point, from old to new, whether it stays.
pub fn kept(times_ms: &[i64], keep_days: u32) -> Vec<bool> {
    let mut is_kept = vec![false; times_ms.len()];
    let mut days = 0;
    let mut hours = 0;
    let mut minutes = 0;
    for (index, time) in times_ms.iter().enumerate().rev() {
        let age = times_ms[times_ms.len() - 1].saturating_sub(*time).saturating_abs();
        let starts = |period: i64| index == 0 || times_ms[index - 1].div_euclid(period) != time.div_euclid(period);
        days += u32::from(starts(DAY_MS));
        hours += u32::from(starts(HOUR_MS));
        minutes += u32::from(starts(MINUTE_MS));
        // The counts limit the total even if the clock swings back and forth.
        is_kept[index] = index + 1 == times_ms.len()
            || starts(DAY_MS) && days <= keep_days.saturating_add(1)
            || starts(HOUR_MS) && age <= DAY_MS && hours <= 25
            || starts(MINUTE_MS) && age <= HOUR_MS && minutes <= 61;
    }
    is_kept
}

#[cfg(test)]
mod tests {
    use super::*;

    fn arrive(history: &mut Vec<i64>, times_ms: impl IntoIterator<Item = i64>) {
        for time in times_ms {
            history.push(time);
            let mut is_kept = kept(history, 7).into_iter();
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
