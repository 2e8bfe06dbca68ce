//! What this host has asked the others before the volume gets its first map, and what it has promised them (`luns::first_map`).

use crate::cluster::host::now_ms;
use luna_format::Slot;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Answer {
    /// The host looks for the LUNs.
    Searches,
    Yes,
    /// The host does not see the LUN with this name, or sees it smaller.
    Lacks(String),
    No(String),
}

/// The question of this host with its answers, and what this host has promised to others.
#[derive(Debug, Default)]
pub(crate) struct Questions {
    pub(crate) asked: Mutex<(u64, BTreeMap<Slot, Answer>)>,
    /// Until then, no attached disk has a shortcut here.
    pub(crate) free_until_ms: AtomicU64,
}

impl Questions {
    /// Whether no attached disk may have a shortcut now, because the volume is about to get a map.
    pub(crate) fn keep_disks_away(&self) -> bool {
        now_ms() < self.free_until_ms.load(Ordering::SeqCst)
    }
}
