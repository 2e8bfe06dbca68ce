//! Everything that a repository holds: the sets of all volumes, and how those volumes are related.

use super::inventory::{Inventory, Predecessor, Presence};
use super::manifest::Manifest;
use super::owners::Names;
use super::pending_marks;
use super::repository::Repository;
use super::set::{BackupSet, Placement};
use anyhow::Result;
use luna_client::failure::one_line;
use luna_client::local_time::from_unix_ms;
use luna_client::progress;
use luna_inventory::jobs::JobStore;
use luna_inventory::vm_files::Role;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// A volume that has backups in the repository, or that is being filled from them.
#[derive(Debug, Default)]
struct Volume {
    inventory: Inventory,
    last_backup_ms: Option<i64>,
}

/// The content of a repository when it was read.
#[derive(Debug)]
pub struct Catalog {
    /// Where it is.
    pub repository: Repository,
    pub(crate) sets: Vec<BackupSet>,
    volumes: BTreeMap<String, Volume>,
    pub(crate) pending_marks: pending_marks::Finder,
}

impl Catalog {
    /// Reads all manifests and inventories.
    pub fn read(repository: Repository) -> Result<Self> {
        let sets = repository.sets()?;
        let mut volumes = BTreeMap::<String, Volume>::new();
        for newest in sets.iter().filter(|set| !set.is_from_script).filter_map(|set| set.backups.last()) {
            let volume = volumes.entry(newest.volume.clone()).or_default();
            volume.last_backup_ms = volume.last_backup_ms.max(Some(newest.time_ms));
        }
        for (uuid, volume) in &mut volumes {
            match Inventory::read(&repository, uuid) {
                Ok(inventory) => volume.inventory = inventory.unwrap_or_default(),
                Err(error) => progress::warn(format!("{}; all VMs of that volume count as current", one_line(&error))),
            }
        }
        Ok(Self { repository, sets, volumes, pending_marks: pending_marks::Finder::default() })
    }

    /// Adds what a volume knows about its predecessor, which reaches the repository only with its first backups.
    pub(crate) fn consult(&mut self, volume: &str, store: &JobStore) {
        if let Ok(Some(predecessor)) = Predecessor::of(store) {
            self.volumes.entry(volume.to_owned()).or_default().inventory.predecessor = Some(predecessor);
        }
    }

    /// It is empty if only an earlier release has backed up the volume.
    pub fn inventory(&self, volume: &str) -> Option<&Inventory> {
        self.volumes.get(volume).map(|volume| &volume.inventory)
    }

    /// The label of a volume, if it is known.
    pub fn label(&self, volume: &str) -> Option<&str> {
        Some(self.inventory(volume)?.label.as_str()).filter(|label| !label.is_empty())
    }

    /// `None` if the repository has no backup of this volume.
    pub fn last_backup_ms(&self, volume: &str) -> Option<i64> {
        self.volumes.get(volume)?.last_backup_ms
    }

    /// Whether the VM of a set still exists.
    pub fn presence(&self, set: &BackupSet) -> Presence {
        if set.is_former {
            return Presence::Forgotten;
        }
        set.volume().and_then(|volume| self.inventory(volume)).map_or(Presence::Current, |inventory| inventory.presence(set))
    }

    fn predecessor(&self, volume: &str) -> Option<&str> {
        let predecessor = self.inventory(volume)?.predecessor.as_ref()?;
        let now = self.as_predecessor(&predecessor.volume)?;
        (now.last_backup_ms <= predecessor.last_backup_ms && now.revision == predecessor.revision).then_some(&predecessor.volume)
    }

    /// The last signs of life of a volume.
    pub(crate) fn as_predecessor(&self, volume: &str) -> Option<Predecessor> {
        Some(Predecessor {
            volume: volume.to_owned(),
            last_backup_ms: self.last_backup_ms(volume)?,
            revision: self.inventory(volume)?.revision,
        })
    }

    /// A volume, the one that it has replaced, and so on.
    pub(crate) fn lineage<'a>(&'a self, volume: &'a str) -> Vec<&'a str> {
        let mut seen = BTreeSet::new();
        std::iter::successors(Some(volume), |later| self.predecessor(later)).take_while(|volume| seen.insert(*volume)).collect()
    }

    /// Whether `later` has replaced `earlier`, directly or not.
    pub(crate) fn succeeds(&self, later: &str, earlier: &str) -> bool {
        later != earlier && self.lineage(later).contains(&earlier) && !self.lineage(earlier).contains(&later)
    }

