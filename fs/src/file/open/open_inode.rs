//! Inodes that are in use on this host, and what the data path caches of them.
//!
//! An [`OpenInode`] has all that a read or an overwrite needs without asking the metadata: the lock handle, the size and block mapping, the
//! I/O lock, and the modification time that is not stored yet. The cached part is valid only under the inode's lock. It is invalidated when
//! the lock is released, and updated by each committed transaction (`CommitObserver` in `mount`).
//!
//! Invariant: while a file is open here, this host has its open lock in PR. So no host frees the inode.

use crate::error::FsError;
use crate::file::allocation::growth::Ahead;
use crate::file::allocation::spare::{HostSpares, Spare};
use crate::file::attach::bypass::Bypass;
use crate::file::defrag::relocation_state::{DefragSchedule, WriteTracker};
use crate::file::extent_cache::{Account, ExtentCache, MAX_EVICTION_LAPS};
use crate::file::open::io_lock::IoLock;
use crate::file::open::losses::WriteLosses;
use crate::file::open::privileges::Privileges;
use crate::file::open::turns::Turns;
use crate::file::pages::{InodeAccess, Kernel, PageCache, PageUse};
use crate::file::pool::Pool;
use crate::file::qos::limiter::Limiter;
use crate::file::usage::{FileUsage, TransferTimes};
use crate::file::write::append_buffer::AppendBuffer;
use crate::file::write::block_locks::BlockLocks;
use crate::file::write::pending::AllocatingWrites;
use crate::file::write::write_through::FlushPattern;
use crate::metadata::change_time::is_wrong;
use crate::metadata::lock_names;
use crate::metadata::transaction::SweepLimit;
use crate::volume::waiter;
use luna_dlm::{Handle, Hold, LockCache, Mode, Pin, Threads};
use luna_format::Ino;
use luna_lun::Turn;
use parking_lot::{Mutex, RwLock};
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

/// A request does at most this many steps of eviction, and leaves the rest to the background round.
const MAX_EVICTION_STEPS_PER_MISS: usize = 16;

/// Cached size and mapping of an inode.
#[derive(Debug, Default)]
pub(crate) struct InodeCache {
    /// The fields below are valid, unless they say otherwise.
    pub(crate) loaded: bool,
    pub(crate) size: u64,
    /// The file has no blocks: its data is in the inode, or it has none.
    pub(crate) is_inline: bool,
    pub(crate) privileges: Privileges,
    /// The file has had a snapshot or a clone, or is one.
    pub(in crate::file) has_family: bool,
    /// Cached extents. Valid even if `loaded` is false.
    pub(crate) extents: ExtentCache,
    /// Where the next sweep can end. Valid even if `loaded` is false.
    pub(crate) sweep_limit: Option<SweepLimit>,
    /// No other host can have changed the deadlist since a sweep set this. Valid even if `loaded` is false.
    pub(crate) is_sweep_undisturbed: bool,
}

/// How often the inode is open on this host.
#[derive(Debug, Default)]
pub(crate) struct OpenCount {
    pub(crate) total: u32,
    /// The open lock in PR, while there are open handles.
    pub(crate) hold: Option<Hold>,
    /// The link count is 0: the last close must wake the reaper.
    pub(crate) orphan: bool,
}

