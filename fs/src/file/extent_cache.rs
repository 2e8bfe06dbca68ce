//! Cached extents of one file: which logical blocks lie where on the LUN. Holes are runs, too.
//!
//! Invariant: each cached run matches the extent tree. The critical section that changes the tree also removes the changed runs from here.
//! A range without a run is unknown, not a hole.

use crate::metadata::extent::{Run, RunKind};
use std::collections::BTreeMap;

/// Runs cached per file (about 16 MiB). When the limit is reached, the cache starts again from empty. A disk that was written here and there after
/// snapshots has one run for each block: with too few of them, most writes would read the mapping again.
const MAX_RUNS: usize = 1 << 18;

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

/// Disjoint runs by first logical block.
#[derive(Debug, Default)]
pub(crate) struct ExtentCache {
    runs: BTreeMap<u64, (u64, RunKind)>,
}

/// The address `by` blocks after the start of a run.
pub(crate) fn advance(kind: RunKind, by: u64) -> RunKind {
    match kind {
        RunKind::Hole => RunKind::Hole,
        RunKind::Written(p) => RunKind::Written(p + by),
        RunKind::Unwritten(p) => RunKind::Unwritten(p + by),
        RunKind::Inherited(p) => RunKind::Inherited(p + by),
        RunKind::Staged(p) => RunKind::Staged(p + by),
    }
}

/// The part of a run inside `start..end`.
pub(crate) fn clip(r: &Run, start: u64, end: u64) -> Option<Run> {
    let (from, to) = (r.logical.max(start), (r.logical + r.len).min(end));
    (from < to).then(|| Run { logical: from, len: to - from, kind: advance(r.kind, from - r.logical) })
}

impl ExtentCache {
    /// The cached run that contains `block`, not clipped.
    pub(crate) fn run_at(&self, block: u64) -> Option<Run> {
        let (logical, (len, kind)) = self.runs.range(..=block).next_back()?;
        (block < logical + len).then_some(Run { logical: *logical, len: *len, kind: *kind })
    }

    /// The cached mapping of `start..end`, which must not be empty.
    pub(crate) fn lookup(&self, start: u64, end: u64) -> Coverage {
        let Some(first) = self.run_at(start) else { return Coverage::Unknown };
        if first.logical + first.len >= end {
            return clip(&first, start, end).map_or(Coverage::Unknown, Coverage::One);
        }
        let (mut out, mut at) = (Vec::new(), start);
        while at < end {
            let Some(run) = self.run_at(at).and_then(|r| clip(&r, at, end)) else { return Coverage::Unknown };
            at = run.logical + run.len;
            out.push(run);
        }
        Coverage::Many(out)
    }

    /// The first block from `start` on whose kind is wanted. `Err`: the first one that is not cached.
    pub(crate) fn find(&self, start: u64, is_wanted: impl Fn(RunKind) -> bool) -> Result<u64, u64> {
        let mut at = start;
        let first = self.run_at(start).map_or(start, |r| r.logical);
        for (logical, (len, kind)) in self.runs.range(first..) {
            if *logical > at {
                break;
            }
            if is_wanted(*kind) {
                return Ok(at);
            }
            at = logical + len;
        }
        Err(at)
    }

    /// Adds runs, unless others would have to leave. For a search through the whole file: writes need what they have used.
    pub(crate) fn insert_if_room(&mut self, runs: &[Run]) {
        if self.runs.len() + runs.len() < MAX_RUNS {
            runs.iter().for_each(|r| self.insert(r));
        }
    }

    /// Adds a run and replaces what it overlaps.
    pub(crate) fn insert(&mut self, run: &Run) {
        if run.len == 0 {
            return;
        }
        if self.runs.len() >= MAX_RUNS {
            self.runs.clear();
        }
        self.remove(run.logical, run.logical.saturating_add(run.len));
        self.runs.insert(run.logical, (run.len, run.kind));
    }

    /// Removes `start..end`; runs that reach beyond it are cut.
    pub(crate) fn remove(&mut self, start: u64, end: u64) {
        if start >= end {
            return;
        }
        if let Some(r) = self.run_at(start)
            && r.logical < start
        {
            self.runs.insert(r.logical, (start - r.logical, r.kind));
            if r.logical + r.len > end {
                self.runs.insert(end, (r.logical + r.len - end, advance(r.kind, end - r.logical)));
                return;
            }
        }
        let inside: Vec<u64> = self.runs.range(start..end).map(|(l, _)| *l).collect();
        for l in inside {
            if let Some((len, kind)) = self.runs.remove(&l)
                && l + len > end
            {
                self.runs.insert(end, (l + len - end, advance(kind, end - l)));
            }
        }
    }

    pub(crate) fn clear(&mut self) {
        self.runs.clear();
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
        let mut cache = ExtentCache::default();
        let mut table: Vec<Option<RunKind>> = vec![None; N];
        for _ in 0..20_000 {
            let start = rng.usize(..N - 1);
            let len = rng.usize(1..=N - start);
            let kind = [RunKind::Hole, RunKind::Written(rng.u64(..1000)), RunKind::Unwritten(rng.u64(..1000))][rng.usize(..3)];
            if rng.u8(..4) == 0 {
                cache.remove(start as u64, (start + len) as u64);
                table[start..start + len].fill(None);
            } else {
                cache.insert(&Run { logical: start as u64, len: len as u64, kind });
                (0..len).for_each(|i| table[start + i] = Some(advance(kind, i as u64)));
            }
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
    }
}
