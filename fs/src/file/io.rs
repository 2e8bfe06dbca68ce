//! Context of the data path: the volume, worker threads, counters, and polling of LUN completions.
//!
//! A FUSE thread starts a read or write, and ends its request with [`FileIo::poll_completions`], which sends what is queued for the LUN and receives
//! completions. A request that would block that thread moves to a worker of the [`Pool`], or waits in [`WaitingRequests`] without a thread.
//! `write/mod.rs` follows two writes from start to end.
//!
//! Invariant: the data path uses nothing else of the mounted file system. Its entry points are methods of [`FileIo`]; each system call has
//! its own file.

use crate::error::{FsError, Step};
use crate::file::counters::Counters;
use crate::file::mirror::Mirror;
use crate::file::open::losses::{CacheLosses, Losses};
use crate::file::open::open_inode::{OpenInode, OpenInodes};
use crate::file::pages::InodeAccess;
use crate::file::pool::Pool;
use crate::file::write::copy_pool::{Admission, CopyPool};
use crate::file::write::waiting::WaitingRequests;
use crate::metadata::rule::DisabledRules;
use crate::metadata::transaction::Tx;
use crate::volume::{Needs, RunResult, SPACE_RETRY_INTERVAL, Volume, Wait};
use luna_journal::Sequence;
use luna_lun::{Durability, FairQueue};
use luna_sys::lane::{self, Lanes};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// Reads, writes and changes files.
pub(crate) struct FileIo {
    pub(super) volume: Arc<Volume>,
    pub(super) pool: Arc<Pool>,
    pub(super) counters: Arc<Counters>,
    pub(super) inodes: Arc<OpenInodes>,
    /// The LUN's queue, shared fairly between the files.
    pub(super) queue: FairQueue,
    /// The smallest unit that the LUN can write.
    pub(super) lun_sector_bytes: u64,
    /// Without FUA, write-through would flush the LUN's cache for each write.
    pub(super) can_write_through: bool,
    /// Memory for the data of writes that leave the thread of their request.
    pub(crate) copies: Arc<CopyPool>,
    /// Asynchronous LUN requests without a completion.
    pub(super) in_flight: AtomicU32,
    /// The threads that read `/dev/fuse`. Not set until the file system is mounted.
    pub(crate) lanes: OnceLock<Arc<Lanes>>,
    /// The mount option `sync`: every change of a file is durable before its reply.
    pub(crate) is_synchronous: AtomicBool,
    /// A freeze holds back the writes of applications (`write_gate.rs`), so no append buffer may open.
    pub(super) is_frozen: AtomicBool,
    /// Bytes in the append buffers of all files.
    pub(super) appended: AtomicU64,
    /// Bytes of mapped pages that the kernel has sent, and that are not on the LUN yet.
    pub(super) pages: AtomicU64,
    /// Bytes of append buffers and mapped pages that were lost since the unmount began.
    pub(super) lost_at_end: AtomicU64,
    pub(crate) losses: Arc<Losses>,
    pub(super) cache_losses: CacheLosses,
    /// The volume is being unmounted.
    pub(super) is_unmounting: AtomicBool,
    /// A restart waits for the requests that QoS limits have delayed.
    pub(crate) is_draining: AtomicBool,
    pub(super) waiting: WaitingRequests,
    /// Set on a mount with the option `resume`, before it serves requests.
    pub(crate) mirror: OnceLock<Arc<Mirror>>,
    pub(crate) disabled: DisabledRules,
}

impl FileIo {
    /// `/dev/fuse` is set later, when the file system is mounted.
    pub(crate) fn new(volume: Arc<Volume>, pool: Arc<Pool>, counters: Arc<Counters>, inodes: Arc<OpenInodes>) -> Self {
        Self {
            queue: FairQueue::new(Arc::clone(&volume.queue)),
            lun_sector_bytes: u64::from(volume.disk.geometry().block_bytes),
            can_write_through: volume.disk.geometry().can_fua,
            volume,
            pool,
            counters,
            inodes,
            copies: Arc::default(),
            in_flight: AtomicU32::new(0),
            lanes: OnceLock::new(),
            is_synchronous: AtomicBool::new(false),
            is_frozen: AtomicBool::new(false),
            appended: AtomicU64::new(0),
            pages: AtomicU64::new(0),
            lost_at_end: AtomicU64::new(0),
            losses: Arc::default(),
            cache_losses: CacheLosses::default(),
            is_unmounting: AtomicBool::new(false),
            is_draining: AtomicBool::new(false),
            waiting: WaitingRequests::default(),
            mirror: OnceLock::new(),
            disabled: DisabledRules::default(),
        }
    }

