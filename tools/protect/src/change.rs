//! What an administrator can change: policies, exclusions, and what is remembered of VMs and disks that are gone.
//!
//! Invariant: no change deletes a backup or a recovery point, and only lower counts delete snapshots.

use super::policy::{BackupPolicy, Policies, Policy, ReplicationPolicy, Scope, schedule};
use super::survey::Survey;
use anyhow::{Context, Result, bail, ensure};
use luna_backup::repository::Repository;
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::jobs::{Job, JobKind, JobStore, Record};
use luna_client::progress::Progress;
use luna_client::snapshots::attribute::volume_of;
use luna_client::{paste, progress};
use luna_replication::send::Target;
use luna_schedule::Schedule;
use std::path::{Path, PathBuf};
use std::time::Duration;

const DEFAULT_BACKUP_MINUTE: u16 = 60;
const DEFAULT_REPLICATION_SECONDS: u64 = 15 * 60;
/// Holds the replica directories if the target's path is not on this volume.
const DEFAULT_REPLICA_PARENT: &str = "replica";

/// Turns a job on or off.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Switch<T> {
    /// With this setting.
    On(T),
    /// Its copies stay.
    Off,
}

/// Changes to a policy. What is `None` stays as it is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// The snapshots to keep.
    pub snapshots: Option<Switch<luna_schedule::Policy>>,
    /// The repository.
    pub backup: Option<Switch<PathBuf>>,
    /// See [`BackupPolicy::start_minute`].
    pub backup_minute: Option<u16>,
    /// See [`BackupPolicy::keep_days`].
    pub backup_keep_days: Option<u32>,
    /// See [`BackupPolicy::compress`].
    pub compress: Option<bool>,
    /// See [`ReplicationPolicy::targets`].
    pub replication: Option<Switch<Vec<String>>>,
    /// The time between two recovery points.
    pub interval: Option<Duration>,
    /// See [`ReplicationPolicy::via`].
    pub via: Option<Switch<String>>,
    /// See [`Policy::freeze`].
    pub freeze: Option<bool>,
    /// See [`Policies::transfers`].
    pub transfers: Option<u8>,
}

impl<T> Switch<T> {
    fn value(&self) -> Option<&T> {
        if let Self::On(value) = self { Some(value) } else { None }
    }
}

impl Settings {
    fn apply_to_backup(&self, store: &JobStore, backup: &mut Option<BackupPolicy>) -> Result<()> {
        match &self.backup {
            Some(Switch::On(path)) => {
                let repository = Repository::at(path)?;
                repository.init_if_new(store)?;
                repository.require_mounted()?;
                backup.get_or_insert(BackupPolicy { start_minute: DEFAULT_BACKUP_MINUTE, ..BackupPolicy::default() }).repository =
                    repository.target();
            }
            Some(Switch::Off) => *backup = None,
            None => {}
        }
        if self.backup_minute.is_some() || self.backup_keep_days.is_some() || self.compress.is_some() {
            let backup = backup.as_mut().context("this policy has no backups; add --backup")?;
            backup.start_minute = self.backup_minute.unwrap_or(backup.start_minute);
            backup.keep_days = self.backup_keep_days.or(backup.keep_days);
            backup.compress = self.compress.unwrap_or(backup.compress);
        }
        Ok(())
    }

    fn apply_to_replication(&self, store: &JobStore, tree: &str, replication: &mut Option<ReplicationPolicy>) -> Result<()> {
        match &self.replication {
            Some(Switch::On(targets)) => {
                let parsed = targets.iter().map(|target| Target::parse(target)).collect::<Result<Vec<_>>>()?;
                let same_path = Path::new(&parsed.first().context("no target is specified")?.directory).strip_prefix(&store.root);
                let directory = same_path.map_or_else(|_| DEFAULT_REPLICA_PARENT.to_owned(), |path| path.to_string_lossy().into_owned());
                if replication.is_none() {
                    require_no_vms_in(&store.absolute(&directory))?;
                }
                let new = ReplicationPolicy {
                    directory,
                    named_from: tree.to_owned(),
                    interval_seconds: DEFAULT_REPLICATION_SECONDS,
                    ..ReplicationPolicy::default()
                };
                replication.get_or_insert(new).targets.clone_from(targets);
            }
            Some(Switch::Off) => *replication = None,
            None => {}
        }
        if self.interval.is_some() || self.via.is_some() {
            let replication = replication.as_mut().context("this policy has no replication; add --replicate")?;
            replication.interval_seconds = self.interval.map_or(replication.interval_seconds, |interval| interval.as_secs());
            replication.via = self.via.as_ref().map_or(replication.via.take(), |via| via.value().cloned());
        }
        let Some(ReplicationPolicy { targets, via, .. }) = replication else { return Ok(()) };
        for target in targets {
            ensure!(Target::parse(target)?.host.is_some() != via.is_some(), "--replicate takes HOST:DIR, or only DIR together with --via");
        }
        Ok(())
    }
}

