//! Cached extents of one file: which logical blocks lie where on the LUN. Holes are runs, too.
//!
//! The runs keep their birth generations, and a lookup decides whether the file owns them. So the cache survives when a snapshot is created
//! or deleted. All files of a mount share one limit. Whole leaves are evicted by the CLOCK algorithm: a hand goes round the leaves of
//! all files (`OpenInodes::trim_extent_caches`), takes one use from each, and evicts those that have none left.
//!
//! Invariant: each cached run matches the extent tree. The critical section that changes the tree also removes the changed runs from here.
//! A range without a run is unknown, not a hole.

mod account;
mod leaf;

pub(crate) use account::Account;

use crate::metadata::extent::{self, Run, RunKind, StoredRun};
use leaf::Leaf;
use luna_format::inode::STAGED;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The I/O of a file waits while the eviction visits this many of its leaves.
const LEAVES_PER_EVICTION: usize = 256;
/// After this many complete laps, the hand has evicted every leaf that was not used meanwhile.
pub(super) const MAX_EVICTION_LAPS: u8 = leaf::MAX_USES + 1;
/// A file that has needed this many leaves will probably need many more.
const MIN_LEAVES_FOR_READ_AHEAD: usize = 256;
/// Commits wait for a search, so it returns after this many runs.
const MAX_RUNS_PER_SEARCH: usize = 1 << 16;

/// The cached mapping of a range.
#[derive(Debug, PartialEq)]
pub(crate) enum Coverage {
    /// One run covers the range.
    One(Run),
    /// Several runs cover the range without a gap. In order, clipped to the range.
    Many(Vec<Run>),
    /// At least one block is not cached.
    Unknown,
}

impl Coverage {
    /// The runs, in order; none if a block is not cached.
    pub(crate) fn runs(&self) -> Vec<Run> {
        match self {
            Self::One(r) => vec![*r],
            Self::Many(runs) => runs.clone(),
            Self::Unknown => Vec::new(),
        }
    }
}

/// The cached part of the mapping of one file.
#[derive(Debug, Default)]
pub(crate) struct ExtentCache {
    /// Disjoint leaves by first logical block.
    leaves: BTreeMap<u64, Leaf>,
    /// `Version::writable_from` of the file. Like its size, it is valid only while `InodeCache::loaded` is set.
    pub(super) writable_from: u32,
    account: Arc<Account>,
    /// The logical block at which the next eviction begins.
    next_eviction: u64,
    /// The end of the range that the last miss has loaded.
    loaded_until: u64,
}

/// The address `by` blocks after the start of a run.
pub(crate) fn advance(kind: RunKind, by: u64) -> RunKind {
    match kind {
        RunKind::Hole => RunKind::Hole,
        RunKind::Written(p) => RunKind::Written(p + by),
        RunKind::Unwritten(p) => RunKind::Unwritten(p + by),
        RunKind::Inherited(p) => RunKind::Inherited(p + by),
        RunKind::Staged(p) => RunKind::Staged(p + by),
        RunKind::Spare { at, slot } => RunKind::Spare { at: at + by, slot: slot + by as u32 },
    }
}

/// The part of a run inside `start..end`.
pub(crate) fn clip(r: &Run, start: u64, end: u64) -> Option<Run> {
    let from = r.logical.max(start);
    let to = (r.logical + r.len).min(end);
    (from < to).then(|| Run { logical: from, len: to - from, kind: advance(r.kind, from - r.logical) })
}

impl ExtentCache {
    pub(super) fn new(account: Arc<Account>) -> Self {
        Self { leaves: BTreeMap::new(), writable_from: 0, account, next_eviction: 0, loaded_until: 0 }
    }

    /// The cached runs that overlap `start..end`, clipped to that range. They end or have a gap where nothing is cached. Counts as a
    /// use of the leaves that the caller reaches.
    fn cached_runs(&self, start: u64, end: u64) -> impl Iterator<Item = Run> {
        let first = self.leaves.range(..=start).next_back().map(|(_, leaf)| leaf).filter(|leaf| start < leaf.end);
        // Most lookups end in the first leaf, so the others are searched only on demand.
        let others = first.into_iter().filter(move |leaf| leaf.end < end).flat_map(move |leaf| self.leaves.range(leaf.end..end));
        let leaves = first.into_iter().chain(others.map(|(_, leaf)| leaf)).inspect(|leaf| leaf.note_use());
        let runs = leaves.flat_map(move |leaf| leaf.runs_from(start)).take_while(move |run| run.logical < end);
        runs.map(move |run| run.part(start, end).seen_by(self.writable_from))
    }

    /// The cached mapping of `start..end`, which must not be empty.
    pub(crate) fn lookup(&self, start: u64, end: u64) -> Coverage {
        let mut runs = Vec::new();
        let mut at = start;
        for run in self.cached_runs(start, end) {
            if run.len == end - start {
                return Coverage::One(run);
            }
            if run.logical != at {
                break;
            }
            at += run.len;
            extent::push(&mut runs, run);
        }
        match runs[..] {
            [] => Coverage::Unknown,
            _ if at < end => Coverage::Unknown,
            [run] => Coverage::One(run),
            _ => Coverage::Many(runs),
        }
    }