    /// Runs a transaction under the inode lock of a transfer. `None`: it would have to wait, but `wait` is [`Wait::No`].
    pub(super) fn transact<T>(
        &self,
        inode: &OpenInode,
        access: &InodeAccess,
        wait: Wait,
        body: impl FnMut(&mut Tx<'_>) -> Step<T>,
    ) -> Result<Option<(T, Sequence)>, FsError> {
        Ok(match self.volume.run_given(&access.held_locks(&inode.handle), &mut Needs::new(), wait, body)? {
            RunResult::Done(value, seq) => Some((value, seq)),
            RunResult::WouldWait => None,
        })
    }

    /// Admits a write that waits only for the LUN. Only a FUSE thread is held back, because that delays new requests. Any other
    /// thread has the data in memory already, and may be the one that ends other writes.
    pub(super) fn admit_write(&self, len: usize) -> Option<Admission> {
        let poll_elsewhere = || {
            // The FUSE thread is also the one that sends requests and receives completions.
            lane::delegate_io();
            let volume = Arc::clone(&self.volume);
            self.pool.spawn_disk(move || volume.queue.poll_completions(&|| false));
        };
        lane::is_lane().then(|| self.copies.admit(len, poll_elsewhere)).flatten()
    }

    /// Calls `start` later, when the LUN may have space (`space.rs`). It must not wait: it starts a job.
    pub(crate) fn when_space(&self, start: impl FnOnce() + Send + 'static) {
        if self.waiting.for_space.push(Box::new(start)) {
            let waiters = Arc::clone(&self.waiting.for_space);
            let volume = Arc::clone(&self.volume);
            self.pool.spawn_transaction(move || waiters.retry_until_empty(&volume));
        }
    }

    /// If the LUN is full, cancels the queued writes that hold file locks while they wait for space. They are retried without these locks
    /// ([`Self::when_space`]), except that a page write-back keeps its inode lock, and an overwrite within one run is resubmitted with all
    /// its locks. Returns whether the LUN is full.
    pub(crate) fn end_waits_for_space(&self) -> bool {
        let is_full = self.volume.disk.is_full();
        if is_full {
            self.volume.queue.give_back();
            self.volume.queue.send_buffered();
        }
        is_full
    }

    /// Sends submitted LUN requests and receives completions. Every FUSE request ends with it. A FUSE thread may stay here until
    /// the next request arrives, so drop all that the request used before the call.
    pub(crate) fn poll_completions(&self) {
        // During an unmount, the descriptor always polls as readable.
        if let Some(lanes) = self.lanes.get().filter(|_| !self.volume.is_ending()) {
            return lanes.end(&luna_lun::Receivers(&*self.volume.queue));
        }
        lane::delegate_io();
        self.volume.queue.poll_completions(&|| false);
    }

    /// Receives NBD replies that no thread polls for; `luna-sync` calls it once a second. A FUSE thread leaves LUN requests in flight when
    /// the next FUSE request arrives. `fuser` answers some of those itself (INTERRUPT, unknown ones) without polling.
    pub(crate) fn poll_unattended(&self) {
        if let Some(lanes) = self.lanes.get() {
            self.volume.queue.poll_completions_until(lanes.fuse());
        }
    }

    /// Whether asynchronous requests to the LUN are in flight.
    pub(crate) fn has_transfers(&self) -> bool {
        self.in_flight.load(Ordering::Acquire) > 0
    }

    /// Waits until no asynchronous request is in flight, at most for `limit`. Another thread receives the completions: it may wait forever.
    /// Call it after [`Self::end_delays`]: then a write that waits for space fails, because the LUN may still be full when this host
    /// leaves.
    pub(crate) fn end_transfers(&self, limit: Duration) {
        self.wait_while(limit, Duration::from_millis(10), || self.has_transfers());
    }

    /// Waits until the mapped pages that the kernel has sent are on the LUN, at most for `limit`. Call it before [`Self::end_delays`]: then those that
    /// wait for a lock are lost.
    pub(crate) fn end_write_back(&self, limit: Duration) {
        self.wait_while(limit, SPACE_RETRY_INTERVAL, || self.pages.load(Ordering::Acquire) > 0);
    }

    /// Tries the writes that wait for space again after each `pause`.
    fn wait_while(&self, limit: Duration, pause: Duration, is_pending: impl Fn() -> bool) {
        if !is_pending() {
            return;
        }
        let volume = Arc::clone(&self.volume);
        self.pool.spawn_disk(move || volume.queue.poll_completions(&|| false));
        let begun = Instant::now();
        let mut next = Duration::ZERO;
        while is_pending() && begun.elapsed() < limit {
            if begun.elapsed() >= next {
                // Repeat this, because a write that is being retried right now returns to the queue later.
                self.end_waits_for_space();
                next = begun.elapsed() + pause;
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    fn has_next_request(&self) -> bool {
        self.lanes.get().is_some_and(|lanes| {
            let mut fds = [PollFd::from_borrowed_fd(lanes.fuse(), PollFlags::IN)];
            matches!(poll(&mut fds, Some(&Timespec::default())), Ok(1)) && fds[0].revents().contains(PollFlags::IN)
        })
    }

    /// Whether this thread should wait for the LUN now: its latency is low, nothing is in flight, and no other request waits. A FUSE thread
    /// must then wait inside [`lane::briefly`].
    pub(crate) fn may_block(&self, durability: Durability) -> bool {
        let disk = &*self.volume.disk;
        let quick = if lane::is_lane() { luna_lun::may_wait_for(disk, durability) } else { disk.is_quick(durability) };
        quick && self.in_flight.load(Ordering::Acquire) == 0 && !self.has_next_request()
    }
}
