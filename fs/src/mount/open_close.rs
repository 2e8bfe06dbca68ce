//! Opening and closing files.
//!
//! Invariant: while a file is open here, this host has its open lock in PR. The reaper needs that lock in EX, so no host frees the inode.

use super::Fs;
use crate::error::FsError;
use crate::file::allocation::ahead::has_unused;
use crate::file::open::open_inode::OpenInodeRef;
use crate::file::open::written_by::WrittenBy;
use crate::file::{OpenFile, OpenMode};
use crate::metadata::rule::Rule;
use crate::metadata::transaction::{LockModes, Tx};
use crate::metadata::{inode, lock_names};
use crate::op;
use crate::volume::{Needs, RunResult, Ticket, Wait};
use luna_dlm::Mode;
use luna_format::Ino;
use luna_format::inode::{FLAG_REAPING, FLAG_SNAPSHOT, FLAG_SWEEP};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The longest interval at which a closed handle is checked. An abandoned request can use it until the LUN returns.
const MAX_CLOSE_INTERVAL: Duration = Duration::from_millis(100);

impl Fs {
    /// Opens a file for reading and writing. `None`: it would have to wait, but `wait` is [`Wait::No`].
    pub(crate) fn open(self: &Arc<Self>, ino: Ino, how: OpenMode, wait: Wait) -> Result<Option<Arc<OpenFile>>, FsError> {
        self.open_for(&Ticket::default(), ino, how, wait)
    }

    /// Like [`Self::open`], for a request that may be abandoned.
    pub(crate) fn open_for(
        self: &Arc<Self>,
        ticket: &Ticket,
        ino: Ino,
        how: OpenMode,
        wait: Wait,
    ) -> Result<Option<Arc<OpenFile>>, FsError> {
        let Some(file) = self.open_unmarked(ticket, ino, how, wait)? else { return Ok(None) };
        let needs_mark = how.write && !self.io.disabled.contains(Rule::MarkAtOpen);
        match if needs_mark { self.io.mark(&file.inode, wait, ticket) } else { Ok(true) } {
            Ok(true) => Ok(Some(file)),
            unmarked => {
                self.close(file);
                unmarked.map(|_| None)
            }
        }
    }

    /// Like [`Self::open_for`], for a file that an earlier daemon had open. It stores no writer epoch.
    pub(super) fn open_unmarked(
        self: &Arc<Self>,
        ticket: &Ticket,
        ino: Ino,
        mut how: OpenMode,
        wait: Wait,
    ) -> Result<Option<Arc<OpenFile>>, FsError> {
        let inode = self.inodes.get_or_insert(ino, &self.volume.locks);
        if !self.add_open(&inode, wait, ticket)? {
            return Ok(None);
        }
        if how.write && (inode.is_snapshot.load(Ordering::Acquire) || self.volume.is_read_only()) {
            self.remove_open(inode);
            return Err(FsError::ReadOnly);
        }
        if how.can_map_writable() && !inode.pages.try_add_mapper() {
            if wait == Wait::No {
                self.remove_open(inode);
                return Ok(None);
            }
            match self.volume.hold_for(ticket, inode.handle.name(), Mode::Pr) {
                Ok(_hold) => inode.pages.add_mapper(),
                Err(e) => {
                    self.remove_open(inode);
                    return Err(e);
                }
            }
        }
        how.cached &= inode.can_cache_pages();
        inode.writers.fetch_add(u32::from(how.write), Ordering::AcqRel);
        let known_lost = self.io.losses.reported(ino).into();
        let write_losses = inode.write_losses.known();
        let cache = self.io.new_handle_cache();
        let name = self.volume.meta.lock().name_hints.get(ino).into();
        Ok(Some(Arc::new(OpenFile {
            inode,
            how,
            is_append_only: false.into(),
            known_lost,
            write_losses,
            cache,
            name,
            is_disk: false.into(),
            qemu_pid: 0.into(),
            was_standing_by: false.into(),
            has_flushed: false.into(),
            written_by: WrittenBy::default(),
            was_opened_damaged: false.into(),
            is_unused: false.into(),
        })))
    }

