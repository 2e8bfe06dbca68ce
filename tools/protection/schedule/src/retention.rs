//! The rule of `--keep`: when a snapshot is due, and which ones stay. It does no I/O.
//!
//! Invariants:
//! - Periods are in UTC, so hosts in different time zones agree on them.
//! - Only periods that have a snapshot count, and nothing expires by age. Downtime therefore deletes nothing.
//! - Snapshots are ordered by sequence number, never by time. One that a wrong clock has dated takes one place in each rule and then expires
//!   like any other, and the newest one always stays.

use anyhow::{Context, Result, anyhow, bail};
use jiff::{Timestamp, tz::Offset};
use std::{collections::BTreeSet, fmt, str::FromStr, time::Duration};

const HOUR_SECONDS: i64 = 3600;
const DAY_SECONDS: i64 = 24 * HOUR_SECONDS;
/// The epoch was a Thursday, and weeks begin on Monday.
const EPOCH_WEEKDAY: i64 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Period {
    Hour,
    Day,
    Week,
    Month,
}

const PERIODS: [(&str, Period); 4] =
    [("hourly", Period::Hour), ("daily", Period::Day), ("weekly", Period::Week), ("monthly", Period::Month)];

impl Period {
    /// A number that all times in one period share.
    fn number(self, time: Timestamp) -> i64 {
        let day = time.as_second().div_euclid(DAY_SECONDS);
        match self {
            Self::Hour => time.as_second().div_euclid(HOUR_SECONDS),
            Self::Day => day,
            Self::Week => (day + EPOCH_WEEKDAY).div_euclid(7),
            Self::Month => {
                let date = Offset::UTC.to_datetime(time);
                i64::from(date.year()) * 12 + i64::from(date.month())
            }
        }
    }
}

/// When a snapshot was taken. The snapshots of one transaction have the same stamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Stamp {
    /// Higher than that of all snapshots that the image had in this schedule.
    pub(super) sequence: u64,
    /// According to the host that took it.
    pub(super) time: Timestamp,
}

/// The value of `--keep`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Policy {
    /// How many of each of [`PERIODS`] keep their newest snapshot.
    counts: [usize; PERIODS.len()],
}

impl FromStr for Policy {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let mut counts = [None; PERIODS.len()];
        let text = text.to_ascii_lowercase().split(['=', ':']).map(str::trim).collect::<Vec<_>>().join("=");
        for rule in text.split([',', ';', ' ', '\t']).filter(|rule| !rule.is_empty()) {
            let (word, count) = rule.split_once('=').context("expected a list such as hourly=24,daily=7,weekly=4")?;
            // Proxmox VE, restic and Borg spell the periods with this prefix.
            let word = word.trim_prefix("keep-");
            let index = PERIODS.iter().position(|(name, _)| *name == word);
            let index = index.with_context(|| format!("unknown period '{word}'; use hourly, daily, weekly or monthly"))?;
            let count = count.parse().map_err(|_| anyhow!("'{count}' is not a number of snapshots"))?;
            if counts[index].replace(count).is_some() {
                bail!("{word} is specified twice");
            }
        }
        let counts = counts.map(Option::unwrap_or_default);
        if counts.iter().all(|count| *count == 0) {
            bail!("at least one count must be above 0; to delete all snapshots, use rm");
        }
        Ok(Self { counts })
    }
}

impl fmt::Display for Policy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rules = PERIODS.iter().zip(self.counts).filter(|(_, count)| *count > 0);
        f.write_str(&rules.map(|((name, _), count)| format!("{name}={count}")).collect::<Vec<_>>().join(","))
    }
}

impl Policy {
    /// The length of its shortest period. A month counts as 31 days.
    pub fn interval(self) -> Duration {
        let seconds = match self.rules().next() {
            Some((Period::Hour, _)) => HOUR_SECONDS,
            Some((Period::Day, _)) => DAY_SECONDS,
            Some((Period::Week, _)) => 7 * DAY_SECONDS,
            Some((Period::Month, _)) | None => 31 * DAY_SECONDS,
        };
        Duration::from_secs(seconds.cast_unsigned())
    }

