//! The compact form in which the extent cache keeps adjacent runs, usually those of one leaf of the extent tree.
//!
//! Invariants: a leaf has at least one entry, the first one has offset 0, and each run ends where the next one begins. So only the last run
//! can be longer than an offset can express.

use crate::metadata::extent::StoredRun;
use luna_format::BlockNo;
use std::ops::Range;
use std::sync::atomic::{AtomicU8, Ordering};

/// A change moves up to this many entries. A leaf of the tree has fewer extents.
pub(super) const MAX_ENTRIES: usize = 256;
/// An unused leaf survives at most this many visits of the eviction.
pub(super) const MAX_USES: u8 = 4;
/// A leaf and its key in a B-tree whose nodes are about half full.
const OVERHEAD_BYTES: usize = 2 * size_of::<(u64, Leaf)>();
/// Marks a range that is not cached. Most such ranges are mapped again by the same transaction, so they do not split the leaf.
const UNKNOWN: BlockNo = BlockNo::MAX;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Entry {
    /// The first logical block, relative to the start of the leaf.
    offset: u32,
    flags: u32,
    physical: BlockNo,
}

impl Entry {
    /// The rest of this run after `blocks`, as an entry at `offset`.
    fn skip(self, blocks: u64, offset: u32) -> Self {
        let physical = if matches!(self.physical, 0 | UNKNOWN) { self.physical } else { self.physical + blocks };
        Self { offset, flags: self.flags, physical }
    }

    fn continued_at(self, offset: u32) -> Self {
        self.skip(u64::from(offset - self.offset), offset)
    }
}

/// The allocator has four size classes for each doubling. Using all of a class costs nothing, and keeps the accounting exact.
fn capacity_for(entries: usize) -> usize {
    entries.next_multiple_of((entries.next_power_of_two() / 8).max(1))
}

/// The runs of the logical blocks `start..end`.
#[derive(Debug)]
pub(super) struct Leaf {
    pub(super) start: u64,
    pub(super) end: u64,
    entries: Vec<Entry>,
    /// Lookups raise it under the shared lock of the cache, and the eviction lowers it. Loading counts as one, or a scan that
    /// runs just ahead of the eviction would lose each leaf at once.
    uses: AtomicU8,
}

impl Leaf {
    /// Takes as many runs from the front of `runs` as one leaf can hold. They must follow each other without a gap.
    pub(super) fn take_from(runs: &mut &[StoredRun]) -> Option<Self> {
        let start = runs.first()?.logical;
        let count = runs.partition_point(|run| u32::try_from(run.logical - start).is_ok()).min(MAX_ENTRIES);
        let taken = runs.split_off(..count)?;
        let mut entries = Vec::with_capacity(capacity_for(count));
        entries.extend(taken.iter().map(|run| Entry { offset: (run.logical - start) as u32, flags: run.flags, physical: run.physical }));
        Some(Self { start, end: taken.last()?.end(), entries, uses: AtomicU8::new(1) })
    }

    pub(super) fn bytes(&self) -> usize {
        OVERHEAD_BYTES + self.entries.capacity() * size_of::<Entry>()
    }

    pub(super) fn has_runs(&self) -> bool {
        self.entries.iter().any(|entry| entry.physical != UNKNOWN)
    }

    /// Where to split a leaf that has grown too large.
    pub(super) fn split_point(&self) -> Option<u64> {
        (self.entries.len() > MAX_ENTRIES).then(|| self.start_of(self.entries.len() / 2))
    }

    pub(super) fn note_use(&self) {
        // A lost update does no harm, and a hot leaf is not written at all.
        let uses = self.uses.load(Ordering::Relaxed);
        if uses < MAX_USES {
            self.uses.store(uses + 1, Ordering::Relaxed);
        }
    }

    /// Forgets one use. Returns `false` if there was none left.
    pub(super) fn age(&mut self) -> bool {
        let uses = self.uses.get_mut();
        std::mem::replace(uses, uses.saturating_sub(1)) > 0
    }

    fn start_of(&self, index: usize) -> u64 {
        self.entries.get(index).map_or(self.end, |entry| self.start + u64::from(entry.offset))
    }

    /// The number of runs that begin before `block`.
    fn count_before(&self, block: u64) -> usize {
        self.entries.partition_point(|entry| self.start + u64::from(entry.offset) < block)
    }

    /// The cached runs from the one that contains `block` on, not clipped. `block` must lie before the end of the leaf.
    pub(super) fn runs_from(&self, block: u64) -> impl Iterator<Item = StoredRun> {
        (self.count_before(block + 1).saturating_sub(1)..self.entries.len()).filter_map(|index| {
            let Entry { flags, physical, .. } = self.entries[index];
            let logical = self.start_of(index);
            (physical != UNKNOWN).then(|| StoredRun { logical, len: self.start_of(index + 1) - logical, physical, flags })
        })
    }

    /// Replaces `blocks` by `run`, or marks them as not cached. They must begin within the leaf or at its end. Returns `false`, and changes
    /// nothing, if they are too far from its start.
    pub(super) fn replace(&mut self, blocks: &Range<u64>, run: Option<&StoredRun>) -> bool {
        let Ok(end_offset) = u32::try_from(blocks.end - self.start) else { return false };
        let offset = (blocks.start - self.start) as u32;
        let new = Entry { offset, flags: run.map_or(0, |run| run.flags), physical: run.map_or(UNKNOWN, |run| run.physical) };
        let replaced = self.count_before(blocks.start)..self.count_before(blocks.end + 1);
        // Without merging, a file that is written in sequence would get one entry for each write.
        let continues_previous = self.entries[..replaced.start].last().is_some_and(|previous| previous.continued_at(offset) == new);
        let rest = self.entries[replaced.end - 1].continued_at(end_offset);
        let has_rest = blocks.end < self.end && rest != new.continued_at(end_offset);
        let added = &[new, rest][usize::from(continues_previous)..=usize::from(has_rest)];
        let count = self.entries.len() - replaced.len() + added.len();
        self.entries.reserve_exact(capacity_for(count).saturating_sub(self.entries.len()));
        self.entries.splice(replaced, added.iter().copied());
        self.end = self.end.max(blocks.end);
        true
    }

    /// Removes the part from `block` on, and returns it. Neither part may be empty.
    pub(super) fn split_off(&mut self, block: u64) -> Self {
        let index = self.count_before(block + 1) - 1;
        let rebased = |entry: &Entry| Entry { offset: (self.start + u64::from(entry.offset) - block) as u32, ..*entry };
        let mut entries = Vec::with_capacity(capacity_for(self.entries.len() - index));
        entries.push(self.entries[index].skip(block - self.start_of(index), 0));
        entries.extend(self.entries[index + 1..].iter().map(rebased));
        // The allocator would not move a vector that shrinks by half or less, and so would free nothing.
        let kept = &self.entries[..self.count_before(block)];
        let mut head = Vec::with_capacity(capacity_for(kept.len()));
        head.extend_from_slice(kept);
        self.entries = head;
        Self { start: block, end: std::mem::replace(&mut self.end, block), entries, uses: AtomicU8::new(*self.uses.get_mut()) }
    }
}
