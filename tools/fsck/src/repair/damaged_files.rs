//! Collects the files whose content is wrong after a round. `damage_marks.rs` marks them.

use super::plan::Leaf;
use crate::check::Code;
use luna_format::inode::Extent;
use luna_format::{BlockNo, Ino};
use std::collections::BTreeMap;

/// What a round knows about files whose content is wrong.
#[derive(Default)]
pub(super) struct DamagedFiles {
    /// The files whose extents the round repairs, each with the first cause.
    pub(super) repaired: BTreeMap<Ino, Code>,
    /// The start and the end of data that two files have claimed.
    contested: BTreeMap<BlockNo, BlockNo>,
    /// The extents of all files, to find the first owners of that data.
    extents: Vec<(Ino, Leaf)>,
}

impl DamagedFiles {
    pub(super) fn add(&mut self, ino: Ino, cause: Code) {
        self.repaired.entry(ino).or_insert(cause);
    }

    pub(super) fn add_contested(&mut self, extent: &Extent) {
        let end = self.contested.entry(extent.physical).or_default();
        *end = (*end).max(extent.physical + u64::from(extent.len));
    }

    pub(super) fn note_extents(&mut self, ino: Ino, extents: Leaf) {
        self.extents.push((ino, extents));
    }

    /// The files that read contested data.
    pub(super) fn owners_of_contested(&self) -> Vec<Ino> {
        if self.contested.is_empty() {
            return Vec::new();
        }
        let mut highest_end = 0;
        let mut reach = BTreeMap::new();
        for (start, end) in &self.contested {
            highest_end = highest_end.max(*end);
            reach.insert(*start, highest_end);
        }
        let is_contested = |extent: &Extent| {
            let before_end = reach.range(..extent.physical + u64::from(extent.len)).next_back();
            !extent.unwritten() && before_end.is_some_and(|(_, end)| *end > extent.physical)
        };
        self.extents.iter().filter(|(_, leaf)| leaf.iter().any(is_contested)).map(|(ino, _)| *ino).collect()
    }
}