/// An inode in use on this host.
pub(crate) struct OpenInode {
    pub(crate) ino: Ino,
    /// Tells apart the files that had this number. Valid while the inode is open.
    pub(crate) generation: AtomicU64,
    /// The inode's lock, without a table lookup.
    pub(crate) handle: Arc<Handle>,
    /// Orders transfers and changes of the mapping on this host.
    pub(crate) io_lock: Arc<IoLock>,
    pub(crate) cache: RwLock<InodeCache>,
    /// Time of the newest data write that is not stored in the inode yet, in ns since 1970; 0: none.
    pub(crate) pending_mtime: AtomicI64,
    /// The time since the mount from which the background round stores `pending_mtime` again.
    pub(in crate::file) mtime_due: Mutex<Duration>,
    /// Its writes are being repeated, so they record no time (`mirror/redo.rs`).
    pub(in crate::file) keeps_times: AtomicBool,
    /// Written since the last background round.
    pub(crate) recently_written: AtomicBool,
    /// Marks the lock as in use while an application writes the file.
    pub(crate) pin: Mutex<Option<Pin>>,
    pub(crate) turns: Turns,
    /// Blocks were allocated in advance. The last close frees those that were not written.
    pub(crate) allocated_ahead: AtomicBool,
    pub(crate) ahead: Ahead,
    /// The file was made by `mount::copy`: past its end it can have the rest of the source.
    pub(crate) is_partial_clone: AtomicBool,
    /// The file had the mark for lost writes at its last open(2) on this host, and this host has not removed the mark since.
    pub(crate) is_damaged: AtomicBool,
    pub(crate) opens: Mutex<OpenCount>,
    /// Open handles that may write.
    pub(crate) writers: AtomicU32,
    /// Applications have taken byte-range or whole-file locks through this host.
    pub(crate) has_posix_locks: AtomicBool,
    /// A snapshot: it cannot be opened for writing. Valid while the inode is open.
    pub(crate) is_snapshot: AtomicBool,
    /// The file was created here with `O_TMPFILE`, and has never had a name.
    pub(crate) is_unnamed: AtomicBool,
    /// The file's deadlist has blocks that it now owns and must free (`metadata::version`).
    pub(crate) must_sweep: AtomicBool,
    /// Held by the thread that sweeps the file, or that makes a snapshot of it.
    pub(crate) version_turn: Turn<()>,
    /// Number of threads that wait for `version_turn` to make a snapshot. A sweep yields to them, and continues later.
    pub(crate) version_waiters: AtomicU32,
    pub(crate) pages: Arc<PageCache>,
    /// Data that applications have appended and that is not on the LUN.
    pub(crate) appends: AppendBuffer,
    pub(crate) write_losses: WriteLosses,
    /// Blocks reserved for the next copy-on-writes.
    pub(in crate::file) spare: Spare,
    /// When the next pass of automatic defragmentation is due, and what it may copy.
    pub(crate) defrag: DefragSchedule,
    /// The writes during a step of a defragmentation.
    pub(in crate::file) write_tracker: WriteTracker,
    /// Allocating writes in progress.
    pub(in crate::file) allocating_writes: AllocatingWrites,
    pub(in crate::file) block_locks: Arc<BlockLocks>,
    pub(in crate::file) flush_pattern: Arc<FlushPattern>,
    /// A journal batch that an fsync must wait for, even if its transactions belong to unacknowledged writes (`write_through.rs`).
    pub(in crate::file) awaited_change: AtomicU64,
    /// What applications read and write.
    pub(crate) usage: Arc<FileUsage>,
    /// The QoS limit of the image (`luna limit`), and the requests that wait for it.
    pub(in crate::file) limiter: Limiter,
    pub(in crate::file) bypass: Bypass,
    /// The journal batch with the last change of the size or the mapping (`recording.rs`).
    pub(crate) last_change: AtomicU64,
    /// A writer epoch that is known to be durable in the inode.
    pub(crate) marked_epoch: AtomicU32,
    /// The writer epoch in which the inode lock was last granted.
    pub(crate) granted_epoch: AtomicU32,
}

impl std::fmt::Debug for OpenInode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("OpenInode").field("ino", &self.ino).finish_non_exhaustive()
    }
}

impl OpenInode {
    fn new(ino: Ino, locks: &Arc<LockCache>, mount: &OpenInodes) -> Self {
        let threads = mount.threads.clone();
        let handle = Arc::new(locks.handle(&lock_names::inode(ino)));
        Self {
            ino,
            generation: AtomicU64::new(0),
            pages: Arc::new(PageCache::new(ino, Arc::clone(&handle), Arc::clone(&mount.kernel))),
            handle,
            appends: AppendBuffer::with_runtime(threads.clone()),
            write_losses: WriteLosses::default(),
            io_lock: Arc::new(IoLock::with_runtime(threads.clone())),
            cache: RwLock::new(InodeCache { extents: ExtentCache::new(Arc::clone(&mount.extents)), ..InodeCache::default() }),
            pending_mtime: AtomicI64::new(0),
            mtime_due: Mutex::default(),
            keeps_times: AtomicBool::new(false),
            recently_written: AtomicBool::new(false),
            pin: Mutex::default(),
            turns: Turns::default(),
            allocated_ahead: AtomicBool::new(false),
            ahead: Ahead::default(),
            is_partial_clone: AtomicBool::new(false),
            is_damaged: AtomicBool::new(false),
            opens: Mutex::default(),
            writers: AtomicU32::new(0),
            has_posix_locks: AtomicBool::new(false),
            is_snapshot: AtomicBool::new(false),
            is_unnamed: AtomicBool::new(false),
            must_sweep: AtomicBool::new(false),
            bypass: Bypass::new(waiter(threads.clone())),
            version_turn: Turn::new((), waiter(threads)),
            version_waiters: AtomicU32::new(0),
            spare: Spare::new(Arc::clone(&mount.spares)),
            defrag: DefragSchedule::default(),
            write_tracker: WriteTracker::default(),
            allocating_writes: AllocatingWrites::default(),
            block_locks: Arc::default(),
            flush_pattern: Arc::default(),
            awaited_change: AtomicU64::new(0),
            usage: FileUsage::new(Arc::clone(&mount.times)),
            limiter: Limiter::default(),
            last_change: AtomicU64::new(0),
            marked_epoch: AtomicU32::new(0),
            granted_epoch: AtomicU32::new(0),
        }
    }

