//! Runs one job of one VM, in a process of its own, so that a share or a link that hangs stops nothing else.
//!
//! Invariant: a worker decides under the lock of its job. Any number of hosts may therefore start one for the same job.

use super::definitions;
use super::due::{self, Need};
use super::excerpt::{Examination, Excerpt};
use super::filling::{self, REPORT_DELAY, Writers};
use super::policy::{Policies, Policy, ReplicationPolicy, Scope, schedule};
use super::report::OTHER_VOLUME;
use super::stall;
use anyhow::{Context, Error, Result, ensure};
use jiff::tz::TimeZone;
use luna_backup::chain_length::ChainLength;
use luna_backup::repository::{NotMounted, Repository};
use luna_backup::run::{Backup, DEFAULT_CYCLE_LENGTH, DEFAULT_INTERVAL_SECONDS, Renewal};
use luna_client::failure::one_line;
use luna_client::local_time::now_ms;
use luna_client::progress;
use luna_client::quota::is_too_full_for_bases;
use luna_client::snapshots::attribute::volume_of;
use luna_client::snapshots::quiesce;
use luna_inventory::defect::sentences;
use luna_inventory::jobs::{Coverage, Filling, JobKind, JobStore, Record, StoreLock};
use luna_inventory::vm_files::{Role, VmFiles};
use luna_inventory::vms::selection::shown_source;
use luna_inventory::vms::{Catalog, CatalogVersion, Inventory};
use luna_replication::send::{Event, SendOptions, Target};
use luna_schedule::{Outcome, Schedule};
use std::any::Any;
use std::cell::{Cell, RefCell};
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

/// The hidden command that calls [`run`].
pub const COMMAND: &str = "protect-job";
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The guest chooses this text, and it goes into the log and the record of the job.
const MAX_AGENT_ERROR_CHARS: usize = 500;
const LINK_TIMEOUT: Duration = Duration::from_mins(1);

/// Who wants the job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Urgency {
    /// The service: only if it is due, has not just failed, and is not running elsewhere.
    Routine,
    /// An administrator: if it is due, after any run that is in progress.
    IfDue,
    /// The same, even if it is not due.
    Now,
}

struct Worker<'a> {
    store: &'a JobStore,
    policy: &'a Policy,
    source: &'a Path,
    policies: &'a Policies,
    excerpt: &'a Excerpt,
}

/// Runs a job of the VM `source` if it is due, and records the result. Returns whether it has made a copy.
pub fn run(kind: JobKind, source: &Path, urgency: Urgency, excerpt: &Excerpt) -> Result<bool> {
    // The signal also removes temporary files. Without its service, nothing would limit this process.
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::TERM))?;
    let (store, source) = JobStore::holding(source)?;
    let policies = Policies::read(&store)?;
    let vm = store.relative(&source);
    let Scope::Covered(policy) = policies.scope(&vm) else { return Ok(false) };
    let Some(job) = policy.job(&vm, kind) else { return Ok(false) };
    ensure!(policy.volume == volume_of(&store.root)?, OTHER_VOLUME);
    let lock = if urgency == Urgency::Routine { store.try_lock(&job.key())? } else { Some(wait_for_any(&store, &[job.key()])?) };
    let mut record = store.record(&job);
    if lock.is_none() || urgency == Urgency::Routine && due::is_backing_off(&record, now_ms()) {
        return Ok(false);
    }
    if kind == JobKind::Backup {
        let store = store.clone();
        let mut record = record.clone();
        stall::watch(job.target.clone(), move |error| {
            record.fail(error, now_ms());
            store.save(&record).unwrap_or_else(|error| progress::warn(one_line(&error)));
        })?;
    }
    let before = record.clone();
    let result = Worker { store: &store, policy, source: &source, policies: &policies, excerpt }.run_if_due(&mut record, urgency);
    if let Err(error) = &result {
        record.fail(one_line(error), now_ms());
        // The other hosts need not wait before they try.
        record.attempt_ms.take_if(|_| error.is::<NotMounted>());
    }
    if Policies::read(&store)?.owner_of(&job).is_none() {
        store.forget(&job)?;
    } else if record != before {
        store.save(&record)?;
    }
    result.with_context(|| format!("the {} of {} has failed", kind.product(), shown_source(&vm)))
}

pub(crate) fn wait_for_any(store: &JobStore, locks: &[String]) -> Result<StoreLock> {
    loop {
        if let Some(lock) = locks.iter().find_map(|name| store.try_lock(name).transpose()) {
            return lock;
        }
        // Waiting for its turn is no stall.
        progress::note_step();
        std::thread::sleep(LOCK_POLL_INTERVAL);
    }
}

