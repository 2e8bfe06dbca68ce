//! Tells the repository that a volume uses from another one at the same path, such as one below the mount point of the share.
//!
//! The marker file holds a random ID, and the volume remembers it for each path.
//!
//! Invariant: a volume changes to another ID only by `luna backup init`, or if that repository has one of its newest backups.

use super::history;
use super::repository::{MARKER, NotMounted, Repository};
use super::set::BackupSet;
use super::share_files;
use anyhow::{Context, Result, ensure};
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::lun_check::require_lun;
use luna_client::snapshots::attribute::volume_of;
use luna_client::{mounts, progress};
use luna_inventory::jobs::{Job, JobStore, Record};

const ID_PREFIX: &str = "Repository ID: ";

impl Repository {
    /// `None` if an earlier release has created the marker. If several hosts have added an ID at the same time, the first one counts.
    fn id(&self) -> Result<Option<String>> {
        let marker = self.path.join(MARKER);
        let bytes = share_files::read(&marker).with_context(|| format!("cannot read {}", escaped(&marker)))?;
        Ok(String::from_utf8_lossy(&bytes).lines().find_map(|line| Some(format!("{:.32}", line.strip_prefix(ID_PREFIX)?.trim()))))
    }

    fn binding(&self) -> String {
        self.key("repository-id")
    }

    /// Makes this the repository that the volume expects at its path.
    fn bind(&self, store: &JobStore) -> Result<()> {
        if self.id()?.is_none() {
            self.add_to_marker(&format!("{ID_PREFIX}{:032x}", fastrand::u128(..)))?;
        }
        store.write(&self.binding(), &self.id()?.context("its marker has just been replaced")?)
    }

    /// Fails unless this volume may write its backups here.
    pub fn require_own(&self, store: &JobStore) -> Result<()> {
        self.require_mounted()?;
        let expected: Option<String> = store.read(&self.binding())?;
        if expected.is_some() && expected == self.id()? {
            return Ok(());
        }
        let volume = volume_of(&store.root)?;
        let mut records = self.records(store)?;
        records.retain(|record| record.newest.is_some());
        let has_newest = |record: &Record| {
            let time_ms = record.newest.as_ref().map(|newest| newest.time_ms);
            BackupSet::read(&self.set_directory(&volume, &record.job.source))
                .is_ok_and(|set| set.backups.iter().any(|backup| Some(backup.time_ms) == time_ms))
        };
        let is_first_use = expected.is_none() && records.is_empty();
        ensure!(is_first_use || records.iter().any(has_newest), NotMounted::replaced(self));
        // A full share or volume must not prevent the backup that would make room.
        if let Err(error) = self.bind(store) {
            progress::warn(format!("cannot record the ID of {}: {}", escaped(&self.path), one_line(&error)));
        }
        Ok(())
    }

    /// The record with the present state of its set.
    fn inspect(&self, store: &JobStore, mut record: Record) -> Result<Record> {
        let directory = self.set_directory(&volume_of(&store.root)?, &record.job.source);
        let set = if directory.try_exists()? { BackupSet::read(&directory)? } else { BackupSet::default() };
        history::compare(&mut record, &set);
        Ok(record)
    }

    /// A VM of this volume that has an unconfirmed loss of backups here. The set of `inspected` is read, and the others count as last seen.
    pub fn find_loss(&self, store: &JobStore, inspected: &Record) -> Result<Option<Job>> {
        let others = self.records(store)?.into_iter().filter(|record| record.job != inspected.job);
        let mut records = std::iter::once(self.inspect(store, inspected.clone())?).chain(others);
        Ok(records.find(|record| record.history.has_unconfirmed_loss()).map(|record| record.job))
    }

    /// Notes what a replacement lacks, before any job runs with it. A job that is running does that itself.
    fn note_losses(&self, store: &JobStore) -> Result<()> {
        for Record { job, .. } in self.records(store)? {
            if let Some(_lock) = store.try_lock(&job.key())? {
                store.save(&self.inspect(store, store.record(&job))?)?;
            }
        }
        Ok(())
    }

    /// Lets the volumes of this host use the directory in place of the repository that they have had at its path.
    pub fn accept_as_replacement(&self) -> Result<()> {
        self.init()?;
        for mount in mounts::all_members()?.into_iter().filter(|mount| mount.is_whole() && !mount.is_read_only) {
            let store = JobStore { root: mount.dir.clone() };
            let rebind = || -> Result<()> {
                let _lun = require_lun(&mount, None)?;
                if !store.path(&self.binding()).exists() && self.records(&store)?.is_empty() {
                    return Ok(());
                }
                self.note_losses(&store).and(self.bind(&store))
            };
            if let Err(error) = rebind() {
                progress::fall_short(format!("cannot tell the volume on {} of this repository: {}", escaped(&mount.dir), one_line(&error)));
            }
        }
        Ok(())
    }
}
