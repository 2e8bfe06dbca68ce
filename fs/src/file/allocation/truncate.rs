//! Changes of the file size, and exclusive access for all operations that change the block mapping.
//!
//! Invariants: such an operation has EX and the exclusive I/O lock. Shrinking sets the size first and then frees the blocks: after a crash
//! in between there are unused blocks past the end, but no data is missing. Growing first zeroes the range that becomes readable.

use crate::error::{FsError, Step};
use crate::file::allocation::ahead::PUNCH_STEP;
use crate::file::io::FileIo;
use crate::file::open::open_inode::{OpenInode, OpenInodeRef};
use crate::file::open::privileges::Privileges;
use crate::file::pages::{InodeAccess, PageUse};
use crate::file::write::append_buffer::Suspension;
use crate::metadata::change_time::stamp;
use crate::metadata::lock_names;
use crate::metadata::transaction::{Effect, Tx};
use crate::metadata::version::Version;
use crate::metadata::{extent, inode, xattr};
use crate::volume::{LOCK_BACKOFF_TIMEOUT, Needs, Wait};
use luna_dlm::{Hold, Mode, Name};
use luna_format::BLOCK_U64;
use luna_format::attribute::LOST_WRITES;
use luna_format::inode::{FLAG_PREALLOCATED, Layout, MAX_SIZE};
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The arguments and progress of a truncation.
struct NewSize {
    size: u64,
    /// Also clear set-id bits and capabilities.
    kill_priv: bool,
    /// The size is set, but the LUN had no space to free the blocks beyond it. Another host may have written there since.
    is_set: Cell<bool>,
}

/// A truncation succeeds even if the deadlist has no room for the blocks that a snapshot shares. They are hidden already, and each last close
/// tries again to give them up.
fn leave_if_no_space(inode: &OpenInode, has_freed: Result<bool, FsError>) -> Result<bool, FsError> {
    if matches!(has_freed, Err(FsError::NoSpace)) {
        inode.allocated_ahead.store(true, Ordering::Release);
        return Ok(true);
    }
    has_freed
}

impl FileIo {
    /// Runs `f` with EX, without cached pages, and with the exclusive I/O lock. `None`: it would have to wait, but `wait` is [`Wait::No`]. Fails
    /// after the end of the mount (see [`Self::has_ended`]), and if appended data of the file waits for space on the LUN: other hosts need the lock
    /// meanwhile.
    pub(crate) fn with_ex<T>(
        &self,
        inode: &Arc<OpenInode>,
        wait: Wait,
        f: impl FnOnce(&InodeAccess) -> Result<Option<T>, FsError>,
    ) -> Result<Option<T>, FsError> {
        self.volume.check_active()?;
        let hold = match inode.handle.try_hold(Mode::Ex) {
            Some(h) => h,
            None if wait == Wait::No => return Ok(None),
            None => self.volume.locks.hold(inode.handle.name(), Mode::Ex).map_err(|e| FsError::Withdrawn(e.to_string()))?,
        };
        if self.has_ended() {
            return Err(FsError::ended());
        }
        let _no_appends = if wait == Wait::Yes { Some(self.require_appends(inode)?) } else { None };
        let access = InodeAccess::Held(hold);
        let _no_pages = match inode.pages.try_direct_write() {
            None if wait == Wait::No => return Ok(None),
            None => inode.pages.direct_write(),
            Some(guard) => guard,
        };
        let Some(_io_guard) = self.lock_exclusive_with(inode, wait) else { return Ok(None) };
        f(&access)
    }

