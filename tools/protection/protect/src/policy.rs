//! The policies of a volume, as they are stored on it.

use anyhow::{Result, ensure};
use luna_backup::long_term::{self, Counts};
use luna_client::escape::escaped;
use luna_inventory::jobs::{Job, JobKind, JobStore};
use luna_inventory::test_copies::test_copy_holding;
use luna_inventory::vm_files::FileId;
use luna_inventory::vms::{GuestNumber, POLICIES_FILE};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

const FORMAT: u32 = 1;
/// The snapshots are named `IMAGE@protect.TIME`.
const SCHEDULE: &str = "protect";
const DEFAULT_TRANSFERS: u8 = 2;
const DEFAULT_VERIFY_SECONDS: u64 = 2 * 3600;
const MAX_VERIFY_SECONDS: u64 = 86_400;

pub(crate) fn schedule(counts: luna_schedule::Policy) -> luna_schedule::Schedule<'static> {
    luna_schedule::Schedule {
        name: SCHEDULE.as_ref(),
        policy: counts,
        is_dry_run: false,
        shortens: false,
        is_forced: false,
        ignores_overlays: false,
        patience: Default::default(),
    }
}

/// All policies of a volume. Paths are relative to its root.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policies {
    format: u32,
    /// The nearest one above a VM applies.
    pub policies: Vec<Policy>,
    /// The trees, VMs and disks that the policies above them do not cover. A disk is its file, or its label below the source of its VM.
    pub excluded: BTreeSet<String>,
    /// For whom those exclusions were made that concern one guest.
    #[serde(default)]
    pub(crate) excluded_guests: BTreeMap<String, Identity>,
    /// How many backups may run at a time on all hosts together, and likewise how many replications.
    pub transfers: u8,
    /// How long stored backups are verified each day, in each repository. `None` means the default.
    pub verify_seconds: Option<u64>,
}

/// The guest of an exclusion.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Identity {
    /// The policies that 0.6.0 has stored lack it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<GuestNumber>,
    /// It identifies a guest that has no number. A container has none.
    pub uuid: Option<String>,
    /// Its images on this volume, or only the one that is excluded.
    pub images: BTreeSet<FileId>,
}

/// What is done for each VM in a tree.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policy {
    /// The root of the tree.
    pub directory: String,
    /// The volume for which it was set. A copy of that volume must not write to the same targets.
    pub volume: String,
    /// As for `luna snapshot --keep`.
    pub snapshots: Option<String>,
    /// Daily backups.
    pub backup: Option<BackupPolicy>,
    /// Replication to a second site.
    pub replication: Option<ReplicationPolicy>,
    /// Whether guests are frozen through their agents.
    pub freeze: bool,
    /// Whether they are frozen for backups, even without [`Self::freeze`].
    #[serde(default)]
    pub freeze_backups: bool,
    /// The options that do not follow the policy above. Earlier releases have not recorded them.
    pub own_options: Option<BTreeSet<String>>,
}

/// Where and when backups are made.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupPolicy {
    /// The same absolute path on all hosts.
    pub repository: String,
    /// When they start, in minutes after midnight in the host's time zone.
    pub start_minute: u16,
    /// `None` leaves the retention as it is.
    pub keep_days: Option<u32>,
    /// `--compress` was given. Only a host with 0.7.0 heeds this, and it cannot read a policy without it.
    pub compress: bool,
    /// `--no-compress` was given.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_compress: bool,
    /// The days from one full backup of a VM to the next. `None` means a differential backup each week.
    pub chain_days: Option<u16>,
    /// The weekly, monthly and yearly backups that stay beyond [`Self::keep_days`].
    #[serde(default)]
    pub keep_periods: Counts,
    /// The shell command that follows each backup.
    pub after_command: Option<String>,
    /// How long it may run. `None` means the default.
    pub after_timeout_seconds: Option<u64>,
}

