//! Reads backups, and compares them with their checksums.
//!
//! A damaged export gets a mark. The next backup then starts a new chain, and the retention no longer counts the backups that need it.

use super::manifest::{Export, Manifest};
use super::pending_marks;
use super::set::{BackupSet, DAMAGED_SUFFIX, Placement};
use super::{qemu_img, share_files, templates};
use anyhow::{Context, Result, anyhow, ensure};
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::local_time::now_ms;
use luna_client::progress::{self, Progress};
use luna_client::snapshots::names::dir_of;
use luna_inventory::jobs::Record;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;

const VERIFIED_FILE: &str = ".verified";

/// When each export of a set was last read. Losing this only changes the order of the next verifications.
#[derive(Debug, Default)]
pub struct Verified {
    times_ms: BTreeMap<String, i64>,
}

impl Verified {
    /// Those of this set.
    pub fn read(set: &BackupSet) -> Self {
        let bytes = share_files::read(&set.directory.join(VERIFIED_FILE)).unwrap_or_default();
        Self { times_ms: serde_json::from_slice(&bytes).unwrap_or_default() }
    }

    pub(crate) fn time_ms(&self, export: &Export) -> Option<i64> {
        self.times_ms.get(&export.file).copied()
    }

    /// The time since which all exports of a backup have been read. `None` if one has never been.
    pub fn since_ms(&self, backup: &Manifest) -> Option<i64> {
        backup.exports().map(|export| self.time_ms(export)).min().flatten()
    }
}

/// Whether two names lead to the same file. A share may invent its inode numbers, so that two names of one file seem to differ.
fn is_same_file(one: &Metadata, other: &Metadata) -> bool {
    (one.dev(), one.ino(), one.len()) == (other.dev(), other.ino(), other.len())
}

/// Marks the other names of a damaged template, and has their VMs backed up again. In a mirror, each set may have a copy of its own.
fn spread_damage(set: &BackupSet, damaged: &Export) {
    let path = set.directory.join(&damaged.file);
    let (Some(key), Ok(own)) = (damaged.template_key(), path.metadata()) else { return };
    for link in templates::links_to(key, set).filter(|link| *link != path) {
        let Ok(other) = BackupSet::read(dir_of(&link)).map(|other| BackupSet { placement: set.placement, ..other }) else { continue };
        let mut exports = other.backups.iter().flat_map(Manifest::exports);
        let Some(export) = exports.find(|export| link.ends_with(&export.file) && !other.damaged.contains(&export.file)) else { continue };
        let is_same = link.metadata().is_ok_and(|found| is_same_file(&found, &own));
        let fails_too = || own.nlink() > 1 && verify_export(&other, export, &Progress::begin("verifying", export.bytes)).is_err();
        if is_same || fails_too() {
            note_in_set(&other, export, false);
            if let Some(newest) = other.backups.last().filter(|newest| newest.exports().any(|needed| needed == export)) {
                // If the job is running, its next check finds the mark.
                let _ = record_damage(&other, newest, &anyhow!("{} is damaged", escaped(&link)));
            }
        }
    }
}

/// Sets or removes the mark of an export, and notes the time. Damage to a template concerns all sets that share it.
pub(crate) fn note_result(set: &BackupSet, export: &Export, is_intact: bool) {
    note_in_set(set, export, is_intact);
    if !is_intact {
        spread_damage(set, export);
    }
}

/// The templates that have been found intact in one pass over several sets. Each is read once, however many sets share it.
#[derive(Default)]
pub struct IntactTemplates(Vec<(Metadata, Option<String>)>);

impl IntactTemplates {
    pub(crate) fn verify(&mut self, set: &BackupSet, export: &Export, progress: &Progress) -> Result<()> {
        let file = export.template_key().and_then(|_| set.directory.join(&export.file).metadata().ok());
        let Some(file) = file.filter(|file| file.nlink() > 1) else { return verify_export(set, export, progress) };
        if !self.0.iter().any(|(known, checksum)| is_same_file(known, &file) && *checksum == export.checksum) {
            verify_export(set, export, progress)?;
            self.0.push((file, export.checksum.clone()));
        }
        Ok(())
    }
}

