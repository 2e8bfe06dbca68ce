//! The deadlist: the inherited blocks that a version of an image no longer maps (`docs/internals/snapshots.md`). The version frees them
//! once it becomes their owner.

use crate::{BLOCK_BYTES, Block, HEADER_BYTES};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

/// Byte offset of the entries in a block of the list.
pub const ENTRIES_AT: usize = HEADER_BYTES + 16;
/// Maximum number of entries in a block.
pub const ENTRIES: usize = (BLOCK_BYTES - ENTRIES_AT) / size_of::<Entry>();

/// Fields of a block of the list, at byte 64.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct ListHeader {
    /// 64: address of the next block; 0 = this is the last one.
    pub next: u64,
    /// 72: number of entries.
    pub count: u32,
    /// 76: zero.
    pub zero: u32,
}

/// A run of blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct Entry {
    /// 0: first block.
    pub start: u64,
    /// 8: number of blocks.
    pub len: u32,
    /// 12: bit 0 is set for a tree node and clear for data; bits 4 and above hold the birth generation.
    pub flags: u32,
}
const _: () = assert!(ENTRIES == 251);

impl Entry {
    /// An entry for a run of data blocks, or for one tree node.
    pub fn new(start: u64, len: u32, birth: u32, is_node: bool) -> Self {
        Self { start, len, flags: birth << 4 | u32::from(is_node) }
    }

    /// The birth generation.
    pub fn birth(&self) -> u32 {
        self.flags >> 4
    }

    /// Whether it is a tree node.
    pub fn is_node(&self) -> bool {
        self.flags & 1 != 0
    }
}

/// The header and the entries of a block that the caller has verified. An excessive count is clamped to [`ENTRIES`].
pub fn read(b: &Block) -> (ListHeader, Vec<Entry>) {
    let header = b.view::<ListHeader>(HEADER_BYTES).copied().unwrap_or_default();
    let count = (header.count as usize).min(ENTRIES);
    let entries = b.0.get(ENTRIES_AT..ENTRIES_AT + count * size_of::<Entry>()).and_then(|bytes| <[Entry]>::ref_from_bytes(bytes).ok());
    (header, entries.unwrap_or_default().to_vec())
}

/// Adds an entry at the end, or merges it with the last one if their data is adjacent. Returns `false`, and changes nothing, if the block
/// is full.
pub fn append(b: &mut Block, new: Entry) -> bool {
    let count = b.view::<ListHeader>(HEADER_BYTES).map_or(ENTRIES, |h| h.count as usize);
    let at = |n: usize| ENTRIES_AT + n * size_of::<Entry>();
    if let Some(last) = count.checked_sub(1).and_then(|n| b.view_mut::<Entry>(at(n)))
        && !new.is_node()
        && last.flags == new.flags
        && last.start + u64::from(last.len) == new.start
        && last.len < u32::MAX - new.len
    {
        last.len += new.len;
        return true;
    }
    if count >= ENTRIES {
        return false;
    }
    if let Some(entry) = b.view_mut::<Entry>(at(count)) {
        *entry = new;
    }
    if let Some(header) = b.view_mut::<ListHeader>(HEADER_BYTES) {
        header.count += 1;
    }
    true
}

/// Writes the header and at most [`ENTRIES`] entries.
pub fn write(b: &mut Block, next: u64, entries: &[Entry]) {
    let entries = &entries[..entries.len().min(ENTRIES)];
    b.0[HEADER_BYTES..].fill(0);
    b.0[HEADER_BYTES..ENTRIES_AT].copy_from_slice(ListHeader { next, count: entries.len() as u32, zero: 0 }.as_bytes());
    b.0[ENTRIES_AT..ENTRIES_AT + size_of_val(entries)].copy_from_slice(entries.as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_keeps_its_birth_number_and_its_kind() {
        for is_node in [false, true] {
            let entry = Entry::new(100, 1, 6, is_node);
            assert_eq!((entry.birth(), entry.is_node()), (6, is_node));
        }
    }

    /// A wrong merge would later free blocks that another version still maps.
    #[test]
    fn only_adjacent_data_with_the_same_birth_number_is_merged() {
        let after_appending = |entries: [Entry; 2]| {
            let mut block = Block::zeroed();
            assert!(entries.into_iter().all(|entry| append(&mut block, entry)));
            read(&block).1
        };
        let data = Entry::new(100, 10, 1, false);
        assert_eq!(after_appending([data, Entry::new(110, 5, 1, false)]), [Entry::new(100, 15, 1, false)]);
        let separate = [
            [data, Entry::new(111, 5, 1, false)],
            [data, Entry::new(110, 5, 2, false)],
            [data, Entry::new(110, 1, 1, true)],
            [Entry::new(100, 1, 1, true), Entry::new(101, 1, 1, true)],
            [data, Entry::new(110, u32::MAX - 9, 1, false)],
        ];
        for entries in separate {
            assert_eq!(after_appending(entries), entries);
        }
    }

    #[test]
    fn a_full_block_refuses_another_entry() {
        let entries: Vec<Entry> = (0..ENTRIES as u64).map(|n| Entry::new(2 * n, 1, 1, false)).collect();
        let mut block = Block::zeroed();
        write(&mut block, 77, &entries[..3]);
        assert!(entries[3..].iter().all(|entry| append(&mut block, *entry)));
        assert!(!append(&mut block, Entry::new(9000, 1, 1, false)));
        assert_eq!(read(&block), (ListHeader { next: 77, count: ENTRIES as u32, zero: 0 }, entries));
    }
}
