//! Freeze and thaw: stops changes of metadata on all hosts, so that a checker can read a consistent state from the LUN.
//!
//! - A host changes metadata only while it has the lock [`lock_names::freeze`] in CW. The lock stays cached, so an
//!   operation normally only reads a flag.
//! - [`Volume::freeze`] takes this lock in EX. Each other host first completes its running changes and flushes its
//!   journal, then releases CW.
//! - Now the home blocks and the dirty journals together are one consistent state. It does not change: write-back only
//!   copies blocks from the journals to their home blocks. Overwriting data continues, because it changes no metadata.
//!   Operations that change names, sizes or allocation wait.
//! - On the freezing host, EX covers CW. So a second flag, `frozen_here`, stops its own operations.
//!
//! No deadlock: an operation that must not change metadata drops its holds, waits for the lock, drops it again, and
//! restarts. The flag tells it whether it may continue. Only holds that the caller passed in stay (a thread that
//! extends a file holds the lock of the inode). A freeze waits for none of these, and a thaw waits for nothing.
//!
//! Invariant: while a [`FreezeGuard`] exists, no host commits a transaction. One exception: when a host releases the
//! lock of an inode, it still writes the pending modification time, which is one field of one block.
//!
//! The caller limits the duration. If the freezing host fails, its EX lock stays blocked until recovery, like any other
//! lock.

use crate::error::FsError;
use crate::metadata::lock_names;
use crate::volume::Volume;
use luna_dlm::{Hold, Mode};
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The mode in which a host may change metadata. This must be a writing mode: the writing modes of a failed host stay
/// blocked until its recovery, its reading modes are dropped. So a freeze waits until the journal of a failed host is
/// replayed. A write to this journal may still be in flight.
pub(crate) const CHANGES: Mode = Mode::Cw;

/// Interval at which an operation checks whether its own host still freezes the volume.
const PAUSE: Duration = Duration::from_millis(2);

/// The metadata of the volume is frozen until this guard is dropped.
pub struct FreezeGuard<'a> {
    volume: &'a Volume,
    hold: Option<Hold>,
}

impl Drop for FreezeGuard<'_> {
    fn drop(&mut self) {
        self.volume.freeze.frozen_here.store(false, Ordering::Release);
        self.hold = None;
    }
}

impl Volume {
    /// Freezes the metadata of the volume on all hosts. Waits for running changes.
    ///
    /// # Errors
    /// `Invalid` if this host has already frozen the volume; errors of the journal.
    pub fn freeze(&self) -> Result<FreezeGuard<'_>, FsError> {
        if self.freeze.frozen_here.swap(true, Ordering::AcqRel) {
            return Err(FsError::Invalid("the volume is already frozen"));
        }
        let mut frozen = FreezeGuard { volume: self, hold: None };
        self.check_active()?;
        frozen.hold = Some(self.locks.hold(&lock_names::freeze(), Mode::Ex).map_err(|e| FsError::Withdrawn(e.to_string()))?);
        self.flush_changes()?;
        Ok(frozen)
    }

    /// Requests the lock for changing metadata without waiting. The caller tries again later.
    pub(crate) fn request_change_lock(&self) {
        if !self.freeze.frozen_here.load(Ordering::Acquire) {
            self.locks.want(&lock_names::freeze(), CHANGES, Box::new(drop));
        }
    }

    /// Whether this host may change metadata right now.
    pub(crate) fn allows_changes(&self) -> bool {
        self.freeze.check_allowed().is_ok()
    }

    /// Waits until this host may change metadata. May return too early, so the caller must check again.
    pub(crate) fn wait_for_thaw(&self) -> Result<(), FsError> {
        // Each restart would take the locks of the operation away from readers on other hosts.
        while self.freeze.is_quiesced.load(Ordering::Acquire) {
            self.sleep(PAUSE);
        }
        if self.freeze.check_allowed().is_ok() {
            return Ok(());
        }
        if self.freeze.frozen_here.load(Ordering::Acquire) {
            self.sleep(PAUSE);
            return Ok(());
        }
        self.locks.hold(&lock_names::freeze(), CHANGES).map(drop).map_err(|e| FsError::Withdrawn(e.to_string()))
    }

    /// This host does not have the lock for changing metadata. Until it is granted, no operation changes any.
    pub(crate) fn require_change_lock(&self) {
        self.freeze.lock_missing.store(true, Ordering::Release);
    }

    /// The lock for changing metadata was granted.
    pub(crate) fn allow_changes(&self) {
        self.freeze.lock_missing.store(false, Ordering::Release);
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
