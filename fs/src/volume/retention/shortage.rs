//! Gives up retained images, oldest first, when the volume or a quota runs short of space.
//!
//! The thread that lacks space frees the image itself, whichever host has deleted it. A background round keeps some space free, so that
//! guests rarely have to wait for that.
//!
//! Invariants:
//! - No operation except defragmentation fails for lack of space while a closed, retained image could provide it.
//! - A request that is refused costs no image: it counts only the blocks that no live version needs. A write may also try uncertain ones.
//! - One thread in the cluster frees at a time, and the others look for space again afterwards. Otherwise each waiting write would cost
//!   an image.
//! - That thread waits only for orphan directories, closed images, their origins, groups and quotas. Whoever holds one of these gives it up
//!   before waiting for space, or after `LOCK_BACKOFF_TIMEOUT`. So the lock of a file that the caller keeps cannot cause a deadlock.
//! - Handing a deleted origin over to a clone needs that clone at rest. Meanwhile, writes wait for space without their locks.

use super::inventory::Demand;
use super::state::{Purpose, Shortage};
use super::{Freed, Retention};
use crate::error::{FsError, QuotaShortfall};
use crate::metadata::reserve::MetaUse;
use crate::metadata::transaction::Tx;
use crate::metadata::{lock_names, quota};
use crate::volume::space_wait::Wanted;
use crate::volume::{ImageEvent, SPACE_RETRY_INTERVAL, statfs};
use luna_dlm::Mode;
use luna_format::pressure::undelete_headroom_blocks;
use luna_format::quota::Amount;
use luna_format::{BlockNo, Ino, Slot};
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How often the background round reads the orphan directories of the other slots. Each change there costs their hosts a lock transfer.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// An inventory of this age is good enough to choose the oldest image: what it lacks is newer.
const MAX_INVENTORY_AGE: Duration = Duration::from_secs(1);
/// How often an operation looks for space that others may have freed, before it frees an image itself.
const RECHECKS_BEFORE_FREEING: u32 = 2;
/// The same before it fails.
const RECHECKS_BEFORE_FAILING: u32 = 8;
/// With fewer free blocks of metadata, an operation that finds the volume full may lack these rather than blocks for data.
const MIN_FREE_META_BLOCKS: u64 = 64;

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

fn demand_for(purpose: Purpose, quota: Option<BlockNo>, missing_blocks: u64) -> Demand {
    let blocks = if purpose == Purpose::Headroom { 1 } else { missing_blocks.cast_signed() };
    Demand { quota, missing: Amount { blocks, files: 0 }, accepts_risk: purpose == Purpose::GuestWrite }
}

