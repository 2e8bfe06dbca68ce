//! Computes the tables of a direct mapping from an image's extents. No I/O.
//!
//! The *packed* device concatenates the directly mapped extents without gaps. None of its I/O can therefore wait for the file system.

use luna_format::BLOCK_U64;
use luna_fs::metadata::extent::{Run, RunKind};
use luna_lun::mapper::{Number, Segment, Table};

pub(super) const SECTORS_PER_BLOCK: u64 = BLOCK_U64 / 512;
/// A segment costs the kernel about 150 bytes per table. If an image has more extents than this, the shortest ones stay on the loop path.
const MAX_SEGMENTS: usize = 100_000;
/// The kernel logs a line for each segment that is not aligned to the LUN's minimum I/O size. Above this count, extents are trimmed to fit.
const MAX_MISALIGNED_SEGMENTS: usize = 8;

/// The LUN below a direct mapping.
#[derive(Clone, Copy, Debug)]
pub struct LunDevice {
    /// The LUN's block device.
    pub device: Number,
    /// The LUN's size.
    pub sectors: u64,
    /// The LUN's `minimum_io_size`, in file system blocks.
    pub min_io_blocks: u64,
}

/// Written blocks that are contiguous both in the image and on the LUN. All numbers are in blocks.
#[derive(Clone, Copy, Debug)]
struct Extent {
    logical: u64,
    physical: u64,
    len: u64,
    is_inherited: bool,
}

impl Extent {
    fn is_continued_by(&self, next: &Self) -> bool {
        self.logical + self.len == next.logical && self.physical + self.len == next.physical && self.is_inherited == next.is_inherited
    }

    fn is_aligned(&self, alignment: u64) -> bool {
        self.physical.is_multiple_of(alignment) && self.len.is_multiple_of(alignment)
    }

    /// Shrinks the extent to its aligned part, which may be empty.
    fn trim(&mut self, alignment: u64) {
        let skipped = self.physical.next_multiple_of(alignment) - self.physical;
        self.logical += skipped;
        self.physical += skipped;
        self.len = self.len.saturating_sub(skipped) / alignment * alignment;
    }
}

/// The extents of an image that are mapped directly.
#[derive(Debug)]
pub(super) struct Layout {
    extents: Vec<Extent>,
    /// The whole image on the loop device.
    loop_segment: Segment,
}

impl Layout {
    pub(super) fn new(runs: &[Run], loop_segment: Segment, alignment: u64) -> Self {
        Self::with_limit(runs, loop_segment, alignment.max(1), MAX_SEGMENTS)
    }

    fn with_limit(runs: &[Run], loop_segment: Segment, alignment: u64, max_segments: usize) -> Self {
        let blocks = loop_segment.sectors / SECTORS_PER_BLOCK;
        let mut extents: Vec<Extent> = Vec::new();
        for run in runs.iter().filter(|run| run.logical < blocks) {
            let Some(physical) = run.kind.data() else { continue };
            let len = run.len.min(blocks - run.logical);
            let extent = Extent { logical: run.logical, physical, len, is_inherited: matches!(run.kind, RunKind::Inherited(_)) };
            match extents.last_mut() {
                Some(last) if last.is_continued_by(&extent) => last.len += len,
                _ => extents.push(extent),
            }
        }
        if extents.iter().filter(|extent| !extent.is_aligned(alignment)).count() > MAX_MISALIGNED_SEGMENTS {
            extents.retain_mut(|extent| {
                extent.trim(alignment);
                extent.len > 0
            });
        }
        if extents.len() > max_segments {
            extents.select_nth_unstable_by_key(max_segments, |extent| std::cmp::Reverse(extent.len));
            extents.truncate(max_segments);
            extents.sort_unstable_by_key(|extent| extent.logical);
        }
        extents.shrink_to_fit();
        Self { extents, loop_segment }
    }

    pub(super) fn segment_count(&self) -> usize {
        self.extents.len()
    }

    pub(super) fn has_inherited(&self) -> bool {
        self.extents.iter().any(|extent| extent.is_inherited)
    }

    /// The table of the packed device while it has direct access.
    pub(super) fn packed_on_lun(&self, lun: Number) -> Table {
        let segment =
            |extent: &Extent| Segment { sectors: extent.len * SECTORS_PER_BLOCK, device: lun, offset: extent.physical * SECTORS_PER_BLOCK };
        Table::linear(self.extents.iter().map(segment))
    }

