//! The verdict on each VM and on each job outside a policy. `luna protect`, `luna status` and the metrics all show this.

use super::due::uncovered;
use super::policy::{Policy, Scope};
use super::presence::Presence;
use super::survey::Survey;
use super::unclaimed;
use anyhow::Result;
use luna_client::failure::one_line;
use luna_client::images::vm::VmFiles;
use luna_client::jobs::{Job, JobKind, JobStore, Record};
use luna_client::local_time::now_ms;
use luna_client::snapshots::attribute::volume_of;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

pub(crate) const OTHER_VOLUME: &str = "the policy was set for another volume, of which this one is a copy; set it again, or remove it";
const MAX_UNCHECKED_MS: i64 = 86_400_000;
const FAILED_OVER: &str = "it has failed over to the other site, or awaits 'luna replica failover', so no copies are made here";
const NO_SERVICE: &str = "no host runs the service; run 'systemctl enable --now luna-protect' on every host";

/// The verdict on a VM, in the order of a report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum State {
    /// One of its jobs is failing or late, or has made a copy that lacks something.
    Unprotected,
    /// It was protected, but has no disks any more, and nobody has confirmed that.
    Removed,
    /// No policy covers it.
    Unmanaged,
    /// It is new or has a new disk, and the service is about to copy that.
    Pending,
    /// It can be restored from each of its copies.
    Protected,
    /// It has failed over to the other site, so its images here are outdated.
    Standby,
    /// It is left out on purpose.
    Excluded,
}

impl State {
    /// The word in the output.
    pub fn name(self) -> &'static str {
        match self {
            Self::Unprotected => "unprotected",
            Self::Removed => "removed",
            Self::Unmanaged => "unmanaged",
            Self::Pending => "pending",
            Self::Protected => "protected",
            Self::Standby => "standby",
            Self::Excluded => "excluded",
        }
    }

    /// Whether it degrades the health of the volume.
    pub fn needs_attention(self) -> bool {
        self <= Self::Removed
    }
}

/// One job, of a policy or not.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct JobReport {
    /// Which one.
    #[serde(flatten)]
    pub job: Job,
    /// The age of its newest copy.
    pub age_seconds: Option<u64>,
    /// Sentences, which are not escaped.
    pub problems: Vec<String>,
}

/// One VM.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct VmReport {
    /// Its directory, or its name in a directory that it shares, relative to the root of the volume.
    pub vm: String,
    /// What its platform calls it.
    #[serde(default)]
    pub names: Vec<String>,
    /// Its saved definition. Without one, it consists of the files of its directory.
    pub definition: Option<String>,
    /// The verdict.
    pub state: State,
    /// Those of its policy.
    pub jobs: Vec<JobReport>,
    /// Why it is not protected.
    pub reasons: Vec<String>,
    /// What has gone wrong without harming a copy, such as a guest that could not be frozen.
    pub notes: Vec<String>,
}

/// The field names are the keys of `luna protect --json`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Report {
    /// Those that apply in the tree.
    pub policies: Vec<Policy>,
    /// The hosts on which the service runs.
    pub hosts: BTreeSet<String>,
    /// The worst first.
    pub vms: Vec<VmReport>,
    /// Snapshot schedules and backups that are run by other means.
    pub other_jobs: Vec<JobReport>,
    /// What could not be examined.
    pub errors: Vec<String>,
    /// What needs no action, and concerns no single VM.
    #[serde(default)]
    pub notes: Vec<String>,
}

fn judge_job(record: &Record, now_ms: i64) -> JobReport {
    let problems = record.troubles(now_ms).iter().map(ToString::to_string).collect();
    JobReport { job: record.job.clone(), age_seconds: record.age_seconds(now_ms), problems }
}

impl VmReport {
    /// Whether a policy has looked for its definition, and found none.
    pub fn lacks_definition(&self) -> bool {
        self.definition.is_none() && matches!(self.state, State::Unprotected | State::Pending | State::Protected)
    }

    fn new(vm: String, state: State) -> Self {
        Self { vm, names: Vec::new(), definition: None, state, jobs: Vec::new(), reasons: Vec::new(), notes: Vec::new() }
    }

    fn add_reason(&mut self, state: State, reason: String) {
        self.state = self.state.min(state);
        if !self.reasons.contains(&reason) {
            self.reasons.push(reason);
        }
    }

