//! Remembers which disks have been restored to a volume, until a restore of all VMs has succeeded.
//!
//! VMs are started as they arrive. A repeated restore must neither compare them again nor take their new content for a conflict.

use super::choice::Choice;
use anyhow::Result;
use luna_inventory::jobs::JobStore;
use luna_inventory::vm_files::FileId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const FILE: &str = "restored-disks.json";

#[derive(Serialize, Deserialize)]
struct RestoredDisk {
    id: FileId,
    backup: String,
}

/// By their paths. Losing this costs only time.
fn read(store: &JobStore) -> BTreeMap<String, RestoredDisk> {
    store.read(FILE).ok().flatten().unwrap_or_default()
}

pub(super) fn add(store: &JobStore, choice: &Choice) -> Result<()> {
    let mut disks = read(store);
    for disk in choice.backup.essential_files() {
        disks.insert(disk.path.clone(), RestoredDisk { id: FileId::of(&store.absolute(&disk.path))?, backup: choice.backup.name.clone() });
    }
    store.write(FILE, &disks)
}

/// Whether the VM is complete, and its disks come from this backup, or are the very ones of which it was made.
pub(super) fn contains(store: &JobStore, Choice { backup, .. }: &Choice) -> bool {
    let disks = read(store);
    let has_disks = backup.essential_files().all(|disk| {
        let restored = disks.get(&disk.path).filter(|restored| restored.backup == backup.name || restored.id == disk.id);
        restored.is_some_and(|restored| FileId::of(&store.absolute(&disk.path)).ok() == Some(restored.id))
    });
    has_disks && backup.files.iter().all(|file| store.absolute(&file.path).exists())
}

pub(super) fn clear(store: &JobStore) {
    // It need not exist.
    let _ = std::fs::remove_file(store.path(FILE));
}
