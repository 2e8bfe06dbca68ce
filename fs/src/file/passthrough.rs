//! Access of the kernel to the blocks of a file, past this process. `luna attach` maps the extents of a disk file into a block device, and
//! then the kernel alone moves the data.
//!
//! For other hosts and programs, a [`Passthrough`] is an overwrite with O_DIRECT that stays in flight: it has the inode lock in CW, shared
//! access to the file, and keeps pages out of the page cache. So any number of hosts can have one for the same file. All that needs more
//! than CW waits for it. Its owner must therefore call [`Passthrough::is_wanted`] often, and end it when the result is true.
//!
//! Invariants: all blocks in [`Passthrough::runs`] keep their place and their state until it is dropped, and this mapping is durable.
//! Otherwise a power failure could lose data that the guest has flushed.

use super::extent_cache::clip;
use super::io::FileIo;
use super::io_lock::SharedGuard;
use super::open_inode::OpenInode;
use super::pages::{DirectWrite, InodeAccess};
use crate::error::FsError;
use crate::metadata::extent::{self, Run, RunKind};
use crate::metadata::{inode, lock_names};
use crate::volume::{Needs, Wait};
use luna_dlm::{Mode, Pin};
use luna_format::BLOCK_U64;
use luna_format::inode::{Layout, S_IFMT, S_IFREG};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long one call of [`FileIo::fill`] writes zeroes. All others wait for the file during this time.
const FILL_TIME: Duration = Duration::from_millis(100);
/// Blocks per request for zeroes (4 MiB).
const FILL_PIECE: u64 = 1 << 10;
/// Runs read per transaction.
const MAX_RUNS: usize = 256;

/// Permission for the kernel to read and write the blocks of one file on the LUN. Drop it only when no such request is in flight.
pub struct Passthrough {
    io: Arc<FileIo>,
    inode: Arc<OpenInode>,
    size: u64,
    runs: Vec<Run>,
    _no_pages: DirectWrite,
    _io_guard: SharedGuard,
    /// Other hosts that only read attributes do not take the lock.
    _pin: Pin,
    _access: InodeAccess,
}

impl std::fmt::Debug for Passthrough {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Passthrough").field("ino", &self.inode.ino).field("size", &self.size).finish_non_exhaustive()
    }
}

impl Passthrough {
    /// Size of the file in bytes.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// The mapping of the whole blocks of the file, in order and without gaps. Addresses are blocks of the LUN.
    pub fn runs(&self) -> &[Run] {
        &self.runs
    }

    /// Whether another host, or a program on this host, waits until this permission ends.
    pub fn is_wanted(&self) -> bool {
        !self.inode.handle.available_mode().covers(Mode::Cw) || self.inode.io_lock.is_wanted() || self.inode.pages.has_parked()
    }

    /// The kernel has written to the blocks. Sets the modification time, and makes the next fsync or lock release flush the LUN.
    pub fn note_writes(&self) {
        self.inode.note_write(self.io.volume.now_ns());
        self.io.volume.note_data_write_of(self.inode.ino);
    }
}

impl FileIo {
    /// Waits until the kernel may use the blocks of a file.
    pub(crate) fn passthrough(self: &Arc<Self>, inode: &Arc<OpenInode>) -> Result<Passthrough, FsError> {
        let name = lock_names::inode(inode.ino);
        let withdrawn = |e: luna_dlm::LockError| FsError::Withdrawn(e.to_string());
        let (hold, no_pages) = loop {
            self.volume.check_active()?;
            let hold = self.volume.locks.hold(&name, Mode::Cw).map_err(withdrawn)?;
            if let Some(no_pages) = inode.pages.try_direct_write() {
                break (hold, no_pages);
            }
            // cached pages can be invalidated only under EX
            drop(hold);
            let exclusive = self.volume.locks.hold(&name, Mode::Ex).map_err(withdrawn)?;
            let no_pages = inode.pages.direct_write();
            // not available if another host already waits for the lock
            if let Some(hold) = inode.handle.try_hold(Mode::Cw) {
                break (hold, no_pages);
            }
            drop((no_pages, exclusive));
        };
        let access = InodeAccess::Held(hold);
        let io_guard = self.lock_shared(inode);
        let (size, mut runs) = self.load_runs(inode, &access, 0)?;
        while let Some(end) = runs.last().map(|r| r.logical + r.len).filter(|end| *end < size / BLOCK_U64) {
            runs.extend(self.load_runs(inode, &access, end)?.1);
        }
        if let Some(seq) = self.volume.last_change(&name).filter(|seq| *seq > self.volume.journal.durable()) {
            self.volume.sync_to(seq)?;
        }
        let _pin = inode.handle.pin();
        let (io, inode) = (Arc::clone(self), Arc::clone(inode));
        Ok(Passthrough { io, inode, size, runs, _no_pages: no_pages, _io_guard: io_guard, _pin, _access: access })
    }

