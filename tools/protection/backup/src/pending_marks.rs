//! Keeps the marks of damaged exports on the volume while a full or read-only share cannot take them.
//!
//! Invariant: a pending mark lies in the working directory of the job until it is durable on the share, or its export is gone.

use super::manifest::Manifest;
use super::mounted::Mounted;
use super::set::{BackupSet, DAMAGED_SUFFIX, names_in};
use anyhow::{Context, Result};
use luna_client::lun_check::require_lun;
use luna_client::mounts::Mount;
use luna_client::replacement::sync_directory;
use luna_inventory::jobs::{JobKind, JobStore, Record};
use std::fs::{self, File};
use std::path::Path;

/// Calls `work` with the records of all backup jobs of this VM, since a share may have several paths. `None` if its volume is not mounted here.
pub(crate) fn with_jobs<T>(backup: &Manifest, work: impl FnOnce(&JobStore, Vec<Record>) -> Result<T>) -> Result<Option<T>> {
    let Some(mount) = Mounted::mount_of(&backup.volume)?.filter(Mount::is_whole) else { return Ok(None) };
    let _lun = require_lun(&mount, None)?;
    let store = JobStore { root: mount.dir };
    let mut records = store.records()?;
    records.retain(|record| record.job.kind == JobKind::Backup && record.job.source == backup.source);
    work(&store, records).map(Some)
}

/// Each mark is a file of its own, so this needs no lock, and works while a backup is running.
pub(crate) fn add(backup: &Manifest, export: &str) -> Result<()> {
    let added = with_jobs(backup, |store, records| {
        for Record { job, .. } in records {
            fs::create_dir_all(store.working_directory(&job))?;
            store.write(&format!("{}/{export}{DAMAGED_SUFFIX}", job.key()), &())?;
        }
        Ok(())
    });
    added?.context("the volume is not mounted on this host")
}

fn exports_in(working_directory: &Path) -> Result<Vec<String>> {
    if !working_directory.try_exists()? {
        return Ok(Vec::new());
    }
    Ok(names_in(working_directory)?.iter().filter_map(|name| name.strip_suffix(DAMAGED_SUFFIX)).map(String::from).collect())
}

/// The exports of this VM that have a pending mark.
pub(crate) fn find(backup: &Manifest) -> Result<Vec<String>> {
    let found = with_jobs(backup, |store, records| {
        records.iter().map(|record| exports_in(&store.working_directory(&record.job))).collect::<Result<Vec<_>>>()
    });
    Ok(found?.unwrap_or_default().concat())
}

/// Reads a set with the pending marks of its job, and moves those to the share if it accepts them now.
pub(crate) fn read_set(directory: &Path, working_directory: &Path) -> Result<BackupSet> {
    let mut set = BackupSet::read(directory)?;
    for export in exports_in(working_directory)? {
        let mark = format!("{export}{DAMAGED_SUFFIX}");
        let is_obsolete = !set.names.contains(&export) || set.names.contains(&mark);
        if is_obsolete || File::create_new(directory.join(&mark)).and_then(|_| sync_directory(directory)).is_ok() {
            // The next run tries again.
            let _ = fs::remove_file(working_directory.join(&mark));
        }
        set.damaged.insert(export);
    }
    Ok(set)
}
