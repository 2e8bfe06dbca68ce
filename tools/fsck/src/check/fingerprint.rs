//! Sums up sets of blocks, so that `family.rs` can compare them without storing them.
//!
//! A birth generation counts only through the version that owns it, because merging extents changes it within that range.

use luna_format::BlockNo;
use luna_format::dropped::Entry;
use luna_format::inode::Extent;
use std::collections::BTreeMap;
use std::num::Wrapping;
use std::ops::AddAssign;

/// Divides a multiple of three, even one that has wrapped around.
const INVERSE_OF_THREE: Wrapping<u64> = Wrapping(0xaaaa_aaaa_aaaa_aaab);

/// The size and an additive hash of a set of data blocks and tree nodes, including their owners.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Fingerprint {
    pub(super) blocks: u64,
    sum: u64,
}

impl AddAssign for Fingerprint {
    fn add_assign(&mut self, other: Self) {
        self.blocks = self.blocks.wrapping_add(other.blocks);
        self.sum = self.sum.wrapping_add(other.sum);
    }
}

impl Fingerprint {
    /// The blocks `[start, start + len)`. The result does not depend on how a run is divided.
    fn run(start: BlockNo, len: u32, owner: u32, is_node: bool) -> Self {
        // The sums of the offsets within the run are exact. The start may be any number on a damaged volume, so its terms wrap around.
        let count = u128::from(len);
        let offsets = count * count.saturating_sub(1) / 2;
        let squared_offsets = Wrapping((offsets * (2 * count).saturating_sub(1)) as u64) * INVERSE_OF_THREE;
        let offsets = Wrapping(offsets as u64);
        let count = Wrapping(u64::from(len));
        let start = Wrapping(start);
        let powers = [count, count * start + offsets, count * start * start + Wrapping(2) * start * offsets + squared_offsets];
        let weight = |n: u64| Wrapping(mix(u64::from(owner) << 8 | n << 1 | u64::from(is_node)));
        let sum: Wrapping<u64> = powers.into_iter().zip(1..).map(|(power, n)| power * weight(n)).sum();
        Self { blocks: count.0, sum: sum.0 }
    }
}

/// An odd number that depends on all bits of `x` (the last step of splitmix64).
fn mix(mut x: u64) -> u64 {
    x = (x ^ (x >> 30)).wrapping_add(0x9e37_79b9_7f4a_7c15).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    (x ^ (x >> 31)) | 1
}

/// The fingerprints of a subtree: of all its blocks, and of the inherited ones.
#[derive(Clone, Copy, Default)]
pub(super) struct Subtree {
    pub(super) all: Fingerprint,
    pub(super) inherited: Fingerprint,
}

impl AddAssign for Subtree {
    fn add_assign(&mut self, other: Self) {
        self.all += other.all;
        self.inherited += other.inherited;
    }
}

/// The `own_from` of a version and of its ancestors.
#[derive(Default)]
pub(super) struct Owners {
    pub(super) own_from: u32,
    /// In descending order.
    pub(super) ancestors: Vec<u32>,
}

impl Owners {
    pub(super) fn run(&self, start: BlockNo, len: u32, birth: u32, is_node: bool) -> Subtree {
        if birth >= self.own_from {
            return Subtree { all: Fingerprint::run(start, len, self.own_from, is_node), inherited: Fingerprint::default() };
        }
        let owner = self.ancestors.get(self.ancestors.partition_point(|own_from| *own_from > birth));
        let all = Fingerprint::run(start, len, owner.copied().unwrap_or(birth), is_node);
        Subtree { all, inherited: all }
    }

    pub(super) fn extents(&self, extents: &[Extent]) -> Subtree {
        let mut sum = Subtree::default();
        extents.iter().for_each(|extent| sum += self.run(extent.physical, extent.len, extent.birth(), false));
        sum
    }

    /// The entries of a deadlist that the version does not own.
    pub(super) fn dropped(&self, entries: &[Entry]) -> Fingerprint {
        let mut sum = Fingerprint::default();
        entries.iter().for_each(|entry| sum += self.run(entry.start, entry.len, entry.birth(), entry.is_node()).inherited);
        sum
    }
}

/// What has been read of one family. The walk of the trees and their comparison share it, so that they do not read the same leaves.
#[derive(Default)]
pub(super) struct KnownBlocks {
    /// Those of the current version.
    pub(super) owners: Owners,
    /// The birth generation and the fingerprint of each subtree that has been compared.
    pub(super) subtrees: BTreeMap<BlockNo, (u32, Fingerprint)>,
    /// The birth generation and the extents of the valid leaves that only the walk has read so far.
    pub(super) leaves: BTreeMap<BlockNo, (u32, Subtree)>,
    /// Set if the deadlist of the current version has been read to its end.
    pub(super) dropped: Option<Fingerprint>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_addresses_do_not_overflow() {
        let start = u64::MAX - u64::from(u32::MAX);
        let mut parts = Fingerprint::run(start, 7, 5, false);
        parts += Fingerprint::run(start + 7, u32::MAX - 7, 5, false);
        assert_eq!(parts, Fingerprint::run(start, u32::MAX, 5, false));
    }

    #[test]
    fn sums_do_not_depend_on_the_division_but_on_everything_else() {
        let whole = Fingerprint::run(1 << 31, 1000, 5, false);
        for at in [1, 500, 999] {
            let mut parts = Fingerprint::run(1 << 31, at, 5, false);
            parts += Fingerprint::run((1 << 31) + u64::from(at), 1000 - at, 5, false);
            assert_eq!(parts, whole);
        }
        let others = [(1 << 31, 1000, 6, false), (1 << 31, 1000, 5, true), ((1 << 31) + 1, 1000, 5, false), (0, 1000, 5, false)];
        assert!(others.iter().all(|(start, len, birth, node)| Fingerprint::run(*start, *len, *birth, *node) != whole));
    }
}
