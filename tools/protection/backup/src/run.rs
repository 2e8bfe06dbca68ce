//! Makes one backup of a VM.
//!
//! Invariant: a failed run leaves no file in the repository, and keeps the base of the next incremental backup.

use super::chain_length::ChainLength;
use super::exporting::{FileExport, Level, Outcome, require_room_for_full};
use super::long_term::{self, Counts};
use super::manifest::{DAY_MS, FORMAT, GuestFacts, Manifest, SavedFile, sequence_of, time_in_name};
use super::prune::{self, Fate, Periods, Pruned};
use super::repository::Repository;
use super::retention::Retention;
use super::set::{self, BackupSet, MANIFEST_SUFFIX};
use super::settings::QuotaLimits;
use super::snapshots;
use super::templates::Target;
use super::{history, pending_marks};
use anyhow::{Context, Error, Result, ensure};
use jiff::Timestamp;
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::held_locks;
use luna_client::local_time::now_ms;
use luna_client::replacement::sync_directory;
use luna_client::rights::Rights;
use luna_client::snapshots::attribute::volume_of;
use luna_client::snapshots::new_file::remove_left;
use luna_client::{daemon, paste, progress};
use luna_control::release::Upgrade;
use luna_export::{Compression, TargetFull};
use luna_guests::owners::{Kind, Sighting, identify_vm};
use luna_guests::recovery::BackupSnapshot;
use luna_inventory::jobs::{Coverage, Disk, Filling, Job, JobKind, JobStore, Record};
use luna_inventory::vm_files::{Role, VmFiles};
use luna_inventory::vms::{GuestNumber, Inventory};
use std::collections::BTreeSet;
use std::fs::{self, DirBuilder};
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// The retention of a new set.
pub const DEFAULT_KEEP_DAYS: u32 = 28;
/// Backups are daily.
pub const DEFAULT_INTERVAL_SECONDS: u64 = 86_400;
/// A full or differential backup follows after this many backups.
pub const DEFAULT_CYCLE_LENGTH: usize = 7;
/// An earlier release cannot restore what is compressed with zstd.
const FIRST_RELEASE_WITH_ZSTD: &str = "0.8.0";

/// With what kind of backup a cycle begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Renewal {
    /// With a differential one, as long as that saves space.
    Differential,
    /// With a full one, because the administrator has chosen its interval.
    Full,
}

/// The backup of one VM to one repository.
#[derive(Clone, Debug)]
pub struct Backup<'a> {
    /// That of the VM's volume.
    pub store: &'a JobStore,
    /// The VM's source or its images, as [`JobStore::holding`] returns them. The first one names the VM.
    pub paths: Vec<PathBuf>,
    /// Where it goes.
    pub repository: &'a Repository,
    /// Can only lengthen the retention of an existing set.
    pub keep_days: Option<u32>,
    /// Likewise.
    pub keep_periods: Counts,
    /// When a new cycle begins.
    pub chain: ChainLength,
    /// How it begins.
    pub renewal: Renewal,
    /// Whether new exports are compressed.
    pub compresses: bool,
    /// Named images are accepted even if an overlay has superseded them.
    pub ignores_overlays: bool,
}

/// A backup that is durable.
#[derive(Debug)]
pub struct Finished {
    /// What it holds.
    pub manifest: Manifest,
    /// The backups that have expired.
    pub pruned: Pruned,
    /// What went wrong without harming this backup.
    pub warnings: Vec<String>,
}

impl Finished {
    /// For the record of the job.
    pub fn coverage(&self) -> Coverage {
        let files = |role| {
            self.manifest.files.iter().filter(move |file| file.role == role).map(|file| Disk { path: file.path.clone(), id: file.id })
        };
        Coverage {
            time_ms: self.manifest.time_ms,
            disks: files(Role::Disk).collect(),
            dependencies: files(Role::Dependency).collect(),
            missing: self.manifest.missing.clone(),
            notes: self.warnings.clone(),
            ..Coverage::default()
        }
    }
}

fn is_share_full(error: &Error) -> bool {
    let is_full = |error: &io::Error| matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded);
    error.is::<TargetFull>() || error.downcast_ref().is_some_and(is_full)
}

