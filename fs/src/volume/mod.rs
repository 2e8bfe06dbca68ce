//! One mounted volume on one host: disk, journal, lock cache, metadata cache, and the functions that use them.
//!
//! [`Volume::run`] is the only way to read or change metadata (see `run.rs`). The other files do the work behind it: write-back, metadata
//! pauses, freeing orphans, free space.

mod background_errors;
mod change_gate;
pub mod checkpoint;
mod clock;
mod cluster;
mod discard;
#[cfg(feature = "fault-injection")]
mod fault_injection;
mod fetch;
mod free_space;
mod home_writes;
mod image_events;
mod lock_wait;
mod news;
mod parallel;
mod quota;
mod read_ahead;
pub mod reaper;
mod reaping;
mod reclaim;
mod removed_files;
mod retention;
mod run;
mod runtime;
mod space_wait;
mod survey;
mod ticket;
mod trim;
mod unflushed;

pub use cluster::{Cluster, NoCluster, WriterEpochs};
pub use discard::DiscardCounts;
pub(crate) use free_space::SPACE_RETRY_INTERVAL;
pub use free_space::{Totals, statfs};
pub use image_events::ImageEvent;
pub(crate) use image_events::ImageEvents;
pub use news::{apply_news, queue_all_news, take_news};
pub(crate) use retention::Freed;
pub use retention::Retention;
pub(crate) use retention::state::Purpose;
pub(crate) use run::{LOCK_BACKOFF_TIMEOUT, forget_groups};
pub use run::{Needs, RunResult, Wait};
pub use runtime::Runtime;
pub(crate) use runtime::{waiter, wall_ns};
pub use survey::refresh_hints;
pub(crate) use ticket::{Abandonable, Ticket};
pub use trim::Trimmed;

use crate::error::FsError;
use crate::metadata::cache::MetadataCache;
use crate::metadata::transaction::Effect;
use crate::metadata::{change_time, lock_names};
use luna_dlm::{LockCache, Name, Threads};
use luna_format::superblock::Superblock;
use luna_format::{Slot, VolumeId};
use luna_journal::{DataMark, Journal, JournalError, Sequence};
use luna_lun::latency::Latency;
use luna_lun::{DataQueue, Disk, InlineQueue, Turn};
use luna_sys::Workers;
use parking_lot::{Mutex, RwLock};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// Receives events of committed transactions. Any method may be called under the metadata mutex, so it must be fast, and must not call the
/// volume. Like [`Cluster`], the trait has no default methods.
pub(crate) trait Listener: Send + Sync {
    /// A transaction was added to the open journal batch. It is not durable yet.
    fn changed(&self);

    /// The metadata cache has reached its limits: the write-back thread must run now.
    fn cache_full(&self);

    /// A transaction was committed. `effects` says what it changed, and `sequence` is its journal batch, or 0 if it needs none.
    fn committed(&self, effects: &[Effect], sequence: Sequence);

    /// Where the buffered appends of a file end; 0 if it has none.
    fn appended_size(&self, ino: luna_format::Ino) -> u64;

    /// Time of the newest data write of this host to a file that is not stored in the inode yet, in ns since 1970; 0: none.
    fn pending_mtime(&self, ino: luna_format::Ino) -> i64;

    /// Whether a file is open on this host. The reaper calls this before it frees an inode.
    fn is_open(&self, ino: luna_format::Ino) -> bool;

    /// A deleted snapshot has only one child left. The listener must hand its blocks over to that child in the background, because that
    /// requires draining the child's writes.
    fn hand_over_due(&self, ino: luna_format::Ino);

    /// A marker has led to a version whose sweep is unfinished. Never called under the metadata mutex.
    fn sweep_due(&self, version: luna_format::Ino, marker: luna_format::Ino);

    /// The rest of a large orphan must be freed in the background.
    fn reaping_due(&self, ino: luna_format::Ino, progress: crate::metadata::orphan::Reaping);

    /// Whether that is in progress.
    fn is_reaping(&self, ino: luna_format::Ino) -> bool;

    /// Whether anything is being freed in the background, in this quota or else on the whole volume. The files `except` do not count.
    fn is_freeing(&self, quota: Option<luna_format::BlockNo>, except: &[luna_format::Ino]) -> bool;
}

/// Maximum number of requests of one call in flight. Fewer than the connections of an NBD client, so that journal records and other reads of
/// metadata need not wait for one.
const MAX_PARALLEL_REQUESTS: usize = 12;
/// One write-back runs at a time, but the thread of an earlier one may still be the receiver of an NBD connection.
const MAX_QUEUE_THREADS: usize = 64;