/// How often a policy expects a copy.
pub(crate) fn interval_seconds(policy: &Policy, kind: JobKind) -> Option<u64> {
    match kind {
        JobKind::Snapshot => Some(policy.snapshots.as_ref()?.parse::<luna_schedule::Policy>().ok()?.interval().as_secs()),
        JobKind::Backup => Some(DEFAULT_INTERVAL_SECONDS),
        JobKind::Replication => Some(policy.replication.as_ref()?.interval_seconds),
    }
}

/// Whether guests need the space of the last recovery point. A round then deletes that, and fails before it sends anything.
pub(crate) fn must_yield_space(store: &JobStore, record: &Record) -> bool {
    record.job.kind == JobKind::Replication && is_too_full_for_bases([&store.root, &store.absolute(&record.job.source)])
}

/// A first copy can take days, so first copies leave one transfer to the VMs that already have one.
pub(crate) fn max_transfers(transfers: u8, is_first_copy: bool) -> u8 {
    transfers.saturating_sub(is_first_copy.into()).max(1)
}

/// How a policy replicates one of its VMs.
pub(crate) fn send_options(store: &JobStore, policy: &Policy, source: &Path) -> Result<SendOptions> {
    let replication = policy.replication.as_ref().context("the policy has no replication")?;
    let vm = store.relative(source);
    Ok(SendOptions {
        images: vec![source.to_owned()],
        targets: replication.targets.iter().map(|parent| Target::parse(&policy.replica_below(parent, &vm))).collect::<Result<_>>()?,
        directory: policy.own_replica(&vm).map(|replica| store.absolute(&replica)),
        via: replication.via.clone(),
        timeout: LINK_TIMEOUT,
        ..SendOptions::default()
    })
}

/// The sets that the policies of a volume have delivered to another site.
pub fn replicated_sets(store: &JobStore) -> Result<Vec<SendOptions>> {
    let policies = Policies::read(store)?;
    let delivered = store.records()?.into_iter().filter(|record| record.job.kind == JobKind::Replication && record.newest.is_some());
    Ok(delivered
        .filter_map(|Record { job, .. }| send_options(store, policies.owner_of(&job)?, &store.absolute(&job.source)).ok())
        .collect())
}

