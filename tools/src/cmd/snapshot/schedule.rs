//! One run of a snapshot schedule: takes the snapshots that are due, and deletes those that have expired.
//!
//! Invariants:
//! - The marked snapshots are the only state, and each is marked before it gets its name. After a crash, the next run completes the work.
//! - Only durable snapshots count toward the retention. If no new one can be taken, as on a full volume, the run deletes only what exceeds
//!   `--keep` without it.
//! - A failure affects only its own group of images. The run continues with the others.

use super::create::{self, MAX_IMAGES, file_name};
use super::groups::{Group, Inventory, batches, is_gone, subdirectories};
use super::lock::DirectoryLock;
use super::mark::{self, snapshot_name};
use super::report::{Outcome, Report};
use super::retention::{Policy, Stamp};
use crate::cmd::versions::{
    attribute::is_snapshot,
    new_file::{make_durable, remove_left},
    source::Source,
};
use crate::escape::escaped;
use crate::file_flags::require_unprotected;
use crate::lun_check::{Patience, require_lun};
use crate::mounts;
use anyhow::{Context, Result, anyhow, ensure};
use jiff::{SignedDuration, Timestamp};
use luna_lun::Reminder;
use rustix::io::Errno;
use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    ffi::OsStr,
    path::{Path, PathBuf},
};

/// A snapshot that is dated further ahead than this shows that a clock is wrong.
const MAX_CLOCK_SKEW: SignedDuration = SignedDuration::from_hours(1);

pub(super) struct Schedule<'a> {
    pub(super) name: &'a OsStr,
    pub(super) policy: Policy,
    pub(super) is_dry_run: bool,
}

/// What a run has found in its groups.
#[derive(Default)]
struct Findings {
    images: usize,
    latest_time: Option<Timestamp>,
}

