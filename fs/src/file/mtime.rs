//! Modification times of data writes, which reach the inode later; and work after the last close of a file.
//!
//! Invariants:
//! - A pending time is stored only if it is newer than the inode's change time. Otherwise it would replace a time that a program has set
//!   after the write.
//! - The background round stores a pending time at once, and then at most every [`STORE_INTERVAL`]. If a host fails, only the times since
//!   then are lost.
//! - Storing a time in the background neither waits for the transfers of this host nor delays them, and leaves the cached size and extents
//!   valid. So it works under a `Passthrough`, and does not revoke it. It fails while another host uses the file.
//!
//! A pending time travels to the other hosts in the value block of the lock. Each change of the inode stores it (`Tx::change`).

use super::io::FileIo;
use super::pages::InodeAccess;
use crate::error::{FsError, Step};
use crate::file::open_inode::{OpenInode, OpenInodeRef};
use crate::metadata::transaction::{LockModes, Tx};
use crate::metadata::{change_time, extent, inode, lock_names};
use crate::volume::{Needs, RunResult, Wait, forget_groups};
use luna_dlm::{Mode, ValueBlock};
use luna_format::inode::{FLAG_PREALLOCATED, FLAG_RETAINED, STAGED};
use luna_format::{BLOCK_U64, Ino};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Extents freed per transaction.
pub(super) const PUNCH_STEP: usize = 512;

/// The longest time until a pending modification time is stored, and the shortest between two attempts for one file.
const STORE_INTERVAL: Duration = Duration::from_secs(30);

/// Stores a pending modification time in the inode. Needs EX.
fn store_mtime(tx: &mut Tx<'_>, ino: Ino, pending: i64) -> Step<()> {
    let i = inode::get(tx, ino)?;
    let now = tx.now_ns;
    // The retention period of a deleted image starts again with each write.
    if (i.nlink > 0 || i.flags & FLAG_RETAINED != 0) && change_time::is_newer(pending, i.ctime_ns, now) {
        inode::update(tx, ino, |i| change_time::store_mtime(i, pending, now))?;
    }
    Ok(())
}

impl OpenInode {
    /// Called once a second. While a program writes the file, its lock is pinned, also between two writes: a host that only reads
    /// attributes then does not take it away. A file that is only open for writing is not pinned, so other hosts can cache its attributes.
    pub(crate) fn update_pin(&self) {
        let written = self.recently_written.swap(false, Ordering::Relaxed);
        let mut pin = self.pin.lock();
        if !written {
            *pin = None;
        } else if pin.is_none() {
            *pin = Some(self.handle.pin());
        }
    }

    /// The pending modification time as the value block of the lock.
    pub(crate) fn mtime_value(&self) -> Option<ValueBlock> {
        let pending = u64::try_from(self.pending_mtime.load(Ordering::Acquire)).unwrap_or(0);
        (pending != 0).then_some([pending, 0, 0, 0])
    }
}

/// Frees some of the places that no write has used. Returns whether all are free.
fn punch_staged(tx: &mut Tx<'_>, ino: Ino) -> Step<bool> {
    let i = inode::get(tx, ino)?;
    let has_blocks = i.family != 0 && i.has_extents();
    let end = if has_blocks { extent::end_of_allocation(tx, ino)? } else { 0 };
    Ok(end <= STAGED || extent::punch_unused(tx, ino, STAGED, end, PUNCH_STEP)?.is_none())
}

impl FileIo {
    /// Stores the pending modification time in the inode. Returns `false` if that would have to wait, but `wait` is [`Wait::No`].
    pub(crate) fn write_mtime(&self, inode: &OpenInode, wait: Wait) -> Result<bool, FsError> {
        let needs = Needs::from([(lock_names::inode(inode.ino), Mode::Ex)]);
        self.write_mtime_with(inode, &LockModes::new(), needs, wait)
    }

    /// `given` and `needs`: see `Volume::run_given`.
    pub(super) fn write_mtime_with(&self, inode: &OpenInode, given: &LockModes, mut needs: Needs, wait: Wait) -> Result<bool, FsError> {
        let pending = inode.pending_mtime.load(Ordering::Acquire);
        if pending == 0 {
            return Ok(true);
        }
        match self.volume.run_given(given, &mut needs, wait, |tx| store_mtime(tx, inode.ino, pending)) {
            Ok(RunResult::WouldWait) => return Ok(false),
            Ok(RunResult::Done(..)) | Err(FsError::Stale) => {}
            Err(e) => return Err(e),
        }
        let _ = inode.pending_mtime.compare_exchange(pending, 0, Ordering::AcqRel, Ordering::Acquire);
        Ok(true)
    }

