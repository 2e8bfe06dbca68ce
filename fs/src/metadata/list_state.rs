//! Tells whether a position in a deadlist is still valid in a later transaction.

use luna_format::inode::{FLAG_REAPING, FLAG_SNAPSHOT, FLAG_SWEEP, Inode};
use luna_format::{BlockNo, Ino};

/// Changes with every snapshot, rollback, hand-over and deletion of a version. Then the blocks of the list may have another use.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct ListState {
    generation: u64,
    birth: u32,
    own_from: u32,
    origin: Ino,
    /// The threads that free a deleted image shorten its list from here.
    dropped_first: BlockNo,
    flags: u32,
}

impl ListState {
    pub(crate) fn of(fields: &Inode) -> Self {
        let Inode { generation, birth, own_from, origin, dropped_first, flags, .. } = *fields;
        Self { generation, birth, own_from, origin, dropped_first, flags: flags & (FLAG_SNAPSHOT | FLAG_SWEEP | FLAG_REAPING) }
    }
}