    /// The inode lock for a transfer, if it is available without waiting. For `mode`, see [`Self::park`].
    pub(crate) fn try_access(self: &Arc<Self>, mode: Mode, page_use: PageUse) -> Option<InodeAccess> {
        if page_use == PageUse::None { self.handle.try_hold(mode).map(InodeAccess::Held) } else { self.pages.try_page_access(page_use) }
    }

    /// Calls `job` as soon as the inode lock is available. `mode` is for direct transfers; those of the page cache choose their own mode.
    /// The job runs on a disk thread, because other hosts may wait for the lock.
    pub(crate) fn park(
        self: &Arc<Self>,
        pool: &Arc<Pool>,
        mode: Mode,
        page_use: PageUse,
        job: impl FnOnce(Result<InodeAccess, FsError>) + Send + 'static,
    ) {
        if page_use != PageUse::None {
            return self.pages.park_pages(page_use, Box::new(job));
        }
        let pool = Arc::clone(pool);
        let waker = move |got: Result<Hold, luna_dlm::LockError>| {
            pool.spawn_disk(move || job(got.map(InodeAccess::Held).map_err(|e| FsError::Withdrawn(e.to_string()))));
        };
        self.handle.want(mode, Box::new(waker));
    }

    /// Waits for `version_turn`. A sweep gives it up soon.
    pub(crate) fn take_version_turn(&self) -> impl Drop + '_ {
        self.version_waiters.fetch_add(1, Ordering::AcqRel);
        let turn = self.version_turn.take();
        self.version_waiters.fetch_sub(1, Ordering::AcqRel);
        turn
    }

    /// Drops all that is valid only under the inode's lock.
    pub(crate) fn invalidate(&self) {
        let mut v = self.cache.write();
        v.loaded = false;
        v.extents.clear();
        v.sweep_limit = None;
        v.is_sweep_undisturbed = false;
    }

    /// Whether the file is attached as a block device on this host.
    pub(crate) fn is_attached(&self) -> bool {
        self.bypass.attachments.has_any()
    }

    /// Records the time of a data write, to be stored in the inode later.
    pub(crate) fn note_write(&self, now_ns: i64) {
        if self.keeps_times.load(Ordering::Relaxed) {
            return;
        }
        if is_wrong(self.pending_mtime.fetch_max(now_ns, Ordering::AcqRel), now_ns) {
            // The clock was set back since the last write.
            self.pending_mtime.store(now_ns, Ordering::Release);
        }
        self.recently_written.store(true, Ordering::Relaxed);
    }

    /// Makes the next fsync wait for all changes of the mapping so far, including those of unacknowledged writes.
    pub(in crate::file) fn await_last_change(&self) {
        self.awaited_change.fetch_max(self.last_change.load(Ordering::SeqCst), Ordering::SeqCst);
    }

    /// Whether a new handle for reading should use the kernel's page cache: no host writes the file. Another writer would have taken PR
    /// from this host. Only speed depends on the result.
    pub(crate) fn can_cache_pages(&self) -> bool {
        self.writers.load(Ordering::Acquire) == 0 && self.handle.available_mode().covers(Mode::Pr)
    }
}

