//! The work that concerns a repository as a whole: its inventory of this volume, the commands after backups, and verification.
//!
//! Invariant: the service leaves these to processes of their own, because the share may hang.

use super::policy::Policies;
use super::survey::Survey;
use super::{after_backup, stall};
use anyhow::{Context, Result};
use luna_backup::inventory::Inventory;
use luna_backup::repository::{NotMounted, Repository};
use luna_backup::scrub;
use luna_client::failure::one_line;
use luna_client::limited::{self, Outcome, own_command};
use luna_client::progress;
use luna_client::snapshots::attribute::volume_of;
use luna_inventory::jobs::{Job, JobKind, JobStore};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

/// The hidden command that calls [`run`].
pub const COMMAND: &str = "protect-repository";
/// A failed chore is repeated after this time, and so is an inventory that has not changed.
const REPEAT_INTERVAL: Duration = Duration::from_hours(1);
/// A command waits this long for a share.
const MAX_PUBLISH_WAIT: Duration = Duration::from_secs(15);

/// One kind of work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Chore {
    /// Update the inventory.
    Publish,
    /// Use today's budget for verification.
    Verify,
    /// Run the commands of `--after-backup`.
    AfterBackup,
}

/// The backup jobs already report a share that is not mounted.
fn warn_unless_unmounted(result: Result<()>) {
    if let Some(error) = result.err().filter(|error| !error.is::<NotMounted>()) {
        progress::warn(one_line(&error));
    }
}

/// Updates the inventory in this process. The backups do not depend on it, so a failure is only a warning.
pub fn publish(store: &JobStore, repository: &Repository) {
    let published = Policies::read(store).and_then(|mut all| {
        // The commands may contain passwords.
        all.policies.iter_mut().filter_map(|policy| policy.replication.as_mut()).for_each(|replication| replication.via = None);
        all.policies.iter_mut().filter_map(|policy| policy.backup.as_mut()?.after_command.as_mut()).for_each(String::clear);
        Inventory::publish(store, repository, serde_json::to_value(all)?)
    });
    warn_unless_unmounted(published.with_context(|| format!("cannot update the list of VMs in {}", repository.target())));
}

/// The main function of a process.
pub fn run(store: &JobStore, directory: &Path, repository: &Repository, chore: Chore) -> Result<()> {
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::TERM))?;
    stall::watch(repository.target(), |error| progress::warn(format!("the upkeep of a repository has failed: {error}")))?;
    match chore {
        Chore::Publish => publish(store, repository),
        Chore::AfterBackup => warn_unless_unmounted(after_backup::run(store, repository, directory)),
        Chore::Verify => {
            let verified = scrub::run(store, repository, Policies::read(store)?.verify_budget());
            warn_unless_unmounted(verified.with_context(|| format!("cannot verify the backups in {}", repository.target())));
        }
    }
    Ok(())
}

fn spawn(directory: &Path, repository: &str, chore: Chore) -> Result<Child> {
    let mut command = own_command(COMMAND);
    let flag = match chore {
        Chore::Publish => None,
        Chore::Verify => Some("--verify"),
        Chore::AfterBackup => Some("--after-backup"),
    };
    command.arg(directory).arg(repository).args(flag);
    command.current_dir("/").stdin(Stdio::null()).stdout(Stdio::null()).spawn().context("cannot start a worker process")
}

/// A copy of the volume does not use the repositories of its original.
fn repositories_of(store: &JobStore, policies: &Policies) -> Result<BTreeSet<String>> {
    let volume = volume_of(&store.root)?;
    let own = policies.policies.iter().filter(|policy| policy.volume == volume);
    Ok(own.filter_map(|policy| Some(policy.backup.as_ref()?.repository.clone())).collect())
}

fn is_verification_due(store: &JobStore, policies: &Policies, repository: &str) -> bool {
    Repository::at(repository.as_ref()).is_ok_and(|repository| scrub::is_due(store, &repository, policies.verify_budget()))
}

