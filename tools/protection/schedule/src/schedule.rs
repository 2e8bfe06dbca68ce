//! One run of a snapshot schedule: takes the snapshots that are due, and deletes those that have expired.
//!
//! Invariants:
//! - The marked snapshots are the only state, and each is marked before it gets its name. After a crash, the next run completes the work.
//! - Only durable snapshots count toward the retention. If no new one can be taken, as on a full volume, the run deletes only what exceeds
//!   `--keep` without it.
//! - The snapshots record their retention, and a run keeps at least that unless it is told to shorten it.
//! - A failure affects only its own group of images. The run continues with the others.

use super::backing::{keep_backing_file, need_for};
use super::findings::Findings;
use super::groups::{Group, Inventory, batches, is_gone, subdirectories};
use super::location;
use super::lock::DirectoryLock;
use super::mark::{self, Terms, snapshot_name};
use super::record;
use super::report::{Outcome, Recorder, Report};
use super::retention::{Policy, Stamp};
use anyhow::{Context, Result, anyhow, ensure};
use jiff::{SignedDuration, Timestamp};
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::file_flags::require_unprotected;
use luna_client::held_locks;
use luna_client::images::lost_writes;
use luna_client::lun_check::{Patience, require_lun};
use luna_client::mounts;
use luna_client::progress;
use luna_client::snapshots::attribute::is_snapshot;
use luna_client::snapshots::create::{self, Location, MAX_IMAGES};
use luna_client::snapshots::new_file::{make_durable, remove_left};
use luna_client::snapshots::source::Source;
use luna_client::snapshots::{hidden, names};
use luna_inventory::vm_files::{FileId, VmFiles};
use luna_inventory::vms;
use luna_inventory::vms::overlays::{Dependents, Need};
use luna_lun::Reminder;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    ffi::OsStr,
    fs::File,
    path::{Path, PathBuf},
};

/// A snapshot that is dated further ahead than this shows that a clock is wrong.
const MAX_CLOCK_SKEW: SignedDuration = SignedDuration::from_hours(1);

/// The settings of a schedule.
#[derive(Clone, Copy, Debug)]
pub struct Schedule<'a> {
    /// Its snapshots are named `IMAGE@NAME.TIME`, so this must contain neither `/` nor `@`.
    pub name: &'a OsStr,
    /// When a snapshot is due, and which ones stay.
    pub policy: Policy,
    /// Only report what would be created and deleted.
    pub is_dry_run: bool,
    /// Apply the policy even where the snapshots have recorded a longer one.
    pub shortens: bool,
    /// Take snapshots even if none are due.
    pub is_forced: bool,
    /// Accept named images that an overlay has superseded.
    pub ignores_overlays: bool,
    /// Whether to wait for an unreachable LUN.
    pub patience: Patience,
}

