//! The metadata pause: stops metadata changes on all hosts, so that `luna fsck` can read a consistent state from the LUN. Unlike `luna
//! freeze`, it lets overwrites continue.
//!
//! - A host changes metadata only while it has the lock [`lock_names::metadata_change`] in CW. The lock stays cached, so an
//!   operation normally only reads a flag.
//! - [`Volume::pause_metadata`] takes this lock in EX. Each other host first completes its running changes and flushes its
//!   journal, then releases CW.
//! - Now the home blocks and the dirty journals together are one consistent state. It does not change: write-back only
//!   copies blocks from the journals to their home blocks. Overwriting data continues, because it changes no metadata.
//!   Operations that change names, sizes or allocation wait.
//! - On the pausing host, EX covers CW. So a second flag, `is_paused_here`, stops its own operations.
//!
//! No deadlock: an operation that must not change metadata drops its holds, waits for the lock, drops it again, and restarts. The flag
//! tells it whether it may continue. Only holds that the caller passed in stay (a thread that extends a file holds the lock of the inode).
//! Pausing waits for none of these, and resuming waits for nothing.
//!
//! Invariant: while a [`PauseGuard`] exists, no host commits a transaction. One exception: when a host releases the
//! lock of an inode, it still writes the pending modification time, which is one field of one block.
//!
//! The caller limits the duration. If the pausing host fails, its EX lock stays blocked until recovery, like any other lock.

use crate::error::FsError;
use crate::metadata::lock_names;
use crate::volume::Volume;
use luna_dlm::{Hold, Mode};
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The mode in which a host may change metadata. This must be a writing mode: the writing modes of a failed host stay blocked until its
/// recovery, its reading modes are dropped. So a pause waits until the journal of a failed host is replayed. A write to this journal may
/// still be in flight.
pub(crate) const CHANGES: Mode = Mode::Cw;

/// How often an operation checks whether a pause or a freeze on its own host has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Metadata changes are paused until this guard is dropped.
pub struct PauseGuard<'a> {
    volume: &'a Volume,
    hold: Option<Hold>,
}

impl Drop for PauseGuard<'_> {
    fn drop(&mut self) {
        self.volume.change_gate.is_paused_here.store(false, Ordering::Release);
        self.hold = None;
    }
}

impl Volume {
    /// Pauses metadata changes on all hosts. Waits for the changes in progress.
    ///
    /// # Errors
    /// `Invalid` if this host has already paused them; errors of the journal.
    pub fn pause_metadata(&self) -> Result<PauseGuard<'_>, FsError> {
        if self.change_gate.is_paused_here.swap(true, Ordering::AcqRel) {
            return Err(FsError::Invalid("the volume is already frozen"));
        }
        let mut guard = PauseGuard { volume: self, hold: None };
        self.check_active()?;
        guard.hold = Some(self.locks.hold(&lock_names::metadata_change(), Mode::Ex).map_err(|e| FsError::Withdrawn(e.to_string()))?);
        self.flush_changes()?;
        Ok(guard)
    }

    /// Requests the lock for changing metadata without waiting. The caller tries again later.
    pub(crate) fn request_change_lock(&self) {
        if !self.change_gate.is_paused_here.load(Ordering::Acquire) {
            self.locks.want(&lock_names::metadata_change(), CHANGES, Box::new(drop));
        }
    }

    /// Whether this host may change metadata right now.
    pub(crate) fn allows_changes(&self) -> bool {
        self.change_gate.check_allowed().is_ok()
    }

    /// Waits until this host may change metadata. May return too early, so the caller must check again.
    pub(crate) fn wait_until_changes_allowed(&self) -> Result<(), FsError> {
        // Each restart would take the locks of the operation away from readers on other hosts.
        while self.change_gate.is_frozen.load(Ordering::Acquire) {
            self.sleep(POLL_INTERVAL);
        }
        if self.change_gate.check_allowed().is_ok() {
            return Ok(());
        }
        if self.change_gate.is_paused_here.load(Ordering::Acquire) {
            self.sleep(POLL_INTERVAL);
            return Ok(());
        }
        self.locks.hold(&lock_names::metadata_change(), CHANGES).map(drop).map_err(|e| FsError::Withdrawn(e.to_string()))
    }

    /// This host does not have the lock for changing metadata. Until it is granted, no operation changes any.
    pub(crate) fn require_change_lock(&self) {
        self.change_gate.lock_missing.store(true, Ordering::Release);
    }

    /// The lock for changing metadata was granted.
    pub(crate) fn allow_changes(&self) {
        self.change_gate.lock_missing.store(false, Ordering::Release);
    }

    /// This host releases the lock for changing metadata. When this function returns, no change is running, and all
    /// changes are durable in the journal.
    pub(crate) fn stop_changes(&self) -> Result<(), FsError> {
        self.require_change_lock();
        self.flush_changes()
    }

    /// Waits for the running changes, and makes all changes durable in the journal.
    pub(crate) fn flush_changes(&self) -> Result<(), FsError> {
        // An operation that read the flags before they were set has committed when this mutex is free.
        drop(self.meta.lock());
        self.sync_all()
    }
}
