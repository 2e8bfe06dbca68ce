//! Offers the snapshots from which the newest backup was exported as a snapshot of the VM.
//!
//! Invariant: only its name selects it, because the next backup or a lack of space deletes it without notice.

use super::stored::record;
use crate::store::directory::Directory;
use crate::store::instants::{self, Instant};
use anyhow::Result;
use luna_inventory::jobs::JobStore;
use luna_inventory::vm_files::{Role, VmFile};
use luna_inventory::vms::{Catalog, Description};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// The snapshot that a backup job keeps of a VM.
pub struct BackupSnapshot {
    /// What `luna vm rollback --at` takes.
    pub name: String,
    /// When it was taken.
    pub time_ms: i64,
    /// Relative to the root of the volume.
    pub images: Vec<PathBuf>,
}

fn guest_at(store: &JobStore, source: &Path) -> Result<Option<Description>> {
    Ok(Catalog::read(store)?.descriptions().get(source).filter(|guest| !guest.is_vacated).cloned())
}

impl BackupSnapshot {
    /// The name for a backup.
    pub fn name_for(backup: &str) -> String {
        format!("backup.{backup}")
    }

    /// Ties the saved definition and firmware state of a VM, if it has any, to the new snapshots of these files.
    pub fn record<'a>(store: &JobStore, source: &Path, backup: &str, files: impl Iterator<Item = (&'a VmFile, PathBuf)>) -> Result<()> {
        let Some(guest) = guest_at(store, source)? else { return Ok(()) };
        let is_written = |file: &VmFile| file.role == Role::Disk || guest.firmware.iter().any(|path| store.root.join(path) == file.path);
        // A link stands for a file that is a snapshot itself, or has two names.
        let files = files.filter(|(file, snapshot)| is_written(file) && !snapshot.is_symlink());
        let files = BTreeMap::from_iter(files.map(|(file, snapshot)| (file.path.clone(), snapshot)));
        if files.is_empty() {
            return Ok(());
        }
        record(store, &guest, Instant::with_snapshots(&store.root, &Self::name_for(backup), &guest, &files)?)
    }

    /// The complete ones of the VM at this absolute path. It has at most one for each repository.
    pub fn all_of(store: &JobStore, source: &Path) -> Result<Vec<Self>> {
        let Some(guest) = guest_at(store, source)? else { return Ok(Vec::new()) };
        let recorded = instants::read(&Directory::of(store, &guest))?.into_iter();
        let complete = recorded.filter(|instant| instant.belongs_to_backup() && instant.lost_snapshots(&store.root).is_empty());
        Ok(complete
            .map(|instant| Self { name: instant.name, time_ms: instant.time_ms, images: instant.snapshots.into_keys().collect() })
            .collect())
    }
}