    /// The policy of the VM applies to all its disks. One that lies under another policy must not lose copies by that unnoticed.
    fn compare_policies_of_disks(&mut self, survey: &Survey<'_>, own: &Policy, files: &VmFiles) {
        for disk in files.disks().map(|disk| survey.store.relative(&disk.path)) {
            if let Scope::Covered(other) = survey.policies.scope(&disk)
                && !Path::new(&self.vm).starts_with(&other.directory)
                && let Some(kind) = JobKind::ALL.into_iter().find(|kind| !own.fulfills(other, *kind))
            {
                let reason = format!("the policy above its disk {disk} asks for a {} on other terms; set those for the VM", kind.product());
                self.add_reason(State::Unprotected, reason);
            }
        }
    }

    fn judge_history(&mut self, record: &Record, now_ms: i64) {
        let damaged = record.history.damaged;
        self.notes.extend((damaged > 0).then(|| format!("there is damage in {damaged} of its backups; see 'luna backup list'")));
        if record.job.kind == JobKind::Backup && record.attempt_ms.is_some_and(|attempt_ms| now_ms - attempt_ms >= MAX_UNCHECKED_MS) {
            self.add_reason(State::Pending, "nothing has checked for a day that its backups are still there".into());
        }
    }

    fn judge(&mut self, survey: &Survey<'_>, policy: &Policy, files: &VmFiles, now_ms: i64) {
        self.notes.clone_from(&files.notes);
        let mut awaited = Vec::new();
        for kind in JobKind::ALL {
            let Some(job) = policy.job(&self.vm, kind) else { continue };
            let record = survey.records.get(&job).cloned().unwrap_or_else(|| Record::new(job, now_ms));
            let disks = survey.store.disks(files, kind);
            let report = judge_job(&record, now_ms);
            report.problems.iter().for_each(|problem| self.add_reason(State::Unprotected, problem.clone()));
            self.jobs.push(report);
            self.notes.extend(record.newest.iter().flat_map(|newest| newest.notes.iter().cloned()));
            self.judge_history(&record, now_ms);
            let has_lost_disk = record.newest.as_ref().is_some_and(|newest| newest.disks.len() > disks.len());
            awaited.extend(
                (has_lost_disk || survey.is_outdated(&record, files) || uncovered(&record, &disks).next().is_some())
                    .then_some(kind.product()),
            );
        }
        self.compare_policies_of_disks(survey, policy, files);
        self.notes.sort();
        self.notes.dedup();
        files.defects.iter().for_each(|defect| self.add_reason(State::Unprotected, defect.to_string()));
        if self.state == State::Protected && !awaited.is_empty() {
            self.add_reason(State::Pending, format!("its files are new or have changed, so a {} is due", awaited.join(" and ")));
        }
    }
}

impl Report {
    /// All VMs in and below a directory, as [`JobStore::holding`] returns it.
    pub fn of_tree(store: &JobStore, directory: &Path) -> Result<Self> {
        Self::new(&Survey::of_tree(store, directory)?, directory)
    }

    /// What matters for the health of the volume: the VMs under a policy, and all other jobs.
    pub fn of_volume(store: &JobStore) -> Result<Self> {
        Self::new(&Survey::of_policies(store, &store.root)?, &store.root)
    }

