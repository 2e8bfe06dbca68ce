//! Estimates where the I/O of an image goes, if its direct mapping cannot hold all extents. No I/O and no clock. Only performance depends on
//! these estimates.
//!
//! The daemon sees the offset of each I/O on the loop path (a *miss*), but only the total of those that the kernel serves (the *hits*). The
//! hits are therefore credited to the mapped parts of the regions, in proportion to their heat. A region stays hot while the kernel serves
//! it, and cools down when the hits cease.
//!
//! A mapping is the best one for the heat at the time it was built. While the misses agree with that heat, another mapping would gain
//! nothing, however many they are.

use luna_format::BLOCK_U64;
use luna_fs::file::RegionCounts;
use std::ops::Range;
use std::sync::Arc;

/// Regions have 1 MiB, or more if the image would otherwise have more than [`MAX_REGIONS`]. Each takes 24 bytes.
const MIN_REGION_BLOCKS: u64 = 256;
const MAX_REGIONS: u64 = 1 << 17;
/// Every region has this much heat in addition to its own, so that extents are chosen by their length while little is known.
const BASE_HEAT: f32 = 1.0;
/// Counts decay so that they cover at least this many I/Os per region.
const HISTORY_IOS_PER_REGION: f64 = 16.0;
/// By chance, a region may have this many times its expected misses, plus [`REGION_TOLERANCE_IOS`].
const REGION_TOLERANCE_FACTOR: f64 = 2.0;
const REGION_TOLERANCE_IOS: f64 = 2.0;
/// The whole image may have this many times its expected misses.
const IMAGE_TOLERANCE_FACTOR: f64 = 1.25;
/// A new mapping must promise to gain this share of all I/O.
const MIN_GAIN_SHARE: f64 = 0.005;

/// What a new direct mapping would gain over the active one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum RemapGain {
    /// The I/O on the loop path goes to extents that a new mapping would leave out again.
    Nothing,
    /// It would serve more I/O only if the extents have changed.
    #[default]
    IfChanged,
    /// The I/O has moved to extents that were left out.
    Likely,
}

/// The I/Os of an image since it was opened.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Traffic {
    pub(super) hits: u64,
    pub(super) misses: u64,
}

#[derive(Clone, Copy, Default)]
struct Region {
    /// The decayed number of I/Os before the current period. A period ends when a mapping is built.
    heat: f32,
    /// The decayed number of misses in the current period.
    misses: f32,
    /// The share of the region that is mapped.
    mapped: f32,
    /// The share of the region that has no data.
    holes: f32,
    /// The daemon has written to the region in the current period, so its extents may have changed.
    was_written: bool,
}

impl Region {
    fn weight(&self) -> f64 {
        f64::from(self.heat + BASE_HEAT)
    }
}

/// The heat of all regions of one image.
pub(super) struct Heat {
    counts: Arc<RegionCounts>,
    region_blocks: u64,
    regions: Vec<Region>,
    /// The decayed number of hits in the current period.
    hits: f64,
    /// The traffic when `counts` was last drained.
    collected: Traffic,
    /// What a new mapping costs, in I/Os on the loop path.
    remap_cost_ios: u64,
    gain: RemapGain,
}

impl Heat {
    /// `counts_writes` says whether a direct mapping can serve writes.
    pub(super) fn new(blocks: u64, counts_writes: bool, traffic: Traffic) -> Self {
        let region_blocks = blocks.div_ceil(MAX_REGIONS).next_power_of_two().max(MIN_REGION_BLOCKS);
        let regions = vec![Region::default(); blocks.div_ceil(region_blocks) as usize];
        let counts = Arc::new(RegionCounts::new(regions.len(), region_blocks * BLOCK_U64, counts_writes));
        Self { counts, region_blocks, regions, hits: 0.0, collected: traffic, remap_cost_ios: 0, gain: RemapGain::Nothing }
    }

    /// Where the file system must count the misses.
    pub(super) fn counts(&self) -> &Arc<RegionCounts> {
        &self.counts
    }

    /// Whether the regions cover an image of this size.
    pub(super) fn covers(&self, blocks: u64) -> bool {
        blocks <= self.regions.len() as u64 * self.region_blocks
    }

    /// Prepares for a pass over all extents, which must call [`Self::note_data`] for each.
    pub(super) fn begin_scan(&mut self, traffic: Traffic) {
        self.end_period(traffic);
        self.regions.iter_mut().for_each(|region| region.holes = 1.0);
    }

    pub(super) fn note_data(&mut self, blocks: Range<u64>) {
        for (index, share) in overlaps(blocks, self.region_blocks) {
            self.regions[index].holes -= share;
        }
    }

    /// A number that is proportional to the I/Os that these blocks can expect.
    pub(super) fn value(&self, blocks: Range<u64>) -> f32 {
        overlaps(blocks, self.region_blocks).map(|(index, share)| (self.regions[index].heat + BASE_HEAT) * share).sum()
    }

    /// Starts the period of a mapping that has just become active.
    pub(super) fn begin_period(&mut self, mapped: impl Iterator<Item = Range<u64>>, remap_cost_ios: u64, traffic: Traffic) {
        // The misses while the mapping was built must not count against it.
        self.end_period(traffic);
        self.remap_cost_ios = remap_cost_ios;
        self.regions.iter_mut().for_each(|region| region.mapped = 0.0);
        let region_blocks = self.region_blocks;
        for (index, share) in mapped.flat_map(|blocks| overlaps(blocks, region_blocks)) {
            self.regions[index].mapped += share;
        }
    }

