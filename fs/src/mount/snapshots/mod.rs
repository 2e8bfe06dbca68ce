//! Snapshots and clones of images that are in use. `metadata::version` has the rules for block ownership.
//!
//! | module | job |
//! |---|---|
//! | `commands`, `split` | create snapshots and clones, roll back, and make a clone independent |
//! | `token` | proves that the caller of a command can read its source |
//! | `at_rest` | drains the writes to images for one transaction |
//! | `hand_over` | passes the blocks of a deleted snapshot to its child, for `mount/freeing` |
//! | `sharing` | reports changed and shared blocks |
//! | `space`, `deadlist_counts` | count what a deletion would free |

mod at_rest;
mod commands;
mod deadlist_counts;
mod hand_over;
mod sharing;
mod space;
mod split;
pub(super) mod state;
mod token;

pub(crate) use commands::{MAKE, TOKEN};
pub(crate) use sharing::is_report;

use super::Fs;
use crate::volume::Ticket;
use luna_format::Ino;
use state::SnapshotState;
use std::sync::Arc;

/// Creates, compares and frees the snapshots and clones of a mounted volume.
pub struct Snapshots<'a> {
    fs: &'a Arc<Fs>,
    state: &'a SnapshotState,
    ticket: Ticket,
}

impl Fs {
    /// The snapshots and clones of this volume.
    pub fn snapshots(self: &Arc<Self>) -> Snapshots<'_> {
        self.snapshots_for(Ticket::default())
    }

    /// Like [`Self::snapshots`], for a command that may be abandoned.
    pub(crate) fn snapshots_for(self: &Arc<Self>, ticket: Ticket) -> Snapshots<'_> {
        Snapshots { fs: self, state: &self.snapshots, ticket }
    }
}

impl Snapshots<'_> {
    /// The images that were rolled back since the last call, each with its snapshot.
    pub fn take_rollbacks(&self) -> Vec<(Ino, Ino)> {
        std::mem::take(&mut *self.state.rolled_back.lock())
    }

    /// Whether this host is still freeing the blocks of deleted snapshots.
    pub(super) fn is_freeing(&self) -> bool {
        self.state.hand_overs.lock().threads > 0 || self.fs.freeing().has_sweeps()
    }
}