/// Like [`Backup::yield_space`], for a job that is not running. It never touches the repository, which may hang.
pub fn yield_space_if_idle(store: &JobStore, job: &Job) -> Result<()> {
    if luna_client::quota::is_too_full_for_bases([&store.root, &store.absolute(&job.source)])
        && let Some(_lock) = store.try_lock(&job.key())?
    {
        snapshots::delete(&store.working_directory(job), |_| true)?;
    }
    Ok(())
}

impl Backup<'_> {
    /// The job that this backup belongs to.
    pub fn job(&self) -> Job {
        Job { source: self.store.relative(&self.paths[0]), kind: JobKind::Backup, target: self.repository.target() }
    }

    fn working_directory(&self) -> PathBuf {
        self.store.working_directory(&self.job())
    }

    fn set_directory(&self) -> Result<PathBuf> {
        self.repository.require_own(self.store)?;
        Ok(self.repository.set_directory(&volume_of(&self.store.root)?, &self.job().source))
    }

    fn read_set(&self, directory: &Path) -> Result<BackupSet> {
        pending_marks::read_set(directory, &self.working_directory())
    }

    /// Checks that the newest backup of the record is still whole, and notes in the record which others are lost or damaged.
    pub fn check(&self, record: &mut Record) -> Result<()> {
        let directory = self.set_directory()?;
        let exists = directory.try_exists()?;
        // `luna backup prune` stores a shorter retention only after it has deleted the backups.
        let lock = set::lock(&directory);
        let set = if exists { self.read_set(&directory)? } else { BackupSet::default() };
        if !exists || lock.is_ok() {
            history::compare(record, &set);
        }
        drop(lock);
        let time_ms = record.newest.as_ref().map(|newest| newest.time_ms);
        set.check(set.backups.last().filter(|newest| Some(newest.time_ms) == time_ms).context("the last backup has been deleted")?)
    }

    /// Deletes the base of the next backup if guests need its space. The caller has the lock of the job.
    pub fn yield_space(&self) -> Result<()> {
        let is_short = luna_client::quota::is_too_full_for_bases(self.paths.iter().chain([&self.store.root]));
        snapshots::delete(&self.working_directory(), |_| is_short)
    }

    /// Like [`Self::run`], but takes the lock of the job and records the result. `interval_seconds` changes when the next one is expected.
    /// A policy shares the record, so `filling` must tell which disks may be incomplete.
    pub fn run_recorded(&self, interval_seconds: Option<u64>, filling: impl FnOnce(&Record) -> Result<Filling>) -> Result<Finished> {
        let job = self.job();
        let _lock = self.store.lock_job(&job)?;
        let mut record = self.store.record(&job);
        record.interval_seconds = interval_seconds.or(record.interval_seconds).or(Some(DEFAULT_INTERVAL_SECONDS));
        let result = filling(&record).and_then(|filling| {
            self.run(&mut record, &filling).inspect(|finished| record.succeed(Coverage { filling, ..finished.coverage() }, now_ms()))
        });
        if let Err(error) = &result {
            record.fail(one_line(error), now_ms());
        } else {
            super::sources::complete_record(self.store, &self.paths, &mut record);
        }
        if let Err(error) = self.store.save(&record) {
            progress::warn(format!("{}; 'luna status' does not know of this run", one_line(&error)));
        }
        result.with_context(|| format!("cannot back up {}", escaped(&self.paths[0])))
    }

    /// Makes the backup, prunes the set, and updates the history in the record. The caller has the lock of the job.
    pub fn run(&self, record: &mut Record, filling: &Filling) -> Result<Finished> {
        let result = self.run_with_history(record, filling);
        if let Err(error) = self.yield_space() {
            progress::warn(one_line(&error));
        }
        result
    }

    fn run_with_history(&self, record: &mut Record, filling: &Filling) -> Result<Finished> {
        if !self.ignores_overlays && self.paths[0].is_file() && !Inventory::of(self.store)?.is_vm(&self.paths[0]) {
            luna_guests::require_newest_layers(&self.paths)?;
        }
        let directory = self.set_directory()?;
        let created = DirBuilder::new().recursive(true).mode(0o700).create(&directory);
        created.and_then(|()| sync_directory(&self.repository.path)).with_context(|| format!("cannot create {}", escaped(&directory)))?;
        let _lock = set::lock(&directory)?;
        let mut set = self.read_set(&directory)?;
        history::compare(record, &set);
        let result = self.run_in_set(&mut set, record, filling);
        // Even a failed run may have pruned, to make room.
        self.read_set(&directory).iter().for_each(|set| history::remember(record, set));
        result
    }

    fn run_in_set(&self, set: &mut BackupSet, record: &Record, filling: &Filling) -> Result<Finished> {
        let manifest = self.new_manifest(set)?;
        let name = manifest.name.clone();
        let working_directory = self.working_directory();
        delete_interrupted(set, &working_directory);
        remove_left([working_directory.as_path()].into_iter());
        snapshots::delete(&working_directory, |backup| set.backups.last().is_none_or(|newest| newest.name != backup))?;
        let saved = snapshots::take(&working_directory, &name, &self.paths).and_then(|vm| {
            let manifest = self.with_owner(set, record, &vm, manifest)?;
            if vm.definition.is_some() {
                let files = vm.files.iter().enumerate().map(|(index, file)| (file, snapshots::path_of(&working_directory, &name, index)));
                // Without this, a rollback merely does not offer them.
                let _ = BackupSnapshot::record(self.store, &self.paths[0], &name, files);
            }
            self.save_or_make_room(set, &vm, manifest)
        });
        let released = snapshots::delete(&working_directory, |backup| (backup == name) != saved.is_ok());
        let mut finished = saved?;
        finished.warnings.extend(released.err().as_ref().map(one_line));
        finished.warnings.extend(set.describe_orphans(finished.manifest.owner));
        finished.warnings.extend(mark_premature(set, &finished.manifest, record, filling).err().as_ref().map(one_line));
        let Manifest { keep_days, owner, .. } = finished.manifest;
        match self.read_set(&set.directory).and_then(|set| self.prune(&set, owner, keep_days, &mut finished.warnings)) {
            Ok(pruned) => {
                finished.pruned.deleted.extend(pruned.deleted);
                finished.pruned.freed_bytes += pruned.freed_bytes;
            }
            Err(error) => finished.warnings.push(one_line(&error)),
        }
        if let Some(days) = self.keep_days.filter(|days| *days < keep_days) {
            // The path of the VM would also select the VMs below it, and may lead to another volume on another host.
            let command = format!("luna backup prune {} --keep {days}", paste::path(&set.directory));
            finished.warnings.push(format!("the retention stays at {keep_days} days; to shorten it, run: {command}"));
        }
        Ok(finished)
    }

    /// Prunes the backups of one guest. `days` is less than the retention on a full share. That does not shorten the weekly, monthly and
    /// yearly retention.
    fn prune(&self, set: &BackupSet, owner: Option<GuestNumber>, days: u32, warnings: &mut Vec<String>) -> Result<Pruned> {
        let stored = set.long_term_counts()?;
        let counts = long_term::union(&stored, &self.keep_periods);
        for (period, count) in self.keep_periods.iter().filter(|(period, count)| stored.get(period) > Some(count)) {
            let command = format!("luna backup prune {} --keep-{} {count}", paste::path(&set.directory), period.name());
            warnings.push(format!("the {} retention stays at {}; to shorten it, run: {command}", period.name(), stored[period]));
        }
        let periods = Periods { counts: &counts, days: set.backups.last().map_or(days, |newest| newest.keep_days) };
        let retained = Fate::Retained(Retention { days, keeps_departed_disks: true });
        let pruned = prune::apply(set, periods, |guest| if guest == owner { retained } else { Fate::Untouched }, false)?;
        if counts != stored {
            warnings.extend(set.store_long_term_counts(&counts).err().as_ref().map(one_line));
        }
        Ok(pruned)
    }

    fn new_manifest(&self, set: &BackupSet) -> Result<Manifest> {
        let now = Timestamp::now();
        let sequence = set.names.iter().filter_map(|name| sequence_of(name)).max().unwrap_or(0).saturating_add(1);
        Ok(Manifest {
            format: FORMAT,
            name: format!("{sequence:05}-{}", time_in_name(now.as_millisecond())),
            time_ms: now.as_millisecond(),
            volume: volume_of(&self.store.root)?,
            source: self.job().source,
            keep_days: set.backups.last().map(|newest| newest.keep_days).max(self.keep_days).unwrap_or(DEFAULT_KEEP_DAYS),
            ..Manifest::default()
        })
    }

    /// Decides whose backup this is. The backups of earlier releases get their owners with it.
    fn with_owner(&self, set: &mut BackupSet, record: &Record, vm: &VmFiles, manifest: Manifest) -> Result<Manifest> {
        let first_copy = match record.newest {
            Some(_) => set.backups.iter().rev().find_map(|backup| backup.guest.as_ref()).map_or(0, |facts| facts.first_copy),
            None => sequence_of(&manifest.name).unwrap_or_default(),
        };
        let kind = if self.paths[0].is_file() { Kind::Images } else { Kind::Directory };
        let undefined = Sighting { kind, id: manifest.source.clone(), first_copy, ..Sighting::default() };
        let (number, sighting) = identify_vm(self.store, vm, undefined)?;
        let manifest =
            Manifest { guest: Some(GuestFacts::of(&sighting, vm.claim(), first_copy)), owner: Some(number), sighting, ..manifest };
        set.assign_owners(Some(&manifest));
        Ok(manifest)
    }

    /// On a full share, old backups keep expiring, and an incremental backup takes the place of a full one.
    fn save_or_make_room(&self, set: &mut BackupSet, vm: &VmFiles, manifest: Manifest) -> Result<Finished> {
        let full_days_file = format!("{}/full-days", self.job().key());
        let is_full = |result: &Result<Finished>| result.as_ref().is_err_and(is_share_full);
        let mut saved = self.save(set, vm, &manifest, self.chain);
        let mut pruned = Pruned::default();
        let mut warnings = Vec::new();
        if is_full(&saved) {
            // The attempt may have found damage.
            set.damaged = self.read_set(&set.directory)?.damaged;
            // Each day on which a backup would have been made counts, but a single reading of the clock adds at most one.
            let mut full_days: BTreeSet<i64> = self.store.read(&full_days_file)?.unwrap_or_default();
            full_days.insert(manifest.time_ms.div_euclid(DAY_MS));
            self.store.write(&full_days_file, &full_days)?;
            let days = manifest.keep_days.saturating_sub(full_days.len() as u32).max(manifest.keep_days.div_ceil(2));
            pruned = self.prune(set, manifest.owner, days, &mut Vec::new())?;
            if pruned.freed_bytes > 0 {
                saved = self.save(set, vm, &manifest, self.chain);
            }
        }
        if is_full(&saved) && self.chain.allows_increments() && self.chain.is_reached(set, manifest.time_ms) {
            saved = self.save(set, vm, &manifest, ChainLength::Exactly(usize::MAX));
            warnings.push(format!("{} has no room for a full backup, so the chain was continued", escaped(&self.repository.path)));
        }
        ensure!(
            !is_full(&saved),
            "{} is full; enlarge it, or if it holds several full backups of a VM, shorten the retention with \
             'luna backup prune {} --volume {} --keep DAYS'",
            escaped(&self.repository.path),
            paste::path(&self.repository.path),
            manifest.volume
        );
        let mut finished = saved?;
        // It exists only after the share was full.
        let _ = fs::remove_file(self.store.path(&full_days_file));
        finished.warnings.append(&mut warnings);
        Ok(Finished { pruned, ..finished })
    }

    fn save(&self, set: &BackupSet, vm: &VmFiles, empty: &Manifest, chain: ChainLength) -> Result<Finished> {
        let mut manifest = empty.clone();
        for defect in &vm.defects {
            manifest.missing.push(defect.to_string());
            manifest.affected.push(defect.affected.iter().map(|path| self.store.relative(path)).collect());
        }
        manifest.media = vm.media.iter().map(|(path, usage)| (self.store.relative(path), *usage)).collect();
        manifest.notes.clone_from(&vm.notes);
        manifest.names.clone_from(&vm.names);
        manifest.links = vm.links.iter().map(|(path, target)| (self.store.relative(path), target.to_string_lossy().into_owned())).collect();
        let paths = vm.files.iter().map(|file| &file.path).chain(vm.links.keys());
        for directory in
            paths.flat_map(|path| path.ancestors().skip(1).take_while(|above| *above != self.store.root)).collect::<BTreeSet<_>>()
        {
            manifest.directories.extend(Rights::of_entry(directory).ok().map(|rights| (self.store.relative(directory), rights)));
            manifest.quotas.extend(QuotaLimits::of(directory).map(|limits| (self.store.relative(directory), limits)));
        }
        let previous = set.backups.last().filter(|_| set.owner() == empty.owner);
        let level = match self.renewal {
            _ if !chain.allows_increments() => Level::Standalone,
            _ if previous.is_none() => Level::Full,
            _ if !chain.is_reached(set, empty.time_ms) => Level::Incremental,
            Renewal::Differential => Level::Differential,
            Renewal::Full => Level::Full,
        };
        if level == Level::Full {
            require_room_for_full(&set.directory, set.backups.last().into_iter().flat_map(|newest| &newest.files))?;
        }
        // A backup that replaces a damaged one should not depend on it for the sake of a definition.
        let is_after_damage = level != Level::Standalone && previous.is_some_and(|previous| set.is_marked_damaged(previous));
        let compression = self.compression()?;
        let working_directory = self.working_directory();
        let mut warnings = Vec::new();
        let exported = vm.files.iter().enumerate().try_for_each(|(index, file)| {
            let target = Target { set, backup: &empty.name, index, compression };
            let export =
                FileExport { store: self.store, working_directory: &working_directory, target, previous, file, time_ms: empty.time_ms };
            let Outcome { saved, warning } = export.run(if is_after_damage && file.role == Role::Other { Level::Full } else { level })?;
            manifest.files.push(saved);
            warnings.extend(warning);
            Ok(())
        });
        manifest.notes.extend(warnings.iter().cloned());
        if let Err(error) = exported.and_then(|()| set.write(&manifest)) {
            // The new holder of a lost lock may use the same names, if the share has no locks.
            held_locks::require_all()?;
            // What cannot be deleted now is pruned after the next backup.
            let _ = fs::remove_file(set.directory.join(format!("{}{MANIFEST_SUFFIX}", manifest.name)));
            for name in set::names_in(&set.directory).unwrap_or_default().iter().filter(|name| name.starts_with(&manifest.name)) {
                let _ = fs::remove_file(set.directory.join(name));
            }
            return Err(error);
        }
        Ok(Finished { manifest, pruned: Pruned::default(), warnings })
    }

    fn compression(&self) -> Result<Option<Compression>> {
        if !self.compresses {
            return Ok(None);
        }
        Ok(Some(match Upgrade::of(&*daemon::status(&self.store.root)?, FIRST_RELEASE_WITH_ZSTD) {
            Upgrade::Complete => Compression::Zstd,
            Upgrade::Incomplete | Upgrade::Unknown => Compression::Deflate,
        }))
    }
}

