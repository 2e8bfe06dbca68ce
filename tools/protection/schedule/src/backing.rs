//! Keeps the snapshots that are backing files from expiring, which would destroy the disks that build on them.
//!
//! Invariant: a run deletes nothing before it has read the headers of all its images.

use super::mark;
use anyhow::{Context, Result};
use luna_client::escape::escaped;
use luna_client::file_flags::require_unprotected;
use luna_client::images::vm::FileId;
use luna_client::jobs::JobStore;
use luna_client::snapshots::new_file::make_durable;
use luna_client::vms::Inventory;
use luna_client::{concurrent, progress};
use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// The backing files of all images of a run. Most runs delete nothing, so the search waits for the first question.
#[derive(Default)]
pub(super) struct BackingFiles {
    trees: Vec<PathBuf>,
    found: OnceCell<BTreeSet<PathBuf>>,
}

impl BackingFiles {
    /// The group that is being pruned, and those before it, have already kept theirs. So only directory trees need a search.
    pub(super) fn below(trees: &BTreeSet<PathBuf>) -> Self {
        Self { trees: trees.iter().cloned().collect(), found: OnceCell::new() }
    }

    pub(super) fn contains(&self, snapshot: &Path) -> Result<bool> {
        let search = || self.trees.iter().flat_map(|tree| needed_below(tree)).collect();
        if self.found.get_or_init(search).contains(snapshot) {
            return Ok(true);
        }
        Note::of(snapshot)?.map_or(Ok(false), |note| note.exists())
    }
}

fn needed_below(tree: &Path) -> BTreeSet<PathBuf> {
    let Ok(mut inventory) = Inventory::holding(tree) else { return BTreeSet::new() };
    let sources = inventory.users_of(tree);
    needed_by(&inventory, &Vec::from_iter(sources))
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
