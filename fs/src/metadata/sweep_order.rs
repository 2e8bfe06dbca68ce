//! Orders a deadlist by address before it is swept, and tells what the sweep will read.
//!
//! A deadlist is in the order of the guest's writes, so each entry would touch another bitmap. An entry must leave the list in the
//! transaction that frees it, and a transaction changes only a few dozen blocks. So the list itself is sorted, in two passes.
//!
//! Invariant: sorting only exchanges entries that the version owns. The list is valid after every transaction, and what it keeps stays
//! where it is.

use crate::error::{Fetch, Step};
use crate::metadata::transaction::Tx;
use crate::metadata::version::Version;
use crate::metadata::{alloc, inode};
use luna_format::dropped::{self, Entry};
use luna_format::{BlockNo, Ino};

/// The deadlist blocks that one transaction sorts.
pub(crate) const MAX_BLOCKS_PER_SORT: usize = 32;
/// The deadlist blocks that two passes can sort.
pub(crate) const MAX_BLOCKS_PER_BATCH: usize = MAX_BLOCKS_PER_SORT * MAX_BLOCKS_PER_SORT;

/// The arguments for successive calls of [`sort`]. Seen as a matrix, the blocks are sorted by columns, which gives each row about one range
/// of addresses, and then by rows.
pub(crate) fn plan(blocks: &[BlockNo]) -> impl Iterator<Item = Vec<BlockNo>> {
    let column = |first| blocks.iter().copied().skip(first).step_by(MAX_BLOCKS_PER_SORT).collect::<Vec<_>>();
    let rows = blocks.chunks(MAX_BLOCKS_PER_SORT).map(<[BlockNo]>::to_vec);
    (0..MAX_BLOCKS_PER_SORT).map(column).chain(rows).filter(|set| set.len() > 1)
}

/// Sorts the owned entries of these distinct blocks of the deadlist.
pub(crate) fn sort(tx: &mut Tx<'_>, ino: Ino, blocks: &[BlockNo]) -> Step<()> {
    let version = Version::of(ino, &inode::get(tx, ino)?);
    tx.ahead = blocks.iter().map(|block| version.deadlist_block(*block)).collect();
    let lists = blocks.iter().map(|block| tx.read(version.deadlist_block(*block)).map(dropped::read)).collect::<Step<Vec<_>>>()?;
    let mut owned: Vec<Entry> =
        lists.iter().flat_map(|(_, entries)| entries).filter(|entry| version.owns(entry.birth())).copied().collect();
    if owned.is_sorted_by_key(|entry| entry.start) {
        return Ok(());
    }
    owned.sort_unstable_by_key(|entry| entry.start);
    let mut sorted = owned.into_iter();
    for (block, (header, mut entries)) in blocks.iter().zip(lists) {
        entries.iter_mut().filter(|entry| version.owns(entry.birth())).zip(&mut sorted).for_each(|(place, entry)| *place = entry);
        dropped::write(tx.change(version.deadlist_block(*block))?, header.next, &entries);
    }
    Ok(())
}

/// The metadata that sweeping one block of the deadlist needs, and the block after it.
pub(crate) fn reads_for(tx: &mut Tx<'_>, ino: Ino, block: BlockNo) -> Step<Vec<Fetch>> {
    let version = Version::of(ino, &inode::get(tx, ino)?);
    let (header, entries) = dropped::read(tx.read(version.deadlist_block(block))?);
    let mut reads = Vec::new();
    for entry in entries.iter().filter(|entry| version.owns(entry.birth())) {
        reads.extend(alloc::reads_to_free(tx.sb, entry.start).into_iter().flatten());
        reads.extend(entry.is_node().then(|| version.node(entry.start)));
    }
    reads.extend((header.next != 0 && !reads.is_empty()).then(|| version.deadlist_block(header.next)));
    Ok(reads)
}