impl Schedule<'_> {
    pub(super) fn run(&self, paths: &[PathBuf], patience: Patience, mut report: Report) -> Result<()> {
        let mut checked_mounts = BTreeMap::new();
        let mut images = BTreeSet::new();
        let mut roots = BTreeSet::new();
        for path in paths {
            match resolve(path, patience, &mut checked_mounts) {
                Ok(real) if real.is_dir() => drop(roots.insert(real)),
                Ok(real) => drop(images.insert(real)),
                Err(error) => report.fail(&error),
            }
        }
        let mut findings = Findings::default();
        if images.len() > MAX_IMAGES {
            let count = images.len();
            report.fail(&anyhow!("cannot snapshot {count} images atomically: the limit is {MAX_IMAGES}; specify their directory instead"));
        } else if let Err(error) = self.run_group(&Group::Images(images), &mut findings, &mut report) {
            report.fail(&error);
        }
        for root in roots.iter().filter(|root| !root.ancestors().skip(1).any(|above| roots.contains(above) && is_reached(above, root))) {
            self.run_tree(root, &mut findings, &mut report);
        }
        if let Some(time) = findings.latest_time.filter(|time| time.duration_since(Timestamp::now()) > MAX_CLOCK_SKEW) {
            eprintln!("luna: a snapshot is dated {time}, which is in the future; check the clocks of all hosts");
        }
        report.finish()
    }

    /// Runs the schedule for a directory and for each one below it.
    fn run_tree(&self, root: &Path, findings: &mut Findings, report: &mut Report) {
        let images_before = findings.images;
        let mut is_complete = true;
        let mut pending = vec![root.to_owned()];
        while let Some(dir) = pending.pop() {
            let result = subdirectories(&dir).and_then(|below| {
                pending.extend(below.into_iter().rev());
                self.run_group(&Group::Directory(dir.clone()), findings, report)
            });
            // A VM may be destroyed during the run.
            if let Some(error) = result.err().filter(|_| !is_gone(&dir)) {
                report.fail(&error);
                is_complete = false;
            }
        }
        if is_complete && findings.images == images_before {
            report.fail(&anyhow!("{} contains no disk images; check the path", escaped(root)));
        }
    }

    fn run_group(&self, group: &Group, findings: &mut Findings, report: &mut Report) -> Result<()> {
        let mut inventory = group.inventory(self.name)?;
        let mut locks = Vec::new();
        let mut can_create = true;
        // Most hosts find that another one has done the work, and write nothing.
        if !self.is_dry_run && self.has_work(&inventory) {
            remove_left(group.directories().into_iter());
            match group.directories().into_iter().map(DirectoryLock::take).collect() {
                Ok(taken) => locks = taken,
                // A lower --keep must be able to free space. No other run is at work in a directory that has no lock file.
                Err(error) if matches!(error.downcast_ref(), Some(&Errno::NOSPC | &Errno::DQUOT)) => {
                    report.fail(&error.context("cannot take snapshots until you free space, for example with a lower --keep"));
                    can_create = false;
                }
                Err(error) => return Err(error),
            }
            inventory = group.inventory(self.name)?;
        }
        inventory.errors.iter().for_each(|error| report.fail(error));
        findings.images += inventory.histories.len();
        findings.latest_time = inventory.histories.values().flatten().map(|stamp| stamp.time).chain(findings.latest_time).max();
        // Without the locks, the period may have ended since the check above. The next run takes that snapshot.
        let is_creating = can_create && (self.is_dry_run || !locks.is_empty());
        let new = if is_creating { self.create_due(&mut inventory, report) } else { None };
        self.prune(&inventory, new, report)?;
        self.report_orphans(&inventory, report)
    }

    fn has_work(&self, inventory: &Inventory) -> bool {
        let now = Timestamp::now();
        let kept = self.policy.kept(inventory.histories.values());
        inventory.histories.values().any(|history| self.policy.is_due(history, now) || !history.is_subset(&kept))
    }

    fn snapshot_path(&self, image: &Path, time: Timestamp) -> Result<PathBuf> {
        Ok(image.with_file_name(file_name(image, &snapshot_name(self.name, time))?))
    }

    /// Snapshots each batch in which an image is due, and adds the snapshots to the inventory. Returns their stamp.
    fn create_due(&self, inventory: &mut Inventory, report: &mut Report) -> Option<Stamp> {
        let now = Timestamp::from_second(Timestamp::now().as_second()).ok()?;
        let mut images = Vec::new();
        for image in inventory.histories.keys() {
            // A name that is too long must not cost the other images their snapshots.
            match self.snapshot_path(image, now) {
                Ok(_) => images.push(image.clone()),
                Err(error) => report.fail(&error),
            }
        }
        let is_due = |image: &PathBuf| inventory.histories.get(image).is_some_and(|history| self.policy.is_due(history, now));
        let due: Vec<&[PathBuf]> = batches(&images).into_iter().filter(|batch| batch.iter().any(is_due)).collect();
        // A new disk makes its group due again, possibly within the same second.
        let is_taken = |time: &Timestamp| {
            due.iter().copied().flatten().any(|image| self.snapshot_path(image, *time).is_ok_and(|path| path.symlink_metadata().is_ok()))
        };
        let time = (now.as_second()..).map_while(|second| Timestamp::from_second(second).ok()).find(|time| !is_taken(time))?;
        let last_sequence = inventory.histories.values().flatten().map(|stamp| stamp.sequence).max().unwrap_or(0);
        let stamp = Stamp { sequence: last_sequence.saturating_add(1), time };
        for batch in due {
            match self.create_batch(batch, stamp) {
                Ok(snapshots) => {
                    snapshots.iter().for_each(|snapshot| report.add(Outcome::Created, snapshot));
                    for image in batch {
                        inventory.histories.entry(image.clone()).or_default().insert(stamp);
                    }
                }
                Err(error) => report.fail(&error),
            }
        }
        Some(stamp)
    }

    fn create_batch(&self, images: &[PathBuf], stamp: Stamp) -> Result<Vec<PathBuf>> {
        if self.is_dry_run {
            return images.iter().map(|image| self.snapshot_path(image, stamp.time)).collect();
        }
        let sources = images.iter().map(|image| Source::open(image)).collect::<Result<_>>()?;
        create::snapshots(sources, &snapshot_name(self.name, stamp.time), None, |file| mark::write(file, self.name, stamp))
    }

    /// `new`: the stamp of the snapshots that this run has created.
    fn prune(&self, inventory: &Inventory, new: Option<Stamp>, report: &mut Report) -> Result<()> {
        let kept = self.policy.kept(inventory.histories.values());
        let mut is_synced = self.is_dry_run;
        for (image, history) in &inventory.histories {
            for stamp in history.iter().filter(|stamp| Some(**stamp) != new) {
                let snapshot = self.snapshot_path(image, stamp.time)?;
                if kept.contains(stamp) {
                    report.add(Outcome::Kept, &snapshot);
                    continue;
                }
                if !is_synced {
                    // An earlier run may have been killed before its snapshots were durable.
                    make_durable(image)?;
                    is_synced = true;
                }
                match self.delete(&snapshot) {
                    Ok(outcome) => report.add(outcome, &snapshot),
                    Err(_) if is_gone(&snapshot) => {}
                    Err(error) => report.fail(&error),
                }
            }
        }
        Ok(())
    }

    fn delete(&self, snapshot: &Path) -> Result<Outcome> {
        if require_unprotected(snapshot).is_err() {
            return Ok(Outcome::Held);
        }
        if !self.is_dry_run {
            std::fs::remove_file(snapshot).with_context(|| format!("cannot delete the expired snapshot {}", escaped(snapshot)))?;
        }
        Ok(Outcome::Deleted)
    }

    /// The snapshots of a deleted image may be all that is left of it, so only the administrator deletes them.
    fn report_orphans(&self, inventory: &Inventory, report: &mut Report) -> Result<()> {
        for (image, stamps) in &inventory.orphans {
            eprintln!("luna: {} no longer exists; its snapshots ({}) stay until you delete them with rm", escaped(image), stamps.len());
            for stamp in stamps {
                report.add(Outcome::Orphaned, &self.snapshot_path(image, stamp.time)?);
            }
        }
        Ok(())
    }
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
