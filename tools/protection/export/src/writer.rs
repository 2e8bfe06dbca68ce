//! Writes the body of a qcow2 file as one sequential stream: an empty first cluster for the header, the data clusters, the L2 tables,
//! the L1 table, the refcount blocks, and the refcount table. With the tables together, a reader needs few requests for them.
//!
//! Invariants:
//! - Offsets arrive in ascending order, at block boundaries. L2 tables beyond [`MAX_PENDING_TABLE_BYTES`] are written early, in runs of that size.
//! - Every cluster of the file is written and used: the file has no holes. Only clusters that hold compressed ones have a refcount above 1.
//! - With a backing file, the geometry maps each block by itself, or whole clusters arrive. Without one, the rest of a larger cluster is filled with zeros.

use super::{
    clusters::Stored,
    compression::Compression,
    geometry::{Geometry, REFCOUNT_BYTES},
    header::{Layout, SECTOR_BYTES},
};
use luna_client::snapshots::chunks::is_zero;
use luna_format::{BLOCK_BYTES, BLOCK_U64};
use std::io::{Error, Result, Write};

/// `QCOW_OFLAG_COPIED`: the refcount of the cluster is 1.
pub(super) const FLAG_COPIED: u64 = 1 << 63;
/// `QCOW_OFLAG_COMPRESSED`.
pub(super) const FLAG_COMPRESSED: u64 = 1 << 62;
/// `QCOW_OFLAG_ZERO`: the cluster reads as zeros. Not used with subclusters.
pub(super) const FLAG_ZERO: u64 = 1;
/// The bitmap of an extended L2 entry has this many "allocated" bits, followed by as many "reads as zeros" bits.
pub(super) const SUBCLUSTERS: u64 = 32;

/// The tables for 512 GiB of data, or for 32 GiB of scattered blocks.
const MAX_PENDING_TABLE_BYTES: u64 = 64 << 20;

pub(super) struct Writer<W> {
    out: W,
    geometry: Geometry,
    has_backing: bool,
    /// The length of the file so far.
    position: u64,
    /// The offset in the image up to which content has arrived.
    mapped_until: u64,
    l1: Vec<u64>,
    /// The current L2 table. With subclusters, an entry takes two elements.
    l2: Vec<u64>,
    /// The place of the current L2 table in the L1 table. `None` until it has an entry.
    l1_index: Option<usize>,
    /// The complete L2 tables that have not been written yet, each with its place in the L1 table.
    pending: Vec<(usize, Vec<u64>)>,
    /// For each cluster of the file, how many compressed clusters have bytes in it.
    compressed_uses: Vec<u16>,
}

impl<W: Write> Writer<W> {
    pub(super) fn new(out: W, geometry: Geometry, image_bytes: u64, has_backing: bool) -> Result<Self> {
        let l1 = vec![0; geometry.l1_entries(image_bytes) as usize];
        let l2 = vec![0; geometry.cluster_bytes() as usize / size_of::<u64>()];
        let mut writer = Self {
            out,
            geometry,
            has_backing,
            position: 0,
            mapped_until: 0,
            l1,
            l2,
            l1_index: None,
            pending: Vec::new(),
            compressed_uses: Vec::new(),
        };
        writer.pad_to(geometry.cluster_bytes())?;
        Ok(writer)
    }

    /// Stores the whole clusters in `bytes`, as [`pack`](super::clusters::pack) has decided. The geometry has no subclusters.
    pub(super) fn put_clusters(&mut self, offset: u64, bytes: &[u8], clusters: Vec<Stored>) -> Result<()> {
        let cluster_bytes = self.geometry.cluster_bytes();
        let offsets = (offset..).step_by(cluster_bytes as usize);
        for ((stored, plain), offset) in clusters.into_iter().zip(bytes.chunks(cluster_bytes as usize)).zip(offsets) {
            match stored {
                Stored::Unchanged => {}
                Stored::Zero => self.put_zeros(offset, plain.len() as u64)?,
                Stored::Plain => {
                    self.advance(offset, cluster_bytes)?;
                    let entry = self.select_entry(offset)?;
                    self.l2[entry] = self.begin_cluster()? | FLAG_COPIED;
                    self.append(plain)?;
                    // The last cluster of the image may be shorter.
                    self.begin_cluster()?;
                }
                Stored::Compressed(packed) => {
                    self.advance(offset, cluster_bytes)?;
                    let entry = self.select_entry(offset)?;
                    self.l2[entry] = self.append_compressed(&packed)?;
                }
            }
        }
        Ok(())
    }

