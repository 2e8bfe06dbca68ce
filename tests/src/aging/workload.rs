//! Which blocks a guest writes on which day. The same seed gives Luna and qcow2 the same writes.

use super::{BLOCK_BYTES, MIB};
use fastrand::Rng;

/// Number of daily snapshots that are kept in a [`Year`].
pub const KEPT_SNAPSHOTS: usize = 7;

const BLOCKS_PER_MIB: u64 = MIB / BLOCK_BYTES;

/// A fully written image that gets a snapshot every day. Nine in ten writes go to every tenth MiB, and the others anywhere.
#[derive(Clone, Copy, Debug)]
pub struct Year {
    /// Size of the LUN.
    pub lun_bytes: u64,
    /// Size of the image, in whole MiB.
    pub image_bytes: u64,
    /// Number of days.
    pub days: usize,
    /// Number of blocks that the guest writes each day.
    pub writes_per_day: usize,
    /// Source of the offsets.
    pub seed: u64,
}

impl Year {
    /// The block numbers that are written on each day.
    pub fn daily_blocks(&self) -> Vec<Vec<u64>> {
        let mut rng = Rng::with_seed(self.seed);
        let hot_regions = (self.image_bytes / MIB).div_ceil(10);
        let mut draw = || match rng.u8(..10) {
            0 => rng.u64(..self.image_bytes / BLOCK_BYTES),
            _ => rng.u64(..hot_regions) * 10 * BLOCKS_PER_MIB + rng.u64(..BLOCKS_PER_MIB),
        };
        (0..self.days).map(|_| (0..self.writes_per_day).map(|_| draw()).collect()).collect()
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
