//! Finds the set that replicates a given file, such as the template of a linked clone.

use super::catalog::{Catalog, complete_point, read_state};
use super::fingerprint::differs_in;
use super::recent::Recent;
use super::register::{registered, whole_mount};
use super::status::Status;
use super::store::Store;
use crate::rules::manifest::Manifest;
use crate::rules::primary::{Role, SetState};
use anyhow::Result;
use std::collections::HashMap;
use std::path::{Path, PathBuf};

/// The replica directories that have each path in their newest recovery point.
static HOLDERS: Recent<HashMap<String, Vec<PathBuf>>> = Recent::new();

/// Another set on the same volume.
pub(crate) struct Neighbor {
    pub store: Store,
    pub state: SetState,
    /// As [`current_status`] returns it.
    pub status: Status,
}

impl Neighbor {
    /// A set that cannot be read is of no use to others, and reports that itself.
    pub(crate) fn open(directory: &Path) -> Option<Self> {
        let store = Store::open(directory).ok()?;
        let state = read_state(&store, &[]).ok()??;
        let status = current_status(&store, state.role(&store.volume), &store.files().ok()?).ok()?;
        Some(Self { store, state, status })
    }

    pub(crate) fn is_primary(&self) -> bool {
        self.state.role(&self.store.volume) == Role::Primary
    }

    /// Whether its newest recovery point, which a failover of all sets restores, has the version of a file that `clone` builds on.
    pub(crate) fn has_version_for(&self, clone: &Manifest, path: &str) -> bool {
        self.status.manifest.as_ref().is_some_and(|newest| !differs_in(&self.store, newest, clone, path))
    }
}

/// The status with the manifest of its newest recovery point. On a replica site, that is one which is still complete.
pub(crate) fn current_status(store: &Store, role: Role, files: &[(String, u64)]) -> Result<Status> {
    let mut status = Status::read(store)?;
    if role != Role::Replica && status.manifest.is_some() {
        return Ok(status);
    }
    let mut newest = status.newest.as_deref().map_or(Ok(None), |name| complete_point(store, name, files))?;
    if role == Role::Replica && newest.is_none() {
        newest = Catalog::default().points(store)?.into_iter().rfind(|point| point.is_complete);
        status.newest = newest.as_ref().map(|point| point.name().to_owned());
        status.newest_time_ms = newest.as_ref().map(|point| point.time_ms);
    }
    status.manifest = newest.map(|point| Manifest::clone(&point.manifest));
    Ok(status)
}

/// All registered sets of the volume, including that of `store`.
pub(crate) fn all(store: &Store) -> impl Iterator<Item = Neighbor> + use<> {
    let directories = whole_mount(store).and_then(|root| registered(&root)).unwrap_or_default();
    directories.into_iter().filter_map(|directory| Neighbor::open(&directory))
}

/// Another set that has this path in its newest recovery point.
pub(crate) fn holder_of(store: &Store, path: &str, accepts: impl Fn(&Neighbor) -> bool) -> Option<Neighbor> {
    let has_path = |set: &Neighbor| set.status.manifest.as_ref().is_some_and(|manifest| manifest.image_at(path).is_some());
    let open = |directory: &PathBuf| Neighbor::open(directory).filter(|set| set.store.path != store.path && has_path(set) && accepts(set));
    // Replica directories are usually named after those of their VMs, which saves reading all sets.
    let sibling = path.rsplit('/').nth(1).map(|vm| store.path.with_file_name(vm));
    sibling.as_ref().and_then(open).or_else(|| HOLDERS.get(&store.mount.dir, || index(store)).get(path)?.iter().find_map(open))
}

fn index(store: &Store) -> HashMap<String, Vec<PathBuf>> {
    let mut holders: HashMap<String, Vec<PathBuf>> = HashMap::new();
    for set in all(store) {
        for image in set.status.manifest.into_iter().flat_map(|manifest| manifest.images) {
            holders.entry(image.path).or_default().push(set.store.path.clone());
        }
    }
    holders
}
