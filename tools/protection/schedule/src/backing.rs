//! Keeps the snapshots that are backing files from expiring, which would destroy the disks that build on them.
//!
//! Invariant: a run deletes nothing before it has read the headers of all images on the volume.

use super::mark;
use anyhow::{Context, Result};
use luna_client::escape::escaped;
use luna_client::file_flags::require_unprotected;
use luna_client::snapshots::new_file::make_durable;
use luna_client::{concurrent, progress};
use luna_inventory::jobs::JobStore;
use luna_inventory::vm_files::FileId;
use luna_inventory::vms::Inventory;
use luna_inventory::vms::overlays::{Dependents, Need};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// Why a snapshot that has expired must stay, if it must.
pub(super) fn need_for(dependents: &Dependents, snapshot: &Path) -> Result<Option<Need>> {
    let is_noted = Note::of(snapshot)?.map_or(Ok(false), |note| note.exists())?;
    if is_noted { Ok(Some(Need::BackingFile)) } else { dependents.need_for(snapshot) }
}

/// A VM that cannot be examined is reported by its own job.
fn needed_by(inventory: &Inventory, sources: &[PathBuf]) -> BTreeSet<PathBuf> {
    concurrent::map(sources, |source| inventory.dependencies(source).unwrap_or_default()).into_iter().flatten().collect()
}

/// Says that a snapshot is a backing file, while it is immutable and so cannot lose its mark.
struct Note {
    store: JobStore,
    name: String,
    id: FileId,
}

impl Note {
    /// `None` without access to the store, which needs root and a mount of the whole volume.
    fn of(snapshot: &Path) -> Result<Option<Self>> {
        let Some((store, _)) = JobStore::holding(snapshot).ok().filter(|_| rustix::process::geteuid().is_root()) else { return Ok(None) };
        let id = FileId::of(snapshot)?;
        Ok(Some(Self { store, name: format!("{}.backing", id.inode), id }))
    }

    fn exists(&self) -> Result<bool> {
        Ok(self.store.read(&self.name)? == Some(self.id))
    }
}

/// If a backing file is a scheduled snapshot, takes it out of its schedule.
pub fn keep_backing_file(file: &Path) -> Result<()> {
    if !mark::is_marked(file)? {
        return Ok(());
    }
    let note = Note::of(file)?;
    if require_unprotected(file).is_err() {
        return note.filter(|note| !note.exists().unwrap_or(false)).map_or(Ok(()), |note| note.store.write(&note.name, &note.id));
    }
    let shown = escaped(file);
    if mark::remove(file).with_context(|| format!("the backing file {shown} will expire, and cannot be taken out of its schedule"))? {
        progress::notice(format!("{shown} is a backing file, so it has left its schedule; it stays until you delete it with rm"));
        make_durable(file)?;
        if let Some(note) = note {
            // It exists only if the file was immutable.
            let _ = std::fs::remove_file(note.store.path(&note.name));
        }
    }
    Ok(())
}

/// Keeps the backing files of these VMs, before a schedule is run for each of them separately.
pub fn keep_backing_files_of(inventory: &Inventory, sources: &[PathBuf]) {
    for file in needed_by(inventory, sources) {
        // The run for the VM tries again, and reports the failure.
        let _ = keep_backing_file(&file);
    }
}