/// The inodes in use on this mount.
#[derive(Default)]
pub(crate) struct OpenInodes {
    /// In the simulator: replaces the threads of the system.
    threads: Option<Arc<dyn Threads>>,
    kernel: Arc<Kernel>,
    spares: Arc<HostSpares>,
    /// The memory of all extent caches.
    pub(crate) extents: Arc<Account>,
    /// The files that the eviction has yet to visit in this lap. Its hand is in the last one.
    eviction_lap: Mutex<Vec<Ino>>,
    times: Arc<TransferTimes>,
    /// The last journal batch that has stored a writer epoch. Its inode may have left the table since.
    pub(crate) last_mark: AtomicU64,
    table: RwLock<HashMap<Ino, (Arc<OpenInode>, u32)>>,
}

/// A counted reference. Dropping the last one removes the inode from the table.
#[derive(Debug)]
pub(crate) struct OpenInodeRef {
    inode: Arc<OpenInode>,
    inodes: Arc<OpenInodes>,
}

impl std::ops::Deref for OpenInodeRef {
    type Target = Arc<OpenInode>;
    fn deref(&self) -> &Arc<OpenInode> {
        &self.inode
    }
}

impl Drop for OpenInodeRef {
    fn drop(&mut self) {
        let mut t = self.inodes.table.write();
        if let Some((_, uses)) = t.get_mut(&self.inode.ino) {
            *uses -= 1;
            if *uses == 0 {
                t.remove(&self.inode.ino);
            }
        }
    }
}

impl std::fmt::Debug for OpenInodes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("OpenInodes").finish_non_exhaustive()
    }
}

impl OpenInodes {
    /// An empty table. With `threads`, the I/O locks of its inodes wait through it.
    pub(crate) fn with_runtime(threads: Option<Arc<dyn Threads>>, kernel: Arc<Kernel>) -> Self {
        Self { threads, kernel, ..Self::default() }
    }

    /// The inode, added to the table if it is not there.
    pub(crate) fn get_or_insert(self: &Arc<Self>, ino: Ino, locks: &Arc<LockCache>) -> OpenInodeRef {
        let mut t = self.table.write();
        let (inode, uses) = t.entry(ino).or_insert_with(|| (Arc::new(OpenInode::new(ino, locks, self)), 0));
        *uses += 1;
        OpenInodeRef { inode: Arc::clone(inode), inodes: Arc::clone(self) }
    }

    /// A counted reference to the inode, if it is in use. Until it is dropped, every open of the inode gets the same [`OpenInode`].
    pub(crate) fn get_used(self: &Arc<Self>, ino: Ino) -> Option<OpenInodeRef> {
        let mut t = self.table.write();
        let (inode, uses) = t.get_mut(&ino)?;
        *uses += 1;
        Some(OpenInodeRef { inode: Arc::clone(inode), inodes: Arc::clone(self) })
    }

    /// The inode, if it is in use.
    pub(crate) fn find(&self, ino: Ino) -> Option<Arc<OpenInode>> {
        self.table.read().get(&ino).map(|(n, _)| Arc::clone(n))
    }

    /// Evicts leaves that were not used recently, until all extent caches fit their limit. The caller must not have locked any of them.
    pub(crate) fn trim_extent_caches(&self) {
        self.evict_extents(&mut self.eviction_lap.lock(), usize::MAX);
    }

    /// Like [`Self::trim_extent_caches`], for a request that has just added a leaf. It takes little time, even if the limit has fallen.
    pub(in crate::file) fn trim_extent_caches_briefly(&self) {
        if let Some(mut lap) = self.eviction_lap.try_lock() {
            self.evict_extents(&mut lap, MAX_EVICTION_STEPS_PER_MISS);
        }
    }

    fn evict_extents(&self, lap: &mut Vec<Ino>, max_steps: usize) {
        let mut laps = 0;
        for _ in (0..max_steps).take_while(|_| self.extents.is_over_limit()) {
            if lap.is_empty() && laps < MAX_EVICTION_LAPS {
                laps += 1;
                lap.extend(self.all().iter().map(|inode| inode.ino));
            }
            let Some(&ino) = lap.last() else { return };
            if !self.find(ino).is_some_and(|inode| inode.cache.write().extents.evict_some()) {
                lap.pop();
            }
        }
    }

    /// Times of all transfers.
    pub(crate) fn times(&self) -> &TransferTimes {
        &self.times
    }

    /// All inodes in use, by number.
    pub(crate) fn all(&self) -> Vec<Arc<OpenInode>> {
        let mut all: Vec<Arc<OpenInode>> = self.table.read().values().map(|(n, _)| Arc::clone(n)).collect();
        all.sort_unstable_by_key(|n| n.ino);
        all
    }
}
