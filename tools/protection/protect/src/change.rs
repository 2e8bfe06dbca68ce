//! What an administrator can change: policies, exclusions, and what is remembered of VMs and disks that are gone.
//!
//! Invariant: no change deletes a backup or a recovery point, and only `--shorten` deletes snapshots.

use super::definitions::Saving;
use super::inheritance;
use super::policy::{BackupPolicy, Policies, Policy, ReplicationPolicy, Scope, schedule};
use super::survey::Survey;
use anyhow::{Context, Result, bail, ensure};
use luna_backup::long_term::Counts;
use luna_backup::repository::Repository;
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::progress::Progress;
use luna_client::snapshots::attribute::volume_of;
use luna_client::{paste, progress};
use luna_inventory::jobs::{Disk, Job, JobKind, JobStore, Record};
use luna_inventory::vms::selection::listed_source;
use luna_inventory::vms::{Catalog, Inventory};
use luna_replication::send::Target;
use luna_schedule::Schedule;
use std::path::{Path, PathBuf};
use std::time::Duration;

const DEFAULT_BACKUP_MINUTE: u16 = 60;
const DEFAULT_REPLICATION_SECONDS: u64 = 15 * 60;
/// Holds the replica directories if the target's path is not on this volume.
const DEFAULT_REPLICA_PARENT: &str = "replica";
const NAMING_ADVICE: &str = "specify a VM as 'luna protect' lists it, or a directory above";

/// Turns a job on or off.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Switch<T> {
    /// With this setting.
    On(T),
    /// Its copies stay.
    Off,
}

/// For which copies the guests are frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freezing {
    /// All copies are crash-consistent.
    Never,
    /// Once a day.
    ForBackups,
    /// Also for each snapshot and recovery point.
    Always,
}

/// Changes to a policy. What is `None` stays as it is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// The snapshots to keep.
    pub snapshots: Option<Switch<luna_schedule::Policy>>,
    /// Whether those counts may be lower than the present ones.
    pub shortens: bool,
    /// The repository.
    pub backup: Option<Switch<PathBuf>>,
    /// See [`BackupPolicy::start_minute`].
    pub backup_minute: Option<u16>,
    /// See [`BackupPolicy::keep_days`].
    pub backup_keep_days: Option<u32>,
    /// See [`BackupPolicy::keep_periods`].
    pub backup_keep_periods: Counts,
    /// See [`BackupPolicy::after_command`].
    pub after_backup: Option<Switch<String>>,
    /// See [`BackupPolicy::after_timeout_seconds`].
    pub after_backup_timeout: Option<Duration>,
    /// See [`BackupPolicy::chain_days`].
    pub backup_chain_days: Option<u16>,
    /// See [`Policies::verify_seconds`].
    pub verify_budget: Option<Duration>,
    /// Whether the backups are compressed.
    pub compress: Option<bool>,
    /// See [`ReplicationPolicy::targets`].
    pub replication: Option<Switch<Vec<String>>>,
    /// The time between two recovery points.
    pub interval: Option<Duration>,
    /// See [`ReplicationPolicy::via`].
    pub via: Option<Switch<String>>,
    /// See [`Policy::freeze`].
    pub freeze: Option<Freezing>,
    /// See [`Policies::transfers`].
    pub transfers: Option<u8>,
}

impl<T> Switch<T> {
    fn value(&self) -> Option<&T> {
        if let Self::On(value) = self { Some(value) } else { None }
    }
}

impl Settings {
    /// The options that no longer follow the policy above.
    fn options(&self) -> impl Iterator<Item = String> {
        let options = [
            (inheritance::SNAPSHOTS, self.shortens || self.snapshots == Some(Switch::Off)),
            (inheritance::FREEZE, self.freeze.is_some()),
            (inheritance::BACKUP, self.backup.is_some()),
            (inheritance::BACKUP_AT, self.backup_minute.is_some()),
            (inheritance::BACKUP_KEEP, self.backup_keep_days.is_some()),
            (inheritance::BACKUP_CHAIN, self.backup_chain_days.is_some()),
            (inheritance::AFTER_BACKUP, self.after_backup.is_some()),
            (inheritance::AFTER_BACKUP_TIMEOUT, self.after_backup_timeout.is_some()),
            (inheritance::COMPRESS, self.compress.is_some()),
            (inheritance::REPLICATE, self.replication.is_some() || self.via.is_some()),
            (inheritance::EVERY, self.interval.is_some()),
        ];
        let periods = self.snapshots.iter().filter_map(Switch::value).flat_map(|counts| counts.periods());
        let given = options.into_iter().filter(|(_, is_given)| *is_given).map(|(option, _)| option).chain(periods).map(str::to_owned);
        given.chain(self.backup_keep_periods.keys().copied().map(inheritance::backup_keep))
    }

