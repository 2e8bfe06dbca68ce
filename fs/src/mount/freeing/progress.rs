//! What a turn of a sweep leaves for the next one.

use super::batch::Cursor;
use luna_format::BlockNo;
use luna_format::inode::Inode;

/// What a sweep keeps between its turns.
#[derive(Debug, Default)]
pub(super) struct Sweep {
    /// The position in the deadlist; `None` if the next turn begins at its start.
    pub(super) cursor: Option<Cursor>,
    /// The version after the last step.
    pub(super) fields: Option<Inode>,
    /// The next turn may be disturbed too, so it must not end before it has freed something.
    pub(super) was_disturbed: bool,
}

/// The blocks that a sweep of this version will free, as far as its counter shows them.
pub(super) fn unfreed_blocks(fields: &Inode) -> u64 {
    fields.inherited.min(0).unsigned_abs()
}

impl Sweep {
    /// Exact if the version has no origin. Otherwise, only the current batch has been counted.
    pub(super) fn remaining_blocks(&self) -> u64 {
        let by_counter = self.fields.as_ref().map_or(0, unfreed_blocks);
        by_counter.max(self.cursor.as_ref().map_or(0, |cursor| cursor.listed_blocks))
    }

    /// `None` before the first step.
    pub(super) fn quota(&self) -> Option<BlockNo> {
        self.fields.map(|fields| fields.quota)
    }
}
