//! One mounted file system: connects the volume, the open files, the worker threads, the lock cache and the kernel's page cache.
//!
//! Invariant: reads and writes do not use [`Fs`] itself, only the parts that `FileIo` has. Everything that may wait runs on worker threads.

pub(crate) mod access;
mod caches;
mod copy;
mod defrag;
mod direct;
mod durability;
mod file_handle;
pub(crate) mod file_identity;
mod file_locks;
mod find_path;
mod freeing;
mod freeze;
mod lock_holders;
mod lock_release;
mod lost_writes;
mod lost_writes_index;
mod mirroring;
mod miss_trend;
mod open_close;
pub(crate) mod open_disks;
mod open_elsewhere;
mod operation;
mod qemu_locks;
#[cfg(test)]
mod quota_tests;
mod quota_use;
pub(crate) mod quotas;
mod reclaim;
mod restart;
pub(crate) mod snapshots;
#[cfg(test)]
mod tests;
mod undelete;
mod unnamed;
mod writeback;
mod writeback_thread;

pub use crate::metadata::retained::MIN_IMAGE_BYTES;
#[cfg(test)]
pub(crate) use defrag::state::DefragPolicy;
pub use defrag::{DefragCounts, DefragStep, Defragmenter};
pub use freeing::{Freeing, FreeingBacklog};
pub use freeze::HeldWrites;
pub use open_disks::{DeletedDisk, OpenDisks};
pub use reclaim::{LossCause, LostFile, ReclaimError, Reclaimed};
pub use restart::SavedFs;
pub use snapshots::Snapshots;
pub use undelete::{RetainedImage, Undelete, UndeleteError};
pub use writeback::Rounds;

use crate::error::{FsError, Step};
use crate::file::open::open_inode::OpenInodes;
use crate::file::pages::Kernel;
use crate::file::pool::Pool;
use crate::file::{Counters, DiskUsage, FileIo, HandleTable, Losses, TransferTimes};
use crate::metadata::budget::CacheBudget;
use crate::metadata::change_time;
use crate::metadata::extent::StoredRun;
use crate::metadata::orphan::Reaping;
use crate::metadata::transaction::{Effect, Tx};
use crate::op::{self, Attr};
use crate::volume::{ImageEvent, ImageEvents, Listener, Ticket, Volume, Wait};
use luna_dlm::PosixClient;
use luna_format::retained::printable;
use luna_format::{BLOCK_U64, Ino};
use luna_sys::lane::LaneCounts;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// How long an unmount waits for space on a full LUN. After that, appended data that has not reached the LUN is lost.
const MAX_UNMOUNT_SPACE_WAIT: Duration = Duration::from_secs(30);

/// Called with an orphan that is not open on this host any more. Must be fast: it is called under the metadata mutex.
pub type WakeReaper = Arc<dyn Fn(Ino) + Send + Sync>;

/// One mounted file system.
pub struct Fs {
    /// Runs operations on metadata.
    pub volume: Arc<Volume>,
    /// Byte-range and whole-file locks of applications.
    pub posix: Arc<PosixClient>,
    /// Counters of the data path.
    pub counters: Arc<Counters>,
    /// The data path.
    pub(crate) io: Arc<FileIo>,
    pub(crate) inodes: Arc<OpenInodes>,
    pub(crate) files: HandleTable,
    pub(crate) pool: Arc<Pool>,
    pub(crate) stopping: AtomicBool,
    /// The unmount is about to close the journal, so a lock release must start no transaction.
    has_stored_all: AtomicBool,
    marking: parking_lot::Mutex<crate::file::open::losses::MarkingState>,
    /// Changes of directories are durable before the reply.
    pub(crate) syncs_names: AtomicBool,
    /// The ID of the client thread for which no silent host is evicted before the failover time. No thread has the initial value.
    pub unattended_thread: AtomicU32,
    /// Invalidates pages and attributes in the kernel.
    pub(crate) kernel: Arc<Kernel>,
    snapshots: snapshots::state::SnapshotState,
    defrag: defrag::state::DefragState,
    freeing: parking_lot::Mutex<freeing::queue::Queue>,
    quotas_shown: parking_lot::Mutex<quota_use::Shown>,
    cache_budget: parking_lot::Mutex<CacheBudget>,
    miss_trends: parking_lot::Mutex<miss_trend::MissTrends>,
    wake_reaper: WakeReaper,
    background: parking_lot::Mutex<Option<writeback_thread::BackgroundThreads>>,
}

/// Updates open inodes after each transaction. Has no strong reference to the volume: a cycle would keep both alive.
struct CommitObserver {
    fs: Weak<Fs>,
    inodes: Arc<OpenInodes>,
    losses: Arc<Losses>,
    image_events: Arc<ImageEvents>,
    wake_reaper: WakeReaper,
    signal: Arc<writeback_thread::WakeSignal>,
}