    fn new(survey: &Survey<'_>, directory: &Path) -> Result<Self> {
        let Survey { store, policies, .. } = survey;
        let now_ms = now_ms();
        let hosts = Presence::all(store, now_ms)?.into_iter().map(|presence| presence.host).collect();
        let mut report = Self { hosts, errors: survey.errors.clone(), ..Self::default() };
        let own_scope = policies.scope(&store.relative(directory));
        let applies = |policy: &&Policy| {
            store.absolute(&policy.directory).starts_with(directory) || matches!(own_scope, Scope::Covered(own) if own == *policy)
        };
        report.policies = policies.policies.iter().filter(applies).cloned().collect();
        let volume = if report.policies.is_empty() { String::new() } else { volume_of(&store.root)? };
        for (path, files) in &survey.vms {
            let mut vm = VmReport::new(store.relative(path), State::Protected);
            let description = survey.inventory.catalog.descriptions().get(path);
            if let Some(description) = description {
                vm.names.clone_from(&description.names);
                vm.definition = Some(store.relative(&description.definition));
            }
            match (policies.scope(&vm.vm), files) {
                (Scope::Excluded, _) => vm.state = State::Excluded,
                (Scope::Unmanaged, _) => vm.state = State::Unmanaged,
                _ if policies.job_kinds(&vm.vm).is_empty() => vm.state = State::Unmanaged,
                (_, Ok(files)) if files.is_all_excluded() => vm.state = State::Excluded,
                (_, Err(error)) => vm.add_reason(State::Unprotected, one_line(error)),
                _ if store.absolute(&vm.vm) != *path => vm.add_reason(State::Unprotected, "its path is not UTF-8; rename it".into()),
                (Scope::Covered(policy), _) if policy.volume != volume => vm.add_reason(State::Unprotected, OTHER_VOLUME.into()),
                _ if survey.is_standby(path) => {
                    vm.state = State::Standby;
                    vm.reasons.push(FAILED_OVER.into());
                }
                (Scope::Covered(policy), Ok(files)) => vm.judge(survey, policy, files, now_ms),
            }
            vm.notes.extend(description.into_iter().flat_map(|guest| luna_guests::firmware_notes(store, guest)));
            if vm.state == State::Pending && report.hosts.is_empty() {
                vm.add_reason(State::Unprotected, NO_SERVICE.into());
            }
            report.vms.push(vm);
        }
        for policy in report.policies.iter().filter(|policy| store.absolute(&policy.directory).starts_with(directory)) {
            let tree = store.absolute(&policy.directory);
            if !survey.vms.keys().any(|source| source.starts_with(&tree)) {
                report.notes.push(format!("no VM is listed below {}, so its policy copies nothing", tree.display()));
            }
        }
        report.add_unclaimed(survey, directory)?;
        let mut removed = BTreeMap::new();
        for (job, record) in survey.records.iter().filter(|(job, _)| !survey.is_regrouped(job)) {
            if survey.is_removed(job) {
                let vm = removed.entry(&job.source).or_insert_with(|| VmReport::new(job.source.clone(), State::Removed));
                vm.add_reason(State::Removed, "its disks were deleted or moved away; if on purpose, use 'luna protect --forget'".into());
                vm.jobs.push(JobReport { problems: Vec::new(), ..judge_job(record, now_ms) });
            } else if policies.owner_of(job).is_none() || !survey.vms.contains_key(&store.absolute(&job.source)) {
                report.other_jobs.push(judge_job(record, now_ms));
            }
        }
        report.vms.extend(removed.into_values());
        report.vms.sort_by_key(|vm| vm.state);
        report.other_jobs.sort_by_key(|job| job.problems.is_empty());
        Ok(report)
    }

    fn add_unclaimed(&mut self, survey: &Survey<'_>, directory: &Path) -> Result<()> {
        if self.policies.is_empty() {
            return Ok(());
        }
        for file in unclaimed::find(survey, directory)? {
            let source = file.vm.map(|source| survey.store.relative(&source));
            match self.vms.iter_mut().find(|vm| Some(&vm.vm) == source.as_ref()) {
                Some(vm) if file.is_harmless => vm.notes.push(file.sentence),
                Some(vm) => vm.add_reason(State::Unprotected, file.sentence),
                None if file.is_harmless => self.notes.push(file.sentence),
                None => self.errors.push(file.sentence),
            }
        }
        Ok(())
    }

    /// Whether there is neither a policy nor a job.
    pub fn is_unused(&self) -> bool {
        self.policies.is_empty() && self.other_jobs.is_empty() && self.errors.is_empty()
    }

    /// Whether any VM or job needs an administrator.
    pub fn needs_attention(&self) -> bool {
        !self.errors.is_empty()
            || self.vms.iter().any(|vm| vm.state.needs_attention())
            || self.other_jobs.iter().any(|job| !job.problems.is_empty())
    }

    /// Such as "1 unprotected, 99 protected".
    pub fn summary(&self) -> String {
        let counts: Vec<_> =
            self.vms.chunk_by(|one, next| one.state == next.state).map(|same| format!("{} {}", same.len(), same[0].state.name())).collect();
        if counts.is_empty() { "no VMs".into() } else { counts.join(", ") }
    }
}