impl Retention<'_> {
    /// An operation that finds no space while this number changes must look again.
    pub(crate) fn change_count(&self) -> u64 {
        self.state.changes.load(Ordering::Acquire)
    }

    /// Frees one retained image of the volume, or of one quota. The caller holds no locks other than those of files.
    fn relieve(&self, shortage: &mut Shortage, demand: Demand) -> Result<Relief, FsError> {
        if shortage.is_optional || !self.may_have_images() {
            return Ok(Relief::None);
        }
        let _turn = self.state.freeing.take();
        let name = lock_names::free_retained();
        let _hold = match self.volume.locks.try_hold(&name, Mode::Ex) {
            Some(hold) => hold,
            None => {
                let hold = self.volume.locks.hold(&name, Mode::Ex).map_err(|e| FsError::Withdrawn(e.to_string()))?;
                self.note_change();
                hold
            }
        };
        let is_coming = self.is_hand_over_pending()?;
        if is_coming && self.may_spare_images() {
            return Ok(Relief::Coming);
        }
        let has_changed = shortage.seen_changes != self.change_count();
        let rechecks_first = has_changed && shortage.rechecks < RECHECKS_BEFORE_FREEING;
        if !rechecks_first && self.free_one(demand)? {
            shortage.rechecks = 0;
            return Ok(Relief::Retry);
        }
        shortage.rechecks += 1;
        if is_coming && !rechecks_first {
            return Ok(Relief::Coming);
        }
        Ok(if has_changed && shortage.rechecks <= RECHECKS_BEFORE_FAILING { Relief::Retry } else { Relief::None })
    }

    /// Like [`Self::relieve`], for an operation in the driver. Returns whether it should run again. `holds_files`: its caller keeps locks.
    pub(crate) fn relieve_or_wait(
        &self,
        shortage: &mut Shortage,
        shortfall: Option<QuotaShortfall>,
        holds_files: bool,
    ) -> Result<bool, FsError> {
        let demand = match shortfall {
            // Without the lock of a file, it is not a write, but a rename or a snapshot that brings a whole image into the quota, for
            // example.
            Some(QuotaShortfall { quota, missing }) => Demand { quota: Some(quota), missing, accepts_risk: holds_files },
            None => {
                let reserved_blocks = self.volume.sb().ag_count * MetaUse::Growth.blocks_to_leave();
                let may_lack_metadata = !holds_files || statfs(self.volume).free_meta < reserved_blocks + MIN_FREE_META_BLOCKS;
                Demand { quota: None, missing: Amount { blocks: 0, files: may_lack_metadata.into() }, accepts_risk: true }
            }
        };
        match self.relieve(shortage, demand)? {
            Relief::Retry => Ok(true),
            Relief::Coming if holds_files => Err(FsError::SpaceComing),
            Relief::Coming => {
                self.volume.sleep(SPACE_RETRY_INTERVAL);
                Ok(true)
            }
            Relief::None => Ok(false),
        }
    }

    pub(super) fn note_change(&self) {
        *self.volume.full_quota.lock() = None;
        self.state.changes.fetch_add(1, Ordering::AcqRel);
    }

    /// Returns whether an image was freed, by this call or just before it.
    fn free_one(&self, demand: Demand) -> Result<bool, FsError> {
        if !demand.accepts_risk || self.is_inventory_older(MAX_INVENTORY_AGE) {
            self.refresh()?;
        }
        let mut is_recounted = false;
        let mut failed = BTreeSet::<Ino>::new();
        loop {
            let chosen = self.state.inventory.lock().choose(demand, &failed);
            let Some((ino, image)) = chosen else {
                if std::mem::replace(&mut is_recounted, true) {
                    return Ok(false);
                }
                self.refresh()?;
                self.recount_shared_images()?;
                continue;
            };
            match self.skip_damage(ino, self.free_retained(ino, image.generation, Some(image.changed_ns)))? {
                Some(Freed::Done { path }) => self.volume.image_events.push(ImageEvent::FreedEarly { path }),
                Some(Freed::NotRetained) => {}
                Some(Freed::Changed) => continue,
                Some(Freed::InUse) | None => {
                    failed.insert(ino);
                    continue;
                }
            }
            self.note_change();
            return Ok(true);
        }
    }

    /// Frees retained images until the volume has `blocks` free blocks for data. Returns whether it has.
    ///
    /// # Errors
    /// `SpaceComing`: call again later, and keep no lock until then.
    pub(crate) fn free_until(&self, blocks: u64, purpose: Purpose) -> Result<bool, FsError> {
        let mut shortage = Shortage::default();
        loop {
            shortage.seen_changes = self.change_count();
            self.volume.refresh_free_space()?;
            let missing_blocks = blocks.saturating_sub(self.volume.free_data_blocks());
            if missing_blocks == 0 {
                return Ok(true);
            }
            match self.relieve(&mut shortage, demand_for(purpose, None, missing_blocks))? {
                Relief::Retry => {}
                Relief::Coming => return Err(FsError::SpaceComing),
                Relief::None => return Ok(false),
            }
        }
    }

    /// Frees retained images until the volume has this many more free blocks. Returns whether it has gained any.
    ///
    /// # Errors
    /// This host has withdrawn, or the LUN has failed.
    pub fn gain_space(&self, blocks: u64) -> Result<bool, FsError> {
        if !self.may_have_images() {
            return Ok(false);
        }
        self.volume.refresh_free_space()?;
        let before = self.volume.free_data_blocks();
        Ok(self.volume.until_space(|| self.free_until(before + blocks, Purpose::Headroom))? || self.volume.free_data_blocks() > before)
    }

    /// Whether a quota with retained images would lack this many blocks even without them. They are then spared.
    pub(crate) fn exceeds_quota_anyway(&self, quota: BlockNo, blocks: u64, purpose: Purpose) -> Result<bool, FsError> {
        // Most requests fit into what this host has or can get without the slots of others, one of which may have failed.
        let fits = |tx: &mut Tx<'_>| {
            let missing = blocks.cast_signed() - quota::read_grant(tx, quota, tx.slot)?.blocks;
            Ok(missing <= 0 || missing <= quota::read_limits(tx, quota)?.free.blocks)
        };
        if quota == 0 || self.volume.run(fits)? {
            return Ok(false);
        }
        self.refresh()?;
        if self.retained_in_quota(quota).files == 0 {
            return Ok(false);
        }
        let mut left = self.volume.run(|tx| quota::read_limits(tx, quota))?.free.blocks;
        for slot in 0..self.volume.sb().slots as Slot {
            left += self.volume.run(|tx| quota::read_grant(tx, quota, slot))?.blocks;
        }
        let missing_blocks = blocks.saturating_add_signed(-left);
        if missing_blocks == 0 {
            return Ok(false);
        }
        self.recount_shared_images()?;
        Ok(!self.state.inventory.lock().can_meet(demand_for(purpose, Some(quota), missing_blocks), &BTreeSet::new()))
    }

    /// Returns whether the caller must run [`Self::run_claimed_round`]. Only one round is queued or running at a time.
    pub(crate) fn claim_round(&self) -> bool {
        self.may_have_images() && !self.state.has_round.swap(true, Ordering::AcqRel)
    }

    /// Runs the round that [`Self::claim_round`] has claimed. May wait for other hosts.
    pub(crate) fn run_claimed_round(&self) {
        if let Err(error) = self.round() {
            self.volume.log_background_error("cannot check the retained images; trying again later", None, &error);
        }
        self.state.has_round.store(false, Ordering::Release);
    }

    /// The background round: updates the inventory, and frees images before the space runs out. May wait for other hosts.
    fn round(&self) -> Result<(), FsError> {
        if self.is_inventory_older(REFRESH_INTERVAL) {
            self.refresh()?;
            self.recount_shared_images()?;
            // Without discards, the array would gain nothing.
            if self.volume.discard && self.volume.disk.is_full() {
                self.relieve(
                    &mut Shortage { rechecks: RECHECKS_BEFORE_FREEING, ..Shortage::default() },
                    demand_for(Purpose::GuestWrite, None, 1),
                )?;
            }
        } else {
            self.refresh_own_slot()?;
        }
        let free = self.volume.free_data_blocks();
        // On a volume that nobody is filling, an image stays even if there is no headroom.
        let is_filling = free < self.state.last_free_blocks.swap(free, Ordering::Relaxed);
        let headroom = undelete_headroom_blocks(statfs(self.volume).blocks);
        if is_filling && free < headroom && self.retained_blocks() > 0 && !self.volume.has_queued_space(Wanted::SomeBlocks, &[]) {
            self.free_until(headroom, Purpose::Headroom)?;
        }
        Ok(())
    }
}