impl Listener for CommitObserver {
    fn changed(&self) {
        self.signal.note_change();
    }

    fn cache_full(&self) {
        self.signal.start_round();
    }

    fn committed(&self, effects: &[Effect], sequence: luna_journal::Sequence) {
        // The batch comes first, because a write may use the new mapping as soon as it is cached.
        let changed = |ino| self.inodes.find(ino).inspect(|inode| _ = inode.last_change.fetch_max(sequence, Ordering::SeqCst));
        for e in effects {
            match *e {
                Effect::Unmapped { ino, start, end } => {
                    if let Some(n) = changed(ino) {
                        let mut v = n.cache.write();
                        v.extents.remove(start, end);
                        // An inline file may have gained blocks or changed its size, so it must be reloaded.
                        v.loaded &= !v.is_inline;
                    }
                }
                Effect::SweepLimit { ino, limit } => {
                    if let Some(n) = self.inodes.find(ino) {
                        n.cache.write().sweep_limit = limit;
                    }
                }
                Effect::Mapped { ino, extent } => {
                    if let Some(n) = changed(ino) {
                        let mut v = n.cache.write();
                        v.extents.insert(&[StoredRun::of(&extent)]);
                        // An inline file has gained blocks, so it must be reloaded.
                        v.loaded &= !v.is_inline;
                    }
                }
                Effect::Inode(ino) | Effect::Unlinked(ino) => {
                    if let Some(n) = changed(ino) {
                        n.cache.write().loaded = false;
                    }
                }
                Effect::Size { ino, size } => {
                    if let Some(n) = changed(ino) {
                        n.cache.write().size = size;
                    }
                }
                Effect::WriterEpoch => self.inodes.last_mark.store(sequence, Ordering::SeqCst),
                Effect::Orphan(ino) => {
                    let open = self.inodes.find(ino).is_some_and(|n| {
                        let mut o = n.opens.lock();
                        o.orphan = true;
                        o.total > 0
                    });
                    if !open {
                        (self.wake_reaper)(ino);
                    }
                }
                Effect::ImageDeleted { ref path, bytes, cause } => {
                    self.image_events.push(ImageEvent::Deleted { path: printable(path), bytes, cause });
                }
                Effect::Freed(ino) => {
                    self.losses.forget(ino);
                    if let Some(n) = self.inodes.find(ino) {
                        n.invalidate();
                    }
                }
            }
        }
    }

    fn hand_over_due(&self, ino: Ino) {
        if let Some(fs) = self.fs.upgrade() {
            fs.snapshots().hand_over_soon(ino);
        }
    }

    fn sweep_due(&self, version: Ino, marker: Ino) {
        if let Some(fs) = self.fs.upgrade() {
            // This fails only if the host has withdrawn.
            let _ = fs.freeing().sweep_unless_open_elsewhere(fs.inodes.get_or_insert(version, &fs.volume.locks), Some(marker));
        }
    }

    fn reaping_due(&self, ino: Ino, progress: Reaping) {
        if let Some(fs) = self.fs.upgrade() {
            fs.freeing().continue_reaping(ino, progress);
        }
    }

    fn is_freeing(&self, quota: Option<luna_format::BlockNo>, except: &[Ino]) -> bool {
        self.fs.upgrade().is_some_and(|fs| fs.freeing().may_free_in(quota, except))
    }

    fn is_reaping(&self, ino: Ino) -> bool {
        self.fs.upgrade().is_some_and(|fs| fs.freeing().is_reaping(ino))
    }

    fn appended_size(&self, ino: Ino) -> u64 {
        self.inodes.find(ino).map_or(0, |inode| inode.appends.end())
    }

    fn pending_mtime(&self, ino: Ino) -> i64 {
        self.inodes.find(ino).map_or(0, |n| n.pending_mtime.load(Ordering::Acquire))
    }

    fn is_open(&self, ino: Ino) -> bool {
        // After the last close, buffered data may still be written.
        self.inodes.find(ino).is_some_and(|n| {
            let o = n.opens.lock();
            o.total > 0 || o.hold.is_some()
        })
    }
}

