//! Finds the jobs that are due, and has them run. The services of all hosts do that independently.
//!
//! Invariants:
//! - A job is left to the host that runs its VM, which alone can freeze the guest, until it fails there or is late. Until then, the
//!   other services do not even look at its images.
//! - The service keeps no file open between its scans, so it prevents no unmount while it is idle.
//! - Each mount has its own thread, so an unreachable LUN stops no other volume.

use super::definitions::{Saving, SavingPace};
use super::due;
use super::filling::REPORT_DELAY;
use super::pace::Pace;
use super::policy::{Policies, Scope};
use super::presence::{Presence, RENEWAL_MS, Unattended};
use super::queue::{Queue, Task};
use super::regrouping::forget_regrouped;
use super::survey::{RunningImages, Survey};
use super::upkeep::{self, Upkeep};
use super::worker::{Urgency, interval_seconds, must_yield_space};
use anyhow::{Context, Result, ensure};
use jiff::tz::TimeZone;
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::local_time::now_ms;
use luna_client::lun_check::require_lun_of;
use luna_client::progress::{self, Progress};
use luna_client::snapshots::new_file::remove_left;
use luna_client::{daemon, mounts};
use luna_inventory::jobs::{JobKind, JobStore, Record};
use luna_inventory::vm_files::VmFiles;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const MAX_SCAN_INTERVAL: Duration = Duration::from_secs(30);
const MOUNT_POLL_INTERVAL: Duration = Duration::from_secs(5);
const LATE_HOST_POLL_INTERVAL: Duration = Duration::from_secs(1);
const WORKER_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Runs the jobs in and below a directory on this host, and waits for them. Returns for how many VMs a job has failed.
pub fn run_once(store: &JobStore, directory: &Path, urgency: Urgency) -> Result<usize> {
    let start = Instant::now();
    let survey = Survey::of_policies(store, directory)?;
    ensure!(
        !survey.policies.policies.is_empty(),
        "{} has no policy; set one with --snapshots, --backup or --replicate",
        escaped(directory)
    );
    if survey.has_first_writer(directory) {
        // If its guest has just stopped, the copies of this run would count as outdated as soon as the daemon reports that.
        std::thread::sleep(REPORT_DELAY.saturating_sub(start.elapsed()));
    }
    Saving::of_policies(store, &survey.inventory.catalog).finish();
    Presence::announce_run(store, now_ms()).unwrap_or_else(|error| progress::warn(one_line(&error)));
    let survey = Survey::of_policies(store, directory)?;
    release_removed(&survey)?;
    let mut queue = Queue::new(urgency);
    let wanted = tasks(&survey, |_, record, is_due| is_due || urgency == Urgency::Now || record.job.kind == JobKind::Backup);
    keep_backing_files(&survey, &wanted);
    queue.refill(store, wanted, survey.policies.transfers);
    let total = queue.unfinished() as u64;
    let progress = Progress::begin("protecting", total);
    while queue.unfinished() > 0 {
        queue.advance()?;
        progress.set_position(total - queue.unfinished() as u64);
        std::thread::sleep(WORKER_POLL_INTERVAL);
    }
    release_regrouped(&survey);
    // Whoever waits for the copies of one VM does not want to wait for the verification of all others.
    let covers_policy = survey.policies.policies.iter().any(|policy| store.absolute(&policy.directory).starts_with(directory));
    upkeep::run_once(store, &survey.policies, directory, covers_policy && urgency == Urgency::IfDue)?;
    let has_guests = survey.vms.values().flatten().any(|vm| vm.definition.is_some());
    if has_guests && !Unattended::find(store, now_ms())?.hosts.is_empty() {
        // The verdict on this run must know of a guest that has just moved to such a host.
        std::thread::sleep(REPORT_DELAY.saturating_sub(start.elapsed()));
    }
    if queue.failures.is_empty() {
        return Ok(0);
    }
    // A refused recovery point is how this site learns of a failover.
    let survey = Survey::of_policies(store, directory)?;
    Ok(queue.failures.iter().filter(|vm| !survey.is_standby(vm)).count())
}

