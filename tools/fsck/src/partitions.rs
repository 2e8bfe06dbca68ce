//! Finds the parts of a volume that a foreign partition table has given to other programs.
//!
//! Checksums of the table are not verified: a wrong range only adds files to the list of those that are possibly damaged.

use luna_format::map::{Map, Part};
use luna_format::{BLOCK_U64, BlockNo};
use luna_label::head::{Head, read_start};
use luna_lun::{Disk, LunError};
use std::ops::Range;
use std::path::Path;
use zerocopy::FromBytes;

const GPT_MAGIC: &[u8] = b"EFI PART";
const GPT_SECTOR_SIZES: [usize; 2] = [512, 4096];
const GPT_MIN_ENTRY_BYTES: usize = 128;
const MBR_TABLE: Range<usize> = 446..510;
const MBR_ENTRY_BYTES: usize = 16;
const MBR_SIGNATURE: [u8; 2] = [0x55, 0xaa];
const MBR_TYPE_PROTECTIVE: u8 = 0xee;

/// The partitions that other programs have created on the LUNs of a volume.
#[derive(Clone, Debug, Default)]
pub struct ForeignPartitions {
    /// Where the volume's blocks lie. `None` if each is at its own address on LUN 0.
    map: Option<Map>,
    partitions: Vec<Partition>,
}

#[derive(Clone, Debug)]
struct Partition {
    lun: usize,
    blocks: Range<BlockNo>,
}

impl ForeignPartitions {
    /// Reads the partition table of a volume's only LUN.
    pub(crate) fn on_one_lun(name: &str, lun: &dyn Disk) -> Result<Self, LunError> {
        let mut found = Self::default();
        found.add_lun(0, name, lun)?;
        Ok(found)
    }

    /// No partitions yet, on the LUNs of this map.
    pub(crate) fn with_map(map: Map) -> Self {
        Self { map: Some(map), partitions: Vec::new() }
    }

    /// Adds the partitions of the LUN with this number and address, if it has any.
    pub(crate) fn add_lun(&mut self, number: usize, name: &str, lun: &dyn Disk) -> Result<(), LunError> {
        if !Head::read(lun)?.may_hold_foreign_data() {
            return Ok(());
        }
        let start = read_start(lun)?;
        let gpt = GPT_SECTOR_SIZES.into_iter().find_map(|sector_bytes| gpt_ranges(&start, sector_bytes));
        // An MBR does not record its sector size. Partitioning tools assume 512 bytes in a file, whatever its alignment for direct I/O.
        let mbr_sector_bytes = if Path::new(name).is_file() { 512 } else { u64::from(lun.geometry().block_bytes) };
        let ranges = gpt.unwrap_or_else(|| mbr_ranges(&start, mbr_sector_bytes));
        let partition = |bytes: Range<u64>| Partition { lun: number, blocks: bytes.start / BLOCK_U64..bytes.end.div_ceil(BLOCK_U64) };
        self.partitions.extend(ranges.into_iter().filter(|bytes| !bytes.is_empty()).map(partition));
        Ok(())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.partitions.is_empty()
    }

    /// Whether any of these blocks of the volume lies in a partition.
    pub(crate) fn overlap(&self, start: BlockNo, length: u64) -> bool {
        let Some(map) = self.map.as_ref().filter(|_| !self.is_empty()) else { return self.overlap_on(0, start, length) };
        let overlaps = |part: &Part| self.overlap_on(usize::from(part.entry.first.lun), part.address(part.entry.first), part.blocks);
        map.parts(start, length).is_some_and(|parts| parts.iter().any(overlaps))
    }

    fn overlap_on(&self, lun: usize, start: BlockNo, length: u64) -> bool {
        let end = start.saturating_add(length);
        self.partitions.iter().any(|partition| partition.lun == lun && start < partition.blocks.end && partition.blocks.start < end)
    }
}

/// The little-endian number at this offset.
fn field<T: FromBytes>(bytes: &[u8], offset: usize) -> Option<T> {
    T::read_from_prefix(bytes.get(offset..)?).ok().map(|(value, _)| value)
}

