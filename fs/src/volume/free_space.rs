//! Numbers of free and cached blocks, for statfs and `luna status`.

use super::retention::state::Purpose;
use super::space_wait::Wanted;
use crate::error::FsError;
use crate::metadata::transaction::LockModes;
use crate::volume::Volume;
use luna_format::superblock::Superblock;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The interval between retries of a request that a full LUN has rejected.
pub(crate) const SPACE_RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// A volume is crowded once less than one segment in this many is empty.
const CROWDED_DIVISOR: u64 = 3;
/// Copy-on-write fills even the smallest gaps once less than one segment in this many is empty.
const PACKED_DIVISOR: u64 = 8;
/// Until then it skips shorter gaps than this. Most are the homes of displaced blocks, and the daily defragmentation needs them.
const MIN_GAP_BLOCKS: u64 = 4;

/// Nothing is done in advance or left for later once less than one block in this many is free.
const SPARE_DIVISOR: u64 = 16;

/// Size and free space of the volume, as far as this host knows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    /// Blocks in allocation groups, without group headers and bitmaps.
    pub blocks: u64,
    /// Free blocks.
    pub free: u64,
    /// Free blocks in metadata segments.
    pub free_meta: u64,
    /// Free blocks in segments that hold data. Metadata cannot use them.
    pub in_gaps: u64,
}

impl Totals {
    /// The free blocks that metadata can use.
    pub fn metadata_room(&self) -> u64 {
        self.free.saturating_sub(self.in_gaps)
    }

    /// Whether empty segments are so scarce that copy-on-write should fill gaps first, although that costs more transactions.
    pub(crate) fn is_crowded(&self) -> bool {
        self.metadata_room() < self.blocks / CROWDED_DIVISOR
    }

    /// The shortest gap that writes of one block should fill. `None` if the volume is not crowded.
    pub(crate) fn min_gap_blocks(&self) -> Option<u64> {
        self.is_crowded().then(|| if self.metadata_room() < self.blocks / PACKED_DIVISOR { 1 } else { MIN_GAP_BLOCKS })
    }
}

/// Returns the totals for statfs. They are exact for groups that this host has locked. For others they are as old as
/// the last header or message.
pub fn statfs(vol: &Volume) -> Totals {
    let meta = vol.meta.lock();
    let (free, free_meta) = meta.hints.totals();
    let all = usable_blocks(&vol.sb()).saturating_sub(vol.unmapped_blocks.load(Ordering::Relaxed));
    let blocks = all.saturating_sub(meta.hints.unread_blocks).max(free).min(all);
    Totals { blocks, free, free_meta, in_gaps: meta.hints.total_in_gaps() }
}

/// The blocks of all groups, without their headers and bitmaps.
pub(super) fn usable_blocks(sb: &Superblock) -> u64 {
    let (last_start, last_len) = sb.ag_region(sb.ag_count - 1);
    (last_start + last_len - sb.ag_start).saturating_sub(sb.ag_count * (1 + sb.bitmaps()))
}

impl Volume {
    /// Whether both data and metadata have so much room that optional work may take some, or count on getting it later.
    pub(crate) fn has_space_to_spare(&self) -> bool {
        let space = statfs(self);
        let room = space.free.saturating_sub(space.free_meta).min(space.metadata_room());
        room >= space.blocks / SPARE_DIVISOR && !self.disk.is_full()
    }

    /// Like [`statfs`], but counts the blocks of retained images as free, because they are given up when they are needed.
    pub fn available(&self) -> Totals {
        let totals = statfs(self);
        Totals { free: (totals.free + self.retention().retained_blocks()).min(totals.blocks).max(totals.free), ..totals }
    }

    /// The free blocks that file data can use, as far as this host knows.
    pub(crate) fn free_data_blocks(&self) -> u64 {
        let totals = statfs(self);
        totals.free.saturating_sub(totals.free_meta)
    }

    /// Returns the number of blocks and of free blocks, as far as this host knows.
    pub fn space(&self) -> (u64, u64) {
        let t = statfs(self);
        (t.blocks, t.free)
    }

    /// Whether the volume has this many free blocks for data. If not, this host has looked for what others have freed, has waited for removed
    /// files, and has given up retained images if that helps.
    pub(crate) fn has_room(&self, blocks: u64, purpose: Purpose) -> Result<bool, FsError> {
        let is_enough = || self.free_data_blocks() >= blocks;
        if is_enough() {
            return Ok(true);
        }
        self.refresh_free_space()?;
        if !is_enough() && self.may_gain_space(Wanted::FreeBlocks(blocks)) {
            self.wait_for_removed_files(Wanted::FreeBlocks(blocks), &LockModes::new())?;
            self.refresh_free_space()?;
        }
        Ok(is_enough() || self.retention().may_have_images() && self.retention().free_until(blocks, purpose)?)
    }

    /// Whether a request that has failed may be repeated until the LUN has space. Only a mount waits: its lease gate ends the wait if the
    /// host is evicted.
    pub(crate) fn may_wait_for_space(&self, error: &FsError) -> bool {
        let is_in_time = || self.space_waits_end.get().is_none_or(|end| self.monotonic() < *end);
        (matches!(error, FsError::SpaceComing) || error.is_lun_full() && self.meta.lock().provisions_groups) && is_in_time()
    }

    /// Repeats a request until the LUN has space for it. In between it must have no lock that other applications or hosts need.
    pub(crate) fn until_space<T>(&self, mut request: impl FnMut() -> Result<T, FsError>) -> Result<T, FsError> {
        loop {
            match request() {
                Err(error) if self.may_wait_for_space(&error) => self.sleep(SPACE_RETRY_INTERVAL),
                result => return result,
            }
        }
    }

    /// From now on, nothing waits for space longer than this. Only the first call has an effect.
    pub(crate) fn limit_waits_for_space(&self, duration: Duration) {
        let _ = self.space_waits_end.set(self.monotonic() + duration);
    }

    /// Whether an unmount has begun: [`Self::limit_waits_for_space`] was called.
    pub(crate) fn is_ending(&self) -> bool {
        self.space_waits_end.get().is_some()
    }

    /// Returns the number of cached metadata blocks, and how many of them are dirty.
    pub fn meta_counts(&self) -> (usize, usize) {
        self.meta.lock().counts()
    }
}
