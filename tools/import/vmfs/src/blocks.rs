//! Maps a file to its blocks. Pointer blocks, sub-blocks and descriptors are stored in system files, which have block maps of their own.
//!
//! An address of 0 is a hole at every level, never the end of the file.
//!
//! Invariant: a walk reads no pointer block twice, so it takes no longer than reading the system files once.

use crate::address::{self, Address, LARGE_BLOCK_BYTES, Table};
use crate::error::{Error, Result};
use crate::file::{BlockCounts, File};
use crate::layout::Layout;
use crate::record::{Lun, Record};
use crate::volume::Volume;
use std::{collections::BTreeSet, ops::Range};

/// "rfmd"
const SIGNATURE: u64 = 0x7266_6d64;
/// The flag of a table whose clusters are nested inside those of another table.
const NESTED: u64 = 2;
/// The tables and the numbers of their file descriptors. Mapping one table can require the others.
const TABLES: [(Table, u64); 4] = [(Table::MorePointers, 6), (Table::Pointers, 3), (Table::SubBlocks, 4), (Table::Descriptors, 2)];

/// Blocks that are contiguous both in the file and in the volume.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Run {
    /// The offset in the file.
    pub(crate) start: u64,
    pub(crate) bytes: u64,
    /// The offset in the volume.
    pub(crate) at: u64,
    pub(crate) is_unwritten: bool,
}

impl Run {
    pub(crate) fn volume_range(&self) -> Range<u64> {
        self.at..self.at + self.bytes
    }
}

/// The allocated blocks of a file, in order. The last one may extend past the end of the file.
#[derive(Debug, Default)]
pub(crate) struct Map {
    pub(crate) runs: Vec<Run>,
    /// The counts found by the walk, for comparison with [`File::counts`].
    pub(crate) counts: BlockCounts,
    pointer_blocks: BTreeSet<u64>,
    /// The last large block's index in the file and its offset in the volume.
    large: Option<(u64, u64)>,
}

impl Map {
    /// The volume offset of this range of the file, if the range is written and contiguous.
    pub(crate) fn locate(&self, start: u64, bytes: u64) -> Option<u64> {
        let run = self.runs.get(self.runs.partition_point(|run| run.start + run.bytes <= start))?;
        (run.start <= start && start + bytes <= run.start + run.bytes && !run.is_unwritten).then(|| run.at + (start - run.start))
    }

    fn push(&mut self, run: Run) {
        self.counts.allocated += 1;
        self.counts.unwritten += u64::from(run.is_unwritten);
        match self.runs.last_mut() {
            Some(last) if (last.start + last.bytes, last.at + last.bytes, last.is_unwritten) == (run.start, run.at, run.is_unwritten) => {
                last.bytes += run.bytes;
            }
            _ => self.runs.push(run),
        }
    }
}

/// An open table: groups of clusters of items. A group begins with two units of metadata for each of its clusters.
#[derive(Debug)]
struct Items {
    map: Map,
    head: Record,
}

/// The volume and its system files.
#[derive(Debug)]
pub(crate) struct Blocks<'a, L> {
    pub(crate) volume: Volume<'a, L>,
    pub(crate) layout: Layout,
    /// Indexed by [`Table`]. An error is reported only when an address refers to that table.
    tables: [Result<Items>; 4],
}

impl<'a, L: Lun> Blocks<'a, L> {
    pub(crate) fn open(volume: Volume<'a, L>) -> Result<Self> {
        let layout = Layout::read(&volume)?;
        let cycle =
            Error::Unknown { structure: "system file", at: layout.first_descriptor, what: "a file that depends on itself", found: 0 };
        let mut me = Self { volume, layout, tables: TABLES.map(|_| Err(cycle.clone())) };
        for _ in TABLES {
            for (table, number) in TABLES {
                if me.tables[table as usize].is_err() {
                    me.tables[table as usize] = me.open_table(table, number);
                }
            }
        }
        Ok(me)
    }

    fn open_table(&self, table: Table, number: u64) -> Result<Items> {
        let layout = &self.layout;
        let sizes = self.layout.sizes;
        let fixed = (number << 22 | 4, layout.first_descriptor + number * sizes.descriptor as u64);
        let (address, at) = if table == Table::MorePointers { layout.more_pointers } else { fixed };
        let file = File::read(&self.volume, sizes, address, at)?;
        let map = self.map(&file)?;
        let at = map.locate(0, 512).ok_or_else(|| file.record.unknown("the first address of a system file", 0))?;
        let head = self.volume.read("system file header", at, 512)?;
        head.require("the item size", (0xc, 4), self.item_bytes(table))?;
        if sizes.version == 6 {
            head.require("the signature", (0x20, 4), SIGNATURE)?;
            head.known("the flags", (0x28, 4), |flags| flags & NESTED == 0)?;
        }
        let items = head.known("the number of items in a cluster", (0, 4), |items| items <= 1024)?;
        let clusters = head.known("the number of clusters in a group", (4, 4), |clusters| (1..=1024).contains(&clusters))?;
        head.require("the group size", (0x10, 4), clusters * (2 * sizes.unit as u64 + items * self.item_bytes(table)))?;
        head.require("the start of the first group", (8, 4), 0x10000)?;
        Ok(Items { map, head })
    }

