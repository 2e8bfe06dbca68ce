//! A small sample of an image's blocks, by which clones recognize each other.
//!
//! Each unit of an image has a pseudo-random rank that depends only on its offset. A sketch samples the lowest-ranking units that hold
//! data, so two sketches sample the same offsets up to the lower of their limits.

use anyhow::Result;
use luna_client::concurrent;
use luna_client::snapshots::chunks::{Chunk, is_zero, open_direct};
use luna_export::Reader;
use luna_format::{BLOCK_BYTES, BLOCK_U64};
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hasher};
use std::path::Path;

const UNIT_BYTES: u64 = 64 << 10;
/// The standard error of an estimate is then at most about 3 % of the image's data.
pub(super) const MAX_SAMPLES: usize = 256;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Position {
    rank: u64,
    offset: u64,
}

impl Position {
    fn in_unit(unit: u64) -> Self {
        let rank = fastrand::Rng::with_seed(unit.wrapping_mul(0x9e37_79b9_7f4a_7c15)).u64(..);
        Self { rank, offset: unit * UNIT_BYTES + rank % (UNIT_BYTES / BLOCK_U64) * BLOCK_U64 }
    }
}

/// A block that is not zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Sample {
    pub position: Position,
    content_hash: u64,
}

#[derive(Debug, Default)]
pub(super) struct Sketch {
    /// The space that the image takes if it shares nothing.
    pub data_bytes: u64,
    /// Sorted by rank.
    pub samples: Vec<Sample>,
    /// Nothing is known about higher ranks.
    max_rank: u64,
}

impl Sketch {
    fn read(positions: &[Position], size: u64, read_block: impl Fn(&Position) -> Result<Vec<u8>> + Sync) -> Result<Self> {
        let sample = |position: &Position| -> Result<Option<Sample>> {
            let block = read_block(position)?;
            let mut hasher = DefaultHasher::new();
            hasher.write(&block);
            Ok((!is_zero(&block)).then(|| Sample { position: *position, content_hash: hasher.finish() }))
        };
        let samples = concurrent::map(positions.iter().filter(|position| position.offset + BLOCK_U64 <= size), sample);
        let samples = samples.into_iter().filter_map(Result::transpose).collect::<Result<_>>()?;
        Ok(Self { samples, max_rank: positions.get(MAX_SAMPLES - 1).map_or(u64::MAX, |last| last.rank), ..Self::default() })
    }

    /// Without `takes_samples`, it reads only the tables.
    pub(super) fn of_export(top: &Path, size: u64, takes_samples: bool) -> Result<Self> {
        let reader = Reader::open(top)?;
        let mut lowest = BTreeMap::new();
        let mut data_bytes = 0;
        reader.for_each_data_range(|range, place| {
            data_bytes += range.end - range.start;
            let positions = (range.start / UNIT_BYTES..range.end.div_ceil(UNIT_BYTES)).map(Position::in_unit);
            for position in
                positions.filter(|position| takes_samples && range.start <= position.offset && position.offset + BLOCK_U64 <= range.end)
            {
                if lowest.len() < MAX_SAMPLES || lowest.last_key_value().is_some_and(|(highest, _)| *highest > position) {
                    lowest.insert(position, place);
                }
                if lowest.len() > MAX_SAMPLES {
                    lowest.pop_last();
                }
            }
            Ok(())
        })?;
        let read_block = |position: &Position| {
            let mut block = vec![0; BLOCK_BYTES];
            reader.read_into(position.offset, lowest[position], &mut block).map(|()| block)
        };
        Ok(Self { data_bytes, ..Self::read(&Vec::from_iter(lowest.keys().copied()), size, read_block)? })
    }

    /// Samples an image on the volume only where others have been sampled, because listing its extents could take minutes.
    pub(super) fn of_image(path: &Path, wanted: &BTreeSet<Position>) -> Result<Self> {
        let file = open_direct(path)?;
        let size = file.metadata()?.len();
        let positions: Vec<_> = wanted.iter().copied().filter(|position| position.offset < size).take(MAX_SAMPLES).collect();
        Self::read(&positions, size, |position| Ok(Chunk::read(&file, position.offset, BLOCK_U64)?.bytes().to_vec()))
    }

    /// How much of this image equals one with which it has so many samples in common.
    pub(super) fn shared_bytes(&self, other: &Self, common_samples: usize) -> u64 {
        let comparable = self.samples.partition_point(|sample| sample.position.rank <= other.max_rank);
        self.data_bytes / comparable.max(1) as u64 * common_samples as u64
    }
}
