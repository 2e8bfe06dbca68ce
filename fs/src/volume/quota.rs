//! What an operation does when a quota is exhausted: it collects the grants of other slots, and waits for removed files to be freed.
//!
//! Each grant is collected in a separate transaction, so waiting for that of a failed host does not block the other hosts. An operation
//! waits for a grant only if the readily available ones are not enough.

use super::Volume;
use super::retention::state::Shortage;
use super::space_wait::Wanted;
use crate::error::{FsError, QuotaShortfall};
use crate::metadata::transaction::LockModes;
use crate::metadata::{lock_names, quota};
use crate::volume::{Needs, RunResult, Wait};
use luna_dlm::{Hold, LockError, Mode, Name};
use luna_format::{BlockNo, Slot};
use std::time::Duration;

/// After an unsuccessful search, operations fail immediately for this time. An application that retries its writes would take the locks of
/// all slots again and again.
const EXHAUSTED_TTL: Duration = Duration::from_secs(1);
/// How often the lock of a grant is tried, a millisecond apart. A host that allocates holds it briefly, but a failed host keeps it until
/// its recovery.
const MAX_LOCK_ATTEMPTS: u32 = 20;

impl Volume {
    /// Like [`Self::collect_or_wait`], and then gives up the retained images of the quota. `given`: the locks that the caller keeps.
    pub(super) fn find_quota_space(
        &self,
        shortfall: QuotaShortfall,
        tries: &mut u32,
        retained: &mut Shortage,
        given: &LockModes,
    ) -> Result<(), FsError> {
        if *tries == 0 {
            retained.seen_changes = self.retention().change_count();
        }
        match self.collect_or_wait(shortfall.quota, tries, given) {
            Err(FsError::NoSpace) if self.retention().relieve_or_wait(retained, Some(shortfall), !given.is_empty())? => {
                *tries = 0;
                *self.full_quota.lock() = None;
                Ok(())
            }
            result => result,
        }
    }

    /// Looks for space of a quota, so that an operation can run again. `tries`: how often it has called this; 0 at first.
    ///
    /// # Errors
    /// `NoSpace`: the quota is used up.
    fn collect_or_wait(&self, quota: BlockNo, tries: &mut u32, given: &LockModes) -> Result<(), FsError> {
        let is_full = |(full, since): (BlockNo, Duration)| full == quota && self.monotonic().saturating_sub(since) < EXHAUSTED_TTL;
        *tries += 1;
        match *tries {
            1 if self.full_quota.lock().is_some_and(is_full) && !self.may_gain_space(Wanted::Quota(quota)) => return Err(FsError::NoSpace),
            1 if self.collect_quota(quota, Wait::No)? => return Ok(()),
            1 | 2 => {}
            3 if self.may_gain_space(Wanted::Quota(quota)) => self.wait_for_removed_files(Wanted::Quota(quota), given)?,
            _ => {
                *self.full_quota.lock() = Some((quota, self.monotonic()));
                return Err(FsError::NoSpace);
            }
        }
        *tries = (*tries).max(2);
        self.collect_quota(quota, Wait::Yes).map(drop)
    }

    /// Takes the lock of a slot's grant. Returns `None` if it is not released soon.
    fn try_lock_grant(&self, lock: &Name) -> Result<Option<Hold>, FsError> {
        for _ in 0..MAX_LOCK_ATTEMPTS {
            match self.locks.try_want(lock, Mode::Ex) {
                Ok(hold) => return Ok(Some(hold)),
                Err(LockError::WouldBlock) => self.sleep(Duration::from_millis(1)),
                Err(e @ LockError::Withdrawn) => return Err(FsError::Withdrawn(e.to_string())),
            }
        }
        Ok(None)
    }

    /// Collects the grants of other slots; with [`Wait::No`], only those whose lock is released soon. Returns whether it collected
    /// anything.
    fn collect_quota(&self, quota: BlockNo, wait: Wait) -> Result<bool, FsError> {
        let mut has_more = false;
        for slot in (0..self.sb().slots as Slot).filter(|slot| *slot != self.slot) {
            let lock = lock_names::quota(luna_format::quota::grant(quota, slot));
            let hold = match wait {
                Wait::Yes | Wait::ForLun => None,
                Wait::No | Wait::Never => match self.try_lock_grant(&lock)? {
                    None => continue,
                    hold => hold,
                },
            };
            let given: LockModes = hold.iter().map(|hold| (lock, hold.mode())).collect();
            match self.run_given(&given, &mut Needs::new(), Wait::Yes, |tx| quota::collect(tx, quota, slot).map(|()| tx.changed() > 0)) {
                Ok(ran) => has_more |= matches!(ran, RunResult::Done(true, _)),
                // The quota was removed meanwhile. The restarted operation will find the new quota of its directory.
                Err(FsError::Stale) => {}
                Err(e) => return Err(e),
            }
        }
        Ok(has_more)
    }
}
