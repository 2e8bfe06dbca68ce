//! The kernel's page cache of one file on this host.
//!
//! `read(2)` and `write(2)` bypass the page cache as soon as an application has the file open for writing (`open_inode.rs`). The page cache
//! is used for files that only readers have open, for `mmap` and for `splice`. The kernel locks a page from the request that fills it or
//! writes it back until the reply, and invalidating the page waits for that lock. Three rules prevent deadlocks and stale reads:
//!
//! 1. Cached pages exist only while this host has PR. If applications can map them writable here, it needs EX: they change without a
//!    request.
//! 2. On one host, cached pages and direct writes exclude each other. A direct write first invalidates the pages; a fill waits for the
//!    direct writes in flight. Otherwise one reader could see old data in a page after another reader has seen the new data.
//! 3. A request whose page is being invalidated at this moment is served immediately, under the lock that is about to be released. All
//!    other page requests wait until the invalidation ends. So an invalidation waits for the LUN, never for another host.

use crate::error::FsError;
use crate::file::counters::Counters;
use crate::file::pool::Pool;
use crate::metadata::transaction::LockModes;
use luna_dlm::{Handle, Hold, Mode};
use luna_format::Ino;
use parking_lot::{Condvar, Mutex, MutexGuard};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};

/// In [`PageCache::word`]: there are cached pages, or parked transfers. The other bits count the direct writes in flight.
const PAGES: u32 = 1 << 31;
/// A fill may lock all pages of the same MiB, because the kernel's folios are at most as large as a request.
const MAX_FOLIO: u64 = 1 << 20;
/// If more ranges than this were refilled during an invalidation, the next pass invalidates the whole file.
const MAX_REFILLED_RANGES: usize = 512;
/// Offset and length of the whole file in a notification to the kernel.
const WHOLE: (u64, u64) = (0, 0);

/// Invalidates cached pages of an inode in the kernel. Arguments: inode, offset, length (0: to the end).
pub(crate) type Invalidate = Box<dyn Fn(Ino, u64, u64) -> std::io::Result<()> + Send + Sync>;

/// What the [`PageCache`]s of one mount share.
#[derive(Default)]
pub(crate) struct Kernel {
    /// Set when the file system is mounted. Without it there are no cached pages.
    pub(crate) invalidate: OnceLock<Invalidate>,
    pub(crate) pool: Arc<Pool>,
    counters: Arc<Counters>,
}

impl std::fmt::Debug for Kernel {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Kernel").finish_non_exhaustive()
    }
}

impl Kernel {
    /// Jobs will run on `pool`.
    pub(crate) fn new(pool: Arc<Pool>, counters: Arc<Counters>) -> Self {
        Self { pool, counters, invalidate: OnceLock::new() }
    }
}

/// How a transfer uses the kernel's page cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PageUse {
    /// Not at all: `read(2)` and `write(2)` that bypass it.
    None,
    /// Fills pages (offset, length). They are locked until the reply.
    Fill(u64, u64),
    /// Writes dirty mapped pages back.
    WriteBack,
    /// Changes the file size. The kernel writes back no dirty page before the reply, so invalidating a dirty page waits for it.
    Resize,
}

impl PageUse {
    /// Whether an invalidation of `ranges` may wait for this transfer.
    fn may_block_invalidation(self, ranges: &[(u64, u64)]) -> bool {
        match self {
            Self::None => false,
            Self::WriteBack | Self::Resize => true,
            Self::Fill(offset, len) => ranges.iter().any(|&(from, n)| {
                let first = offset / MAX_FOLIO;
                let last = offset.saturating_add(len.max(1) - 1) / MAX_FOLIO;
                last >= from / MAX_FOLIO && (n == 0 || first <= from.saturating_add(n - 1) / MAX_FOLIO)
            }),
        }
    }
}

type Job = Box<dyn FnOnce(Result<InodeAccess, FsError>) + Send>;

/// A transfer that waits for the inode lock, for direct writes, or for the end of an invalidation.
struct ParkedTransfer {
    page_use: PageUse,
    job: Mutex<Option<Job>>,
    originator: luna_dlm::Originator,
    /// Waits only for direct writes in flight. New direct writes then wait for this transfer; otherwise it could wait forever.
    waits_for_writes: AtomicBool,
    /// The inode lock was requested and not granted yet.
    lock_requested: AtomicBool,
}

