//! Which weekly, monthly and yearly backups stay after their daily retention. No I/O, and no clock.
//!
//! Invariants:
//! - A backup displaces an older one only after it has left the daily retention. By then, the later backups have exposed a wrong date.
//! - A period counts only if it has a backup that is intact.

use super::manifest::{DAY_MS, Manifest};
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
        let date = Offset::UTC.to_datetime(Timestamp::from_millisecond(backup.time_ms).unwrap_or_default());
        match self {
            Self::Weekly => (backup.time_ms.div_euclid(DAY_MS) + EPOCH_WEEKDAY).div_euclid(7),
            Self::Monthly => i64::from(date.year()) * 12 + i64::from(date.month()),
            Self::Yearly => date.year().into(),
        }
    }

    /// The backups of each period, in the order in which the periods first appear.
    fn group(self, backups: &[Manifest]) -> Vec<Vec<&Manifest>> {
        let mut groups: Vec<Vec<&Manifest>> = Vec::new();
        for backup in backups {
            match groups.iter_mut().rfind(|group| self.number(group[0]) == self.number(backup)) {
                Some(group) => group.push(backup),
                None => groups.push(vec![backup]),
            }
        }
        groups
    }

    /// The backups that stand for `count` periods before the last `days` days, and for the periods since. They are given oldest first.
    pub(crate) fn kept(self, count: u16, days: u32, backups: &[Manifest], is_intact: impl Fn(&Manifest) -> bool) -> Vec<&Manifest> {
        let mut seen_days = BTreeSet::new();
        let is_recent = |backup: &&Manifest| {
            seen_days.insert(backup.time_ms.div_euclid(DAY_MS));
            seen_days.len() <= days as usize
        };
        let recent: BTreeSet<&String> = backups.iter().rev().take_while(is_recent).map(|backup| &backup.name).collect();
        let current = backups.last().map(|newest| self.number(newest));
        let mut groups = self.group(backups);
        let mut kept = Vec::new();
        let mut counted = 0;
        while counted < count
            && let Some(mut candidates) = groups.pop()
        {
            let number = Some(self.number(candidates[0]));
            let is_in_order = groups.last().map(|earlier| self.number(earlier[0])) < number && number <= current;
            // An incremental backup would keep its chain too.
            candidates.sort_by_key(|backup| (!backup.missing.is_empty(), !backup.is_full()));
            for backup in candidates {
                // One that seems damaged stays too, because the share may only have failed to answer.
                kept.push(backup);
                if is_intact(backup) {
                    counted += u16::from(is_in_order && !recent.contains(&backup.name));
                    break;
                }
            }
        }
        kept
    }
}

/// Keeps whatever one of the two keeps.
pub fn union(one: &Counts, other: &Counts) -> Counts {
    let mut union = one.clone();
    union.extend(other.iter().filter(|(period, count)| **count > one.get(period).copied().unwrap_or(0)));
    union
}
