//! Reads the image that a chain of exports holds, at any offset.

use super::chain::read_chain;
use super::layer::{Cursor, Extent, Layer, Location};
use super::source::Ranges;
use anyhow::{Context, Result};
use luna_client::escape::escaped;
use luna_client::snapshots::chunks::CHUNK_BYTES;
use std::ops::Range;
use std::path::Path;

/// The tables that a walk over the whole image keeps for all files together.
const MAX_WINDOW_BYTES: u64 = 32 << 20;

/// An open chain. Several threads can read at a time.
pub struct Reader {
    /// The newest first.
    pub(super) layers: Vec<Layer>,
}

/// Where a chain stores a range of the image.
#[derive(Clone, Copy, Debug)]
pub struct Place {
    pub(super) layer: usize,
    pub(super) location: Location,
}

type Visitor<'a> = dyn FnMut(Range<u64>, Place) -> Result<()> + 'a;

/// Visits the extents with data in ascending order. All else reads as zeros, including what lies beyond the end of a backing file.
/// `depth` is the index of the first layer.
fn walk(cursors: &mut [Cursor<'_>], depth: usize, range: Range<u64>, visit: &mut Visitor<'_>) -> Result<()> {
    let Some((cursor, below)) = cursors.split_first_mut() else { return Ok(()) };
    let layer = cursor.layer;
    let mut rest = range.start..range.end.min(layer.virtual_size);
    while !rest.is_empty() {
        for Extent { range, location } in cursor.first_extents(rest.clone()).with_context(|| layer.unreadable())? {
            rest.start = range.end;
            match location {
                Location::Backing => walk(below, depth + 1, range, visit)?,
                Location::Zero => {}
                _ => visit(range, Place { layer: depth, location })?,
            }
        }
    }
    Ok(())
}

impl Reader {
    /// Opens an export and its backing files.
    pub fn open(top: &Path) -> Result<Self> {
        let open = |path: &Path| Layer::open(path).with_context(|| format!("cannot read {}", escaped(path)));
        Ok(Self { layers: read_chain(top)?.files.iter().map(|link| open(&link.path)).collect::<Result<_>>()? })
    }

    /// Its files, the newest first.
    pub(super) fn paths(&self) -> impl DoubleEndedIterator<Item = &Path> {
        self.layers.iter().map(|layer| layer.path.as_path())
    }

    /// For each file, the size of its image.
    pub(super) fn sizes(&self) -> impl DoubleEndedIterator<Item = u64> {
        self.layers.iter().map(|layer| layer.image_bytes)
    }

    /// For each file, the ranges that it does not leave to its backing file.
    pub(super) fn mapped_ranges(&self, image_bytes: u64) -> impl DoubleEndedIterator<Item = Ranges<'_>> {
        self.layers.iter().map(move |layer| layer.ranges(image_bytes, |location| location != Location::Backing))
    }

    /// For each file, the ranges for which it stores data.
    pub(super) fn stored_ranges(&self, image_bytes: u64) -> impl Iterator<Item = Ranges<'_>> {
        self.layers.iter().map(move |layer| layer.ranges(image_bytes, |location| !matches!(location, Location::Backing | Location::Zero)))
    }

    /// How much data the newest file holds, before compression.
    pub fn own_data_bytes(&self) -> Result<u64> {
        self.stored_ranges(u64::MAX).take(1).flatten().map(|range| Ok(range?.length)).sum()
    }

    /// The content of a range of the image.
    pub fn read(&self, range: Range<u64>) -> Result<Vec<u8>> {
        let index = |offset: u64| (offset - range.start) as usize;
        let mut bytes = vec![0; index(range.end)];
        let mut cursors = Vec::from_iter(self.layers.iter().map(Layer::random_cursor));
        walk(&mut cursors, 0, range.clone(), &mut |part, place| {
            self.read_into(part.start, place, &mut bytes[index(part.start)..index(part.end)])
        })?;
        Ok(bytes)
    }

    /// Reads no table. The bytes from `offset` on must lie within the range for which [`Self::for_each_data_range`] has given `place`.
    pub fn read_into(&self, offset: u64, place: Place, out: &mut [u8]) -> Result<()> {
        let layer = &self.layers[place.layer];
        let extent = Extent { range: offset..offset + out.len() as u64, location: place.location };
        let stored = layer.read_bytes(layer.stored_range(&extent)).with_context(|| layer.unreadable())?;
        layer.decode(&extent, &stored, out).with_context(|| layer.unreadable())
    }

    /// Visits the ranges for which the chain stores data, in ascending order. It reads only tables, each once.
    pub fn for_each_data_range(&self, mut visit: impl FnMut(Range<u64>, Place) -> Result<()>) -> Result<()> {
        let window_bytes = CHUNK_BYTES.min(MAX_WINDOW_BYTES / self.layers.len() as u64);
        walk(&mut Vec::from_iter(self.layers.iter().map(|layer| layer.ascending_cursor(window_bytes))), 0, 0..u64::MAX, &mut visit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clusters::pack;
    use crate::geometry::{FULL, INCREMENTAL};
    use crate::header::{self, Backing, Identity};
    use crate::layer::OFFSET_MASK;
    use crate::writer::Writer;
    use crate::{Compression, Part};
    use anyhow::ensure;
    use fastrand::Rng;
    use luna_client::progress::Progress;
    use luna_client::temporary::Scratch;
    use std::fs::File;
    use std::os::unix::fs::FileExt;
    use std::sync::Mutex;

    /// Resizes and changes the image, and exports the changes.
    fn export(rng: &mut Rng, image: &mut Vec<u8>, backing: Option<&Backing>, path: &Path) -> Result<Backing> {
        image.resize(rng.usize(1..700) * 4096, 0);
        let compression = [None, Some(Compression::Deflate), Some(Compression::Zstd)][rng.usize(..3)];
        let geometry = if backing.is_some() && compression.is_none() { INCREMENTAL } else { FULL }[rng.usize(..3)];
        let snapshot = Identity { volume: 1, inode: rng.u64(..), generation: 1, size: image.len() as u64, mtime_ns: 1 };
        let file = File::create(path)?;
        let mut writer = Writer::new(&file, geometry, snapshot.size, backing.is_some())?;
        let mut changed = Vec::new();
        let mut offset = rng.usize(..40) * 4096;
        while let Some(run) = image.get_mut(offset..offset + rng.usize(1..20) * 4096) {
            run.fill(rng.u8(..2));
            let random_bytes = [0, 100, run.len()][rng.usize(..3)];
            rng.fill(&mut run[..random_bytes]);
            changed.push(offset..offset + run.len());
            offset += run.len() + rng.usize(..60) * 4096;
        }
        match compression {
            None => changed.into_iter().try_for_each(|run| writer.put_data(run.start as u64, &image[run]))?,
            Some(compression) => writer.put_clusters(0, image, pack(image, &changed, geometry.cluster_bytes() as usize, compression)?)?,
        }
        file.write_all_at(&header::encode(&writer.finish(compression)?, &snapshot, backing), 0)?;
        Ok(Backing { name: path.to_owned(), snapshot })
    }

    #[test]
    fn random_chains_read_back_and_damaged_ones_cause_no_panic() -> Result<()> {
        let scratch = Scratch::create()?;
        for seed in 0..20 {
            let mut rng = Rng::with_seed(seed);
            let mut image = Vec::new();
            let mut top = None;
            for name in ["0", "1", "2", "3"] {
                let path = scratch.path().join(name);
                top = Some(export(&mut rng, &mut image, top.as_ref(), &path)?);
                let reader = Reader::open(&path)?;
                let start = rng.usize(..image.len());
                ensure!(reader.read(start as u64..image.len() as u64)? == image[start..], "seed {seed}, export {name}");
                let mut unlisted = image.clone();
                reader.for_each_data_range(|range, _| {
                    unlisted[range.start as usize..range.end as usize].fill(0);
                    Ok(())
                })?;
                ensure!(unlisted == vec![0; image.len()], "seed {seed}: data is not listed");
                let copy = Mutex::new(vec![0xff; image.len()]);
                let pass = reader.read_once(image.len() as u64, |part| {
                    let mut copy = copy.lock().expect("no panic");
                    match part {
                        Part::Hole(range) => copy[range.start as usize..range.end as usize].fill(0),
                        Part::Data(offset, bytes) => copy[offset as usize..][..bytes.len()].copy_from_slice(bytes),
                    }
                    Ok(())
                })?;
                ensure!(pass.defect.is_none() && copy.into_inner()? == image, "seed {seed}, export {name}: the pass is wrong");
                for (checksum, path) in pass.checksums.into_iter().zip(reader.paths().rev()) {
                    let bytes = std::fs::read(path)?;
                    let expected = blake3::hash(&[&bytes[4096..], &bytes[..4096]].concat()).to_string();
                    ensure!(checksum? == expected && crate::checksum_of(path, &Progress::begin("verifying", 0))? == expected);
                }
            }
            let path = scratch.path().join("3");
            let file = File::options().write(true).open(&path)?;
            let table = Layer::open(&path)?.l1[0] & OFFSET_MASK;
            for area in [table, table, table, 0, 0] {
                file.write_all_at(&rng.u64(..).to_be_bytes(), area + rng.u64(..48))?;
                let _ = Reader::open(&path).and_then(|reader| reader.read(0..image.len() as u64));
                let _ = Reader::open(&path).and_then(|reader| reader.read_once(image.len() as u64, |_| Ok(())));
            }
        }
        Ok(())
    }
}