    /// Stores the newest modification time, of this host or another one, while the lock is being released. Takes no lock, uses `held`.
    pub(crate) fn write_mtime_on_release(&self, ino: Ino, inode: Option<&OpenInode>, held: &LockModes) -> Result<(), FsError> {
        let own = inode.map_or(0, |n| n.pending_mtime.load(Ordering::Acquire));
        let pending = self.volume.pending_mtime(ino).max(own);
        if pending != 0 {
            match self.volume.run_under(held, |tx| store_mtime(tx, ino, pending)) {
                Ok(()) | Err(FsError::Stale) => {}
                // only the time of this file is lost: an error would withdraw the host
                Err(e @ (FsError::Corrupt(_) | FsError::Damaged { .. })) => {
                    tracing::warn!(ino, error = %e, "cannot store the modification time of a file");
                }
                Err(e) => return Err(e),
            }
        }
        if let Some(inode) = inode {
            let _ = inode.pending_mtime.compare_exchange(own, 0, Ordering::AcqRel, Ordering::Acquire);
        }
        Ok(())
    }

    /// Called once a second, with the time since the mount: stores the pending modification time, unless that was tried within the last
    /// [`STORE_INTERVAL`]. Does not wait for other hosts. An error concerns only this file, so it must not end the background round.
    pub(crate) fn write_mtime_if_due(self: &Arc<Self>, inode: OpenInodeRef, now: Duration) {
        if now < *inode.mtime_due.lock() {
            return;
        }
        let has_ex = inode.handle.available_mode() == Mode::Ex;
        match has_ex.then(|| self.write_mtime(&inode, Wait::No)) {
            Some(Ok(false)) => return,
            Some(Err(e)) => tracing::warn!(ino = inode.ino, error = %e, "cannot store the modification time of an open file"),
            Some(Ok(true)) | None => {}
        }
        *inode.mtime_due.lock() = now + STORE_INTERVAL;
        if !has_ex {
            let io = Arc::clone(self);
            self.pool.spawn(move || io.upgrade_and_write_mtime(&inode));
        }
    }

    /// Gives up if another host uses the file: a queued request would revoke its direct mapping, and would stop all use of the file on this
    /// host until it is granted. If a failed host has the lock, that would be until its recovery.
    fn upgrade_and_write_mtime(&self, inode: &OpenInode) {
        let name = lock_names::inode(inode.ino);
        let Ok(hold) = self.volume.locks.try_upgrade(&name) else { return self.publish_mtime(inode) };
        let given = LockModes::from([(name, hold.mode())]);
        if let Err(e) = self.write_mtime_with(inode, &given, Needs::new(), Wait::Yes) {
            self.volume.log_background_error("cannot store the modification time of an open file", Some(inode.ino), &e);
        }
    }

    /// After the last close on this host: writes buffered appends, stores the modification time, and frees the blocks that were allocated in
    /// advance.
    pub(crate) fn finish_last_close(&self, inode: &std::sync::Arc<OpenInode>) {
        self.close_appends(inode);
        if let Err(e) = self.write_mtime(inode, Wait::Yes) {
            self.volume.log_background_error("cannot store the modification time at close", Some(inode.ino), &e);
        }
        if inode.allocated_ahead.load(Ordering::Acquire) {
            self.wait_at_gate();
        }
        // what a copy has past its end can be as large as the source, so it is worth taking the lock from another host
        let is_worth_waiting = inode.is_cut_clone.swap(false, Ordering::AcqRel);
        let hold =
            || if is_worth_waiting { self.volume.locks.hold(inode.handle.name(), Mode::Ex).ok() } else { inode.handle.try_hold(Mode::Ex) };
        while inode.allocated_ahead.load(Ordering::Acquire)
            && inode.opens.lock().total == 0
            && let Some(hold) = hold()
        {
            let _io_guard = self.lock_exclusive(inode);
            inode.allocated_ahead.store(false, Ordering::Release);
            let access = InodeAccess::Held(hold);
            // one step of many: another host may wait for the file
            let freed = match self.free_staged(inode, &access, Wait::Yes).and_then(|all| Ok(all && self.free_ahead(inode, &access)?)) {
                Ok(true) => self.free_past_end(inode, &access, Wait::Yes),
                other => other,
            };
            inode.allocated_ahead.store(matches!(freed, Ok(false)), Ordering::Release);
            if let Err(e) = freed {
                self.volume.log_background_error("cannot free the blocks past the end of a file", Some(inode.ino), &e);
            }
        }
    }

