//! A file that is attached as a block device (`luna attach`). Some of its requests come through FUSE; with a [`Passthrough`], the kernel sends
//! the others to the LUN itself.
//!
//! Invariant: while a [`FlushBypass`] exists, every acknowledged change of the extent map is durable. So a flush of the LUN alone makes all
//! completed writes durable.

use crate::error::FsError;
use crate::file::OpenFile;
use crate::file::attach::bypass::{Counted, MoveWatcher};
use crate::file::attach::passthrough::Passthrough;
use crate::file::attach::region_counts::RegionCounts;
use crate::file::io::FileIo;
use crate::file::mirror::table::Entry;
use crate::file::open::open_inode::OpenInode;
use crate::file::pages::InodeAccess;
use crate::metadata::lock_names;
use luna_dlm::Mode;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Acquire, Ordering::Relaxed};
use std::task::Waker;

/// An attached file. It must exist before the first request of the device, and the file must stay open until it is dropped.
pub struct AttachedFile {
    io: Arc<FileIo>,
    inode: Arc<OpenInode>,
    /// The highest [`Served::requests`] so far.
    requests: AtomicU64,
    _counted: Counted,
}

/// Allows the kernel to send the flushes of the device straight to the LUN. Writes that change the map wait for the journal meanwhile.
pub struct FlushBypass(#[expect(dead_code, reason = "a guard: only its drop matters")] Counted);

/// What this process has done for a file since it was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Served {
    /// Reads and writes, except zeroes that left holes as they were: no direct mapping could serve those, and they outdate none.
    pub requests: u64,
    /// Writes other than overwrites, and ranges that were zeroed.
    pub changes: u64,
    /// Holes that were punched.
    pub discards: u64,
}

impl Drop for AttachedFile {
    fn drop(&mut self) {
        if let Some(mirror) = self.io.mirror.get() {
            // The file may have been attached again already.
            let mut is_first = true;
            mirror.table.lock().remove(self.inode.ino, |entry| entry == Entry::Attachment && std::mem::take(&mut is_first));
        }
    }
}

impl AttachedFile {
    pub(crate) fn new(io: &Arc<FileIo>, file: &OpenFile) -> Result<Self, FsError> {
        let hold = io.volume.locks.hold(file.inode.handle.name(), Mode::Cr).map_err(|e| FsError::Withdrawn(e.to_string()))?;
        // This loads the QoS limit of the image.
        io.map_from(&file.inode, &InodeAccess::Held(hold), 0)?;
        if let Some(mirror) = io.mirror.get() {
            mirror.table.lock().add(file.ino(), Entry::Attachment);
        }
        let attached = Self::without_limit(io, file);
        // The ring does not get the writes to an attached image, so older ones must not stay in it.
        let _no_appends = io.mirror.get().map(|_| io.require_appends(&file.inode)).transpose()?;
        io.empty_ring().map(|()| attached)
    }

    /// Never waits. The first transfer loads the QoS limit.
    pub(crate) fn without_limit(io: &Arc<FileIo>, file: &OpenFile) -> Self {
        file.inode.bypass.has_old_mtime.store(true, Relaxed);
        Self {
            io: Arc::clone(io),
            inode: Arc::clone(&file.inode),
            requests: AtomicU64::new(0),
            _counted: file.inode.bypass.attachments.add(),
        }
    }

    /// `waker` is woken when somebody starts to wait for the end of a [`Passthrough`]. It must not block.
    pub fn wake_when_wanted(&self, waker: &Waker) {
        self.inode.handle.set_holder(waker);
    }

    /// Waits until the kernel may use the blocks of the file. `watcher` learns of the inherited blocks that move later.
    ///
    /// # Errors
    /// `WouldBlock`: others need the file. Or this host has withdrawn, or the file cannot be read.
    pub fn passthrough(&self, watcher: &Arc<dyn MoveWatcher>) -> Result<Passthrough, FsError> {
        self.inode.bypass.watch(watcher);
        self.io.passthrough(&self.inode)
    }

    /// Makes a new modification time durable, unless a write has already done so. Call this before writes may bypass the daemon, and without a
    /// [`Passthrough`] that only the calling thread could end. Waits for other hosts.
    ///
    /// # Errors
    /// This host has withdrawn.
    pub fn store_first_mtime(&self) -> Result<(), FsError> {
        if !self.inode.bypass.has_old_mtime.load(Acquire) {
            return Ok(());
        }
        let hold = self.io.volume.locks.hold(self.inode.handle.name(), Mode::Ex).map_err(|e| FsError::Withdrawn(e.to_string()))?;
        self.io.store_first_mtime(&self.inode, &InodeAccess::Held(hold))
    }

    /// Waits for the journal.
    ///
    /// # Errors
    /// This host has withdrawn.
    pub fn bypass_flushes(&self) -> Result<FlushBypass, FsError> {
        // Register the bypass first. Then either a write sees it after its transaction, or this thread sees that transaction.
        let bypass = FlushBypass(self.inode.bypass.flush_bypasses.add());
        let seq = self.io.volume.last_change(&lock_names::inode(self.inode.ino));
        self.io.volume.sync_records_to(seq.unwrap_or(0)).map(|()| bypass)
    }

    /// The counters of this process.
    pub fn served(&self) -> Served {
        let bypass = &self.inode.bypass;
        // A sparse write is counted when it starts, but as a request only when it ends, so the difference alone could decrease.
        let requests = self.inode.usage.served().saturating_sub(bypass.sparse_writes.load(Relaxed));
        let requests = self.requests.fetch_max(requests, Relaxed).max(requests);
        Served { requests, changes: bypass.changes.load(Relaxed), discards: bypass.discards.load(Relaxed) }
    }

    /// The reads and writes that the kernel has served, as far as [`Passthrough::note_transfers`] has reported them.
    pub fn bypassed_requests(&self) -> u64 {
        self.inode.usage.bypassed()
    }

    /// Counts the reads and writes of this process in `counts`, until that is dropped or replaced.
    pub fn count_regions(&self, counts: &Arc<RegionCounts>) {
        self.inode.usage.count_regions(counts);
    }

    /// Whether the mount has the option `sync`, which a write that bypasses the daemon would ignore.
    pub fn is_synchronous(&self) -> bool {
        self.io.is_synchronous.load(Relaxed)
    }

    /// Whether the image had a limit (`luna limit`) when its inode was last read.
    pub fn has_limit(&self) -> bool {
        self.inode.limiter.has_limit.load(Relaxed)
    }
}
