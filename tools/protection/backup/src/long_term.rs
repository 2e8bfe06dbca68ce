//! Which weekly, monthly and yearly backups of one guest stay after their daily retention. No I/O, and no clock.
//!
//! Invariants:
//! - A backup displaces an older one only after it has left the daily retention. By then, the later backups have exposed a wrong date.
//! - A period counts only if it has a backup that is intact and not premature.
//! - Release 0.5.0 has kept the first full backup of each period. Those that it has made stay for as long as they would have.

use super::manifest::{DAY_MS, Manifest, SavedFile};
use jiff::{Timestamp, tz::Offset};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The epoch was a Thursday, and weeks begin on Monday.
const EPOCH_WEEKDAY: i64 = 3;

/// A unit of the calendar, in UTC.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Period {
    /// From Monday to Sunday.
    Weekly,
    /// A calendar month.
    Monthly,
    /// A calendar year.
    Yearly,
}

/// How many periods of each kind keep a backup.
pub type Counts = BTreeMap<Period, u16>;

impl Period {
    /// The shortest first.
    pub const ALL: [Self; 3] = [Self::Weekly, Self::Monthly, Self::Yearly];

    /// The word in options, JSON and file names.
    pub fn name(self) -> &'static str {
        match self {
            Self::Weekly => "weekly",
            Self::Monthly => "monthly",
            Self::Yearly => "yearly",
        }
    }

    fn number(self, backup: &Manifest) -> i64 {
        self.number_at(backup.time_ms)
    }

    /// Whether more than `count` periods have begun since that of a backup.
    pub(crate) fn has_expired_at(self, count: u16, backup: &Manifest, time_ms: i64) -> bool {
        self.number_at(time_ms) - self.number(backup) > count.into()
    }

    fn number_at(self, time_ms: i64) -> i64 {
        let date = Offset::UTC.to_datetime(Timestamp::from_millisecond(time_ms).unwrap_or_default());
        match self {
            Self::Weekly => (time_ms.div_euclid(DAY_MS) + EPOCH_WEEKDAY).div_euclid(7),
            Self::Monthly => i64::from(date.year()) * 12 + i64::from(date.month()),
            Self::Yearly => date.year().into(),
        }
    }

    /// The backups of each period, in the order in which the periods first appear.
    fn group<'a>(self, backups: &[&'a Manifest]) -> Vec<Vec<&'a Manifest>> {
        let mut groups: Vec<Vec<&Manifest>> = Vec::new();
        for &backup in backups {
            match groups.iter_mut().rfind(|group| self.number(group[0]) == self.number(backup)) {
                Some(group) => group.push(backup),
                None => groups.push(vec![backup]),
            }
        }
        groups
    }

    /// The backups that stand for `count` periods before the last `days` days, and for the periods since. They are given oldest first.
    pub(crate) fn kept(self, count: u16, days: u32, backups: &[Manifest], is_intact: impl Fn(&Manifest) -> bool) -> Vec<&Manifest> {
        let backups = &Vec::from_iter(backups.iter().filter(|backup| !backup.is_premature));
        let mut seen_days = BTreeSet::new();
        let is_within_days = |backup: &&&Manifest| {
            seen_days.insert(backup.time_ms.div_euclid(DAY_MS));
            seen_days.len() <= days as usize
        };
        let recent: BTreeSet<&String> = backups.iter().rev().take_while(is_within_days).map(|backup| &backup.name).collect();
        let is_recent = |backup: &Manifest| recent.contains(&backup.name);
        let current = backups.last().map(|newest| self.number(newest));
        let mut kept = Vec::new();
        for rule in [Rule::LastFull, Rule::FirstFull] {
            let mut groups = self.group(backups);
            let mut counted = 0;
            while counted < count
                && let Some(group) = groups.pop()
            {
                let number = Some(self.number(group[0]));
                let is_in_order = groups.last().map(|earlier| self.number(earlier[0])) < number && number <= current;
                let candidates = rule.rank(group, backups, is_recent);
                let intact = candidates.iter().position(|backup| is_intact(backup));
                counted += u16::from(is_in_order && intact.is_some_and(|index| !is_recent(candidates[index])));
                // One that seems damaged stays too, because the share may only have failed to answer.
                let tried = candidates.into_iter().take(intact.map_or(usize::MAX, |index| index + 1));
                kept.extend(tried.filter(|backup| rule == Rule::LastFull || backup.guest.is_none()));
            }
        }
        kept
    }
}

/// Whether a later backup has added over twice as much to one of the disks as the full or differential backup has of it.
fn outgrows(increment: &Manifest, full: &Manifest) -> bool {
    let added_bytes = |disk: &SavedFile| disk.chain.last().map_or(0, |export| export.bytes);
    let stored_bytes = |disk: &SavedFile| disk.chain.iter().fold(0, |sum, export| export.bytes.saturating_add(sum));
    let full_bytes = |path: &str| full.disks().find(|disk| disk.path == path).map_or(0, stored_bytes);
    increment.disks().any(|disk| added_bytes(disk) / 2 > full_bytes(&disk.path))
}

/// Which backup stands for a period. An incremental one is the last resort, because it keeps its chain too.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Rule {
    /// The last full or differential one.
    LastFull,
    /// The rule of release 0.5.0.
    FirstFull,
}

impl Rule {
    /// The backups of a period, the best first. `all` are those of all periods.
    fn rank<'a>(self, mut period: Vec<&'a Manifest>, all: &[&Manifest], is_recent: impl Fn(&Manifest) -> bool) -> Vec<&'a Manifest> {
        if self == Self::FirstFull {
            period.sort_by_key(|backup| (!backup.missing.is_empty(), !backup.is_full()));
            return period;
        }
        // A VM that is created late in a period may have no other full backup in it than that of its blank disk.
        let is_outgrown = |full: &Manifest| {
            let later = period.iter().skip_while(|other| other.name != full.name);
            let mut increments = later.filter(|later| !later.begins_cycle());
            increments.any(|increment| outgrows(increment, full))
        };
        let newest_ms = all.last().map_or(0, |newest| newest.time_ms);
        let is_backdated = |backup: &Manifest| {
            let mut earlier = all.iter().take_while(|other| other.name != backup.name);
            earlier.any(|other| backup.time_ms < other.time_ms && other.time_ms <= newest_ms)
        };
        let mut ranked = period.clone();
        ranked.reverse();
        ranked.sort_by_cached_key(|backup| {
            let stands_alone = backup.begins_cycle() && !is_outgrown(backup);
            let is_doubtful = is_recent(backup) || is_backdated(backup);
            (!backup.missing.is_empty(), !stands_alone, is_doubtful)
        });
        ranked
    }
}

/// Keeps whatever one of the two keeps.
pub fn union(one: &Counts, other: &Counts) -> Counts {
    let mut union = one.clone();
    union.extend(other.iter().filter(|(period, count)| **count > one.get(period).copied().unwrap_or(0)));
    union
}
