//! Lets an unmount wait until the service has finished a round, during which it may have files open.

use crate::marks;
use luna_inventory::jobs::short_hash;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const MAX_WAIT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

fn lock_path(root: &Path) -> PathBuf {
    Path::new(marks::DIRECTORY).join(format!("{}.round", short_hash(&[&root.to_string_lossy()])))
}

/// The round lasts until the result is dropped. It goes on even without the lock.
pub(super) fn begin(root: &Path) -> Option<File> {
    File::create(lock_path(root)).ok().inspect(lock_within_limit)
}

/// Keeps the service away from a mount until the result is dropped.
pub fn pause(root: &Path) -> Option<File> {
    File::open(lock_path(root)).ok().inspect(lock_within_limit)
}

fn lock_within_limit(file: &File) {
    let start = Instant::now();
    while file.try_lock().is_err() && start.elapsed() < MAX_WAIT {
        std::thread::sleep(POLL_INTERVAL);
    }
}
