//! When a VM gets its next full or differential backup. No I/O, and no clock.

use super::manifest::{DAY_MS, SavedFile};
use super::set::BackupSet;
use luna_inventory::jobs::short_hash;

/// After a longer outage, the days of many VMs have passed. They wait for their next ones.
const MAX_GAP_DAYS: i64 = 2;

/// How many backups a cycle has: a full or differential one, and the incremental ones that follow it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChainLength {
    /// With 1, each backup is a full one or fails.
    Exactly(usize),
    /// For daily backups: each VM has its own day in a cycle of this length. Its first chain is shorter or longer, to get there.
    Staggered(usize),
}

impl ChainLength {
    pub(crate) fn allows_increments(self) -> bool {
        !matches!(self, Self::Exactly(..=1) | Self::Staggered(..=1))
    }

    /// All files of a VM start their cycles together, so that old backups can be deleted as a whole.
    pub(crate) fn is_reached(self, set: &BackupSet, now_ms: i64) -> bool {
        let Some(newest) = set.backups.last() else { return false };
        let length = newest.files.iter().map(SavedFile::cycle_length).max().unwrap_or(0);
        match self {
            Self::Staggered(cycle @ 2..) => {
                is_due(cycle, &set.source, length, newest.time_ms.div_euclid(DAY_MS), now_ms.div_euclid(DAY_MS))
            }
            Self::Exactly(limit) | Self::Staggered(limit) => length >= limit,
        }
    }
}

fn is_due(cycle: usize, vm: &str, length: usize, last_day: i64, today: i64) -> bool {
    let phase = i64::from_str_radix(&short_hash(&[vm])[..8], 16).unwrap_or(0);
    let round = |day: i64| (day + phase).div_euclid(cycle as i64);
    let is_own_day = round(today) > round(last_day) && today - last_day <= MAX_GAP_DAYS;
    is_own_day && 2 * length >= cycle || length >= 2 * cycle
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_full_backups_of_a_site_are_weekly_and_spread_even_after_an_outage() {
        let mut full_backups = [0; 70];
        for vm in 100..600 {
            let mut length = 1;
            let mut last_day = 0;
            for day in (1..30).chain(40..70) {
                if is_due(7, &format!("images/{vm}"), length, last_day, day) {
                    full_backups[day as usize] += 1;
                    length = 0;
                }
                length += 1;
                last_day = day;
            }
        }
        assert!(full_backups.iter().all(|count| *count <= 100), "{full_backups:?}");
        assert_eq!([14, 63].map(|week| full_backups[week..][..7].iter().sum::<u32>()), [500, 500]);
    }
}
