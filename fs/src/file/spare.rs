//! The spare extent of an image: blocks that are allocated in advance for its next copy-on-writes.
//!
//! A copy-on-write takes the next slots of that extent, whatever its offset in the image. So it needs no transaction before its data is sent,
//! scattered writes lie side by side instead of each splitting a free run, and sequential writes stay contiguous.
//!
//! On a crowded volume, the spare extent is filled from the gaps that deleted snapshots have left, and serves only writes of one block. A longer
//! write would be torn apart there, so it gets slots of its own in the upper half, and a transaction finds a gap that fits it.
//!
//! Only the number of the next slot is kept here. Where that slot lies is looked up in the extent cache, which forgets it in the critical
//! section that frees the spare extent.
//!
//! Invariant: no two writes in flight have the same slot. Slots only increase, and wrap around after 8 TiB.

use super::extent_cache::{Coverage, ExtentCache};
use crate::metadata::extent::{Run, RunKind, SPARE};
use parking_lot::{Mutex, MutexGuard};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// All spare extents of a host take at most the free space divided by this, because there can be 64 hosts.
const FREE_SPACE_DIVISOR: u64 = 64;
/// The first spare extent after a snapshot (256 KiB). Each one after it is twice as long.
const MIN_SPARE_BLOCKS: u64 = 64;
/// The longest spare extent (8 MiB).
const MAX_SPARE_BLOCKS: u64 = 2048;
/// Slots start again from 0 beyond this one, which leaves room for the largest allocation.
const MAX_SLOT: u64 = FIRST_FITTED_SLOT - (1 << 20);
/// The slots from here on belong to individual writes.
const FIRST_FITTED_SLOT: u64 = 1 << 31;

/// What the spare extents of all files of a host have in common.
#[derive(Debug, Default)]
pub(crate) struct HostSpares {
    /// An estimate of their total size.
    blocks: AtomicU64,
    /// Whether the volume was crowded at the last allocation.
    is_crowded: AtomicBool,
}

#[derive(Debug, Default)]
struct Slots {
    next: u64,
    /// The next slot for an individual write, counted from [`FIRST_FITTED_SLOT`].
    next_fitted: u64,
    /// The blocks that this file counts in [`HostSpares`].
    counted: u64,
    /// How many blocks the last allocation has added in advance.
    last_ahead: u64,
}

#[derive(Debug)]
pub(super) struct Spare {
    slots: Mutex<Slots>,
    host: Arc<HostSpares>,
}

impl Spare {
    pub(super) fn new(host: Arc<HostSpares>) -> Self {
        Self { slots: Mutex::default(), host }
    }

    pub(super) fn set_crowded(&self, is_crowded: bool) {
        self.host.is_crowded.store(is_crowded, Ordering::Relaxed);
    }

    /// Gives a write one slot for each block of its `runs`, if it should not use the common ones. Returns the first.
    pub(super) fn take_fitted_slots(&self, runs: &[Run]) -> Option<u64> {
        let inherited: u64 = runs.iter().filter(|run| matches!(run.kind, RunKind::Inherited(_))).map(|run| run.len).sum();
        if inherited <= 1 || !self.host.is_crowded.load(Ordering::Relaxed) {
            return None;
        }
        let mut slots = self.slots.lock();
        let first = slots.next_fitted;
        let end = first + runs.iter().map(|run| run.len).sum::<u64>();
        slots.next_fitted = if end > MAX_SLOT { 0 } else { end };
        Some(FIRST_FITTED_SLOT + first)
    }

    /// Replaces the inherited ones among `runs` with slots. `None`, and no slot is taken: the spare extent is too short, or not cached.
    pub(super) fn assign(&self, extents: &ExtentCache, runs: &[Run]) -> Option<Vec<Run>> {
        let mut slots = self.slots.lock();
        let mut next = slots.next;
        let mut assigned = Vec::with_capacity(runs.len());
        let is_inherited = |run: &Run| matches!(run.kind, RunKind::Inherited(_));
        for group in runs.chunk_by(|a, b| is_inherited(a) && is_inherited(b)) {
            if !is_inherited(&group[0]) {
                assigned.push(group[0]);
                continue;
            }
            let mut logical = group[0].logical;
            let len: u64 = group.iter().map(|run| run.len).sum();
            let coverage = Some(extents.lookup(SPARE + next, SPARE + next + len)).filter(|coverage| *coverage != Coverage::Unknown)?;
            for part in coverage.runs() {
                let RunKind::Unwritten(at) = part.kind else { return None };
                assigned.push(Run { logical, len: part.len, kind: RunKind::Spare { at, slot: u32::try_from(next).ok()? } });
                logical += part.len;
                next += part.len;
            }
        }
        let left = slots.counted.saturating_sub(next - slots.next);
        self.count(&mut slots, left);
        slots.next = if next > MAX_SLOT { 0 } else { next };
        Some(assigned)
    }

