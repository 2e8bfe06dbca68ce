//! Deletes the expired backups of a set, and the exports that no backup needs.

use super::catalog::Catalog;
use super::holds;
use super::inventory::Presence;
use super::long_term::{Counts, Period};
use super::manifest::{Manifest, SavedFile, sequence_of};
use super::pending_marks;
use super::retention::Retention;
use super::set::{self, BackupSet, DAMAGED_SUFFIX, MANIFEST_SUFFIX};
use super::share_files::sync_directory;
use anyhow::{Context, Result, bail, ensure};
use luna_client::daemon;
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::held_locks;
use luna_client::local_time::now_ms;
use luna_client::progress;
use serde::Serialize;
use std::cell::LazyCell;
use std::collections::BTreeSet;

/// The settings of `luna backup prune`.
#[derive(Clone, Debug, Default)]
pub struct PruneOptions {
    /// A new retention, which may be shorter.
    pub keep_days: Option<u32>,
    /// Likewise. The periods that it omits keep their counts.
    pub keep_periods: Counts,
    /// The last backups of disks that have left the VM expire like the others.
    pub drops_departed_disks: bool,
    /// A VM that is gone, or that other sets continue, loses all its backups once the newest one has expired.
    pub drops_removed_vms: bool,
    /// Only report.
    pub is_dry_run: bool,
}

/// What was deleted.
#[derive(Debug, Default, Serialize)]
pub struct Pruned {
    /// The names of the backups.
    pub deleted: Vec<String>,
    /// The length of the files.
    pub freed_bytes: u64,
}

/// Prunes a set that the selector has returned.
pub fn prune(catalog: &Catalog, selected: &BackupSet, options: &PruneOptions) -> Result<Pruned> {
    let _lock = set::lock(&selected.directory)?;
    let mut set = BackupSet::read(&selected.directory)?;
    // A set that was unreadable when it was selected may turn out to belong to another volume.
    ensure!(set.volume() == selected.volume(), "{} has changed while it was being read; try again", escaped(&set.directory));
    match set.backups.last().map_or(Ok(Vec::new()), pending_marks::find) {
        Ok(exports) => set.damaged.extend(exports),
        Err(error) if daemon::may_be_serving(&error) => return Err(error.context("cannot look on the volume for known damage")),
        Err(error) => progress::warn(format!("cannot look on the volume for known damage: {}", one_line(&error))),
    }
    let days = options.keep_days.or(set.backups.last().map(|newest| newest.keep_days)).unwrap_or(u32::MAX);
    let mut counts = set.long_term_counts()?;
    counts.extend(&options.keep_periods);
    let long_term = long_term_backups(&set, &counts, days);
    if let Some(newest) = set.backups.last().filter(|_| options.drops_removed_vms && !set.is_from_script && set.unreadable.is_empty())
        && (Manifest { keep_days: days, ..newest.clone() }).has_expired_at(now_ms())
        && !set.backups.iter().any(|backup| holds::is_held(&set, backup))
        && long_term.is_empty()
        && has_ended(catalog, &set, newest, options.drops_departed_disks)
    {
        return delete_all(&set, options.is_dry_run);
    }
    let keeps_departed_disks = !options.drops_departed_disks;
    let retention = Retention { days, keeps_departed_disks, keeps_former_guests: keeps_departed_disks && !options.drops_removed_vms };
    let pruned = apply(&set, retention, &long_term, options.is_dry_run)?;
    // This comes last, because a full share has no room for it before.
    if let Some(newest) = set.backups.last().filter(|newest| newest.keep_days != days && !options.is_dry_run) {
        set.write(&Manifest { keep_days: days, ..newest.clone() })?;
    }
    if !options.keep_periods.is_empty() && !options.is_dry_run {
        set.store_long_term_counts(&counts)?;
    }
    Ok(pruned)
}

/// The names of the backups that stay for a period. Without a count for it, those stay that are marked.
pub(crate) fn long_term_backups<'a>(set: &'a BackupSet, counts: &Counts, days: u32) -> BTreeSet<(&'a str, Period)> {
    let mut kept = holds::long_term_marks(set);
    kept.retain(|(_, period)| !counts.contains_key(period));
    for (period, count) in counts {
        let backups = period.kept(*count, days, &set.backups, |backup| set.check(backup).is_ok());
        kept.extend(backups.into_iter().map(|backup| (backup.name.as_str(), *period)));
    }
    kept
}

