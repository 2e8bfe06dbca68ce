//! fsync(2) of files and directories.
//!
//! Invariant: after the reply everything written before the call is durable, even if another host wrote it.
//!
//! **A target that has lost its cache.** The host that wrote the lost data learns it from its next flush, and withdraws. A flush of a host
//! that only reads the file succeeds. So after a loss, its first fsync of each handle takes the lock from the hosts that write the file. A
//! host flushes before it gives up a lock, and if that fails, the lock comes free by its recovery. So the fsync fails if a host has failed
//! since the loss, or since the file was opened. It need not have been a writer of this file: one error too many is better than one too few.
//!
//! That is not true for the disk of a guest, which this host writes. There only lost data of this host is an error.
//!
//! A failure that came before the loss does not count. To know the order, each host flushes once when another one has failed: a connection
//! without requests does not notice a loss.

use super::OpenFile;
use super::io::FileIo;
use super::losses::{HandleCache, KnownLosses};
use super::open_inode::OpenInode;
use crate::error::FsError;
use crate::metadata::lock_names;
use crate::metadata::rule::Rule;
use crate::volume::Wait;
use luna_dlm::{Mode, Name};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// After this time, each host has flushed or was evicted that had written something before a loss: no lease is longer. So who opens a file later needs
/// not ask the others, and a host that fails then has another reason.
const SETTLED: Duration = Duration::from_secs(2 * 3600);

impl FileIo {
    fn newest_failure(&self) -> u64 {
        self.volume.newest_failure.get().map_or(0, |newest| newest())
    }

    pub(crate) fn new_handle_cache(&self) -> HandleCache {
        let known = self.follow_losses();
        let is_settled = self.volume.monotonic().saturating_sub(known.noticed) > SETTLED;
        HandleCache { losses: AtomicU64::new(if is_settled { known.count } else { 0 }), failure: self.newest_failure() }
    }

    /// Called every second. If a host has failed, finds out whether the target had lost its cache before.
    pub(crate) fn follow_failures(&self) {
        let (failure, known) = (self.newest_failure(), self.cache_losses.0.lock().newest_failure);
        if failure != known && self.volume.disk.flush().is_ok() {
            self.follow_losses();
            self.cache_losses.0.lock().newest_failure = failure;
        }
    }

    fn follow_losses(&self) -> KnownLosses {
        let count = self.volume.disk.cache_losses();
        let mut known = self.cache_losses.0.lock();
        if known.count != count {
            (known.count, known.failure_before, known.noticed) = (count, known.newest_failure, self.volume.monotonic());
        }
        *known
    }

    /// Fails if this host only reads the file, and the target may have lost data of another host. `None`: it would have to wait for that
    /// host, but `wait` is [`Wait::No`].
    fn check_other_hosts(&self, file: &OpenFile, wait: Wait) -> Result<Option<()>, FsError> {
        let known = self.follow_losses();
        // the usage is counted after the reply
        let has_written = file.inode.recently_written.load(Ordering::Relaxed) || file.inode.usage.has_written();
        if has_written || file.cache.losses.load(Ordering::Acquire) == known.count {
            return Ok(Some(()));
        }
        let name = file.inode.handle.name();
        if self.volume.locks.try_hold(name, Mode::Pr).is_none() {
            if wait != Wait::Yes {
                return Ok(None);
            }
            drop(self.volume.locks.hold(name, Mode::Pr).map_err(|e| FsError::Withdrawn(e.to_string()))?);
        }
        file.cache.losses.store(known.count, Ordering::Release);
        let is_lost = self.newest_failure() > known.failure_before.max(file.cache.failure);
        if is_lost { Err(FsError::Lost) } else { Ok(Some(())) }
    }