/// Everything that a volume consists of, for [`Volume::new`].
pub struct VolumeConfig {
    /// Layout of the volume.
    pub sb: Superblock,
    /// Identity of the volume.
    pub id: VolumeId,
    /// Slot of this host.
    pub slot: Slot,
    /// Epoch in which this host joined.
    pub epoch: u64,
    /// The LUN for requests that block the caller.
    pub disk: Arc<dyn Disk>,
    /// The LUN for asynchronous requests.
    pub queue: Arc<dyn DataQueue>,
    /// Journal of this slot, already opened.
    pub journal: Journal,
    /// Cluster locks of this host.
    pub locks: Arc<LockCache>,
    /// The cluster in which the volume is mounted.
    pub cluster: Arc<dyn Cluster>,
    /// Whether to discard freed blocks on the LUN.
    pub discard: bool,
}

/// A mounted volume. All threads of the host share it.
pub struct Volume {
    /// An operation that must not wait has found no room in the journal. See `Volume::prepare`.
    needs_journal: AtomicBool,
    /// Layout of the volume. Replaced when the volume grows.
    superblock: RwLock<Arc<Superblock>>,
    /// Identity of the volume.
    pub id: VolumeId,
    /// Slot of this host.
    pub slot: Slot,
    /// Epoch for the headers of metadata blocks.
    pub epoch: AtomicU64,
    /// The blocks of allocation groups that are not mapped to any LUN.
    pub unmapped_blocks: AtomicU64,
    /// The LUN for requests that block the caller.
    pub disk: Arc<dyn Disk>,
    /// The LUN for asynchronous requests.
    pub queue: Arc<dyn DataQueue>,
    /// Journal of this slot.
    pub journal: Journal,
    /// Cluster locks of this host.
    pub locks: Arc<LockCache>,
    /// The cluster in which the volume is mounted.
    pub cluster: Arc<dyn Cluster>,
    /// Whether to discard freed blocks on the LUN.
    pub discard: bool,
    pub(crate) meta: Mutex<MetadataCache>,
    pub(crate) writeback: Turn<()>,
    /// How many threads wait for that turn on behalf of a lock.
    locks_awaiting_write_back: Arc<AtomicU64>,
    /// The write-back treats any number of blocks as large. The files of the simulator are tiny.
    has_tiny_write_backs: AtomicBool,
    /// Threads that read or write metadata blocks at the same time.
    request_threads: Workers,
    /// Threads that submit a write-back to the queue, and poll for its completions.
    queue_threads: Workers,
    pub(crate) zeroing: Turn<()>,
    unflushed: unflushed::UnflushedWrites,
    /// A thread that discards freed blocks is queued or running.
    pub(crate) is_discarding: AtomicBool,
    /// Changes of metadata must wait. The flag is set before the metadata mutex is taken, and read under it.
    pub(crate) is_frozen: AtomicBool,
    listener: OnceLock<Arc<dyn Listener>>,
    withdrawn: OnceLock<String>,
    pub(crate) last_ns: AtomicI64,
    /// Replaces the clock and the threads of the system in the simulator.
    pub(crate) runtime: Option<Arc<dyn Runtime>>,
    /// A quota that had no space left, and when.
    full_quota: Mutex<Option<(luna_format::BlockNo, Duration)>>,
    /// Removed files whose space is not free yet.
    pub(crate) removed: Arc<removed_files::RemovedFiles>,
    retention: retention::state::RetentionState,
    pub(crate) image_events: Arc<ImageEvents>,
    background_errors: background_errors::BackgroundErrors,
    /// When the last request stops waiting for space on a full LUN; unset while the volume is mounted.
    space_waits_end: OnceLock<Duration>,
    /// Number of operations that have found no free blocks.
    pub refusals: AtomicU64,
    /// See [`Volume::trim_steps`].
    trim_steps: AtomicU64,
    /// Number of times that an operation was started, restarts included.
    pub runs: AtomicU64,
    /// Number of restarts.
    pub restarts: AtomicU64,
    /// How long applications waited.
    pub waits: WaitTimes,
}

/// How long applications waited, apart from the data transfer itself.
#[derive(Debug, Default)]
pub struct WaitTimes {
    /// For locks that this host did not have.
    pub lock: Latency,
    /// Until the journal record of their change was durable.
    pub journal: Latency,
}

impl Volume {
    /// Creates a volume that uses the clock and the threads of the system.
    pub fn new(p: VolumeConfig) -> Arc<Self> {
        Self::build(p, None)
    }

    /// Creates a volume for the simulator, with the clock and the threads of `runtime`.
    pub fn with_runtime(p: VolumeConfig, runtime: Arc<dyn Runtime>) -> Arc<Self> {
        Self::build(p, Some(runtime))
    }