    /// Those of these volumes that none of the others has replaced.
    pub(crate) fn latest_of<'a>(&self, volumes: &BTreeSet<&'a str>) -> Vec<&'a str> {
        volumes.iter().copied().filter(|volume| !volumes.iter().any(|other| self.succeeds(other, volume))).collect()
    }

    /// The other sets that have the guest or the disks of a VM, the most recent first. Each is reduced to that guest, or to those files.
    pub fn earlier_history(&self, set: &BackupSet) -> Vec<BackupSet> {
        let Some(volume) = set.volume().filter(|_| set.placement == Placement::Original) else { return Vec::new() };
        let lineage = self.lineage(volume);
        let mut paths = BTreeSet::new();
        for backup in &set.backups {
            let own_files = backup.files.iter().filter(|file| file.role != Role::Dependency && !backup.media.contains_key(&file.path));
            paths.extend(own_files.map(|file| file.path.as_str()));
        }
        let mut history = Vec::new();
        for other in self.sets.iter().filter(|other| other.directory != set.directory && other.placement == Placement::Original) {
            if other.volume().is_some_and(|volume| lineage.contains(&volume)) {
                if other.source == set.source {
                    history.push(other.clone());
                } else if other.has_moved_to(set) {
                    history.push(other.moved_to(set));
                } else if other.owners().contains(&set.owner()) {
                    // A backup without a definition may have the disks of other guests too.
                    let (whole, rest) = other.backups_of(set.owner()).cloned().partition(|backup| backup.sighting.is_defined());
                    let whole = BackupSet { backups: whole, ..other.clone() };
                    let former_paths = whole.backups.iter().flat_map(|backup| backup.disks()).map(|disk| disk.path.as_str());
                    let paths = former_paths.chain(paths.iter().copied()).collect();
                    history.extend(BackupSet { backups: rest, ..other.clone() }.narrowed(&set.source, &paths));
                    history.push(whole);
                } else {
                    history.extend(other.narrowed(&set.source, &paths));
                }
            }
        }
        for earlier in &mut history {
            if let Some(name) = &set.selected_name {
                let mut owners = earlier.owners_called(name, Names::Last);
                owners.insert(set.owner());
                earlier.backups.retain(|backup| owners.contains(&backup.owner) || !backup.sighting.is_defined());
            }
            earlier.backups.retain(|backup| backup.files.iter().any(|file| !backup.media.contains_key(&file.path)));
        }
        history.retain(|earlier| !earlier.backups.is_empty());
        history.sort_by_key(|earlier| Reverse(earlier.backups.last().map(|newest| newest.time_ms)));
        history
    }

    /// Whether one of `sets` continues the VM of `set` on a volume that has replaced its own.
    pub fn is_superseded(&self, set: &BackupSet, sets: &[BackupSet]) -> bool {
        let namesakes = sets.iter().filter(|other| other.source == set.source);
        namesakes.filter_map(|other| other.volume().zip(set.volume())).any(|(later, earlier)| self.succeeds(later, earlier))
    }

    /// Whether one of `sets` continues the Kubernetes claim of `set` in another namespace. Restoring both would give two images one ID.
    pub(crate) fn has_moved(&self, set: &BackupSet, sets: &[BackupSet]) -> bool {
        let successors = sets.iter().filter(|other| set.has_moved_to(other));
        successors.filter_map(|other| other.volume().zip(set.volume())).any(|(later, earlier)| self.lineage(later).contains(&earlier))
    }

    /// Whether the guest of `set` has left its path, and one of `sets` has later backups of it under another one.
    pub(crate) fn is_continued_elsewhere(&self, set: &BackupSet, sets: &[BackupSet]) -> bool {
        let Some(last) = set.backups.last().filter(|_| self.presence(set) != Presence::Current) else { return false };
        let mut others = sets.iter().filter(|other| other.source != set.source).filter_map(|other| other.backups.last());
        others
            .any(|later| later.owner == last.owner && later.time_ms > last.time_ms && self.lineage(&later.volume).contains(&&*last.volume))
    }

    /// The path of the VM that the guest of a backup is now, if that guest still exists and has moved.
    pub fn new_path_of(&self, backup: &Manifest) -> Option<&str> {
        let continues = |set: &&BackupSet| {
            let Some(newest) = set.backups.last() else { return false };
            let exists = matches!(self.presence(set), Presence::Current | Presence::Unscheduled);
            exists && newest.owner == backup.owner && self.lineage(&newest.volume).contains(&backup.volume.as_str())
        };
        // The number of a VM without a definition holds only within its set.
        if !backup.sighting.is_defined() {
            return None;
        }
        self.sets.iter().filter(|set| set.source != backup.source).find(continues).map(|set| set.source.as_str())
    }

    /// What helps an administrator to recognize a volume. It is not escaped.
    pub fn describe(&self, volume: &str) -> String {
        let mut facts: Vec<String> = self.label(volume).map(|label| format!("label {label}")).into_iter().collect();
        facts.extend(self.last_backup_ms(volume).and_then(from_unix_ms).map(|time| format!("last backup {time}")));
        facts.extend(self.predecessor(volume).map(|earlier| format!("restored from {earlier:.8}")));
        facts.join(", ")
    }
}
