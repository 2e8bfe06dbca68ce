//! Reads what the report and the service decide by: the policies, the VMs, and the records of their jobs. It blocks while the LUN does.

use super::due::{self, needs_help};
use super::filling::Writers;
use super::policy::{Policies, Scope};
use super::regrouping;
use anyhow::Result;
use luna_client::concurrent;
use luna_client::failure::one_line;
use luna_client::local_time::now_ms;
use luna_inventory::jobs::{Job, JobKind, JobStore, Record};
use luna_inventory::test_copies;
use luna_inventory::vm_files::VmFiles;
use luna_inventory::vms::{Inventory, Vms};
use luna_replication::report::{Report, Role};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// The images that guests are writing on hosts with a service, by their inodes.
#[derive(Clone, Default)]
pub(crate) struct RunningImages {
    pub here: BTreeSet<u64>,
    pub elsewhere: BTreeSet<u64>,
}

pub(crate) struct Survey<'a> {
    pub store: &'a JobStore,
    pub policies: Policies,
    pub inventory: Inventory,
    pub vms: Vms,
    /// The sources of the VMs that are left to the services of other hosts, and therefore missing from `vms`.
    pub left_to_others: BTreeSet<PathBuf>,
    running: RunningImages,
    pub records: BTreeMap<Job, Record>,
    /// The top directory of the test copy that each such VM lies in. These VMs get no jobs.
    pub test_copies: BTreeMap<PathBuf, PathBuf>,
    writers: Writers,
    /// A sentence for each record that cannot be read, and for each policy without a directory.
    pub errors: Vec<String>,
}

impl<'a> Survey<'a> {
    /// Everything in and below a directory.
    pub(crate) fn of_tree(store: &'a JobStore, directory: &Path) -> Result<Self> {
        let mut survey = Self::of_policies(store, directory)?;
        if matches!(survey.policies.scope(&store.relative(directory)), Scope::Covered(_)) && survey.policies.excluded.is_empty() {
            return Ok(survey);
        }
        let excluded = survey.policies.excluded.iter().map(|excluded| store.absolute(excluded));
        for root in excluded.chain([directory.to_owned()]).collect::<Vec<_>>() {
            if root.starts_with(directory) && !survey.is_covered(&root) {
                survey.search(&root);
            }
        }
        Ok(survey)
    }

    /// Like [`Self::of_tree`], but it enters only the directories that a policy covers.
    pub(crate) fn of_policies(store: &'a JobStore, directory: &Path) -> Result<Self> {
        Self::without_vms_of_others(store, directory, RunningImages::default())
    }

    /// Like [`Self::of_policies`], for a service. Each look at a running image makes its host write back the metadata, so this leaves out the
    /// VMs that another service looks after, unless one of their jobs needs help.
    pub(crate) fn without_vms_of_others(store: &'a JobStore, directory: &Path, running: RunningImages) -> Result<Self> {
        let mut survey = Self {
            store,
            policies: Policies::read(store)?,
            inventory: Inventory::of(store)?,
            vms: BTreeMap::new(),
            left_to_others: BTreeSet::new(),
            running,
            records: BTreeMap::new(),
            test_copies: BTreeMap::new(),
            writers: Writers::default(),
            errors: Vec::new(),
        };
        for record in concurrent::map(&store.record_names()?, |name| store.read::<Record>(name)) {
            match record {
                Ok(Some(record)) if store.absolute(&record.job.source).starts_with(directory) => {
                    _ = survey.records.insert(record.job.clone(), record)
                }
                Ok(_) => {}
                Err(error) => survey.errors.push(format!("{}; delete that file", one_line(&error))),
            }
        }
        survey.writers = Writers::for_records(store, survey.records.values())?;
        let roots = survey.policies.policies.iter().map(|policy| store.absolute(&policy.directory));
        let roots: Vec<PathBuf> = roots.filter(|root| root.starts_with(directory)).collect();
        if survey.is_covered(directory) && !roots.iter().any(|root| root == directory) {
            survey.search(directory);
        }
        for root in roots {
            if root.try_exists()? || survey.inventory.is_vm(&root) {
                survey.search(&root);
            } else {
                let path = luna_client::paste::path(&root);
                survey.errors.push(format!("the directory of a policy is gone; restore it, or run: luna protect {path} --remove"));
            }
        }
        survey.examine_disks_named_like_snapshots();
        survey.update_replica_defects();
        Ok(survey)
    }

