//! Decodes VMFS addresses. The lowest three bits are the address type.
//!
//! Invariant: an address is rejected if it has any bit set whose meaning is uncertain, including the copy-on-write bit.

use crate::layout::Layout;
use crate::record::MIB;

pub(crate) const LARGE_BLOCK_BYTES: u64 = 512 * MIB;

/// A system file that holds an array of fixed-size items.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Table {
    MorePointers,
    Pointers,
    SubBlocks,
    Descriptors,
}

/// What an address refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Address {
    /// A block at this offset of the volume. An unwritten block reads as zeros, although the LUN holds stale data of other files there.
    Block { at: u64, bytes: u64, is_unwritten: bool },
    /// An item in a system file.
    Item { table: Table, cluster: u64, index: u64 },
}

/// An address whose fields are cleared as they are extracted. Any bit that remains is unknown.
struct Bits(u64);

impl Bits {
    fn take(&mut self, first: u32, count: u32) -> u64 {
        let field = self.0 >> first & ((1 << count) - 1);
        self.0 ^= field << first;
        field
    }

    fn item(&mut self, table: Table, cluster_bits: u32, (index_shift, index_bits): (u32, u32)) -> Address {
        Address::Item { table, cluster: self.take(6, cluster_bits), index: self.take(index_shift, index_bits) }
    }
}

/// Returns `None` if the meaning of the address is uncertain.
pub(crate) fn decode(layout: &Layout, address: u64) -> Option<Address> {
    let mut bits = Bits(address);
    let meaning = match (layout.sizes.version, bits.take(0, 3)) {
        (_, 4) => bits.item(Table::Descriptors, 16, (22, 10)),
        (5, 1) => Address::Block { at: bits.take(6, 26) * MIB, bytes: MIB, is_unwritten: bits.take(5, 1) == 1 },
        (5, 2) => {
            let high = if layout.has_dense_sub_blocks { bits.take(3, 2) } else { 0 };
            Address::Item { table: Table::SubBlocks, cluster: bits.take(6, 22), index: high << 4 | bits.take(28, 4) }
        }
        (5, 3) => bits.item(Table::Pointers, 22, (28, 4)),
        (5, 5) => bits.item(Table::MorePointers, 22, (28, 4)),
        (6, 1) => Address::Block {
            at: bits.take(15, 17) * LARGE_BLOCK_BYTES + bits.take(51, 9) * MIB,
            bytes: MIB,
            is_unwritten: bits.take(7, 1) == 1,
        },
        (6, 7) => {
            Address::Block { at: bits.take(15, 17) * LARGE_BLOCK_BYTES, bytes: LARGE_BLOCK_BYTES, is_unwritten: bits.take(7, 1) == 1 }
        }
        (6, 2) => bits.item(Table::SubBlocks, 36, (56, 8)),
        // None of the public descriptions has observed a second cluster in this table.
        (6, 5) => Address::Item { table: Table::MorePointers, cluster: 0, index: bits.take(56, 5) },
        _ => return None,
    };
    (bits.0 == 0).then_some(meaning)
}