    /// The file size, and the runs of the whole blocks after `from`, at most [`MAX_RUNS`].
    fn load_runs(&self, inode: &OpenInode, access: &InodeAccess, from: u64) -> Result<(u64, Vec<Run>), FsError> {
        let ran = self.transact(inode, access, Wait::Yes, |tx| {
            let i = inode::get(tx, inode.ino)?;
            if i.mode & S_IFMT != S_IFREG {
                return Err(FsError::Invalid("not a regular file").into());
            }
            let len = (i.size / BLOCK_U64).saturating_sub(from);
            let has_blocks = matches!(Layout::from_u8(i.layout), Some(Layout::Extents | Layout::ExtentTree));
            Ok((
                i.size,
                match len {
                    0 => Vec::new(),
                    _ if has_blocks => extent::map(tx, inode.ino, from, len, MAX_RUNS)?,
                    _ => vec![Run { logical: from, len, kind: RunKind::Hole }],
                },
            ))
        })?;
        Ok(ran.ok_or(FsError::WouldBlock)?.0)
    }

    /// Allocates holes in `from..to`, writes zeroes to all blocks there that were never written, and marks them as written. Copies lent
    /// blocks. Does a part of the work, and returns the block from which the next call continues, or `None` at the end.
    ///
    /// Needs EX and the exclusive I/O lock: a program could write to the same blocks at the same time.
    pub(crate) fn fill(&self, inode: &Arc<OpenInode>, from: u64, to: u64) -> Result<Option<u64>, FsError> {
        let next = self.with_ex(inode, Wait::Yes, |access| {
            let (_, runs) = self.load_runs(inode, access, from)?;
            // the file may have become shorter
            let Some(end) = runs.last().map(|r| (r.logical + r.len).min(to)) else { return Ok(Some(to)) };
            if let Some(hole) = runs.iter().find(|r| r.kind == RunKind::Hole && r.logical < end) {
                self.allocate_holes(inode, access, (hole.logical, end.min(hole.logical + hole.len)), to, Wait::Yes)?;
                return Ok(Some(from));
            }
            if let Some(lent) = runs.iter().find(|r| matches!(r.kind, RunKind::Lent(_)) && r.logical < end) {
                let upto = end.min(lent.logical + lent.len.min(FILL_PIECE));
                self.copy_lent(inode, access, (lent.logical.max(from), upto), Wait::Yes)?;
                return Ok(Some(from));
            }
            let (begun, mut zeroed) = (Instant::now(), Vec::new());
            for run in runs.iter().filter_map(|r| clip(r, from, end)) {
                let RunKind::Unwritten(at) = run.kind else { continue };
                for done in (0..run.len).step_by(FILL_PIECE as usize) {
                    if !zeroed.is_empty() && begun.elapsed() > FILL_TIME {
                        return self.mark_written(inode, access, &zeroed);
                    }
                    let len = (run.len - done).min(FILL_PIECE);
                    self.volume.disk.write_zeroes((at + done) * BLOCK_U64, len * BLOCK_U64)?;
                    zeroed.push((run.logical + done, len));
                }
            }
            self.mark_written(inode, access, &zeroed)?;
            Ok(Some(end))
        })?;
        Ok(next.filter(|at| *at < to))
    }

    /// Marks zeroed pieces as written: first block and length. Returns the end of the last one.
    fn mark_written(&self, inode: &OpenInode, access: &InodeAccess, zeroed: &[(u64, u64)]) -> Result<Option<u64>, FsError> {
        self.volume.note_data_write_of(inode.ino);
        let held = access.held_locks(&inode.handle);
        self.volume.run_given(&held, &mut Needs::new(), Wait::Yes, |tx| {
            zeroed.iter().try_for_each(|(first, len)| extent::convert(tx, inode.ino, *first, *len))
        })?;
        Ok(zeroed.last().map(|(first, len)| first + len))
    }
}
