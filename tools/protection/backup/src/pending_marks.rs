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
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};

/// Calls `work` with the records of all backup jobs of a volume. `None` if that is not mounted here.
fn with_all_jobs<T>(volume: &str, work: impl FnOnce(&JobStore, Vec<Record>) -> Result<T>) -> Result<Option<T>> {
    let Some(mount) = Mounted::mount_of(volume)?.filter(Mount::is_whole) else { return Ok(None) };
    let _lun = require_lun(&mount, None)?;
    let store = JobStore { root: mount.dir };
    let mut records = store.records()?;
    records.retain(|record| record.job.kind == JobKind::Backup);
    work(&store, records).map(Some)
}

/// The same for the jobs of this VM, of which there can be several, since a share may have several paths.
pub(crate) fn with_jobs<T>(backup: &Manifest, work: impl FnOnce(&JobStore, Vec<Record>) -> Result<T>) -> Result<Option<T>> {
    with_all_jobs(&backup.volume, |store, mut records| {
        records.retain(|record| record.job.source == backup.source);
        work(store, records)
    })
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

/// The working directories of the backup jobs on one volume, by the sources of their VMs.
type WorkingDirectories = BTreeMap<String, Vec<PathBuf>>;

/// Finds the pending marks of many VMs. It reads the records of a volume only once.
#[derive(Debug, Default)]
pub(crate) struct Finder(RefCell<BTreeMap<String, WorkingDirectories>>);

impl Finder {
    /// The exports of this VM that have a pending mark.
    pub(crate) fn find(&self, backup: &Manifest) -> Result<Vec<String>> {
        let mut volumes = self.0.borrow_mut();
        if !volumes.contains_key(&backup.volume) {
            let found = with_all_jobs(&backup.volume, |store, records| {
                let mut directories = WorkingDirectories::new();
                for Record { job, .. } in records {
                    directories.entry(job.source.clone()).or_default().push(store.working_directory(&job));
                }
                Ok(directories)
            });
            volumes.insert(backup.volume.clone(), found?.unwrap_or_default());
        }
        let directories = volumes[&backup.volume].get(&backup.source).into_iter().flatten();
        Ok(directories.map(|directory| exports_in(directory)).collect::<Result<Vec<_>>>()?.concat())
    }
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