fn note_in_set(set: &BackupSet, export: &Export, is_intact: bool) {
    if set.is_from_script {
        return;
    }
    let mut verified = Verified::read(set);
    verified.times_ms.retain(|name, _| set.names.contains(name));
    verified.times_ms.insert(export.file.clone(), now_ms());
    // The share may be full or read-only.
    let _ = share_files::write_json(&set.directory.join(VERIFIED_FILE), "verified", &verified.times_ms);
    let mark = set.directory.join(format!("{}{DAMAGED_SUFFIX}", export.file));
    if is_intact != mark.exists() {
        return;
    }
    let changed = if is_intact { fs::remove_file(&mark) } else { File::create_new(&mark).map(drop) };
    let Err(error) = changed else { return };
    progress::warn(format!("cannot update {}: {error}", escaped(&mark)));
    // The exports of a copy have the same names as the originals, to which the pending marks apply.
    if let Some(backup) = set.backups.last().filter(|_| !is_intact && set.placement != Placement::Copy)
        && let Err(error) = pending_marks::add(backup, &export.file)
    {
        progress::warn(format!("cannot record the damage: {}; start a new chain with 'luna backup run --full'", one_line(&error)));
    }
}

/// Returns a result for each of these backups. An export that several of them need is read once.
pub fn verify(set: &BackupSet, backups: &[Manifest], templates: &mut IntactTemplates) -> Result<Vec<Result<()>>> {
    let exports: BTreeSet<&Export> = backups.iter().flat_map(Manifest::exports).collect();
    let progress = Progress::begin("verifying", exports.iter().fold(0, |sum, export| export.bytes.saturating_add(sum)));
    let mut damage = BTreeMap::new();
    for export in exports {
        let result = templates.verify(set, export, &progress);
        note_result(set, export, result.is_ok());
        damage.extend(result.err().map(|error| (export, one_line(&error))));
    }
    let with_new_marks = BackupSet::read(&set.directory)?;
    let judge = |backup: &Manifest| match backup.exports().find_map(|export| damage.get(export)) {
        Some(cause) => Err(anyhow!("{cause}")),
        None => with_new_marks.check(backup),
    };
    Ok(backups.iter().map(judge).collect())
}

/// Tells the job that has made this backup of its damage, if the volume is mounted here. Otherwise the hourly check of the service finds it.
pub fn record_damage(set: &BackupSet, backup: &Manifest, damage: &anyhow::Error) -> Result<()> {
    if set.placement == Placement::Copy {
        return Ok(());
    }
    let has_made_it = |record: &Record| record.newest.as_ref().is_some_and(|newest| newest.time_ms == backup.time_ms);
    let recorded = pending_marks::with_jobs(backup, |store, records| {
        let Some(Record { job, .. }) = records.into_iter().find(has_made_it) else { return Ok(()) };
        let _lock = store.lock_job(&job)?;
        let record = store.record(&job);
        // Without an attempt, the service does not wait before it checks and repeats the backup.
        if has_made_it(&record) { store.save(&Record { error: Some(one_line(damage)), attempt_ms: None, ..record }) } else { Ok(()) }
    });
    recorded.map(drop)
}

pub(crate) fn verify_export(set: &BackupSet, export: &Export, progress: &Progress) -> Result<()> {
    let path = set.directory.join(&export.file);
    ensure!(path.is_file(), "{} is missing", escaped(&path));
    judge(set, export, luna_export::checksum_of(&path, progress))
}

/// Fails unless the export is intact. `found` is the checksum of the file.
fn judge(set: &BackupSet, export: &Export, found: io::Result<String>) -> Result<()> {
    let path = set.directory.join(&export.file);
    let found = found.with_context(|| format!("cannot read {}", escaped(&path)))?;
    let Some(expected) = &export.checksum else { return qemu_img::check(&path) };
    ensure!(found == *expected, "{} is damaged: its checksum is wrong", escaped(&path));
    Ok(())
}

/// Notes the result for each export of a chain that has been read to its end, and fails if one is not intact.
pub(crate) fn judge_chain(set: &BackupSet, chain: &[Export], checksums: Vec<io::Result<String>>) -> Result<()> {
    ensure!(checksums.len() == chain.len(), "the chain has other files than its manifest lists");
    let results = chain.iter().zip(checksums).map(|(export, found)| (export, judge(set, export, found)));
    let noted = Vec::from_iter(results.inspect(|(export, result)| note_result(set, export, result.is_ok())));
    noted.into_iter().try_for_each(|(_, result)| result)
}