    /// The first block from `start` on whose kind is wanted. `Err`: the block at which the search must continue.
    pub(crate) fn find(&self, start: u64, is_wanted: impl Fn(RunKind) -> bool) -> Result<u64, u64> {
        let mut at = start;
        for run in self.cached_runs(start, u64::MAX).take(MAX_RUNS_PER_SEARCH) {
            if run.logical > at {
                break;
            }
            if is_wanted(run.kind) {
                return Ok(at);
            }
            at += run.len;
        }
        Err(at)
    }

    /// Adds runs that follow each other without a gap, and replaces what they overlap.
    pub(crate) fn insert(&mut self, mut runs: &[StoredRun]) {
        let Some(blocks) = runs.first().zip(runs.last()).map(|(first, last)| first.logical..last.end()) else { return };
        if runs.len() == 1 && self.replace_in_leaf(&blocks, runs.first()) {
            return;
        }
        self.cut_out(blocks);
        while let Some(leaf) = Leaf::take_from(&mut runs) {
            self.add(leaf);
        }
    }

    /// Removes `start..end`; runs that reach beyond it are cut.
    pub(crate) fn remove(&mut self, start: u64, end: u64) {
        if start < end && !self.replace_in_leaf(&(start..end), None) {
            self.cut_out(start..end);
        }
    }

    /// The usual change, which lies within one leaf or extends it. Returns `false` for any other, and then changes nothing.
    fn replace_in_leaf(&mut self, blocks: &Range<u64>, run: Option<&StoredRun>) -> bool {
        let Some((&start, leaf)) = self.leaves.range_mut(..blocks.end).next_back() else { return false };
        let old_bytes = leaf.bytes();
        if !(start..=leaf.end).contains(&blocks.start) || !leaf.replace(blocks, run) {
            return false;
        }
        self.account.resize(old_bytes, leaf.bytes());
        if !leaf.has_runs() {
            self.take(start);
        } else if let Some(middle) = leaf.split_point() {
            self.split_at(middle);
        }
        true
    }

    /// Makes sure that no leaf overlaps `blocks`.
    fn cut_out(&mut self, blocks: Range<u64>) {
        self.split_at(blocks.start);
        self.split_at(blocks.end);
        while let Some((&start, _)) = self.leaves.range(blocks.clone()).next() {
            self.take(start);
        }
    }

    fn split_at(&mut self, block: u64) {
        let crossing = self.leaves.range(..block).next_back().filter(|(_, leaf)| block < leaf.end).map(|(start, _)| *start);
        if let Some(mut head) = crossing.and_then(|start| self.take(start)) {
            self.add(head.split_off(block));
            self.add(head);
        }
    }

    fn add(&mut self, leaf: Leaf) {
        if leaf.has_runs() {
            self.account.resize(0, leaf.bytes());
            self.leaves.insert(leaf.start, leaf);
        }
    }

    fn take(&mut self, start: u64) -> Option<Leaf> {
        self.leaves.remove(&start).inspect(|leaf| self.account.resize(leaf.bytes(), 0))
    }

    /// Whether a miss should load the neighboring leaves too. They must not displace leaves that are in use.
    pub(super) fn wants_neighbors(&self) -> bool {
        self.leaves.len() >= MIN_LEAVES_FOR_READ_AHEAD && self.account.has_spare_room()
    }

    /// Counts a miss that has loaded `blocks`. That of a sequential reader does not count, because no cache would have avoided it.
    pub(super) fn note_miss(&mut self, blocks: Range<u64>) {
        let is_sequential = blocks.contains(&std::mem::replace(&mut self.loaded_until, blocks.end));
        self.account.misses.fetch_add(u64::from(!is_sequential), Ordering::Relaxed);
    }

    /// Moves the hand over some leaves, while the mount is over its limit. Returns `false` when it has passed the last one. The spare extent
    /// stays.
    pub(super) fn evict_some(&mut self) -> bool {
        for _ in 0..LEAVES_PER_EVICTION {
            if !self.account.is_over_limit() {
                break;
            }
            let Some((&start, leaf)) = self.leaves.range_mut(self.next_eviction..STAGED).next() else {
                self.next_eviction = 0;
                return false;
            };
            self.next_eviction = start + 1;
            if !leaf.age() {
                self.take(start);
                self.account.evictions.fetch_add(1, Ordering::Relaxed);
            }
        }
        true
    }

    pub(crate) fn clear(&mut self) {
        self.account.resize(std::mem::take(&mut self.leaves).into_values().map(|leaf| leaf.bytes()).sum(), 0);
    }
}

impl Drop for ExtentCache {
    fn drop(&mut self) {
        self.clear();
    }
}

#[cfg(test)]
mod tests;
