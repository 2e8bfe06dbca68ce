//! The sets that are left over when the files of a directory have been divided among its VMs.
//!
//! Invariant: the replica site keeps their recovery points.

use super::catalog::{Catalog, read_state};
use super::neighbors::{self, Neighbor};
use super::register::unregister;
use super::store::{SEND_LOCK, Store};
use crate::rules::manifest::Manifest;
use crate::rules::primary::Role;
use anyhow::{Context, Result};
use luna_client::images::is_medium;
use luna_client::vms::description::is_description;
use std::path::Path;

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

/// Whether each disk of a set's `newest` recovery point has a later one in the set of a described VM. Such a set is neither late, nor
/// part of a failover.
pub(crate) fn is_regrouped(store: &Store, newest: &Manifest) -> bool {
    let continues = |later: &Manifest| {
        // Another cluster may send files with the same paths. After a failover, the volume tells nothing.
        let has_same_origin = later.primary.volume == newest.primary.volume || later.primary.epoch > 1;
        has_same_origin && later.time_ms > newest.time_ms && later.images.iter().any(|image| is_description(image.path.as_ref()))
    };
    let is_successor =
        |set: &Neighbor| set.store.path.parent() == store.path.parent() && set.status.manifest.as_ref().is_some_and(continues);
    let mut disks = newest.disks().filter(|disk| !is_medium(disk.path.as_ref())).peekable();
    disks.peek().is_some() && disks.all(|disk| neighbors::holder_of(store, &disk.path, is_successor).is_some())
}

/// [`is_regrouped`] for a replica directory.
pub fn is_regrouped_set(replica_directory: &Path) -> bool {
    Neighbor::open(replica_directory).is_some_and(|set| set.status.manifest.as_ref().is_some_and(|newest| is_regrouped(&set.store, newest)))
}
