//! The spare extent of an image: blocks that are allocated in advance for its next copy-on-writes.
//!
//! A copy-on-write takes the next slots of that extent, whatever its offset in the image. So it needs no transaction before its data is sent,
//! scattered writes lie side by side instead of each splitting a free run, and sequential writes stay contiguous.
//!
//! On a crowded volume, the spare extent is filled from the gaps that deleted snapshots have left, and serves only writes of one block. A longer
//! write would be torn apart there, so it gets *fitted* slots in the upper half, and a transaction finds a gap that fits it. If a length recurs,
//! that transaction also prepares slots for the next writes of the same length.
//!
//! Only the number of the next slot is kept here. Where that slot lies is looked up in the extent cache, which forgets it in the critical
//! section that frees the spare extent.
//!
//! Invariant: no two writes in flight have the same slot. Slots only increase, and wrap around after 8 TiB.

use crate::file::extent_cache::{Coverage, ExtentCache};
use crate::metadata::extent::{Run, RunKind, SPARE};
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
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
/// Slots are prepared for one further write for each time that a length has occurred this often, so that few of them stay unused.
const WRITES_PER_PREPARED_WRITE: u64 = 4;
/// The most slots that are prepared for one length (512 KiB).
const MAX_PREPARED_PER_LENGTH: u64 = 128;
/// The same for all lengths together (2 MiB).
const MAX_PREPARED_BLOCKS: u64 = 512;

/// What the spare extents of all files of a host have in common.
#[derive(Debug, Default)]
pub(crate) struct HostSpares {
    /// An estimate of their total size.
    blocks: AtomicU64,
    /// Whether the volume was crowded at the last allocation.
    is_crowded: AtomicBool,
    /// The free blocks of the volume at that time.
    free_blocks: AtomicU64,
}

impl HostSpares {
    /// How many more blocks the files may allocate in advance.
    fn room(&self) -> u64 {
        (self.free_blocks.load(Ordering::Relaxed) / FREE_SPACE_DIVISOR).saturating_sub(self.blocks.load(Ordering::Relaxed))
    }
}

/// The copy-on-writes of one length since the last snapshot.
#[derive(Debug, Default)]
struct SizeClass {
    writes: u64,
    /// The fitted slots for the next ones.
    prepared: Range<u64>,
}

#[derive(Debug, Default)]
struct Slots {
    next: u64,
    /// The next slot for an individual write, counted from [`FIRST_FITTED_SLOT`].
    next_fitted: u64,
    by_length: BTreeMap<u64, SizeClass>,
    /// The prepared slots of all lengths. They count in [`HostSpares`].
    prepared_blocks: u64,
    /// The other blocks that this file counts there.
    counted: u64,
    /// How many blocks the last allocation has added in advance.
    last_ahead: u64,
}

impl Slots {
    fn take_new_fitted(&mut self, len: u64) -> Range<u64> {
        let first = FIRST_FITTED_SLOT + self.next_fitted;
        let end = self.next_fitted + len;
        if end > MAX_SLOT {
            // A rare length must not keep its slots until they are handed out again.
            self.by_length.clear();
        }
        self.next_fitted = if end > MAX_SLOT { 0 } else { end };
        first..first + len
    }

    /// Returns the first of `len` fitted slots. If none are prepared, sets aside up to `room` more.
    fn take_prepared(&mut self, len: u64, room: u64) -> u64 {
        let mut class = self.by_length.remove(&len).unwrap_or_default();
        if class.prepared.is_empty() {
            let room = room.min(MAX_PREPARED_PER_LENGTH).min(MAX_PREPARED_BLOCKS.saturating_sub(self.prepared_blocks));
            let writes_ahead = (class.writes / WRITES_PER_PREPARED_WRITE).min(room / len);
            class.prepared = self.take_new_fitted((1 + writes_ahead) * len);
        }
        let first = class.prepared.start;
        class.prepared.start += len;
        class.writes += 1;
        self.by_length.insert(len, class);
        first
    }
}

#[derive(Debug)]
pub(in crate::file) struct Spare {
    slots: Mutex<Slots>,
    host: Arc<HostSpares>,
}

impl Spare {
    pub(in crate::file) fn new(host: Arc<HostSpares>) -> Self {
        Self { slots: Mutex::default(), host }
    }

    pub(in crate::file) fn note_space(&self, free_blocks: u64, is_crowded: bool) {
        self.host.free_blocks.store(free_blocks, Ordering::Relaxed);
        self.host.is_crowded.store(is_crowded, Ordering::Relaxed);
    }

    /// Gives a write one slot for each block of its `runs`, if it should not use the common ones. Returns the first.
    pub(in crate::file) fn take_fitted_slots(&self, runs: &[Run]) -> Option<u64> {
        let inherited: u64 = runs.iter().filter(|run| is_inherited(run)).map(|run| run.len).sum();
        if inherited <= 1 || !self.host.is_crowded.load(Ordering::Relaxed) {
            return None;
        }
        let mut slots = self.slots.lock();
        let len = runs.iter().map(|run| run.len).sum();
        let has_class = inherited == len && len <= MAX_PREPARED_PER_LENGTH;
        let first = if has_class { slots.take_prepared(len, self.host.room()) } else { slots.take_new_fitted(len).start };
        self.count_prepared(&mut slots);
        Some(first)
    }

    /// The slots for the next writes of this length. Call it within the transaction that allocates them, like [`Self::upcoming`].
    pub(in crate::file) fn upcoming_fitted(&self, len: u64) -> Range<u64> {
        self.slots.lock().by_length.get(&len).map_or(0..0, |class| class.prepared.clone())
    }

