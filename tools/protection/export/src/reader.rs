//! Reads the image that a chain of exports holds, at any offset.
//!
//! Invariants:
//! - Only unmodified exports are opened, so the reader needs just the part of qcow2 that the writer uses.
//! - A damaged table causes an error or wrong data, as it would in QEMU, but no panic. Checksums are the business of the caller.

use super::chain::read_chain;
use super::compression::Compression;
use super::geometry::{Geometry, POINTER_BYTES};
use super::header::{self, HEADER_BYTES, SECTOR_BYTES, Tables};
use super::source::Ranges;
use super::writer::{FLAG_COMPRESSED, FLAG_COPIED, FLAG_ZERO, SUBCLUSTERS};
use anyhow::{Context, Result, anyhow};
use luna_client::escape::escaped;
use luna_client::snapshots::changes;
use luna_format::BLOCK_U64;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// `L2E_OFFSET_MASK` of QEMU, which L1 entries have too.
const OFFSET_MASK: u64 = 0x00ff_ffff_ffff_fe00;

/// Where one export has a range of the image.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Location {
    Backing,
    Zero,
    /// The offset in the file is that in the image plus this, modulo 2^64.
    Plain {
        shift: u64,
    },
    /// The L2 entry without its flags.
    Compressed {
        descriptor: u64,
    },
}

struct Extent {
    range: Range<u64>,
    location: Location,
}

struct Layer {
    path: PathBuf,
    file: File,
    geometry: Geometry,
    compression: Compression,
    image_bytes: u64,
    /// The same, rounded up to a sector.
    virtual_size: u64,
    l1: Vec<u64>,
}

/// An open chain. Several threads can read at a time.
pub struct Reader {
    /// The newest first.
    layers: Vec<Layer>,
}

fn read_table(file: &File, offset: u64, length: u64) -> Result<Vec<u64>> {
    let mut bytes = vec![0; length as usize];
    file.read_exact_at(&mut bytes, offset)?;
    Ok(bytes.as_chunks().0.iter().copied().map(u64::from_be_bytes).collect())
}

impl Layer {
    fn open(path: &Path) -> Result<Self> {
        let file = File::open(path)?;
        let mut bytes = [0; HEADER_BYTES];
        file.read_exact_at(&mut bytes, 0)?;
        let Tables { geometry, compression, virtual_size, l1_offset } =
            header::parse_tables(&bytes).map_err(|defect| anyhow!("it {defect}"))?;
        let l1 = read_table(&file, l1_offset, geometry.l1_entries(virtual_size) * POINTER_BYTES)?;
        let image_bytes = header::parse(&bytes).map_err(|defect| anyhow!("it {defect}"))?.snapshot.size;
        Ok(Self { path: path.to_owned(), file, geometry, compression, image_bytes, virtual_size, l1 })
    }

    fn locate(&self, entry: &[u64], cluster_start: u64, subcluster: u64) -> Location {
        let plain = Location::Plain { shift: (entry[0] & OFFSET_MASK).wrapping_sub(cluster_start) };
        match *entry {
            [pointer, ..] if pointer & FLAG_COMPRESSED != 0 => {
                Location::Compressed { descriptor: pointer & !(FLAG_COMPRESSED | FLAG_COPIED) }
            }
            [pointer] if pointer & FLAG_ZERO != 0 => Location::Zero,
            [pointer] if pointer & OFFSET_MASK != 0 => plain,
            [_, bitmap] if bitmap >> (SUBCLUSTERS + subcluster) & 1 != 0 => Location::Zero,
            [_, bitmap] if bitmap >> subcluster & 1 != 0 => plain,
            _ => Location::Backing,
        }
    }

    /// The extents at the beginning of a range that is not empty. Reads at most one L2 table.
    fn first_extents(&self, range: Range<u64>) -> Result<Vec<Extent>> {
        let span_bytes = self.geometry.l2_span_bytes();
        let first_table = range.start / span_bytes;
        let tables = &self.l1[first_table as usize..range.end.div_ceil(span_bytes) as usize];
        let absent = tables.iter().take_while(|table| **table == 0).count() as u64;
        let end = range.end.min((first_table + absent.max(1)) * span_bytes);
        if absent > 0 {
            return Ok(vec![Extent { range: range.start..end, location: Location::Backing }]);
        }
        let cluster_bytes = self.geometry.cluster_bytes();
        let entry_bytes = self.geometry.l2_entry_bytes();
        let first_cluster = range.start / cluster_bytes;
        let first_entry = (tables[0] & OFFSET_MASK) + range.start % span_bytes / cluster_bytes * entry_bytes;
        let entries = read_table(&self.file, first_entry, (end.div_ceil(cluster_bytes) - first_cluster) * entry_bytes)?;
        let unit_bytes = if self.geometry.has_subclusters { cluster_bytes / SUBCLUSTERS } else { cluster_bytes };
        let mut extents = Vec::<Extent>::new();
        let mut offset = range.start;
        for (cluster, entry) in (first_cluster..).zip(entries.chunks((entry_bytes / POINTER_BYTES) as usize)) {
            while offset < end.min((cluster + 1) * cluster_bytes) {
                let location = self.locate(entry, cluster * cluster_bytes, offset % cluster_bytes / unit_bytes);
                let stop = end.min((offset + 1).next_multiple_of(unit_bytes));
                match extents.last_mut() {
                    Some(last) if last.location == location && !matches!(location, Location::Compressed { .. }) => last.range.end = stop,
                    _ => extents.push(Extent { range: offset..stop, location }),
                }
                offset = stop;
            }
        }
        Ok(extents)
    }

