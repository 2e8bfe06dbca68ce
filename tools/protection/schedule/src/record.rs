//! Records the result of a schedule on the volume, so that every host can tell when it fails or stops.

use super::findings::Findings;
use anyhow::Result;
use luna_client::local_time::now_ms;
use luna_inventory::jobs::{Coverage, Disk, Job, JobKind, JobStore, Record};
use std::ffi::OsStr;
use std::path::Path;
use std::time::Duration;

/// `source` is a directory tree, or the first image of a group.
pub(super) fn save(source: &Path, schedule: &OsStr, interval: Duration, findings: &Findings) -> Result<()> {
    let (store, below_root) = JobStore::holding(source)?;
    let job = Job { source: store.relative(&below_root), kind: JobKind::Snapshot, target: schedule.to_string_lossy().into_owned() };
    let before = store.record(&job);
    // A mistyped path must not leave a job that is late forever.
    if findings.images.is_empty() && before.attempt_ms.is_none() {
        return Ok(());
    }
    // The source may be on a bind mount.
    let relative = |image: &Path| match image.strip_prefix(source) {
        Ok(rest) if image != source => Ok(store.relative(&below_root.join(rest))),
        _ => JobStore::holding(image).map(|(_, path)| store.relative(&path)),
    };
    let disks = findings.images.iter().map(|(image, id)| Ok(Disk { path: relative(image)?, id: *id })).collect::<Result<_>>()?;
    let coverage = |time_ms| Coverage { time_ms, disks, missing: findings.missing.clone(), ..Coverage::default() };
    let record = Record {
        interval_seconds: Some(interval.as_secs()),
        error: findings.error.clone(),
        newest: findings.newest().map(|time| time.as_millisecond()).map(coverage).or(before.newest.clone()),
        ..before.clone()
    };
    // A host that has the lock is recording the same snapshots.
    if record != before
        && let Some(_lock) = store.try_lock(&job.key())?
    {
        store.save(&Record { attempt_ms: Some(now_ms()), ..record })?;
    }
    Ok(())
}
