//! The sets that are left over when the files of a directory have been divided among its VMs, or when a guest or a claim has moved.
//!
//! Invariant: the replica site keeps their recovery points.

use super::catalog::{Catalog, Point, newest_point, read_state};
use super::guests::description_in;
use super::neighbors::{self, Neighbor};
use super::register::{registered, unregister, whole_mount};
use super::store::{SEND_LOCK, Store};
use crate::rules::manifest::Manifest;
use crate::rules::primary::Role;
use anyhow::{Context, Result};
use luna_client::images::is_medium;
use luna_inventory::kubernetes::{self, Location};
use luna_inventory::vms::description::{Description, is_description};
use std::path::{Path, PathBuf};

/// Stops monitoring a set at its primary site, and frees the snapshots that it keeps for the next round. Another round would resume it.
pub fn retire(replica_directory: &Path) -> Result<()> {
    if !replica_directory.try_exists()? {
        return Ok(());
    }
    let store = Store::open(replica_directory)?;
    let _turn = store.try_lock(SEND_LOCK)?.context("another luna send is using the set")?;
    let lock = store.lock_state()?;
    let points = Catalog::default().points(&store)?;
    let Some(state) = read_state(&store, &points)?.filter(|state| state.role(&store.volume) == Role::Primary) else { return Ok(()) };
    lock.delete(points.iter().filter(|point| point.manifest.primary.is_same(&state.primary)))?;
    unregister(&store)
}

fn follows(later: &Manifest, newest: &Manifest) -> bool {
    // Another cluster may send files with the same paths. After a failover, the volume tells nothing.
    let has_same_origin = later.primary.volume == newest.primary.volume || later.primary.epoch > 1;
    has_same_origin && later.time_ms > newest.time_ms
}

/// Whether a recovery point of another set beside it can take over disks from `newest`.
fn continues(later: &Manifest, newest: &Manifest) -> bool {
    follows(later, newest) && later.images.iter().any(|image| is_description(image.path.as_ref()))
}

/// Whether a recovery point of another set has the Kubernetes claim of `newest` in another namespace.
fn continues_claim(later: &Manifest, newest: &Manifest) -> bool {
    follows(later, newest) && has_moved_all_disks(newest, |path| later.disks().any(|disk| kubernetes::is_move(path, &disk.path)))
}

/// A policy names the set of a claim after its directory, which saves reading all other sets.
fn has_claim_moved(store: &Store, newest: &Manifest) -> bool {
    let Some(claim) = newest.disks().find_map(|disk| Location::parse(disk.path.as_ref())) else { return false };
    let directories = whole_mount(store).and_then(|root| registered(&root)).unwrap_or_default();
    let namesakes = directories.iter().filter(|directory| directory.to_string_lossy().ends_with(claim.name));
    namesakes.filter_map(|directory| Neighbor::open(directory)?.status.manifest).any(|later| continues_claim(&later, newest))
}

fn has_moved_all_disks(newest: &Manifest, has_moved: impl Fn(&str) -> bool) -> bool {
    let mut disks = newest.disks().filter(|disk| !is_medium(disk.path.as_ref())).peekable();
    disks.peek().is_some() && disks.all(|disk| has_moved(&disk.path))
}

/// Whether each disk of a set's `newest` recovery point has a later one in the set of a described VM or a moved claim. Such a set is
/// neither late, nor part of a failover.
pub(crate) fn is_regrouped(store: &Store, newest: &Manifest) -> bool {
    let is_successor = |set: &Neighbor| {
        set.store.path.parent() == store.path.parent() && set.status.manifest.as_ref().is_some_and(|later| continues(later, newest))
    };
    has_claim_moved(store, newest) || has_moved_all_disks(newest, |path| neighbors::holder_of(store, path, is_successor).is_some())
}

/// Those of these replica directories whose disks now belong to described VMs. This reads the recovery points themselves, because the
/// status of a set that has just failed over names none.
pub(crate) fn regrouped_among<'a>(directories: impl Iterator<Item = &'a PathBuf>) -> Vec<PathBuf> {
    let sets: Vec<_> = directories.filter_map(|directory| Some((directory, newest_point(directory)?.1.manifest))).collect();
    let has_successors = |directory: &Path, newest: &Manifest| {
        let successors = sets.iter().filter(|(other, later)| other.parent() == directory.parent() && continues(later, newest));
        has_moved_all_disks(newest, |path| successors.clone().any(|(_, later)| later.image_at(path).is_some()))
    };
    sets.iter().filter(|(directory, newest)| has_successors(directory, newest)).map(|(directory, _)| (*directory).clone()).collect()
}

/// The sets of the guests and claims that have moved to another directory, each with a set that has a later recovery point of them.
pub(crate) fn superseded_among(sets: &[(PathBuf, Point)]) -> Vec<(PathBuf, PathBuf)> {
    let described = sets.iter().filter_map(|(directory, point)| Some((directory, &*point.manifest, description_in(directory, point)?)));
    let guests = Vec::from_iter(described);
    let mut superseded = Vec::new();
    for (directory, manifest, earlier) in &guests {
        let is_successor = |(_, later, guest): &&(&PathBuf, &Manifest, Description)| {
            // One UUID cannot be defined twice, even if two volumes have given it different numbers.
            let has_same_uuid = guest.uuid.is_some() && guest.uuid == earlier.uuid;
            let has_same_number = guest.owner.is_some() && guest.owner == earlier.owner;
            let is_same = has_same_uuid || has_same_number;
            // A guest with disks on two volumes has a set for each.
            let is_whole = || guest.disks.iter().all(|disk| !disk.layers.is_empty());
            is_same && continues(later, manifest) && (is_whole() || manifest.primary.volume == later.primary.volume)
        };
        let newest = guests.iter().filter(is_successor).max_by_key(|(_, later, _)| later.time_ms);
        superseded.extend(newest.map(|(successor, ..)| ((*directory).clone(), (*successor).clone())));
    }
    for (directory, point) in sets {
        let successor = sets.iter().find(|(_, later)| continues_claim(&later.manifest, &point.manifest));
        superseded.extend(successor.map(|(successor, _)| (directory.clone(), successor.clone())));
    }
    superseded
}
