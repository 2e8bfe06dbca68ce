//! The record of one recurring job, and the rule that says when it needs attention. No I/O.

use crate::vm_files::FileId;
use luna_client::duration::approximate;
use luna_client::local_time::is_in_future;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt;
use std::path::Path;

/// A job is late after it has missed two runs, or after this much delay.
const MAX_DELAY_SECONDS: u64 = 12 * 3600;
/// Covers the takeover by another host.
const GRACE_SECONDS: u64 = 60;
/// A first copy may take this long.
const MAX_FIRST_RUN_SECONDS: u64 = 86_400;

/// What a job makes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum JobKind {
    /// Scheduled snapshots.
    Snapshot,
    /// Backups on another file system.
    Backup,
    /// Recovery points at another site.
    Replication,
}

impl JobKind {
    /// In the order of a report's columns.
    pub const ALL: [Self; 3] = [Self::Snapshot, Self::Backup, Self::Replication];

    /// The word in JSON, metrics and file names.
    pub fn name(self) -> &'static str {
        match self {
            Self::Snapshot => "snapshot",
            Self::Backup => "backup",
            Self::Replication => "replication",
        }
    }

    /// What one run leaves.
    pub fn product(self) -> &'static str {
        match self {
            Self::Snapshot => "scheduled snapshot",
            Self::Backup => "backup",
            Self::Replication => "recovery point",
        }
    }
}

/// Identifies a job on its volume.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Job {
    /// The [source of a VM](crate::vms), a directory tree or the first image, relative to the root of the volume.
    pub source: String,
    /// What it makes.
    pub kind: JobKind,
    /// The name of the schedule, the backup repository, or the replica directory.
    pub target: String,
}

/// A disk image that a run has covered.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Disk {
    /// Relative to the root of the volume.
    pub path: String,
    /// What it is, whatever its name.
    pub id: FileId,
}

/// A disk from its opening for writing until it is closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Writer {
    /// That of the disk.
    pub inode: u64,
    /// The time of the first write, or 0 before it.
    pub since_ms: u64,
}

/// The disks that a clone, a restore or an import may not have filled yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Filling {
    /// The paths of those that hold hardly any data.
    pub empty_disks: Vec<String>,
    /// Those that have a new disk open.
    pub first_writers: Vec<Writer>,
}

impl Filling {
    /// Whether this disk may have been incomplete, and is no longer among those of `now`.
    pub fn has_disk_advanced(&self, now: &Self, path: &str, inode: u64) -> bool {
        let is_empty = |filling: &Self| filling.empty_disks.iter().any(|empty| empty == path);
        self.first_writers.iter().any(|writer| writer.inode == inode && !now.first_writers.contains(writer))
            || is_empty(self) && !is_empty(now)
    }
}

/// The newest copy that a job has made.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Coverage {
    /// The instant that the copy shows.
    pub time_ms: i64,
    /// The disks in it.
    pub disks: Vec<Disk>,
    /// The files elsewhere on the volume that they referred to.
    pub dependencies: Vec<Disk>,
    /// A sentence for each thing that a restore would lack.
    pub missing: Vec<String>,
    /// Likewise, as found by replication. Another set can end these by delivering a template.
    pub replica_defects: Vec<String>,
    /// What the administrator should know, although the copy can be restored.
    pub notes: Vec<String>,
    /// Which disks may have been incomplete.
    pub filling: Filling,
    /// See [`VmFiles::outline`](crate::vm_files::VmFiles::outline).
    pub outline: Option<String>,
    /// The name that the VM had as a Kubernetes claim. The records that releases before 0.5.0 have stored lack it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub claim: Option<String>,
    /// See [`VmFiles::is_vacated`](crate::vm_files::VmFiles::is_vacated).
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_vacated: bool,
}

/// The backups that the repository should have, by their times.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct History {
    /// Those that it had at the last look, oldest first.
    pub stored_ms: Vec<i64>,
    /// Those that have disappeared before their time. They stay until the administrator confirms that.
    pub lost_ms: BTreeSet<i64>,
    /// How many lack a file, or have failed a verification.
    pub damaged: usize,
    /// For how many of those the administrator has confirmed the loss.
    #[serde(skip_serializing_if = "is_zero")]
    pub confirmed_damaged: usize,
}

fn is_zero(count: &usize) -> bool {
    *count == 0
}

impl History {
    /// Whether a mirror of the repository may have the only good copy of a backup.
    pub fn has_unconfirmed_loss(&self) -> bool {
        !self.lost_ms.is_empty() || self.damaged > self.confirmed_damaged
    }
}

/// The state of a job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// Whose it is.
    pub job: Job,
    /// How often a copy is expected. `None` if the job does not recur.
    pub interval_seconds: Option<u64>,
    /// When it first ran.
    pub since_ms: i64,
    /// When its last run ended. `None` if no host has a reason to wait before the next one.
    pub attempt_ms: Option<i64>,
    /// Why that run has failed.
    pub error: Option<String>,
    /// `None` until a run has succeeded.
    pub newest: Option<Coverage>,
    /// Disks that earlier copies have, but the newest one does not. They stay until the administrator confirms that.
    pub departed: Vec<Disk>,
    /// Only backups have one.
    #[serde(default)]
    pub history: History,
}

