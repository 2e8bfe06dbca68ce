//! Cached extents of one file: which logical blocks lie where on the LUN. Holes are runs, too.
//!
//! The runs keep their birth generations, and a lookup decides whether the file owns them. So the cache survives when a snapshot is created
//! or deleted. All files of a mount share one limit (`OpenInodes::trim_extent_caches`).
//!
//! Invariant: each cached run matches the extent tree. The critical section that changes the tree also removes the changed runs from here.
//! A range without a run is unknown, not a hole.

use crate::metadata::extent::{self, Run, RunKind, StoredRun};
use luna_format::BlockNo;
use luna_format::inode::STAGED;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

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

/// A [`StoredRun`] without its key.
#[derive(Clone, Copy, Debug)]
struct Entry {
    len: u64,
    physical: BlockNo,
    flags: u32,
}

fn stored((logical, entry): (&u64, &Entry)) -> StoredRun {
    StoredRun { logical: *logical, len: entry.len, physical: entry.physical, flags: entry.flags }
}

/// Disjoint runs by first logical block.
#[derive(Debug, Default)]
pub(crate) struct ExtentCache {
    runs: BTreeMap<u64, Entry>,
    /// `Version::writable_from` of the file. Like its size, it is valid only while `InodeCache::loaded` is set.
    pub(super) writable_from: u32,
    /// The number of runs in all caches of the mount.
    total: Arc<AtomicUsize>,
    /// The logical block at which the next eviction begins.
    next_eviction: u64,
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
    pub(super) fn new(total: Arc<AtomicUsize>) -> Self {
        Self { runs: BTreeMap::new(), writable_from: 0, total, next_eviction: 0 }
    }

    pub(super) fn len(&self) -> usize {
        self.runs.len()
    }

    /// The cached run that contains `block`, not clipped.
    fn run_at(&self, block: u64) -> Option<StoredRun> {
        self.runs.range(..=block).next_back().map(stored).filter(|run| block < run.end())
    }

    /// The cached runs that overlap `start..end`, clipped to that range. There are gaps where nothing is cached.
    pub(super) fn cached_runs(&self, start: u64, end: u64) -> impl Iterator<Item = Run> {
        let first = self.run_at(start).map_or(start, |run| run.logical);
        self.runs.range(first..end.max(first)).map(stored).map(move |run| run.part(start, end).seen_by(self.writable_from))
    }

    /// The cached mapping of `start..end`, which must not be empty.
    pub(crate) fn lookup(&self, start: u64, end: u64) -> Coverage {
        let Some(first) = self.run_at(start) else { return Coverage::Unknown };
        if first.end() >= end {
            return Coverage::One(first.part(start, end).seen_by(self.writable_from));
        }
        let mut runs = Vec::new();
        let mut at = start;
        for run in self.cached_runs(start, end) {
            if run.logical != at {
                break;
            }
            at += run.len;
            extent::push(&mut runs, run);
        }
        match runs[..] {
            _ if at < end => Coverage::Unknown,
            [run] => Coverage::One(run),
            _ => Coverage::Many(runs),
        }
    }