    /// Whether the next `len` slots are known to be allocated.
    pub(super) fn covers(&self, extents: &ExtentCache, len: u64) -> bool {
        let slots = self.upcoming(len);
        let runs = extents.lookup(SPARE + slots.start, SPARE + slots.end).runs();
        !runs.is_empty() && runs.iter().all(|run| matches!(run.kind, RunKind::Unwritten(_)))
    }

    /// Decides how many blocks the next allocation adds in advance. The extent stays short where space is scarce.
    pub(super) fn plan_ahead(&self, free_blocks: u64, is_scarce: bool) -> u64 {
        let mut slots = self.slots.lock();
        self.count(&mut slots, 0);
        let room = (free_blocks / FREE_SPACE_DIVISOR).saturating_sub(self.host.blocks.load(Ordering::Relaxed));
        let longest = if is_scarce { MIN_SPARE_BLOCKS } else { MAX_SPARE_BLOCKS };
        let ahead = (2 * slots.last_ahead).clamp(MIN_SPARE_BLOCKS, longest).min(room);
        slots.last_ahead = ahead;
        self.count(&mut slots, ahead);
        ahead
    }

    /// The next `len` slots. Call it within the transaction that allocates them: none of them can have left the spare extent then.
    pub(super) fn upcoming(&self, len: u64) -> Range<u64> {
        let next = self.slots.lock().next;
        next..next + len
    }

    /// The spare extent has been freed.
    pub(super) fn clear(&self) {
        let mut slots = self.slots.lock();
        self.count(&mut slots, 0);
        slots.last_ahead = 0;
    }

    fn count(&self, slots: &mut MutexGuard<'_, Slots>, blocks: u64) {
        // The addition wraps around, so it also subtracts.
        self.host.blocks.fetch_add(blocks.wrapping_sub(slots.counted), Ordering::Relaxed);
        slots.counted = blocks;
    }
}

impl Drop for Spare {
    fn drop(&mut self) {
        self.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::extent::StoredRun;
    use luna_format::inode::EXTENT_UNWRITTEN;

    #[test]
    fn spare_extents_grow_within_a_part_of_the_free_space() {
        let host = Arc::<HostSpares>::default();
        let (a, b) = (Spare::new(Arc::clone(&host)), Spare::new(Arc::clone(&host)));
        let free = 300 * FREE_SPACE_DIVISOR;
        assert_eq!([0; 4].map(|_| a.plan_ahead(free, false)), [64, 128, 256, 300]);
        assert_eq!(b.plan_ahead(free, false), 0);
        drop(a);
        assert_eq!([0; 2].map(|_| b.plan_ahead(free, true)), [64, 64]);
        b.clear();
        assert_eq!(host.blocks.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn a_write_gets_all_its_slots_or_none() {
        let spare = Spare::new(Arc::default());
        let mut extents = ExtentCache::default();
        extents.insert(&[StoredRun { logical: SPARE, len: 5, physical: 900, flags: EXTENT_UNWRITTEN }]);
        let run = |logical, len, kind| Run { logical, len, kind };
        let own = run(13, 1, RunKind::Written(70));
        let write = [run(10, 1, RunKind::Inherited(20)), run(11, 2, RunKind::Inherited(50)), own, run(14, 1, RunKind::Inherited(24))];
        let expected = [run(10, 3, RunKind::Spare { at: 900, slot: 0 }), own, run(14, 1, RunKind::Spare { at: 903, slot: 3 })];
        assert_eq!(spare.assign(&extents, &write).expect("four slots"), expected);
        assert_eq!(spare.assign(&extents, &write), None);
        assert_eq!(spare.assign(&extents, &write[..1]), Some(vec![run(10, 1, RunKind::Spare { at: 904, slot: 4 })]));
    }
}