    /// Stores whole blocks, or data up to the end of the image. Blocks of zeros take no space.
    pub(super) fn put_data(&mut self, offset: u64, bytes: &[u8]) -> Result<()> {
        for (block, offset) in bytes.chunks(BLOCK_BYTES).zip((offset..).step_by(BLOCK_BYTES)) {
            if is_zero(block) { self.put_zeros(offset, BLOCK_U64) } else { self.put_block(offset, block) }?;
        }
        Ok(())
    }

    /// Makes a range read as zeros, whatever the backing file has there.
    pub(super) fn put_zeros(&mut self, mut offset: u64, length: u64) -> Result<()> {
        let end = self.advance(offset, length)?;
        while self.has_backing && offset < end {
            let stop = end.min((offset + 1).next_multiple_of(self.geometry.cluster_bytes()));
            let entry = self.select_entry(offset)?;
            if self.geometry.has_subclusters {
                self.l2[entry + 1] |= self.subcluster_mask(offset, stop - offset) << SUBCLUSTERS;
            } else {
                self.l2[entry] = FLAG_ZERO;
            }
            offset = stop;
        }
        Ok(())
    }

    fn put_block(&mut self, offset: u64, block: &[u8]) -> Result<()> {
        self.advance(offset, BLOCK_U64)?;
        let entry = self.select_entry(offset)?;
        if self.l2[entry] == 0 {
            self.l2[entry] = self.begin_cluster()? | FLAG_COPIED;
        }
        if self.geometry.has_subclusters {
            self.l2[entry + 1] |= self.subcluster_mask(offset, BLOCK_U64);
        }
        self.pad_to((self.l2[entry] & !FLAG_COPIED) + offset % self.geometry.cluster_bytes())?;
        self.append(block)
    }

    /// Checks the order of the ranges, because a violation would corrupt the backup silently. Returns the end of the last block of the range.
    fn advance(&mut self, offset: u64, length: u64) -> Result<u64> {
        if offset < self.mapped_until || !offset.is_multiple_of(BLOCK_U64) {
            return Err(Error::other(format!("the range at offset {offset} is misaligned or out of order; please report this bug")));
        }
        self.mapped_until = (offset + length).next_multiple_of(BLOCK_U64);
        Ok(self.mapped_until)
    }

    /// Returns the L2 entry, which holds the offset and the number of further sectors.
    fn append_compressed(&mut self, packed: &[u8]) -> Result<u64> {
        let first_byte = self.position;
        self.append(packed)?;
        let last_byte = self.position - 1;
        let bits = self.geometry.cluster_bits;
        self.compressed_uses.resize((last_byte >> bits) as usize + 1, 0);
        self.compressed_uses[(first_byte >> bits) as usize..].iter_mut().for_each(|uses| *uses += 1);
        let further_sectors = last_byte / SECTOR_BYTES - first_byte / SECTOR_BYTES;
        Ok(FLAG_COMPRESSED | further_sectors << self.geometry.compressed_offset_bits() | first_byte)
    }

    /// Makes the L2 table for an offset the current one, and returns the index of its entry in `self.l2`.
    fn select_entry(&mut self, offset: u64) -> Result<usize> {
        let span_bytes = self.geometry.l2_span_bytes();
        let l1_index = Some((offset / span_bytes) as usize);
        if self.l1_index != l1_index {
            self.complete_l2()?;
            self.l1_index = l1_index;
        }
        let cluster = offset % span_bytes / self.geometry.cluster_bytes();
        Ok((cluster * self.geometry.l2_entry_bytes()) as usize / size_of::<u64>())
    }