impl Schedule<'_> {
    /// Runs the schedule once for these images and directory trees. `on_outcome` is called as soon as a snapshot has been handled.
    /// For root, it also records the result for each tree, and for the images together.
    pub fn run(&self, paths: &[PathBuf], on_outcome: &mut dyn FnMut(Outcome, &Path)) -> Report {
        let mut recorder = Recorder { report: Report::default(), on_outcome };
        let mut checked_mounts = BTreeMap::new();
        let mut images = BTreeSet::new();
        let mut roots = BTreeSet::new();
        for path in paths {
            match resolve(path, self.patience, &mut checked_mounts) {
                Ok(real) if real.is_dir() => drop(roots.insert(real)),
                Ok(real) => drop(images.insert(real)),
                Err(error) => recorder.fail(error),
            }
        }
        let dependents = Dependents::default();
        let mut jobs = Vec::new();
        if let Some(first) = images.first().cloned() {
            let mut findings = Findings::default();
            let count = images.len();
            if count > MAX_IMAGES {
                recorder
                    .fail(anyhow!("cannot snapshot {count} images atomically: the limit is {MAX_IMAGES}; specify their directory instead"));
            } else if !self.ignores_overlays
                && let Err(error) = luna_guests::require_newest_layers(&Vec::from_iter(images.clone()))
            {
                recorder.fail(error);
            } else if let Err(error) = self.run_group(&Group::Images(images), &dependents, &mut findings, &mut recorder) {
                recorder.fail(error);
            }
            // A path that was not found may be one of these images.
            findings.error = recorder.error_after(0);
            jobs.push((first, findings));
        }
        for root in roots.iter().filter(|root| !root.ancestors().skip(1).any(|above| roots.contains(above) && is_reached(above, root))) {
            let mut findings = Findings::default();
            let errors_before = recorder.report.errors.len();
            self.run_tree(root, &dependents, &mut findings, &mut recorder);
            findings.error = recorder.error_after(errors_before);
            jobs.push((root.clone(), findings));
        }
        let report = conclude(recorder.report, jobs.iter_mut().map(|(_, findings)| findings).collect());
        for (source, findings) in jobs.iter().filter(|_| !self.is_dry_run && rustix::process::geteuid().is_root()) {
            if let Err(error) = record::save(source, self.name, self.policy.interval(), findings) {
                progress::warn(format!("cannot record this run for 'luna status': {}", one_line(&error)));
            }
        }
        report
    }

    /// Runs the schedule once for the disks of a VM, on the calling thread. It records no job, and the caller keeps the backing files.
    pub fn run_vm(&self, vm: &VmFiles, volume: &vms::Inventory) -> Report {
        let mut recorder = Recorder { report: Report::default(), on_outcome: &mut |_, _| {} };
        let mut findings = Findings::default();
        let run = |location| {
            let images = BTreeSet::from_iter(vm.disks().map(|disk| disk.path.clone()));
            let named_beside = images.iter().flat_map(|image| volume.named_beside(image)).collect();
            // While a disk is broken, the snapshot of any layer may be needed for its repair.
            let committed = if vm.defects.is_empty() { vm.committed.clone() } else { BTreeSet::new() };
            let group = Group::Vm { images, directories: vm.directories.clone(), committed, location, named_beside };
            self.run_group(&group, &Dependents::default(), &mut findings, &mut recorder)
        };
        if let Err(error) = location::for_vm(volume.catalog.root(), vm).and_then(run) {
            recorder.fail(error);
        }
        conclude(recorder.report, vec![&mut findings])
    }

    /// Runs the schedule for a directory and for each one below it.
    fn run_tree(&self, root: &Path, dependents: &Dependents, findings: &mut Findings, recorder: &mut Recorder<'_>) {
        let mut is_complete = true;
        let mut pending = vec![root.to_owned()];
        while let Some(dir) = pending.pop() {
            let result = subdirectories(&dir).and_then(|below| {
                pending.extend(below.into_iter().rev());
                self.run_group(&Group::Directory(dir.clone()), dependents, findings, recorder)
            });
            // A VM may be destroyed during the run.
            if let Some(error) = result.err().filter(|_| !is_gone(&dir)) {
                recorder.fail(error);
                is_complete = false;
            }
        }
        if is_complete && findings.images.is_empty() {
            recorder.fail(anyhow!("{} contains no disk images; check the path", escaped(root)));
        }
    }

    fn run_group(&self, group: &Group, dependents: &Dependents, findings: &mut Findings, recorder: &mut Recorder<'_>) -> Result<()> {
        let mut inventory = group.inventory(self.name)?;
        let mut locks = Vec::new();
        let mut can_create = true;
        // Most hosts find that another one has done the work, and write nothing.
        if !self.is_dry_run && self.has_work(&inventory) {
            remove_left(group.target_directories().iter().map(PathBuf::as_path));
            match group.directories().into_iter().map(DirectoryLock::take).collect() {
                Ok(taken) => locks = taken,
                // A lower --keep must be able to free space. No other run is at work in a directory that has no lock file.
                Err(error) if matches!(error.downcast_ref(), Some(&Errno::NOSPC | &Errno::DQUOT)) => {
                    recorder
                        .fail(error.context("cannot take snapshots until you free space, for example with a lower --keep and --shorten"));
                    can_create = false;
                }
                Err(error) => return Err(error),
            }
            inventory = group.inventory(self.name)?;
        }
        inventory.errors.drain(..).for_each(|error| recorder.fail(error));
        let retention = self.retention(&inventory);
        self.explain_retention(group, retention);
        // Without the locks, the period may have ended since the check above. The next run takes that snapshot.
        let is_creating = can_create && (self.is_dry_run || !locks.is_empty());
        held_locks::require_all()?;
        let new = if is_creating { self.create_due(&mut inventory, group.location(), retention, recorder) } else { None };
        findings.add(group, &inventory, self.is_dry_run);
        self.prune(&inventory, dependents, retention, new, recorder)?;
        if !self.is_dry_run {
            self.store_retention(&inventory, retention);
            for overlay in group.committed().filter(|overlay| is_gone(overlay)) {
                self.prune_committed(overlay, &inventory, dependents, recorder)?;
                hidden::remove_empty_directories(overlay);
            }
        }
        self.report_orphans(&inventory, recorder)
    }

    /// The policy by which a group is pruned. `None` if an earlier release has evidently kept more, but has not recorded how much.
    fn retention(&self, inventory: &Inventory) -> Option<Policy> {
        match inventory.stored_policy() {
            _ if self.shortens => Some(self.policy),
            Some(stored) => Some(stored.union(self.policy)),
            None => {
                let kept = self.policy.kept(inventory.histories.values());
                let excess = |(image, history): (&PathBuf, &BTreeSet<Stamp>)| {
                    history.difference(&kept).filter(|stamp| self.changeable_snapshot(image, stamp).is_some()).count()
                };
                inventory.histories.iter().map(excess).all(|count| count <= self.policy.max_displaced()).then_some(self.policy)
            }
        }
    }

    fn explain_retention(&self, group: &Group, retention: Option<Policy>) {
        if let Some(dir) = group.directories().first().filter(|_| retention != Some(self.policy)) {
            progress::warn(format!(
                "the schedule '{}' had a longer retention in {}, and keeps {}; add --shorten to keep only {}, or choose another --name",
                escaped(self.name),
                escaped(dir),
                retention.map_or("all snapshots".to_owned(), |policy| policy.to_string()),
                self.policy
            ));
        }
    }

    /// The path of a snapshot, unless it is held.
    fn changeable_snapshot(&self, image: &Path, stamp: &Stamp) -> Option<PathBuf> {
        self.snapshot_path(image, stamp.time).ok().filter(|snapshot| require_unprotected(snapshot).is_ok())
    }

    /// Records a changed retention on the last snapshots, so that it applies even if no new ones were due.
    fn store_retention(&self, inventory: &Inventory, retention: Option<Policy>) {
        for image in inventory.histories.keys() {
            let Some((stamp, terms)) = inventory.terms_of(image).next_back().filter(|(_, terms)| terms.policy != retention) else {
                continue;
            };
            let Some(snapshot) = self.changeable_snapshot(image, stamp) else { continue };
            let stored = open_snapshot(&snapshot).and_then(|file| Terms { policy: retention, ..*terms }.write(&file));
            if let Some(error) = stored.err().filter(|_| !is_gone(&snapshot)) {
                progress::warn(format!("cannot record the retention on {}: {error}", escaped(&snapshot)));
            }
        }
    }

    fn is_due(&self, inventory: &Inventory, image: &Path, now: Timestamp) -> bool {
        self.is_forced
            || inventory.is_replaced(image)
            || inventory.histories.get(image).is_some_and(|history| self.policy.is_due(history, now))
    }

    fn has_work(&self, inventory: &Inventory) -> bool {
        let now = Timestamp::now();
        let kept = kept(inventory, self.retention(inventory));
        let has_expired = |image, history: &BTreeSet<Stamp>| !(history - &kept).is_subset(&inventory.last_of_predecessors(image));
        inventory.histories.iter().any(|(image, history)| self.is_due(inventory, image, now) || has_expired(image, history))
    }

    fn snapshot_path(&self, image: &Path, time: Timestamp) -> Result<PathBuf> {
        Ok(names::locate(&Location::Beside.path_of(image, &snapshot_name(self.name, time))?))
    }

    /// Snapshots each batch in which an image is due, and adds the snapshots to the inventory. Returns their stamp.
    fn create_due(
        &self,
        inventory: &mut Inventory,
        location: Location<'_>,
        retention: Option<Policy>,
        recorder: &mut Recorder<'_>,
    ) -> Option<Stamp> {
        let now = Timestamp::from_second(Timestamp::now().as_second()).ok()?;
        let mut images = Vec::new();
        for image in inventory.histories.keys() {
            // A name that is too long or a damaged image must not cost the other images their snapshots.
            match self.snapshot_path(image, now).and_then(|_| lost_writes::require_none(image)) {
                Ok(()) => images.push(image.clone()),
                Err(error) => recorder.fail(error),
            }
        }
        let is_due = |image: &PathBuf| self.is_due(inventory, image, now);
        let due: Vec<&[PathBuf]> = batches(&images).into_iter().filter(|batch| batch.iter().any(is_due)).collect();
        // A new disk makes its group due again, possibly within the same second.
        let is_taken = |time: &Timestamp| {
            due.iter().copied().flatten().any(|image| self.snapshot_path(image, *time).is_ok_and(|path| path.symlink_metadata().is_ok()))
        };
        let time = (now.as_second()..).map_while(|second| Timestamp::from_second(second).ok()).find(|time| !is_taken(time))?;
        let last_sequence = inventory.histories.values().flatten().map(|stamp| stamp.sequence).max().unwrap_or(0);
        let stamp = Stamp { sequence: last_sequence.saturating_add(1), time };
        for batch in due {
            let is_extra = self.is_forced && batch.iter().any(|image| !self.policy.is_due(&inventory.histories[image], now));
            let terms: Vec<_> =
                batch.iter().map(|image| Terms { policy: retention, image: inventory.ids.get(image).copied(), is_extra }).collect();
            match self.create_batch(batch, location, &terms, stamp) {
                Ok(snapshots) => {
                    snapshots.iter().for_each(|snapshot| recorder.add(Outcome::Created, snapshot));
                    for (image, terms) in batch.iter().zip(terms) {
                        inventory.terms.entry(image.clone()).or_default().insert(stamp, terms);
                        inventory.histories.entry(image.clone()).or_default().insert(stamp);
                    }
                }
                Err(error) => recorder.fail(error),
            }
        }
        Some(stamp)
    }

    fn create_batch(&self, images: &[PathBuf], mut location: Location<'_>, terms: &[Terms], stamp: Stamp) -> Result<Vec<PathBuf>> {
        if self.is_dry_run {
            return images.iter().map(|image| self.snapshot_path(image, stamp.time)).collect();
        }
        let sources = images.iter().map(|image| Source::open(image)).collect::<Result<_>>()?;
        for (image, terms) in images.iter().zip(terms) {
            // The snapshot would pass for the last one of the previous file, whose real last one would then expire.
            ensure!(terms.image == Some(FileId::of(image)?), "{} has just been replaced; run the command again", escaped(image));
        }
        if location == Location::Hidden
            && let Err(error) = images.iter().try_for_each(|image| create::create_hidden_directory(image))
        {
            progress::warn(format!("{}; the snapshots go beside their images", one_line(&error)));
            location = Location::Beside;
        }
        let remaining = RefCell::new(terms.iter());
        create::snapshots(sources, &snapshot_name(self.name, stamp.time), location, |file| {
            mark::write(file, self.name, stamp)?;
            remaining.borrow_mut().next().map_or(Ok(()), |terms| terms.write(file))
        })
    }

    /// `new`: the stamp of the snapshots that this run has created.
    fn prune(
        &self,
        inventory: &Inventory,
        dependents: &Dependents,
        retention: Option<Policy>,
        new: Option<Stamp>,
        recorder: &mut Recorder<'_>,
    ) -> Result<()> {
        let kept = kept(inventory, retention);
        let mut is_synced = self.is_dry_run;
        for (image, history) in &inventory.histories {
            let last_of_predecessors = inventory.last_of_predecessors(image);
            for stamp in history.iter().filter(|stamp| Some(**stamp) != new) {
                let snapshot = self.snapshot_path(image, stamp.time)?;
                if kept.contains(stamp) {
                    recorder.add(Outcome::Kept, &snapshot);
                    continue;
                }
                if last_of_predecessors.contains(stamp) {
                    let shown = escaped(&snapshot);
                    progress::notice(format!("{shown} is the last snapshot of a replaced image; it stays until you delete it with rm"));
                    recorder.add(Outcome::Orphaned, &snapshot);
                    continue;
                }
                if !is_synced {
                    // An earlier run may have been killed before its snapshots were durable.
                    make_durable(image)?;
                    is_synced = true;
                }
                match self.delete(&snapshot, dependents) {
                    Ok(outcome) => recorder.add(outcome, &snapshot),
                    Err(_) if is_gone(&snapshot) => {}
                    Err(error) => recorder.fail(error),
                }
            }
        }
        Ok(())
    }

    /// Deletes the snapshots of a former overlay from the instants that this run has deleted for all images. They have lost their base.
    fn prune_committed(&self, overlay: &Path, inventory: &Inventory, dependents: &Dependents, recorder: &mut Recorder<'_>) -> Result<()> {
        let deleted: BTreeSet<PathBuf> = recorder.report.with(Outcome::Deleted).map(PathBuf::from).collect();
        for stamp in inventory.histories.values().flatten().collect::<BTreeSet<_>>() {
            let mut images = inventory.histories.iter().filter(|(_, history)| history.contains(stamp));
            let has_expired = images.all(|(image, _)| self.snapshot_path(image, stamp.time).is_ok_and(|path| deleted.contains(&path)));
            let Some(snapshot) = self.snapshot_path(overlay, stamp.time).ok().filter(|path| has_expired && !is_gone(path)) else {
                continue;
            };
            if mark::read(&snapshot, self.name)?.is_some_and(|scheduled| scheduled.stamp == *stamp) {
                recorder.add(self.delete(&snapshot, dependents)?, &snapshot);
            }
        }
        Ok(())
    }

    fn delete(&self, snapshot: &Path, dependents: &Dependents) -> Result<Outcome> {
        // It may have turned out to be a backing file since it was listed.
        if !mark::is_marked(snapshot)? || require_unprotected(snapshot).is_err() {
            return Ok(Outcome::Held);
        }
        if let Some(need) = need_for(dependents, snapshot)? {
            let shown = escaped(snapshot);
            match need {
                Need::BackingFile if self.is_dry_run => {}
                Need::BackingFile => keep_backing_file(snapshot)?,
                Need::Locked => progress::notice(format!("{shown} has expired, but stays while a process has it locked; see 'luna disks'")),
                Need::PossibleBackingFile(obstacle) => {
                    progress::notice(format!("{shown} has expired, but stays because it may be a backing file: {obstacle}"));
                }
            }
            return Ok(Outcome::Held);
        }
        if !self.is_dry_run {
            held_locks::require_all()?;
            std::fs::remove_file(snapshot).with_context(|| format!("cannot delete the expired snapshot {}", escaped(snapshot)))?;
        }
        Ok(Outcome::Deleted)
    }

    /// The snapshots of a deleted image may be all that is left of it, so only the administrator deletes them.
    fn report_orphans(&self, inventory: &Inventory, recorder: &mut Recorder<'_>) -> Result<()> {
        for (image, stamps) in &inventory.orphans {
            progress::notice(format!(
                "{} no longer exists; its snapshots ({}) stay until you delete them with rm",
                escaped(image),
                stamps.len()
            ));
            for stamp in stamps {
                recorder.add(Outcome::Orphaned, &self.snapshot_path(image, stamp.time)?);
            }
        }
        Ok(())
    }
}

