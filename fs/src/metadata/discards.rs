//! The backlog of discards: segments that held data and have become free.
//!
//! The backlog is only a hint. Its segments can be allocated like any others, on any host, so `volume/discard.rs` checks each one under the
//! lock of its group before it discards it. What is forgotten here stays allocated on the array until `luna trim`.

use luna_format::BlockNo;
use luna_journal::Sequence;
use std::collections::BTreeMap;
use std::ops::Range;

/// The limit of the backlog, in runs of adjacent segments. They take about 3 MiB of memory.
const MAX_RUNS: usize = 1 << 16;

#[derive(Clone, Copy, Debug)]
struct WaitingRun {
    end: BlockNo,
    /// The newest journal batch that has freed a part of the run.
    sequence: Sequence,
}

/// Disjoint runs by their first block. None crosses a group, because every group begins with metadata.
#[derive(Debug, Default)]
pub(crate) struct DiscardBacklog {
    runs: BTreeMap<BlockNo, WaitingRun>,
    blocks: u64,
    /// Blocks that were left out since the mount, because the backlog was full.
    pub(crate) skipped_blocks: u64,
}

impl DiscardBacklog {
    pub(crate) fn blocks(&self) -> u64 {
        self.blocks
    }

    /// Adds blocks that journal batch `sequence` frees, and merges them with the runs that they touch.
    pub(crate) fn add(&mut self, mut blocks: Range<BlockNo>, mut sequence: Sequence) {
        while let Some((&start, &run)) = self.runs.range(..=blocks.end).next_back().filter(|(_, run)| run.end >= blocks.start) {
            self.remove_front(start..run.end);
            blocks = blocks.start.min(start)..blocks.end.max(run.end);
            sequence = sequence.max(run.sequence);
        }
        if self.runs.len() >= MAX_RUNS {
            self.skipped_blocks += blocks.end - blocks.start;
            return;
        }
        self.blocks += blocks.end - blocks.start;
        self.runs.insert(blocks.start, WaitingRun { end: blocks.end, sequence });
    }

    /// The runs that begin in `range` and whose journal batches are durable.
    pub(crate) fn ready(&self, range: Range<BlockNo>, durable: Sequence) -> impl Iterator<Item = Range<BlockNo>> {
        self.runs.range(range).filter(move |(_, run)| run.sequence <= durable).map(|(start, run)| *start..run.end)
    }

    /// Removes the beginning of a run, or all of it.
    pub(crate) fn remove_front(&mut self, front: Range<BlockNo>) {
        let Some(run) = self.runs.remove(&front.start) else { return };
        self.blocks -= front.end.min(run.end) - front.start;
        if front.end < run.end {
            self.runs.insert(front.end, run);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all(backlog: &DiscardBacklog, durable: Sequence) -> Vec<(BlockNo, BlockNo)> {
        backlog.ready(0..BlockNo::MAX, durable).map(|run| (run.start, run.end)).collect()
    }

    #[test]
    fn runs_that_touch_are_merged_and_wait_for_the_newer_batch() {
        let mut backlog = DiscardBacklog::default();
        backlog.add(10..20, 1);
        backlog.add(30..40, 3);
        backlog.add(50..60, 1);
        backlog.add(15..30, 2);
        assert_eq!(all(&backlog, 2), [(50, 60)]);
        assert_eq!(all(&backlog, 3), [(10, 40), (50, 60)]);
        backlog.remove_front(10..25);
        assert_eq!((all(&backlog, 3), backlog.blocks()), (vec![(25, 40), (50, 60)], 25));
    }

    #[test]
    fn a_full_backlog_counts_what_it_leaves_out() {
        let mut backlog = DiscardBacklog::default();
        (0..MAX_RUNS as u64 + 5).for_each(|n| backlog.add(4 * n..4 * n + 1, 1));
        backlog.add(1..2, 1);
        assert_eq!((backlog.blocks(), backlog.skipped_blocks), (MAX_RUNS as u64 + 1, 5));
    }
}
