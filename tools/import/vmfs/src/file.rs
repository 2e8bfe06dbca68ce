//! The descriptor of a file or a directory: a lock, the attributes, and the first addresses.

use crate::error::Result;
use crate::layout::Sizes;
use crate::record::{Lun, MIB, Record};
use crate::volume::Volume;

const LOCK_TYPE: u64 = 0x10c0_0001;
/// "fdmd"
const SIGNATURE: u64 = 0x6664_6d64;
const MAX_FILE_BYTES: u64 = 64 << 40;

/// The type of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A directory.
    Directory,
    /// A regular file.
    Regular,
    /// A raw device mapping (RDM), whose data is on another LUN.
    Mapping,
    /// A symbolic link or a system file.
    Other,
}

impl Kind {
    pub(crate) fn of(number: u64) -> Self {
        match number {
            2 => Self::Directory,
            3 => Self::Regular,
            6 => Self::Mapping,
            _ => Self::Other,
        }
    }
}

/// The lock that ESXi hosts keep in a descriptor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lock {
    /// A host has the file open, or had it open when it failed. Its newest blocks may be known only to the journal.
    pub is_held: bool,
    /// Increases when hosts acquire and release the lock.
    pub version: u64,
}

/// Identifies a file. No other file of the datastore has ever had the same pair of values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileId {
    /// The address of the file descriptor.
    pub address: u64,
    /// Distinguishes the files that have used this descriptor.
    pub generation: u64,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BlockCounts {
    pub(crate) allocated: u64,
    /// The allocated blocks that have never been written.
    pub(crate) unwritten: u64,
}

/// A file as it was at the moment when its descriptor was read.
#[derive(Clone, Debug)]
pub struct File {
    /// The file's type.
    pub kind: Kind,
    /// The file's size.
    pub bytes: u64,
    /// The file's identity.
    pub id: FileId,
    /// The modification time, in seconds since the Unix epoch.
    pub modified: u64,
    /// The on-disk lock, which shows whether an ESXi host has the file open.
    pub lock: Lock,
    pub(crate) block_bytes: u64,
    /// The levels of pointer blocks between the descriptor and the data blocks, or `None` if the data is inline.
    pub(crate) levels: Option<u32>,
    /// The block counts that the descriptor records.
    pub(crate) counts: BlockCounts,
    pub(crate) record: Record,
}

impl File {
    /// Reads the descriptor that has this `address`, at the offset `at` of the volume.
    pub(crate) fn read(volume: &Volume<'_, impl Lun>, sizes: &Sizes, address: u64, at: u64) -> Result<Self> {
        let record = volume.read("file descriptor", at, sizes.descriptor)?;
        let base = sizes.unit;
        record.require("the lock type", (0, 4), LOCK_TYPE)?;
        record.require("its own offset", (4, 8), at)?;
        record.require("its own address", (base, 4), address)?;
        if sizes.version == 6 {
            record.require("the signature", (base + 0x64, 4), SIGNATURE)?;
        }
        let kind = Kind::of(record.known("the type", (base + 0xc, 4), |kind| (2..=6).contains(&kind))?);
        let count = |low: usize, high: usize| record.number(base + low, 4) | record.number(base + high, 4) << 32;
        if count(0x4c, 0x58) != 0 {
            return Err(record.unknown("the number of blocks that it shares with other files", count(0x4c, 0x58)));
        }
        let (levels, block_bytes) = match (kind, record.number(base + 0x44, 4)) {
            (Kind::Mapping, _) | (_, 0x10d1) => (None, 0),
            (_, 1) => (Some(0), MIB),
            (_, 2) => (Some(0), sizes.sub_block),
            (_, 3 | 5) => (Some(1), MIB),
            (_, 0x10d0) => (Some(2), MIB),
            (_, other) => return Err(record.unknown("the address type", other)),
        };
        if levels.is_some() {
            record.require("the block size", (base + 0x1c, 8), block_bytes)?;
        }
        Ok(Self {
            kind,
            bytes: record.known("the length", (base + 0x14, 8), |bytes| bytes <= MAX_FILE_BYTES)?,
            id: FileId { address, generation: record.number(base + 4, 4) },
            modified: record.number(base + 0x2c, 4),
            lock: Lock { is_held: record.number(0x24, 4) != 0, version: record.number(0x1c, 8) },
            block_bytes,
            levels,
            counts: BlockCounts { allocated: record.number(base + 0x24, 8), unwritten: count(0x48, 0x54) },
            record,
        })
    }
}