    /// fsync(2) and fdatasync(2) of an open file. Also fails if data was lost before. For the result, see [`Self::sync_file`].
    pub(crate) fn sync_handle(&self, file: &OpenFile, data_only: bool, wait: Wait) -> Result<Option<()>, FsError> {
        if self.sync_file(&file.inode, data_only, wait)?.is_none() || self.check_other_hosts(file, wait)?.is_none() {
            return Ok(None);
        }
        self.report_lost(file).map(Some)
    }

    /// Fails if appended data of the file was lost, once for each handle.
    pub(crate) fn report_lost(&self, file: &OpenFile) -> Result<(), FsError> {
        self.losses.check(file.ino(), &file.known_lost, true)
    }

    /// The error that the next fsync(2) of this handle will report.
    pub(crate) fn lost(&self, file: &OpenFile) -> Option<FsError> {
        self.losses.check(file.ino(), &file.known_lost, false).err()
    }

    /// Fails if appended data of the file was lost and no program knows it.
    pub(crate) fn report_unknown_loss(&self, ino: luna_format::Ino) -> Result<(), FsError> {
        self.losses.check(ino, &self.losses.reported(ino).into(), true)
    }

    /// Another host may have changed the inode and not written back yet. It does so when it releases its EX lock, so getting CR is enough.
    /// Returns `false` if that would have to wait, but `wait` is [`Wait::No`].
    fn wait_for_write_back(&self, name: &Name, wait: Wait) -> Result<bool, FsError> {
        if self.volume.locks.try_hold(name, Mode::Cr).is_some() {
            return Ok(true);
        }
        if wait == Wait::Yes {
            drop(self.volume.locks.hold(name, Mode::Cr).map_err(|e| FsError::Withdrawn(e.to_string()))?);
        }
        Ok(wait == Wait::Yes)
    }

    /// fsync(2) and fdatasync(2): makes the data and the metadata that leads to it durable, whichever host wrote them. `None`: it would
    /// have to wait for another host, but `wait` is [`Wait::No`].
    pub(crate) fn sync_file(&self, inode: &Arc<OpenInode>, data_only: bool, wait: Wait) -> Result<Option<()>, FsError> {
        if !self.wait_for_write_back(inode.handle.name(), wait)? {
            return Ok(None);
        }
        if !self.disabled.contains(Rule::FlushAppendsOnFsync) && !self.flush_appends(inode, wait) {
            return Ok(None);
        }
        if !data_only && inode.pending_mtime.load(Ordering::Acquire) != 0 {
            if inode.handle.available_mode() == Mode::Ex {
                self.write_mtime(inode, Wait::No)?;
            } else {
                self.publish_mtime(inode);
            }
        }
        // below PR other hosts may have written since the last flush, and this host does not know; so may the kernel: force a flush
        let is_passed = inode.bypass.passthroughs.has_any() && !self.disabled.contains(Rule::FlushDirectWritesOnFsync);
        if is_passed || !inode.handle.available_mode().covers(Mode::Pr) {
            self.volume.note_data_write_of(inode.ino);
        }
        let seq = self.volume.last_change(&lock_names::inode(inode.ino)).unwrap_or(0);
        self.volume.sync_file_to(inode.ino, seq).map(Some)
    }

    /// fsync(2) of a directory: makes its entries durable. `None`: it would have to wait for another host, but `wait` is [`Wait::No`].
    pub(crate) fn sync_dir(&self, ino: luna_format::Ino, wait: Wait) -> Result<Option<()>, FsError> {
        if !self.wait_for_write_back(&lock_names::inode(ino), wait)? {
            return Ok(None);
        }
        let seq = self.volume.last_change(&lock_names::inode(ino)).unwrap_or(0);
        self.volume.sync_records_to(seq).map(Some)
    }

    /// Puts the pending modification time into the value block of the lock. Other hosts that share the file read it there.
    pub(crate) fn publish_mtime(&self, inode: &OpenInode) {
        if let Some(value) = inode.mtime_value() {
            self.volume.locks.contribute(&lock_names::inode(inode.ino), &value);
        }
    }
}
