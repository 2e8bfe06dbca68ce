//! Chooses the cluster size of an export from the ranges that it will hold.
//!
//! A file never relies on holes, which many backup targets lack, so every cluster that a change touches counts in full. Small clusters pack
//! scattered changes, but their L1 table takes 4 MiB per TiB of the image, and QEMU cannot open such a file beyond 8 TiB.
//!
//! Invariants:
//! - The result is within QEMU's limits for the L1 table and the refcount table.
//! - An incremental export without compression can describe each block of 4 KiB by itself, so it never has to read a block that has not changed.

use super::clusters::covering;
use luna_client::snapshots::changes::Range;

/// `QCOW_MAX_L1_SIZE` of QEMU.
const MAX_L1_BYTES: u64 = 32 << 20;
/// `QCOW_MAX_REFTABLE_SIZE` of QEMU.
const MAX_REFCOUNT_TABLE_BYTES: u64 = 8 << 20;
/// The size of an entry in the L1 table and in the refcount table.
pub(super) const POINTER_BYTES: u64 = 8;
/// Refcounts have 16 bits, which is QEMU's default.
pub(super) const REFCOUNT_ORDER: u32 = 4;
pub(super) const REFCOUNT_BYTES: u64 = (1 << REFCOUNT_ORDER) / 8;
/// What the first choice for a full export can address.
pub(super) const MAX_IMAGE_BYTES: u64 = 2 << 50;
/// A preferred geometry may make the file larger by this much, plus a sixteenth.
const TOLERANCE_BYTES: u64 = 1 << 20;

/// In order of preference. QEMU's default of 64 KiB is the fastest to restore. Subclusters cannot be compressed, so these serve all
/// compressed exports too.
pub(super) const FULL: [Geometry; 3] = [Geometry::plain(16), Geometry::plain(12), Geometry::plain(14)];
/// In order of preference. Subclusters need QEMU 5.2.
pub(super) const INCREMENTAL: [Geometry; 3] = [Geometry::plain(12), Geometry::with_subclusters(14), Geometry::with_subclusters(17)];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Geometry {
    pub cluster_bits: u32,
    /// Extended L2 entries, which divide each cluster into 32 subclusters.
    pub has_subclusters: bool,
}

/// The number of clusters for the reference counts of a file.
pub(super) struct Refcounts {
    pub blocks: u64,
    pub table_clusters: u64,
}

impl Geometry {
    pub(super) const fn plain(cluster_bits: u32) -> Self {
        Self { cluster_bits, has_subclusters: false }
    }

    const fn with_subclusters(cluster_bits: u32) -> Self {
        Self { cluster_bits, has_subclusters: true }
    }

    pub(super) fn cluster_bytes(self) -> u64 {
        1 << self.cluster_bits
    }

    pub(super) fn l2_entry_bytes(self) -> u64 {
        if self.has_subclusters { 16 } else { 8 }
    }

    /// Whether an export of an image with this size can have this geometry.
    pub(super) fn is_possible_for(self, image_bytes: u64) -> bool {
        (FULL.contains(&self) || INCREMENTAL.contains(&self)) && self.l1_entries(image_bytes) * POINTER_BYTES <= MAX_L1_BYTES
    }

    /// What zstd leaves of the files of an operating system, in percent. It finds fewer repetitions in a small cluster.
    fn compressed_percent(self) -> u64 {
        match self.cluster_bits {
            ..=12 => 42,
            13..=14 => 36,
            _ => 32,
        }
    }

    /// The width of the offset in the L2 entry of a compressed cluster.
    pub(super) fn compressed_offset_bits(self) -> u32 {
        62 - (self.cluster_bits - 8)
    }

    /// How much of the image one L2 table maps.
    pub(super) fn l2_span_bytes(self) -> u64 {
        self.cluster_bytes() / self.l2_entry_bytes() * self.cluster_bytes()
    }

    pub(super) fn l1_entries(self, image_bytes: u64) -> u64 {
        image_bytes.div_ceil(self.l2_span_bytes())
    }

