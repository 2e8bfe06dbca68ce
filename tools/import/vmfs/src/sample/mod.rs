//! Builds sparse in-memory datastores for tests. They contain only what a reader needs, and lack the allocation bitmaps, hash tables and
//! journal that ESXi would require.
//!
//! | file | purpose |
//! |---|---|
//! | `image` | an in-memory LUN, which can be saved to a file |
//! | `luns` | partition tables and volume manager headers |
//! | `system` | the file system header, the system files, and allocation |
//! | `files` | descriptors, pointer blocks and directories |
//! | `tables` | the builder's state for files and system files |
//! | `varied` | a datastore with every kind of file |
//!
//! Invariant: no constant or function is shared with the reader. Both follow the public descriptions, so each checks the other.

mod files;
mod image;
mod luns;
mod system;
mod tables;
mod varied;

pub use files::Block;
pub use image::Image;

use crate::Location;
use std::collections::BTreeMap;

const MIB: u64 = 1 << 20;
/// Types of addresses of items.
const SUB_BLOCK: u64 = 2;
const POINTERS: u64 = 3;
const DESCRIPTOR: u64 = 4;
const SECOND_POINTERS: u64 = 5;
/// Stale data on the LUN, which no file contains.
pub const OLD_DATA: &[u8; 16] = b"old data here.. ";

/// How a LUN is partitioned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Partitions {
    /// The LUN is the partition.
    Bare,
    /// At sector 2048, behind a partition of another type.
    Gpt,
    /// At sector 63.
    Mbr,
}

/// The form of a datastore.
#[derive(Clone, Debug)]
pub struct Plan {
    /// 5 or 6.
    pub version: u8,
    /// The label, from which the UUIDs are derived.
    pub label: String,
    /// The partitioning of every LUN.
    pub partitions: Partitions,
    /// In the order of the volume: the LUN, and the size in units of 256 MiB. The system files take 512 MiB.
    pub extents: Vec<(usize, u64)>,
    /// Fragments files, so that at most two blocks are contiguous.
    pub is_scattered: bool,
}

impl Plan {
    /// 4 GiB on one LUN with a GPT.
    pub fn new(version: u8, label: &str) -> Self {
        Self { version, label: label.into(), partitions: Partitions::Gpt, extents: vec![(0, 16)], is_scattered: false }
    }

    /// The `n`th UUID of this datastore.
    fn uuid(&self, n: u8) -> Vec<u8> {
        let hash = self.label.bytes().fold(0x6113_001e_u32, |hash, byte| hash.wrapping_mul(31) ^ u32::from(byte));
        [&hash.to_le_bytes()[..], &[n, self.version, 0xaf, 0x95, 0x30, 0xd8, 0, 0x0c, 0x29, 1, 2, 3]].concat()
    }
}

/// A datastore that is being written. Paths have no slash at their start. A wrong call panics.
#[derive(Clone, Debug)]
pub struct Sample {
    /// Its LUNs.
    pub luns: Vec<Image>,
    /// Where each structure of the metadata is, and its length. The names are like `extents 0`, `descriptor web/web.vmx`.
    pub structures: BTreeMap<String, (Location, usize)>,
    /// The MiB of the volume from which files get their blocks. It may be raised.
    pub next_block: u64,
    plan: Plan,
    /// The volume offset and the location of each extent.
    extents: Vec<(u64, Location)>,
    /// Large blocks are taken from the end of the volume.
    last_large: u64,
    tables: BTreeMap<u64, tables::Table>,
    files: BTreeMap<String, tables::Node>,
}

impl Sample {
    /// An empty datastore.
    pub fn new(plan: Plan) -> Self {
        let last_large = plan.extents.iter().map(|(_, units)| units).sum::<u64>() / 2;
        let structures = BTreeMap::new();
        let tables = BTreeMap::new();
        let files = BTreeMap::new();
        let mut me = Self { luns: Vec::new(), structures, next_block: 0, plan, extents: Vec::new(), last_large, tables, files };
        me.write_luns();
        me.write_system();
        me
    }

    /// Its name below /vmfs/volumes.
    pub fn uuid(&self) -> String {
        let id = self.plan.uuid(0);
        let hex = |order: &[usize]| order.iter().map(|n| format!("{:02x}", id[*n])).collect::<String>();
        [hex(&[3, 2, 1, 0]), hex(&[7, 6, 5, 4]), hex(&[9, 8]), hex(&[10, 11, 12, 13, 14, 15])].join("-")
    }

    /// A field of one of the [`Self::structures`].
    pub fn get(&self, structure: &str, offset: u64, width: usize) -> u64 {
        let (location, _) = self.structures[structure];
        let mut bytes = [0; 8];
        self.luns[location.lun].read(&mut bytes[..width], location.at + offset);
        u64::from_le_bytes(bytes)
    }

    /// Sets a field of one of the [`Self::structures`].
    pub fn set(&mut self, structure: &str, offset: u64, width: usize, value: u64) {
        let (location, _) = self.structures[structure];
        self.luns[location.lun].write(location.at + offset, &value.to_le_bytes()[..width]);
    }

    fn by_version<T>(&self, five: T, six: T) -> T {
        if self.plan.version == 5 { five } else { six }
    }

    /// Maps a volume offset to a LUN.
    fn location(&self, at: u64) -> Location {
        let (start, location) = self.extents[self.extents.partition_point(|(start, _)| *start <= at) - 1];
        Location { at: location.at + at - start, ..location }
    }

    /// Writes inside one MiB of the volume.
    fn write(&mut self, at: u64, bytes: &[u8]) {
        let location = self.location(at);
        self.luns[location.lun].write(location.at, bytes);
    }

    fn write_structure(&mut self, name: String, location: Location, bytes: &[u8]) {
        self.luns[location.lun].write(location.at, bytes);
        self.structures.insert(name, (location, bytes.len()));
    }
}

/// `len` bytes with these numbers in them: offset, width, value.
fn fields(len: usize, numbers: &[(usize, usize, u64)]) -> Vec<u8> {
    let mut bytes = vec![0; len];
    numbers.iter().for_each(|(at, width, value)| put_at(&mut bytes, *at, &value.to_le_bytes()[..*width]));
    bytes
}

fn put_at(bytes: &mut [u8], at: usize, part: &[u8]) {
    bytes[at..at + part.len()].copy_from_slice(part);
}
