//! Runs the command of `--after-backup` for each new backup, whichever host or release has made that.
//!
//! Invariants:
//! - It holds no lock that a backup needs, so a command that hangs delays only the other commands.
//! - It does not start while the share is unmounted, because it might mirror the empty mount point.
//! - Nor does it start while the repository has an unconfirmed loss, because a mirror may then have the only copy of those backups.

use super::due::BACKUP_RETRY_MS;
use super::policy::Policies;
use super::supervised;
use super::survey::Survey;
use anyhow::{Context, Result, bail};
use luna_backup::repository::Repository;
use luna_client::failure::one_line;
use luna_client::held_locks;
use luna_client::local_time::now_ms;
use luna_client::progress;
use luna_client::snapshots::attribute::volume_of;
use luna_inventory::jobs::{AFTER_BACKUP_SUFFIX, JobKind, JobStore, Record, short_hash};
use luna_inventory::vms::selection::shown_source;
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const DEFAULT_TIMEOUT_SECONDS: u64 = 6 * 3600;
/// The backups are daily, and the command may have to wait for those of other VMs.
const MAX_PAUSE_MS: u64 = 2 * 86_400_000;

/// The last run for one VM.
#[derive(Serialize, Deserialize)]
struct Outcome {
    command_hash: String,
    backup_ms: i64,
    end_ms: i64,
    error: Option<String>,
}

/// How far the command of a VM has got.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Standing {
    Done,
    Waiting,
    Late,
    Failed(String),
}

/// The command of one VM that has a backup.
pub(crate) struct Task<'a> {
    record: &'a Record,
    command: &'a str,
    timeout: Duration,
    backup_ms: i64,
    last: Option<Outcome>,
}

fn file_of(record: &Record) -> String {
    record.job.key() + AFTER_BACKUP_SUFFIX
}

impl<'a> Task<'a> {
    pub(crate) fn of(store: &JobStore, policies: &'a Policies, record: &'a Record) -> Option<Self> {
        let policy = policies.owner_of(&record.job)?.backup.as_ref().filter(|_| record.job.kind == JobKind::Backup)?;
        Some(Self {
            record,
            command: policy.after_command.as_ref()?,
            timeout: Duration::from_secs(policy.after_timeout_seconds.unwrap_or(DEFAULT_TIMEOUT_SECONDS)),
            backup_ms: record.newest.as_ref()?.time_ms,
            last: store.read(&file_of(record)).ok().flatten(),
        })
    }

    fn is_current(&self, outcome: &Outcome) -> bool {
        outcome.backup_ms == self.backup_ms && outcome.command_hash == short_hash(&[self.command])
    }

    pub(crate) fn standing(&self, now_ms: i64) -> Standing {
        match &self.last {
            Some(Outcome { error: Some(error), .. }) => Standing::Failed(error.clone()),
            Some(last) if self.is_current(last) => Standing::Done,
            Some(last) if last.end_ms.abs_diff(now_ms) > MAX_PAUSE_MS => Standing::Late,
            _ => Standing::Waiting,
        }
    }

    fn is_due(&self, now_ms: i64, retry_ms: i64) -> bool {
        let last = self.last.as_ref().filter(|last| self.is_current(last));
        last.is_none_or(|last| last.error.is_some() && !(0..retry_ms).contains(&(now_ms - last.end_ms)))
    }

    fn run(&self, store: &JobStore, repository: &Repository) -> Result<()> {
        repository.require_own(store)?;
        let source = &self.record.job.source;
        let mut command = Command::new("/bin/sh");
        command.args(["-c", self.command]).env("LUNA_VM", shown_source(source)).env("LUNA_REPOSITORY", &repository.path);
        command.env("LUNA_BACKUP_DIR", repository.set_directory(&volume_of(&store.root)?, source));
        let result = require_no_loss(store, repository, self.record).and_then(|()| supervised::run(command, self.timeout));
        let error = result.err().as_ref().map(one_line);
        if let Some(error) = &error {
            progress::warn(format!("the command after the backup of {} has failed: {error}", shown_source(source)));
        }
        let outcome = Outcome { command_hash: short_hash(&[self.command]), backup_ms: self.backup_ms, end_ms: now_ms(), error };
        store.write(&file_of(self.record), &outcome)
    }
}

