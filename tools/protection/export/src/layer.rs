//! One file of a chain: its tables, and the data that they point to.
//!
//! Invariants:
//! - Only unmodified exports are opened, so this needs just the part of qcow2 that the writer uses.
//! - A damaged table causes an error or wrong data, as it would in QEMU, but no panic. Checksums are the business of the caller.

use super::compression::Compression;
use super::geometry::{Geometry, POINTER_BYTES};
use super::header::{self, HEADER_BYTES, SECTOR_BYTES, Tables};
use super::source::Ranges;
use super::writer::{FLAG_COMPRESSED, FLAG_COPIED, FLAG_ZERO, SUBCLUSTERS};
use anyhow::{Context, Result, anyhow};
use luna_client::escape::escaped;
use luna_client::snapshots::changes;
use luna_client::snapshots::chunks::{CHUNK_BYTES, map_in_order};
use luna_format::BLOCK_U64;
use std::collections::BTreeMap;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// `L2E_OFFSET_MASK` of QEMU, which L1 entries have too.
pub(super) const OFFSET_MASK: u64 = 0x00ff_ffff_ffff_fe00;

/// Where one export has a range of the image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Location {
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

pub(super) struct Extent {
    pub range: Range<u64>,
    pub location: Location,
}

pub(super) struct Layer {
    pub path: PathBuf,
    pub file: File,
    geometry: Geometry,
    compression: Compression,
    pub image_bytes: u64,
    /// The same, rounded up to a sector.
    pub virtual_size: u64,
    pub l1: Vec<u64>,
}

/// Looks up ranges in the tables of a layer.
pub(super) struct Cursor<'a> {
    pub layer: &'a Layer,
    /// How many L2 tables it reads at a time. With 0, it reads only the entries that it needs.
    window_tables: usize,
    /// By their places in the L1 table.
    window: BTreeMap<usize, Vec<u64>>,
}

fn read_table(file: &File, offset: u64, length: u64) -> Result<Vec<u64>> {
    let mut bytes = vec![0; length as usize];
    file.read_exact_at(&mut bytes, offset)?;
    Ok(bytes.as_chunks().0.iter().copied().map(u64::from_be_bytes).collect())
}

impl Layer {
    pub(super) fn open(path: &Path) -> Result<Self> {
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

    /// For ranges in any order.
    pub(super) fn random_cursor(&self) -> Cursor<'_> {
        Cursor { layer: self, window_tables: 0, window: BTreeMap::new() }
    }