    /// One bit for each subcluster of a range within one cluster.
    fn subcluster_mask(&self, offset: u64, length: u64) -> u64 {
        let subcluster_bytes = self.geometry.cluster_bytes() / SUBCLUSTERS;
        ((1 << (length / subcluster_bytes)) - 1) << (offset / subcluster_bytes % SUBCLUSTERS)
    }

    fn complete_l2(&mut self) -> Result<()> {
        let Some(l1_index) = self.l1_index.take() else { return Ok(()) };
        let empty = vec![0; self.l2.len()];
        self.pending.push((l1_index, std::mem::replace(&mut self.l2, empty)));
        if self.pending.len() as u64 * self.geometry.cluster_bytes() >= MAX_PENDING_TABLE_BYTES { self.write_pending() } else { Ok(()) }
    }

    fn write_pending(&mut self) -> Result<()> {
        for (l1_index, l2) in std::mem::take(&mut self.pending) {
            self.l1[l1_index] = self.append_table(&l2)? | FLAG_COPIED;
        }
        Ok(())
    }

    /// Writes the remaining tables, and flushes the output. `compression` is that of the compressed clusters.
    pub(super) fn finish(mut self, compression: Option<Compression>) -> Result<Layout> {
        self.complete_l2()?;
        self.write_pending()?;
        let l1 = std::mem::take(&mut self.l1);
        let l1_offset = self.append_table(&l1)?;

        let cluster_bytes = self.geometry.cluster_bytes();
        let first_block = self.begin_cluster()? / cluster_bytes;
        let refcounts = self.geometry.refcounts(first_block);
        let clusters = first_block + refcounts.blocks + refcounts.table_clusters;
        let per_block = cluster_bytes / REFCOUNT_BYTES;
        for block in 0..refcounts.blocks {
            let refcount = |cluster: u64| self.compressed_uses.get(cluster as usize).map_or(1, |uses| 1.max(*uses)).to_be_bytes();
            let bytes: Vec<u8> = (block * per_block..clusters.min((block + 1) * per_block)).flat_map(refcount).collect();
            self.append(&bytes)?;
        }
        let refcount_table: Vec<u64> = (0..refcounts.blocks).map(|block| (first_block + block) * cluster_bytes).collect();
        let refcount_table_offset = self.append_table(&refcount_table)?;
        let file_bytes = self.begin_cluster()?;
        self.out.flush()?;
        Ok(Layout {
            geometry: self.geometry,
            compression,
            l1_offset,
            l1_entries: l1.len() as u32,
            refcount_table_offset,
            refcount_table_clusters: refcounts.table_clusters as u32,
            file_bytes,
        })
    }

    /// Writes a table from the next cluster boundary on, and returns its offset.
    fn append_table(&mut self, table: &[u64]) -> Result<u64> {
        let offset = self.begin_cluster()?;
        for entries in table.chunks(BLOCK_BYTES / size_of::<u64>()) {
            let mut bytes = [0; BLOCK_BYTES];
            for (index, entry) in entries.iter().enumerate().filter(|(_, entry)| **entry != 0) {
                bytes[index * size_of::<u64>()..][..size_of::<u64>()].copy_from_slice(&entry.to_be_bytes());
            }
            self.append(&bytes[..size_of_val(entries)])?;
        }
        Ok(offset)
    }

    /// Completes the current cluster, and returns the offset of the next one.
    fn begin_cluster(&mut self) -> Result<u64> {
        self.pad_to(self.position.next_multiple_of(self.geometry.cluster_bytes()))?;
        Ok(self.position)
    }

    fn pad_to(&mut self, position: u64) -> Result<()> {
        static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];
        while self.position < position {
            self.append(&ZEROS[..BLOCK_U64.min(position - self.position) as usize])?;
        }
        Ok(())
    }

    fn append(&mut self, bytes: &[u8]) -> Result<()> {
        self.position += bytes.len() as u64;
        self.out.write_all(bytes)
    }
}
