//! The verdict on each VM and on each job outside a policy. `luna protect`, `luna status` and the metrics all show this.

use super::policy::{Policy, Scope};
use super::presence::{Presence, Unattended};
use super::survey::Survey;
pub use super::verdict::State;
use super::verdict::{Definition, Facts, Finding, JobFacts};
use super::{after_backup, arrivals, leftovers, unclaimed};
use anyhow::Result;
use luna_client::failure::one_line;
use luna_client::local_time::now_ms;
use luna_client::snapshots::attribute::volume_of;
use luna_inventory::jobs::{Job, JobKind, JobStore, Record, forget_command};
use luna_inventory::test_copies::TEST_COPY_MARK;
use luna_inventory::vm_files::VmFiles;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

pub(crate) const OTHER_VOLUME: &str = "the policy was set for another volume, of which this one is a copy; set it again, or remove it";
const FAILED_OVER: &str = "it has failed over to the other site, or awaits 'luna replica failover', so no copies are made here";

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
    /// The directory is excluded, or lies in one that is.
    #[serde(skip)]
    pub is_excluded: bool,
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

fn judge_job(store: &JobStore, record: &Record, now_ms: i64) -> JobReport {
    let source = store.absolute(&record.job.source);
    let problems = record.troubles(now_ms).iter().map(|trouble| trouble.with_remedy(&source)).collect();
    JobReport { job: record.job.clone(), age_seconds: record.age_seconds(now_ms), problems }
}