    /// Counts one more handle. The first one takes the open lock, after checking that the inode can be opened.
    fn add_open(&self, inode: &OpenInodeRef, wait: Wait, ticket: &Ticket) -> Result<bool, FsError> {
        let open = self.volume.locks.handle(&lock_names::open(inode.ino));
        for attempt in 0..1000 {
            {
                let mut o = inode.opens.lock();
                if o.hold.is_some() {
                    o.total += 1;
                    return Ok(true);
                }
            }
            let mut needs = Needs::from([(lock_names::inode(inode.ino), Mode::Cr), (lock_names::open(inode.ino), Mode::Pr)]);
            let body = |tx: &mut Tx<'_>| {
                let i = inode::get(tx, inode.ino)?;
                if op::is_dir(i.mode) {
                    return Err(FsError::IsDir.into());
                }
                if i.flags & FLAG_REAPING != 0 {
                    return Err(FsError::Stale.into());
                }
                inode.generation.store(i.generation, Ordering::Release);
                self.io.losses.forget_earlier(inode.ino, i.generation);
                self.settle_repaired_loss(tx, inode.ino)?;
                inode.is_snapshot.store(i.flags & FLAG_SNAPSHOT != 0, Ordering::Release);
                inode.is_unnamed.store(false, Ordering::Release);
                inode.must_sweep.fetch_or(i.flags & FLAG_SWEEP != 0, Ordering::AcqRel);
                inode.allocated_ahead.fetch_or(has_unused(tx, inode.ino, &i)?, Ordering::AcqRel);
                if self.io.mirror.get().is_some() {
                    // The ring may have entries from before the last close. Later writes must follow those that are not durable.
                    inode.last_change.fetch_max(tx.meta.last_change(inode.handle.name()).unwrap_or(0), Ordering::SeqCst);
                    if !self.io.disabled.contains(Rule::TrimAtOpen) {
                        self.io.trim_ring();
                    }
                }
                let hold = open.try_hold(Mode::Pr);
                // Count the handle under the metadata mutex: the reaper of this host checks it there (`Listener::is_open`).
                let mut o = inode.opens.lock();
                o.total += u32::from(hold.is_some());
                o.orphan = i.nlink == 0;
                drop(o);
                Ok(hold)
            };
            match self.volume.run_for(ticket, &LockModes::new(), &mut needs, wait, body)? {
                RunResult::WouldWait => return Ok(false),
                RunResult::Done(Some(hold), _) => {
                    let mut o = inode.opens.lock();
                    o.hold.get_or_insert(hold);
                    return Ok(true);
                }
                RunResult::Done(None, _) if wait == Wait::No => return Ok(false),
                // A reaper has the open lock: wait until it has checked the inode, then try again.
                RunResult::Done(None, _) => self.volume.sleep(Duration::from_millis(attempt.min(20))),
            }
        }
        Err(FsError::Stale)
    }

    pub(crate) fn close(self: &Arc<Self>, file: Arc<OpenFile>) {
        self.close_or_retry(file, Duration::from_millis(1));
    }

    fn close_or_retry(self: &Arc<Self>, file: Arc<OpenFile>, interval: Duration) {
        let Ok(file) = Arc::try_unwrap(file).map_err(|shared| {
            // A transfer still uses the handle: try again until it has finished.
            tracing::debug!(ino = shared.ino(), "handle closed while a transfer is in flight");
            let fs = Arc::clone(self);
            self.pool.spawn(move || {
                fs.volume.sleep(interval);
                fs.close_or_retry(shared, (interval + interval / 8).min(MAX_CLOSE_INTERVAL));
            });
        }) else {
            return;
        };
        let OpenFile { inode, how, .. } = file;
        inode.writers.fetch_sub(u32::from(how.write), Ordering::AcqRel);
        if how.can_map_writable() {
            inode.pages.remove_mapper();
        }
        self.remove_open(inode);
    }

    fn remove_open(self: &Arc<Self>, inode: OpenInodeRef) {
        let last = {
            let mut o = inode.opens.lock();
            o.total -= 1;
            o.total == 0
        };
        if !last {
            return;
        }
        let has_work = inode.pending_mtime.load(Ordering::Acquire) != 0 || inode.allocated_ahead.load(Ordering::Acquire);
        // Another host may have an unlinked file open, and reads what was appended here.
        if has_work && !inode.opens.lock().orphan || inode.appends.end() != 0 {
            self.finish_close(inode);
        } else {
            self.release_open_lock(&inode);
        }
    }

    /// Does the work of the last close on a worker thread, and then releases the open lock. Data that a full LUN refuses waits without a
    /// thread: applications may close hundreds of such files, and those that remove others need the threads.
    fn finish_close(self: &Arc<Self>, inode: OpenInodeRef) {
        let fs = Arc::clone(self);
        self.pool.spawn(move || {
            if !fs.io.has_stuck_appends(&inode) {
                fs.io.finish_last_close(&inode);
            } else if !fs.io.drop_unreachable_appends(&inode) {
                let io = Arc::clone(&fs.io);
                return io.when_space(move || fs.finish_close(inode));
            }
            fs.release_open_lock(&inode);
        });
    }

    /// Releases the open lock, unless the file was opened again. If it was also closed again, and has buffered data, that close releases the lock.
    fn release_open_lock(self: &Arc<Self>, inode: &OpenInodeRef) {
        let mut o = inode.opens.lock();
        if o.total > 0 || inode.appends.end() != 0 {
            return;
        }
        let hold = o.hold.take();
        let orphan = o.orphan;
        self.io.losses.forget_if_reported(inode.ino);
        drop(o);
        drop(hold);
        if orphan {
            (self.wake_reaper)(inode.ino);
        } else {
            self.wake_reaper_if_unlinked(inode.ino, Wait::No);
        }
    }

    /// Another host may have removed the last name of the file while it was open here. The reaper of that host skips an open file, so the
    /// last host that closes the file must free it.
    fn wake_reaper_if_unlinked(self: &Arc<Self>, ino: Ino, wait: Wait) {
        let mut needs = Needs::from([(lock_names::inode(ino), Mode::Cr)]);
        match self.volume.run_with(&mut needs, wait, |tx| op::getattr(tx, ino)) {
            Ok(RunResult::Done(a, _)) if a.nlink == 0 => (self.wake_reaper)(ino),
            Ok(RunResult::WouldWait) => {
                let fs = Arc::clone(self);
                self.pool.spawn_background(move || fs.wake_reaper_if_unlinked(ino, Wait::Yes));
            }
            // It still has a name, or is freed already, or this host has withdrawn.
            Ok(RunResult::Done(..)) | Err(_) => {}
        }
    }
}
