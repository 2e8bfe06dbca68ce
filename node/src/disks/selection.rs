//! Chooses the extents of a direct mapping in one pass over an image. No I/O.
//!
//! If they do not all fit, the extents that can expect the most I/O are mapped: at first the longest, and later those in which `heat` has
//! seen it.
//!
//! Invariant: a selection never holds more than twice the extents that fit, however many the image has.

use crate::disks::heat::{Heat, RemapGain, Traffic};
use crate::disks::placement::Placement;
use luna_fs::file::RegionCounts;
use luna_fs::metadata::extent::{Run, RunKind};
use std::ops::Range;
use std::sync::Arc;

/// The most extents in one direct mapping. On one LUN, each needs up to six targets in four tables, and a target costs the kernel about 120 bytes.
/// Half as many would serve less than 95% of the I/O of an aged image of 100 GiB (`share_tests`).
pub(super) const MAX_SEGMENTS: usize = 200_000;
/// On a striped volume, one extent can need many targets. This limits their average number.
const MAX_TARGETS_PER_SEGMENT: usize = 3;
/// The kernel logs a line for each segment that is not aligned to the LUN's minimum I/O size. Above this count, extents are trimmed to fit.
pub(super) const MAX_MISALIGNED_SEGMENTS: usize = 8;
/// Mapping this many segments costs about as much as one I/O on the loop path.
pub(super) const SEGMENTS_PER_IO: usize = 50;
/// Reading this many extents that are then left out costs about as much as one I/O on the loop path.
const LEFT_OUT_EXTENTS_PER_IO: usize = 500;

/// Written blocks that are contiguous both in the image and on the volume. All numbers are in blocks.
#[derive(Clone, Copy, Debug)]
pub(super) struct Extent {
    pub(super) logical: u64,
    pub(super) physical: u64,
    pub(super) len: u64,
    pub(super) is_inherited: bool,
    /// Ranks the extent by the I/O that it can expect.
    value: f32,
}

impl Extent {
    pub(super) fn blocks(&self) -> Range<u64> {
        self.logical..self.logical + self.len
    }

    fn is_continued_by(&self, next: &Self) -> bool {
        self.logical + self.len == next.logical && self.physical + self.len == next.physical && self.is_inherited == next.is_inherited
    }

    fn is_aligned(&self, alignment: u64) -> bool {
        self.physical.is_multiple_of(alignment) && self.len.is_multiple_of(alignment)
    }

    /// The aligned part of the extent, which may be empty.
    fn trimmed(self, alignment: u64) -> Self {
        let skipped = (self.physical.next_multiple_of(alignment) - self.physical).min(self.len);
        let len = (self.len - skipped) / alignment * alignment;
        Self { logical: self.logical + skipped, physical: self.physical + skipped, len, ..self }
    }
}

/// What an attached image remembers from one direct mapping to the next, even while it has none.
pub(super) struct Selector {
    max_segments: usize,
    maps_writes: bool,
    /// The size of the image at the last selection.
    blocks: u64,
    /// The LUNs' minimum I/O size at the last selection. The current one is known only after the pass, because the permit to use the LUNs must
    /// not be held while extents are read.
    alignment_blocks: u64,
    /// The number of extents that did not fit into the last selection.
    left_out: usize,
    /// `None` while all extents fit.
    heat: Option<Heat>,
}

/// One pass over the extents of an image.
pub(super) struct Selection<'a> {
    selector: &'a mut Selector,
    /// The last extent so far, which the next run may continue.
    open: Option<Extent>,
    candidates: Vec<Extent>,
    /// Enough candidates have at least this value.
    cutoff: Option<f32>,
    left_out: usize,
}

impl Selector {
    pub(super) fn new(max_segments: usize, maps_writes: bool) -> Self {
        Self { max_segments, maps_writes, blocks: 0, alignment_blocks: 1, left_out: 0, heat: None }
    }

    /// Starts a pass over an image of this size.
    pub(super) fn begin(&mut self, blocks: u64, traffic: Traffic) -> Selection<'_> {
        self.blocks = blocks;
        self.heat.take_if(|heat| !heat.covers(blocks));
        if let Some(heat) = &mut self.heat {
            heat.begin_scan(traffic);
        }
        Selection { selector: self, open: None, candidates: Vec::new(), cutoff: None, left_out: 0 }
    }

    /// Records that a mapping of the last selection has become active. If extents were left out, returns where the file system must count
    /// the I/O on the loop path.
    pub(super) fn note_active(&mut self, mapped: &[Extent], traffic: Traffic) -> Option<&Arc<RegionCounts>> {
        if self.left_out == 0 {
            self.heat = None;
            return None;
        }
        let heat = self.heat.get_or_insert_with(|| Heat::new(self.blocks, self.maps_writes, traffic));
        let remap_cost_ios = (self.max_segments / SEGMENTS_PER_IO + self.left_out / LEFT_OUT_EXTENTS_PER_IO).max(2);
        heat.begin_period(mapped.iter().map(Extent::blocks), remap_cost_ios as u64, traffic);
        Some(heat.counts())
    }

    /// What a new mapping would gain over the active one.
    pub(super) fn remap_gain(&mut self, traffic: Traffic) -> RemapGain {
        self.heat.as_mut().map_or(RemapGain::IfChanged, |heat| heat.remap_gain(traffic))
    }
}