/// Serves the volume that is mounted on `only`, or all that are ever mounted on this host.
pub fn serve(only: Option<&Path>) -> Result<()> {
    let mut served = BTreeSet::new();
    loop {
        luna_guests::thaw_abandoned().iter().for_each(|error| progress::warn(one_line(error)));
        for mount in mounts::all_members()?.into_iter().filter(|mount| mount.is_whole() && !mount.is_read_only) {
            if only.is_none_or(|only| only == mount.dir) && served.insert(mount.dir.clone()) {
                let service = Service::new(JobStore { root: mount.dir });
                std::thread::Builder::new().spawn(|| service.run()).context("cannot start a thread")?;
            }
        }
        std::thread::sleep(MOUNT_POLL_INTERVAL);
    }
}

struct Service {
    store: JobStore,
    queue: Queue,
    pace: Pace,
    upkeep: Upkeep,
    announced_ms: i64,
    definitions: SavingPace,
}

impl Service {
    fn new(store: JobStore) -> Self {
        Self {
            store,
            queue: Queue::new(Urgency::Routine),
            pace: Pace::default(),
            upkeep: Upkeep::default(),
            announced_ms: 0,
            definitions: SavingPace::default(),
        }
    }

    fn run(mut self) {
        let mut last_error = None;
        loop {
            let scanned = self.scan();
            let end = Instant::now() + *scanned.as_ref().unwrap_or(&MAX_SCAN_INTERVAL);
            let mut error = scanned.err();
            if error.is_some() {
                self.queue.refill(&self.store, Vec::new(), 1);
            }
            while self.queue.unfinished() > 0 && Instant::now() < end {
                error = error.or(self.queue.advance().err());
                std::thread::sleep(WORKER_POLL_INTERVAL);
            }
            let error = error.as_ref().map(one_line);
            error.iter().filter(|_| error != last_error).for_each(progress::warn);
            last_error = error;
            std::thread::sleep(end.saturating_duration_since(Instant::now()));
        }
    }

    /// Returns the time until the next scan.
    fn scan(&mut self) -> Result<Duration> {
        let store = &self.store;
        let _lun =
            require_lun_of(&store.root, None)?.with_context(|| format!("{} is not mounted; waiting for it", escaped(&store.root)))?;
        let status = daemon::status(&store.root)?;
        // A scan would wait for such a host, and a job would have it evicted before its failover time is over.
        if status.members.iter().any(|member| member.late && member.beat_age_ms < Some(status.timing.failover)) {
            return Ok(LATE_HOST_POLL_INTERVAL);
        }
        if Policies::read(store)?.policies.is_empty() {
            return Ok(MOUNT_POLL_INTERVAL);
        }
        let own =
            status.members.iter().find(|member| Some(member.slot) == status.slot).context("this host is not a member of the cluster")?;
        let now_ms = now_ms();
        let running = running_images(store, own.slot, now_ms)?;
        let mut survey = Survey::without_vms_of_others(store, &store.root, running.clone())?;
        if now_ms.abs_diff(self.announced_ms) >= RENEWAL_MS {
            self.announced_ms = now_ms;
            remove_left([store.path("").as_path()].into_iter());
            // On a full volume, the jobs must still run, because they free space.
            let presence = Presence { slot: own.slot, host: own.name.clone(), time_ms: now_ms };
            release_removed(&survey)
                .and(yield_space(&survey))
                .and(presence.announce(store))
                .unwrap_or_else(|error| progress::warn(one_line(&error)));
        }
        if self.definitions.save_if_due(&survey) {
            survey = Survey::without_vms_of_others(store, &store.root, running.clone())?;
        }
        release_regrouped(&survey);
        self.pace.observe(survey.records.values(), Instant::now());
        let is_wanted = |files: &VmFiles, record: &Record, is_due: bool| {
            let writes_any = |images: &BTreeSet<u64>| files.disks().any(|disk| images.contains(&disk.id.inode));
            let is_own = writes_any(&running.here) || !writes_any(&running.elsewhere);
            is_due
                && !due::is_backing_off(record, now_ms)
                && !self.pace.is_too_soon(record, now_ms, Instant::now())
                && (is_own || due::needs_help(record, now_ms))
        };
        let wanted = tasks(&survey, is_wanted);
        keep_backing_files(&survey, &wanted);
        self.queue.refill(store, wanted, survey.policies.transfers);
        self.upkeep.advance(&survey, self.queue.has_backups())?;
        let intervals = survey.policies.policies.iter().filter_map(|policy| interval_seconds(policy, JobKind::Replication));
        Ok(intervals.map(|seconds| Duration::from_secs(seconds) / 4).fold(MAX_SCAN_INTERVAL, Duration::min))
    }
}