impl Fs {
    /// Connects a file system to `volume`. Then call `volume.locks.set_hooks(fs.hooks())`, and mount it. For a volume with its own
    /// [`crate::Runtime`] no thread is started: the owner must call [`Fs::round`] regularly.
    pub fn new(volume: Arc<Volume>, posix: Arc<PosixClient>, wake_reaper: WakeReaper) -> Arc<Self> {
        let threads = volume.runtime.clone().map(|m| m as Arc<dyn luna_dlm::Threads>);
        let driven = threads.is_some();
        let counters = Arc::<Counters>::default();
        let pool = Arc::new(Pool::with_runtime(threads.clone()));
        let kernel = Arc::new(Kernel::new(Arc::clone(&pool), Arc::clone(&counters)));
        let inodes = Arc::new(OpenInodes::with_runtime(threads, Arc::clone(&kernel)));
        let signal = Arc::<writeback_thread::WakeSignal>::default();
        let io = Arc::new(FileIo::new(Arc::clone(&volume), Arc::clone(&pool), Arc::clone(&counters), Arc::clone(&inodes)));
        let fs = Arc::new(Self {
            volume,
            posix,
            counters,
            inodes,
            files: HandleTable::default(),
            pool,
            stopping: AtomicBool::new(false),
            has_stored_all: AtomicBool::new(false),
            marking: parking_lot::Mutex::default(),
            syncs_names: AtomicBool::new(false),
            unattended_thread: AtomicU32::new(u32::MAX),
            kernel,
            io,
            snapshots: snapshots::state::SnapshotState::default(),
            defrag: defrag::state::DefragState::default(),
            freeing: parking_lot::Mutex::default(),
            cache_budget: parking_lot::Mutex::default(),
            miss_trends: parking_lot::Mutex::default(),
            quotas_shown: parking_lot::Mutex::default(),
            wake_reaper,
            background: parking_lot::Mutex::new(None),
        });
        fs.volume.listen(Arc::new(CommitObserver {
            fs: Arc::downgrade(&fs),
            inodes: Arc::clone(&fs.inodes),
            losses: Arc::clone(&fs.io.losses),
            image_events: Arc::clone(&fs.volume.image_events),
            wake_reaper: Arc::clone(&fs.wake_reaper),
            signal: Arc::clone(&signal),
        }));
        if !driven {
            *fs.background.lock() = Some(writeback_thread::start(&fs.volume, signal, fs.background_work()));
        }
        fs
    }

    /// The reads and writes that the open files have had. Only changes of this number mean anything.
    fn served_requests(&self) -> u64 {
        self.inodes.all().iter().fold(0, |sum, inode| sum.wrapping_add(inode.usage.served()))
    }

    /// The I/O statistics of the open images that are writable or have been read. Leaves out files that are known to be smaller than
    /// [`MIN_IMAGE_BYTES`].
    pub fn disk_usage(&self) -> Vec<DiskUsage> {
        let mut all = self.inodes.all();
        all.retain(|n| {
            let cache = n.cache.read();
            !cache.loaded || cache.size >= MIN_IMAGE_BYTES
        });
        let used = all.iter().map(|n| n.usage.report(n.ino, n.generation.load(Ordering::Acquire), n.writers.load(Ordering::Acquire)));
        used.filter(|u| u.writers > 0 || u.reads[0] > 0).collect()
    }

    /// Times of all transfers since the mount.
    pub fn transfer_times(&self) -> &TransferTimes {
        self.inodes.times()
    }

