//! The file system header, and the sizes that differ between VMFS 5 and 6.

use crate::error::Result;
use crate::record::{Lun, MIB, Record, SECTOR};
use crate::volume::Volume;

const MAGIC: u64 = 0x2fab_f15e;
/// The VMFS 5 flag for clusters of more than 16 sub-blocks, whose addresses use two more bits.
const DENSE: u64 = 4;

/// The sizes of one version, in bytes.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Sizes {
    /// 5 or 6.
    pub(crate) version: u8,
    /// The metadata alignment. A descriptor's lock takes the first unit, and its fields start in the second.
    pub(crate) unit: usize,
    pub(crate) descriptor: usize,
    /// The offsets of inline data and of the block addresses in a descriptor.
    pub(crate) inline: usize,
    pub(crate) addresses: usize,
    /// The size of one address.
    pub(crate) width: usize,
    pub(crate) pointer_block: u64,
    pub(crate) sub_block: u64,
    /// The area for the header and the hosts' heartbeats. The descriptor table starts after it.
    pub(crate) reserved: u64,
}

const VMFS5: Sizes = Sizes {
    version: 5,
    unit: 512,
    descriptor: 2048,
    inline: 1024,
    addresses: 1024,
    width: 4,
    pointer_block: 4096,
    sub_block: 8192,
    reserved: 4 * MIB,
};
const VMFS6: Sizes = Sizes {
    version: 6,
    unit: 4096,
    descriptor: 8192,
    inline: 0x1200,
    addresses: 0x1600,
    width: 8,
    pointer_block: 65536,
    sub_block: 65536,
    reserved: 7 * MIB,
};

/// The parsed file system header.
#[derive(Debug)]
pub(crate) struct Layout {
    pub(crate) sizes: &'static Sizes,
    pub(crate) label: String,
    pub(crate) uuid: String,
    pub(crate) has_dense_sub_blocks: bool,
    /// The offset of the root directory's descriptor. Those of the system files follow it.
    pub(crate) first_descriptor: u64,
    /// The address and offset of the descriptor of the second pointer block file.
    pub(crate) more_pointers: (u64, u64),
}

impl Layout {
    pub(crate) fn read(volume: &Volume<'_, impl Lun>) -> Result<Self> {
        let head = volume.read("file system header", 2 * MIB, 512)?;
        head.require("the magic number", (0, 4), MAGIC)?;
        let sizes = if head.known("the version", (4, 4), |major| matches!(major, 14 | 24))? == 24 { &VMFS6 } else { &VMFS5 };
        head.require("the sector size", (0x9d, 4), SECTOR)?;
        // A datastore that was upgraded from VMFS 3 has other sizes.
        head.require("the block size", (0xa1, 8), MIB)?;
        head.require("the sub-block size", (0xd9, 4), sizes.sub_block)?;
        if head.bytes[0xb1..0xc1] != volume.id[..16] {
            return Err(head.unknown("the UUID of its volume, which must match the LUN,", head.number(0xb1, 8)));
        }
        if sizes.version == 6 {
            check_vmfs6(&head)?;
        }
        let first_descriptor = sizes.reserved + head.number(0xd1, 4) + head.number(0xd5, 4) * 2 * sizes.unit as u64;
        let label = head.text(0x1d, 128);
        let uuid = head.uuid(9);
        let has_dense_sub_blocks = head.number(0x19, 4) & DENSE != 0;
        Ok(Self { sizes, label, uuid, has_dense_sub_blocks, first_descriptor, more_pointers: (head.number(0xe9, 4), head.number(0xe1, 8)) })
    }
}

fn check_vmfs6(head: &Record) -> Result<()> {
    head.known("the minor version", (8, 1), |minor| matches!(minor, 81 | 82))?;
    head.require("the metadata alignment", (0x134, 4), 4096)?;
    head.require("the large block shift", (0x138, 2), 9)?;
    head.require("the unit of space that was never written", (0x144, 4), MIB)
}
