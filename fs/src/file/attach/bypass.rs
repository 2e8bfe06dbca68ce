//! What the data path must know about a file whose I/O may bypass FUSE (`attached.rs`).

use crate::metadata::extent::{Run, RunKind};
use luna_lun::{Turn, Waiter};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Weak};

/// Is notified before inherited blocks are remapped or punched out.
pub trait MoveWatcher: Send + Sync {
    /// Once this returns, no new read of these blocks may go to their old location. Must not wait for requests to the file.
    fn before_move(&self, runs: &[Run]);
}

/// The FUSE bypass state of an open inode.
pub(crate) struct Bypass {
    /// Attachments of the file on this host.
    pub(in crate::file) attachments: Count,
    /// The kernel may write blocks that this process knows nothing about.
    pub(in crate::file) passthroughs: Count,
    /// Flushes of a guest do not reach this process.
    pub(in crate::file) flush_bypasses: Count,
    /// No write has stored a modification time since the file was attached.
    pub(in crate::file) has_old_mtime: AtomicBool,
    /// Writes other than overwrites, and ranges that were zeroed.
    pub(in crate::file) changes: AtomicU64,
    /// Writes of zeroes that left the holes in their range as they were.
    pub(in crate::file) sparse_writes: AtomicU64,
    /// Holes that were punched.
    pub(in crate::file) discards: AtomicU64,
    /// Locked from a notification until its transaction has ended.
    watchers: Turn<Vec<Weak<dyn MoveWatcher>>>,
}

/// How many [`Counted`] exist.
#[derive(Default)]
pub(in crate::file) struct Count(Arc<AtomicU32>);

/// Counts until it is dropped.
pub(in crate::file) struct Counted(Arc<AtomicU32>);

impl Count {
    pub(in crate::file) fn add(&self) -> Counted {
        self.0.fetch_add(1, SeqCst);
        Counted(Arc::clone(&self.0))
    }

    pub(in crate::file) fn has_any(&self) -> bool {
        self.0.load(SeqCst) > 0
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.fetch_sub(1, SeqCst);
    }
}

impl Bypass {
    pub(in crate::file) fn new(waiter: Option<Waiter>) -> Self {
        Self {
            attachments: Count::default(),
            passthroughs: Count::default(),
            flush_bypasses: Count::default(),
            has_old_mtime: AtomicBool::new(false),
            changes: AtomicU64::new(0),
            sparse_writes: AtomicU64::new(0),
            discards: AtomicU64::new(0),
            watchers: Turn::new(Vec::new(), waiter),
        }
    }

    /// Registers a watcher for as long as it exists. Every move is either in the extent map when this returns, or is reported to the
    /// watcher.
    pub(in crate::file) fn watch(&self, watcher: &Arc<dyn MoveWatcher>) {
        let mut watchers = self.watchers.take();
        watchers.retain(|other| other.strong_count() > 0);
        watchers.push(Arc::downgrade(watcher));
    }

    /// Notifies the watchers of the inherited blocks among `runs`, then calls `change`, which remaps them or punches them out.
    pub(in crate::file) fn move_blocks<'a, T>(&self, runs: impl Iterator<Item = &'a Run>, change: impl FnOnce() -> T) -> T {
        let moved: Vec<Run> =
            runs.filter(|run| matches!(run.kind, RunKind::Staged(_) | RunKind::Spare { .. } | RunKind::Inherited(_))).copied().collect();
        if moved.is_empty() {
            return change();
        }
        let watchers = self.watchers.take();
        watchers.iter().filter_map(Weak::upgrade).for_each(|watcher| watcher.before_move(&moved));
        change()
    }
}
