//! Lock names, and the value block that the lock manager sends with each grant.
//!
//! Invariants: names sort in lock order (`docs/internals/locking.md`). Byte 0 is the class: each class has its own downgrade
//! workers, otherwise hosts could deadlock. The lock manager interprets nothing else.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A lock name: sixteen bytes; their order is the lock order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Name(
    /// Byte 0 is the class.
    pub [u8; 16],
);

impl Name {
    /// The bytes as two little-endian words, for hashing.
    #[must_use]
    pub fn words(&self) -> (u64, u64) {
        let mut low = [0_u8; 8];
        let mut high = [0_u8; 8];
        low.copy_from_slice(&self.0[..8]);
        high.copy_from_slice(&self.0[8..]);
        (u64::from_le_bytes(low), u64::from_le_bytes(high))
    }
}

impl fmt::Debug for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

/// Four words that travel with a lock from holder to holder, for example the time of the last write. Only for values
/// that never decrease: when a release or downgrade carries a block, each word becomes the maximum of old and new. So
/// several CW holders can contribute, in any order.
pub type ValueBlock = [u64; 4];

/// Sets each word of `into` to the maximum of both blocks.
pub fn merge(into: &mut ValueBlock, from: &ValueBlock) {
    for (a, b) in into.iter_mut().zip(from) {
        *a = (*a).max(*b);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merge_is_commutative_and_only_grows() {
        let (a, b) = ([1, 9, 3, 0], [4, 2, 3, 7]);
        let (mut x, mut y) = (a, b);
        merge(&mut x, &b);
        merge(&mut y, &a);
        assert_eq!(x, y);
        assert_eq!(x, [4, 9, 3, 7]);
    }

    #[test]
    fn names_print_as_hex() {
        let mut name = Name::default();
        name.0[0] = 0xab;
        assert_eq!(name.to_string(), "ab000000000000000000000000000000");
        assert_eq!(name.words(), (0xab, 0));
    }
}