fn kept(inventory: &Inventory, retention: Option<Policy>) -> BTreeSet<Stamp> {
    let histories = inventory.histories.values();
    let regular = |image: &PathBuf| inventory.terms_of(image).filter(|(_, terms)| !terms.is_extra).map(|(stamp, _)| *stamp).collect();
    let regular_histories: Vec<BTreeSet<Stamp>> = inventory.histories.keys().map(regular).collect();
    let Some(policy) = retention else { return histories.flatten().copied().collect() };
    let mut kept = policy.kept(histories.clone().chain(&regular_histories));
    // An extra snapshot lasts as long as the regular one before it, which may be that of a disk that was still empty.
    for (history, regular) in histories.zip(&regular_histories) {
        for extra in history.difference(regular) {
            if regular.range(..extra).next_back().is_some_and(|before| kept.contains(before)) {
                kept.insert(*extra);
            }
        }
    }
    kept
}

fn open_snapshot(path: &Path) -> std::io::Result<File> {
    Ok(rustix::fs::open(path, OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty())?.into())
}

/// Adds what is known only after all groups have run.
fn conclude(mut report: Report, mut all: Vec<&mut Findings>) -> Report {
    let covered = all.iter().flat_map(|findings| findings.images.values().copied()).collect();
    for findings in &mut all {
        findings.name_uncovered(&covered);
        report.missing.extend_from_slice(&findings.missing);
    }
    report.newest = all.iter().map(|findings| findings.newest()).min().flatten();
    let latest_time = all.iter().filter_map(|findings| findings.latest_time).max();
    if let Some(time) = latest_time.filter(|time| time.duration_since(Timestamp::now()) > MAX_CLOCK_SKEW) {
        progress::notice(format!("a snapshot is dated {time}, which is in the future; check the clocks of all hosts"));
    }
    report
}