/// Marks the backups of the last day that `complete` repeats: because a disk has been filled since, or because its guest has got its definition.
fn mark_premature(set: &BackupSet, complete: &Manifest, record: &Record, filling: &Filling) -> Result<()> {
    let is_recent = |backup: &&Manifest| (0..DAY_MS).contains(&complete.time_ms.saturating_sub(backup.time_ms));
    let is_kept = |disk: &SavedFile| complete.disks().any(|own| own.id == disk.id);
    let has_advanced = |disk: &SavedFile| {
        let remains = is_kept(disk) || complete.disks().any(|own| own.path == disk.path);
        remains && record.newest.as_ref().is_some_and(|newest| newest.filling.has_disk_advanced(filling, &disk.path, disk.id.inode))
    };
    for backup in set.backups.iter().rev().take_while(is_recent).filter(|backup| !backup.is_premature) {
        let is_own = backup.owner == complete.owner;
        // While Proxmox VE restores a guest, its new disks look like the beginning of another one.
        let lacks_definition = complete.sighting.is_defined() && !backup.sighting.is_defined() && (is_own || backup.disks().all(is_kept));
        let was_being_filled = is_own && backup.disks().any(has_advanced);
        if lacks_definition || was_being_filled {
            let mut marked = Manifest { is_premature: true, owner: complete.owner, ..backup.clone() };
            marked.notes.push(format!("its disks may have been incomplete, so it was repeated as {}", complete.name));
            set.write(&marked)?;
        }
    }
    Ok(())
}

/// Deletes the exports of a run that was killed: it has left its snapshots, but no manifest.
fn delete_interrupted(set: &BackupSet, working_directory: &Path) {
    let is_interrupted = |backup: &str| {
        !set.names.contains(&format!("{backup}{MANIFEST_SUFFIX}")) && snapshots::path_of(working_directory, backup, 0).exists()
    };
    let newest = set.backups.last().and_then(|newest| sequence_of(&newest.name));
    let later = set.names.iter().filter(|name| sequence_of(name) > newest);
    for name in later.filter(|name| name.split('.').next().is_some_and(is_interrupted)) {
        // What stays is pruned after the next backup.
        let _ = fs::remove_file(set.directory.join(name));
    }
}
