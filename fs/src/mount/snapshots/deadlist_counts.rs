//! Remembers how far each deadlist has been counted, so that repeated reports read only what was added to it.
//!
//! Invariant: while its [`ListState`] stays the same and no sweep is due, a deadlist changes only in its last block, on any host.

use crate::metadata::list_state::ListState;
use crate::metadata::version::SweepCount;
use luna_format::inode::{FLAG_SNAPSHOT, Inode};
use luna_format::{BlockNo, Ino};
use std::collections::BTreeMap;

/// A scan needs up to two counts for each snapshot. They take about 200 bytes each.
const MAX_RECENT_COUNTS: usize = 1 << 16;

#[derive(Clone, Copy)]
pub(super) struct PartialCount {
    pub(super) count: SweepCount,
    /// The first block that is not included; 0 at the end of the list.
    pub(super) next: BlockNo,
}

/// The key is the version, and the `own_from` for which it was counted.
type Counts = BTreeMap<(Ino, u32), (ListState, PartialCount)>;

#[derive(Default)]
pub(super) struct DeadlistCounts {
    recent: Counts,
    /// Dropped when `recent` is full again.
    older: Counts,
}

impl DeadlistCounts {
    pub(super) fn resume(&mut self, ino: Ino, fields: &Inode, own_from: u32) -> PartialCount {
        let key = (ino, own_from);
        self.recent.extend(self.older.remove_entry(&key));
        match self.recent.get(&key) {
            Some((state, partial)) if *state == ListState::of(fields) => *partial,
            _ => PartialCount { count: SweepCount::new(own_from), next: fields.dropped_first },
        }
    }

    pub(super) fn save(&mut self, ino: Ino, fields: &Inode, own_from: u32, partial: PartialCount) {
        if partial.next == 0 && fields.flags & FLAG_SNAPSHOT == 0 {
            return;
        }
        if self.recent.len() >= MAX_RECENT_COUNTS {
            self.older = std::mem::take(&mut self.recent);
        }
        self.recent.insert((ino, own_from), (ListState::of(fields), partial));
    }
}
