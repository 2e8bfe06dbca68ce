//! Notices backups that have disappeared from the repository. No I/O.
//!
//! The record of a job lists the backups that its set had at the last look. Any host may prune, so a backup counts as lost only if the
//! retention of the set would have kept it.

use super::holds;
use super::manifest::{DAY_MS, Manifest, time_in_name};
use super::set::BackupSet;
use luna_inventory::jobs::Record;
use std::collections::BTreeSet;

/// The times of those of the backups whose files all exist.
fn present<'a>(set: &BackupSet, backups: impl Iterator<Item = &'a Manifest>) -> Vec<i64> {
    let whole = backups.filter(|backup| backup.exports().all(|export| set.names.contains(&export.file)));
    whole.map(|backup| backup.time_ms).collect()
}

/// Updates the record. A backup that has come back is no longer lost.
pub(crate) fn compare(record: &mut Record, set: &BackupSet) {
    let present = present(set, set.backups.iter());
    let mut expected = std::mem::take(&mut record.history.stored_ms);
    if expected.is_empty() && record.error.is_none() {
        // An earlier release has written the record.
        expected.extend(record.newest.as_ref().map(|newest| newest.time_ms));
    }
    let known: BTreeSet<i64> = expected.iter().copied().collect();
    expected.extend(present.iter().filter(|time_ms| !known.contains(time_ms)));
    // A newest backup that only lacks an export is repeated at once, and stays in the list as a damaged one.
    let repeated_ms = set.backups.last().map(|newest| newest.time_ms);
    let keep_days = set.backups.last().map_or(usize::MAX, |newest| newest.keep_days as usize);
    // A mark is removed before its backup expires.
    let is_present = |name: &str| set.backups.iter().any(|backup| backup.name == name && present.contains(&backup.time_ms));
    for (name, _) in holds::long_term_marks(set).into_iter().filter(|(name, _)| !is_present(name)) {
        record.history.lost_ms.extend(expected.iter().find(|time_ms| name.ends_with(&time_in_name(**time_ms))));
    }
    let mut days = BTreeSet::new();
    record.history.lost_ms.extend(expected.into_iter().rev().take_while(|time_ms| {
        days.insert(time_ms.div_euclid(DAY_MS));
        days.len() <= keep_days
    }));
    present.iter().chain(&repeated_ms).for_each(|time_ms| _ = record.history.lost_ms.remove(time_ms));
    remember(record, set);
}

/// Takes the present state of the set as the expected one.
pub(crate) fn remember(record: &mut Record, set: &BackupSet) {
    // The backups of an earlier guest may be pruned at any time, like those of any removed VM.
    record.history.stored_ms = present(set, set.backups_of(set.owner()));
    record.history.damaged = set
        .backups
        .iter()
        .filter(|backup| backup.exports().any(|export| set.damaged.contains(&export.file) || !set.names.contains(&export.file)))
        .count();
    record.history.confirmed_damaged = record.history.confirmed_damaged.min(record.history.damaged);
}