/// Whether a set will get no more backups, and other sets have what still exists of its VM.
fn has_ended(catalog: &Catalog, set: &BackupSet, newest: &Manifest, drops_departed_disks: bool) -> bool {
    let presence = catalog.presence(set);
    let continues = |other: &BackupSet, disk: &str| {
        other.backups.last().is_some_and(|later| {
            let is_heir =
                catalog.succeeds(&later.volume, &newest.volume) || later.volume == newest.volume && presence == Presence::Unscheduled;
            is_heir && later.time_ms > newest.time_ms && later.essential_files().any(|file| file.path == disk) && other.check(later).is_ok()
        })
    };
    let has_departed = |old: &&SavedFile| !drops_departed_disks && newest.disks().all(|disk| disk.id != old.id);
    let last_copies = set.backups.iter().flat_map(Manifest::disks).filter(has_departed).chain(newest.essential_files());
    let paths: BTreeSet<&str> = last_copies.map(|disk| disk.path.as_str()).collect();
    presence == Presence::Forgotten || !paths.is_empty() && paths.iter().all(|disk| catalog.sets.iter().any(|other| continues(other, disk)))
}

fn delete_all(set: &BackupSet, is_dry_run: bool) -> Result<Pruned> {
    let mut pruned = Pruned::default();
    for backup in &set.backups {
        pruned.freed_bytes += delete(set, &format!("{}{MANIFEST_SUFFIX}", backup.name), is_dry_run)?;
        pruned.deleted.push(backup.name.clone());
    }
    sync_directory(&set.directory)?;
    for name in set.names.iter().filter(|name| sequence_of(name).is_some() && !name.ends_with(MANIFEST_SUFFIX)) {
        pruned.freed_bytes += delete(set, name, is_dry_run)?;
    }
    Ok(pruned)
}

/// The caller has the lock of the set.
pub(crate) fn apply(set: &BackupSet, retention: Retention, long_term: &BTreeSet<(&str, Period)>, is_dry_run: bool) -> Result<Pruned> {
    if set.is_from_script {
        bail!("{} was made by the backup script; delete its chains with rm -r", escaped(&set.directory));
    }
    if let Some(unreadable) = set.unreadable.first() {
        bail!("{unreadable}; nothing is pruned until you repair or delete that file");
    }
    if !is_dry_run {
        holds::set_long_term_marks(set, long_term)?;
    }
    let is_long_term = |backup: &Manifest| long_term.iter().any(|(name, _)| *name == backup.name);
    let current_names = LazyCell::new(|| set::names_in(&set.directory).ok());
    let is_held = |backup: &Manifest| current_names.as_ref().is_none_or(|names| holds::among(names, backup).next().is_some());
    let kept = retention.kept(&set.backups, |backup| set.check(backup).is_ok(), |backup| is_long_term(backup) || is_held(backup));
    let (staying, expired): (Vec<_>, Vec<_>) = set.backups.iter().partition(|backup| kept.contains(backup.name.as_str()));
    let mut pruned = Pruned::default();
    for backup in expired {
        pruned.freed_bytes += delete(set, &format!("{}{MANIFEST_SUFFIX}", backup.name), is_dry_run)?;
        pruned.deleted.push(backup.name.clone());
    }
    sync_directory(&set.directory)?;
    let needed: BTreeSet<&str> = staying.iter().flat_map(|backup| backup.exports()).map(|export| export.file.as_str()).collect();
    // On a share without locks, later files may belong to a backup in progress.
    let newest = staying.last().and_then(|backup| sequence_of(&backup.name));
    for name in set.names.iter().filter(|name| sequence_of(name).is_some_and(|sequence| Some(sequence) < newest)) {
        let export = name.strip_suffix(DAMAGED_SUFFIX).unwrap_or(name);
        if export.ends_with(".qcow2") && !needed.contains(export) {
            pruned.freed_bytes += delete(set, name, is_dry_run)?;
        }
    }
    Ok(pruned)
}

fn delete(set: &BackupSet, name: &str, is_dry_run: bool) -> Result<u64> {
    let path = set.directory.join(name);
    let bytes = path.symlink_metadata().map_or(0, |metadata| metadata.len());
    if !is_dry_run {
        held_locks::require_all()?;
        std::fs::remove_file(&path).with_context(|| format!("cannot delete {}", escaped(&path)))?;
    }
    progress::note_step();
    Ok(bytes)
}
