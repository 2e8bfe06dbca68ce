//! What a repository knows about a volume: its label, its policies, which of its VMs still exist, and which volume it has replaced.
//!
//! Invariants:
//! - No restore depends on an inventory. A VM that it does not list, or that has been backed up since, counts as current.
//! - A VM counts as gone only if the volume has said that none of its disks exists.

use super::repository::Repository;
use super::set::BackupSet;
use super::share_files;
use anyhow::{Context, Result, ensure};
use luna_client::daemon;
use luna_client::escape::escaped;
use luna_client::snapshots::attribute::volume_of;
use luna_inventory::jobs::JobStore;
use luna_inventory::kubernetes::moved_directory;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::Duration;

const FORMAT: u32 = 1;
const PREDECESSOR_FILE: &str = "restored-from.json";
const LOCK_ATTEMPTS: u32 = 50;
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Whether a VM with backups is still on its volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Presence {
    /// It exists, and a job backs it up.
    Current,
    /// Its disks exist, but it is no longer backed up. They may belong to other VMs by now.
    Unscheduled,
    /// Its disks are gone, possibly by accident.
    Removed,
    /// Its disks are gone, and an administrator has confirmed that with `--forget`.
    Forgotten,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct VmEntry {
    presence: Presence,
    /// The time of the last backup, unless the VM is current.
    last_backup_ms: Option<i64>,
    disks: Vec<String>,
}

/// The volume from whose backups another one was first filled.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Predecessor {
    pub volume: String,
    /// The time of its newest backup then. A later one proves that it was not lost.
    pub last_backup_ms: i64,
    /// So does another [`Inventory::revision`], which takes only an hour, and needs no clock.
    pub revision: u64,
}

impl Predecessor {
    pub(crate) fn of(store: &JobStore) -> Result<Option<Self>> {
        store.read(PREDECESSOR_FILE)
    }

    pub(crate) fn save(&self, store: &JobStore) -> Result<()> {
        store.write(PREDECESSOR_FILE, self)
    }
}

/// The file `luna-volume.UUID.json` of a repository.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inventory {
    format: u32,
    /// A random number that changes with each update.
    pub(crate) revision: u64,
    /// As given to `luna mkfs`.
    pub label: String,
    /// The path of the repository on the hosts of the volume.
    pub repository: String,
    /// Those of `luna protect`. Whoever can write to the share can change them.
    pub policies: serde_json::Value,
    pub(crate) predecessor: Option<Predecessor>,
    vms: BTreeMap<String, VmEntry>,
}

fn path_of(repository: &Repository, volume: &str) -> PathBuf {
    repository.path.join(format!("luna-volume.{}.json", super::repository::label(volume)))
}

fn has_any(store: &JobStore, disks: &[String]) -> bool {
    let is_gone = |disk: &String| store.absolute(disk).symlink_metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound);
    // A VM whose disks all have `backup=0` lists none.
    disks.is_empty() || !disks.iter().all(is_gone)
}

impl VmEntry {
    fn of_set(set: &BackupSet) -> Option<Self> {
        let newest = set.backups.last()?;
        let disks = newest.essential_files().map(|file| file.path.clone()).collect();
        Some(Self { presence: Presence::Unscheduled, last_backup_ms: Some(newest.time_ms), disks })
    }
}

impl Inventory {
    /// `None` if only an earlier release has backed up the volume.
    pub(crate) fn read(repository: &Repository, volume: &str) -> Result<Option<Self>> {
        let path = path_of(repository, volume);
        let read = || -> Result<Self> {
            let inventory: Self = serde_json::from_slice(&share_files::read(&path)?)?;
            ensure!(inventory.format == FORMAT, "it was written by a newer release of luna");
            Ok(inventory)
        };
        path.exists().then(read).transpose().with_context(|| format!("cannot read {}", escaped(&path)))
    }

    pub(crate) fn presence(&self, set: &BackupSet) -> Presence {
        let newest_ms = set.backups.last().map(|newest| newest.time_ms);
        self.vms.get(&set.source).filter(|vm| vm.last_backup_ms >= newest_ms).map_or(Presence::Current, |vm| vm.presence)
    }

    /// Brings the inventory of a volume up to date.
    pub fn publish(store: &JobStore, repository: &Repository, policies: serde_json::Value) -> Result<()> {
        repository.require_own(store)?;
        let try_lock = |attempt: u32| {
            std::thread::sleep(LOCK_POLL_INTERVAL * attempt.min(1));
            store.try_lock(&repository.key("inventory")).transpose()
        };
        let _lock = (0..LOCK_ATTEMPTS).find_map(try_lock).context("another command is updating it")??;
        let volume = volume_of(&store.root)?;
        let inventory = Self {
            format: FORMAT,
            revision: fastrand::u32(1..).into(),
            label: daemon::status(&store.root)?.fields.volume.label,
            repository: repository.target(),
            policies,
            predecessor: Predecessor::of(store)?,
            vms: Self::find_vms(store, repository, &volume)?,
        };
        // Below the mount point of a volume that has just been unmounted, all disks seem to be gone.
        ensure!(volume_of(&store.root)? == volume, "{} is no longer mounted", escaped(&store.root));
        share_files::write_json(&path_of(repository, &volume), &volume, &inventory)
    }

    fn find_vms(store: &JobStore, repository: &Repository, volume: &str) -> Result<BTreeMap<String, VmEntry>> {
        let mut vms = BTreeMap::new();
        for record in repository.records(store)? {
            let Some(newest) = record.newest else { continue };
            let disks: Vec<String> = newest.disks.into_iter().map(|disk| disk.path).collect();
            // The job of a claim that has moved lasts until the claim has a backup under its new path.
            let entry = if has_any(store, &disks) || moved_directory(&store.root, &record.job.source).is_some() {
                VmEntry { presence: Presence::Current, last_backup_ms: None, disks }
            } else {
                VmEntry { presence: Presence::Removed, last_backup_ms: Some(newest.time_ms), disks }
            };
            vms.insert(record.job.source, entry);
        }
        let scheduled: BTreeSet<PathBuf> = vms.keys().map(|source| repository.set_directory(volume, source)).collect();
        for set in repository.sets_of(volume, |directory| !scheduled.contains(directory))? {
            let Some(mut entry) = VmEntry::of_set(&set) else { continue };
            if !has_any(store, &entry.disks) {
                entry.presence = Presence::Forgotten;
            }
            vms.insert(set.source, entry);
        }
        Ok(vms)
    }
}
