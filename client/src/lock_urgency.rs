//! Tells the daemon whether anybody is waiting for this process when it asks for one of the [`luna_format::lock_files`].

use rustix::fs::OFlags;
use std::sync::atomic::{AtomicBool, Ordering};

static IS_UNATTENDED: AtomicBool = AtomicBool::new(false);

/// Declares that this process is a service or a scheduled job. A silent host that has its lock then gets the whole failover time.
pub fn declare_unattended() {
    IS_UNATTENDED.store(true, Ordering::Relaxed);
}

/// The additional flags with which this process must open a lock file.
pub fn open_flags() -> OFlags {
    if IS_UNATTENDED.load(Ordering::Relaxed) { OFlags::empty() } else { OFlags::DSYNC }
}