/// The canonical path of an image or a directory on a Luna mount whose LUN responds. `checked_mounts` avoids asking a daemon for each path.
fn resolve(path: &Path, patience: Patience, checked_mounts: &mut BTreeMap<PathBuf, Reminder>) -> Result<PathBuf> {
    let shown = escaped(path);
    let not_mounted = || format!("{shown} is not on a Luna mount; check the path, and that the volume is mounted");
    let mount = mounts::holding(path)?.with_context(not_mounted)?;
    if let Entry::Vacant(entry) = checked_mounts.entry(mount.dir.clone()) {
        entry.insert(require_lun(&mount, Some(patience))?);
    }
    let real = path.canonicalize().with_context(|| format!("cannot read {shown}"))?;
    // A symbolic link on the volume may lead out of it.
    mounts::above(&real)?.with_context(not_mounted)?;
    let is_valid = real.is_dir() || (real.is_file() && !is_snapshot(&real)?);
    ensure!(is_valid, "{shown} is a snapshot or a special file; specify disk images, or their directory");
    Ok(real)
}

/// Whether the search from the directory `above` arrives at `dir`.
fn is_reached(above: &Path, dir: &Path) -> bool {
    let mut steps = dir.ancestors().zip(dir.ancestors().skip(1)).take_while(|(child, _)| *child != above);
    steps.all(|(child, parent)| subdirectories(parent).is_ok_and(|found| found.iter().any(|other| other == child)))
}