    /// Runs an operation on names or attributes. May wait.
    pub fn run<T>(&self, body: impl FnMut(&mut Tx<'_>) -> Step<T>) -> Result<T, FsError> {
        self.volume.run(body)
    }

    /// Writes what was appended to a file before its new name can become durable. Applications replace a file by writing a new one and
    /// renaming it, without fsync(2); after a crash, the name must not refer to an empty file.
    pub(crate) fn write_before_rename(&self, parent: Ino, name: &[u8], ticket: &Ticket) -> Result<(), FsError> {
        // The rename itself reports a missing name.
        let Ok(a) = self.run(|tx| op::lookup(tx, parent, name)) else { return Ok(()) };
        self.write_before_naming(a.ino, a.generation, ticket)
    }

    /// Writes the buffered appends of a file, so that a crash cannot leave its new name without them.
    fn write_before_naming(&self, ino: Ino, generation: u64, ticket: &Ticket) -> Result<(), FsError> {
        // The kernel keeps the directory locked meanwhile, and applications need it to make room.
        if self.inodes.get_used(ino).is_some_and(|inode| self.io.has_stuck_appends(&inode)) {
            return Err(FsError::NoSpace);
        }
        self.io.losses.forget_earlier(ino, generation);
        // A loss is reported only once, so an abandoned request must not take it.
        ticket.try_change(|| ticket.pin().and_then(|()| self.io.report_unknown_loss(ino)), Result::is_err)
    }

    /// Whether a file has buffered appends.
    pub fn has_appends(&self, ino: Ino) -> bool {
        self.inodes.find(ino).is_some_and(|n| n.appends.end() != 0)
    }

    /// Adds what is not stored in the inode yet: the times of data writes, from this host and others, the length of buffered appends, and a
    /// block for mapped pages that applications may have written to a hole. Call it in the transaction that has read `a`: other hosts'
    /// times come with the lock, and appends are stored by another transaction.
    pub fn with_pending_writes(&self, mut a: Attr) -> Attr {
        if a.mode & op::S_IFMT == op::S_IFREG {
            if let Some(inode) = self.inodes.find(a.ino) {
                a.size = a.size.max(inode.appends.end());
                a.blocks512 = if a.is_hole() && inode.pages.may_be_dirty() { BLOCK_U64 / 512 } else { a.blocks512 };
            }
            let pending = self.volume.pending_mtime(a.ino);
            if change_time::is_newer(pending, a.ctime_ns, self.volume.now_ns()) {
                a.mtime_ns = pending;
                a.ctime_ns = pending;
            }
        }
        a
    }

    /// Invalidates all pages in the kernel after this host was evicted, so that applications read no stale data. Withdraw the volume first.
    pub fn drop_pages(&self) {
        if let Some(invalidate) = self.kernel.invalidate.get() {
            for n in self.inodes.all().iter().filter(|n| n.pages.is_present()) {
                if let Err(e) = invalidate(n.ino, 0, 0) {
                    tracing::debug!(ino = n.ino, error = %e, "cannot invalidate cached pages");
                }
            }
        }
    }

    /// Makes this host break a safety rule from now on.
    #[cfg(any(test, feature = "fault-injection"))]
    pub fn disable_rule(&self, rule: crate::metadata::rule::Rule) {
        self.io.disabled.insert(rule);
        self.volume.meta.lock().disabled.insert(rule);
    }

    /// Every write and every other change of an application is durable when the call returns.
    pub fn sync_all_changes(&self) {
        self.sync_names();
        self.io.is_synchronous.store(true, Ordering::Relaxed);
    }

    /// The names that applications create, change or remove are durable when the call returns.
    pub fn sync_names(&self) {
        self.syncs_names.store(true, Ordering::Relaxed);
    }

    /// What the threads that read FUSE requests have done.
    pub fn lane_counts(&self) -> LaneCounts {
        self.io.lanes.get().map_or_default(|lanes| lanes.counts())
    }

    /// Makes everything durable that applications of this host have changed.
    ///
    /// # Errors
    /// Those of the LUN and the journal.
    pub fn sync_all(&self) -> Result<(), FsError> {
        for inode in self.inodes.all() {
            self.io.flush_appends(&inode, Wait::Yes);
        }
        self.volume.sync_all()
    }

    /// Ends the mount after the last request: closes all files and writes back everything. The lock cache may be withdrawn afterwards.
    pub fn shutdown(self: &Arc<Self>) -> Result<(), FsError> {
        self.stopping.store(true, Ordering::Release);
        if let Some(s) = self.background.lock().take() {
            s.stop();
        }
        self.volume.limit_waits_for_space(MAX_UNMOUNT_SPACE_WAIT);
        self.io.end_write_back(MAX_UNMOUNT_SPACE_WAIT);
        self.io.end_delays();
        for f in self.files.remove_all() {
            self.close(f);
        }
        // The last close of a file waits for its transfers. Their completions start further jobs, even after a forced unmount.
        for _ in 0..2 {
            self.io.end_transfers(Duration::from_secs(10));
            if !self.pool.drain(Duration::from_secs(30)) {
                tracing::warn!("worker threads are still busy after 30 s; unmounting without waiting for them");
                break;
            }
        }
        self.inodes.all().iter().for_each(|n| self.io.close_appends(n));
        self.store_loss_marks();
        for n in self.inodes.all() {
            self.io.write_mtime(&n, Wait::Yes)?;
        }
        self.has_stored_all.store(true, Ordering::Release);
        self.volume.sync_all()?;
        self.volume.checkpoint()
    }
}

impl Fs {
    /// Whether reads and writes of file data are still in flight. After a forced unmount, a write can hang on a failed path and take effect
    /// later. A host that leaves the cluster meanwhile would not be fenced, and the write could destroy newer data of another host.
    pub fn has_transfers(&self) -> bool {
        self.io.has_transfers()
    }

    /// Number of bytes that applications have appended, or changed in mapped memory, and that are not on the LUN yet.
    pub fn unwritten_bytes(&self) -> u64 {
        self.io.unwritten_bytes()
    }

    /// Number of these bytes that [`Self::shutdown`] could not write. Call it afterwards.
    pub fn lost_bytes(&self) -> u64 {
        self.io.lost_bytes()
    }
}

impl std::fmt::Debug for Fs {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Fs").field("slot", &self.volume.slot).field("counters", &self.counters).finish_non_exhaustive()
    }
}
