//! Deletes the expired backups of a set, and the exports that no backup needs.

use super::holds;
use super::manifest::{Manifest, sequence_of};
use super::pending_marks;
use super::retention::Retention;
use super::set::{self, BackupSet, DAMAGED_SUFFIX, MANIFEST_SUFFIX};
use anyhow::{Context, Result, bail, ensure};
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::progress;
use serde::Serialize;
use std::cell::LazyCell;
use std::collections::BTreeSet;

/// The settings of `luna backup prune`.
#[derive(Clone, Copy, Debug, Default)]
pub struct PruneOptions {
    /// A new retention, which may be shorter.
    pub keep_days: Option<u32>,
    /// The last backups of disks that have left the VM expire like the others.
    pub drops_departed_disks: bool,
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
pub fn prune(selected: &BackupSet, options: PruneOptions) -> Result<Pruned> {
    let _lock = set::lock(&selected.directory)?;
    let mut set = BackupSet::read(&selected.directory)?;
    // A set that was unreadable when it was selected may turn out to belong to another volume.
    ensure!(set.volume() == selected.volume(), "{} has changed while it was being read; try again", escaped(&set.directory));
    match set.backups.last().map_or(Ok(Vec::new()), pending_marks::find) {
        Ok(exports) => set.damaged.extend(exports),
        Err(error) => progress::warn(format!("cannot look on the volume for known damage: {}", one_line(&error))),
    }
    let days = options.keep_days.or(set.backups.last().map(|newest| newest.keep_days)).unwrap_or(u32::MAX);
    let pruned = apply(&set, Retention { days, keeps_departed_disks: !options.drops_departed_disks }, options.is_dry_run)?;
    // This comes last, because a full share has no room for it before.
    if let Some(newest) = set.backups.last().filter(|newest| newest.keep_days != days && !options.is_dry_run) {
        set.write(&Manifest { keep_days: days, ..newest.clone() })?;
    }
    Ok(pruned)
}

/// The caller has the lock of the set.
pub(crate) fn apply(set: &BackupSet, retention: Retention, is_dry_run: bool) -> Result<Pruned> {
    if set.is_from_script {
        bail!("{} was made by the backup script; delete its chains with rm -r", escaped(&set.directory));
    }
    if let Some(unreadable) = set.unreadable.first() {
        bail!("{unreadable}; nothing is pruned until you repair or delete that file");
    }
    let current_names = LazyCell::new(|| set::names_in(&set.directory).ok());
    let is_held = |backup: &Manifest| current_names.as_ref().is_none_or(|names| holds::among(names, backup).next().is_some());
    let kept = retention.kept(&set.backups, |backup| set.check(backup).is_ok(), is_held);
    let (staying, expired): (Vec<_>, Vec<_>) = set.backups.iter().partition(|backup| kept.contains(backup.name.as_str()));
    let mut pruned = Pruned::default();
    for backup in expired {
        pruned.freed_bytes += delete(set, &format!("{}{MANIFEST_SUFFIX}", backup.name), is_dry_run)?;
        pruned.deleted.push(backup.name.clone());
    }
    set::sync_directory(&set.directory)?;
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
        std::fs::remove_file(&path).with_context(|| format!("cannot delete {}", escaped(&path)))?;
    }
    progress::note_step();
    Ok(bytes)
}
