//! Computes the tables of a direct mapping from an image's extents. No I/O.
//!
//! The *packed* device concatenates the directly mapped extents, and no I/O ever reaches its padding. None of its I/O can therefore wait for the
//! file system.

use crate::disks::placement::{Placement, SECTORS_PER_BLOCK, STRIPE_UNIT_BLOCKS};
use crate::disks::selection::Extent;
use luna_sys::mapper::{Number, Segment, Stripe, Table};

/// The extents of an image that are mapped directly.
#[derive(Debug)]
pub(super) struct Layout {
    extents: Vec<Extent>,
    /// The whole image on the loop device.
    loop_segment: Segment,
    /// Each extent starts at a multiple of this many blocks in the packed device. A device with a striped target has the stripe unit as its
    /// minimum I/O size, and the kernel would log a line for each segment above it that is not aligned to that.
    packed_alignment: u64,
}

impl Layout {
    pub(super) fn new(extents: Vec<Extent>, loop_segment: Segment, placement: &Placement) -> Self {
        let may_be_striped = placement.is_striped() && extents.iter().any(|extent| extent.len >= 2 * STRIPE_UNIT_BLOCKS);
        Self { extents, loop_segment, packed_alignment: if may_be_striped { STRIPE_UNIT_BLOCKS } else { 1 } }
    }

    pub(super) fn extents(&self) -> &[Extent] {
        &self.extents
    }

    pub(super) fn has_inherited(&self) -> bool {
        self.extents.iter().any(|extent| extent.is_inherited)
    }

    /// The table of the packed device while it has direct access. `None` if an extent does not have exactly one location.
    pub(super) fn packed_on_luns(&self, placement: &Placement) -> Option<Table> {
        let mut stripes = Vec::new();
        for extent in &self.extents {
            placement.append(&mut stripes, extent.physical, extent.len)?;
            stripes.extend(Some(self.padding(extent)).filter(|padding| padding.sectors > 0).map(Stripe::Linear));
        }
        Some(Table::Striped(stripes))
    }

    /// The table of the packed device after a revocation: the same blocks, through the loop device.
    pub(super) fn packed_on_loop(&self) -> Table {
        let segment =
            |extent: &Extent| self.loop_range(extent.logical * SECTORS_PER_BLOCK, (extent.logical + extent.len) * SECTORS_PER_BLOCK);
        Table::linear(self.extents.iter().flat_map(|extent| [segment(extent), self.padding(extent)]))
    }

    /// A table that sends all I/O to the loop device.
    pub(super) fn all_on_loop(&self) -> Table {
        Table::Linear(vec![self.loop_segment])
    }

    pub(super) fn loop_device(&self) -> Number {
        self.loop_segment.device
    }

    fn padding(&self, extent: &Extent) -> Segment {
        self.loop_range(0, (extent.len.next_multiple_of(self.packed_alignment) - extent.len) * SECTORS_PER_BLOCK)
    }

    /// A table for the whole image. Owned blocks map to the packed device, and so do inherited blocks if `with_inherited` is set. All other blocks
    /// map to the loop device.
    ///
    /// One more block of the loop device follows the end of the image. The kernel derives a device's abilities from the devices in its table, and
    /// they must not depend on whether the image has holes. As a second target, it also keeps reservation commands from the LUN.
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
            packed_offset += sectors + self.padding(extent).sectors;
        }
        Table::linear(
            segments.into_iter().chain([self.loop_range(mapped_to, self.loop_segment.sectors), self.loop_range(0, SECTORS_PER_BLOCK)]),
        )
    }

    fn loop_range(&self, start: u64, end: u64) -> Segment {
        Segment { sectors: end - start, offset: start, ..self.loop_segment }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disks::heat::Traffic;
    use crate::disks::placement::tests::{self as placements, START, locate, one_lun, random_placement};
    use crate::disks::selection::{MAX_MISALIGNED_SEGMENTS, Selector};
    use luna_fs::metadata::extent::{Run, RunKind};

    const LOOP: Number = (7, 0);
    const PACKED: Number = (254, 0);

    fn stripes(table: Table) -> Vec<Stripe> {
        match table {
            Table::Linear(segments) => segments.into_iter().map(Stripe::Linear).collect(),
            Table::Striped(stripes) => stripes,
            other => panic!("{other:?}"),
        }
    }

    fn random_runs(rng: &mut fastrand::Rng, max_len: u64) -> Vec<Run> {
        let mut logical = 0;
        let mut at = START;
        let run = |_| {
            let len = rng.u64(1..max_len);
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
            let min_io_blocks = [1, 1, 4][rng.usize(..3)];
            let has_several_luns = seed % 3 == 0;
            let placement = if has_several_luns { random_placement(&mut rng) } else { one_lun(min_io_blocks) };
            let scale = if has_several_luns { 85 } else { 1 };
            let runs = random_runs(&mut rng, 12 * scale);
            let sectors = rng.u64(8..3500 * scale);
            let alignment = placement.min_io_blocks();
            let max_segments = [5, 100][rng.usize(..2)];
            let mut selector = Selector::new(max_segments, true);
            let mut selection = selector.begin(sectors / SECTORS_PER_BLOCK, Traffic::default());
            runs.iter().for_each(|run| selection.add(*run));
            let layout = Layout::new(selection.finish(&placement), Segment { sectors, device: LOOP, offset: 0 }, &placement);
            assert!(layout.extents.len() <= max_segments);
            assert!(layout.extents.iter().filter(|extent| !extent.physical.is_multiple_of(alignment)).count() <= MAX_MISALIGNED_SEGMENTS);
            let to_lun = stripes(layout.packed_on_luns(&placement).expect("every block has a location"));
            let to_file = stripes(layout.packed_on_loop());
            let size = |table: &[Stripe]| table.iter().map(Stripe::sectors).sum::<u64>();
            assert_eq!(size(&to_lun), size(&to_file));
            let has_striped_target = to_lun.iter().any(|stripe| matches!(stripe, Stripe::Members(_)));
            for with_inherited in [false, true] {
                let whole = stripes(layout.whole_image(PACKED, with_inherited));
                assert_eq!(size(&whole), sectors + SECTORS_PER_BLOCK);
                let is_misaligned = |stripe: &Stripe| matches!(stripe, Stripe::Linear(s) if s.device == PACKED && s.offset % 2048 != 0);
                assert!(!(has_striped_target && whole.iter().any(is_misaligned)), "{seed}");
                for sector in (0..sectors).step_by(3 * scale as usize) {
                    let run = runs.iter().find(|r| (r.logical..r.logical + r.len).contains(&(sector / SECTORS_PER_BLOCK)));
                    let location = run.filter(|_| sector / SECTORS_PER_BLOCK < sectors / SECTORS_PER_BLOCK).and_then(|r| match r.kind {
                        RunKind::Inherited(_) if !with_inherited => None,
                        kind => kind.data().map(|at| locate(&placement, at * SECTORS_PER_BLOCK + sector - r.logical * SECTORS_PER_BLOCK)),
                    });
                    match placements::follow(&whole, sector) {
                        (PACKED, at) => {
                            assert_eq!(Some(placements::follow(&to_lun, at)), location, "{seed}");
                            assert_eq!(placements::follow(&to_file, at), (LOOP, sector), "{seed}");
                        }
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
