//! Directory quotas. A quota consists of one block with its limits, followed by one grant block for each slot.
//!
//! Invariant: usage = limit - free - the sum of all grants, where usage counts the files and the blocks that they own. So a host that
//! allocates within its grant changes only the block of its own slot.

use crate::{Block, BlockNo, CheckError, HEADER_BYTES, Ino, Slot};
use std::ops::{Add, AddAssign, Sub};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

/// The limit that stands for "unlimited". Such a quota only tracks usage.
pub const NO_LIMIT: i64 = 1 << 60;
/// The maximum absolute value of an amount.
pub const MAX_AMOUNT: i64 = 1 << 61;

/// A number of blocks and a number of files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct Amount {
    /// 0: blocks.
    pub blocks: i64,
    /// 8: files, directories and other inodes.
    pub files: i64,
}

impl Amount {
    /// Whether both numbers are in bounds.
    pub fn is_possible(self) -> bool {
        [self.blocks, self.files].into_iter().all(|n| (-MAX_AMOUNT..=MAX_AMOUNT).contains(&n))
    }

    fn combine(self, other: Self, f: impl Fn(i64, i64) -> i64) -> Self {
        Self { blocks: f(self.blocks, other.blocks), files: f(self.files, other.files) }
    }

    /// The minimum of each component.
    #[must_use]
    pub fn min(self, other: Self) -> Self {
        self.combine(other, i64::min)
    }

    /// The maximum of each component.
    #[must_use]
    pub fn max(self, other: Self) -> Self {
        self.combine(other, i64::max)
    }
}

impl Add for Amount {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        self.combine(other, i64::saturating_add)
    }
}

impl Sub for Amount {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        self.combine(other, i64::saturating_sub)
    }
}

impl AddAssign for Amount {
    fn add_assign(&mut self, other: Self) {
        *self = *self + other;
    }
}

/// The limits of a quota, at byte 64 of its first block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct Quota {
    /// 64: inode number of the directory.
    pub dir: Ino,
    /// 72: the limits for the directory tree.
    pub limit: Amount,
    /// 88: the amount that is neither used nor granted to a slot. Negative if the tree exceeds the limit.
    pub free: Amount,
    /// 104: 1 while `luna quota` counts the existing files; otherwise 0.
    pub is_counting: u64,
}

/// Number of blocks of a quota.
pub fn blocks(slots: u32) -> u64 {
    1 + u64::from(slots)
}

/// Address of the grant block of `slot`, which holds an [`Amount`] at byte 64.
pub fn grant(quota: BlockNo, slot: Slot) -> BlockNo {
    quota + 1 + u64::from(slot)
}

/// Returns the limits in a block whose header was checked.
pub fn read(b: &Block) -> Result<Quota, CheckError> {
    let q = b.view::<Quota>(HEADER_BYTES).copied();
    q.filter(|q| q.limit.is_possible() && q.free.is_possible() && q.is_counting <= 1).ok_or_else(|| invalid_amount(b))
}

/// Returns the unused grant of a slot, from a block whose header was checked.
pub fn read_grant(b: &Block) -> Result<Amount, CheckError> {
    b.view::<Amount>(HEADER_BYTES).copied().filter(|a| a.is_possible()).ok_or_else(|| invalid_amount(b))
}

fn invalid_amount(b: &Block) -> CheckError {
    CheckError::Field { block: b.header().block, what: "amount in a quota", found: b.view::<u64>(HEADER_BYTES).copied().unwrap_or(0) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn impossible_amounts_are_rejected() {
        let mut b = Block::zeroed();
        assert!(read(&b).is_ok() && read_grant(&b).is_ok());
        for at in [64 + 8, 64 + 16, 64 + 24, 64 + 32, 64 + 40] {
            b.0[at..at + 8].copy_from_slice(&i64::MIN.to_le_bytes());
            assert!(read(&b).is_err(), "byte {at}");
            b.0[at..at + 8].fill(0);
        }
        b.0[72..80].copy_from_slice(&(MAX_AMOUNT + 1).to_le_bytes());
        assert!(read_grant(&b).is_err());
    }

    #[test]
    fn blocks_and_files_are_computed_separately_and_saturate() {
        let a = Amount { blocks: 10, files: 2 };
        let b = Amount { blocks: 3, files: 7 };
        assert_eq!(a + b, Amount { blocks: 13, files: 9 });
        assert_eq!(a - b, Amount { blocks: 7, files: -5 });
        assert_eq!(a.min(b), Amount { blocks: 3, files: 2 });
        assert_eq!(a.max(b), Amount { blocks: 10, files: 7 });
        let mut sum = Amount { blocks: i64::MAX, files: 0 };
        sum += a;
        assert_eq!(sum, Amount { blocks: i64::MAX, files: 2 });
    }
}