/// Replica directories are named after their VMs, and are deleted with `rm -r`, so none may ever be the directory of a VM.
fn require_no_vms_in(replica_parent: &Path) -> Result<()> {
    let is_candidate = |directory: &Path| directory.parent() == Some(replica_parent) && !directory.join("set.json").exists();
    let has_vms = luna_client::images::vm::search(replica_parent, &is_candidate).keys().any(|directory| is_candidate(directory));
    ensure!(
        !has_vms,
        "{} holds VMs, so it cannot hold replica directories; give --replicate a directory of its own",
        escaped(replica_parent)
    );
    Ok(())
}

/// Changes the policies under their lock, and forgets the jobs that end because of that.
fn update(store: &JobStore, directory: &Path, change: impl FnOnce(&mut Policies, String) -> Result<()>) -> Result<()> {
    let relative = store.relative(directory);
    ensure!(store.absolute(&relative) == directory, "the path {} is not UTF-8; rename the directory", escaped(directory));
    let _lock = store.try_lock("policies")?.context("another command is changing the policies; try again")?;
    let before = Policies::read(store)?;
    let mut after = before.clone();
    change(&mut after, relative)?;
    after.write(store)?;
    for record in store.records()?.iter().filter(|record| after.owner_of(&record.job).is_none()) {
        let job = &record.job;
        let Some(policy) = before.owner_of(job) else { continue };
        // A worker that is still running forgets its job itself.
        if let Some(_lock) = store.try_lock(&job.key())? {
            store.forget(job)?;
        }
        let new_replica = if let Scope::Covered(new) = after.scope(&job.source) { new.own_replica(&job.source) } else { None };
        if job.kind == JobKind::Replication && policy.own_replica(&job.source) != new_replica {
            advise_on_replica(store, policy, record);
        }
    }
    Ok(())
}

fn advise_on_replica(store: &JobStore, policy: &Policy, record: &Record) {
    let vm = &record.job.source;
    // The directory of a job that has never succeeded may be that of another VM with the same name.
    if let Some(replica) = policy
        .own_replica(vm)
        .filter(|_| record.newest.is_some())
        .map(|replica| store.absolute(&replica))
        .filter(|replica| replica.exists())
    {
        progress::notice(format!(
            "{vm} is no longer replicated, but a failover would still restore it; unless you need its recovery points, delete {} at the \
             other site, and run here: rm -r {}",
            escaped(&record.job.target),
            paste::path(&replica)
        ));
    }
}

/// Creates or changes the policy of a directory. A new one starts as a copy of the policy above it. Paths are as [`JobStore::holding`] returns them.
pub fn set(store: &JobStore, directory: &Path, settings: &Settings) -> Result<()> {
    ensure!(directory.is_dir(), "{} is not a directory; specify the directory of a VM, or one above", escaped(directory));
    let mut old_counts = None;
    update(store, directory, |all, relative| {
        all.excluded.remove(&relative);
        let mut policy = if let Scope::Covered(policy) = all.scope(&relative) { policy.clone() } else { Policy::default() };
        policy.volume = volume_of(&store.root)?;
        old_counts.clone_from(&policy.snapshots);
        policy.snapshots = settings.snapshots.as_ref().map_or(policy.snapshots, |keep| keep.value().map(ToString::to_string));
        policy.freeze = settings.freeze.unwrap_or(policy.freeze);
        settings.apply_to_replication(store, &relative, &mut policy.replication)?;
        settings.apply_to_backup(store, &mut policy.backup)?;
        if JobKind::ALL.iter().all(|kind| policy.job(&relative, *kind).is_none()) {
            bail!("this policy would protect nothing; add --snapshots, --backup or --replicate, or use --remove or --exclude");
        }
        all.transfers = settings.transfers.unwrap_or(all.transfers);
        all.policies.retain(|other| other.directory != relative);
        all.policies.push(Policy { directory: relative, ..policy });
        all.policies.sort_by(|one, other| one.directory.cmp(&other.directory));
        Ok(())
    })?;
    match settings.snapshots {
        Some(Switch::On(counts)) if old_counts.is_some() => store_counts(store, directory, counts),
        _ => Ok(()),
    }
}

