//! Keeps a service from repeating a job too often, by its monotonic clock.
//!
//! If the clocks of two hosts differ, one finds each new copy late, and the other finds it dated in the future. Both would run the job forever.

use luna_inventory::jobs::{Job, JobKind, Record, Trouble};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The disks of a VM may keep changing, and each backup takes space on the share.
const MIN_BACKUP_GAP: Duration = Duration::from_mins(5);

#[derive(Clone, Copy)]
struct SeenCopy {
    newest_ms: Option<i64>,
    /// When this service saw that copy appear.
    appeared: Option<Instant>,
}

#[derive(Default)]
pub(crate) struct Pace {
    sightings: BTreeMap<Job, SeenCopy>,
}

impl Pace {
    pub(crate) fn observe<'a>(&mut self, records: impl Iterator<Item = &'a Record>, now: Instant) {
        let sight = |record: &Record| {
            let newest_ms = record.newest.as_ref().map(|newest| newest.time_ms);
            let appeared =
                self.sightings.get(&record.job).and_then(|last| if last.newest_ms == newest_ms { last.appeared } else { Some(now) });
            (record.job.clone(), SeenCopy { newest_ms, appeared })
        };
        self.sightings = records.map(sight).collect();
    }

    pub(crate) fn is_too_soon(&self, record: &Record, now_ms: i64, now: Instant) -> bool {
        let doubts_clock = record.troubles(now_ms).iter().any(|trouble| matches!(trouble, Trouble::Late(..) | Trouble::WrongClock(_)));
        let min_gap = match record.job.kind {
            _ if record.error.is_some() => Duration::ZERO,
            _ if doubts_clock => Duration::from_secs(record.interval_seconds.unwrap_or(0) / 2),
            JobKind::Backup => MIN_BACKUP_GAP,
            _ => Duration::ZERO,
        };
        self.sightings.get(&record.job).and_then(|sighting| sighting.appeared).is_some_and(|appeared| now - appeared < min_gap)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use luna_inventory::jobs::Coverage;

    #[test]
    fn hosts_whose_clocks_differ_by_days_make_few_backups() {
        let job = Job { source: "vm".into(), kind: JobKind::Backup, target: "/backup".into() };
        let mut record = Record { interval_seconds: Some(86_400), newest: Some(Coverage::default()), ..Record::new(job, 0) };
        let mut hosts = [0, 2 * 86_400_000].map(|offset_ms| (offset_ms, Pace::default()));
        let start = Instant::now();
        let mut backups = 0;
        for minute in 0..1440 {
            let now = start + Duration::from_secs(60 * minute);
            for (offset_ms, pace) in &mut hosts {
                let now_ms = minute as i64 * 60_000 + *offset_ms;
                pace.observe([&record].into_iter(), now);
                if !record.troubles(now_ms).is_empty() && !pace.is_too_soon(&record, now_ms, now) {
                    record.succeed(Coverage { time_ms: now_ms, ..Coverage::default() }, now_ms);
                    backups += 1;
                }
            }
        }
        assert_eq!(backups, 2);
    }
}