/// An invalidation pass in progress.
struct Invalidation {
    /// The lock of this host, which covers the pages until the invalidation ends.
    mode: Mode,
    /// The ranges that the kernel is invalidating now.
    ranges: Vec<(u64, u64)>,
    /// Transfers without a reply that run under `mode`, without their own hold.
    late_transfers: u32,
    /// Ranges that these transfers have filled again. The next pass invalidates them.
    refilled: Vec<(u64, u64)>,
}

#[derive(Default)]
struct State {
    /// Open handles through which pages can be mapped writable.
    mappers: u32,
    /// A page was filled since the last invalidation.
    present: bool,
    /// Page transfers without a reply that have their own hold.
    in_flight: u32,
    invalidation: Option<Invalidation>,
    parked: Vec<Arc<ParkedTransfer>>,
}

impl State {
    /// The lock mode that covers cached pages.
    fn required_mode(&self) -> Mode {
        if self.mappers > 0 { Mode::Ex } else { Mode::Pr }
    }

    fn has_pages(&self) -> bool {
        self.present || self.in_flight > 0
    }
}

/// Orders the page transfers and direct writes of one file. The rules are at the top of this file.
pub(crate) struct PageCache {
    ino: Ino,
    /// The inode's lock.
    handle: Arc<Handle>,
    /// Invalidates pages in the kernel.
    kernel: Arc<Kernel>,
    word: AtomicU32,
    state: Mutex<State>,
    changed: Condvar,
}

impl std::fmt::Debug for PageCache {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PageCache").field("word", &self.word).finish_non_exhaustive()
    }
}

/// The inode lock of one transfer. Keep it until the reply is sent: another host may get the lock after that.
#[derive(Debug)]
pub(crate) enum InodeAccess {
    Held(Hold),
    /// Something else keeps the lock in EX until the transfer ends: an open append buffer, or the caller of a redo.
    Borrowed,
    /// For a transfer that fills or writes back cached pages.
    Pages(Arc<PageTransfer>),
}

impl InodeAccess {
    pub(crate) fn mode(&self) -> Mode {
        match self {
            Self::Held(h) => h.mode(),
            Self::Borrowed => Mode::Ex,
            Self::Pages(t) => t.mode(),
        }
    }

    /// The lock for a transfer that must wait for space. A page keeps it: some kernels regard a page as clean as soon as its write-back is sent. Then
    /// only this transfer has its data, and another host must not use the file before the LUN has it. Other transfers give their lock up.
    pub(super) fn for_wait(&self) -> Option<Self> {
        match self {
            Self::Pages(transfer) => Some(Self::Pages(Arc::clone(transfer))),
            Self::Borrowed => Some(Self::Borrowed),
            Self::Held(_) => None,
        }
    }

    /// The lock as an argument for `Volume::run_given`, which then does not take it again. `inode` is the handle of the same lock.
    pub(crate) fn held_locks(&self, inode: &Handle) -> LockModes {
        LockModes::from([(*inode.name(), self.mode())])
    }
}

/// A page transfer that may run. Invalidations wait until it is dropped.
#[derive(Debug)]
pub(crate) struct PageTransfer {
    pages: Arc<PageCache>,
    /// `None`: it runs under the lock of an invalidation.
    hold: Option<Hold>,
    mode: Mode,
}

impl PageTransfer {
    /// The lock mode that covers this transfer.
    pub(crate) fn mode(&self) -> Mode {
        self.mode
    }
}

impl Drop for PageTransfer {
    fn drop(&mut self) {
        // Drop the hold after the mutex is released: it may call the lock cache.
        let hold = self.hold.take();
        let mut s = self.pages.state.lock();
        if hold.is_some() {
            s.in_flight -= 1;
        } else if let Some(invalidation) = &mut s.invalidation {
            invalidation.late_transfers -= 1;
        }
        self.pages.changed.notify_all();
        drop(s);
    }
}

/// A direct write in flight. No page is filled while it exists.
#[derive(Debug)]
pub(crate) struct DirectWrite(Arc<PageCache>);

impl Drop for DirectWrite {
    fn drop(&mut self) {
        if self.0.word.fetch_sub(1, Ordering::SeqCst) == PAGES + 1 {
            self.0.retry_parked(|p| p.waits_for_writes.load(Ordering::Relaxed));
        }
    }
}