fn running_images(store: &JobStore, own_slot: u16, now_ms: i64) -> Result<RunningImages> {
    let serving: BTreeSet<u16> = Presence::all(store, now_ms)?.iter().map(|presence| presence.slot).collect();
    let mut running = RunningImages::default();
    for disk in daemon::disks(&store.root)?.disks.iter().filter(|disk| disk.writers > 0) {
        if disk.slot == own_slot {
            running.here.insert(disk.inode);
        } else if serving.contains(&disk.slot) {
            running.elsewhere.insert(disk.inode);
        }
    }
    Ok(running)
}

/// The jobs that `is_wanted` accepts, which also learns whether they are due. Those that have waited longest come first.
fn tasks(survey: &Survey<'_>, is_wanted: impl Fn(&VmFiles, &Record, bool) -> bool) -> Vec<Task> {
    let store = survey.store;
    let zone = TimeZone::system();
    let mut tasks = Vec::new();
    for (source, files) in survey.vms.iter().filter(|(source, _)| !survey.is_standby(source)) {
        let vm = store.relative(source);
        let (Scope::Covered(policy), Ok(files)) = (survey.policies.scope(&vm), files) else { continue };
        if files.is_all_excluded() || survey.test_copies.contains_key(source) {
            continue;
        }
        for job in JobKind::ALL.into_iter().filter_map(|kind| policy.job(&vm, kind)).filter(|_| store.absolute(&vm) == *source) {
            let kind = job.kind;
            let disks = store.disks(files, kind);
            let new = || register(store, Record { interval_seconds: interval_seconds(policy, kind), ..Record::new(job.clone(), now_ms()) });
            let record = survey.records.get(&job).cloned().unwrap_or_else(new);
            if is_wanted(
                files,
                &record,
                must_yield_space(store, &record)
                    || survey.is_outdated(&record, files)
                    || due::need(policy, &record, &disks, now_ms(), &zone).is_some(),
            ) {
                // Within a minute the order is random, so that the hosts do not all begin with the same job.
                let rank = (record.attempt_ms.map(|time_ms| time_ms / 60_000), fastrand::u32(..));
                tasks.push((rank, Task { kind, source: source.clone(), is_first_copy: record.newest.is_none() }));
            }
        }
    }
    tasks.sort_by_key(|(rank, _)| *rank);
    tasks.into_iter().map(|(_, task)| task).collect()
}

/// A worker sees only its own VM, so it could prune a snapshot on which a VM later in the queue builds.
fn keep_backing_files(survey: &Survey<'_>, tasks: &[Task]) {
    if tasks.iter().any(|task| task.kind == JobKind::Snapshot) {
        let sources: BTreeSet<PathBuf> = tasks.iter().map(|task| task.source.clone()).collect();
        luna_schedule::keep_backing_files_of(&survey.inventory, &Vec::from_iter(sources));
    }
}

/// Stores the record of a new job, so that the job becomes late even if it never gets its turn.
fn register(store: &JobStore, record: Record) -> Record {
    let save = || match store.try_lock(&record.job.key())? {
        Some(_lock) if store.record(&record.job).attempt_ms.is_none() => store.save(&record),
        _ => Ok(()),
    };
    save().unwrap_or_else(|error| progress::warn(one_line(&error)));
    record
}

fn release_regrouped(survey: &Survey<'_>) {
    if survey.records.keys().any(|job| survey.is_regrouped(job)) {
        forget_regrouped(survey.store).unwrap_or_else(|error| progress::warn(one_line(&error)));
    }
}

/// The base of a backup would keep all data of a VM that was destroyed, or whose disks are all excluded.
fn release_removed(survey: &Survey<'_>) -> Result<()> {
    let store = survey.store;
    let is_excluded = |source: &str| matches!(survey.vms.get(&store.absolute(source)), Some(Ok(vm)) if vm.is_all_excluded());
    for job in
        survey.records.keys().filter(|job| (survey.is_removed(job) || is_excluded(&job.source)) && store.working_directory(job).exists())
    {
        if let Some(_lock) = store.try_lock(&job.key())? {
            store.release_snapshots(job)?;
        }
    }
    Ok(())
}

/// The workers do this too, but they may wait for hours behind other backups, or for a share that hangs.
fn yield_space(survey: &Survey<'_>) -> Result<()> {
    let mut backups = survey.records.keys().filter(|job| job.kind == JobKind::Backup);
    backups.try_for_each(|job| luna_backup::run::yield_space_if_idle(survey.store, job))
}
