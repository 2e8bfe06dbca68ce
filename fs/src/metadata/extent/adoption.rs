//! Maps the data of concurrent copy-on-writes, which is in the spare extent (`staging.rs`), at its real offset.
//!
//! A transaction does this for a batch of writes. It edits a leaf once for all consecutive writes that fall into it, and cuts the spare
//! extent once for each range of adjacent slots.
//!
//! Invariant: nothing else reads or changes the tree between [`Adoption::add`] and [`Adoption::finish`].

use super::staging::{SPARE, replace_in_leaf, take_exactly};
use super::{edit, report, tree};
use crate::error::Step;
use crate::metadata::rule::Rule;
use crate::metadata::transaction::Tx;
use luna_format::inode::{Extent, INLINE_EXTENTS};
use luna_format::{BlockNo, Ino};
use std::ops::Range;

/// The copy-on-writes of one file in one transaction.
pub(crate) struct Adoption {
    ino: Ino,
    /// The leaf that is being edited, with a block that it covers.
    leaf: Option<(u64, tree::Leaf)>,
    /// The parts of the spare extent that are now mapped elsewhere.
    used: Vec<Extent>,
}

impl Adoption {
    pub(crate) fn new(ino: Ino) -> Self {
        Self { ino, leaf: None, used: Vec::new() }
    }

    /// The data for `blocks` is in the spare extent, from `slot` and block `at` of the volume on. It replaces what is still inherited there.
    ///
    /// A block that is no longer inherited was changed by a write that was in flight at the same time, so this one may count as the earlier of
    /// the two. Replacing that block would free it under the reads and overwrites that have begun since.
    pub(crate) fn add(&mut self, tx: &mut Tx<'_>, blocks: Range<u64>, slot: u32, at: BlockNo) -> Step<()> {
        let replaces_all = tx.meta.disabled.contains(Rule::FirstCopyOnWriteWins);
        let mut pos = blocks.start;
        while pos < blocks.end {
            let mut leaf = self.take_leaf(tx, pos)?;
            let stop = blocks.end.min(leaf.next.unwrap_or(u64::MAX));
            for part in inherited_parts(&leaf, pos..stop, replaces_all) {
                let offset = part.start - blocks.start;
                let new = Extent { logical: part.start, physical: at + offset, len: (part.end - part.start) as u32, flags: 0 };
                self.used.push(Extent { logical: SPARE + u64::from(slot) + offset, ..new });
                let new = new.born(leaf.version.birth);
                replace_in_leaf(tx, &mut leaf, new)?;
                report(tx, self.ino, &new);
                tx.reveal_data();
            }
            self.leaf = Some((pos, leaf));
            pos = stop;
        }
        Ok(())
    }

    /// Stores the changes. More writes may be added afterwards.
    pub(crate) fn finish(&mut self, tx: &mut Tx<'_>) -> Step<()> {
        self.store_leaf(tx)?;
        self.used.sort_unstable_by_key(|extent| extent.logical);
        edit::merge(&mut self.used);
        self.used.drain(..).try_for_each(|extent| take_exactly(tx, self.ino, extent))
    }

    fn take_leaf(&mut self, tx: &mut Tx<'_>, block: u64) -> Step<tree::Leaf> {
        // Storing a leaf splits it only once, so it must not grow far beyond its capacity.
        let is_usable = |(covered, leaf): &mut (u64, tree::Leaf)| {
            (*covered..leaf.next.unwrap_or(u64::MAX)).contains(&block) && leaf.extents.len() <= INLINE_EXTENTS
        };
        if let Some((_, leaf)) = self.leaf.take_if(is_usable) {
            return Ok(leaf);
        }
        self.store_leaf(tx)?;
        tree::load(tx, self.ino, block)
    }

    fn store_leaf(&mut self, tx: &mut Tx<'_>) -> Step<()> {
        self.leaf.take().map_or(Ok(()), |(_, leaf)| tree::store(tx, leaf))
    }
}

fn inherited_parts(leaf: &tree::Leaf, blocks: Range<u64>, includes_own: bool) -> Vec<Range<u64>> {
    let first = leaf.extents.partition_point(|extent| extent.end() <= blocks.start);
    let overlapping = leaf.extents[first..].iter().take_while(|extent| extent.logical < blocks.end);
    let is_inherited = |extent: &&Extent| includes_own || !extent.unwritten() && !leaf.version.may_change(extent.birth());
    let mut parts = Vec::<Range<u64>>::new();
    for part in overlapping.filter(is_inherited).map(|extent| edit::part(extent, blocks.start, blocks.end)) {
        match parts.last_mut() {
            Some(last) if last.end == part.logical => last.end = part.end(),
            _ => parts.push(part.logical..part.end()),
        }
    }
    parts
}