impl PageCache {
    /// For an inode without cached pages. `handle` is its lock.
    pub(crate) fn new(ino: Ino, handle: Arc<Handle>, kernel: Arc<Kernel>) -> Self {
        Self { ino, handle, kernel, word: AtomicU32::new(0), state: Mutex::default(), changed: Condvar::new() }
    }

    /// Whether the kernel may have cached pages of this file.
    pub(crate) fn is_present(&self) -> bool {
        self.state.lock().present
    }

    /// Whether the kernel may be waiting for page transfers. They must not be delayed then.
    pub(super) fn is_invalidating(&self) -> bool {
        self.state.lock().invalidation.is_some()
    }

    /// Whether a page cannot be filled before the direct writes in flight have ended. New direct writes wait for that page.
    pub(crate) fn waits_for_writes(&self) -> bool {
        self.state.lock().parked.iter().any(|p| p.waits_for_writes.load(Ordering::Relaxed))
    }

    /// Whether an application may have changed mapped pages that the kernel has not written back.
    pub(crate) fn may_be_dirty(&self) -> bool {
        let s = self.state.lock();
        s.mappers > 0 && s.has_pages()
    }

    /// Whether page transfers wait. Call it during a direct write: then there are no cached pages.
    pub(crate) fn has_parked(&self) -> bool {
        self.word.load(Ordering::SeqCst) & PAGES != 0
    }

    /// Takes over the pages that a predecessor has filled. If `mode` does not cover them, they were invalidated for a downgrade.
    pub(crate) fn inherit(&self, mappers: u32, is_present: bool, mode: Mode) {
        let mut s = self.state.lock();
        s.mappers = mappers;
        s.present = is_present && mode.covers(s.required_mode());
        self.update_word(&s);
    }

    /// A handle that can map pages writable was closed.
    pub(crate) fn remove_mapper(&self) {
        self.state.lock().mappers -= 1;
    }

    /// Updates [`PAGES`], so that direct writes check the state when they must. Call this after each change of the state that affects them.
    fn update_word(&self, s: &State) {
        if s.has_pages() || !s.parked.is_empty() {
            self.word.fetch_or(PAGES, Ordering::SeqCst);
        } else {
            self.word.fetch_and(!PAGES, Ordering::SeqCst);
        }
    }
}

impl PageCache {
    /// The lock for a page transfer, if it may run now.
    pub(crate) fn try_page_access(self: &Arc<Self>, page_use: PageUse) -> Option<InodeAccess> {
        self.admit(&mut self.state.lock(), page_use, &mut None)
    }

    /// Admits a page transfer, or returns `None` if it must wait. Uses `hold` if it is strong enough.
    fn admit(self: &Arc<Self>, s: &mut State, page_use: PageUse, hold: &mut Option<Hold>) -> Option<InodeAccess> {
        let transfer = |hold, mode| InodeAccess::Pages(Arc::new(PageTransfer { pages: Arc::clone(self), hold, mode }));
        if let Some(invalidation) = &mut s.invalidation {
            let enough = matches!(page_use, PageUse::Fill(..)) || invalidation.mode == Mode::Ex;
            if !enough || !page_use.may_block_invalidation(&invalidation.ranges) {
                return None;
            }
            invalidation.late_transfers += 1;
            if let PageUse::Fill(offset, len) = page_use {
                invalidation.refilled.push((offset, len.max(1)));
            }
            return Some(transfer(None, invalidation.mode));
        }
        let fills = matches!(page_use, PageUse::Fill(..));
        if fills && self.word.fetch_or(PAGES, Ordering::SeqCst) & !PAGES != 0 {
            return None;
        }
        let mode = if fills { s.required_mode() } else { Mode::Ex };
        let hold = hold.take_if(|h| h.mode().covers(mode)).or_else(|| self.handle.try_hold(mode))?;
        if page_use == PageUse::Resize {
            return Some(InodeAccess::Held(hold));
        }
        s.in_flight += 1;
        s.present |= fills;
        Some(transfer(Some(hold), mode))
    }

    /// Calls `job` with the lock as soon as the transfer may run.
    pub(crate) fn park_pages(self: &Arc<Self>, page_use: PageUse, job: Job) {
        let parked = ParkedTransfer {
            page_use,
            job: Mutex::new(Some(job)),
            originator: luna_dlm::Originator::current(),
            waits_for_writes: false.into(),
            lock_requested: false.into(),
        };
        self.submit(&Arc::new(parked), None);
    }