impl Worker<'_> {
    fn examine(&self, kind: JobKind) -> Result<Examination> {
        Examination::new(self.store, self.source, kind, self.excerpt)
    }

    /// A disk may have been attached since the service has saved the definition. Returns what could not be saved.
    fn save_definition(&self, record: &Record, vm: &mut Examination) -> Result<Vec<Error>> {
        let kind = record.job.kind;
        let has_same_disks = record.newest.as_ref().is_none_or(|newest| newest.disks == self.store.disks(&vm.files, kind));
        if kind == JobKind::Snapshot && has_same_disks {
            let description = vm.inventory.catalog.descriptions().get(self.source);
            let errors = description.map_or_default(|description| definitions::save_if_changed(self.store, description));
            if CatalogVersion::of(self.store) != vm.version || vm.finished.elapsed() >= REPORT_DELAY {
                *vm = self.examine(kind)?;
            }
            return Ok(errors);
        }
        let errors = definitions::save_one(self.store, self.source)?;
        *vm = self.examine(kind)?;
        Ok(errors)
    }

    /// The files may change while this waits for the report of a writer.
    fn find_filling(&self, record: &Record, vm: &mut Examination) -> Result<Filling> {
        let kind = record.job.kind;
        filling::of_disks(self.store, record, &self.store.disks(&vm.files, kind), || {
            if vm.finished.elapsed() >= REPORT_DELAY {
                *vm = self.examine(kind)?;
            }
            Ok(self.store.disks(&vm.files, kind))
        })
    }

    fn run_if_due(&self, record: &mut Record, urgency: Urgency) -> Result<bool> {
        let kind = record.job.kind;
        record.interval_seconds = interval_seconds(self.policy, kind);
        let mut vm = self.examine(kind)?;
        let need = due::need(self.policy, record, &self.store.disks(&vm.files, kind), now_ms(), &TimeZone::system());
        let must_yield = must_yield_space(self.store, record);
        let is_outdated = Writers::for_records(self.store, [&*record])?.have_finished(self.store, record)
            || self.store.has_lost_dependency(record)
            || due::is_redefined(record, &vm.files);
        if urgency != Urgency::Now && !must_yield && !is_outdated && need != Some(Need::Run) {
            if kind != JobKind::Backup || need.is_none() && urgency == Urgency::Routine {
                return Ok(false);
            }
            let Err(error) = self.with_backup(|backup| backup.yield_space().and_then(|()| backup.check(record))) else {
                record.attempt_ms = Some(now_ms());
                record.error = None;
                if let Some(newest) = record.newest.as_mut().filter(|newest| newest.missing.is_empty()) {
                    newest.missing = sentences(&luna_guests::undescribed_disks(&vm.files));
                }
                return Ok(false);
            };
            // The VM is not protected until the new backup is complete.
            record.fail(one_line(&error), now_ms());
            self.store.save(record)?;
        }
        let slots: Vec<_> = (0..max_transfers(self.policies.transfers, record.newest.is_none()))
            .rev()
            .map(|slot| format!("{}-slot-{slot}", kind.name()))
            .collect();
        let _slot = (kind != JobKind::Snapshot && !must_yield).then(|| wait_for_any(self.store, &slots)).transpose()?;
        let unsaved = self.save_definition(record, &mut vm)?;
        let filling = self.find_filling(record, &mut vm)?;
        let is_forced = urgency == Urgency::Now || record.has_advanced(&filling);
        let mut coverage = self.copy_frozen(record, vm, &filling, is_forced)?;
        coverage.filling = filling;
        coverage.notes.extend(unsaved.iter().map(one_line));
        let is_new = |note: &&String| record.newest.as_ref().is_none_or(|newest| !newest.notes.contains(note));
        coverage.notes.iter().filter(is_new).for_each(progress::warn);
        record.succeed(coverage, now_ms());
        if !record.departed.is_empty() {
            let files = self.examine(kind)?.files;
            record.departed.retain(|disk| self.store.is_lost(disk, &files));
        }
        Ok(true)
    }

    /// A guest that cannot be frozen still gets its crash-consistent copy.
    fn copy_frozen(&self, record: &mut Record, vm: Examination, filling: &Filling, is_forced: bool) -> Result<Coverage> {
        let freezes = self.policy.freeze || self.policy.freeze_backups && record.job.kind == JobKind::Backup;
        if !freezes {
            return self.copy(record, vm, filling, is_forced);
        }
        let notes = Rc::new(RefCell::new(Vec::new()));
        let source = self.source.to_owned();
        let shared_notes = Rc::clone(&notes);
        let freeze = move || Box::new(Freeze::begin(&source, Rc::clone(&shared_notes))) as Box<dyn Any>;
        let mut coverage = quiesce::with_freeze(Rc::new(freeze), || self.copy(record, vm, filling, is_forced))?;
        coverage.notes.append(&mut notes.borrow_mut());
        Ok(coverage)
    }

    /// `is_forced`: take snapshots even if the current period has some.
    fn copy(&self, record: &mut Record, vm: Examination, filling: &Filling, is_forced: bool) -> Result<Coverage> {
        // A disk that has appeared since is not claimed, and makes the job due again.
        let Examination { inventory, files, .. } = vm;
        let backing_files = files.files.iter().filter(|file| file.role == Role::Dependency);
        let expiring: Vec<_> = backing_files.filter_map(|file| luna_schedule::keep_backing_file(&file.path).err()).collect();
        let mut coverage = Coverage {
            disks: self.store.disks(&files, record.job.kind),
            dependencies: self.store.dependencies(&files),
            missing: sentences(&files.defects),
            ..Coverage::default()
        };
        coverage.missing.extend(sentences(&luna_guests::undescribed_disks(&files)));
        match (record.job.kind, &self.policy.snapshots, &self.policy.replication) {
            (JobKind::Snapshot, Some(keep), _) => {
                self.take_snapshots(record, &files, &inventory, &Schedule { is_forced, ..schedule(keep.parse()?) }, &mut coverage)?;
                coverage.missing.extend(self.dependencies_without_snapshots(&files, &inventory.catalog));
            }
            (JobKind::Replication, _, Some(replication)) => self.replicate(replication, &mut coverage)?,
            _ => coverage = self.with_backup(|backup| backup.run(record, filling))?.coverage(),
        }
        coverage.missing.extend(expiring.iter().map(one_line));
        coverage.claim = files.claim().cloned();
        coverage.is_vacated = files.is_vacated;
        coverage.notes.extend(files.notes);
        coverage.outline = files.outline;
        Ok(coverage)
    }

    fn dependencies_without_snapshots(&self, vm: &VmFiles, catalog: &Catalog) -> Vec<String> {
        let has_snapshots = |path: &Path| {
            self.policies.job_kinds(&self.store.relative(catalog.owner_of(path).unwrap_or(path))).contains(&JobKind::Snapshot)
        };
        let uncovered = vm.files.iter().filter(|file| file.role == Role::Dependency && !has_snapshots(&file.path));
        uncovered.map(|file| format!("it needs {}, of which no policy takes snapshots", self.store.relative(&file.path))).collect()
    }

    fn take_snapshots(
        &self,
        record: &Record,
        vm: &VmFiles,
        inventory: &Inventory,
        schedule: &Schedule<'_>,
        coverage: &mut Coverage,
    ) -> Result<()> {
        if vm.disks().next().is_none() && !coverage.dependencies.is_empty() {
            // Its disks are snapshots themselves, or get theirs with the VM that shares them.
            coverage.time_ms = now_ms();
            return Ok(());
        }
        let mut report = schedule.run_vm(vm, inventory);
        // A run that has left no record may have caught a new disk half filled. A job that keeps failing must not pile up snapshots, though.
        let was_not_due = report.errors.is_empty() && report.with(Outcome::Created).next().is_none();
        if was_not_due && due::uncovered(record, &coverage.disks).next().is_some() {
            report = Schedule { is_forced: true, ..*schedule }.run_vm(vm, inventory);
        }
        if let Some(first) = report.with(Outcome::Orphaned).next().map(|path| self.store.relative(path)) {
            let count = report.with(Outcome::Orphaned).count();
            coverage.notes.push(format!("the snapshots of former disks ({count}), such as {first}, stay until you delete them with rm"));
        }
        let created: Vec<_> = report.with(Outcome::Created).map(Path::to_owned).collect();
        if created.len() == vm.disks().count() {
            coverage
                .notes
                .extend(definitions::record_snapshots(self.store, &inventory.catalog, self.source, &created).err().as_ref().map(one_line));
        }
        report.errors.into_iter().try_for_each(Err)?;
        coverage.time_ms = report.newest.context("it has no disk image")?.as_millisecond();
        Ok(())
    }

    fn with_backup<T>(&self, work: impl FnOnce(&Backup<'_>) -> Result<T>) -> Result<T> {
        let policy = self.policy.backup.as_ref().context("the policy has no backups")?;
        work(&Backup {
            store: self.store,
            paths: vec![self.source.to_owned()],
            repository: &Repository::at(policy.repository.as_ref())?,
            keep_days: policy.keep_days,
            keep_periods: policy.keep_periods.clone(),
            chain: ChainLength::Staggered(policy.chain_days.map_or(DEFAULT_CYCLE_LENGTH, usize::from)),
            renewal: if policy.chain_days.is_some() { Renewal::Full } else { Renewal::Differential },
            compresses: !policy.no_compress,
            ignores_overlays: false,
        })
    }

    fn replicate(&self, replication: &ReplicationPolicy, coverage: &mut Coverage) -> Result<()> {
        let vm = self.store.relative(self.source);
        let own_replica = self.store.absolute(&self.policy.replica_below(&replication.directory, &vm));
        let interval = Some(Duration::from_secs(replication.interval_seconds));
        let options = SendOptions { interval, ..send_options(self.store, self.policy, self.source)? };
        let time_ms = Cell::new(0);
        luna_replication::send::send_for_policy(&options, &|event| match event {
            Event::Delivered(delivered) => time_ms.set(delivered.point.time_ms),
            Event::Failed(error) => progress::warn(format!("{}: {}", shown_source(&vm), one_line(error))),
        })?;
        coverage.time_ms = time_ms.get();
        let set = luna_replication::report::Report::read(&own_replica)?;
        coverage.replica_defects = set.defects();
        coverage.missing.extend(set.concerns.has_writer_at_replica.then(|| "it is also running at the replica site".to_owned()));
        Ok(())
    }
}

/// Thaws the guests when it is dropped, and notes what has gone wrong.
struct Freeze {
    frozen: Option<luna_guests::Frozen>,
    notes: Rc<RefCell<Vec<String>>>,
}

impl Freeze {
    fn begin(source: &Path, notes: Rc<RefCell<Vec<String>>>) -> Self {
        let mut freeze = Self { frozen: None, notes };
        freeze.frozen = luna_guests::freeze(source).inspect_err(|error| freeze.note("the copy is only crash-consistent", error)).ok();
        freeze
    }

    fn note(&self, consequence: &str, error: &anyhow::Error) {
        let note = format!("{consequence}: {:.MAX_AGENT_ERROR_CHARS$}", one_line(error));
        progress::warn(&note);
        self.notes.borrow_mut().push(note);
    }
}

impl Drop for Freeze {
    fn drop(&mut self) {
        if let Some(Err(error)) = self.frozen.take().map(luna_guests::Frozen::thaw) {
            self.note("check the guest", &error);
        }
    }
}