    /// What a file with `other_clusters` needs. The refcount structures count themselves too.
    pub(super) fn refcounts(self, other_clusters: u64) -> Refcounts {
        let mut needed = Refcounts { blocks: 0, table_clusters: 0 };
        loop {
            let clusters = other_clusters + needed.blocks + needed.table_clusters;
            let blocks = (clusters * REFCOUNT_BYTES).div_ceil(self.cluster_bytes());
            if blocks == needed.blocks {
                return needed;
            }
            needed = Refcounts { blocks, table_clusters: (blocks * POINTER_BYTES).div_ceil(self.cluster_bytes()) };
        }
    }
}

/// Counts the units of one size that a series of ascending ranges touches.
#[derive(Default)]
struct Touched {
    count: u64,
    next_unit: u64,
}

impl Touched {
    fn add(&mut self, range: Range, unit_bytes: u64) {
        let end = range.end().div_ceil(unit_bytes);
        self.count += end - self.next_unit.max(range.offset / unit_bytes);
        self.next_unit = end;
    }
}

struct Candidate {
    geometry: Geometry,
    data_clusters: Touched,
    l2_tables: Touched,
}

impl Candidate {
    /// An upper bound, because zeros and blocks that equal the base are not stored. `None` if QEMU could not open the file.
    fn file_bytes(&self, image_bytes: u64) -> Option<u64> {
        let cluster_bytes = self.geometry.cluster_bytes();
        let l1_bytes = self.geometry.l1_entries(image_bytes) * POINTER_BYTES;
        let clusters = 1 + self.data_clusters.count + self.l2_tables.count + l1_bytes.div_ceil(cluster_bytes);
        let refcounts = self.geometry.refcounts(clusters);
        let fits = l1_bytes <= MAX_L1_BYTES && refcounts.table_clusters * cluster_bytes <= MAX_REFCOUNT_TABLE_BYTES;
        fits.then(|| (clusters + refcounts.blocks + refcounts.table_clusters) * cluster_bytes)
    }
}

/// What kind of export a [`Survey`] is for.
#[derive(Clone, Copy)]
pub(super) struct Kind {
    pub has_backing: bool,
    pub is_compressed: bool,
}

/// Collects the ranges of an export, in constant memory.
pub(super) struct Survey {
    kind: Kind,
    image_bytes: u64,
    candidates: [Candidate; 3],
    pub data_bytes: u64,
}

impl Survey {
    pub(super) fn new(kind: Kind, image_bytes: u64) -> Self {
        let geometries = if kind.has_backing && !kind.is_compressed { INCREMENTAL } else { FULL };
        let candidate = |geometry| Candidate { geometry, data_clusters: Touched::default(), l2_tables: Touched::default() };
        Self { kind, image_bytes, candidates: geometries.map(candidate), data_bytes: 0 }
    }

    pub(super) fn add(&mut self, range: Range) {
        for candidate in &mut self.candidates {
            candidate.l2_tables.add(range, candidate.geometry.l2_span_bytes());
            let cluster_bytes = candidate.geometry.cluster_bytes();
            if range.has_data || self.kind.is_compressed {
                for part in covering(range, cluster_bytes, self.image_bytes).filter(|part| part.has_data) {
                    candidate.data_clusters.add(part, cluster_bytes);
                }
            }
        }
        if range.has_data {
            self.data_bytes += range.length;
        }
    }

    /// An estimate. `None` if QEMU could not open the file.
    fn compressed_bytes(&self, candidate: &Candidate) -> Option<u64> {
        let touched_bytes = candidate.data_clusters.count * candidate.geometry.cluster_bytes();
        // Without a backing file, the rest of a cluster is a hole, which compresses to nothing.
        let content_bytes = if self.kind.has_backing { touched_bytes } else { self.data_bytes };
        Some(candidate.file_bytes(self.image_bytes)? - touched_bytes + content_bytes / 100 * candidate.geometry.compressed_percent())
    }

