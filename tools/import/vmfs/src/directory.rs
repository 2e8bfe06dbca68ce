//! Directory entries.
//!
//! In VMFS 5, a directory is an array of entries. In VMFS 6, it has a header with a hash table, followed by blocks. Some blocks hold
//! entries, and type map blocks record which ones do.

use crate::blocks::{Blocks, Map};
use crate::error::Result;
use crate::file::{File, Kind};
use crate::record::{Lun, Record};

/// A directory with more entries is considered damaged.
pub const MAX_DIRECTORY_ENTRIES: usize = 100_000;
const VMFS5_ENTRY_BYTES: usize = 140;
const VERSION: u64 = 0x00f5_0001;
const HEADER_BYTES: u64 = 0x10000;
const BLOCK_BYTES: usize = 4096;
const BLOCK_HEADER_BYTES: usize = 64;
const VMFS6_ENTRY_BYTES: usize = 288;
/// The block types in a VMFS 6 directory.
const ENTRY_BLOCK: u8 = 1;
const TYPE_MAP_BLOCK: u8 = 3;

/// A directory entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// Never empty, `.` or `..`, and without `/`.
    pub name: String,
    /// The file type that the entry records.
    pub kind: Kind,
    pub(crate) address: u64,
    pub(crate) generation: u64,
    /// The offset of the structure that contains the entry.
    pub(crate) at: u64,
}

/// Adds the entry at `at`, whose name is in the field `(offset, width)` of it.
fn add(all: &mut Vec<Entry>, record: &Record, at: usize, (offset, width): (usize, usize)) -> Result<()> {
    let name = record.text(at + offset, width);
    if name.is_empty() || name.contains('/') || all.len() >= MAX_DIRECTORY_ENTRIES {
        return Err(record.unknown("the offset of an entry without a valid name, or of one too many,", at as u64));
    }
    if name != "." && name != ".." {
        let [kind, address, generation] = [0, 4, 8].map(|offset| record.number(at + offset, 4));
        all.push(Entry { name, kind: Kind::of(kind), address, generation, at: record.at });
    }
    Ok(())
}

/// Parses the content of a VMFS 5 directory.
pub(crate) fn read_vmfs5(list: &Record) -> Result<Vec<Entry>> {
    let mut all = Vec::new();
    let used = (0..list.bytes.len() / VMFS5_ENTRY_BYTES).map(|n| n * VMFS5_ENTRY_BYTES).filter(|at| list.number(at + 4, 4) != 0);
    used.into_iter().try_for_each(|at| add(&mut all, list, at, (12, 128)))?;
    Ok(all)
}

/// The size of a VMFS 5 directory with the maximum number of entries.
pub(crate) const MAX_VMFS5_DIRECTORY_BYTES: u64 = (MAX_DIRECTORY_ENTRIES * VMFS5_ENTRY_BYTES) as u64;

/// Reads a VMFS 6 directory.
pub(crate) fn read_vmfs6(blocks: &Blocks<'_, impl Lun>, dir: &File, map: &Map) -> Result<Vec<Entry>> {
    let read = |structure, start: u64| {
        let at = map.locate(start, BLOCK_BYTES as u64).filter(|_| start < dir.bytes);
        blocks.volume.read(
            structure,
            at.ok_or_else(|| dir.record.unknown("the offset of a missing part of a directory", start))?,
            BLOCK_BYTES,
        )
    };
    let block = |number: u64, kind: u8| {
        let record = read("directory block", HEADER_BYTES + number * BLOCK_BYTES as u64)?;
        record.require("the type", (2, 2), u64::from(kind)).map(|()| record)
    };
    let head = read("directory header", 0)?;
    let mut all = Vec::new();
    head.require("the version", (0, 4), VERSION)?;
    for n in 0..head.known("the number of type map blocks", (0xc, 4), |count| count <= 2)? as usize {
        let types = block(head.number(0x10 + 4 * n, 4), TYPE_MAP_BLOCK)?;
        // The type map has one nibble per block, with the high nibble first.
        let types = types.bytes[BLOCK_HEADER_BYTES..].iter().flat_map(|byte| [byte >> 4 & 3, byte & 3]);
        for (number, _) in (n * 2 * (BLOCK_BYTES - BLOCK_HEADER_BYTES)..).zip(types).filter(|(_, kind)| *kind == ENTRY_BLOCK) {
            let record = block(number as u64, ENTRY_BLOCK)?;
            let slots = record
                .known("the number of slots", (4, 2), |slots| slots as usize <= (BLOCK_BYTES - BLOCK_HEADER_BYTES) / VMFS6_ENTRY_BYTES)?
                as usize;
            for slot in (0..slots).filter(|slot| record.bytes[8 + slot / 8] >> (slot % 8) & 1 == 0) {
                add(&mut all, &record, BLOCK_HEADER_BYTES + slot * VMFS6_ENTRY_BYTES, (0x18, 256))?;
            }
        }
    }
    // "." and ".." are in the header
    head.require("the number of entries, which must match its blocks,", (4, 4), all.len() as u64 + 2)?;
    Ok(all)
}