impl Selection<'_> {
    /// Takes the next run of the image.
    pub(super) fn add(&mut self, run: Run) {
        let blocks = self.selector.blocks;
        let Some(physical) = run.kind.data().filter(|_| run.logical < blocks) else { return };
        let len = run.len.min(blocks - run.logical);
        let extent = Extent { logical: run.logical, physical, len, is_inherited: matches!(run.kind, RunKind::Inherited(_)), value: 0.0 };
        match &mut self.open {
            Some(open) if open.is_continued_by(&extent) => open.len += len,
            _ => {
                self.close_extent();
                self.open = Some(extent);
            }
        }
    }

    /// Whether no run so far had data.
    pub(super) fn is_empty(&self) -> bool {
        self.open.is_none()
    }

    fn close_extent(&mut self) {
        let Some(extent) = self.open.take() else { return };
        let usable = extent.trimmed(self.selector.alignment_blocks);
        let value = self.selector.heat.as_mut().map_or(usable.len as f32, |heat| {
            heat.note_data(extent.blocks());
            heat.value(usable.blocks())
        });
        if self.cutoff.is_some_and(|cutoff| value <= cutoff) {
            self.left_out += 1;
            return;
        }
        self.candidates.push(Extent { value, ..extent });
        if self.candidates.len() >= 2 * self.selector.max_segments {
            self.keep_best();
        }
    }

    fn keep_best(&mut self) {
        let max_segments = self.selector.max_segments;
        if self.candidates.len() > max_segments {
            let (_, best_dropped, _) = self.candidates.select_nth_unstable_by(max_segments, |a, b| b.value.total_cmp(&a.value));
            self.cutoff = Some(best_dropped.value);
            self.left_out += self.candidates.len() - max_segments;
            self.candidates.truncate(max_segments);
        }
    }

    /// Drops the least valuable extents if the table of the packed device would become too long.
    fn limit_targets(&mut self, placement: &Placement) {
        self.candidates.sort_unstable_by(|a, b| b.value.total_cmp(&a.value));
        let mut room = self.selector.max_segments * MAX_TARGETS_PER_SEGMENT;
        let mut targets = Vec::new();
        self.candidates.retain(|extent| {
            targets.clear();
            // `Layout::packed_on_luns` rejects an extent without a location.
            let _ = placement.append(&mut targets, extent.physical, extent.len);
            // One more target may be needed for padding.
            let rest = room.checked_sub(targets.len() + 1);
            room = rest.unwrap_or(room);
            self.left_out += usize::from(rest.is_none());
            rest.is_some()
        });
    }

    /// The extents to map, in the order of the image.
    pub(super) fn finish(mut self, placement: &Placement) -> Vec<Extent> {
        self.close_extent();
        self.keep_best();
        let alignment = placement.min_io_blocks();
        if self.candidates.iter().filter(|extent| !extent.is_aligned(alignment)).count() > MAX_MISALIGNED_SEGMENTS {
            self.candidates.retain_mut(|extent| {
                *extent = extent.trimmed(alignment);
                extent.len > 0
            });
        }
        if placement.is_striped() {
            self.limit_targets(placement);
        }
        self.selector.alignment_blocks = alignment;
        self.selector.left_out = self.left_out;
        self.candidates.sort_unstable_by_key(|extent| extent.logical);
        self.candidates.shrink_to_fit();
        self.candidates
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disks::placement::tests::{START, one_lun, random_placement};

    /// `count` extents of `len` blocks, which all start at the same block of the volume.
    fn select(selector: &mut Selector, placement: &Placement, count: u64, len: u64) -> Vec<Extent> {
        let mut selection = selector.begin(count * len, Traffic::default());
        for index in 0..count {
            selection.add(Run { logical: index * len, len, kind: RunKind::Written(START + 1) });
        }
        selection.finish(placement)
    }

    #[test]
    fn memory_is_bounded_even_if_each_extent_is_better_than_all_before() {
        let mut selector = Selector::new(100, true);
        let mut selection = selector.begin(u64::MAX, Traffic::default());
        for len in 1..=10_000 {
            selection.add(Run { logical: len * 10_000, len, kind: RunKind::Written(0) });
            assert!(selection.candidates.capacity() <= 256);
        }
        assert!(selection.finish(&one_lun(1)).iter().map(|extent| extent.len).eq(9901..=10_000));
        assert_eq!(selector.left_out, 9900);
    }

    #[test]
    fn io_is_counted_only_while_extents_are_left_out() {
        let mut selector = Selector::new(100, true);
        for (count, is_counted) in [(100, false), (101, true), (5000, true), (100, false)] {
            let extents = select(&mut selector, &one_lun(1), count, 300);
            assert_eq!(selector.note_active(&extents, Traffic::default()).is_some(), is_counted, "{count} extents");
            assert_eq!(selector.remap_gain(Traffic::default()) == RemapGain::IfChanged, !is_counted);
        }
    }

    #[test]
    fn a_striped_volume_maps_fewer_extents_only_if_they_need_many_targets() {
        let placement = random_placement(&mut fastrand::Rng::with_seed(1));
        assert!(placement.is_striped());
        let mut selector = Selector::new(100, true);
        assert_eq!(select(&mut selector, &placement, 200, 256).len(), 100);
        let long = select(&mut selector, &placement, 100, 60_000);
        let mut targets = Vec::new();
        for extent in &long {
            placement.append(&mut targets, extent.physical, extent.len).expect("all chunks have a location");
        }
        assert!((200..=300).contains(&(targets.len() + long.len())), "{} targets", targets.len());
        assert_eq!(selector.left_out, 100 - long.len());
    }
}
