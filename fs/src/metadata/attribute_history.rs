//! The attributes that a crash could leave in an inode. With the mount option `resume`, they tell the next daemon whether another host has
//! changed that inode since (`file/mirror/attributes.rs`).
//!
//! Invariant: the journal writes one batch at a time, so a crash can undo only the open batch and the one before it.

use luna_format::Ino;
use luna_format::inode::Inode;
use luna_journal::Sequence;
use std::collections::BTreeMap;

/// The fields of an inode that chmod(2), chown(2) and utimensat(2) change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Attributes {
    pub(crate) mode: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) atime_ns: i64,
    pub(crate) mtime_ns: i64,
    pub(crate) ctime_ns: i64,
}

impl Attributes {
    pub(crate) fn of(inode: &Inode) -> Self {
        let Inode { mode, uid, gid, atime_ns, mtime_ns, ctime_ns, .. } = *inode;
        Self { mode, uid, gid, atime_ns, mtime_ns, ctime_ns }
    }

    pub(crate) fn store(self, inode: &mut Inode) {
        let Self { mode, uid, gid, atime_ns, mtime_ns, ctime_ns } = self;
        *inode = Inode { mode, uid, gid, atime_ns, mtime_ns, ctime_ns, ..*inode };
    }
}

/// The attributes that inodes had before each of the two newest batches changed them.
#[derive(Debug, Default)]
pub(crate) struct AttributeHistory {
    newest_batch: Sequence,
    before_newest: BTreeMap<Ino, Attributes>,
    before_previous: BTreeMap<Ino, Attributes>,
}

impl AttributeHistory {
    pub(super) fn note_change(&mut self, ino: Ino, old: &Inode, batch: Sequence) {
        if batch != self.newest_batch {
            self.newest_batch = batch;
            self.before_previous = std::mem::take(&mut self.before_newest);
        }
        self.before_newest.entry(ino).or_insert_with(|| Attributes::of(old));
    }

    /// If a crash undoes the next transaction, the inode has one of these.
    pub(crate) fn possible_after_crash(&self, ino: Ino, current: Attributes) -> [Attributes; 3] {
        let before = |batch: &BTreeMap<Ino, Attributes>| batch.get(&ino).copied().unwrap_or(current);
        [before(&self.before_previous), before(&self.before_newest), current]
    }
}
