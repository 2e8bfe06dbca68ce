//! Gives up retained images, oldest first, when the volume or a quota runs short of space.
//!
//! The thread that lacks space frees the image itself, whichever host has deleted it. A background round keeps some space free, so that
//! guests rarely have to wait for that.
//!
//! Invariants:
//! - No operation fails for lack of space while a closed, retained image could provide it.
//! - One thread in the cluster frees at a time, and the others look for space again afterwards. Otherwise each waiting write would cost
//!   an image.
//! - That thread waits only for orphan directories, closed images, their origins, groups and quotas. Whoever holds one of these gives it up
//!   before waiting for space, or after `PATIENCE`. So the lock of a file that the caller keeps cannot cause a deadlock.
//! - Handing a deleted origin over to a clone needs that clone at rest. Meanwhile, writes wait for space without their locks.

use super::retention::{Freed, skip_damage};
use super::retention_state::{HandOverWait, Shortage};
use super::{ImageEvent, SPACE_PAUSE, Volume, statfs};
use crate::error::FsError;
use crate::metadata::{lock_names, quota};
use luna_dlm::{LockError, Mode};
use luna_format::{BLOCK_U64, BlockNo, Ino, Slot};
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The background round keeps this fraction of the volume free, but at most [`MAX_HEADROOM_BLOCKS`].
const HEADROOM_DIVISOR: u64 = 50;
const MAX_HEADROOM_BLOCKS: u64 = (8 << 30) / BLOCK_U64;
/// How often the background round reads the orphan directories of the other slots. Each change there costs their hosts a lock transfer.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// An inventory of this age is good enough to choose the oldest image: what it lacks is newer.
const MAX_INVENTORY_AGE: Duration = Duration::from_secs(1);
/// How often an operation looks for space that others may have freed, before it frees an image itself.
const LOOKS_BEFORE_FREEING: u32 = 2;
/// The same before it fails.
const LOOKS_BEFORE_FAILING: u32 = 8;
/// A hand-over and the sweep after it start within this time.
const MIN_HAND_OVER_WAIT: Duration = Duration::from_secs(3);
const MAX_HAND_OVER_WAIT: Duration = Duration::from_secs(30);

/// What an operation that lacks space does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Relief {
    /// Space was freed, or may have been: look again.
    Retry,
    /// Space is being freed in the background, which may need the lock of any file.
    Coming,
    /// Retained images cannot help.
    None,
}

impl Volume {
    /// An operation that finds no space while this number changes must look again.
    pub(super) fn retention_changes(&self) -> u64 {
        self.retention.changes.load(Ordering::Acquire)
    }

    /// Frees the oldest retained image of the volume, or of one quota. The caller holds no locks other than those of files.
    fn relieve(&self, shortage: &mut Shortage, quota: Option<BlockNo>) -> Result<Relief, FsError> {
        if !self.may_have_retained() {
            return Ok(Relief::None);
        }
        let _turn = self.retention.freeing.take();
        let name = lock_names::free_retained();
        let _hold = match self.locks.try_hold(&name, Mode::Ex) {
            Some(hold) => hold,
            None => {
                let hold = self.locks.hold(&name, Mode::Ex).map_err(|e| FsError::Withdrawn(e.to_string()))?;
                self.note_retention_change();
                hold
            }
        };
        if self.is_hand_over_pending()? {
            return Ok(Relief::Coming);
        }
        let has_changed = shortage.seen_changes != self.retention_changes();
        let looks_first = has_changed && shortage.looks < LOOKS_BEFORE_FREEING;
        if !looks_first && self.free_oldest(quota, shortage.missing_blocks)? {
            shortage.looks = 0;
            return Ok(Relief::Retry);
        }
        shortage.looks += 1;
        Ok(if has_changed && shortage.looks <= LOOKS_BEFORE_FAILING { Relief::Retry } else { Relief::None })
    }

    /// Like [`Self::relieve`], for an operation in the driver. Returns whether it should run again. `holds_files`: its caller keeps locks.
    pub(super) fn relieve_or_wait(&self, shortage: &mut Shortage, quota: Option<BlockNo>, holds_files: bool) -> Result<bool, FsError> {
        match self.relieve(shortage, quota)? {
            Relief::Retry => Ok(true),
            Relief::Coming if holds_files => Err(FsError::SpaceComing),
            Relief::Coming => {
                self.sleep(SPACE_PAUSE);
                Ok(true)
            }
            Relief::None => Ok(false),
        }
    }

    fn note_retention_change(&self) {
        *self.full_quota.lock() = None;
        self.retention.changes.fetch_add(1, Ordering::AcqRel);
    }

    /// Returns whether an image was freed, by this call or just before it.
    fn free_oldest(&self, quota: Option<BlockNo>, missing_blocks: u64) -> Result<bool, FsError> {
        let mut is_refreshed = self.is_inventory_older(MAX_INVENTORY_AGE);
        if is_refreshed {
            self.refresh_retained()?;
        }
        let mut failed = BTreeSet::<Ino>::new();
        loop {
            let inventory = self.retention.inventory.lock();
            let oldest = inventory.oldest_first().find(|(ino, image)| !failed.contains(ino) && quota.is_none_or(|q| image.occupies(q)));
            let oldest = oldest.filter(|_| inventory.max_gain_blocks() >= missing_blocks);
            drop(inventory);
            let Some((ino, image)) = oldest else {
                if std::mem::replace(&mut is_refreshed, true) {
                    return Ok(false);
                }
                self.refresh_retained()?;
                continue;
            };
            match skip_damage(self.free_retained(ino, image.generation, Some(image.changed_ns)))? {
                Some(Freed::Done { path, releases_origin }) => {
                    self.image_events.push(ImageEvent::FreedEarly { path });
                    if releases_origin {
                        self.begin_hand_over_wait()?;
                    }
                }
                Some(Freed::NotRetained) => {}
                Some(Freed::Changed) => continue,
                Some(Freed::InUse) | None => {
                    failed.insert(ino);
                    continue;
                }
            }
            self.note_retention_change();
            return Ok(true);
        }
    }