    /// For ascending ranges. It keeps about `window_bytes` of tables.
    pub(super) fn ascending_cursor(&self, window_bytes: u64) -> Cursor<'_> {
        Cursor { window_tables: (window_bytes / self.geometry.cluster_bytes()).max(1) as usize, ..self.random_cursor() }
    }

    /// Reads the next `count` L2 tables in parallel, and adjacent ones together. Before 0.8.0, they lay between the data.
    fn read_tables(&self, first: usize, count: usize) -> Result<BTreeMap<usize, Vec<u64>>> {
        let table_bytes = self.geometry.cluster_bytes();
        let present = self.l1.iter().enumerate().skip(first).filter(|(_, entry)| **entry != 0);
        let places = Vec::from_iter(present.take(count).map(|(index, entry)| (index, entry & OFFSET_MASK)));
        let runs = places.chunk_by(|(_, one), (_, next)| one + table_bytes == *next).map(Ok);
        let read_run = |run: &[(usize, u64)]| {
            let entries = read_table(&self.file, run[0].1, run.len() as u64 * table_bytes)?;
            let tables = entries.chunks(entries.len() / run.len()).map(<[u64]>::to_vec);
            Ok(Vec::from_iter(run.iter().map(|(index, _)| *index).zip(tables)))
        };
        let mut tables = BTreeMap::new();
        map_in_order(runs, read_run, |run| {
            tables.extend(run);
            Ok(())
        })?;
        Ok(tables)
    }

    /// The ranges of its first `image_bytes` whose locations `is_wanted` accepts, in whole blocks.
    pub(super) fn ranges(&self, image_bytes: u64, is_wanted: fn(Location) -> bool) -> Ranges<'_> {
        let mut rest = 0..self.virtual_size.min(image_bytes);
        let mut cursor = self.ascending_cursor(CHUNK_BYTES);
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
                let found = cursor.first_extents(rest.clone()).with_context(|| self.unreadable())?;
                rest.start = found.last().map_or(rest.end, |last| last.range.end);
                extents = found.into_iter();
            }
        };
        Box::new(std::iter::from_fn(move || next().transpose()))
    }

    /// The context of its errors.
    pub(super) fn unreadable(&self) -> String {
        format!("cannot read {}", escaped(&self.path))
    }

    /// The bytes of the file from which an extent is decoded.
    pub(super) fn stored_range(&self, extent: &Extent) -> Range<u64> {
        let (offset, length) = match extent.location {
            Location::Plain { shift } => (extent.range.start.wrapping_add(shift), extent.range.end - extent.range.start),
            Location::Compressed { descriptor } => {
                let offset_bits = self.geometry.compressed_offset_bits();
                let offset = descriptor % (1 << offset_bits);
                (offset, ((descriptor >> offset_bits) + 1) * SECTOR_BYTES - offset % SECTOR_BYTES)
            }
            Location::Backing | Location::Zero => (0, 0),
        };
        offset..offset + length
    }

    /// `out` has the length of the extent.
    pub(super) fn decode(&self, extent: &Extent, stored: &[u8], out: &mut [u8]) -> Result<()> {
        if let Location::Compressed { .. } = extent.location {
            let cluster_bytes = self.geometry.cluster_bytes();
            let within = (extent.range.start % cluster_bytes) as usize;
            out.copy_from_slice(&self.compression.decompress(stored, cluster_bytes as usize)?[within..][..out.len()]);
        } else {
            out.copy_from_slice(stored);
        }
        Ok(())
    }

    pub(super) fn read_bytes(&self, range: Range<u64>) -> std::io::Result<Vec<u8>> {
        let mut bytes = vec![0; (range.end - range.start) as usize];
        self.file.read_exact_at(&mut bytes, range.start)?;
        Ok(bytes)
    }
}

impl Cursor<'_> {
    /// The entries in these bytes of an L2 table.
    fn entries(&mut self, l1_index: usize, bytes: Range<u64>) -> Result<Vec<u64>> {
        let layer = self.layer;
        if self.window_tables == 0 {
            return read_table(&layer.file, (layer.l1[l1_index] & OFFSET_MASK) + bytes.start, bytes.end - bytes.start);
        }
        if !self.window.contains_key(&l1_index) {
            self.window = layer.read_tables(l1_index, self.window_tables)?;
        }
        Ok(self.window[&l1_index][(bytes.start / POINTER_BYTES) as usize..(bytes.end / POINTER_BYTES) as usize].to_vec())
    }

    /// The extents at the beginning of a range that is not empty. They come from at most one L2 table.
    pub(super) fn first_extents(&mut self, range: Range<u64>) -> Result<Vec<Extent>> {
        let layer = self.layer;
        let span_bytes = layer.geometry.l2_span_bytes();
        let first_table = range.start / span_bytes;
        let tables = &layer.l1[first_table as usize..range.end.div_ceil(span_bytes) as usize];
        let absent = tables.iter().take_while(|table| **table == 0).count() as u64;
        let end = range.end.min((first_table + absent.max(1)) * span_bytes);
        if absent > 0 {
            return Ok(vec![Extent { range: range.start..end, location: Location::Backing }]);
        }
        let cluster_bytes = layer.geometry.cluster_bytes();
        let entry_bytes = layer.geometry.l2_entry_bytes();
        let first_cluster = range.start / cluster_bytes;
        let first_entry = range.start % span_bytes / cluster_bytes * entry_bytes;
        let entries =
            self.entries(first_table as usize, first_entry..first_entry + (end.div_ceil(cluster_bytes) - first_cluster) * entry_bytes)?;
        let unit_bytes = if layer.geometry.has_subclusters { cluster_bytes / SUBCLUSTERS } else { cluster_bytes };
        let mut extents = Vec::<Extent>::new();
        let mut offset = range.start;
        for (cluster, entry) in (first_cluster..).zip(entries.chunks((entry_bytes / POINTER_BYTES) as usize)) {
            while offset < end.min((cluster + 1) * cluster_bytes) {
                let location = layer.locate(entry, cluster * cluster_bytes, offset % cluster_bytes / unit_bytes);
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
}