    /// The geometry with the smallest file, or without compression the most preferred one whose file is nearly the smallest. `None` if the
    /// image is too large for all of them.
    pub(super) fn choose(&self) -> Option<Geometry> {
        if self.kind.is_compressed {
            let estimates = self.candidates.iter().filter_map(|candidate| Some((self.compressed_bytes(candidate)?, candidate.geometry)));
            return estimates.min_by_key(|(bytes, _)| *bytes).map(|(_, geometry)| geometry);
        }
        let smallest = self.candidates.iter().filter_map(|candidate| candidate.file_bytes(self.image_bytes)).min()?;
        let acceptable = smallest + smallest / 16 + TOLERANCE_BYTES;
        let is_acceptable = |candidate: &&Candidate| candidate.file_bytes(self.image_bytes).is_some_and(|bytes| bytes <= acceptable);
        self.candidates.iter().find(is_acceptable).map(|candidate| candidate.geometry)
    }

    /// How much of the snapshot an export with this geometry reads.
    pub(super) fn bytes_to_read(&self, geometry: Geometry) -> u64 {
        match self.candidates.iter().find(|candidate| candidate.geometry == geometry) {
            Some(candidate) if self.kind.is_compressed => candidate.data_clusters.count * geometry.cluster_bytes(),
            _ => self.data_bytes,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIB: u64 = 1 << 40;

    /// The choice for `count` evenly spread ranges of data.
    fn chosen(is_incremental: bool, image_bytes: u64, count: u64, length: u64) -> Option<Geometry> {
        chosen_for(Kind { has_backing: is_incremental, is_compressed: false }, image_bytes, count, length)
    }

    fn chosen_for(kind: Kind, image_bytes: u64, count: u64, length: u64) -> Option<Geometry> {
        let mut survey = Survey::new(kind, image_bytes);
        (0..count).for_each(|n| survey.add(Range { offset: image_bytes / count * n, length, has_data: true }));
        survey.choose()
    }

    #[test]
    fn compressed_changes_get_the_largest_clusters_that_they_fill() {
        for (length, cluster_bits) in [(4 << 10, 12), (16 << 10, 14), (1 << 20, 16)] {
            let geometry = chosen_for(Kind { has_backing: true, is_compressed: true }, 16 << 30, 8192, length);
            assert_eq!(geometry, Some(Geometry::plain(cluster_bits)));
        }
    }

    #[test]
    fn scattered_blocks_get_the_smallest_clusters_that_qemu_can_open() {
        assert_eq!(chosen(false, 1 << 30, 1, 1 << 30), Some(Geometry::plain(16)));
        assert_eq!(chosen(false, 1 << 30, 1024, 4096), Some(Geometry::plain(12)));
        assert_eq!(chosen(true, 8 * TIB, 4096, 4096), Some(Geometry::plain(12)));
        assert_eq!(chosen(true, 8 * TIB + 512, 4096, 4096), Some(Geometry::with_subclusters(14)));
        assert_eq!(chosen(true, 64 * TIB, 4096, 4096), Some(Geometry::with_subclusters(14)));
        assert_eq!(chosen(true, 64 * TIB + 512, 4096, 4096), Some(Geometry::with_subclusters(17)));
    }

    #[test]
    fn the_tables_neither_dwarf_a_small_change_nor_exceed_the_limits() {
        assert_eq!(chosen(true, 8 * TIB, 1, 4096), Some(Geometry::with_subclusters(17)));
        // With 4 KiB clusters, the L1 table would fit, but the refcount table would not.
        assert_eq!(chosen(true, 8 * TIB, 1, 8 * TIB), Some(Geometry::with_subclusters(14)));
        for is_incremental in [false, true] {
            assert!(chosen(is_incremental, MAX_IMAGE_BYTES, 1, MAX_IMAGE_BYTES / 2).is_some());
            assert_eq!(chosen(is_incremental, 1 << 60, 1, 4096), None);
        }
    }

    #[test]
    fn refcounts_cover_their_own_clusters() {
        let geometry = Geometry::plain(12);
        assert_eq!(geometry.refcounts(2046).blocks, 1);
        assert_eq!(geometry.refcounts(2047).blocks, 2);
        assert_eq!(geometry.refcounts(512 * 2047 - 1).table_clusters, 1);
        assert_eq!(geometry.refcounts(512 * 2047).table_clusters, 2);
    }
}
