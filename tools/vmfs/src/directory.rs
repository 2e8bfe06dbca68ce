//! The names in a directory.
//!
//! In VMFS 5, a directory is a list of entries. In VMFS 6 it has a header with a hash table, and then blocks: some have entries, and others say
//! which ones these are.

use crate::blocks::{Blocks, Map};
use crate::error::Result;
use crate::file::{File, Kind};
use crate::record::{Lun, Record};

/// A directory with more names is taken for damaged.
pub const MOST_NAMES: usize = 100_000;
const OLD_ENTRY: usize = 140;
const VERSION: u64 = 0x00f5_0001;
const HEADER: u64 = 0x10000;
const BLOCK: usize = 4096;
const BLOCK_HEADER: usize = 64;
const ENTRY: usize = 288;
/// Types of blocks.
const ENTRIES: u8 = 1;
const TYPES: u8 = 3;

/// A name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// Never empty, `.` or `..`, and without `/`.
    pub name: String,
    /// What the directory says about it.
    pub kind: Kind,
    pub(crate) address: u64,
    pub(crate) generation: u64,
    /// Of the structure that has the entry.
    pub(crate) at: u64,
}

/// Adds the entry at `at`, whose name is in the field `(offset, width)` of it.
fn add(all: &mut Vec<Entry>, record: &Record, at: usize, (offset, width): (usize, usize)) -> Result<()> {
    let name = record.text(at + offset, width);
    if name.is_empty() || name.contains('/') || all.len() >= MOST_NAMES {
        return Err(record.unknown("the offset of an entry without a valid name, or of one too many,", at as u64));
    }
    if name != "." && name != ".." {
        let [kind, address, generation] = [0, 4, 8].map(|offset| record.number(at + offset, 4));
        all.push(Entry { name, kind: Kind::of(kind), address, generation, at: record.at });
    }
    Ok(())
}

/// The entries in the content of a directory of VMFS 5.
pub(crate) fn of_five(list: &Record) -> Result<Vec<Entry>> {
    let mut all = Vec::new();
    let used = (0..list.bytes.len() / OLD_ENTRY).map(|n| n * OLD_ENTRY).filter(|at| list.number(at + 4, 4) != 0);
    used.into_iter().try_for_each(|at| add(&mut all, list, at, (12, 128)))?;
    Ok(all)
}

/// The most bytes that [`of_five`] can need.
pub(crate) const LONGEST_LIST: u64 = (MOST_NAMES * OLD_ENTRY) as u64;

/// The entries of a directory of VMFS 6.
pub(crate) fn of_six(blocks: &Blocks<'_, impl Lun>, dir: &File, map: &Map) -> Result<Vec<Entry>> {
    let read = |structure, start: u64| {
        let at = map.locate(start, BLOCK as u64).filter(|_| start < dir.bytes);
        blocks.volume.read(structure, at.ok_or_else(|| dir.record.unknown("the offset of a missing part of a directory", start))?, BLOCK)
    };
    let block = |number: u64, kind: u8| {
        let record = read("block of a directory", HEADER + number * BLOCK as u64)?;
        record.require("the type", (2, 2), u64::from(kind)).map(|()| record)
    };
    let head = read("header of a directory", 0)?;
    let mut all = Vec::new();
    head.require("the version", (0, 4), VERSION)?;
    for n in 0..head.known("the number of blocks with types", (0xc, 4), |count| count <= 2)? as usize {
        let types = block(head.number(0x10 + 4 * n, 4), TYPES)?;
        // half a byte for each block, the high one first
        let types = types.bytes[BLOCK_HEADER..].iter().flat_map(|byte| [byte >> 4 & 3, byte & 3]);
        for (number, _) in (n * 2 * (BLOCK - BLOCK_HEADER)..).zip(types).filter(|(_, kind)| *kind == ENTRIES) {
            let record = block(number as u64, ENTRIES)?;
            let slots = record.known("the number of slots", (4, 2), |slots| slots as usize <= (BLOCK - BLOCK_HEADER) / ENTRY)? as usize;
            for slot in (0..slots).filter(|slot| record.bytes[8 + slot / 8] >> (slot % 8) & 1 == 0) {
                add(&mut all, &record, BLOCK_HEADER + slot * ENTRY, (0x18, 256))?;
            }
        }
    }
    // "." and ".." are in the header
    head.require("the number of entries, which must be that in its blocks,", (4, 4), all.len() as u64 + 2)?;
    Ok(all)
}