    fn submit(self: &Arc<Self>, p: &Arc<ParkedTransfer>, mut hold: Option<Hold>) {
        let mut s = self.state.lock();
        if p.job.lock().is_none() {
            return;
        }
        if let Some(access) = self.admit(&mut s, p.page_use, &mut hold) {
            s.parked.retain(|other| !Arc::ptr_eq(other, p));
            self.update_word(&s);
            self.changed.notify_all();
            let job = p.job.lock().take();
            drop(s);
            if let Some(job) = job {
                self.kernel.pool.spawn_disk(move || job(Ok(access)));
            }
            return;
        }
        let waits_for_writes =
            s.invalidation.is_none() && matches!(p.page_use, PageUse::Fill(..)) && self.word.load(Ordering::SeqCst) & !PAGES != 0;
        p.waits_for_writes.store(waits_for_writes, Ordering::Relaxed);
        if !s.parked.iter().any(|other| Arc::ptr_eq(other, p)) {
            s.parked.push(Arc::clone(p));
        }
        self.update_word(&s);
        self.changed.notify_all();
        self.handle.wake_holder();
        let mode = if matches!(p.page_use, PageUse::Fill(..)) { s.required_mode() } else { Mode::Ex };
        let for_grant = s.invalidation.is_none() && !waits_for_writes;
        drop(s);
        if for_grant && !p.lock_requested.swap(true, Ordering::SeqCst) {
            p.originator.apply(|| self.request_lock(p, mode));
        }
    }

    /// Requests the inode lock for a parked transfer.
    fn request_lock(self: &Arc<Self>, p: &Arc<ParkedTransfer>, mode: Mode) {
        let cache = Arc::clone(self);
        let p = Arc::clone(p);
        let waker = move |got: Result<Hold, luna_dlm::LockError>| {
            let pool = Arc::clone(&cache.kernel.pool);
            pool.spawn_disk(move || match got {
                Ok(hold) => {
                    p.lock_requested.store(false, Ordering::SeqCst);
                    cache.submit(&p, Some(hold));
                }
                Err(e) => {
                    let mut s = cache.state.lock();
                    s.parked.retain(|other| !Arc::ptr_eq(other, &p));
                    cache.update_word(&s);
                    cache.changed.notify_all();
                    drop(s);
                    let job = p.job.lock().take();
                    if let Some(job) = job {
                        job(Err(FsError::Withdrawn(e.to_string())));
                    }
                }
            });
        };
        self.handle.want(mode, Box::new(waker));
    }

    /// Submits parked transfers again, after the reason to wait has ended.
    fn retry_parked(self: &Arc<Self>, which: impl Fn(&Arc<ParkedTransfer>) -> bool) {
        let again: Vec<_> = self.state.lock().parked.iter().filter(|p| which(p)).map(Arc::clone).collect();
        for p in again {
            let cache = Arc::clone(self);
            self.kernel.pool.spawn_disk(move || cache.submit(&p, None));
        }
    }

    /// Starts a direct write if there are no cached pages and no parked transfers.
    pub(crate) fn try_direct_write(self: &Arc<Self>) -> Option<DirectWrite> {
        let before = self.word.fetch_add(1, Ordering::SeqCst);
        let write = DirectWrite(Arc::clone(self));
        (before & PAGES == 0).then_some(write)
    }

    /// Starts a direct write after invalidating the cached pages. The caller has EX. Waits for the LUN, not for other hosts.
    pub(crate) fn direct_write(self: &Arc<Self>) -> DirectWrite {
        loop {
            if let Some(write) = self.exclude_pages(|_| false) {
                return write;
            }
        }
    }

    /// Like [`Self::direct_write`], for a change of the file size. Returns `None` if pages may be dirty: the kernel writes them back only
    /// after the reply, so invalidating them here would deadlock. The kernel itself drops the pages that the change affects.
    pub(crate) fn exclude_pages_for_resize(self: &Arc<Self>) -> Option<DirectWrite> {
        self.exclude_pages(|s| s.mappers > 0)
    }