    fn item_bytes(&self, table: Table) -> u64 {
        match table {
            Table::MorePointers | Table::Pointers => self.layout.sizes.pointer_block,
            Table::SubBlocks => self.layout.sizes.sub_block,
            Table::Descriptors => self.layout.sizes.descriptor as u64,
        }
    }

    /// The volume offset of the item at `address`, which must be in one of `tables`. `from` is the record that contains the address.
    pub(crate) fn item(&self, from: &Record, address: u64, tables: &[Table]) -> Result<u64> {
        let unknown = || from.unknown("an address", address);
        let Some(Address::Item { table, cluster, index }) = address::decode(&self.layout, address) else { return Err(unknown()) };
        if !tables.contains(&table) {
            return Err(unknown());
        }
        let Items { map, head } = self.tables[table as usize].as_ref().map_err(Error::clone)?;
        let bytes = self.item_bytes(table);
        let [items, clusters, first, group] = [0, 4, 8, 0x10].map(|at| head.number(at, 4));
        let in_group = clusters * 2 * self.layout.sizes.unit as u64 + (cluster % clusters * items + index) * bytes;
        map.locate(first + cluster / clusters * group + in_group, bytes).filter(|_| index < items).ok_or_else(unknown)
    }

    /// The ranges of the volume that hold the file system's own metadata.
    pub(crate) fn reserved(&self) -> impl Iterator<Item = Range<u64>> {
        let runs = self.tables.iter().flatten().flat_map(|items| &items.map.runs);
        runs.map(Run::volume_range).chain(std::iter::once(0..self.layout.sizes.reserved))
    }

    pub(crate) fn map(&self, file: &File) -> Result<Map> {
        let sizes = self.layout.sizes;
        let mut map = Map::default();
        let levels = file.levels.ok_or_else(|| file.record.unknown("the length of a file without blocks", file.bytes))?;
        let span = file.block_bytes * (sizes.pointer_block / sizes.width as u64).pow(levels);
        if file.bytes.div_ceil(span) > ((sizes.descriptor - sizes.addresses) / sizes.width) as u64 {
            return Err(file.record.unknown("the length, for which it has too few addresses,", file.bytes));
        }
        self.walk(file, (&file.record, sizes.addresses), (0, span), &mut map)?;
        Ok(map)
    }

    /// Follows the addresses in `record` from the offset `first` on. Each covers `span` bytes of the file, beginning at `start`.
    fn walk(&self, file: &File, (record, first): (&Record, usize), (start, span): (u64, u64), map: &mut Map) -> Result<()> {
        let sizes = self.layout.sizes;
        let starts = (0..).map(|n| start + n * span).take_while(|start| *start < file.bytes);
        for (start, offset) in starts.zip((first..record.bytes.len()).step_by(sizes.width)) {
            let address = record.number(offset, sizes.width);
            if address == 0 {
                continue;
            }
            if span == file.block_bytes {
                let run = self.block(record, address, (start, span), &mut map.large)?;
                map.push(run);
                continue;
            }
            let tables = if sizes.version == 6 { [Table::SubBlocks, Table::MorePointers] } else { [Table::Pointers, Table::MorePointers] };
            let at = self.item(record, address, &tables)?;
            if !map.pointer_blocks.insert(at) {
                return Err(record.unknown("the address of a pointer block that it has twice", address));
            }
            let below = self.volume.read("pointer block", at, sizes.pointer_block as usize)?;
            self.walk(file, (&below, 0), (start, span / (sizes.pointer_block / sizes.width as u64)), map)?;
        }
        Ok(())
    }

    /// Resolves the block that holds `bytes` of a file at `start`. Every MiB of a large block repeats the address of the whole block.
    fn block(&self, from: &Record, address: u64, (start, bytes): (u64, u64), large: &mut Option<(u64, u64)>) -> Result<Run> {
        if bytes == self.layout.sizes.sub_block {
            return Ok(Run { start, bytes, at: self.item(from, address, &[Table::SubBlocks])?, is_unwritten: false });
        }
        match address::decode(&self.layout, address) {
            Some(Address::Block { at, bytes: whole, is_unwritten }) if at + whole <= self.volume.bytes => {
                if whole == LARGE_BLOCK_BYTES
                    && large.replace((start / whole, at)).is_some_and(|(index, last_at)| index == start / whole && last_at != at)
                {
                    return Err(from.unknown("the address of a second large block for the same part of the file", address));
                }
                Ok(Run { start, bytes, at: at + start % whole, is_unwritten })
            }
            _ => Err(from.unknown("an address", address)),
        }
    }
}
