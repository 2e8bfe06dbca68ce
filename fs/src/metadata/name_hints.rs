//! The names under which directories, disk images and the lock files of services were last looked up.
//!
//! An inode does not know its name, but the deletion of an image is recorded with its path. The kernel caches no names, so it has looked up
//! every part of that path shortly before.
//!
//! Invariants: a hint may be outdated, so its user verifies it. Memory is bounded.

use luna_format::{Ino, lock_files};
use std::collections::HashMap;

/// The number of hints in each of the two generations.
const MAX_HINTS: usize = 4096;

/// A directory entry that referred to an inode.
#[derive(Clone, Debug, serde::Deserialize, serde::Serialize)]
pub(crate) struct Hint {
    pub(crate) parent: Ino,
    pub(crate) name: Vec<u8>,
}

/// The hints of one host. When the recent generation is full, it replaces the older one.
#[derive(Debug, Default)]
pub(crate) struct NameHints {
    recent: HashMap<Ino, Hint>,
    older: HashMap<Ino, Hint>,
}

impl NameHints {
    pub(crate) fn insert(&mut self, ino: Ino, parent: Ino, name: &[u8]) {
        if self.recent.get(&ino).is_some_and(|hint| hint.parent == parent && hint.name == name) {
            return;
        }
        if self.recent.len() >= MAX_HINTS {
            self.older = std::mem::take(&mut self.recent);
        }
        self.recent.insert(ino, Hint { parent, name: name.to_vec() });
    }

    /// Whether this entry is one of the [`lock_files`].
    pub(crate) fn is_queue(&self, parent: Ino, name: &[u8]) -> bool {
        lock_files::is_queue(name, || self.get(parent).map(|directory| directory.name))
    }

    pub(crate) fn get(&self, ino: Ino) -> Option<Hint> {
        self.recent.get(&ino).or_else(|| self.older.get(&ino)).cloned()
    }
}