/// Updates the inventory in a child process, and warns if the share does not answer in time.
fn publish_with_time_limit(store: &JobStore, repository: &str) -> Result<Outcome> {
    let outcome = limited::wait(spawn(&store.root, repository, Chore::Publish)?, MAX_PUBLISH_WAIT)?;
    if outcome == Outcome::TimedOut {
        progress::warn(format!("{repository} is slow to answer, so its list of VMs is left to the service"));
    }
    Ok(outcome)
}

/// Does the chores that are due for the repositories of the VMs in and below a directory, and waits for them.
pub(crate) fn run_once(store: &JobStore, policies: &Policies, directory: &Path, verifies: bool) -> Result<()> {
    let mut applying = policies.clone();
    applying.policies.retain(|policy| {
        let tree = store.absolute(&policy.directory);
        tree.starts_with(directory) || directory.starts_with(tree)
    });
    for repository in repositories_of(store, &applying)? {
        if publish_with_time_limit(store, &repository)? == Outcome::TimedOut {
            continue;
        }
        if applying.policies.iter().flat_map(|policy| &policy.backup).any(|backup| backup.after_command.is_some()) {
            spawn(directory, &repository, Chore::AfterBackup)?.wait()?;
        }
        if verifies && is_verification_due(store, policies, &repository) {
            spawn(&store.root, &repository, Chore::Verify)?.wait()?;
        }
    }
    Ok(())
}

/// Makes a change to the policies or the records, and then tells the repositories that have backups of this volume.
pub fn publish_after<T>(store: &JobStore, change: impl FnOnce() -> Result<T>) -> Result<T> {
    let backups = store.records()?.into_iter().filter(|record| record.job.kind == JobKind::Backup && record.newest.is_some());
    let repositories: BTreeSet<String> = backups.map(|record| record.job.target).collect();
    let changed = change()?;
    for repository in repositories {
        publish_with_time_limit(store, &repository)?;
    }
    Ok(changed)
}

/// What an inventory is made from.
#[derive(Clone, PartialEq)]
struct Facts {
    policies: Policies,
    /// Whether the VM of each job with a backup has been removed.
    jobs: BTreeMap<Job, bool>,
}

struct Attempt {
    process: Child,
    begun: Instant,
    facts: Facts,
}

/// The chores of a service.
#[derive(Default)]
pub(crate) struct Upkeep {
    attempts: BTreeMap<(String, Chore), Attempt>,
}

impl Upkeep {
    /// Starts the chores that are due, and never blocks. Verification waits until this host has no backups to make.
    pub(crate) fn advance(&mut self, survey: &Survey<'_>, has_backups_to_make: bool) -> Result<()> {
        let Survey { store, policies, .. } = survey;
        let backups = survey.records.values().filter(|record| record.job.kind == JobKind::Backup && record.newest.is_some());
        let facts = Facts {
            policies: policies.clone(),
            jobs: backups.map(|record| (record.job.clone(), survey.is_removed(&record.job))).collect(),
        };
        self.attempts.retain(|(_, chore), attempt| {
            let is_old = attempt.begun.elapsed() >= REPEAT_INTERVAL;
            let is_outdated = match chore {
                Chore::Publish => is_old || attempt.facts != facts,
                Chore::Verify => is_old,
                // The results on the volume set its pace.
                Chore::AfterBackup => true,
            };
            matches!(attempt.process.try_wait(), Ok(None)) || !is_outdated
        });
        for repository in repositories_of(store, policies)? {
            let verifies = !has_backups_to_make && !facts.jobs.is_empty() && is_verification_due(store, policies, &repository);
            let follows_up = after_backup::is_due(survey, &repository);
            for chore in
                [Chore::Publish].into_iter().chain(follows_up.then_some(Chore::AfterBackup)).chain(verifies.then_some(Chore::Verify))
            {
                if let std::collections::btree_map::Entry::Vacant(free) = self.attempts.entry((repository.clone(), chore)) {
                    free.insert(Attempt { process: spawn(&store.root, &repository, chore)?, begun: Instant::now(), facts: facts.clone() });
                }
            }
        }
        Ok(())
    }
}
