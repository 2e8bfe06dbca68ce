//! Which blocks a guest writes on which day. The same seed gives Luna and qcow2 the same writes.

use super::{BLOCK_BYTES, MIB};
use fastrand::Rng;
use std::ops::Range;

/// Number of daily snapshots that are kept in a [`Year`].
pub const KEPT_SNAPSHOTS: usize = 7;

const BLOCKS_PER_MIB: u64 = MIB / BLOCK_BYTES;
/// Other parts of an image become the busy ones after this many days.
const DRIFT_DAYS: usize = 60;
/// Space is averaged over this many days at the end of a [`Year`].
const MEASURED_DAYS: usize = 56;

/// How a guest writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pattern {
    /// 1% of the image per day, in writes of 4 KiB anywhere.
    Uniform,
    /// 4% per day, in writes of 4 KiB to 1 MiB. 60% of them go to a hundredth of the image, and 30% to a tenth.
    Skewed,
}

/// Images that get a snapshot every day.
#[derive(Clone, Copy, Debug)]
pub struct Year {
    /// How the guests write.
    pub pattern: Pattern,
    /// The share of the volume that the images fill, together with the overwritten blocks that their snapshots must keep.
    pub full_percent: u64,
    /// Number of hosts. Each runs one guest, and the guests migrate every month.
    pub hosts: usize,
    /// Whether every second MiB of an image begins as a hole.
    pub is_thin: bool,
    /// Size of each image, in whole MiB.
    pub image_bytes: u64,
    /// Number of days.
    pub days: usize,
    /// Source of the offsets.
    pub seed: u64,
}

/// What a file system without any overhead would store, as an average over [`Year::measured_days`].
#[derive(Clone, Copy, Debug, Default)]
pub struct Ideal {
    /// The data of the images.
    pub live_bytes: u64,
    /// The overwritten data that only snapshots have.
    pub kept_bytes: u64,
}

impl Year {
    /// The ranges of blocks that a guest writes on each day.
    pub fn daily_writes(&self, guest: usize) -> Vec<Vec<Range<u64>>> {
        let mut rng = Rng::with_seed(self.seed.wrapping_add(guest as u64));
        let mut by_heat: Vec<u64> = (0..self.image_bytes / MIB).collect();
        let percent_per_day = if self.pattern == Pattern::Uniform { 1 } else { 4 };
        let mut written = 0;
        let mut days = vec![Vec::new(); self.days];
        for (day, writes) in days.iter_mut().enumerate() {
            if day.is_multiple_of(DRIFT_DAYS) {
                rng.shuffle(&mut by_heat);
            }
            while written < self.image_bytes / BLOCK_BYTES * percent_per_day * (day as u64 + 1) / 100 {
                let write = self.draw(&mut rng, &by_heat);
                written += write.end - write.start;
                writes.push(write);
            }
        }
        days
    }

    fn draw(&self, rng: &mut Rng, by_heat: &[u64]) -> Range<u64> {
        let blocks = self.image_bytes / BLOCK_BYTES;
        if self.pattern == Pattern::Uniform {
            let block = rng.u64(..blocks);
            return block..block + 1;
        }
        let candidates = match rng.u8(..10) {
            0..6 => (by_heat.len() + 50) / 100,
            6..9 => by_heat.len() / 10,
            _ => by_heat.len(),
        };
        let len = match rng.u8(..100) {
            0..45 => 1,
            45..60 => 2,
            60..75 => 4,
            75..83 => 8,
            83..92 => 16,
            92..98 => 64,
            _ => 256,
        };
        let start = (by_heat[rng.usize(..candidates.max(1))] * BLOCKS_PER_MIB + rng.u64(..BLOCKS_PER_MIB)).min(blocks - len);
        start..start + len
    }

    /// The writes that fill an image before the first day.
    pub fn first_writes(&self) -> Vec<Range<u64>> {
        let step = if self.is_thin { 2 } else { 1 };
        (0..self.image_bytes / MIB).step_by(step).map(|mib| mib * BLOCKS_PER_MIB..(mib + 1) * BLOCKS_PER_MIB).collect()
    }

    /// The days at whose end the space is measured.
    pub fn measured_days(&self) -> Range<usize> {
        self.days - MEASURED_DAYS.min(self.days.div_ceil(3))..self.days
    }

    /// Replays the writes without a file system.
    pub fn ideal(&self) -> Ideal {
        let mut sum = Ideal::default();
        for guest in 0..self.hosts {
            let mut written_on = vec![None; (self.image_bytes / BLOCK_BYTES) as usize];
            self.first_writes().into_iter().flatten().for_each(|block| written_on[block as usize] = Some(usize::MAX));
            let mut displaced = Vec::new();
            for (day, writes) in self.daily_writes(guest).into_iter().enumerate() {
                let earlier = writes.into_iter().flatten().filter_map(|block| written_on[block as usize].replace(day));
                displaced.push(earlier.filter(|earlier| *earlier != day).count() as u64);
                if self.measured_days().contains(&day) {
                    sum.live_bytes += written_on.iter().flatten().count() as u64 * BLOCK_BYTES;
                    sum.kept_bytes += displaced.iter().rev().take(KEPT_SNAPSHOTS).sum::<u64>() * BLOCK_BYTES;
                }
            }
        }
        let days = self.measured_days().len() as u64;
        Ideal { live_bytes: sum.live_bytes / days, kept_bytes: sum.kept_bytes / days }
    }

    /// The space that the file system must offer.
    pub fn capacity_bytes(&self) -> u64 {
        let ideal = self.ideal();
        (ideal.live_bytes + ideal.kept_bytes) * 100 / self.full_percent
    }
}

/// Writes that are spread evenly over an image, and never hit a block twice.
#[derive(Clone, Copy, Debug)]
pub struct Scattered {
    /// Size of the image, in whole MiB.
    pub image_bytes: u64,
    /// Number of days; a snapshot separates each from the next.
    pub days: usize,
    /// Number of blocks that the guest writes each day.
    pub writes_per_day: usize,
    /// Source of the offsets.
    pub seed: u64,
}

impl Scattered {
    /// The block numbers that are written on each day.
    pub fn daily_blocks(&self) -> Vec<Vec<u64>> {
        let mut blocks: Vec<u64> = (0..self.image_bytes / BLOCK_BYTES).collect();
        assert!(self.writes() <= blocks.len(), "the image is too small for {self:?}");
        Rng::with_seed(self.seed).shuffle(&mut blocks);
        blocks.chunks(self.writes_per_day).take(self.days).map(<[u64]>::to_vec).collect()
    }

    /// Number of writes on all days together.
    pub fn writes(&self) -> usize {
        self.days * self.writes_per_day
    }
}

/// Draws `count` block numbers of an image, which may repeat.
pub(super) fn random_blocks(image_bytes: u64, count: usize, seed: u64) -> Vec<u64> {
    let mut rng = Rng::with_seed(seed);
    (0..count).map(|_| rng.u64(..image_bytes / BLOCK_BYTES)).collect()
}