    /// Replaces the inherited ones among `runs` with slots. `None`, and no slot is taken: the spare extent is too short, or not cached.
    pub(in crate::file) fn assign(&self, extents: &ExtentCache, runs: &[Run]) -> Option<Vec<Run>> {
        let mut slots = self.slots.lock();
        let mut next = slots.next;
        let mut assigned = Vec::with_capacity(runs.len());
        for group in runs.chunk_by(|a, b| is_inherited(a) && is_inherited(b)) {
            if !is_inherited(&group[0]) {
                assigned.push(group[0]);
                continue;
            }
            next = assign_from(extents, group, next, &mut assigned)?;
        }
        let left = slots.counted.saturating_sub(next - slots.next);
        self.count(&mut slots, left);
        slots.next = if next > MAX_SLOT { 0 } else { next };
        Some(assigned)
    }

    /// Whether the next `len` slots are known to be allocated.
    pub(in crate::file) fn covers(&self, extents: &ExtentCache, len: u64) -> bool {
        let slots = self.upcoming(len);
        let runs = extents.lookup(SPARE + slots.start, SPARE + slots.end).runs();
        !runs.is_empty() && runs.iter().all(|run| matches!(run.kind, RunKind::Unwritten(_)))
    }

    /// Decides how many blocks the next allocation adds in advance. The extent stays short where space is scarce.
    pub(in crate::file) fn plan_ahead(&self, is_scarce: bool) -> u64 {
        let mut slots = self.slots.lock();
        self.count(&mut slots, 0);
        let longest = if is_scarce { MIN_SPARE_BLOCKS } else { MAX_SPARE_BLOCKS };
        let ahead = (2 * slots.last_ahead).clamp(MIN_SPARE_BLOCKS, longest).min(self.host.room());
        slots.last_ahead = ahead;
        self.count(&mut slots, ahead);
        ahead
    }

    /// The next `len` slots. Call it within the transaction that allocates them: none of them can have left the spare extent then.
    pub(in crate::file) fn upcoming(&self, len: u64) -> Range<u64> {
        let next = self.slots.lock().next;
        next..next + len
    }

    /// The spare extent has been freed.
    pub(in crate::file) fn clear(&self) {
        let mut slots = self.slots.lock();
        self.count(&mut slots, 0);
        slots.last_ahead = 0;
        slots.by_length.clear();
        self.count_prepared(&mut slots);
    }

    fn count_prepared(&self, slots: &mut Slots) {
        let blocks: u64 = slots.by_length.values().map(|class| class.prepared.end - class.prepared.start).sum();
        self.host.blocks.fetch_add(blocks.wrapping_sub(slots.prepared_blocks), Ordering::Relaxed);
        slots.prepared_blocks = blocks;
    }

    fn count(&self, slots: &mut MutexGuard<'_, Slots>, blocks: u64) {
        // The addition wraps around, so it also subtracts.
        self.host.blocks.fetch_add(blocks.wrapping_sub(slots.counted), Ordering::Relaxed);
        slots.counted = blocks;
    }
}

/// Replaces the `runs` of a write with its fitted slots. `None`: they are not all allocated and cached, or not all runs are inherited.
pub(in crate::file) fn assign_fitted(extents: &ExtentCache, runs: &[Run], first_slot: u64) -> Option<Vec<Run>> {
    if !runs.iter().all(is_inherited) {
        return None;
    }
    let mut assigned = Vec::new();
    assign_from(extents, runs, first_slot, &mut assigned).map(|_| assigned)
}

/// Appends the slots for adjacent inherited runs to `assigned`, and returns the slot that follows them.
fn assign_from(extents: &ExtentCache, runs: &[Run], mut slot: u64, assigned: &mut Vec<Run>) -> Option<u64> {
    let mut logical = runs.first()?.logical;
    let len: u64 = runs.iter().map(|run| run.len).sum();
    let coverage = Some(extents.lookup(SPARE + slot, SPARE + slot + len)).filter(|coverage| *coverage != Coverage::Unknown)?;
    for part in coverage.runs() {
        let RunKind::Unwritten(at) = part.kind else { return None };
        assigned.push(Run { logical, len: part.len, kind: RunKind::Spare { at, slot: u32::try_from(slot).ok()? } });
        logical += part.len;
        slot += part.len;
    }
    Some(slot)
}

fn is_inherited(run: &Run) -> bool {
    matches!(run.kind, RunKind::Inherited(_))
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
        a.note_space(300 * FREE_SPACE_DIVISOR, false);
        assert_eq!([0; 4].map(|_| a.plan_ahead(false)), [64, 128, 256, 300]);
        assert_eq!(b.plan_ahead(false), 0);
        drop(a);
        assert_eq!([0; 2].map(|_| b.plan_ahead(true)), [64, 64]);
        b.clear();
        assert_eq!(host.blocks.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn fitted_slots_never_overlap_and_few_are_prepared() {
        let host = Arc::<HostSpares>::default();
        let spare = Spare::new(Arc::clone(&host));
        spare.note_space(1 << 30, true);
        let mut rng = fastrand::Rng::with_seed(1);
        let mut taken = std::collections::BTreeSet::new();
        for _ in 0..5000 {
            let len = rng.u64(2..40);
            let first = spare.take_fitted_slots(&[Run { logical: 0, len, kind: RunKind::Inherited(1) }]).expect("slots");
            assert!((first..first + len).all(|slot| taken.insert(slot)));
            assert!(host.blocks.load(Ordering::Relaxed) <= MAX_PREPARED_BLOCKS);
        }
        drop(spare);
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
