//! What tells the original of a LUN from a copy: the identifiers of its device, and the mark of an unfinished `luna resignature`.
//!
//! Invariants: a record fits into 512 bytes, so a torn write leaves the old or the new one. It counts only on the LUN that it names, because
//! earlier releases copy its block to another LUN when they move the front.

use crate::cluster::{ATOMIC_BYTES, untext};
use crate::superblock::{INCOMPAT_RESIGNATURE, Superblock};
use crate::{Block, BlockNo, Expect, HEADER_BYTES, Kind, Stamp, VolumeId, open, seal};
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes, KnownLayout};

/// Address of the device record on each LUN.
pub const IDENTITY_BLOCK: BlockNo = 3;
/// Maximum number of identifiers in a record.
pub const MAX_IDENTIFIERS: usize = 9;
/// Maximum length of an identifier. The longest one, `uuid.` and a UUID, has 41 bytes.
pub const MAX_IDENTIFIER_BYTES: usize = 44;
/// Where the body of a superblock has the new identity of the volume during a resignature (offset 392 of the block).
const NEXT_VOLUME: std::ops::Range<usize> = 392 - HEADER_BYTES..408 - HEADER_BYTES;

/// Body of a device record, at byte 64 of its block.
#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct DeviceRecord {
    /// 64: identity of the LUN, as in the map or the superblock.
    lun_id: [u8; 16],
    /// 80: identifiers of its device as text, padded with zeroes; unused entries are zero.
    identifiers: [[u8; MAX_IDENTIFIER_BYTES]; MAX_IDENTIFIERS],
}
const _: () = assert!(HEADER_BYTES + size_of::<DeviceRecord>() <= ATOMIC_BYTES);

/// One LUN of one volume. A copy of the LUN has the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VolumeLun {
    /// Identity of the volume.
    pub volume: VolumeId,
    /// Identity of the LUN, as in the map or the superblock.
    pub lun_id: [u8; 16],
}

impl VolumeLun {
    /// Builds the device record of this LUN. Identifiers that do not fit are left out.
    pub fn seal_identifiers(&self, identifiers: &[String]) -> Block {
        let mut record = DeviceRecord { lun_id: self.lun_id, ..DeviceRecord::new_zeroed() };
        let fitting = identifiers.iter().filter(|identifier| identifier.len() <= MAX_IDENTIFIER_BYTES);
        for (field, identifier) in record.identifiers.iter_mut().zip(fitting) {
            field[..identifier.len()].copy_from_slice(identifier.as_bytes());
        }
        let mut block = Block::zeroed();
        block.0[HEADER_BYTES..][..size_of::<DeviceRecord>()].copy_from_slice(record.as_bytes());
        let stamp = Stamp { kind: Kind::Identity, volume: self.volume, block: IDENTITY_BLOCK, owner: 0, version: 1, writer: 0, epoch: 0 };
        seal(&mut block, &stamp);
        block
    }

    /// The identifiers in a device record. There are none if the block is damaged, or is not the record of this LUN.
    pub fn read_identifiers(&self, block: &Block) -> Vec<String> {
        let expected = Expect { kind: Kind::Identity, volume: self.volume, block: IDENTITY_BLOCK, owner: Some(0) };
        let record = open(block, &expected).ok().and_then(|_| block.view::<DeviceRecord>(HEADER_BYTES));
        let fields = record.filter(|record| record.lun_id == self.lun_id).into_iter().flat_map(|record| &record.identifiers);
        fields.map(|field| untext(field)).filter(|identifier| !identifier.is_empty()).collect()
    }
}

impl Superblock {
    /// The identity that the volume is getting, if a resignature is running or was interrupted.
    pub fn next_volume(&self) -> Option<VolumeId> {
        self.as_bytes()[NEXT_VOLUME].try_into().ok().filter(|_| self.incompat & INCOMPAT_RESIGNATURE != 0)
    }

    /// Sets or clears the mark of a resignature.
    pub fn set_next_volume(&mut self, next: Option<VolumeId>) {
        self.as_mut_bytes()[NEXT_VOLUME].copy_from_slice(&next.unwrap_or_default());
        self.incompat = if next.is_some() { self.incompat | INCOMPAT_RESIGNATURE } else { self.incompat & !INCOMPAT_RESIGNATURE };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LUN: VolumeLun = VolumeLun { volume: [1; 16], lun_id: [2; 16] };

    #[test]
    fn a_record_counts_only_on_the_lun_that_it_names() {
        let identifiers = ["naa.6001405aabbccddeeff0011223344556".to_owned(), "uuid.6c756e61-2d73-616e-3a61-727261792d30".to_owned()];
        let mut block = LUN.seal_identifiers(&identifiers);
        assert_eq!(LUN.read_identifiers(&block), identifiers);
        assert!(crate::block::is_zero(&block.0[ATOMIC_BYTES..]));
        assert!(VolumeLun { lun_id: [3; 16], ..LUN }.read_identifiers(&block).is_empty(), "an earlier release has moved the front");
        assert!(VolumeLun { volume: [3; 16], ..LUN }.read_identifiers(&block).is_empty());
        block.0[90] ^= 1;
        assert!(LUN.read_identifiers(&block).is_empty(), "damage must not turn the original into a copy");
    }
}
