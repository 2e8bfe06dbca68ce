//! Watches for images that are deleted while a VM of this host uses them. `exchange` tells the other hosts.
//!
//! This has its own thread, because it may wait for a lock of a silent host, and the reports must continue meanwhile.

use crate::state::MountState;
use crate::state::activity::within_budget;
use crate::state::health::full_luns;
use luna_format::retained::printable;
use std::time::Duration;

const ROUND: Duration = Duration::from_secs(1);
/// A platform may delete a disk a moment before its VM has exited.
const MIN_DELETED_AGE: Duration = Duration::from_millis(2500);

/// Runs until the mount ends.
pub(crate) fn run(mount: &MountState) {
    while !mount.is_stopping() {
        if let Some(fs) = mount.fs().filter(|_| !mount.freezes.is_active()) {
            // A host whose writes wait for space cannot give up its locks.
            let has_space = full_luns(mount).is_empty() && mount.activity.full_luns().next().is_none();
            let current = within_budget(mount.activity.open_disks.poll(fs, MIN_DELETED_AGE, has_space));
            let before = std::mem::replace(&mut *mount.activity.deleted_here.lock(), current.clone());
            for disk in current.iter().filter(|disk| !before.contains(disk)) {
                let path = disk.note().map(|note| printable(&note.path()));
                tracing::warn!(
                    path,
                    ino = disk.ino,
                    "an image was deleted while it is in use; restore it with 'luna undelete' before its VM stops"
                );
            }
        }
        std::thread::sleep(ROUND);
    }
}
