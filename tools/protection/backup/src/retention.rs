//! Which backups of one guest stay. No I/O, and no clock.
//!
//! Invariants:
//! - Only days that have a backup that can be restored count. An outage deletes nothing, and a wrong clock costs one day for each run.
//! - The newest good backup of each disk stays, even after the disk has left the VM. So does the newest backup that lacks no file.

use super::manifest::{DAY_MS, Manifest};
use luna_inventory::vm_files::Role;
use std::collections::{BTreeMap, BTreeSet};

/// Of the disks that have had one path, only the last ones keep a backup. An overlay that is recreated daily would otherwise keep all.
const MAX_DISKS_PER_PATH: usize = 4;

/// The settings of one pruning.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Retention {
    pub days: u32,
    pub keeps_departed_disks: bool,
}

impl Retention {
    /// The names of the backups that stay. They are given oldest first.
    pub(crate) fn kept(
        self,
        backups: &[Manifest],
        is_intact: impl Fn(&Manifest) -> bool,
        is_held: impl Fn(&Manifest) -> bool,
    ) -> BTreeSet<&str> {
        let mut kept = Vec::new();
        let mut days = BTreeSet::new();
        let mut disks = BTreeSet::new();
        let mut disks_per_path = BTreeMap::<&str, usize>::new();
        let mut has_complete = false;
        for backup in backups.iter().rev() {
            let day = backup.time_ms.div_euclid(DAY_MS);
            let is_recent = days.len() < self.days as usize || days.contains(&day);
            let unseen: Vec<_> = backup.files.iter().filter(|file| file.role == Role::Disk && !disks.contains(&file.id)).collect();
            let has_last_copy =
                self.keeps_departed_disks && unseen.iter().any(|file| disks_per_path.get(&*file.path) < Some(&MAX_DISKS_PER_PATH));
            // A backup that seems damaged stays for the same reasons, because the share may only have failed to answer.
            if is_recent || has_last_copy || !has_complete && backup.missing.is_empty() {
                kept.push(backup);
                if is_intact(backup) {
                    days.extend(is_recent.then_some(day));
                    for file in unseen {
                        disks.insert(file.id);
                        *disks_per_path.entry(&file.path).or_default() += 1;
                    }
                    has_complete |= backup.missing.is_empty();
                }
            }
        }
        // This comes after the slow checks, because a hold can be added at any time.
        kept.extend(backups.iter().filter(|backup| is_held(backup)));
        with_bases(backups, kept)
    }
}

