//! The file system's part of `luna freeze` on one host: makes everything durable, and brings changes to rest.
//!
//! The order is [`Fs::flush_caches`], [`Fs::hold_writes`], [`Fs::finish_writes`], [`HeldWrites::stop_metadata`], [`Fs::write_back_metadata`], the
//! caller's write barrier, and [`Fs::flush_lun`]. Afterwards nothing is dirty, so this host can release its locks to readers without writing.
//!
//! This takes no cluster lock. The lock of a failed host stays blocked until its recovery, which may take any time, but
//! each host must be able to thaw by itself.
//!
//! Invariant: the functions that change a state never wait, and those that wait change no state. So a host can thaw while one of them hangs.

use super::Fs;
use crate::error::FsError;
use crate::file::open::open_inode::OpenInode;
use crate::volume::Wait;
use luna_dlm::Mode;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

/// A write that has passed the gate may still have been waiting for its locks during the first pass.
const PASSES: u32 = 2;

/// The writes of applications wait until this is dropped. A file system must not have two of these at a time.
#[derive(Debug)]
pub struct HeldWrites(Arc<Fs>);

impl HeldWrites {
    /// Makes changes of metadata wait as well.
    pub fn stop_metadata(&self) {
        self.0.volume.is_frozen.store(true, Ordering::Release);
    }
}

impl Drop for HeldWrites {
    fn drop(&mut self) {
        self.0.volume.is_frozen.store(false, Ordering::Release);
        self.0.io.open_gate();
    }
}

impl Fs {
    /// Makes everything durable that applications on this host have written before the call, even through mappings. Writers keep running.
    ///
    /// # Errors
    /// The LUN is full or has failed, or this host has withdrawn.
    pub fn flush_caches(&self) -> Result<(), FsError> {
        self.without_losses(|inode| {
            self.io.write_back_pages(inode)?;
            self.write_buffered_appends(inode)?;
            if inode.handle.available_mode() == Mode::Ex {
                self.io.write_mtime(inode, Wait::No)?;
            }
            Ok(())
        })?;
        // Writes with FUSE bypass are not counted, so the flush must be forced.
        self.volume.note_data_write();
        self.volume.sync_all()
    }

    /// Makes new writes of applications wait.
    pub fn hold_writes(self: &Arc<Self>) -> HeldWrites {
        self.io.close_gate();
        HeldWrites(Arc::clone(self))
    }

    /// Writes and closes all append buffers, and waits up to `timeout` for the writes in progress. One that takes longer has had no reply, so it
    /// may be missing from a copy; it only delays the readers of its file until the thaw.
    ///
    /// # Errors
    /// Those of [`Self::flush_caches`].
    pub fn finish_writes(&self, timeout: Duration) -> Result<(), FsError> {
        let deadline = Instant::now() + timeout;
        self.without_losses(|inode| {
            self.write_buffered_appends(inode)?;
            self.io.close_appends(inode);
            Ok(())
        })?;
        for _ in 0..PASSES {
            let (running, finished) = channel::<()>();
            let is_written = |inode: &Arc<OpenInode>| {
                inode.writers.load(Ordering::Acquire) > 0 || inode.pending_mtime.load(Ordering::Acquire) != 0 || inode.is_relocating()
            };
            for inode in self.inodes.all().into_iter().filter(is_written).filter_map(|inode| self.inodes.get_used(inode.ino)) {
                let io = Arc::clone(&self.io);
                let running = running.clone();
                self.pool.spawn(move || {
                    inode.finish_relocation();
                    if let Err(error) = io.finish_writes_to(&inode) {
                        tracing::debug!(ino = inode.ino, %error, "cannot store the modification time before a freeze");
                    }
                    drop(running);
                });
            }
            drop(running);
            // Nothing is ever sent: the wait ends when the last job has dropped its sender.
            let _ = finished.recv_timeout(deadline.saturating_duration_since(Instant::now()));
        }
        Ok(())
    }

    /// Makes all committed changes durable, and writes them to their home blocks.
    ///
    /// # Errors
    /// The LUN has failed, or this host has withdrawn.
    pub fn write_back_metadata(&self) -> Result<(), FsError> {
        self.volume.flush_changes()?;
        self.volume.write_back_all()
    }

    /// Makes all completed writes durable, without writing anything.
    ///
    /// # Errors
    /// The LUN has failed, this host has withdrawn, or appended data is still buffered.
    pub fn flush_lun(&self) -> Result<(), FsError> {
        if self.io.has_appended() {
            return Err(FsError::Invalid("appended data is still buffered"));
        }
        self.volume.note_data_write();
        self.volume.flush_data()?;
        self.volume.check_active()
    }

    pub(super) fn write_buffered_appends(&self, inode: &Arc<OpenInode>) -> Result<(), FsError> {
        if self.io.has_stuck_appends(inode) { Err(FsError::NoSpace) } else { Ok(()) }
    }

    /// Calls `flush` for each open file. Fails if the LUN has rejected appended data meanwhile, which is otherwise reported only by fsync(2).
    fn without_losses(&self, flush: impl Fn(&Arc<OpenInode>) -> Result<(), FsError>) -> Result<(), FsError> {
        let losses = self.io.losses.count();
        self.inodes.all().iter().filter_map(|inode| self.inodes.get_used(inode.ino)).try_for_each(|inode| flush(&inode))?;
        if self.io.losses.count() == losses { Ok(()) } else { Err(FsError::Lost) }
    }
}
