//! Lets an allocation wait for the space of deleted files and snapshots. An application that runs after `rm` expects to get this space.

use super::Volume;
use crate::error::FsError;
use crate::metadata::lock_names::{self, Class};
use crate::metadata::transaction::LockModes;
use luna_format::{BlockNo, Ino};
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

/// How long an operation waits for what this host has deleted. Freeing it may need another host, which may have failed.
const OWN_WAIT: Duration = Duration::from_secs(5);
/// That wait is repeated while the free space grows, but stays below the 30 s after which Linux guests time out.
const MAX_OWN_WAITS: u32 = 4;
/// How long it waits for files that other hosts may have removed: the reaper's grace period, plus the time to free them.
const REMOTE_WAIT: Duration = Duration::from_millis(1500);
/// After a wait in vain, operations do not wait again for this time.
const WAIT_INTERVAL: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// More than one transaction of a guest's write needs.
const BLOCKS_FOR_ONE_WRITE: u64 = 4096;

/// The space that an operation lacks.
#[derive(Clone, Copy, Debug)]
pub(super) enum Wanted {
    /// Enough for one more transaction.
    SomeBlocks,
    /// This many free blocks for data, in total.
    FreeBlocks(u64),
    /// Space in the quota at this address.
    Quota(BlockNo),
}

impl Volume {
    /// Whether this host's queue (`mount/freeing`) has work that may help, apart from that on the files `except`.
    pub(super) fn has_queued_space(&self, wanted: Wanted, except: &[Ino]) -> bool {
        let quota = if let Wanted::Quota(quota) = wanted { Some(quota) } else { None };
        self.listener.get().is_some_and(|listener| listener.is_freeing(quota, except))
    }

    /// The files that the queue cannot lock before the caller releases `given`, because another host has asked for them first.
    fn files_blocked_by(&self, given: &LockModes) -> Vec<Ino> {
        let contested = given.iter().filter(|(name, mode)| self.locks.try_hold(name, **mode).is_none());
        contested.filter_map(|(name, _)| lock_names::split(name)).filter(|(class, _)| *class == Class::Inode).map(|(_, ino)| ino).collect()
    }

    fn is_freeing_own(&self, wanted: Wanted) -> bool {
        self.removed.queued.load(Ordering::Acquire) > self.removed.done.load(Ordering::Acquire) || self.has_queued_space(wanted, &[])
    }

    /// Whether such space may become free soon.
    pub(super) fn may_gain_space(&self, wanted: Wanted) -> bool {
        let now = self.now_ns();
        // A time in the future is from before the clock was set back.
        let is_recent = |at: &AtomicI64| u128::from(now.abs_diff(at.load(Ordering::Acquire))) < WAIT_INTERVAL.as_nanos();
        self.is_freeing_own(wanted) && !is_recent(&self.removed.own_wait_ns)
            || self.locks.is_shared() && !is_recent(&self.removed.remote_wait_ns)
    }

    /// Waits until the removed files are gone, or the queue has freed enough of them. `given`: the locks that the caller keeps meanwhile.
    pub(super) fn wait_for_removed_files(&self, wanted: Wanted, given: &LockModes) -> Result<(), FsError> {
        if !self.is_freeing_own(wanted) {
            self.poll(REMOTE_WAIT, || false)?;
        } else if self.wait_for_own(wanted, given)? {
            return Ok(());
        } else {
            self.removed.own_wait_ns.store(self.now_ns(), Ordering::Release);
        }
        self.removed.remote_wait_ns.store(self.now_ns(), Ordering::Release);
        Ok(())
    }

    /// Returns `false` after a timeout.
    fn wait_for_own(&self, wanted: Wanted, given: &LockModes) -> Result<bool, FsError> {
        let files = self.removed.queued.load(Ordering::Acquire);
        let enough_blocks = match wanted {
            Wanted::SomeBlocks => self.free_data_blocks() + BLOCKS_FOR_ONE_WRITE,
            Wanted::FreeBlocks(blocks) => blocks,
            Wanted::Quota(_) => u64::MAX,
        };
        let is_over = || {
            let has_queued_all = self.removed.done.load(Ordering::Acquire) >= files;
            let may_free_more = self.has_queued_space(wanted, &self.files_blocked_by(given));
            has_queued_all && (!may_free_more || self.free_data_blocks() >= enough_blocks)
        };
        self.removed.note_shortage(self.monotonic());
        for _ in 0..MAX_OWN_WAITS {
            let free_before = self.free_data_blocks();
            if self.poll(OWN_WAIT, is_over)? {
                return Ok(true);
            }
            if matches!(wanted, Wanted::Quota(_)) || self.free_data_blocks() <= free_before {
                break;
            }
        }
        Ok(false)
    }

    fn poll(&self, limit: Duration, is_over: impl Fn() -> bool) -> Result<bool, FsError> {
        for _ in 0..limit.as_millis() / POLL_INTERVAL.as_millis() {
            if is_over() {
                return Ok(true);
            }
            self.check_active()?;
            self.sleep(POLL_INTERVAL);
        }
        Ok(false)
    }
}