    /// A linked clone may have been sent just before its template.
    fn update_replica_defects(&mut self) {
        for (job, record) in &mut self.records {
            if let Some(newest) = record.newest.as_mut().filter(|newest| !newest.replica_defects.is_empty())
                && let Some(replica) = self.policies.owner_of(job).and_then(|policy| policy.own_replica(&job.source))
                && let Ok(set) = Report::read(&self.store.absolute(&replica))
            {
                newest.replica_defects = set.defects();
            }
        }
    }

    /// The search takes `IMAGE@NAME` for a snapshot. If a job has found it to be a disk, the two would disagree forever.
    fn examine_disks_named_like_snapshots(&mut self) {
        let has_such_disk = |record: &&Record| record.newest.iter().flat_map(|newest| &newest.disks).any(|disk| disk.path.contains('@'));
        let sources: BTreeSet<&str> = self.records.values().filter(has_such_disk).map(|record| record.job.source.as_str()).collect();
        for directory in sources.into_iter().map(|source| self.store.absolute(source)) {
            if let Some(files) = self.vms.get_mut(&directory) {
                *files = self.inventory.vm(&directory, JobKind::Snapshot);
            }
        }
    }

    /// Whether the newest copy of a job must be repeated, even if it is recent and has all disks.
    pub(crate) fn is_outdated(&self, record: &Record, vm: &VmFiles) -> bool {
        due::is_redefined(record, vm) || self.writers.have_finished(self.store, record) || self.store.has_lost_dependency(record)
    }

    /// Whether the first writer of a disk in or below this directory is reported to have it open.
    pub(crate) fn has_first_writer(&self, directory: &Path) -> bool {
        self.records
            .values()
            .any(|record| self.store.absolute(&record.job.source).starts_with(directory) && self.writers.are_filling(record))
    }

    fn is_covered(&self, directory: &Path) -> bool {
        matches!(self.policies.scope(&self.store.relative(directory)), Scope::Covered(_))
    }

    /// Stops where another policy or an exclusion begins.
    fn search(&mut self, root: &Path) {
        let enters = |directory: &Path| {
            let relative = self.store.relative(directory);
            !self.policies.excluded.contains(&relative) && self.policies.policies.iter().all(|policy| policy.directory != relative)
        };
        let sources = self.inventory.sources(root, &enters);
        let troubled = self.records.values().filter(|record| needs_help(record, now_ms()));
        let troubled = BTreeSet::from_iter(troubled.map(|record| self.store.absolute(&record.job.source)));
        let (left, sources): (BTreeSet<_>, _) =
            sources.into_iter().partition(|source| !troubled.contains(source) && self.runs_only_elsewhere(source));
        self.left_to_others.extend(left);
        let found = self.inventory.glance_at(sources);
        let copies = Vec::from_iter(found.keys().filter_map(|source| Some((source.clone(), self.test_copy_of(source)?))));
        self.test_copies.extend(copies);
        self.vms.extend(found);
    }

    fn runs_only_elsewhere(&self, source: &Path) -> bool {
        if self.running.elsewhere.is_empty() {
            return false;
        }
        let inodes = self.inventory.listed_inodes(source).unwrap_or_default();
        inodes.iter().any(|inode| self.running.elsewhere.contains(inode)) && !inodes.iter().any(|inode| self.running.here.contains(inode))
    }

    /// Whether the source of a job has a VM, whether or not it was examined.
    fn has_vm(&self, source: &Path) -> bool {
        self.vms.contains_key(source) || self.left_to_others.contains(source)
    }

    /// The disks of all VMs. For a VM that is left to another host, its records stand in.
    pub(crate) fn disks(&self) -> BTreeSet<PathBuf> {
        let examined = self.vms.values().flatten().flat_map(VmFiles::disks).map(|disk| disk.path.clone());
        let records = self.records.values().filter(|record| self.left_to_others.contains(&self.store.absolute(&record.job.source)));
        let recorded = records.flat_map(|record| &record.newest).flat_map(|newest| &newest.disks);
        examined.chain(recorded.map(|disk| self.store.absolute(&disk.path))).collect()
    }

