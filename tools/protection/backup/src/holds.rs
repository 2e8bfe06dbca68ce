//! Keeps a backup beyond its retention. A hold is an empty file `BACKUP.HOLDER.hold` in the set, so it needs no locks on the share.
//!
//! The weekly, monthly and yearly backups have such files too.

use super::long_term::Period;
use super::manifest::Manifest;
use super::set::BackupSet;
use anyhow::{Context, Result, ensure};
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::progress;
use luna_client::replacement::sync_directory;
use luna_inventory::jobs::short_hash;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

const SUFFIX: &str = ".hold";
const RESTORE: &str = "restore-";
const ADMINISTRATOR: &str = "manual";

/// The holds of a backup among the file names of its set.
pub(crate) fn among<'a>(names: &'a BTreeSet<String>, backup: &Manifest) -> impl Iterator<Item = &'a String> {
    let prefix = format!("{}.", backup.name);
    names
        .range(prefix.clone()..)
        .take_while(move |name| name.starts_with(&prefix))
        .filter(|name| name.ends_with(SUFFIX) && long_term_mark(name).is_none())
}

fn long_term_mark(name: &str) -> Option<(&str, Period)> {
    let (backup, holder) = name.strip_suffix(SUFFIX)?.split_once('.')?;
    Some((backup, Period::ALL.into_iter().find(|period| period.name() == holder)?))
}

/// The names of the backups that the last pruning has kept for a period.
pub fn long_term_marks(set: &BackupSet) -> BTreeSet<(&str, Period)> {
    set.names.iter().filter_map(|name| long_term_mark(name)).collect()
}

/// Replaces them. On a full share, the pruning must go on without the new ones.
pub(crate) fn set_long_term_marks(set: &BackupSet, marks: &BTreeSet<(&str, Period)>) -> Result<()> {
    let present = long_term_marks(set);
    for (backup, period) in marks.difference(&present) {
        add(set, backup, period.name()).unwrap_or_else(|error| progress::warn(one_line(&error)));
    }
    present.difference(marks).try_for_each(|(backup, period)| remove(&path_of(set, backup, period.name())))
}

fn remove(path: &Path) -> Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        other => other.with_context(|| format!("cannot delete {}", escaped(path))),
    }
}

/// Whether an administrator or an unfinished restore keeps this backup.
pub fn is_held(set: &BackupSet, backup: &Manifest) -> bool {
    among(&set.names, backup).next().is_some()
}

/// Whether an unfinished restore keeps it.
pub fn is_held_by_restore(set: &BackupSet, backup: &Manifest) -> bool {
    among(&set.names, backup).any(|name| name.split_once('.').is_some_and(|(_, holder)| holder.starts_with(RESTORE)))
}

fn path_of(set: &BackupSet, backup: &str, holder: &str) -> PathBuf {
    set.directory.join(format!("{backup}.{holder}{SUFFIX}"))
}

fn add(set: &BackupSet, backup: &str, holder: &str) -> Result<()> {
    let path = path_of(set, backup, holder);
    match File::create_new(&path) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
        created => created.and_then(|_| sync_directory(&set.directory)).with_context(|| format!("cannot create {}", escaped(&path))),
    }
}

/// A backup in the earlier history of a VM may have the disks of other VMs too, so each of them holds it separately.
fn successor(vm: &BackupSet) -> String {
    format!("{ADMINISTRATOR}-{}", short_hash(&[&vm.source]))
}

/// Removes the hold of `vm` from a backup in its earlier history. Returns whether there was one.
pub fn release_earlier(vm: &BackupSet, set: &BackupSet, backup: &Manifest) -> Result<bool> {
    let path = path_of(set, &backup.name, &successor(vm));
    if path.try_exists()? { remove(&path).map(|()| true) } else { Ok(false) }
}

/// Keeps a backup until it is released. `set` is `vm`, or part of its earlier history.
pub fn hold(vm: &BackupSet, set: &BackupSet, backup: &Manifest) -> Result<()> {
    ensure!(!set.is_from_script, "{} was made by the backup script, so Luna never deletes it", escaped(&set.directory));
    let holder = if vm.directory == set.directory { ADMINISTRATOR.to_owned() } else { successor(vm) };
    add(set, &backup.name, &holder)?;
    // It may have expired since the set was read.
    set.check(backup)
}

/// Removes all holds of a backup, including those of interrupted restores.
pub fn release(set: &BackupSet, backup: &Manifest) -> Result<()> {
    among(&set.names, backup).try_for_each(|name| remove(&set.directory.join(name)))
}

fn restore_into(set: &BackupSet, into: &Path) -> String {
    let destination: PathBuf = std::path::absolute(into).unwrap_or_default().components().collect();
    format!("{RESTORE}{}", short_hash(&[&destination.to_string_lossy(), &set.source]))
}

/// Keeps a backup until it has been restored. A share that is full or read-only must not prevent the restore.
pub(crate) fn hold_for_restore(set: &BackupSet, backup: &Manifest, into: &Path) {
    if !set.is_from_script
        && let Err(error) = add(set, &backup.name, &restore_into(set, into))
    {
        progress::warn(format!("{}; the backup could expire while it is being restored", one_line(&error)));
    }
}

/// Removes the holds of all restores into this directory, except that of the `unfinished` backup.
pub(crate) fn end_restores(set: &BackupSet, into: &Path, unfinished: Option<&str>) {
    for backup in set.backups.iter().filter(|backup| Some(backup.name.as_str()) != unfinished) {
        // `luna backup list` shows a hold that stays.
        let _ = fs::remove_file(path_of(set, &backup.name, &restore_into(set, into)));
    }
}