    /// Writes what was appended to the file. Fails if the LUN has no space for it. No data is buffered until the result is dropped: the caller takes
    /// the I/O lock next, and would wait for space there.
    pub(in crate::file) fn require_appends<'a>(&self, inode: &'a Arc<OpenInode>) -> Result<Suspension<'a>, FsError> {
        let suspension = inode.appends.suspend();
        if self.has_stuck_appends(inode) { Err(FsError::data_without_space()) } else { Ok(suspension) }
    }

    /// Like [`Self::with_ex`], and repeats `f` until the LUN has space for it, without the locks in between.
    pub(in crate::file) fn change_with_ex<T>(
        &self,
        inode: &Arc<OpenInode>,
        wait: Wait,
        f: impl Fn(&InodeAccess) -> Result<Option<T>, FsError>,
    ) -> Result<Option<T>, FsError> {
        if wait == Wait::Yes {
            return self.volume.until_space(|| self.with_ex(inode, wait, &f));
        }
        match self.with_ex(inode, wait, f) {
            Err(e) if self.volume.may_wait_for_space(&e) => Ok(None),
            done => done,
        }
    }

    /// EX for several files, which are in the order of their numbers, and for the other inodes in `more`. Waits for other hosts. Takes all
    /// in lock order, and keeps none while it waits long for the next.
    pub(crate) fn hold_all(&self, inodes: &[OpenInodeRef], more: &Needs) -> Result<(Vec<InodeAccess>, Vec<Hold>), FsError> {
        let files: BTreeSet<Name> = inodes.iter().map(|inode| *inode.handle.name()).collect();
        let mut names: Vec<Name> = files.iter().chain(more.keys()).copied().collect();
        let sb = self.volume.sb();
        names.sort_by_key(|name| lock_names::rank(&sb, name));
        names.dedup();
        let mut held = BTreeMap::new();
        let mut backoff_timeout = LOCK_BACKOFF_TIMEOUT;
        while held.len() < names.len() {
            for name in &names {
                let count = held.len();
                let hold = self.volume.locks.hold_or_tell(name, Mode::Ex, backoff_timeout, &mut || held.clear());
                let hold = hold.map_err(|e| FsError::Withdrawn(e.to_string()))?;
                if held.len() < count {
                    backoff_timeout = backoff_timeout.saturating_mul(2);
                    break;
                }
                held.insert(*name, hold);
            }
        }
        let (own, others): (Vec<_>, Vec<_>) = held.into_iter().partition(|(name, _)| files.contains(name));
        Ok((own.into_iter().map(|(_, hold)| InodeAccess::Held(hold)).collect(), others.into_iter().map(|(_, hold)| hold).collect()))
    }

    /// Like [`Self::with_ex`], for several files. They must be in the order of their numbers. Also keeps EX for the inodes in `more`.
    /// `None`: one of those was lost during the wait for the writes.
    pub(crate) fn with_all_ex<T>(
        &self,
        inodes: &[OpenInodeRef],
        more: &Needs,
        f: impl FnOnce(&[InodeAccess]) -> Result<Option<T>, FsError>,
    ) -> Result<Option<T>, FsError> {
        self.volume.check_active()?;
        // Take the cluster locks first, because writes are blocked from the first I/O lock on.
        let (all, mut others) = self.hold_all(inodes, more)?;
        // A write in flight may be waiting for the space of a retained image. Freeing that needs orphan directories and origins, which are among
        // the other inodes, so keeping them while waiting for the write would be a deadlock.
        let must_yield = self.volume.retention().may_have_images();
        let mut before_waiting = || others.retain(|_| !must_yield);
        if inodes.iter().any(|inode| inode.io_lock.has_appends()) {
            before_waiting();
        }
        let _no_appends = inodes.iter().map(|inode| self.require_appends(inode)).collect::<Result<Vec<_>, _>>()?;
        let mut page_guards = Vec::new();
        for inode in inodes {
            page_guards.push(inode.pages.try_direct_write().unwrap_or_else(|| {
                before_waiting();
                inode.pages.direct_write()
            }));
        }
        let mut io_guards = Vec::new();
        for inode in inodes {
            io_guards.push(must_yield.then(|| inode.io_lock.try_lock_exclusive()).flatten().unwrap_or_else(|| {
                before_waiting();
                self.lock_exclusive(inode)
            }));
        }
        if others.is_empty() {
            others.extend(more.keys().filter_map(|name| self.volume.locks.try_hold(name, Mode::Ex)));
            if others.len() < more.len() {
                return Ok(None);
            }
        }
        f(&all)
    }

    /// Sets the file size. `kill_priv`: also clears set-ID bits. `None`: it would have to wait, but `wait` is [`Wait::No`].
    pub(crate) fn truncate(&self, inode: &Arc<OpenInode>, size: u64, kill_priv: bool, wait: Wait) -> Result<Option<()>, FsError> {
        let _no_appends = (wait == Wait::Yes).then(|| self.truncate_stuck_appends(inode, size));
        let new = NewSize { size, kill_priv, is_set: Cell::new(false) };
        self.change_with_ex(inode, wait, |access| self.truncate_exclusive(inode, access, &new, wait))
    }

    fn truncate_exclusive(&self, inode: &Arc<OpenInode>, access: &InodeAccess, new: &NewSize, wait: Wait) -> Result<Option<()>, FsError> {
        let NewSize { size, kill_priv, .. } = *new;
        if new.is_set.get() {
            return Ok(leave_if_no_space(inode, self.free_rest(inode, access, wait))?.then_some(()));
        }
        if size > MAX_SIZE {
            return Err(FsError::TooBig);
        }
        if !self.mark_for_resize(inode, access, wait)? {
            return Ok(None);
        }
        // A redo of earlier writes must not follow a truncation that a crash has interrupted.
        self.empty_ring()?;
        if size == 0 && !self.volume.retention().period().is_zero() {
            if wait != Wait::Yes {
                return Ok(None);
            }
            self.retain_content(inode, access)?;
        }
        let old = self.map_range(inode, access, 0, 1)?;
        if size > old.size && !old.is_inline && !self.zero_gap(inode, access, old.size, size.div_ceil(BLOCK_U64), wait)? {
            return Ok(None);
        }
        if !self.set_size(inode, access, size, kill_priv, wait)? {
            return Ok(None);
        }
        new.is_set.set(true);
        if size == 0 {
            self.losses.forget(inode.ino);
            inode.is_damaged.store(false, Ordering::Release);
        }
        if size <= old.size && !old.is_inline {
            if !leave_if_no_space(inode, self.free_past_end(inode, access, wait))? {
                return Ok(None);
            }
            inode.ahead.note_truncation(size.div_ceil(BLOCK_U64));
        }
        Ok(Some(()))
    }

    /// Frees the blocks that a truncation has left past the end of the file. Blocks that fallocate(2) has added there since are kept.
    fn free_rest(&self, inode: &OpenInode, access: &InodeAccess, wait: Wait) -> Result<bool, FsError> {
        let now = self.map_range(inode, access, 0, 1)?;
        let written = |tx: &mut Tx<'_>, from: u64| {
            let end = extent::end_of_allocation(tx, inode.ino)?;
            if from < end { extent::punch_written(tx, inode.ino, from, end, PUNCH_STEP) } else { Ok(None) }
        };
        Ok(now.is_inline
            || self.run_in_steps(inode, access, wait, now.size.div_ceil(BLOCK_U64), written)? && self.free_past_end(inode, access, wait)?)
    }

    /// Sets the file size for an application that waits in the kernel. `first` may refuse the change, `then` returns the reply. All run
    /// under one inode lock, so no other host can change the file in between.
    ///
    /// While the application waits, the kernel writes back no dirty page of the file. So a host that wants the lock may have to wait for
    /// this change. For this reason no thread waits for the lock here, and the change may run under a lock that is being released.
    pub(crate) fn resize<T: Send + 'static>(
        self: &Arc<Self>,
        inode: OpenInodeRef,
        (size, kill_priv): (u64, bool),
        first: impl Fn(&mut Tx<'_>) -> Step<()> + Send + 'static,
        then: impl Fn(&mut Tx<'_>) -> Step<T> + Send + 'static,
        done: impl FnOnce(Result<T, FsError>) + Send + 'static,
    ) {
        self.resize_to(inode, NewSize { size, kill_priv, is_set: Cell::new(false) }, first, then, self.after_journal(done));
    }

    fn resize_to<T>(
        self: &Arc<Self>,
        inode: OpenInodeRef,
        new: NewSize,
        first: impl Fn(&mut Tx<'_>) -> Step<()> + Send + 'static,
        then: impl Fn(&mut Tx<'_>) -> Step<T> + Send + 'static,
        done: impl FnOnce(Result<T, FsError>) + Send + 'static,
    ) {
        let io = Arc::clone(self);
        let target = Arc::clone(&inode);
        let change = move |access: Result<InodeAccess, FsError>| {
            let result = access.and_then(|access| io.resize_with(&inode, &access, &new, &first, &then));
            match result {
                Err(e) if io.volume.may_wait_for_space(&e) => {
                    let again = Arc::clone(&io);
                    io.when_space(move || again.resize_to(inode, new, first, then, done));
                }
                result => done(result),
            }
        };
        target.park(&self.pool, Mode::Ex, PageUse::Resize, change);
    }

    fn resize_with<T>(
        &self,
        inode: &Arc<OpenInode>,
        access: &InodeAccess,
        new: &NewSize,
        first: &dyn Fn(&mut Tx<'_>) -> Step<()>,
        then: &dyn Fn(&mut Tx<'_>) -> Step<T>,
    ) -> Result<T, FsError> {
        if self.has_ended() {
            return Err(FsError::ended());
        }
        self.volume.check_active()?;
        self.transact(inode, access, Wait::Yes, first)?;
        // The kernel keeps a page locked while it is read, and this may wait for the very data that is being truncated.
        if !new.is_set.get() {
            drop(self.truncate_stuck_appends(inode, new.size));
        }
        let _no_appends = self.require_appends(inode)?;
        let _no_pages = if matches!(access, InodeAccess::Held(_)) { inode.pages.exclude_pages_for_resize() } else { None };
        let _io_guard = self.lock_exclusive(inode);
        self.truncate_exclusive(inode, access, new, Wait::Yes)?;
        self.transact(inode, access, Wait::Yes, then)?.map(|(value, _)| value).ok_or(FsError::WouldBlock)
    }

    fn set_size(&self, inode: &OpenInode, access: &InodeAccess, size: u64, kill_priv: bool, wait: Wait) -> Result<bool, FsError> {
        let ino = inode.ino;
        let ran = self.transact(inode, access, wait, |tx| {
            let i = inode::get(tx, ino)?;
            Version::of(ino, &i).check_writable()?;
            if i.layout == Layout::Inline as u8 && size < u64::from(i.inline_len) {
                inode::body_mut(tx, ino)?[size as usize..].fill(0);
                inode::update(tx, ino, |i| i.inline_len = size as u32)?;
            }
            Privileges::of(tx, ino, &i)?.lost_to_writer(kill_priv).remove(tx, ino)?;
            if size == 0 {
                xattr::remove_if_present(tx, ino, LOST_WRITES.as_bytes())?;
            }
            let now = tx.now_ns;
            inode::update(tx, ino, |i| {
                i.flags &= if size <= i.size { !FLAG_PREALLOCATED } else { !0 };
                i.mtime_ns = stamp(i, now);
                i.size = size;
            })?;
            tx.effect(Effect::Inode(ino));
            Ok(())
        })?;
        Ok(ran.is_some())
    }

    /// Makes the range between the end of the file and block `upto` read as zeroes once the file has grown over it. Keeps the size, and all that the
    /// file has from that block on. The caller has EX and the exclusive I/O lock.
    pub(crate) fn clear_up_to(&self, inode: &Arc<OpenInode>, access: &InodeAccess, upto: u64) -> Result<(), FsError> {
        let mapping = self.map_range(inode, access, 0, 1)?;
        let is_clear = mapping.is_inline || self.zero_gap(inode, access, mapping.size, upto, Wait::Yes)?;
        is_clear.ok_or(FsError::WouldBlock)
    }

    /// Extends the file to `end`, if it is shorter.
    pub(in crate::file) fn grow(&self, inode: &Arc<OpenInode>, access: &InodeAccess, end: u64, wait: Wait) -> Result<Option<()>, FsError> {
        let mapping = self.map_range(inode, access, 0, 1)?;
        if end <= mapping.size {
            return Ok(Some(()));
        }
        let clean = mapping.is_inline || self.zero_gap(inode, access, mapping.size, end.div_ceil(BLOCK_U64), wait)?;
        Ok((clean && self.set_size(inode, access, end, false, wait)?).then_some(()))
    }
}