    /// Creates a volume without a cluster: no other host uses `disk`, and all locks are granted locally. For tools and
    /// tests.
    ///
    /// # Errors
    /// Errors of the journal, which must be clean.
    pub fn standalone(
        disk: Arc<dyn Disk>,
        (id, sb): (VolumeId, Superblock),
        slot: Slot,
        incarnation: u64,
    ) -> Result<Arc<Self>, JournalError> {
        let journal = Journal::open(Arc::clone(&disk), id, sb.journal_region(slot), slot, incarnation)?;
        let queue = Arc::new(InlineQueue::new(Arc::clone(&disk)));
        let locks = LockCache::local();
        let cluster = Arc::new(NoCluster);
        Ok(Self::new(VolumeConfig { sb, id, slot, epoch: incarnation, disk, queue, journal, locks, cluster, discard: true }))
    }

    /// Whether nothing can be changed, as on a standalone mount. The kernel's flag is not enough, because root can clear it with a remount.
    pub(crate) fn is_read_only(&self) -> bool {
        self.journal.is_read_only()
    }

    /// Returns the current layout of the volume.
    pub fn sb(&self) -> Arc<Superblock> {
        Arc::clone(&self.superblock.read())
    }

    fn build(p: VolumeConfig, runtime: Option<Arc<dyn Runtime>>) -> Arc<Self> {
        let waiter = waiter(runtime.clone().map(|m| m as Arc<dyn luna_dlm::Threads>));
        Arc::new(Self {
            needs_journal: AtomicBool::new(false),
            superblock: RwLock::new(Arc::new(p.sb)),
            id: p.id,
            slot: p.slot,
            epoch: AtomicU64::new(p.epoch),
            unmapped_blocks: AtomicU64::new(0),
            disk: p.disk,
            queue: p.queue,
            journal: match &waiter {
                Some(w) => p.journal.with_waiter(Arc::clone(w)),
                None => p.journal,
            },
            locks: p.locks,
            cluster: p.cluster,
            discard: p.discard,
            meta: Mutex::new(MetadataCache::new(u64::from(p.slot) * p.sb.ag_count / u64::from(p.sb.slots.max(1)), p.sb.ag_count)),
            writeback: Turn::new((), waiter.clone()),
            locks_awaiting_write_back: Arc::default(),
            has_tiny_write_backs: AtomicBool::new(false),
            request_threads: Workers::new("luna-meta", MAX_PARALLEL_REQUESTS - 1),
            queue_threads: Workers::new("luna-queue", MAX_QUEUE_THREADS),
            retention: retention::state::RetentionState::new(waiter.clone()),
            image_events: Arc::default(),
            background_errors: background_errors::BackgroundErrors::default(),
            zeroing: Turn::new((), waiter),
            unflushed: unflushed::UnflushedWrites::new(),
            is_discarding: AtomicBool::new(false),
            is_frozen: AtomicBool::new(false),
            listener: OnceLock::new(),
            withdrawn: OnceLock::new(),
            last_ns: AtomicI64::new(0),
            runtime,
            full_quota: Mutex::new(None),
            removed: Arc::default(),
            space_waits_end: OnceLock::new(),
            refusals: AtomicU64::new(0),
            trim_steps: AtomicU64::new(0),
            runs: AtomicU64::new(0),
            restarts: AtomicU64::new(0),
            waits: WaitTimes::default(),
        })
    }

    /// Connects the file system above this volume. A volume exists without one in tools that open no files, so this cannot be a parameter
    /// of [`Self::new`].
    ///
    /// # Panics
    /// If the volume has a listener already: the second file system would never learn of a change.
    pub(crate) fn listen(&self, listener: Arc<dyn Listener>) {
        assert!(self.listener.set(listener).is_ok(), "a volume can carry only one file system");
    }

    /// Whether a file is open on this host, according to the listener.
    pub fn is_open(&self, ino: luna_format::Ino) -> bool {
        self.listener.get().is_some_and(|l| l.is_open(ino))
    }

    /// Stops all use of the volume by this host. Only the first reason is kept.
    pub fn withdraw(&self, reason: &str) {
        if self.withdrawn.set(reason.to_owned()).is_ok() {
            tracing::error!(reason, "withdrawn from the volume");
            self.locks.withdraw();
            self.cluster.on_withdraw(reason);
        }
    }

    /// Returns an error if this host has withdrawn.
    pub fn check_active(&self) -> Result<(), FsError> {
        self.withdrawn.get().map_or(Ok(()), |r| Err(FsError::Withdrawn(r.clone())))
    }

    /// Blocks the calling thread for this time.
    pub(crate) fn sleep(&self, duration: Duration) {
        match &self.runtime {
            Some(m) => m.sleep(duration),
            None => {
                luna_sys::lane::waits_for_host();
                std::thread::sleep(duration);
            }
        }
    }

    /// The threads of the simulator; `None` on a real host.
    pub(crate) fn threads(&self) -> Option<&dyn Threads> {
        self.runtime.as_deref().map(|m| m as &dyn Threads)
    }