/// The snapshots carry their own retention, which the service never shortens. A VM that comes under another policy thus keeps its history.
fn store_counts(store: &JobStore, directory: &Path, counts: luna_schedule::Policy) -> Result<()> {
    let survey = Survey::of_policies(store, directory)?;
    let is_own = |job: &&Job| survey.policies.owner_of(job).is_some_and(|policy| store.absolute(&policy.directory) == directory);
    let jobs: Vec<_> =
        survey.records.keys().filter(is_own).filter(|job| job.kind == JobKind::Snapshot && !survey.is_removed(job)).collect();
    luna_schedule::keep_backing_files_of(&survey.vms.keys().cloned().collect::<Vec<_>>());
    let progress = Progress::begin("updating", jobs.len() as u64);
    for job in jobs {
        let report = Schedule { shortens: true, ..schedule(counts) }.run_directory(&store.absolute(&job.source));
        report.errors.iter().for_each(|error| progress::warn(one_line(error)));
        progress.advance(1);
    }
    Ok(())
}

/// Takes a tree out of the policy above it.
pub fn exclude(store: &JobStore, directory: &Path) -> Result<()> {
    ensure!(directory.is_dir(), "{} is not a directory; specify the directory of a VM, or one above", escaped(directory));
    update(store, directory, |all, relative| {
        let has_policy = all.policies.iter().any(|policy| policy.directory == relative);
        ensure!(
            !has_policy,
            "{} has a policy of its own; turn off single jobs, as with '--replicate off', or --remove it first",
            escaped(directory)
        );
        all.excluded.insert(relative);
        Ok(())
    })
}

/// Removes the policy or the exclusion of exactly this directory.
pub fn remove(store: &JobStore, directory: &Path) -> Result<()> {
    update(store, directory, |all, relative| {
        let had_policy = all.policies.extract_if(.., |policy| policy.directory == relative).count() > 0;
        let was_excluded = all.excluded.remove(&relative);
        ensure!(had_policy || was_excluded, "{} has no policy or exclusion of its own; to leave it out, use --exclude", escaped(directory));
        Ok(())
    })
}

/// Confirms that the VMs and disks that have left this tree are gone on purpose, and that its late or failed jobs outside a policy have
/// ended. Returns how many jobs that concerns.
pub fn forget(store: &JobStore, directory: &Path, now_ms: i64) -> Result<usize> {
    let survey = Survey::of_tree(store, directory)?;
    let mut count = 0;
    for record in survey.records.values() {
        let job = &record.job;
        let policy = survey.policies.owner_of(job);
        let has_ended = if policy.is_some() { survey.is_removed(job) } else { record.troubles(now_ms).len() > record.departed.len() };
        let replicating = policy.filter(|_| job.kind == JobKind::Replication);
        let replica = replicating.and_then(|policy| policy.own_replica(&job.source)).map(|replica| store.absolute(&replica));
        // After a failover, only the set knows of a disk that had left.
        let has_departed =
            |replica: &PathBuf| luna_replication::report::Report::read(replica).is_ok_and(|set| !set.concerns.departed.is_empty());
        if !has_ended && record.departed.is_empty() && !replica.as_ref().is_some_and(has_departed) {
            continue;
        }
        let _lock = store.lock_job(job)?;
        count += 1;
        if has_ended {
            store.forget(job)?;
            replicating.inspect(|policy| advise_on_replica(store, policy, record));
            continue;
        }
        let mut record = store.record(job);
        record.departed.clear();
        replica.as_deref().map(luna_replication::acknowledge_departures).transpose()?;
        store.save(&record)?;
    }
    Ok(count)
}