    /// Adds the I/Os of the current period to the heat.
    fn end_period(&mut self, traffic: Traffic) {
        self.collect(traffic);
        let ios = self.hits + self.sum(|region| region.misses.into());
        let old_heat = self.sum(|region| region.heat.into());
        // If the old heat has proved wrong, it must not outweigh the I/Os that proved it.
        let max_old_heat = if self.gain == RemapGain::Likely { self.history_ios().min(2.0 * ios) } else { self.history_ios() };
        let decay = (max_old_heat / old_heat.max(1.0)).min(1.0) as f32;
        let hits_per_weight = self.hits / self.sum(|region| region.weight() * f64::from(region.mapped)).max(f64::EPSILON);
        for region in &mut self.regions {
            let hits = (hits_per_weight * region.weight()) as f32 * region.mapped;
            region.heat = region.heat * decay + region.misses + hits;
            region.misses = 0.0;
            region.was_written = false;
        }
        self.hits = 0.0;
        self.gain = RemapGain::Nothing;
    }

    /// What a new mapping would gain over the active one. The regions are examined only after enough misses to pay for a mapping.
    pub(super) fn remap_gain(&mut self, traffic: Traffic) -> RemapGain {
        if traffic.misses.saturating_sub(self.collected.misses) < self.remap_cost_ios / 2 {
            return self.gain;
        }
        self.collect(traffic);
        let misses = self.sum(|region| region.misses.into());
        let ios = self.hits + misses;
        let ios_per_weight = ios / self.sum(Region::weight);
        let expected = |region: &Region| ios_per_weight * region.weight() * f64::from(1.0 - region.mapped);
        let excess = |region: &Region| f64::from(region.misses) - REGION_TOLERANCE_FACTOR * expected(region) - REGION_TOLERANCE_IOS;
        let unexpected = self.sum(|region| excess(region).max(0.0)).max(misses - IMAGE_TOLERANCE_FACTOR * self.sum(expected));
        // Misses on extents that were left out would remain, even if the region has changed.
        let outdated = self.sum(|region| if region.was_written { f64::from(region.misses * (region.mapped + region.holes)) } else { 0.0 });
        let min_gain = (ios * MIN_GAIN_SHARE).max(self.remap_cost_ios as f64);
        self.gain = if unexpected >= min_gain {
            RemapGain::Likely
        } else if outdated >= min_gain {
            RemapGain::IfChanged
        } else {
            RemapGain::Nothing
        };
        self.decay_period((self.history_ios() / ios.max(1.0)).min(1.0));
        self.gain
    }

    fn collect(&mut self, traffic: Traffic) {
        for (region, count) in self.regions.iter_mut().zip(self.counts.drain()) {
            region.misses += count.ios as f32;
            region.was_written |= count.was_written;
        }
        self.hits += traffic.hits.saturating_sub(self.collected.hits) as f64;
        self.collected = traffic;
    }

    fn decay_period(&mut self, factor: f64) {
        self.hits *= factor;
        self.regions.iter_mut().for_each(|region| region.misses *= factor as f32);
    }

    /// How many I/Os the counts cover. With too few, even a gain above [`MIN_GAIN_SHARE`] would never add up to the cost of a new mapping.
    fn history_ios(&self) -> f64 {
        (HISTORY_IOS_PER_REGION * self.regions.len() as f64).max(self.remap_cost_ios as f64 / MIN_GAIN_SHARE)
    }

    fn sum(&self, term: impl Fn(&Region) -> f64) -> f64 {
        self.regions.iter().map(term).sum()
    }
}

/// The regions that a range of blocks touches, each with the share of it that the range covers.
fn overlaps(blocks: Range<u64>, region_blocks: u64) -> impl Iterator<Item = (usize, f32)> {
    (blocks.start / region_blocks..blocks.end.div_ceil(region_blocks)).map(move |index| {
        let covered = blocks.end.min((index + 1) * region_blocks) - blocks.start.max(index * region_blocks);
        (index as usize, covered as f32 / region_blocks as f32)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The gain after a write to a region that is not mapped, and whose many misses are expected.
    fn gain_after_write(has_data: bool) -> RemapGain {
        let mut heat = Heat::new(MIN_REGION_BLOCKS, true, Traffic::default());
        heat.begin_scan(Traffic::default());
        if has_data {
            heat.note_data(0..MIN_REGION_BLOCKS);
        }
        heat.begin_period(std::iter::empty(), 100, Traffic::default());
        (0..1000).for_each(|_| heat.counts().note_read(0));
        assert_eq!(heat.remap_gain(Traffic { hits: 0, misses: 1000 }), RemapGain::Nothing);
        heat.counts().note_write(0);
        heat.remap_gain(Traffic { hits: 0, misses: 2000 })
    }

    #[test]
    fn a_write_outdates_the_mapping_of_a_hole_but_not_of_extents_that_were_left_out() {
        assert_eq!(gain_after_write(false), RemapGain::IfChanged);
        assert_eq!(gain_after_write(true), RemapGain::Nothing);
    }

    #[test]
    fn the_number_of_regions_is_bounded() {
        for blocks in [1, 1 << 25, (1 << 25) + 1, 1 << 38] {
            let heat = Heat::new(blocks, true, Traffic::default());
            assert!(heat.covers(blocks) && heat.regions.len() as u64 <= MAX_REGIONS, "{blocks} blocks");
        }
    }
}