    /// The table of the packed device after a revocation: the same blocks, through the loop device.
    pub(super) fn packed_on_loop(&self) -> Table {
        let segment =
            |extent: &Extent| self.loop_range(extent.logical * SECTORS_PER_BLOCK, (extent.logical + extent.len) * SECTORS_PER_BLOCK);
        Table::linear(self.extents.iter().map(segment))
    }

    /// A table for the whole image. Owned blocks map to the packed device, and so do inherited blocks if `with_inherited` is set. All other blocks
    /// map to the loop device.
    pub(super) fn whole_image(&self, packed: Number, with_inherited: bool) -> Table {
        let mut segments = Vec::new();
        let mut mapped_to = 0;
        let mut packed_offset = 0;
        for extent in &self.extents {
            let start = extent.logical * SECTORS_PER_BLOCK;
            let sectors = extent.len * SECTORS_PER_BLOCK;
            if with_inherited || !extent.is_inherited {
                segments.extend([self.loop_range(mapped_to, start), Segment { sectors, device: packed, offset: packed_offset }]);
                mapped_to = start + sectors;
            }
            packed_offset += sectors;
        }
        Table::linear(segments.into_iter().chain([self.loop_range(mapped_to, self.loop_segment.sectors)]))
    }

    fn loop_range(&self, start: u64, end: u64) -> Segment {
        Segment { sectors: end - start, offset: start, ..self.loop_segment }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LUN: Number = (8, 0);
    const LOOP: Number = (7, 0);
    const PACKED: Number = (254, 0);

    fn follow(table: &Table, mut sector: u64) -> (Number, u64) {
        let Table::Linear(segments) = table else { panic!("{table:?}") };
        for segment in segments {
            if sector < segment.sectors {
                return (segment.device, segment.offset + sector);
            }
            sector -= segment.sectors;
        }
        panic!("past the end");
    }

    fn random_runs(rng: &mut fastrand::Rng) -> Vec<Run> {
        let mut logical = 0;
        let mut at = 100;
        let run = |_| {
            let len = rng.u64(1..12);
            at += rng.u64(..2) * rng.u64(..9) + len;
            let start = at - len;
            let kind = [RunKind::Hole, RunKind::Unwritten(start), RunKind::Written(start), RunKind::Inherited(start)][rng.usize(..4)];
            logical += len;
            Run { logical: logical - len, len, kind }
        };
        (0..60).map(run).collect()
    }

    #[test]
    fn each_sector_leads_to_its_place_on_the_lun_or_in_the_file() {
        for seed in 0..300 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let runs = random_runs(&mut rng);
            let sectors = rng.u64(1..3500);
            let alignment = [1, 1, 4][rng.usize(..3)];
            let max_segments = [5, 100][rng.usize(..2)];
            let layout = Layout::with_limit(&runs, Segment { sectors, device: LOOP, offset: 0 }, alignment, max_segments);
            assert!(layout.segment_count() <= max_segments);
            assert!(layout.extents.iter().filter(|extent| !extent.physical.is_multiple_of(alignment)).count() <= MAX_MISALIGNED_SEGMENTS);
            let to_lun = layout.packed_on_lun(LUN);
            let to_file = layout.packed_on_loop();
            for with_inherited in [false, true] {
                let whole = layout.whole_image(PACKED, with_inherited);
                assert!(matches!(&whole, Table::Linear(segments) if segments.iter().map(|p| p.sectors).sum::<u64>() == sectors));
                for sector in (0..sectors).step_by(3) {
                    let run = runs.iter().find(|r| (r.logical..r.logical + r.len).contains(&(sector / SECTORS_PER_BLOCK)));
                    let location = run.filter(|_| sector / SECTORS_PER_BLOCK < sectors / SECTORS_PER_BLOCK).and_then(|r| match r.kind {
                        RunKind::Inherited(_) if !with_inherited => None,
                        kind => kind.data().map(|at| (LUN, at * SECTORS_PER_BLOCK + sector - r.logical * SECTORS_PER_BLOCK)),
                    });
                    match follow(&whole, sector) {
                        (PACKED, at) => assert_eq!((Some(follow(&to_lun, at)), follow(&to_file, at)), (location, (LOOP, sector)), "{seed}"),
                        other => assert!(
                            other == (LOOP, sector) && (location.is_none() || (alignment, max_segments) != (1, 100)),
                            "{seed} {sector}"
                        ),
                    }
                }
            }
        }
    }
}