/// Where and how often recovery points are sent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicationPolicy {
    /// As for `luna send --to`. Each VM gets a replica directory below them.
    pub targets: Vec<String>,
    /// The parent of the replica directories on this volume.
    pub directory: String,
    /// They are named by the path of their VM below this directory. A policy inherits it, so that the names stay.
    pub named_from: String,
    /// The time between two recovery points.
    pub interval_seconds: u64,
    /// As for `luna send --via`.
    pub via: Option<String>,
}

/// How the policies treat a directory.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Scope<'a> {
    Covered(&'a Policy),
    Excluded,
    Unmanaged,
}

impl Default for Policies {
    fn default() -> Self {
        Self {
            format: FORMAT,
            policies: Vec::new(),
            excluded: BTreeSet::new(),
            excluded_guests: BTreeMap::new(),
            transfers: DEFAULT_TRANSFERS,
            verify_seconds: None,
        }
    }
}

impl Policies {
    /// Those of this volume, which may have none.
    pub fn read(store: &JobStore) -> Result<Self> {
        let all: Self = store.read(POLICIES_FILE)?.unwrap_or_default();
        all.require_known_format(&store.path(POLICIES_FILE))?;
        Ok(all)
    }

    pub(crate) fn require_known_format(&self, origin: &Path) -> Result<()> {
        ensure!(self.format == FORMAT, "{} was written by a newer release; upgrade luna on this host", escaped(origin));
        Ok(())
    }

    pub(crate) fn verify_budget(&self) -> Duration {
        Duration::from_secs(self.verify_seconds.unwrap_or(DEFAULT_VERIFY_SECONDS).min(MAX_VERIFY_SECONDS))
    }

    pub(crate) fn write(&self, store: &JobStore) -> Result<()> {
        store.write(POLICIES_FILE, self)
    }

    pub(crate) fn scope(&self, directory: &str) -> Scope<'_> {
        for above in Path::new(directory).ancestors().filter_map(Path::to_str) {
            if self.excluded.contains(above) {
                return Scope::Excluded;
            }
            if let Some(policy) = self.policies.iter().find(|policy| policy.directory == above) {
                return Scope::Covered(policy);
            }
        }
        Scope::Unmanaged
    }

    /// Returns whether there was one.
    pub(crate) fn end_exclusion(&mut self, path: &str) -> bool {
        self.excluded_guests.remove(path);
        self.excluded.remove(path)
    }

    /// The top directory of the test copy that holds `path`, unless a policy in that copy covers the path.
    pub(crate) fn test_copy_of<'a>(&self, store: &JobStore, path: &'a Path) -> Option<&'a Path> {
        let top = test_copy_holding(&store.root, path)?;
        let has_own =
            matches!(self.scope(&store.relative(path)), Scope::Covered(policy) if store.absolute(&policy.directory).starts_with(top));
        (!has_own).then_some(top)
    }

    /// The jobs that a VM gets.
    pub(crate) fn job_kinds(&self, vm: &str) -> Vec<JobKind> {
        let Scope::Covered(policy) = self.scope(vm) else { return Vec::new() };
        JobKind::ALL.into_iter().filter(|kind| policy.job(vm, *kind).is_some()).collect()
    }

    /// The policy that runs this job, if any.
    pub(crate) fn owner_of(&self, job: &Job) -> Option<&Policy> {
        let Scope::Covered(policy) = self.scope(&job.source) else { return None };
        (policy.job(&job.source, job.kind).as_ref() == Some(job)).then_some(policy)
    }
}

impl Policy {
    /// How many snapshots it keeps.
    pub(crate) fn counts(&self) -> Option<luna_schedule::Policy> {
        self.snapshots.as_ref()?.parse().ok()
    }