/// A command may copy the whole repository, so the loss of any VM counts.
fn require_no_loss(store: &JobStore, repository: &Repository, record: &Record) -> Result<()> {
    let Some(job) = repository.find_loss(store, record).context("it was not started, because the backups cannot be read")? else {
        return Ok(());
    };
    bail!(
        "it was not started, because the repository has lost backups of {} in whole or in part; copy them back. To confirm the loss, \
         after which the command may delete their offsite copies, run: {}",
        shown_source(&job.source),
        luna_inventory::jobs::forget_command(&store.absolute(&job.source))
    )
}

fn tasks<'a>(survey: &'a Survey<'_>, repository: &'a str) -> impl Iterator<Item = Task<'a>> {
    let records = survey.records.values().filter(move |record| record.job.target == repository);
    records.filter_map(|record| Task::of(survey.store, &survey.policies, record))
}

/// Whether the service has a command to run for this repository.
pub(crate) fn is_due(survey: &Survey<'_>, repository: &str) -> bool {
    tasks(survey, repository).any(|task| task.is_due(now_ms(), BACKUP_RETRY_MS))
}

/// Runs the commands of the VMs in and below a directory that have not succeeded yet, one at a time on all hosts together.
pub(crate) fn run(store: &JobStore, repository: &Repository, directory: &Path) -> Result<()> {
    let target = repository.target();
    let Some(_lock) = store.try_lock(&format!("after-backup-{}", short_hash(&[&target])))? else { return Ok(()) };
    let survey = Survey::of_policies(store, directory)?;
    let mut due: Vec<Task<'_>> = tasks(&survey, &target).filter(|task| task.is_due(now_ms(), 0)).collect();
    due.sort_by_key(|task| task.last.as_ref().map(|last| (last.error.is_some(), last.end_ms)));
    for task in due.iter().filter(|task| task.last.is_none()) {
        // This makes a command late that never gets its turn, or is always interrupted.
        store.write(&file_of(task.record), &Outcome { command_hash: String::new(), backup_ms: 0, end_ms: now_ms(), error: None })?;
    }
    for Task { record, .. } in due {
        // The commands before it may have taken hours.
        held_locks::require_all()?;
        let policies = Policies::read(store)?;
        if let Some(task) = Task::of(store, &policies, &store.record(&record.job)) {
            task.run(store, repository).context("cannot run the command after a backup")?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use luna_inventory::jobs::Job;

    #[test]
    fn a_command_runs_once_for_each_backup_and_again_after_a_failure() {
        let record = Record::new(Job { source: "vm".into(), kind: JobKind::Backup, target: "/backup".into() }, 0);
        let failed = || Standing::Failed(String::new());
        for (command, backup_ms, has_failed, minute, standing, is_due) in [
            ("same", 0, false, 9999, Standing::Done, false),
            ("other", 0, false, 1, Standing::Waiting, true),
            ("same", 1, false, 1440, Standing::Waiting, true),
            ("same", 1, false, 2881, Standing::Late, true),
            ("same", 0, true, 29, failed(), false),
            ("same", 0, true, 30, failed(), true),
            ("same", 0, true, -1, failed(), true),
            ("other", 0, true, 1, failed(), true),
        ] {
            let last = Some(Outcome { command_hash: short_hash(&["same"]), backup_ms: 0, end_ms: 0, error: has_failed.then(String::new) });
            let task = Task { record: &record, command, timeout: Duration::ZERO, backup_ms, last };
            assert_eq!(task.standing(minute * 60_000), standing, "{command} {minute}");
            assert_eq!(task.is_due(minute * 60_000, BACKUP_RETRY_MS), is_due, "{command} {minute}");
        }
    }
}