    fn exclude_pages(self: &Arc<Self>, must_stop: impl Fn(&State) -> bool) -> Option<DirectWrite> {
        if let Some(write) = self.try_direct_write() {
            return Some(write);
        }
        luna_sys::lane::waits_for_host();
        let mut s = self.state.lock();
        loop {
            if must_stop(&s) {
                return None;
            }
            // Let parked fills run first, or a sequence of direct writes could block them forever.
            if s.invalidation.is_some() || s.parked.iter().any(|p| p.waits_for_writes.load(Ordering::Relaxed)) {
                self.changed.wait(&mut s);
            } else if s.has_pages() {
                s = self.invalidate_pages(s, Mode::Ex);
            } else {
                self.word.fetch_add(1, Ordering::SeqCst);
                return Some(DirectWrite(Arc::clone(self)));
            }
        }
    }

    /// Adds a handle that can map pages writable. Returns `false` if cached pages may be covered by PR only: call [`Self::add_mapper`].
    pub(crate) fn try_add_mapper(&self) -> bool {
        let mut s = self.state.lock();
        let added = s.invalidation.is_none() && (s.mappers > 0 || !s.has_pages());
        s.mappers += u32::from(added);
        added
    }

    /// Like [`Self::try_add_mapper`], but first invalidates pages that are covered by PR only. The caller has at least PR.
    pub(crate) fn add_mapper(self: &Arc<Self>) {
        luna_sys::lane::waits_for_host();
        let mut s = self.state.lock();
        loop {
            if s.invalidation.is_some() {
                self.changed.wait(&mut s);
            } else if s.mappers == 0 && s.has_pages() {
                s = self.invalidate_pages(s, Mode::Pr);
            } else {
                s.mappers += 1;
                return;
            }
        }
    }

    /// Invalidates the pages that `to` does not cover. Call it before this host downgrades, when no hold above `to` is left.
    pub(crate) fn invalidate_for_downgrade(self: &Arc<Self>, from: Mode, to: Mode) {
        let mut s = self.state.lock();
        while s.invalidation.is_some() {
            self.changed.wait(&mut s);
        }
        if s.has_pages() && !to.covers(s.required_mode()) {
            debug_assert!(from.covers(s.required_mode()), "inode {}: pages under {from}, {} needed", self.ino, s.required_mode());
            drop(self.invalidate_pages(s, from));
        }
    }

    /// Invalidates all cached pages of the file. `mode` is the lock that covers them; the caller keeps it until this returns.
    fn invalidate_pages<'a>(self: &'a Arc<Self>, mut s: MutexGuard<'a, State>, mode: Mode) -> MutexGuard<'a, State> {
        self.kernel.counters.revokes.fetch_add(1, Ordering::Relaxed);
        let mut ranges = vec![WHOLE];
        while !ranges.is_empty() {
            self.kernel.counters.passes.fetch_add(1, Ordering::Relaxed);
            s.invalidation = Some(Invalidation { mode, ranges: ranges.clone(), late_transfers: 0, refilled: Vec::new() });
            let awaited: Vec<_> = s.parked.iter().filter(|p| p.page_use.may_block_invalidation(&ranges)).map(Arc::clone).collect();
            drop(s);
            awaited.iter().for_each(|p| self.submit(p, None));
            for &(offset, len) in &ranges {
                if let Some(invalidate) = self.kernel.invalidate.get()
                    && let Err(e) = invalidate(self.ino, offset, len)
                {
                    // The kernel does not know the inode, or the file system is unmounted: there are no pages.
                    tracing::debug!(ino = self.ino, error = %e, "the kernel has no cached pages of this inode");
                }
            }
            s = self.state.lock();
            // The kernel does not wait for page locks now, so new transfers can wait.
            if let Some(invalidation) = &mut s.invalidation {
                invalidation.ranges.clear();
            }
            while s.in_flight > 0 || s.invalidation.as_ref().is_some_and(|i| i.late_transfers > 0) {
                self.changed.wait(&mut s);
            }
            ranges = s.invalidation.take().map_or_default(|i| i.refilled);
            if ranges.len() > MAX_REFILLED_RANGES {
                ranges = vec![WHOLE];
            }
        }
        s.present = false;
        self.update_word(&s);
        self.changed.notify_all();
        if !s.parked.is_empty() {
            // Retry on a worker, because that locks the mutex that the caller holds.
            let cache = Arc::clone(self);
            self.kernel.pool.spawn_disk(move || cache.retry_parked(|_| true));
        }
        s
    }
}

#[cfg(test)]
mod tests;
