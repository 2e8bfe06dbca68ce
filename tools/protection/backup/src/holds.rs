//! Keeps a backup beyond its retention. A hold is an empty file `BACKUP.HOLDER.hold` in the set, so it needs no locks on the share.

use super::manifest::Manifest;
use super::set::BackupSet;
use super::share_files::sync_directory;
use anyhow::{Context, Result, ensure};
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::jobs::short_hash;
use luna_client::progress;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

const SUFFIX: &str = ".hold";
const ADMINISTRATOR: &str = "manual";

/// The holds of a backup among the file names of its set.
pub(crate) fn among<'a>(names: &'a BTreeSet<String>, backup: &Manifest) -> impl Iterator<Item = &'a String> {
    let prefix = format!("{}.", backup.name);
    names.range(prefix.clone()..).take_while(move |name| name.starts_with(&prefix)).filter(|name| name.ends_with(SUFFIX))
}

/// Whether an administrator or an unfinished restore keeps this backup.
pub fn is_held(set: &BackupSet, backup: &Manifest) -> bool {
    among(&set.names, backup).next().is_some()
}

/// Whether an unfinished restore keeps it.
pub fn is_held_by_restore(set: &BackupSet, backup: &Manifest) -> bool {
    among(&set.names, backup).any(|name| !path_of(set, backup, ADMINISTRATOR).ends_with(name))
}

fn path_of(set: &BackupSet, backup: &Manifest, holder: &str) -> PathBuf {
    set.directory.join(format!("{}.{holder}{SUFFIX}", backup.name))
}

fn add(set: &BackupSet, backup: &Manifest, holder: &str) -> Result<()> {
    let path = path_of(set, backup, holder);
    match File::create_new(&path) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
        created => created.and_then(|_| sync_directory(&set.directory)).with_context(|| format!("cannot create {}", escaped(&path))),
    }
}

/// Keeps a backup until [`release`] is called for it.
pub fn hold(set: &BackupSet, backup: &Manifest) -> Result<()> {
    ensure!(!set.is_from_script, "{} was made by the backup script, so Luna never deletes it", escaped(&set.directory));
    add(set, backup, ADMINISTRATOR)?;
    // It may have expired since the set was read.
    set.check(backup)
}

/// Removes all holds of a backup, including those of interrupted restores.
pub fn release(set: &BackupSet, backup: &Manifest) -> Result<()> {
    let mut paths = among(&set.names, backup).map(|name| set.directory.join(name));
    paths.try_for_each(|path| fs::remove_file(&path).with_context(|| format!("cannot delete {}", escaped(&path))))
}

fn restore_into(set: &BackupSet, into: &Path) -> String {
    let destination: PathBuf = std::path::absolute(into).unwrap_or_default().components().collect();
    format!("restore-{}", short_hash(&[&destination.to_string_lossy(), &set.source]))
}

/// Keeps a backup until it has been restored. A share that is full or read-only must not prevent the restore.
pub(crate) fn hold_for_restore(set: &BackupSet, backup: &Manifest, into: &Path) {
    if !set.is_from_script
        && let Err(error) = add(set, backup, &restore_into(set, into))
    {
        progress::warn(format!("{}; the backup could expire while it is being restored", one_line(&error)));
    }
}

/// Removes the holds of all restores into this directory, except that of the `unfinished` backup.
pub(crate) fn end_restores(set: &BackupSet, into: &Path, unfinished: Option<&str>) {
    for backup in set.backups.iter().filter(|backup| Some(backup.name.as_str()) != unfinished) {
        // `luna backup list` shows a hold that stays.
        let _ = fs::remove_file(path_of(set, backup, &restore_into(set, into)));
    }
}
