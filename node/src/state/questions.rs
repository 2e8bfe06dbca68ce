//! What this host has asked the others before the volume gets its first map (`luns::first_map`).

use luna_format::Slot;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Answer {
    /// The host looks for the LUNs.
    Searches,
    Yes,
    /// The host does not see the LUN with this name, or sees it smaller.
    Lacks(String),
    No(String),
}

/// The question of this host with its answers.
#[derive(Debug, Default)]
pub(crate) struct Questions {
    pub(crate) asked: Mutex<(u64, BTreeMap<Slot, Answer>)>,
}
