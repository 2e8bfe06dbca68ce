//! Modification times of data writes, which reach the inode later; and work after the last close of a file.
//!
//! Invariants:
//! - A pending time is stored only if it is newer than the inode's change time. Otherwise it would replace a time that an application has
//!   set after the write.
//! - The background round stores a pending time immediately, and then at most every [`STORE_INTERVAL`]. If a host fails, only the times
//!   since then are lost.
//! - Storing a time in the background neither waits for the transfers of this host nor delays them, and leaves the cached size and extents
//!   valid. So it works under a `Passthrough`, and does not revoke it. It fails while another host uses the file.
//!
//! A pending time travels to the other hosts in the value block of the lock. Each change of the inode stores it (`Tx::change`).

use crate::error::{FsError, Step};
use crate::file::allocation::ahead::{PUNCH_STEP, free_unwritten};
use crate::file::io::FileIo;
use crate::file::open::open_inode::{OpenInode, OpenInodeRef};
use crate::file::pages::InodeAccess;
use crate::metadata::transaction::{LockModes, Tx};
use crate::metadata::{change_time, extent, inode, lock_names};
use crate::volume::{Needs, RunResult, Wait, forget_groups};
use luna_dlm::{Mode, ValueBlock};
use luna_format::inode::{FLAG_PREALLOCATED, FLAG_RETAINED, STAGED};
use luna_format::{BLOCK_U64, Ino};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// A cleanup that stalls more often than this probably lacks space for a tree node rather than a lock.
const MAX_LOCK_STALLS: u32 = 16;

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
    /// Called once a second. While an application writes the file, its lock is pinned, even between two writes: a host that only reads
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

/// Frees some of the staged blocks that no write has used. Returns whether all are free.
fn punch_staged(tx: &mut Tx<'_>, ino: Ino) -> Step<bool> {
    let i = inode::get(tx, ino)?;
    let has_blocks = i.family != 0 && i.has_extents();
    let end = if has_blocks { extent::end_of_allocation(tx, ino)? } else { 0 };
    Ok(end <= STAGED || extent::punch_unused(tx, ino, STAGED, end, PUNCH_STEP)?.is_none())
}

/// Frees some of the blocks past the end of the file, from `from` on, unless they were preallocated. Returns where to continue.
fn punch_past_end(tx: &mut Tx<'_>, ino: Ino, from: u64) -> Step<Option<u64>> {
    let i = inode::get(tx, ino)?;
    if !i.has_extents() || i.flags & FLAG_PREALLOCATED != 0 {
        return Ok(None);
    }
    let end = extent::end_of_allocation(tx, ino)?;
    let start = i.size.div_ceil(BLOCK_U64).max(from);
    if start >= end { Ok(None) } else { extent::punch(tx, ino, start, end, PUNCH_STEP) }
}

/// Frees some of the blocks that a closed file does not need. `from` and the result are positions for [`free_unwritten`]; `None`: all are free.
fn punch_unused(tx: &mut Tx<'_>, ino: Ino, from: u64) -> Step<Option<u64>> {
    // Each of the three parts may fill a transaction.
    if !punch_staged(tx, ino)? || tx.changed() > 0 {
        return Ok(Some(from));
    }
    let next = free_unwritten(tx, ino, from)?;
    if next.is_some() || tx.changed() > 0 {
        return Ok(next.or(Some(u64::MAX)));
    }
    Ok(punch_past_end(tx, ino, 0)?.map(|_| u64::MAX))
}

impl FileIo {
    /// Stores the pending modification time in the inode. Returns `false` if that would have to wait, but `wait` is [`Wait::No`].
    pub(crate) fn write_mtime(&self, inode: &OpenInode, wait: Wait) -> Result<bool, FsError> {
        let needs = Needs::from([(lock_names::inode(inode.ino), Mode::Ex)]);
        self.write_mtime_with(inode, &LockModes::new(), needs, wait)
    }