    /// The ranges of its first `image_bytes` whose locations `is_wanted` accepts, in whole blocks.
    fn ranges(&self, image_bytes: u64, is_wanted: fn(Location) -> bool) -> Ranges<'_> {
        let mut rest = 0..self.virtual_size.min(image_bytes);
        let mut extents = Vec::new().into_iter();
        let mut next = move || -> Result<Option<changes::Range>> {
            loop {
                if let Some(Extent { range, .. }) = extents.find(|extent: &Extent| is_wanted(extent.location)) {
                    let length = range.end.next_multiple_of(BLOCK_U64).min(image_bytes) - range.start;
                    return Ok(Some(changes::Range { offset: range.start, length, has_data: true }));
                }
                if rest.is_empty() {
                    return Ok(None);
                }
                let found = self.first_extents(rest.clone()).with_context(|| format!("cannot read {}", escaped(&self.path)))?;
                rest.start = found.last().map_or(rest.end, |last| last.range.end);
                extents = found.into_iter();
            }
        };
        Box::new(std::iter::from_fn(move || next().transpose()))
    }

    fn read(&self, extent: &Extent, out: &mut [u8]) -> Result<()> {
        match extent.location {
            Location::Plain { shift } => self.file.read_exact_at(out, extent.range.start.wrapping_add(shift))?,
            Location::Compressed { descriptor } => {
                let within = (extent.range.start % self.geometry.cluster_bytes()) as usize;
                out.copy_from_slice(&self.decompress(descriptor)?[within..][..out.len()]);
            }
            Location::Backing | Location::Zero => {}
        }
        Ok(())
    }

    fn decompress(&self, descriptor: u64) -> Result<Vec<u8>> {
        let offset_bits = self.geometry.compressed_offset_bits();
        let offset = descriptor % (1 << offset_bits);
        let sectors = (descriptor >> offset_bits) + 1;
        let mut packed = vec![0; (sectors * SECTOR_BYTES - offset % SECTOR_BYTES) as usize];
        self.file.read_exact_at(&mut packed, offset)?;
        self.compression.decompress(&packed, self.geometry.cluster_bytes() as usize)
    }
}

/// Visits the extents with data in ascending order. All else reads as zeros, including what lies beyond the end of a backing file.
fn walk(layers: &[Layer], range: Range<u64>, visit: &mut dyn FnMut(&Layer, &Extent) -> Result<()>) -> Result<()> {
    let Some((layer, below)) = layers.split_first() else { return Ok(()) };
    let context = || format!("cannot read {}", escaped(&layer.path));
    let mut rest = range.start..range.end.min(layer.virtual_size);
    while !rest.is_empty() {
        for extent in layer.first_extents(rest.clone()).with_context(context)? {
            rest.start = extent.range.end;
            match extent.location {
                Location::Backing => walk(below, extent.range, visit)?,
                Location::Zero => {}
                _ => visit(layer, &extent).with_context(context)?,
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
        walk(&self.layers, range.clone(), &mut |layer, extent| {
            layer.read(extent, &mut bytes[index(extent.range.start)..index(extent.range.end)])
        })?;
        Ok(bytes)
    }

    /// Visits the ranges for which the chain stores data, in ascending order. It reads only tables.
    pub fn for_each_data_range(&self, mut visit: impl FnMut(Range<u64>)) -> Result<()> {
        walk(&self.layers, 0..u64::MAX, &mut |_, extent| {
            visit(extent.range.clone());
            Ok(())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clusters::pack;
    use crate::geometry::{FULL, INCREMENTAL};
    use crate::header::{Backing, Identity};
    use crate::writer::Writer;
    use anyhow::ensure;
    use fastrand::Rng;
    use luna_client::temporary::Scratch;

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
                reader.for_each_data_range(|range| unlisted[range.start as usize..range.end as usize].fill(0))?;
                ensure!(unlisted == vec![0; image.len()], "seed {seed}: data is not listed");
            }
            let path = scratch.path().join("3");
            let file = File::options().write(true).open(&path)?;
            let table = Layer::open(&path)?.l1[0] & OFFSET_MASK;
            for area in [table, table, table, 0, 0] {
                file.write_all_at(&rng.u64(..).to_be_bytes(), area + rng.u64(..48))?;
                let _ = Reader::open(&path).and_then(|reader| reader.read(0..image.len() as u64));
            }
        }
        Ok(())
    }
}