    /// Frees the blocks past the end of the file, unless a program has requested them with fallocate(2). The caller has EX and the
    /// exclusive I/O lock. Returns `false` if it would have to wait, but `wait` is [`Wait::No`].
    pub(super) fn free_past_end(&self, inode: &OpenInode, access: &InodeAccess, wait: Wait) -> Result<bool, FsError> {
        let ino = inode.ino;
        self.run_in_steps(inode, access, wait, 0, |tx, from| {
            let i = inode::get(tx, ino)?;
            if !i.has_extents() || i.flags & FLAG_PREALLOCATED != 0 {
                return Ok(None);
            }
            let end = extent::end_of_allocation(tx, ino)?;
            let start = i.size.div_ceil(BLOCK_U64).max(from);
            if start >= end { Ok(None) } else { extent::punch(tx, ino, start, end, PUNCH_STEP) }
        })
    }

    /// Frees places for inherited data that no write has used, about [`PUNCH_STEP`] extents. The caller has EX and the exclusive I/O lock. Returns
    /// whether all are free; `false` also if it would have to wait, but `wait` is [`Wait::No`].
    pub(crate) fn free_staged(&self, inode: &OpenInode, access: &InodeAccess, wait: Wait) -> Result<bool, FsError> {
        let are_all_free = self.free_some_staged(inode.ino, &access.held_locks(&inode.handle), wait)? == Some(true);
        if are_all_free {
            inode.spare.clear();
        }
        Ok(are_all_free)
    }

    /// Like [`Self::free_staged`], for a caller that has the lock in another way. `None`: it would have to wait.
    pub(crate) fn free_some_staged(&self, ino: Ino, held: &LockModes, wait: Wait) -> Result<Option<bool>, FsError> {
        let ran = self.volume.run_given(held, &mut Needs::new(), wait, |tx| punch_staged(tx, ino))?;
        Ok(if let RunResult::Done(are_all_free, _) = ran { Some(are_all_free) } else { None })
    }

    /// Frees places like [`Self::free_staged`], while programs write the file: they never wait for another host because of this. Ends when
    /// all are free, at an error, or when `goes_on` returns false.
    pub(crate) fn free_staged_beside_writes(&self, inode: &Arc<OpenInode>, goes_on: &dyn Fn() -> bool) -> Result<(), FsError> {
        while goes_on() {
            let step =
                |access: &InodeAccess| Ok(Some(self.free_some_staged(inode.ino, &access.held_locks(&inode.handle), Wait::ForLun)?));
            let freed = self.with_ex(inode, Wait::Yes, step)?;
            // a program that writes the file on another host waits for the lock
            inode.handle.finished();
            match freed.flatten() {
                Some(true) => {
                    inode.spare.clear();
                    break;
                }
                Some(false) => {}
                None => {
                    self.volume.prepare(&mut Needs::from([(*inode.handle.name(), Mode::Ex)]), |tx| punch_staged(tx, inode.ino))?;
                    // what it has got can be lost again at once; then others need the processor
                    self.volume.sleep(Duration::from_millis(1));
                }
            }
        }
        Ok(())
    }

    /// Like [`Self::free_staged`], until all are free.
    pub(super) fn free_all_staged(&self, inode: &OpenInode, access: &InodeAccess) -> Result<(), FsError> {
        while !self.free_staged(inode, access, Wait::Yes)? {}
        Ok(())
    }

    /// Runs a long change as a sequence of transactions. `body` gets a position, at first `start`, and returns the next one, or `None` at
    /// the end. Returns `false` if it would have to wait, but `wait` is [`Wait::No`].
    pub(super) fn run_in_steps(
        &self,
        inode: &OpenInode,
        access: &InodeAccess,
        wait: Wait,
        start: u64,
        mut body: impl FnMut(&mut Tx<'_>, u64) -> Step<Option<u64>>,
    ) -> Result<bool, FsError> {
        let (held, mut needs, mut at) = (access.held_locks(&inode.handle), Needs::new(), start);
        loop {
            match self.volume.run_given(&held, &mut needs, wait, |tx| body(tx, at))? {
                RunResult::WouldWait => return Ok(false),
                RunResult::Done(None, _) => return Ok(true),
                RunResult::Done(Some(next), _) => {
                    at = next;
                    forget_groups(&mut needs);
                }
            }
        }
    }
}
