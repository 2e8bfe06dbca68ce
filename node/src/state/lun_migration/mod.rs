//! This host's part in migrating the volume between LUNs. `crate::luns` does the work.
//!
//! Invariant: a copy connection stays open until its writes have drained. A late write could overwrite newer data, so a host that still has
//! one in flight must not leave the cluster without being fenced.

mod progress;

use luna_format::Slot;
use luna_lun::Lun;
use parking_lot::Mutex;
use progress::Progress;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

/// Whether a host can use the LUNs of the first map (`luns::first_map`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Answer {
    /// The host looks for the LUNs.
    Searches,
    Yes,
    /// The host does not see the LUN with this name, or sees it smaller.
    Lacks(String),
    No(String),
}

/// The latest question of this host, and the answers so far.
#[derive(Default)]
struct Poll {
    id: u64,
    answers: BTreeMap<Slot, Answer>,
}

/// The state of LUN migration on one mount.
#[derive(Default)]
pub(crate) struct LunMigration {
    pub(crate) progress: Mutex<Progress>,
    /// The connections that are used only for copying, by the index of their LUN in the map.
    copy_connections: Mutex<BTreeMap<usize, Lun>>,
    first_map_poll: Mutex<Poll>,
}

impl LunMigration {
    /// Opens a copy connection to each of these LUNs that lacks one, and returns all open connections.
    pub(crate) fn open_copy_connections<E>(
        &self,
        luns: impl Iterator<Item = usize>,
        connect: impl Fn(usize) -> Result<Lun, E>,
    ) -> Result<BTreeMap<usize, Lun>, E> {
        let mut connections = self.copy_connections.lock();
        for index in luns {
            if let Entry::Vacant(entry) = connections.entry(index) {
                entry.insert(connect(index)?);
            }
        }
        Ok(connections.clone())
    }

    /// Closes the copy connections, unless a write is in flight. They are not reused, because an error may have left them unusable.
    pub(crate) fn close_drained_connections(&self) {
        if self.is_drained() {
            self.copy_connections.lock().clear();
        }
    }

    pub(crate) fn is_copying(&self) -> bool {
        !self.copy_connections.lock().is_empty()
    }

    /// Whether no write of a copy can still reach a LUN.
    pub(crate) fn is_drained(&self) -> bool {
        self.copy_connections.lock().values().all(|lun| lun.disk.is_drained())
    }

    /// Starts to collect the answers to question `id`. Answers to earlier questions are ignored from now on.
    pub(crate) fn begin_poll(&self, id: u64) {
        *self.first_map_poll.lock() = Poll { id, answers: BTreeMap::new() };
    }

    pub(crate) fn record_answer(&self, id: u64, from: Slot, answer: Answer) {
        let mut poll = self.first_map_poll.lock();
        if poll.id == id {
            poll.answers.insert(from, answer);
        }
    }

    pub(crate) fn answers(&self) -> BTreeMap<Slot, Answer> {
        self.first_map_poll.lock().answers.clone()
    }
}
