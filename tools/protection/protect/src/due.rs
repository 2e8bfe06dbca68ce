//! When a job runs. No I/O.

use super::policy::Policy;
use jiff::{Timestamp, tz::TimeZone};
use luna_client::local_time::is_in_future;
use luna_inventory::jobs::{Disk, JobKind, Record, Trouble};
use luna_inventory::vm_files::VmFiles;

const MINUTE_MS: i64 = 60_000;
const HOUR_MS: i64 = 60 * MINUTE_MS;
const DAY_MS: i64 = 24 * HOUR_MS;
const RETRY_MS: i64 = MINUTE_MS;
/// A backup may have written for hours before it failed.
pub(crate) const BACKUP_RETRY_MS: i64 = 30 * MINUTE_MS;

/// What a job has to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Need {
    /// Make a copy.
    Run,
    /// Make sure that the newest backup is still there.
    Check,
}

/// The disks that the newest copy does not have under their present names.
pub(crate) fn uncovered<'a>(record: &Record, disks: &'a [Disk]) -> impl Iterator<Item = &'a Disk> {
    disks.iter().filter(|disk| record.newest.as_ref().is_none_or(|newest| !newest.disks.contains(disk)))
}

/// Whether the definition of a VM calls for other files than the newest copy has, as when it has just been saved for the first time.
/// A backup is found by the name of its claim, so it is also repeated when CDI has replaced a temporary claim.
pub(crate) fn is_redefined(record: &Record, vm: &VmFiles) -> bool {
    let Some(newest) = &record.newest else { return false };
    let has_other_claim = record.job.kind == JobKind::Backup && newest.claim.as_ref().is_some_and(|claim| Some(claim) != vm.claim());
    let has_new_guest = newest.is_vacated && !vm.is_vacated;
    has_other_claim || has_new_guest || newest.outline != vm.outline
}

/// Whether any host should try a job, because the host of its VM has not managed it.
pub(crate) fn needs_help(record: &Record, now_ms: i64) -> bool {
    record.troubles(now_ms).iter().any(|trouble| matches!(trouble, Trouble::Failed(..) | Trouble::Late(..)))
}

/// Whether the service should still wait after a failure.
pub(crate) fn is_backing_off(record: &Record, now_ms: i64) -> bool {
    let delay_ms = if record.job.kind == JobKind::Backup { BACKUP_RETRY_MS } else { RETRY_MS };
    record.error.is_some() && record.attempt_ms.is_some_and(|attempt| (0..delay_ms).contains(&(now_ms - attempt)))
}

pub(crate) fn need(policy: &Policy, record: &Record, disks: &[Disk], now_ms: i64, zone: &TimeZone) -> Option<Need> {
    let Some(newest) = &record.newest else { return Some(Need::Run) };
    let is_new_hour = record.attempt_ms.is_none_or(|attempt_ms| attempt_ms.div_euclid(HOUR_MS) != now_ms.div_euclid(HOUR_MS));
    // A host that lacks the share records no attempt, because it has learned nothing about the backup.
    let has_failed = record.error.is_some() && record.attempt_ms.is_some();
    let is_time = match (record.job.kind, &policy.backup, &policy.replication) {
        (JobKind::Backup, Some(backup), _) => {
            let day = |time_ms: i64| {
                let offset_ms = Timestamp::from_millisecond(time_ms).map_or(0, |time| i64::from(zone.to_offset(time).seconds()) * 1000);
                (time_ms + offset_ms - i64::from(backup.start_minute) * MINUTE_MS).div_euclid(DAY_MS)
            };
            day(now_ms) > day(newest.time_ms)
        }
        (JobKind::Replication, _, Some(replication)) => (now_ms - newest.time_ms) / 1000 >= replication.interval_seconds.cast_signed(),
        // The schedule itself decides whether a snapshot is due.
        _ => is_new_hour,
    };
    let has_changed = newest.disks.len() != disks.len() || uncovered(record, disks).next().is_some();
    if is_time || has_changed || has_failed || is_in_future(newest.time_ms, now_ms) {
        return Some(Need::Run);
    }
    (record.job.kind == JobKind::Backup && is_new_hour).then_some(Need::Check)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::{BackupPolicy, ReplicationPolicy};
    use luna_inventory::jobs::Coverage;

    #[test]
    fn a_job_is_due_after_its_interval_a_failure_or_a_change_of_its_disks() {
        use JobKind::{Backup, Replication, Snapshot};
        let replication = ReplicationPolicy { targets: vec!["b:/r".into()], interval_seconds: 900, ..ReplicationPolicy::default() };
        let policy = Policy {
            snapshots: Some("daily=1".into()),
            backup: Some(BackupPolicy::default()),
            replication: Some(replication),
            ..Policy::default()
        };
        let disks = |paths: &str| Vec::from_iter(paths.split(' ').map(|path| Disk { path: path.into(), id: Default::default() }));
        for (kind, minute, present, has_failed, expected, waits) in [
            (Snapshot, 59, "a b", false, None, false),
            (Snapshot, 60, "a b", false, Some(Need::Run), false),
            (Snapshot, 0, "a b", true, Some(Need::Run), true),
            (Snapshot, 1, "a b", true, Some(Need::Run), false),
            (Replication, 14, "a b", false, None, false),
            (Replication, 15, "a b", false, Some(Need::Run), false),
            (Backup, 59, "a b", false, None, false),
            (Backup, 60, "a b", false, Some(Need::Check), false),
            (Backup, 1, "a", false, Some(Need::Run), false),
            (Backup, 1, "a c", false, Some(Need::Run), false),
            (Backup, 29, "a b", true, Some(Need::Run), true),
            (Backup, 30, "a b", true, Some(Need::Run), false),
            (Backup, -5, "a b", true, Some(Need::Run), false),
        ] {
            let mut record = Record::new(policy.job("vm", kind).expect("a job"), 0);
            record.succeed(Coverage { disks: disks("a b"), ..Coverage::default() }, 0);
            record.error = has_failed.then(String::new);
            assert_eq!(
                need(&policy, &record, &disks(present), minute * MINUTE_MS, &TimeZone::UTC),
                expected,
                "{kind:?} {minute} {present}"
            );
            assert_eq!(is_backing_off(&record, minute * MINUTE_MS), waits, "{kind:?} {minute}");
        }
    }

    #[test]
    fn a_backup_is_due_once_a_day_at_its_local_time() {
        let policy = Policy { backup: Some(BackupPolicy { start_minute: 90, ..BackupPolicy::default() }), ..Policy::default() };
        let mut record = Record::new(policy.job("vm", JobKind::Backup).expect("a job"), 0);
        let zone = TimeZone::fixed(jiff::tz::offset(2));
        let mut runs = Vec::new();
        for minute in 600..3 * 1440 {
            let now_ms = minute * MINUTE_MS;
            if need(&policy, &record, &[], now_ms, &zone) == Some(Need::Run) {
                record.succeed(Coverage { time_ms: now_ms, ..Coverage::default() }, now_ms);
                runs.push(minute);
            }
        }
        assert_eq!(runs, [600, 1440 - 30, 2 * 1440 - 30, 3 * 1440 - 30]);
        assert_eq!(need(&policy, &record, &[], 0, &zone), Some(Need::Run), "the clock was set back");
    }
}
