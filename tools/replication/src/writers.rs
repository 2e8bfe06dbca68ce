//! Whether a VM uses the images of a set, or has changed them.

use super::recent::Recent;
use super::register::whole_mount;
use super::store::Store;
use crate::rules::manifest::Manifest;
use crate::rules::primary::SetState;
use anyhow::{Result, ensure};
use luna_client::daemon;
use luna_client::escape::escaped;
use luna_client::snapshots::attribute::path_of;
use luna_client::snapshots::changes::Changes;
use luna_client::snapshots::users;
use rustix::io::Errno;
use std::collections::HashSet;
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

/// The kernel tells the daemon about a close only after the process has exited.
const CLOSE_DELAY: Duration = Duration::from_secs(1);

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

/// Whether an image shares all its blocks with this snapshot.
pub(crate) fn is_unchanged(snapshot: &File, image: &Path) -> Result<bool> {
    let size = image.metadata()?.len();
    match Changes::between(&path_of(snapshot), image, size) {
        Err(error) if error.downcast_ref() == Some(&Errno::INVAL) => Ok(false),
        changes => Ok(changes?.next().transpose()?.is_none() && snapshot.metadata()?.len() == size),
    }
}

/// Only root can ask. For other users, the rollback itself refuses an image that is in use.
pub(crate) fn require_unused(image: &Path) -> Result<()> {
    let deadline = Instant::now() + CLOSE_DELAY;
    while rustix::process::geteuid().is_root() {
        let users = users::find(image, false)?;
        let Some(host) = users::other_hosts(&users).or(users.is_open_here.then(|| "this host".to_owned())) else { break };
        ensure!(Instant::now() < deadline, "{} is in use on {host}: stop its VM, and detach it if it is attached", escaped(image));
        std::thread::sleep(CLOSE_DELAY / 10);
    }
    Ok(())
}