    /// The first block from `start` on whose kind is wanted. `Err`: the first one that is not cached.
    pub(crate) fn find(&self, start: u64, is_wanted: impl Fn(RunKind) -> bool) -> Result<u64, u64> {
        let mut at = start;
        for run in self.cached_runs(start, u64::MAX) {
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
    pub(crate) fn insert(&mut self, runs: &[StoredRun]) {
        let Some(first) = runs.first() else { return };
        let Some(last) = runs.last() else { return };
        self.remove(first.logical, last.end());
        let before = self.runs.len();
        let continues = |previous: &StoredRun| {
            let physical = if previous.physical == 0 { 0 } else { previous.physical + previous.len };
            previous.flags == first.flags && physical == first.physical
        };
        // Otherwise a file that is written in sequence would get one entry for each write.
        match first.logical.checked_sub(1).and_then(|block| self.run_at(block)).filter(continues) {
            Some(previous) => self.put(StoredRun { len: previous.len + first.len, ..previous }),
            None => self.put(*first),
        }
        runs[1..].iter().for_each(|run| self.put(*run));
        self.count_change(before);
    }

    fn put(&mut self, run: StoredRun) {
        self.runs.insert(run.logical, Entry { len: run.len, physical: run.physical, flags: run.flags });
    }

    /// Removes `start..end`; runs that reach beyond it are cut.
    pub(crate) fn remove(&mut self, start: u64, end: u64) {
        if start >= end {
            return;
        }
        let before = self.runs.len();
        let head = self.run_at(start).filter(|run| run.logical < start);
        let tail = self.run_at(end - 1).filter(|run| run.end() > end);
        while let Some((&logical, _)) = self.runs.range(start..end).next() {
            self.runs.remove(&logical);
        }
        let rests = [head.map(|run| run.part(0, start)), tail.map(|run| run.part(end, u64::MAX))];
        rests.into_iter().flatten().for_each(|run| self.put(run));
        self.count_change(before);
    }

    /// Removes up to `count` adjacent runs, and returns how many. Successive calls go round the file. The spare extent stays.
    pub(super) fn evict(&mut self, count: usize) -> usize {
        let in_turn = self.runs.range(self.next_eviction..STAGED).chain(self.runs.range(..self.next_eviction));
        let evicted: Vec<u64> = in_turn.take(count).map(|(logical, _)| *logical).collect();
        let before = self.runs.len();
        for logical in &evicted {
            self.runs.remove(logical);
            self.next_eviction = logical + 1;
        }
        self.count_change(before);
        evicted.len()
    }

    pub(crate) fn clear(&mut self) {
        self.total.fetch_sub(self.runs.len(), Ordering::Relaxed);
        self.runs.clear();
    }

    fn count_change(&self, len_before: usize) {
        // The addition wraps around, so it also subtracts.
        self.total.fetch_add(self.runs.len().wrapping_sub(len_before), Ordering::Relaxed);
    }
}

impl Drop for ExtentCache {
    fn drop(&mut self) {
        self.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Against a table of single blocks.
    #[test]
    fn it_agrees_with_a_plain_table() {
        const N: usize = 64;
        let mut rng = fastrand::Rng::with_seed(7);
        let total = Arc::<AtomicUsize>::default();
        let mut cache = ExtentCache::new(Arc::clone(&total));
        let mut stored: Vec<Option<StoredRun>> = vec![None; N];
        for _ in 0..20_000 {
            let start = rng.usize(..N - 1);
            let len = rng.usize(1..=N - start);
            // Few addresses, so that neighbors are often adjacent on the volume.
            let physical = [0, 100, 200][rng.usize(..3)];
            let flags = if physical == 0 { 0 } else { rng.u32(..2) | rng.u32(..3) << 4 };
            let run = StoredRun { logical: 0, len: N as u64, physical, flags }.part(start as u64, (start + len) as u64);
            match rng.u8(..8) {
                0 | 1 => {
                    cache.remove(run.logical, run.end());
                    stored[start..start + len].fill(None);
                }
                2 => {
                    let before = cache.len();
                    assert_eq!((cache.evict(2), cache.len()), (before.min(2), before.saturating_sub(2)));
                    (0..N).filter(|block| cache.run_at(*block as u64).is_none()).for_each(|block| stored[block] = None);
                }
                _ => {
                    cache.insert(&[run]);
                    (start..start + len).for_each(|block| stored[block] = Some(run.part(block as u64, block as u64 + 1)));
                }
            }
            assert_eq!(total.load(Ordering::Relaxed), cache.len());
            cache.writable_from = rng.u32(..3);
            let table: Vec<Option<RunKind>> = stored.iter().map(|run| run.map(|run| run.seen_by(cache.writable_from).kind)).collect();
            let from = rng.usize(..N);
            let is_data = |kind: RunKind| kind.data().is_some();
            let end = (from..N).find(|b| table[*b].is_none_or(is_data)).unwrap_or(N) as u64;
            let found = cache.find(from as u64, is_data);
            assert_eq!(found, if table.get(end as usize).is_some_and(Option::is_some) { Ok(end) } else { Err(end) });
            let (from, to) = (rng.usize(..N - 1), N);
            let to = rng.usize(from + 1..=to);
            let runs = match cache.lookup(from as u64, to as u64) {
                Coverage::Unknown => {
                    assert!(table[from..to].contains(&None));
                    continue;
                }
                Coverage::One(r) => vec![r],
                Coverage::Many(rs) => rs,
            };
            let mut at = from as u64;
            for r in runs {
                assert_eq!(r.logical, at);
                (0..r.len).for_each(|i| assert_eq!(table[(at + i) as usize], Some(advance(r.kind, i))));
                at += r.len;
            }
            assert_eq!(at, to as u64);
        }
        drop(cache);
        assert_eq!(total.load(Ordering::Relaxed), 0);
    }
}