    fn begin_hand_over_wait(&self) -> Result<(), FsError> {
        let hold = self.locks.hold(&lock_names::space_coming(), Mode::Ex).map_err(|e| FsError::Withdrawn(e.to_string()))?;
        *self.retention.hand_over.lock() = Some(HandOverWait { _hold: hold, since: self.monotonic() });
        Ok(())
    }

    /// Ends the wait for a hand-over when it is complete or has taken too long. `is_busy`: this host is still handing over or sweeping.
    pub(crate) fn review_hand_over_wait(&self, is_busy: bool) {
        let limit = if is_busy { MAX_HAND_OVER_WAIT } else { MIN_HAND_OVER_WAIT };
        let ended = self.retention.hand_over.lock().take_if(|wait| self.monotonic().saturating_sub(wait.since) >= limit);
        if ended.is_some() {
            self.note_retention_change();
        }
    }

    fn is_hand_over_pending(&self) -> Result<bool, FsError> {
        self.review_hand_over_wait(true);
        if self.retention.hand_over.lock().is_some() {
            return Ok(true);
        }
        let name = lock_names::space_coming();
        if self.locks.try_hold(&name, Mode::Ex).is_some() {
            return Ok(false);
        }
        match self.locks.try_want(&name, Mode::Ex) {
            Ok(_) => {
                // The wait of another host may have just ended.
                self.note_retention_change();
                Ok(false)
            }
            Err(LockError::WouldBlock) => Ok(true),
            Err(error @ LockError::Withdrawn) => Err(FsError::Withdrawn(error.to_string())),
        }
    }

    /// The free blocks that file data can use, as far as this host knows.
    pub(super) fn free_data_blocks(&self) -> u64 {
        let totals = statfs(self);
        totals.free.saturating_sub(totals.free_meta)
    }

    /// Frees retained images until the volume has `blocks` free blocks for data. Returns whether it has. `needs_all`: less is of no use.
    ///
    /// # Errors
    /// `SpaceComing`: call again later, and keep no lock until then.
    pub(super) fn free_retained_until(&self, blocks: u64, needs_all: bool) -> Result<bool, FsError> {
        let mut shortage = Shortage::default();
        loop {
            shortage.seen_changes = self.retention_changes();
            self.refresh_free_space()?;
            let missing_blocks = blocks.saturating_sub(self.free_data_blocks());
            if missing_blocks == 0 {
                return Ok(true);
            }
            shortage.missing_blocks = if needs_all { missing_blocks } else { 0 };
            match self.relieve(&mut shortage, None)? {
                Relief::Retry => {}
                Relief::Coming => return Err(FsError::SpaceComing),
                Relief::None => return Ok(false),
            }
        }
    }

    /// Frees retained images until the volume has this many more free blocks. Returns `false`, and frees none, if they have too few.
    ///
    /// # Errors
    /// This host has withdrawn, or the LUN has failed.
    pub fn gain_from_retained(&self, blocks: u64) -> Result<bool, FsError> {
        if !self.may_have_retained() {
            return Ok(false);
        }
        self.refresh_free_space()?;
        let wanted = self.free_data_blocks() + blocks;
        self.until_space(|| self.free_retained_until(wanted, true))
    }

    /// Whether a quota with retained images would lack this many blocks even without them. They are then spared.
    pub(crate) fn exceeds_quota_anyway(&self, quota: BlockNo, blocks: u64) -> Result<bool, FsError> {
        if quota == 0 {
            return Ok(false);
        }
        self.refresh_retained()?;
        if self.retained_in_quota(quota).files == 0 {
            return Ok(false);
        }
        let mut left = self.run(|tx| quota::read_limits(tx, quota))?.free.blocks;
        for slot in 0..self.sb().slots as Slot {
            left += self.run(|tx| quota::read_grant(tx, quota, slot))?.blocks;
        }
        let inventory = self.retention.inventory.lock();
        let gain: u64 = inventory.images().values().filter(|image| image.occupies(quota)).map(|image| image.max_gain_blocks).sum();
        Ok(blocks > gain.saturating_add_signed(left))
    }

    /// The background round: updates the inventory, and frees images before the space runs out. May wait for other hosts.
    pub(crate) fn retention_round(&self) -> Result<(), FsError> {
        if self.is_inventory_older(REFRESH_INTERVAL) {
            self.refresh_retained()?;
            self.recount_shared_images()?;
            // Without discards, the array would gain nothing.
            if self.discard && self.disk.is_full() {
                self.relieve(&mut Shortage { looks: LOOKS_BEFORE_FREEING, ..Shortage::default() }, None)?;
            }
        } else {
            self.refresh_own_slot()?;
        }
        let free = self.free_data_blocks();
        // On a volume that nobody is filling, an image stays even if there is no headroom.
        let is_filling = free < self.retention.last_free_blocks.swap(free, Ordering::Relaxed);
        let headroom = (statfs(self).blocks / HEADROOM_DIVISOR).min(MAX_HEADROOM_BLOCKS);
        if is_filling && free < headroom && self.retained_blocks() > 0 {
            self.free_retained_until(headroom, false)?;
        }
        Ok(())
    }
}
