//! The wait for space that a freed clone releases indirectly: its deleted origin is handed over to the last other clone, which then sweeps it.
//!
//! Meanwhile no host frees another retained image, because that may turn out to be unnecessary.
//!
//! Invariant: the wait does not grow with the number of images. After [`MAX_SPARING_TIME`], images are freed without waiting in between, and the
//! last hand-overs get [`MAX_HAND_OVER_WAIT`]. The sum stays below the 30 s after which Linux guests time out.

use super::Retention;
use super::state::HandOverWait;
use crate::error::FsError;
use crate::metadata::lock_names;
use luna_dlm::{Hold, LockError, Mode};
use luna_format::Ino;
use std::time::Duration;

/// This host cannot see the end of a sweep on another one. That sweep starts within this time.
const REMOTE_SWEEP_WAIT: Duration = Duration::from_secs(3);
const MAX_HAND_OVER_WAIT: Duration = Duration::from_secs(20);
/// How long operations wait for one hand-over after another in order to spare the remaining images.
const MAX_SPARING_TIME: Duration = Duration::from_secs(4);
/// A shortage is over when no operation has had to wait for this long.
const QUIET_TIME: Duration = Duration::from_secs(2);

impl Retention<'_> {
    /// Call this before the hand-over of `origin` starts.
    pub(super) fn begin_hand_over_wait(&self, origin: Ino) -> Result<(), FsError> {
        let hold = self.try_hold_space_coming()?;
        let mut current = self.state.hand_over.lock();
        let wait = current.get_or_insert_with(HandOverWait::default);
        wait.since = self.volume.monotonic();
        wait.versions.insert(origin);
        if wait.hold.is_none() {
            wait.hold = hold;
        }
        Ok(())
    }

    /// The blocks of a deleted version belong to `heir` now, which still has to sweep them.
    pub(crate) fn note_handed_over(&self, deleted: Ino, heir: Ino) {
        if let Some(wait) = self.state.hand_over.lock().as_mut()
            && wait.versions.remove(&deleted)
        {
            wait.versions.insert(heir);
        }
    }

    /// A version has freed all that it no longer needs.
    pub(crate) fn note_swept(&self, ino: Ino) {
        self.end_hand_over_wait_if(|wait| wait.versions.remove(&ino) && wait.versions.is_empty());
    }

    /// Ends a wait that has taken too long. `is_busy`: this host is still handing over or sweeping.
    pub(crate) fn review_hand_over_wait(&self, is_busy: bool) {
        let limit = if is_busy { MAX_HAND_OVER_WAIT } else { REMOTE_SWEEP_WAIT };
        self.end_hand_over_wait_if(|wait| self.volume.monotonic().saturating_sub(wait.since) >= limit);
    }

    fn end_hand_over_wait_if(&self, is_over: impl FnOnce(&mut HandOverWait) -> bool) {
        let mut current = self.state.hand_over.lock();
        let ended = current.take_if(is_over);
        if ended.is_some() {
            // Under the mutex, or an operation could see neither the wait nor the change, and fail.
            self.note_change();
        }
        drop(current);
    }

    /// Whether any host expects space from a hand-over.
    pub(super) fn is_hand_over_pending(&self) -> Result<bool, FsError> {
        self.review_hand_over_wait(true);
        if self.state.hand_over.lock().is_some() {
            return Ok(true);
        }
        Ok(self.try_hold_space_coming()?.is_none())
    }

    fn try_hold_space_coming(&self) -> Result<Option<Hold>, FsError> {
        let name = lock_names::space_coming();
        if let Some(hold) = self.volume.locks.try_hold(&name, Mode::Ex) {
            return Ok(Some(hold));
        }
        match self.volume.locks.try_want(&name, Mode::Ex) {
            Ok(hold) => {
                // The wait of another host may have just ended.
                self.note_change();
                Ok(Some(hold))
            }
            Err(LockError::WouldBlock) => Ok(None),
            Err(error @ LockError::Withdrawn) => Err(FsError::Withdrawn(error.to_string())),
        }
    }

    /// Notes that an operation has met a pending hand-over. Returns whether it should wait for that rather than free another image.
    pub(super) fn may_spare_images(&self) -> bool {
        let now = self.volume.monotonic();
        self.volume.removed.note_shortage(now);
        let mut stall = self.state.stall.lock();
        let start = stall.take().filter(|stall| now.saturating_sub(stall.end) < QUIET_TIME).map_or(now, |stall| stall.start);
        *stall = Some(start..now);
        now.saturating_sub(start) < MAX_SPARING_TIME
    }
}
