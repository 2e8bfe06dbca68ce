//! Makes changes of metadata wait while this host is frozen, for `luna freeze` or for a restart (`mount/freeze.rs`).
//!
//! No deadlock: an operation that must not change metadata drops its holds, waits for the thaw, and restarts. Only holds that the caller
//! passed in stay (a thread that extends a file holds the lock of the inode). Freezing waits for none of these, and thawing waits for
//! nothing.
//!
//! Invariant: after [`Volume::flush_changes`], a frozen host commits no transaction.

use crate::error::{FsError, Step, Stop};
use crate::volume::Volume;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How often an operation checks whether the freeze has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

impl Volume {
    /// Returns `Stop::ChangesBlocked` if operations must not change metadata now.
    pub(crate) fn check_changes_allowed(&self) -> Step<()> {
        if self.allows_changes() { Ok(()) } else { Err(Stop::ChangesBlocked) }
    }

    /// Whether this host may change metadata right now.
    pub(crate) fn allows_changes(&self) -> bool {
        !self.is_frozen.load(Ordering::Acquire)
    }

    /// Waits until this host may change metadata. Another freeze may follow, so the caller must check again.
    pub(crate) fn wait_until_changes_allowed(&self) {
        // Each restart would take the locks of the operation away from readers on other hosts.
        while !self.allows_changes() {
            self.sleep(POLL_INTERVAL);
        }
    }

    /// Waits for the running changes, and makes all changes durable in the journal.
    pub(crate) fn flush_changes(&self) -> Result<(), FsError> {
        // An operation that read the flag before it was set has committed when this mutex is free.
        drop(self.meta.lock());
        self.sync_all()
    }
}