    /// A guest with any disk that was not made for the test is a real one.
    fn test_copy_of(&self, source: &Path) -> Option<PathBuf> {
        let top = self.policies.test_copy_of(self.store, source)?.to_owned();
        let mut disks = self.inventory.catalog.descriptions().get(source).into_iter().flat_map(|guest| &guest.disks);
        disks.all(|disk| disk.layers.iter().any(|layer| test_copies::lists(&top, &self.store.root.join(&layer.path)))).then_some(top)
    }

    /// Whether the VM has failed over to the other site. Its replication then fails, so only in that case is its set read.
    pub(crate) fn is_standby(&self, directory: &Path) -> bool {
        let vm = self.store.relative(directory);
        let Scope::Covered(policy) = self.policies.scope(&vm) else { return false };
        let record = policy.job(&vm, JobKind::Replication).and_then(|job| self.records.get(&job));
        let is_sending = record.is_some_and(|record| record.error.is_none() && record.newest.is_some());
        let replica = policy.own_replica(&vm).filter(|_| !is_sending).map(|replica| self.store.absolute(&replica));
        let Some(replica) = replica else { return false };
        // An image that is written here is the data of a running VM, which must not go without copies unnoticed.
        let has_failed_over =
            |set: &Path| Report::read(set).is_ok_and(|set| set.role != Role::Primary && !set.concerns.has_writer_at_replica);
        if replica.exists() { has_failed_over(&replica) } else { self.former_sets(directory).iter().any(|set| has_failed_over(set)) }
    }

    /// The replica directories in which the disks of a VM were sent while their whole directory counted as one VM.
    fn former_sets(&self, source: &Path) -> Vec<PathBuf> {
        let set_of = |disk: &Path| {
            let directory = self.store.relative(disk.parent()?);
            let Scope::Covered(policy) = self.policies.scope(&directory) else { return None };
            let sent = self.store.record(&policy.job(&directory, JobKind::Replication)?).newest?;
            let replica = policy.own_replica(&directory).filter(|_| sent.disks.iter().any(|own| self.store.absolute(&own.path) == disk))?;
            Some(self.store.absolute(&replica))
        };
        self.vms.get(source).into_iter().flatten().flat_map(VmFiles::disks).filter_map(|disk| set_of(&disk.path)).collect()
    }

    /// Whether this job of a policy has lost its VM. A job whose source is an image was started by hand.
    pub(crate) fn is_removed(&self, job: &Job) -> bool {
        self.policies.owner_of(job).is_some() && self.has_lost_vm(job)
    }

    /// Whether nothing is left of what a job outside a policy has copied.
    pub(crate) fn has_lost_source(&self, record: &Record) -> bool {
        let is_gone = |path: &str| self.store.absolute(path).try_exists().is_ok_and(|exists| !exists);
        // The source is a directory, which may outlast its images, or only the first of several images.
        let are_disks_gone = match record.newest.as_ref().filter(|newest| !newest.disks.is_empty()) {
            Some(newest) => newest.disks.iter().all(|disk| is_gone(&disk.path)),
            None => is_gone(&record.job.source),
        };
        self.has_lost_vm(&record.job) && are_disks_gone
    }

    fn has_lost_vm(&self, job: &Job) -> bool {
        let source = self.store.absolute(&job.source);
        let is_unknown = || source.ancestors().any(|above| self.vms.get(above).is_some_and(Result::is_err));
        !self.has_vm(&source) && !is_unknown() && !source.is_file() && !self.is_regrouped(job)
    }

    /// Whether the disks of this job have all become part of other VMs.
    pub(crate) fn is_regrouped(&self, job: &Job) -> bool {
        let record = self.records.get(job).filter(|_| !self.has_vm(&self.store.absolute(&job.source)));
        record.is_some_and(|record| {
            regrouping::is_job_of_vm(&self.policies, record)
                && regrouping::successors(self.store, &self.policies, &self.inventory, record).is_some()
        })
    }
}