    /// Whether it makes at least the copies of this kind that another policy asks for.
    pub(crate) fn fulfills(&self, other: &Self, kind: JobKind) -> bool {
        let days = |backup: &BackupPolicy| backup.keep_days.unwrap_or(luna_backup::run::DEFAULT_KEEP_DAYS);
        let covers = |own: &BackupPolicy, asked: &BackupPolicy| {
            let keeps_periods = long_term::union(&own.keep_periods, &asked.keep_periods) == own.keep_periods;
            let runs_command = asked.after_command.is_none() || asked.after_command == own.after_command;
            own.repository == asked.repository && days(own) >= days(asked) && keeps_periods && runs_command
        };
        match kind {
            JobKind::Snapshot => other.counts().is_none_or(|asked| self.counts().is_some_and(|own| own.union(asked) == own)),
            JobKind::Backup => other.backup.as_ref().is_none_or(|asked| self.backup.as_ref().is_some_and(|own| covers(own, asked))),
            JobKind::Replication => other
                .replication
                .as_ref()
                .is_none_or(|asked| self.replication.as_ref().is_some_and(|own| own.interval_seconds <= asked.interval_seconds)),
        }
    }

    pub(crate) fn job(&self, vm: &str, kind: JobKind) -> Option<Job> {
        let target = match kind {
            JobKind::Snapshot => self.snapshots.as_ref().map(|_| SCHEDULE.to_owned())?,
            JobKind::Backup => self.backup.as_ref()?.repository.clone(),
            JobKind::Replication => self.replica_below(self.replication.as_ref()?.targets.first()?, vm),
        };
        Some(Job { source: vm.to_owned(), kind, target })
    }

    /// The replica directory of a VM on this volume.
    pub(crate) fn own_replica(&self, vm: &str) -> Option<String> {
        Some(self.replica_below(&self.replication.as_ref()?.directory, vm))
    }

    /// Replica directories cannot be nested, so the path below the policy's directory becomes a single name.
    pub(crate) fn replica_below(&self, parent: &str, vm: &str) -> String {
        let named_from = self.replication.as_ref().map_or(&self.directory, |replication| &replication.named_from);
        let below = vm.trim_prefix(named_from).trim_start_matches('/');
        let name = [below, vm.rsplit('/').next().unwrap_or(vm)].into_iter().find(|name| !name.is_empty()).unwrap_or("volume");
        Path::new(parent).join(name.replace('/', "+")).to_string_lossy().into_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_policy_fulfills_another_only_if_it_keeps_all_that_the_other_would() {
        let with = |change: fn(&mut BackupPolicy)| {
            let mut backup = BackupPolicy::default();
            change(&mut backup);
            Policy { backup: Some(backup), ..Policy::default() }
        };
        let plain = with(|_| {});
        for (other, is_fulfilled, fulfills) in [
            (Policy::default(), true, false),
            (with(|backup| backup.compress = true), true, true),
            (with(|backup| backup.repository = "/other".into()), false, false),
            (with(|backup| backup.keep_days = Some(29)), false, true),
            (with(|backup| backup.keep_periods = [(long_term::Period::Yearly, 0)].into()), true, true),
            (with(|backup| backup.keep_periods = [(long_term::Period::Yearly, 1)].into()), false, true),
            (with(|backup| backup.after_command = Some("copy".into())), false, true),
        ] {
            assert_eq!(plain.fulfills(&other, JobKind::Backup), is_fulfilled, "{other:?}");
            assert_eq!(other.fulfills(&plain, JobKind::Backup), fulfills, "{other:?}");
        }
    }

    #[test]
    fn the_nearest_policy_or_exclusion_applies() {
        let policies = ["", "images", "images/test/db"].map(|directory| Policy { directory: directory.into(), ..Policy::default() });
        let all = Policies { policies: policies.into(), excluded: ["images/test".into()].into(), ..Policies::default() };
        let replica = |vm| if let Scope::Covered(policy) = all.scope(vm) { policy.replica_below("b:/r", vm) } else { String::new() };
        let vms = ["images/100", "images/a/b", "images2", "images/test/web", "images/test/db", ""];
        assert_eq!(vms.map(replica), ["b:/r/100", "b:/r/a+b", "b:/r/images2", "", "b:/r/db", "b:/r/volume"]);
    }
}
