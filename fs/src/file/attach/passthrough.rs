//! FUSE bypass: the kernel's direct access to the blocks of a file. `luna attach` maps the extents of an image into a block device, whose
//! I/O then does not involve the daemon.
//!
//! For other hosts and applications, a [`Passthrough`] is an overwrite with O_DIRECT that stays in flight: it has the inode lock in CW,
//! shared access to the file, and keeps pages out of the page cache. So any number of hosts can have one for the same file. Everything that
//! needs more than CW waits for it. Its owner must therefore end it when [`Passthrough::is_wanted`] is true, and is woken for that
//! (`AttachedFile::wake_when_wanted`).
//!
//! Invariants: until it is dropped, the written blocks from [`Passthrough::read_runs`] keep their location. An inherited block moves only
//! after the watchers of the file were notified (`bypass.rs`), and its old location keeps the data. This mapping is durable: otherwise a
//! power failure could lose data that the guest has flushed.

use crate::error::FsError;
use crate::file::attach::bypass::Counted;
use crate::file::io::FileIo;
use crate::file::open::io_lock::SharedGuard;
use crate::file::open::open_inode::OpenInode;
use crate::file::pages::{DirectWrite, InodeAccess};
use crate::metadata::extent::{self, Run, RunKind};
use crate::metadata::rule::Rule;
use crate::metadata::{inode, lock_names};
use crate::volume::{Ticket, Wait};
use luna_dlm::{Mode, Pin};
use luna_format::BLOCK_U64;
use luna_format::inode::Layout;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Runs read per transaction.
const MAX_RUNS: usize = 256;

/// Permission for the kernel to read and write the blocks of one file on the LUN. Drop it only when no such request is in flight.
pub struct Passthrough {
    io: Arc<FileIo>,
    inode: Arc<OpenInode>,
    /// The whole blocks of the file.
    blocks: u64,
    _counted: Counted,
    _no_pages: DirectWrite,
    _io_guard: SharedGuard,
    /// Other hosts that only read attributes do not take the lock.
    _pin: Pin,
    access: InodeAccess,
}

impl std::fmt::Debug for Passthrough {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Passthrough").field("ino", &self.inode.ino).finish_non_exhaustive()
    }
}

impl Passthrough {
    /// Passes the mapping of the whole blocks of the file to `visit`, in order and without gaps, and makes it durable. Addresses are blocks of the
    /// LUN. The kernel may use them only after this call has succeeded.
    ///
    /// # Errors
    /// `WouldBlock`: others needed the file before its map was read. Or this host has withdrawn, or the file cannot be read.
    pub fn read_runs(&self, mut visit: impl FnMut(Run)) -> Result<(), FsError> {
        let mut next_block = 0;
        while next_block < self.blocks {
            if self.is_wanted() {
                return Err(FsError::WouldBlock);
            }
            for run in self.io.load_runs(&self.inode, &self.access, next_block)? {
                next_block = run.logical + run.len;
                visit(run);
            }
        }
        if !self.io.disabled.contains(Rule::MapDurableBeforeBypass) {
            let volume = &self.io.volume;
            volume.sync_records_to(volume.last_change(&lock_names::inode(self.inode.ino)).unwrap_or(0))?;
        }
        Ok(())
    }

    /// All runs of [`Self::read_runs`].
    #[cfg(test)]
    pub(in crate::file) fn runs(&self) -> Vec<Run> {
        let mut runs = Vec::new();
        self.read_runs(|run| runs.push(run)).expect("the map can be read");
        runs
    }

    /// Whether this permission must end: another host or an application on this host waits for that, or the file may have been given a QoS
    /// limit, or needs a new writer epoch.
    pub fn is_wanted(&self) -> bool {
        let inode = &self.inode;
        let is_awaited = !inode.handle.available_mode().covers(Mode::Cw) || inode.io_lock.is_wanted() || inode.pages.has_parked();
        is_awaited || !self.io.is_marked_for_write(inode) || !inode.cache.read().loaded || inode.limiter.has_limit.load(Ordering::Relaxed)
    }

    /// The kernel has served more reads and writes: number, bytes and total nanoseconds. Writes set the modification time.
    pub fn note_transfers(&self, reads: [u64; 3], writes: [u64; 3]) {
        self.inode.usage.add_bypassed(reads, writes);
        if writes[0] > 0 {
            self.inode.note_write(self.io.volume.now_ns());
            // The periodic flush of the LUN runs only after writes that it knows of.
            self.io.volume.note_data_write_of(self.inode.ino);
        }
    }
}

impl Drop for Passthrough {
    /// Makes the next fsync or lock release flush the LUN.
    fn drop(&mut self) {
        self.io.volume.note_data_write_of(self.inode.ino);
    }
}

impl FileIo {
    /// Waits until the kernel may use the blocks of a file.
    pub(in crate::file) fn passthrough(self: &Arc<Self>, inode: &Arc<OpenInode>) -> Result<Passthrough, FsError> {
        let name = lock_names::inode(inode.ino);
        let withdrawn = |e: luna_dlm::LockError| FsError::Withdrawn(e.to_string());
        let (hold, no_pages) = loop {
            self.volume.check_active()?;
            self.mark(inode, Wait::Yes, &Ticket::default())?;
            let hold = self.volume.locks.hold(&name, Mode::Cw).map_err(withdrawn)?;
            if let Some(no_pages) = inode.pages.try_direct_write() {
                break (hold, no_pages);
            }
            // Cached pages can be invalidated only under EX.
            drop(hold);
            let exclusive = self.volume.locks.hold(&name, Mode::Ex).map_err(withdrawn)?;
            let no_pages = inode.pages.direct_write();
            // This fails if another host is already waiting for the lock.
            if let Some(hold) = inode.handle.try_hold(Mode::Cw) {
                break (hold, no_pages);
            }
            drop((no_pages, exclusive));
        };
        let access = InodeAccess::Held(hold);
        let io_guard = self.lock_shared(inode);
        // A defragmentation must see every write.
        if inode.write_tracker.is_active() || !self.is_marked_for_write(inode) {
            return Err(FsError::WouldBlock);
        }
        // This also loads the QoS limit of the image.
        let blocks = self.map_from(inode, &access, 0)?.size / BLOCK_U64;
        Ok(Passthrough {
            io: Arc::clone(self),
            inode: Arc::clone(inode),
            blocks,
            _counted: inode.bypass.passthroughs.add(),
            _no_pages: no_pages,
            _io_guard: io_guard,
            _pin: inode.handle.pin(),
            access,
        })
    }

    /// The runs of the whole blocks after `from`, at most [`MAX_RUNS`].
    fn load_runs(&self, inode: &OpenInode, access: &InodeAccess, from: u64) -> Result<Vec<Run>, FsError> {
        let ran = self.transact(inode, access, Wait::Yes, |tx| {
            let i = inode::get(tx, inode.ino)?;
            let len = (i.size / BLOCK_U64).saturating_sub(from);
            match Layout::from_u8(i.layout) {
                Some(Layout::Extents | Layout::ExtentTree) => extent::map(tx, inode.ino, from, len, MAX_RUNS),
                _ => Ok(vec![Run { logical: from, len, kind: RunKind::Hole }]),
            }
        })?;
        ran.map(|(value, _)| value).ok_or(FsError::WouldBlock)
    }
}