/// The byte ranges of the partitions. `None` if there is no GPT with this sector size.
fn gpt_ranges(start: &[u8], sector_bytes: usize) -> Option<Vec<Range<u64>>> {
    let header = start.get(sector_bytes..).filter(|header| header.starts_with(GPT_MAGIC))?;
    let entries_at = usize::try_from(field::<u64>(header, 72)?).ok()?.checked_mul(sector_bytes)?;
    let count = field::<u32>(header, 80)? as usize;
    let entry_bytes = (field::<u32>(header, 84)? as usize).max(GPT_MIN_ENTRY_BYTES);
    let offset = |sector: u64| sector.saturating_mul(sector_bytes as u64);
    let range = |entry: &[u8]| {
        let is_used = field::<u128>(entry, 0)? != 0;
        let first_sector = field::<u64>(entry, 32)?;
        let last_sector = field::<u64>(entry, 40)?;
        is_used.then(|| offset(first_sector)..offset(last_sector.saturating_add(1)))
    };
    Some(start.get(entries_at..)?.chunks_exact(entry_bytes).take(count).filter_map(range).collect())
}

/// The byte ranges of the primary partitions. An extended partition includes its logical ones.
fn mbr_ranges(start: &[u8], sector_bytes: u64) -> Vec<Range<u64>> {
    if field(start, MBR_TABLE.end) != Some(MBR_SIGNATURE) {
        return Vec::new();
    }
    let range = |entry: &[u8; MBR_ENTRY_BYTES]| {
        // The boot sector of a file system has the same signature, but code in place of the table.
        let is_used = matches!(entry[0], 0 | 0x80) && !matches!(entry[4], 0 | MBR_TYPE_PROTECTIVE);
        let first_sector = u64::from(field::<u32>(entry, 8)?);
        let sectors = u64::from(field::<u32>(entry, 12)?);
        is_used.then(|| first_sector * sector_bytes..(first_sector + sectors) * sector_bytes)
    };
    start[MBR_TABLE].as_chunks().0.iter().filter_map(range).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use luna_format::geometry;

    #[test]
    fn tables_give_the_ranges_of_their_partitions() {
        for sector in GPT_SECTOR_SIZES {
            let mut start = vec![0; 1 << 15];
            let mut put = |at: usize, bytes: &[u8]| start[at..at + bytes.len()].copy_from_slice(bytes);
            put(sector, GPT_MAGIC);
            put(sector + 72, &[2]);
            put(sector + 80, &u32::MAX.to_le_bytes());
            put(2 * sector + 128, &[1]);
            put(2 * sector + 128 + 32, &[100]);
            put(2 * sector + 128 + 40, &[199]);
            let ranges = gpt_ranges(&start, sector).unwrap();
            assert_eq!((ranges.len(), &ranges[0]), (1, &(100 * sector as u64..200 * sector as u64)));
            start[sector + 72..sector + 80].fill(0xff);
            assert_eq!(gpt_ranges(&start, sector), None);
        }
        let mut start = vec![0; 512];
        start[446..462].copy_from_slice(&[0x80, 0, 0, 0, 0x83, 0, 0, 0, 8, 0, 0, 0, 16, 0, 0, 0]);
        assert!(mbr_ranges(&start, 512).is_empty());
        start[510..].copy_from_slice(&MBR_SIGNATURE);
        assert_eq!(mbr_ranges(&start, 512).pop(), Some(4096..12288));
    }

    #[test]
    fn a_partition_covers_only_the_blocks_on_its_lun() {
        let sb = geometry::plan(2 << 30, 2).unwrap();
        let luns = [([1; 16], 1 << 18, "a".to_owned()), ([2; 16], 1 << 18, "b".to_owned())];
        let map = Map::of_luns(&sb, &luns, true).unwrap();
        let part = |block| map.part(block, 1).unwrap();
        let inside = (sb.ag_start..).step_by(256).find(|block| part(*block).entry.first.lun == 1).unwrap();
        let address = part(inside).address(part(inside).entry.first);
        let found = ForeignPartitions { map: Some(map.clone()), partitions: vec![Partition { lun: 1, blocks: address..address + 1 }] };
        assert!(found.overlap(inside, 1) && found.overlap(inside - 10, 11));
        assert!(!found.overlap(inside - 10, 10) && !found.overlap(inside + 1, 1000) && !found.overlap(address, 1));
    }
}