    fn apply_to_snapshots(&self, policy: &mut Policy) {
        match self.snapshots {
            Some(Switch::On(given)) => {
                let kept = policy.counts().filter(|_| !self.shortens).map_or(given, |present| present.union(given));
                if kept != given {
                    progress::warn(format!(
                        "the policy keeps {kept}, because lower counts delete snapshots; add --shorten to keep only {given}"
                    ));
                }
                policy.snapshots = Some(kept.to_string());
            }
            Some(Switch::Off) => policy.snapshots = None,
            None => {}
        }
    }

    fn apply_to_freezing(&self, policy: &mut Policy) {
        let Some(freezing) = self.freeze else { return };
        policy.freeze = freezing == Freezing::Always;
        policy.freeze_backups = freezing == Freezing::ForBackups;
        if freezing != Freezing::Never {
            progress::notice(format!(
                "a Windows guest takes each freeze for a full backup, which can break the chains of its own backups; to prevent that, see {}",
                luna_client::manual::page("guests.md")
            ));
        }
    }

    fn apply_to_backup(&self, store: &JobStore, backup: &mut Option<BackupPolicy>) -> Result<()> {
        match &self.backup {
            Some(Switch::On(path)) => {
                let repository = Repository::at(path)?;
                repository.init_if_new(store)?;
                repository.require_own(store)?;
                backup.get_or_insert(BackupPolicy { start_minute: DEFAULT_BACKUP_MINUTE, ..BackupPolicy::default() }).repository =
                    repository.target();
            }
            Some(Switch::Off) => *backup = None,
            None => {}
        }
        let sets_retention = self.backup_keep_days.is_some() || !self.backup_keep_periods.is_empty();
        let sets_command = self.after_backup.is_some() || self.after_backup_timeout.is_some();
        if sets_retention || sets_command || self.backup_minute.is_some() || self.backup_chain_days.is_some() || self.compress.is_some() {
            let backup = backup.as_mut().context("this policy has no backups; add --backup")?;
            backup.start_minute = self.backup_minute.unwrap_or(backup.start_minute);
            backup.keep_days = self.backup_keep_days.or(backup.keep_days);
            backup.chain_days = self.backup_chain_days.or(backup.chain_days);
            backup.keep_periods.extend(&self.backup_keep_periods);
            backup.after_command = self.after_backup.as_ref().map_or(backup.after_command.take(), |command| command.value().cloned());
            let is_blank = backup.after_command.as_ref().is_some_and(|command| command.trim().is_empty());
            ensure!(!is_blank, "--after-backup is empty; specify a command, or 'off'");
            backup.after_timeout_seconds = self.after_backup_timeout.map(|timeout| timeout.as_secs()).or(backup.after_timeout_seconds);
            if let Some(compress) = self.compress {
                backup.compress = compress;
                backup.no_compress = !compress;
            }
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
                    require_no_vms_in(store, &store.absolute(&directory))?;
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
fn require_no_vms_in(store: &JobStore, replica_parent: &Path) -> Result<()> {
    let is_candidate = |directory: &Path| directory.parent() == Some(replica_parent) && !directory.join("set.json").exists();
    let has_vms = Inventory::of(store)?.search(replica_parent, &is_candidate).keys().any(|directory| is_candidate(directory));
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
    let _lock = store.lock_policies()?;
    let before = Policies::read(store)?;
    let mut after = before.clone();
    inheritance::settle(&mut after);
    change(&mut after, relative)?;
    inheritance::propagate(&mut after);
    after.write(store)?;
    for record in store.records()?.iter().filter(|record| after.owner_of(&record.job).is_none()) {
        let job = &record.job;
        let Some(policy) = before.owner_of(job) else { continue };
        if let Scope::Covered(new) = after.scope(&job.source) {
            pass_on_history(store, record, new)?;
        }
        // A worker that is still running forgets its job itself.
        if let Some(_lock) = store.try_lock(&job.key())? {
            store.forget(job)?;
        }
        let new_replica = if let Scope::Covered(new) = after.scope(&job.source) { new.own_replica(&job.source) } else { None };
        if job.kind == JobKind::Replication && policy.own_replica(&job.source) != new_replica {
            end_replication(store, policy, record, new_replica.is_some());
        }
    }
    Ok(())
}

/// A command would mirror a new, empty repository over the copy of the old one. So the new one must have the same backups, or has lost them.
fn pass_on_history(store: &JobStore, old: &Record, policy: &Policy) -> Result<()> {
    let Some(backup) = &policy.backup else { return Ok(()) };
    if old.job.kind != JobKind::Backup || backup.after_command.is_none() || backup.repository == old.job.target {
        return Ok(());
    }
    let job = Job { target: backup.repository.clone(), ..old.job.clone() };
    store.save(&Record { history: old.history.clone(), ..store.record(&job) })
}

fn end_replication(store: &JobStore, policy: &Policy, record: &Record, has_successor: bool) {
    let vm = escaped(listed_source(&record.job.source));
    // The directory of a job that has never succeeded may be that of another VM with the same name.
    if let Some(replica) = policy
        .own_replica(&record.job.source)
        .filter(|_| record.newest.is_some())
        .map(|replica| store.absolute(&replica))
        .filter(|replica| replica.exists())
    {
        let noted = if has_successor { Ok(()) } else { luna_replication::sites::note_ended(&replica) };
        noted.unwrap_or_else(|error| progress::warn(format!("after a power failure, {vm} will wait for the other site: {error:#}")));
        progress::notice(format!(
            "{vm} is no longer replicated, but a failover would still restore it; unless you need its recovery points, delete {} at the \
             other site, and run here: rm -r {}",
            escaped(&record.job.target),
            paste::path(&replica)
        ));
    }
}

/// Creates or changes the policy of a directory or a VM. Paths are as [`JobStore::holding`] returns them.
pub fn set(store: &JobStore, directory: &Path, settings: &Settings) -> Result<()> {
    ensure!(Inventory::of(store)?.is_vm(directory), "{} is not a directory or a VM; {NAMING_ADVICE}", escaped(directory));
    let before = Policies::read(store)?;
    update(store, directory, |all, relative| {
        all.end_exclusion(&relative);
        let mut policy = if let Scope::Covered(policy) = all.scope(&relative) { policy.clone() } else { Policy::default() };
        policy.volume = volume_of(&store.root)?;
        policy.own_options.take_if(|_| policy.directory != relative);
        policy.own_options.get_or_insert_default().extend(settings.options());
        settings.apply_to_snapshots(&mut policy);
        settings.apply_to_freezing(&mut policy);
        settings.apply_to_replication(store, &relative, &mut policy.replication)?;
        settings.apply_to_backup(store, &mut policy.backup)?;
        if JobKind::ALL.iter().all(|kind| policy.job(&relative, *kind).is_none()) {
            bail!("this policy would protect nothing; add --snapshots, --backup or --replicate, or use --remove or --exclude");
        }
        all.verify_seconds = settings.verify_budget.map(|budget| budget.as_secs()).or(all.verify_seconds);
        all.transfers = settings.transfers.unwrap_or(all.transfers);
        all.policies.retain(|other| other.directory != relative);
        all.policies.push(Policy { directory: relative, ..policy });
        all.policies.sort_by(|one, other| one.directory.cmp(&other.directory));
        Ok(())
    })?;
    Saving::of_policies(store, &Survey::of_policies(store, directory)?.inventory.catalog).finish();
    if settings.shortens { store_counts(store, directory, &before) } else { Ok(()) }
}

/// The snapshots carry their own retention, which the service never shortens. A VM that comes under another policy thus keeps its history.
fn store_counts(store: &JobStore, directory: &Path, before: &Policies) -> Result<()> {
    let survey = Survey::of_policies(store, directory)?;
    let sources: Vec<PathBuf> = survey.vms.keys().cloned().collect();
    luna_schedule::keep_backing_files_of(&survey.inventory, &sources);
    let progress = Progress::begin("updating", sources.len() as u64);
    for source in &sources {
        progress.advance(1);
        let Scope::Covered(policy) = survey.policies.scope(&store.relative(source)) else { continue };
        let is_unchanged = |old: &Policy| old.directory == policy.directory && old.snapshots == policy.snapshots;
        let is_concerned = store.absolute(&policy.directory) == directory || !before.policies.iter().any(is_unchanged);
        let Some(counts) = policy.counts().filter(|_| is_concerned) else { continue };
        let shorten = |vm| Schedule { shortens: true, ..schedule(counts) }.run_vm(&vm, &survey.inventory).errors;
        let errors = survey.inventory.vm(source, JobKind::Snapshot).map_or_else(|error| vec![error], shorten);
        errors.iter().for_each(|error| progress::fall_short(one_line(error)));
    }
    Ok(())
}

/// Leaves a disk out of all copies of a VM, by its label in the definition. [`remove`] takes it as that label below the source.
pub fn exclude_disk(store: &JobStore, source: &Path, label: &str) -> Result<()> {
    let catalog = Catalog::read(store)?;
    let undefined =
        || format!("no definition is known for {}; specify a VM as 'luna protect' lists it, or an image without --disk", escaped(source));
    let labels: Vec<&str> = catalog.descriptions().get(source).with_context(undefined)?.disks.iter().map(|disk| &*disk.label).collect();
    ensure!(labels.contains(&label), "{} has no disk {}; its disks are {}", escaped(source), escaped(label), escaped(labels.join(", ")));
    add_exclusion(store, &source.join(label))
}

/// Takes a tree, a VM or an image out of the policy above it.
pub fn exclude(store: &JobStore, path: &Path) -> Result<()> {
    let is_known = path.is_file() || Inventory::of(store)?.is_vm(path);
    ensure!(is_known, "{} is not a directory, a VM or an image; {NAMING_ADVICE}", escaped(path));
    add_exclusion(store, path)
}

fn add_exclusion(store: &JobStore, directory: &Path) -> Result<()> {
    update(store, directory, |all, relative| {
        let has_policy = all.policies.iter().any(|policy| policy.directory == relative);
        ensure!(
            !has_policy,
            "{} has a policy of its own; turn off single jobs, as with '--replicate off', or --remove it first",
            escaped(directory)
        );
        all.excluded_guests.remove(&relative);
        all.excluded.insert(relative);
        Ok(())
    })?;
    // This binds the exclusion to its guest.
    Saving::of_policies(store, &Catalog::read(store)?).finish();
    Ok(())
}

/// Removes the policy or the exclusion of exactly this directory.
pub fn remove(store: &JobStore, directory: &Path) -> Result<()> {
    update(store, directory, |all, relative| {
        let had_policy = all.policies.extract_if(.., |policy| policy.directory == relative).count() > 0;
        let was_excluded = all.end_exclusion(&relative);
        ensure!(had_policy || was_excluded, "{} has no policy or exclusion of its own; to leave it out, use --exclude", escaped(directory));
        Ok(())
    })
}

/// The disks that are gone, but that a job would miss only in its next run.
fn unnoticed_departures(survey: &Survey<'_>, record: &Record) -> Vec<Disk> {
    let Some(Ok(vm)) = survey.vms.get(&survey.store.absolute(&record.job.source)) else { return Vec::new() };
    let remains = |disk: &Disk| vm.disks().any(|own| own.id == disk.id || own.path == survey.store.absolute(&disk.path));
    record.newest.iter().flat_map(|newest| &newest.disks).filter(|disk| !remains(disk) && survey.store.is_lost(disk, vm)).cloned().collect()
}

/// Confirms that the VMs and disks that have left this tree are gone on purpose, and that its jobs outside a policy have ended if they
/// are late, have failed or have lost their VM. Returns how many jobs that concerns.
pub fn forget(store: &JobStore, directory: &Path, now_ms: i64) -> Result<usize> {
    forget_jobs(store, directory, |_| true, now_ms)
}

/// Like [`forget`], for the jobs that `is_meant` accepts.
pub fn forget_jobs(store: &JobStore, directory: &Path, is_meant: impl Fn(&Job) -> bool, now_ms: i64) -> Result<usize> {
    let survey = Survey::of_tree(store, directory)?;
    let mut count = 0;
    for record in survey.records.values().filter(|record| is_meant(&record.job)) {
        let job = &record.job;
        let policy = survey.policies.owner_of(job);
        let confirmable = record.departed.len() + usize::from(!record.history.lost_ms.is_empty());
        let has_ended = match policy {
            Some(_) => survey.is_removed(job),
            None => record.troubles(now_ms).len() > confirmable || survey.has_lost_source(record),
        };
        let replicating = policy.filter(|_| job.kind == JobKind::Replication);
        let replica = replicating.and_then(|policy| policy.own_replica(&job.source)).map(|replica| store.absolute(&replica));
        // After a failover, only the set knows of a disk that had left.
        let has_departed =
            |replica: &PathBuf| luna_replication::report::Report::read(replica).is_ok_and(|set| !set.concerns.departed.is_empty());
        let unnoticed = unnoticed_departures(&survey, record);
        let has_command = policy.and_then(|policy| policy.backup.as_ref()).is_some_and(|backup| backup.after_command.is_some());
        let holds_command = has_command && record.history.has_unconfirmed_loss();
        if !has_ended && !holds_command && confirmable == 0 && unnoticed.is_empty() && !replica.as_ref().is_some_and(has_departed) {
            continue;
        }
        let _lock = store.lock_job(job)?;
        count += 1;
        if has_ended {
            store.forget(job)?;
            replicating.inspect(|policy| end_replication(store, policy, record, false));
            continue;
        }
        let mut record = store.record(job);
        record.departed.clear();
        record.history.lost_ms.clear();
        record.history.confirmed_damaged = record.history.damaged;
        record.newest.iter_mut().for_each(|newest| newest.disks.retain(|disk| !unnoticed.contains(disk)));
        replica.as_deref().map(|replica| luna_replication::acknowledge_departures(replica, &unnoticed)).transpose()?;
        store.save(&record)?;
    }
    Ok(count)
}