/// Why the copies of a job cannot be relied on, worst first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Trouble<'a> {
    /// The last run has failed.
    Failed(JobKind, &'a str),
    /// The newest copy has this age in seconds, or there is none.
    Late(JobKind, Option<u64>),
    /// The newest copy is dated in the future, so its age is unknown.
    WrongClock(JobKind),
    /// The newest copy lacks something.
    Incomplete(&'a str),
    /// A disk is no longer copied.
    Departed(&'a str),
    /// So many backups have disappeared from the repository.
    LostHistory(usize),
}

impl fmt::Display for Trouble<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Failed(kind, error) => write!(f, "the last {} has failed: {error}", kind.product()),
            Self::Late(kind, Some(age)) => write!(f, "the last {} is {} old", kind.product(), approximate(*age)),
            Self::Late(kind, None) => write!(f, "there is still no {}", kind.product()),
            Self::WrongClock(kind) => write!(f, "the last {} is dated in the future; check the clocks of all hosts", kind.product()),
            Self::Incomplete(missing) => f.write_str(missing),
            Self::LostHistory(count) => write!(f, "the repository has lost {count} of its backups"),
            Self::Departed(path) => write!(f, "the disk {path} was deleted or moved away"),
        }
    }
}

impl Trouble<'_> {
    /// With the command that confirms a loss. `source` is the absolute path of the VM.
    pub fn with_remedy(&self, source: &Path) -> String {
        match self {
            Self::LostHistory(_) => format!("{self}; put them back, or confirm the loss with: {}", forget_command(source)),
            Self::Departed(_) => format!("{self}; if on purpose, run: {}", forget_command(source)),
            _ => self.to_string(),
        }
    }
}

/// Confirms the losses of the VM with this absolute path.
pub fn forget_command(source: &Path) -> String {
    format!("luna protect {} --forget", luna_client::paste::path(source))
}

fn seconds_between(earlier_ms: i64, later_ms: i64) -> u64 {
    later_ms.saturating_sub(earlier_ms).max(0).cast_unsigned() / 1000
}

impl Record {
    /// A job that is about to run for the first time.
    pub fn new(job: Job, now_ms: i64) -> Self {
        Self {
            job,
            interval_seconds: None,
            since_ms: now_ms,
            attempt_ms: None,
            error: None,
            newest: None,
            departed: Vec::new(),
            history: History::default(),
        }
    }

    /// Notes a successful run. A disk that was renamed, or replaced under its name, has not departed.
    pub fn succeed(&mut self, coverage: Coverage, now_ms: i64) {
        self.departed.extend(self.newest.take().into_iter().flat_map(|previous| previous.disks));
        self.departed.retain(|old| coverage.disks.iter().all(|disk| disk.id != old.id && disk.path != old.path));
        self.newest = Some(coverage);
        self.error = None;
        self.attempt_ms = Some(now_ms);
    }

    /// Whether a disk that may be incomplete in the newest copy is no longer among those of `now`.
    pub fn has_advanced(&self, now: &Filling) -> bool {
        let Some(Coverage { filling: then, .. }) = &self.newest else { return false };
        then.first_writers.iter().any(|writer| !now.first_writers.contains(writer))
            || then.empty_disks.iter().any(|path| !now.empty_disks.contains(path))
    }

    /// Notes a failed run.
    pub fn fail(&mut self, error: String, now_ms: i64) {
        self.error = Some(error);
        self.attempt_ms = Some(now_ms);
    }

    /// The age of the newest copy.
    pub fn age_seconds(&self, now_ms: i64) -> Option<u64> {
        self.newest.as_ref().map(|newest| seconds_between(newest.time_ms, now_ms))
    }

    /// Everything that needs attention.
    pub fn troubles(&self, now_ms: i64) -> Vec<Trouble<'_>> {
        let kind = self.job.kind;
        let mut troubles: Vec<_> = self.error.iter().map(|error| Trouble::Failed(kind, error)).collect();
        if let Some(interval) = self.interval_seconds {
            let max_age = interval.saturating_add(interval.saturating_mul(2).min(MAX_DELAY_SECONDS) + GRACE_SECONDS);
            let age = self.age_seconds(now_ms);
            if age.map_or(now_ms.abs_diff(self.since_ms) / 1000 > MAX_FIRST_RUN_SECONDS, |age| age > max_age) {
                troubles.push(Trouble::Late(kind, age));
            }
        }
        if let Some(newest) = &self.newest {
            troubles.extend(is_in_future(newest.time_ms, now_ms).then_some(Trouble::WrongClock(kind)));
            troubles.extend(newest.missing.iter().chain(&newest.replica_defects).map(|missing| Trouble::Incomplete(missing)));
        }
        troubles.extend(self.departed.iter().map(|disk| Trouble::Departed(&disk.path)));
        troubles.extend(Some(self.history.lost_ms.len()).filter(|count| *count > 0).map(Trouble::LostHistory));
        troubles
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: i64 = 3_600_000;

    #[test]
    fn a_job_is_late_after_two_missed_runs_or_half_a_day() {
        for (interval_hours, last_good_hour) in [(1, 3), (24, 36), (168, 180)] {
            let mut record = Record::new(Job { source: "vm".into(), kind: JobKind::Backup, target: "/backup".into() }, 0);
            record.interval_seconds = Some(interval_hours * 3600);
            assert_eq!(record.troubles(24 * HOUR_MS), []);
            assert_eq!(record.troubles(25 * HOUR_MS), [Trouble::Late(JobKind::Backup, None)]);
            record.succeed(Coverage::default(), 0);
            assert_eq!(record.troubles(last_good_hour * HOUR_MS), []);
            std::assert_matches!(record.troubles((last_good_hour + 1) * HOUR_MS)[..], [Trouble::Late(..)]);
            assert_eq!(record.troubles(-HOUR_MS), [Trouble::WrongClock(JobKind::Backup)]);
        }
    }
}