    /// `given` and `needs`: see `Volume::run_given`.
    pub(in crate::file) fn write_mtime_with(
        &self,
        inode: &OpenInode,
        given: &LockModes,
        mut needs: Needs,
        wait: Wait,
    ) -> Result<bool, FsError> {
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
                // Only this file's modification time is lost. Returning the error would make the host withdraw.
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
            self.pool.spawn_background(move || io.upgrade_and_write_mtime(&inode));
        }
    }

    /// Gives up if another host uses the file: a queued request would revoke its direct mapping, and would stop all use of the file on this
    /// host until it is granted. If a failed host has the lock, that would be until its recovery.
    fn upgrade_and_write_mtime(&self, inode: &OpenInode) {
        let name = lock_names::inode(inode.ino);
        self.volume.wait_until_changes_allowed();
        let Ok(hold) = self.volume.locks.try_upgrade(&name) else { return self.publish_mtime(inode) };
        let given = LockModes::from([(name, hold.mode())]);
        match self.write_mtime_with(inode, &given, Needs::new(), Wait::ForLun) {
            Ok(true) => {}
            Ok(false) => *inode.mtime_due.lock() = Duration::ZERO,
            Err(e) => self.volume.log_background_error("cannot store the modification time of an open file", Some(inode.ino), &e),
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
        // A partial clone can map nearly its whole source past its end, so freeing that is worth taking the lock from another host.
        let is_worth_waiting = inode.is_partial_clone.swap(false, Ordering::AcqRel);
        let hold =
            || if is_worth_waiting { self.volume.locks.hold(inode.handle.name(), Mode::Ex).ok() } else { inode.handle.try_hold(Mode::Ex) };
        let mut stalls = 0;
        while inode.allocated_ahead.load(Ordering::Acquire)
            && inode.opens.lock().total == 0
            // Otherwise the next close or snapshot frees them.
            && (is_worth_waiting || stalls + 1 < MAX_LOCK_STALLS)
            && let Some(hold) = hold()
        {
            if let Err(e) = self.free_some_unused(inode, InodeAccess::Held(hold), &mut stalls) {
                return self.volume.log_background_error("cannot free the blocks past the end of a file", Some(inode.ino), &e);
            }
        }
    }

    /// One step of the cleanup after the last close. The VM may be running on another host by now, so this releases the file before it waits
    /// for anything but the LUN. `stalls` counts the steps in a row that had to do that.
    fn free_some_unused(&self, inode: &Arc<OpenInode>, access: InodeAccess, stalls: &mut u32) -> Result<(), FsError> {
        let io_guard = self.lock_exclusive(inode);
        let from = inode.ahead.0.lock().first_speculative;
        let step = |tx: &mut Tx<'_>| punch_unused(tx, inode.ino, from);
        let mut needs = Needs::new();
        inode.spare.clear();
        if let RunResult::Done(next, _) = self.volume.run_given(&access.held_locks(&inode.handle), &mut needs, Wait::ForLun, step)? {
            inode.ahead.0.lock().first_speculative = next.unwrap_or(u64::MAX);
            inode.allocated_ahead.store(next.is_some(), Ordering::Release);
            *stalls = 0;
            return Ok(());
        }
        drop((io_guard, access));
        self.volume.sleep(Duration::from_millis((*stalls).min(MAX_LOCK_STALLS).into()));
        *stalls += 1;
        self.volume.wait_until_changes_allowed();
        if *stalls < MAX_LOCK_STALLS { self.volume.prepare(&mut needs, |_| Ok(())) } else { self.volume.prepare(&mut needs, step) }
    }

    /// Frees the blocks past the end of the file, unless an application has requested them with fallocate(2). The caller has EX and the
    /// exclusive I/O lock. Returns `false` if it would have to wait, but `wait` is [`Wait::No`].
    pub(in crate::file) fn free_past_end(&self, inode: &OpenInode, access: &InodeAccess, wait: Wait) -> Result<bool, FsError> {
        self.run_in_steps(inode, access, wait, 0, |tx, from| punch_past_end(tx, inode.ino, from))
    }

    /// Frees staged copy-on-write blocks that no write has used, about [`PUNCH_STEP`] extents. The caller has EX and the exclusive I/O
    /// lock. Returns whether all are free; `false` also if it would have to wait, but `wait` is [`Wait::No`].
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

    /// Frees staged blocks like [`Self::free_staged`], while applications write the file: they never wait for another host because of this.
    /// Ends when all are free, at an error, or when `should_continue` returns false.
    pub(crate) fn free_staged_online(&self, inode: &Arc<OpenInode>, should_continue: &dyn Fn() -> bool) -> Result<(), FsError> {
        while should_continue() {
            let step =
                |access: &InodeAccess| Ok(Some(self.free_some_staged(inode.ino, &access.held_locks(&inode.handle), Wait::ForLun)?));
            let freed = self.with_ex(inode, Wait::Yes, step)?;
            // A writer on another host may be waiting for the lock.
            inode.handle.finished();
            match freed.flatten() {
                Some(true) => {
                    inode.spare.clear();
                    break;
                }
                Some(false) => {}
                None => {
                    self.volume.prepare(&mut Needs::from([(*inode.handle.name(), Mode::Ex)]), |tx| punch_staged(tx, inode.ino))?;
                    // The locks can be lost again immediately, so yield the CPU instead of spinning.
                    self.volume.sleep(Duration::from_millis(1));
                }
            }
        }
        Ok(())
    }

    /// Like [`Self::free_staged`], until all are free.
    pub(in crate::file) fn free_all_staged(&self, inode: &OpenInode, access: &InodeAccess) -> Result<(), FsError> {
        while !self.free_staged(inode, access, Wait::Yes)? {}
        Ok(())
    }

    /// Runs a long change as a sequence of transactions. `body` gets a position, at first `start`, and returns the next one, or `None` at
    /// the end. Returns `false` if it would have to wait, but `wait` is [`Wait::No`].
    pub(in crate::file) fn run_in_steps(
        &self,
        inode: &OpenInode,
        access: &InodeAccess,
        wait: Wait,
        start: u64,
        mut body: impl FnMut(&mut Tx<'_>, u64) -> Step<Option<u64>>,
    ) -> Result<bool, FsError> {
        let held = access.held_locks(&inode.handle);
        let mut needs = Needs::new();
        let mut at = start;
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
