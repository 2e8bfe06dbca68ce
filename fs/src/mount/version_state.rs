//! What a mount remembers about snapshot commands in progress.

use luna_format::Ino;
use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

/// Who can read a file: its read permissions, owner and group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Readers(pub(super) u32, pub(super) u32, pub(super) u32);

impl Readers {
    pub(crate) fn of(mode: u32, uid: u32, gid: u32) -> Self {
        Self(mode & 0o444, uid, gid)
    }
}

/// A file as it was when the command began.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct File {
    pub(crate) ino: Ino,
    pub(crate) generation: u64,
    /// Who could read it when the caller has shown that it can. `None`: the caller has it open, or may write it.
    pub(crate) readers: Option<Readers>,
}

impl File {
    pub(crate) fn new(ino: Ino, generation: u64) -> Self {
        Self { ino, generation, readers: None }
    }
}

/// Disks and their future snapshots, by caller and group, with the time of the first one.
pub(super) type Announced = HashMap<(u32, u64), (Duration, Vec<(File, File)>)>;

/// Deleted snapshots whose blocks other versions get.
#[derive(Default)]
pub(super) struct HandOvers {
    pub(super) waiting: BTreeSet<Ino>,
    pub(super) running: BTreeSet<Ino>,
    pub(super) threads: usize,
    /// The sweeps that are queued or running.
    pub(super) sweeps: usize,
}

impl HandOvers {
    pub(super) fn is_busy(&self) -> bool {
        self.threads > 0 || self.sweeps > 0
    }

    /// The next one for a thread. `None`: the thread ends.
    pub(super) fn begin(&mut self) -> Option<Ino> {
        let next = self.waiting.pop_first();
        self.running.extend(next);
        self.threads -= usize::from(next.is_none());
        next
    }
}
