//! Tells whether another program has erased or claimed the start of a volume's LUN.
//!
//! Such a volume can still be found through its other superblock copies. But the administrator may have given the LUN up on purpose, so
//! nothing may take it back unasked.

use crate::probe::{self, GPT, HEAD_BYTES, LVM, MBR};
use luna_format::{BLOCK_BYTES, BLOCK_U64, mbr, superblock};
use luna_lun::{Disk, Durability, LunError, bad_blocks};

const GPT_MAGIC: &[u8] = b"EFI PART";
const SECTOR_SIZES: [usize; 2] = [512, 4096];
/// Length of the usual GPT partition array: 128 entries of 128 bytes.
const GPT_ENTRIES_BYTES: usize = 128 * 128;
/// The location of the volume group's description in the header of LVM's first metadata area. It is zero until the PV joins a group.
const LVM_GROUP_LOCATION: std::ops::Range<usize> = 4096 + 40..4096 + 64;
/// The magic of that header. A PV can also belong to a group without having a metadata area.
const LVM_AREA_MAGIC: &[u8] = b" LVM2 x[5A%r0N*>";
const LVM_AREA_MAGIC_AT: usize = 4096 + 4;

/// What the start of a LUN holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Head {
    /// A valid superblock.
    Superblock {
        /// Whether it has the protective MBR.
        has_mbr: bool,
    },
    /// A superblock from which `wipefs` has erased the signature.
    Wiped,
    /// The signature of another format.
    Claimed {
        /// The name of the format, with an article.
        what: &'static str,
        /// False for a partition table without partitions, and for a physical volume that is in no volume group.
        may_hold_data: bool,
    },
    /// Anything else.
    Damaged,
}

impl Head {
    /// Reads the start of the LUN.
    pub fn read(lun: &dyn Disk) -> Result<Self, LunError> {
        let first = bad_blocks::read_block(lun, 0)?;
        if first.is_unreadable() {
            return Ok(Self::Damaged);
        }
        if let Ok((_, _, sb)) = superblock::read(&first, 0) {
            return Ok(Self::Superblock { has_mbr: mbr::is_in(&sb) });
        }
        let bytes = read_start(lun)?;
        Ok(match probe::probe(&bytes) {
            Some(MBR) if mbr::has_protective_table(&first) => Self::Damaged,
            Some(what) => Self::Claimed { what, may_hold_data: may_hold_data(what, &bytes) },
            None if mbr::before_wipefs(&first).is_some_and(|block| superblock::read(&block, 0).is_ok()) => Self::Wiped,
            None => Self::Damaged,
        })
    }

    /// Whether the LUN looks as if the administrator had given up its volume.
    pub fn is_given_up(self) -> bool {
        matches!(self, Self::Wiped | Self::Claimed { .. })
    }

    /// Whether another program may have stored data on the LUN.
    pub fn may_hold_foreign_data(self) -> bool {
        matches!(self, Self::Claimed { may_hold_data: true, .. })
    }

    /// What another program has done, as a sentence about the LUN. `None` if there is no sign of one.
    pub fn change(self) -> Option<String> {
        match self {
            Self::Wiped => Some("its signature was erased with wipefs".into()),
            Self::Claimed { what, .. } => Some(format!("it was overwritten with {what}")),
            Self::Superblock { .. } | Self::Damaged => None,
        }
    }
}

/// The bytes that [`probe::probe`] needs, or fewer on a small LUN.
pub fn read_start(lun: &dyn Disk) -> Result<Vec<u8>, LunError> {
    const READ_BYTES: usize = 64 << 10;
    let length = lun.geometry().size_bytes.min(HEAD_BYTES as u64) as usize / BLOCK_BYTES * BLOCK_BYTES;
    let mut bytes = vec![0; length];
    for (index, chunk) in bytes.chunks_mut(READ_BYTES).enumerate() {
        lun.read_at(chunk, (index * READ_BYTES) as u64)?;
    }
    Ok(bytes)
}

fn may_hold_data(what: &str, start: &[u8]) -> bool {
    let is_zero = |range: std::ops::Range<usize>| start.get(range).is_some_and(|bytes| bytes.iter().all(|byte| *byte == 0));
    let is_empty_gpt = |sector: usize| {
        start.get(sector..).is_some_and(|header| header.starts_with(GPT_MAGIC)) && is_zero(2 * sector..2 * sector + GPT_ENTRIES_BYTES)
    };
    match what {
        GPT => !SECTOR_SIZES.into_iter().any(is_empty_gpt),
        LVM => !(start.get(LVM_AREA_MAGIC_AT..).is_some_and(|area| area.starts_with(LVM_AREA_MAGIC)) && is_zero(LVM_GROUP_LOCATION)),
        _ => true,
    }
}

/// Erases the backup header of a GPT from the last sector, where no volume keeps data. Behind a protective MBR, partx and parted would
/// take it for a valid table and create its partitions. Does not flush.
pub fn erase_backup_gpt(lun: &dyn Disk) -> Result<(), LunError> {
    let geometry = lun.geometry();
    let partial_bytes = geometry.size_bytes % BLOCK_U64;
    let is_addressable = partial_bytes.is_multiple_of(u64::from(geometry.block_bytes).max(512));
    let length = if partial_bytes > 0 && is_addressable { partial_bytes } else { BLOCK_U64 };
    let end = if is_addressable { geometry.size_bytes } else { geometry.size_bytes - partial_bytes };
    let Some(offset) = end.checked_sub(length) else { return Ok(()) };
    let mut tail = vec![0; length as usize];
    lun.read_at(&mut tail, offset)?;
    let has_header = |sector: usize| tail.len().checked_sub(sector).is_some_and(|at| tail[at..].starts_with(GPT_MAGIC));
    if SECTOR_SIZES.into_iter().any(has_header) {
        tail.fill(0);
        lun.write_at(&tail, offset, Durability::Plain)?;
    }
    Ok(())
}