    /// Data of a file was written to the LUN without a flush. Call this before the transaction that makes the data reachable, and before the
    /// lock of the file can be released.
    pub(crate) fn note_data_write_of(&self, ino: luna_format::Ino) {
        self.unflushed.note(Some(ino), self.journal.note_data_write());
    }

    /// Like `note_data_write_of`, for a caller that does not know the file: the next fsync or lock release of any file flushes.
    pub fn note_data_write(&self) {
        self.unflushed.note(None, self.journal.note_data_write());
    }

    /// Logs what has happened to disk images since the last call, and returns the events for the membership log. `is_last`: the mount is ending.
    pub fn take_image_events(&self, is_last: bool) -> Vec<ImageEvent> {
        self.image_events.take_reports(self.monotonic(), is_last)
    }

    /// Logs an error that no application gets to see.
    pub(crate) fn log_background_error(&self, message: &'static str, ino: Option<luna_format::Ino>, error: &FsError) {
        self.background_errors.log(message, ino, error, self.monotonic());
    }

    /// Time of the newest data write to a file that is not stored in the inode yet, of this host or another one; 0: none. Call it while
    /// this host has the lock of the inode: the times of other hosts come with it.
    pub(crate) fn pending_mtime(&self, ino: luna_format::Ino) -> i64 {
        let own = self.listener.get().map_or(0, |l| l.pending_mtime(ino));
        let remote = i64::try_from(self.locks.value(&lock_names::inode(ino))[0]).unwrap_or(0);
        own.max(if remote != 0 && change_time::is_wrong(remote, self.now_ns()) { 0 } else { remote })
    }

    /// Makes all batches up to `seq` durable, and all data that was written before.
    pub fn sync_to(&self, seq: Sequence) -> Result<(), FsError> {
        // Data that is written from now on must not delay the caller: a busy guest would cause another flush.
        self.sync(seq, self.journal.data_mark())
    }

    /// Makes all batches up to `seq` durable, and the data of one file.
    pub(crate) fn sync_file_to(&self, ino: luna_format::Ino, seq: Sequence) -> Result<(), FsError> {
        self.sync(seq, self.unflushed.newest(ino))
    }

    /// Makes all batches up to `seq` durable.
    pub(crate) fn sync_records_to(&self, seq: Sequence) -> Result<(), FsError> {
        self.sync(seq, 0)
    }

    fn sync(&self, seq: Sequence, written: DataMark) -> Result<(), FsError> {
        self.check_active()?;
        if self.journal.durable() < seq {
            self.waits.journal.time(|| self.journal.flush_with_data(seq, written)).map_err(|e| self.journal_failed(&e))?;
        }
        self.flush_data_to(written)?;
        self.check_active()
    }

    /// Makes all data durable that this host has written to a file. Concurrent callers share one flush.
    pub(crate) fn flush_data_of(&self, ino: luna_format::Ino) -> Result<(), FsError> {
        self.flush_data_to(self.unflushed.newest(ino))
    }

    /// Makes all data durable that this host has written.
    pub(crate) fn flush_data(&self) -> Result<(), FsError> {
        self.flush_data_to(self.journal.data_mark())
    }

    fn flush_data_to(&self, mark: DataMark) -> Result<(), FsError> {
        self.journal.flush_data(mark).map_err(|e| {
            self.withdraw(&format!("flush failed: {e}"));
            e.into()
        })
    }

    /// Drops all cached blocks under a lock that this host loses.
    pub fn invalidate_lock(&self, name: &Name) {
        let mut meta = self.meta.lock();
        if let Some((lock_names::Class::Group, ag)) = lock_names::split(name) {
            let (start, len) = self.sb().ag_region(ag);
            let late = meta.pending_free.range(start..start + len).any(|(_, b)| b.discarding);
            assert!(!late, "group {ag} is released while blocks in it are being discarded: its next owner would lose data; please report");
        }
        meta.invalidate_lock(name);
    }

    /// How many metadata blocks were read from the LUN.
    pub fn meta_blocks_read(&self) -> u64 {
        self.meta.lock().blocks_read
    }

    /// Returns the newest journal batch that changed a block under this lock and is not written back yet.
    pub fn last_change(&self, name: &Name) -> Option<Sequence> {
        self.meta.lock().last_change(name)
    }

    /// Makes all changes and all written data durable.
    pub fn sync_all(&self) -> Result<(), FsError> {
        self.sync_to(self.journal.running())
    }

    pub(crate) fn journal_failed(&self, e: &JournalError) -> FsError {
        // Take only the cause, or the message would mention the withdrawal twice.
        let why = if let JournalError::Withdrawn { cause, .. } = e { cause.clone() } else { e.to_string() };
        self.withdraw(&why);
        FsError::Withdrawn(why)
    }
}
