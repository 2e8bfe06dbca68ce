//! The sweeps that this host has left to a host that has the image open.
//!
//! Invariant: such a sweep stays listed until it has finished, or this host has taken it back. The other host may never do it: its mount may
//! be read-only, or of a release that starts a sweep only with the guest's next I/O.

use super::progress::unfreed_blocks;
use crate::metadata::list_state::ListState;
use luna_format::Ino;
use luna_format::inode::Inode;
use std::collections::BTreeSet;
use std::time::Duration;

/// Each check makes the other host write back the image's metadata, so they are rare.
const CHECK_INTERVAL: Duration = Duration::from_secs(4);
/// After this many checks in a row without progress, this host does the sweep itself.
const MAX_IDLE_CHECKS: u32 = 2;

#[derive(Default)]
pub(super) struct Delegation {
    pub(super) markers: BTreeSet<Ino>,
    /// The version at the last check.
    fields: Option<Inode>,
    idle_checks: u32,
    check_at: Duration,
    is_being_checked: bool,
}

impl Delegation {
    /// Whether the caller must read the version now, and pass it to [`Self::end_check`].
    pub(super) fn begin_check(&mut self, now: Duration) -> bool {
        now >= self.check_at && !std::mem::replace(&mut self.is_being_checked, true)
    }

    pub(super) fn end_check(&mut self, fields: Inode, now: Duration) {
        let is_same = |before: Inode| ListState::of(&before) == ListState::of(&fields) && before.inherited == fields.inherited;
        self.idle_checks = if self.fields.replace(fields).is_some_and(is_same) { self.idle_checks + 1 } else { 0 };
        self.check_at = now + CHECK_INTERVAL;
        self.is_being_checked = false;
    }

    pub(super) fn is_neglected(&self) -> bool {
        self.idle_checks >= MAX_IDLE_CHECKS
    }

    pub(super) fn remaining_blocks(&self) -> u64 {
        self.fields.as_ref().map_or(0, unfreed_blocks)
    }
}
