//! Whether a VM uses the images of a set.

use super::recent::Recent;
use super::register::whole_mount;
use super::store::Store;
use crate::rules::manifest::Manifest;
use crate::rules::primary::SetState;
use luna_client::daemon;
use std::collections::HashSet;
use std::os::unix::fs::MetadataExt;

/// The inodes of the images that any host has open for writing. A daemon does not always know their paths.
static WRITTEN: Recent<HashSet<u64>> = Recent::new();

/// Whether a host of this site has one of the set's images open for writing. Only root can ask the daemon.
pub(crate) fn is_set_written(store: &Store, state: &SetState, newest: Option<&Manifest>) -> bool {
    let written = WRITTEN.get(&store.mount.dir, || {
        let open = daemon::disks(&store.mount.dir).unwrap_or_default().disks;
        open.into_iter().filter(|disk| disk.writers > 0).map(|disk| disk.inode).collect()
    });
    let Some(root) = whole_mount(store).ok().filter(|_| !written.is_empty()) else { return false };
    let is_written = |path: &String| root.join(path).symlink_metadata().is_ok_and(|image| written.contains(&image.ino()));
    let received = newest.into_iter().flat_map(|manifest| &manifest.images).map(|image| &image.path);
    received.chain(state.disks.iter().map(|disk| &disk.path)).any(is_written)
}