/// The names of the `kept` backups, and of those that they build on. Deleting one of those would free nothing.
pub(crate) fn with_bases<'a>(backups: &'a [Manifest], kept: impl IntoIterator<Item = &'a Manifest>) -> BTreeSet<&'a str> {
    let needed: BTreeSet<_> = kept.into_iter().flat_map(Manifest::exports).collect();
    backups.iter().filter(|backup| backup.exports().all(|export| needed.contains(export))).map(|backup| backup.name.as_str()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::long_term::Period;
    use crate::manifest::{Export, SavedFile};
    use luna_client::rights::Rights;

    const THREE_DAYS: Retention = Retention { days: 3, keeps_departed_disks: true };

    /// Full backups of one disk on these days, named by their positions.
    fn backups(days: &[i64]) -> Vec<Manifest> {
        let backup = |(index, day): (usize, &i64)| {
            let chain = vec![Export { file: index.to_string(), bytes: 1, checksum: None }];
            let file = SavedFile {
                path: "disk".into(),
                id: Default::default(),
                role: Role::Disk,
                size: 1,
                rights: Rights::of_root(0o600),
                settings: Default::default(),
                chain,
                read_ms: None,
            };
            Manifest {
                name: index.to_string(),
                time_ms: day * DAY_MS,
                files: vec![file],
                guest: Some(Default::default()),
                ..Manifest::default()
            }
        };
        days.iter().enumerate().map(backup).collect()
    }

    fn kept(backups: &[Manifest], damaged: &str) -> String {
        THREE_DAYS.kept(backups, |backup| !damaged.contains(&backup.name), |_| false).into_iter().collect()
    }

    /// The days that are left after a backup on each of `days`, which count from 1970. Those on Thursdays are full ones.
    fn long_term(period: Period, count: u16, days: impl Iterator<Item = i64>, damaged_day: Option<i64>) -> Vec<i64> {
        long_term_of(period, count, backups(&Vec::from_iter(days)), damaged_day)
    }

    fn long_term_of(period: Period, count: u16, all: Vec<Manifest>, damaged_day: Option<i64>) -> Vec<i64> {
        let is_intact = |backup: &Manifest| Some(backup.time_ms / DAY_MS) != damaged_day;
        let mut set: Vec<Manifest> = Vec::new();
        for mut backup in all {
            if let Some(previous) = set.last().filter(|_| backup.time_ms / DAY_MS % 7 != 0) {
                backup.files[0].chain.splice(..0, previous.exports().cloned());
            }
            set.push(backup);
            let marked = period.kept(count, 3, &set, is_intact);
            let is_marked = |backup: &Manifest| marked.iter().any(|other| other.name == backup.name);
            let kept = THREE_DAYS.kept(&set, is_intact, is_marked);
            set = set.iter().filter(|backup| kept.contains(backup.name.as_str())).cloned().collect();
        }
        set.iter().map(|backup| backup.time_ms / DAY_MS).collect()
    }

    /// Daily backups from day 0 to `last_day`, each of which `change` has seen with its day.
    fn daily(last_day: i64, change: impl Fn(i64, &mut Manifest)) -> Vec<Manifest> {
        let mut all = backups(&Vec::from_iter(0..=last_day));
        all.iter_mut().for_each(|backup| change(backup.time_ms / DAY_MS, backup));
        all
    }

    #[test]
    fn each_period_keeps_its_last_intact_full_backup() {
        for (period, count, damaged_day, expected) in [
            (Period::Weekly, 0, None, &[][..]),
            (Period::Weekly, 2, None, &[784, 791]),
            (Period::Monthly, 3, None, &[756, 784, 791]),
            (Period::Monthly, 2, Some(784), &[777, 784, 791]),
            (Period::Yearly, 2, None, &[728, 791]),
            (Period::Yearly, 9, None, &[364, 728, 791]),
        ] {
            assert_eq!(long_term(period, count, 0..=800, damaged_day), [expected, &[798, 799, 800]].concat(), "{period:?} {count}");
        }
    }

    #[test]
    fn a_blank_disk_does_not_stand_for_the_month_of_its_installation() {
        let installed = daily(44, |day, backup| backup.files[0].chain[0].bytes = if day == 29 { 1000 } else { 1 });
        assert_eq!(long_term_of(Period::Monthly, 2, installed[28..].to_vec(), None), [28, 29, 30, 35, 42, 43, 44]);
        let mut beside_data = installed[28..].to_vec();
        for backup in &mut beside_data {
            let mut data = SavedFile { path: "data".into(), ..backup.files[0].clone() };
            data.chain[0].bytes = if backup.time_ms / DAY_MS % 7 == 0 { 5000 } else { 0 };
            backup.files.push(data);
        }
        assert_eq!(long_term_of(Period::Monthly, 2, beside_data, None), [28, 29, 30, 35, 42, 43, 44]);
        let filled_later = daily(66, |day, backup| backup.files[0].chain[0].bytes = if day == 57 { 1000 } else { 1 });
        let with_two_full_backups = [&filled_later[49..50], &filled_later[56..]].concat();
        assert_eq!(long_term_of(Period::Monthly, 2, with_two_full_backups, None), [56, 57, 58, 63, 64, 65, 66]);
    }

    #[test]
    fn the_backups_of_0_5_stay_for_as_long_as_it_would_have_kept_them() {
        for (period, count, upgrade_day) in [(Period::Weekly, 4, 40), (Period::Monthly, 3, 100), (Period::Yearly, 2, 380)] {
            for last_day in (upgrade_day..800).step_by(37).chain(upgrade_day..upgrade_day + 8) {
                let kept_if_upgraded_on = |upgrade_day: i64| {
                    let all = daily(last_day, |day, backup| backup.guest = (day >= upgrade_day).then(Default::default));
                    long_term_of(period, count, all, None)
                };
                let kept = kept_if_upgraded_on(upgrade_day);
                let mut expected = kept_if_upgraded_on(i64::MAX);
                expected.retain(|day| *day < upgrade_day);
                assert!(expected.iter().all(|day| kept.contains(day)), "{period:?} on day {last_day}: {kept:?} lacks some of {expected:?}");
            }
        }
        let upgraded = |last_day| daily(last_day, |day, backup| backup.guest = (day >= 380).then(Default::default));
        assert_eq!(long_term_of(Period::Yearly, 2, upgraded(730), None)[..3], [0, 364, 371]);
        assert_eq!(long_term_of(Period::Yearly, 2, upgraded(800), None)[..2], [371, 728]);
    }

    #[test]
    fn a_premature_backup_stands_for_no_period() {
        let cloned_on = |clone_day: usize| daily(44, |day, backup| backup.is_premature = day == clone_day as i64)[clone_day..].to_vec();
        assert_eq!(long_term_of(Period::Monthly, 2, cloned_on(28), None), [28, 29, 30, 35, 42, 43, 44]);
        assert_eq!(long_term_of(Period::Monthly, 2, cloned_on(30), None), [35, 42, 43, 44]);
    }

    #[test]
    fn a_week_without_a_full_backup_keeps_a_chain() {
        assert_eq!(long_term(Period::Weekly, 1, [0, 1, 4, 5, 14, 15, 16].into_iter(), None), [0, 1, 4, 5, 14, 15, 16]);
    }

    #[test]
    fn a_wrong_date_displaces_no_yearly_backup_and_expires() {
        for wrong_day in [-7000, 350, 7000] {
            for day in [400, 750, 800] {
                let until = |last: i64| long_term(Period::Yearly, 3, (0..=day).chain([wrong_day]).chain(day + 1..=last), None);
                assert!([364, 728].iter().all(|last| until(810).contains(last)), "{wrong_day} after {day}");
                assert!(!until(2300).contains(&wrong_day), "{wrong_day} after {day}");
            }
        }
    }

    #[test]
    fn neither_a_gap_nor_a_wrong_clock_nor_repeated_runs_use_up_the_history() {
        assert_eq!(kept(&backups(&[1, 2, 3, 4, 5]), ""), "234");
        assert_eq!(kept(&backups(&[1, 2, 3, 4, 9000]), ""), "234");
        assert_eq!(kept(&backups(&[1, 2, 3, 4, -9000]), ""), "234");
        assert_eq!(kept(&backups(&[1, 2, 3, 3, 3, 3]), ""), "012345");
    }

    #[test]
    fn damaged_and_incomplete_backups_do_not_displace_the_last_good_one() {
        let mut all = backups(&[1, 2, 3, 4, 5, 6]);
        assert_eq!(kept(&all, "45"), "12345");
        all[2..].iter_mut().for_each(|backup| backup.missing.push("the backing file".into()));
        assert_eq!(kept(&all, ""), "1345");
    }

    #[test]
    fn the_last_backup_of_a_replaced_disk_stays_with_its_chain() {
        let mut all = backups(&[1, 2, 3, 4, 5, 6, 7]);
        let new_disk = serde_json::from_str(r#"{"inode":1,"generation":1}"#).expect("an ID");
        all[3..].iter_mut().for_each(|backup| backup.files[0].id = new_disk);
        let base = all[1].files[0].chain[0].clone();
        all[2].files[0].chain.insert(0, base);
        assert_eq!(kept(&all, ""), "12456");
    }
}