impl VmReport {
    /// Whether a policy has looked for its definition, and found none. A Kubernetes claim needs none.
    pub fn lacks_definition(&self) -> bool {
        self.definition.is_none() && self.names.is_empty() && matches!(self.state, State::Unprotected | State::Pending | State::Protected)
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

    fn judge(&mut self, store: &JobStore, files: &VmFiles, facts: &Facts) {
        self.notes.clone_from(&files.notes);
        if self.vm.is_empty() {
            let images = Vec::from_iter(files.disks().filter_map(|disk| disk.path.file_name()?.to_str()));
            self.notes.push(format!("it consists of {}; commands take it as '.'", images.join(", ")));
        }
        for JobFacts { record, .. } in &facts.jobs {
            self.jobs.push(judge_job(store, record, facts.now_ms));
            self.notes.extend(record.newest.iter().flat_map(|newest| newest.notes.iter().cloned()));
        }
        for finding in facts.findings() {
            let sentence =
                if let Finding::Job(trouble) = &finding { trouble.with_remedy(&store.absolute(&self.vm)) } else { finding.to_string() };
            match finding.state() {
                State::Protected => self.notes.push(sentence),
                state => self.add_reason(state, sentence),
            }
        }
        for label in &files.on_other_volumes {
            let remedy = "move it to this volume, or exclude it if it need not match the other disks";
            self.add_reason(
                State::Unprotected,
                format!("the disk {label} is on another Luna volume, which copies it at another instant; {remedy}"),
            );
        }
        self.notes.sort();
        self.notes.dedup();
    }
}

/// All that the survey knows about a VM. The facts about the hosts are left to the caller.
fn gather(survey: &Survey<'_>, vm: &str, policy: &Policy, files: &VmFiles, now_ms: i64) -> Facts {
    let Survey { store, policies, .. } = survey;
    let definition = match files.definition.as_ref().and_then(|path| path.extension()) {
        None => Definition::Unknown,
        Some(extension) if extension == "conf" => Definition::OnAllHosts,
        Some(_) => Definition::OnItsHost,
    };
    let mut facts = Facts { defects: files.defects.clone(), definition, now_ms, ..Facts::default() };
    for job in JobKind::ALL.into_iter().filter_map(|kind| policy.job(vm, kind)) {
        let record = survey.records.get(&job).cloned().unwrap_or_else(|| Record::new(job, now_ms));
        facts.jobs.push(JobFacts {
            disks: store.disks(files, record.job.kind),
            is_outdated: survey.is_outdated(&record, files),
            after_backup: after_backup::Task::of(store, policies, &record).map(|task| task.standing(now_ms)),
            record,
        });
    }
    // The policy of the VM applies to all its disks. One that lies under another policy must not lose copies by that unnoticed.
    for disk in files.disks().map(|disk| store.relative(&disk.path)) {
        if let Scope::Covered(other) = policies.scope(&disk)
            && !Path::new(vm).starts_with(&other.directory)
            && let Some(kind) = JobKind::ALL.into_iter().find(|kind| !policy.fulfills(other, *kind))
        {
            facts.underserved_disks.push((disk, kind));
        }
    }
    facts
}

/// Why a misplaced Kubernetes claim lacks a kind of copy that its namespace would give it.
fn missed_copies(survey: &Survey<'_>, vm: &str, files: &VmFiles) -> Option<String> {
    let namespace = survey.store.relative(files.due_directory.as_ref()?);
    let own_kinds = survey.policies.job_kinds(vm);
    let missed = survey.policies.job_kinds(&namespace).into_iter().find(|kind| !own_kinds.contains(kind))?;
    Some(format!("it gets no {} until it has moved to {namespace}; see the log of the CSI controller", missed.product()))
}

impl Report {
    /// All VMs in and below a directory, as [`JobStore::holding`] returns it.
    pub fn of_tree(store: &JobStore, directory: &Path) -> Result<Self> {
        let survey = Survey::of_tree(store, directory)?;
        let mut report = Self::new(&survey, directory)?;
        report.notes.extend(leftovers::notes(&survey, directory));
        Ok(report)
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
        report.is_excluded = matches!(own_scope, Scope::Excluded);
        let applies = |policy: &&Policy| {
            store.absolute(&policy.directory).starts_with(directory) || matches!(own_scope, Scope::Covered(own) if own == *policy)
        };
        report.policies = policies.policies.iter().filter(applies).cloned().collect();
        let volume = if report.policies.is_empty() { String::new() } else { volume_of(&store.root)? };
        let unattended = if report.policies.is_empty() { Unattended::default() } else { Unattended::find(store, now_ms)? };
        let guest_hosts = luna_guests::Hosts::read(store).unwrap_or_default();
        for (path, files) in &survey.vms {
            let mut vm = VmReport::new(store.relative(path), State::Protected);
            let description = survey.inventory.catalog.descriptions().get(path);
            if let Some(description) = description {
                vm.names.clone_from(&description.names);
                vm.definition = Some(store.relative(&description.definition));
            }
            vm.names.extend(files.iter().filter_map(|files| files.claim().cloned()));
            match (policies.scope(&vm.vm), files) {
                (Scope::Excluded, _) => vm.state = State::Excluded,
                (Scope::Unmanaged, _) => vm.state = State::Unmanaged,
                _ if policies.job_kinds(&vm.vm).is_empty() => vm.state = State::Unmanaged,
                _ if survey.test_copies.contains_key(path) => {
                    vm.state = State::Excluded;
                    vm.notes.push(format!(
                        "it is a test copy; to protect it, delete {}",
                        survey.test_copies[path].join(TEST_COPY_MARK).display()
                    ));
                }
                (_, Ok(files)) if files.is_all_excluded() => vm.state = State::Excluded,
                (_, Err(error)) => vm.add_reason(State::Unprotected, one_line(error)),
                _ if store.absolute(&vm.vm) != *path => vm.add_reason(State::Unprotected, "its path is not UTF-8; rename it".into()),
                (Scope::Covered(policy), _) if policy.volume != volume => vm.add_reason(State::Unprotected, OTHER_VOLUME.into()),
                _ if survey.is_standby(path) => {
                    vm.state = State::Standby;
                    vm.reasons.push(FAILED_OVER.into());
                }
                (Scope::Covered(policy), Ok(files)) => {
                    let unattended_host = unattended.host_of(store, files);
                    let is_served = !report.hosts.is_empty();
                    vm.judge(store, files, &Facts { unattended_host, is_served, ..gather(survey, &vm.vm, policy, files, now_ms) });
                }
            }
            if !matches!(vm.state, State::Excluded | State::Standby)
                && let Some(reason) = files.as_ref().ok().and_then(|files| missed_copies(survey, &vm.vm, files))
            {
                vm.add_reason(State::Unprotected, reason);
            }
            vm.notes.extend(description.into_iter().flat_map(|guest| luna_guests::firmware_notes(store, guest)));
            vm.notes.extend(description.into_iter().flat_map(|guest| guest_hosts.warnings(store, guest)));
            report.vms.push(vm);
        }
        for policy in report.policies.iter().filter(|policy| store.absolute(&policy.directory).starts_with(directory)) {
            let tree = store.absolute(&policy.directory);
            if !survey.vms.keys().any(|source| source.starts_with(&tree)) {
                report.notes.push(format!("no VM is listed below {}, so its policy copies nothing", tree.display()));
            }
        }
        report.add_unclaimed(survey, directory)?;
        report.add_arrivals(survey, directory)?;
        let mut removed = BTreeMap::new();
        for (job, record) in survey.records.iter().filter(|(job, _)| !survey.is_regrouped(job)) {
            if survey.is_removed(job) {
                let vm = removed.entry(&job.source).or_insert_with(|| VmReport::new(job.source.clone(), State::Removed));
                let description = survey.inventory.catalog.descriptions().get(&store.absolute(&job.source));
                vm.definition = description.map(|guest| store.relative(&guest.definition));
                if vm.names.is_empty() {
                    vm.names.extend(record.newest.as_ref().and_then(|newest| newest.claim.clone()));
                }
                vm.add_reason(
                    State::Removed,
                    format!("its disks were deleted or moved away; if on purpose, run: {}", forget_command(&store.absolute(&job.source))),
                );
                vm.jobs.push(JobReport { problems: Vec::new(), ..judge_job(store, record, now_ms) });
            } else if policies.owner_of(job).is_none() || !survey.vms.contains_key(&store.absolute(&job.source)) {
                report.other_jobs.push(judge_job(store, record, now_ms));
            }
        }
        report.vms.extend(removed.into_values());
        report.vms.sort_by_key(|vm| vm.state);
        report.other_jobs.sort_by_key(|job| job.problems.is_empty());
        Ok(report)
    }

    fn add_arrivals(&mut self, survey: &Survey<'_>, directory: &Path) -> Result<()> {
        let store = survey.store;
        for arrival in arrivals::unprotected(store, &survey.policies, &survey.inventory.catalog, directory)? {
            let image = store.absolute(&arrival.image);
            let user = survey.vms.iter().find(|(_, files)| files.iter().flat_map(VmFiles::disks).any(|disk| disk.path == image));
            let source = user.map_or_else(|| arrival.image.clone(), |(source, _)| store.relative(source));
            let index = self.vms.iter().position(|vm| vm.vm == source).unwrap_or_else(|| {
                self.vms.push(VmReport { names: vec![arrival.guest.clone()], ..VmReport::new(source, State::Unprotected) });
                self.vms.len() - 1
            });
            self.vms[index].add_reason(State::Unprotected, arrival.sentence(store));
        }
        Ok(())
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

    /// Whether there is neither a policy nor a job, and none is missed.
    pub fn is_unused(&self) -> bool {
        self.policies.is_empty() && self.other_jobs.is_empty() && !self.needs_attention()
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