    /// Keeps whatever one of the two keeps.
    #[must_use]
    pub fn union(self, other: Self) -> Self {
        Self { counts: std::array::from_fn(|index| self.counts[index].max(other.counts[index])) }
    }

    /// The names of the periods of which it keeps snapshots, such as `hourly`.
    pub fn periods(self) -> impl Iterator<Item = &'static str> {
        PERIODS.into_iter().zip(self.counts).filter(|(_, count)| *count > 0).map(|((name, _), _)| name)
    }

    /// Takes the counts of the periods whose names `takes` accepts from another policy.
    #[must_use]
    pub fn with_counts_of(mut self, other: Self, takes: impl Fn(&'static str) -> bool) -> Self {
        for (index, _) in PERIODS.iter().enumerate().filter(|(_, (name, _))| takes(name)) {
            self.counts[index] = other.counts[index];
        }
        self
    }

    /// How many snapshots of an image a new one can displace.
    pub(super) fn max_displaced(self) -> usize {
        self.rules().count()
    }

    fn rules(self) -> impl Iterator<Item = (Period, usize)> {
        PERIODS.into_iter().map(|(_, period)| period).zip(self.counts).filter(|(_, count)| *count > 0)
    }

    /// Whether an image with these snapshots needs a new one.
    pub(super) fn is_due(self, history: &BTreeSet<Stamp>, now: Timestamp) -> bool {
        self.rules().any(|(period, _)| !history.iter().any(|stamp| period.number(stamp.time) == period.number(now)))
    }

    /// The stamps that stay, given the history of each image of a group. What one image needs stays for all of them. Otherwise a crash that
    /// has left a snapshot of only some disks of a VM would displace the complete set before it.
    pub(super) fn kept<'a>(self, histories: impl IntoIterator<Item = &'a BTreeSet<Stamp>>) -> BTreeSet<Stamp> {
        let mut kept = BTreeSet::new();
        for history in histories {
            for (period, count) in self.rules() {
                let mut seen = BTreeSet::new();
                kept.extend(history.iter().rev().filter(|stamp| seen.insert(period.number(stamp.time))).take(count));
            }
        }
        kept
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use jiff::SignedDuration;

    const YEAR_HOURS: i64 = 365 * 24;

    /// One image under `hourly=24,daily=7,weekly=4`.
    #[derive(Default)]
    struct Simulation {
        history: BTreeSet<Stamp>,
        taken: u64,
    }

    /// A time in the given hour since Monday, January 5, 2026.
    fn hour(number: i64) -> Timestamp {
        Timestamp::constant(1_767_571_200, 0) + SignedDuration::from_hours(number) + SignedDuration::from_mins(1)
    }

    fn policy(text: &str) -> Policy {
        text.parse().expect("a policy")
    }

    impl Simulation {
        fn after(hours: i64) -> Self {
            let mut simulation = Self::default();
            (0..hours).for_each(|number| assert!(simulation.run(hour(number))));
            simulation
        }

        /// Returns whether a snapshot was taken.
        fn run(&mut self, now: Timestamp) -> bool {
            let policy = policy("hourly=24,daily=7,weekly=4");
            if !policy.is_due(&self.history, now) {
                return false;
            }
            self.taken += 1;
            let new = Stamp { sequence: self.taken, time: now };
            self.history.insert(new);
            let before = self.history.len();
            self.history = policy.kept([&self.history]);
            assert!(self.history.contains(&new), "the new snapshot has expired");
            assert!(before - self.history.len() <= 3, "more than one snapshot for each rule has expired");
            assert!(self.history.len() <= 24 + 6 + 3);
            true
        }

        fn hours(&self) -> Vec<i64> {
            self.history.iter().map(|stamp| stamp.time.duration_since(hour(0)).as_hours()).collect()
        }
    }

    /// The hours that have a snapshot after an uninterrupted run up to the hour `last`.
    fn expected(last: i64) -> Vec<i64> {
        let ends = |length: i64, count: i64| (0..count - 1).map(move |back| (last.div_euclid(length) - back) * length - 1);
        let all: BTreeSet<i64> = (last - 23..=last).chain(ends(24, 7)).chain(ends(7 * 24, 4)).collect();
        all.into_iter().collect()
    }

    #[test]
    fn a_year_of_hourly_runs_on_two_hosts() {
        let mut simulation = Simulation::default();
        for number in 0..YEAR_HOURS {
            assert!(simulation.run(hour(number)));
            assert!(!simulation.run(hour(number) + SignedDuration::from_mins(58)), "the second host took a snapshot too");
            assert_eq!(simulation.hours(), expected(number).into_iter().filter(|hour| *hour >= 0).collect::<Vec<_>>());
        }
    }

    #[test]
    fn downtime_and_clock_jumps_neither_wipe_the_history_nor_stop_the_schedule() {
        for jump in [30 * 24, 10 * YEAR_HOURS, -50 * YEAR_HOURS] {
            for is_corrected in [false, true] {
                let mut simulation = Simulation::after(700);
                let before = simulation.history.clone();
                assert!(simulation.run(hour(700 + jump)));
                assert!(before.difference(&simulation.history).count() <= 3, "{jump}");
                let offset = if is_corrected { 0 } else { jump };
                for number in 701..1500 {
                    simulation.run(hour(number + offset));
                }
                assert_eq!(simulation.hours(), expected(1499 + offset), "{jump} {is_corrected}");
            }
        }
    }

    #[test]
    fn a_host_whose_clock_stays_wrong_leaves_half_of_the_history() {
        for error in [10 * YEAR_HOURS, -10 * YEAR_HOURS] {
            let mut simulation = Simulation::default();
            for number in 0..700 {
                assert!(simulation.run(hour(number)) && simulation.run(hour(number + error)));
            }
            let hours = simulation.hours();
            assert!((688..700).chain([671]).all(|number| hours.contains(&number)), "{hours:?}");
        }
    }

    #[test]
    fn an_incomplete_set_does_not_displace_a_complete_one() {
        let [complete, incomplete, next] = [1, 2, 3].map(|sequence| Stamp { sequence, time: hour(sequence.cast_signed()) });
        let daily = policy("daily=7");
        assert_eq!(daily.kept(&[[complete, incomplete].into(), [complete].into()]), [complete, incomplete].into());
        assert_eq!(daily.kept(&[[complete, incomplete, next].into(), [complete, next].into()]), [next].into());
    }

    #[test]
    fn the_shortest_period_decides_when_a_snapshot_is_due() {
        let history = [Stamp { sequence: 1, time: hour(0) }].into();
        for (text, first_due) in [("hourly=1", 1), ("hourly=0,daily=1", 24), ("weekly=1,monthly=9", 7 * 24), ("monthly=1", 27 * 24)] {
            assert_eq!((0..).find(|number| policy(text).is_due(&history, hour(*number))), Some(first_due), "{text}");
        }
    }

    #[test]
    fn a_policy_prints_as_it_is_parsed_and_knows_its_interval() {
        for (text, hours) in [("hourly=24,weekly=4", 1), ("daily=7,monthly=1", 24), ("weekly=1", 168), ("monthly=2", 744)] {
            assert_eq!(policy(text).to_string(), text);
            assert_eq!(policy(text).interval().as_secs(), hours * 3600);
        }
    }

    #[test]
    fn invalid_policies_are_refused() {
        for text in ["hourly=24, daily=7,", "Hourly = 24 Daily = 7", "keep-daily=7,keep-hourly=24"] {
            assert_eq!(text.parse::<Policy>().expect(text).to_string(), "hourly=24,daily=7");
        }
        for text in ["", "7", "daily", "daily=", "daily=-1", "daily=0", "daily=1,daily=2", "dayly=1", "daily=1e3"] {
            assert!(text.parse::<Policy>().is_err(), "{text}");
        }
    }
}
