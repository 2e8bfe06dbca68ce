//! Ties versions of a guest's definition and firmware state to the snapshots of its disks.
//!
//! Invariant: an instant lasts as long as any of its snapshots, and keeps its versions from expiring. It follows them when they are moved.

use super::directory::Directory;
use anyhow::Result;
use luna_client::local_time::now_ms;
use luna_client::snapshots::names::snapshot_path;
use luna_inventory::vm_files::FileId;
use luna_inventory::vms::Description;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

const FILE: &str = "instants.json";

/// A guest at the time of a snapshot. Paths are relative to the root of the volume.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Instant {
    /// That of the snapshots.
    pub(crate) name: String,
    pub(crate) time_ms: i64,
    /// It is what a recovery has replaced.
    pub(crate) is_undo: bool,
    pub(crate) description: Description,
    /// The names of the versions, by their suffixes.
    pub(crate) versions: BTreeMap<String, String>,
    /// The identity of each image's snapshot. A later snapshot may get the same name.
    pub(crate) snapshots: BTreeMap<PathBuf, FileId>,
    /// The paths of the snapshots that a backup keeps, which are not named after their images. Release 0.7.0 takes those for lost.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) kept_for_backup: BTreeMap<PathBuf, PathBuf>,
    /// The identities of the images themselves. Release 0.5.0 does not record them.
    #[serde(default)]
    pub(crate) images: BTreeSet<FileId>,
    /// When each backing file without a snapshot had last been written.
    pub(crate) backing_files: BTreeMap<PathBuf, SystemTime>,
    /// Where its files are now, as far as [`Self::follow_moves`] has found them elsewhere.
    #[serde(skip)]
    pub(crate) moves: Moves,
}

/// The present paths of files that have been moved, by their earlier ones. Both are relative to the root of the volume.
#[derive(Clone, Debug, Default)]
pub(crate) struct Moves(BTreeMap<PathBuf, PathBuf>);

impl Moves {
    /// The absolute path of the file that was at `origin`.
    pub(crate) fn locate(&self, root: &Path, origin: &Path) -> PathBuf {
        root.join(self.0.get(origin).map_or(origin, PathBuf::as_path))
    }
}

fn files_of(guest: &Description) -> impl Iterator<Item = &PathBuf> {
    guest.layers().map(|layer| &layer.path).chain(&guest.firmware)
}

impl Instant {
    /// For snapshots that exist already. `images` are absolute.
    pub(crate) fn new(root: &Path, name: &str, description: &Description, images: &[PathBuf]) -> Result<Self> {
        Self::with_snapshots(root, name, description, &images.iter().map(|image| (image.clone(), snapshot_path(image, name))).collect())
    }

    /// `files` has the snapshot of each image.
    pub(crate) fn with_snapshots(root: &Path, name: &str, description: &Description, files: &BTreeMap<PathBuf, PathBuf>) -> Result<Self> {
        let mut snapshots = BTreeMap::new();
        let mut kept_for_backup = BTreeMap::new();
        for (image, snapshot) in files {
            let origin = image.strip_prefix(root)?.to_owned();
            if *snapshot != snapshot_path(image, name) {
                kept_for_backup.insert(origin.clone(), snapshot.strip_prefix(root)?.to_owned());
            }
            snapshots.insert(origin, FileId::of(snapshot)?);
        }
        let chains = description.disks.iter().filter_map(|disk| disk.layers.split_first());
        let lower = chains.filter(|(top, _)| snapshots.contains_key(&top.path)).flat_map(|(_, lower)| lower).map(|layer| &layer.path);
        let date = |path: &PathBuf| Some((path.clone(), crate::host::modified(&root.join(path))?));
        let backing_files = lower.filter(|path| !snapshots.contains_key(*path)).filter_map(date).collect();
        let description = description.clone();
        Ok(Self {
            name: name.to_owned(),
            time_ms: now_ms(),
            is_undo: false,
            description,
            versions: BTreeMap::new(),
            snapshots,
            kept_for_backup,
            images: files.keys().filter_map(|image| FileId::of(image).ok()).collect(),
            backing_files,
            moves: Moves::default(),
        })
    }

    /// Looks for the snapshots that have left their paths beside the files that the guest has at `present`.
    pub(crate) fn follow_moves(&mut self, root: &Path, present: &Description) {
        let mut moves = BTreeMap::new();
        for (image, id) in self.snapshots.iter().filter(|(image, _)| !self.kept_for_backup.contains_key(*image)) {
            let has_snapshot = |path: &PathBuf| FileId::of(&snapshot_path(&root.join(path), &self.name)).is_ok_and(|found| found == *id);
            if !has_snapshot(image) {
                let file_name = image.file_name().unwrap_or_default();
                let mut candidates = files_of(present).flat_map(|path| [path.clone(), path.with_file_name(file_name)]);
                moves.extend(candidates.find(has_snapshot).map(|path| (image.clone(), path)));
            }
        }
        // Backing files and firmware have no snapshots to recognize them by, but move with the directory of an image.
        let is_abandoned = |file: &&PathBuf| !self.snapshots.contains_key(*file) && files_of(present).all(|own| own != *file);
        for file in files_of(&self.description).filter(is_abandoned) {
            let moved_like = |(old, new): (&PathBuf, &PathBuf)| Some(new.parent()?.join(file.strip_prefix(old.parent()?).ok()?));
            let found = moves.iter().filter_map(moved_like).find(|path| root.join(path).exists());
            moves.extend(found.map(|path| (file.clone(), path)));
        }
        self.moves = Moves(moves);
    }

    /// Whether a backup job keeps its snapshots, in the job's own directory.
    pub(crate) fn belongs_to_backup(&self) -> bool {
        !self.kept_for_backup.is_empty()
    }

    /// The absolute path of the snapshot of the image that was at `origin`.
    pub(crate) fn snapshot_of(&self, root: &Path, origin: &Path) -> PathBuf {
        self.kept_for_backup.get(origin).map_or_else(|| snapshot_path(&self.moves.locate(root, origin), &self.name), |path| root.join(path))
    }

    /// The snapshots that have been deleted or replaced.
    pub(crate) fn lost_snapshots(&self, root: &Path) -> Vec<PathBuf> {
        let paths = self.snapshots.iter().map(|(image, id)| (self.snapshot_of(root, image), id));
        paths.filter(|(path, id)| FileId::of(path).ok().as_ref() != Some(id)).map(|(path, _)| path).collect()
    }

    fn has_expired(&self, root: &Path) -> bool {
        self.snapshots.keys().all(|image| matches!(self.snapshot_of(root, image).try_exists(), Ok(false)))
    }
}

/// In the order in which they were recorded.
pub(crate) fn read(directory: &Directory) -> Result<Vec<Instant>> {
    directory.read_list(FILE)
}

pub(crate) fn versions_of(instants: &[Instant]) -> BTreeSet<String> {
    instants.iter().flat_map(|instant| instant.versions.values().cloned()).collect()
}

/// Also forgets the expired instants. Returns the versions that only those have needed.
pub(crate) fn add(directory: &Directory, root: &Path, new: Instant) -> Result<BTreeSet<String>> {
    let mut instants = read(directory)?;
    let needed_before = versions_of(&instants);
    for old in instants.iter_mut().filter(|old| old.has_expired(root)) {
        old.follow_moves(root, &new.description);
    }
    instants.retain(|old| old.name != new.name && !old.has_expired(root));
    instants.push(new);
    directory.write_list(FILE, &instants)?;
    Ok(&needed_before - &versions_of(&instants))
}
