//! Lanes: the threads that read `/dev/fuse`. Each takes requests, submits their I/O to its own AIO context, and sends the replies.
//!
//! Slow work goes to worker threads, so that no request waits behind a slow one. Exception: if the LUN recently completed requests faster
//! than another thread wakes up ([`may_wait`]), the lane waits for it. But a quick LUN can stop at any moment: its server hangs, the
//! connection breaks, the lease expires. So a lane waits only while there is a standby to replace it (`roster.rs`).
//!
//! Invariants:
//! - A thread that does not wait reads `/dev/fuse`, or the standby is about to. Code that can block for long calls [`waits_for_disk`] or
//!   [`waits_for_host`] first. On a lane this is a bug: it panics in a debug build, and is counted in others.
//! - **No lane sleeps with unattended I/O.** It returns to the read of `fuser`, or parks, only if nothing is in flight, if another thread waits
//!   for the results, or if it has seen a pending request since its last submission. Whichever lane gets that request inherits all I/O.
//! - That request may reach no lane, because the kernel withdraws it or `fuser` answers it. The standby then finishes the I/O. Without a
//!   standby, a lane delegates its I/O to a worker before it returns to `fuser`.

mod order;
mod roster;

use std::cell::{Cell, OnceCell};
use std::io;
use std::num::NonZeroUsize;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::aio::{Completions, collected};
use crate::poll_briefly;
use crate::polling::is_readable;
pub use order::Precedence;
use order::{Order, Whereabouts};
use roster::{FIRST_LANE, Roster, ThreadNumber};

/// The highest number of lanes.
pub const MAX_LANES: usize = 16;
const MAX_DEFAULT_LANES: usize = 8;
/// The standby, and threads that replace lanes during large writes ([`step_aside_for`]).
const SPARE_THREADS: usize = 4;
const MAX_IN_FLIGHT_PER_LANE: usize = 256;
/// During a backlog, a lane alternates between requests and results, so that it handles both in batches. These end a phase of requests.
const MAX_PHASE_REQUESTS: u32 = 32;
const MAX_PHASE_TIME: Duration = Duration::from_micros(500);
/// Copying less data is cheaper than waking a thread.
pub const MIN_UNCOPIED_BYTES: usize = 256 << 10;

/// The number of lanes for this host: one, and another for every four cores.
pub fn default_count() -> usize {
    let cores = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
    (1 + cores / 4).min(MAX_DEFAULT_LANES)
}

/// The NBD servers of a volume, whose replies the lanes receive.
pub trait NbdServers {
    /// Whether the volume has any.
    fn are_in_use(&self) -> bool;

    /// See `DataQueue::poll_completions_until`.
    fn receive_until(&self, wake: BorrowedFd<'_>) -> bool;
}

/// The lanes of one mount.
pub struct Lanes {
    fuse: OwnedFd,
    roster: Roster,
    order: Order,
    io: Arc<Completions>,
    waits: AtomicU64,
    uncopied_writes: AtomicU64,
}

/// What the lanes of a mount have done.
#[derive(Clone, Copy, Debug, Default)]
pub struct LaneCounts {
    /// How many lanes can be open.
    pub lanes: u64,
    /// How often a backlog has opened another lane.
    pub openings: u64,
    /// How often the standby has taken over.
    pub takeovers: u64,
    /// How often a lane waited although it must not.
    pub waits: u64,
    /// Large writes that went to the LUN from the buffer of their request.
    pub uncopied_writes: u64,
}

/// The state of a thread of `fuser`.
struct Reader {
    lanes: Arc<Lanes>,
    number: ThreadNumber,
    whereabouts: Arc<Whereabouts>,
    /// Set inside [`briefly`].
    may_wait: Cell<bool>,
    /// The request has further parts, which a parked thread would keep.
    is_in_batch: Cell<bool>,
    /// The thread waits for NBD servers, so it cannot wait for its AIO context too.
    is_nbd_receiver: Cell<bool>,
    /// When the current phase began, if another request was pending after the last one.
    phase_start: Cell<Option<Instant>>,
    phase_requests: Cell<u32>,
    /// The data of the current request. It is only compared.
    payload: Cell<Option<*const [u8]>>,
}

thread_local! {
    static READER: OnceCell<Reader> = const { OnceCell::new() };
}

fn with_reader<T>(action: impl FnOnce(&Reader) -> T) -> Option<T> {
    READER.with(|reader| reader.get().map(action))
}

impl Lanes {
    /// `count` lanes for the requests of `fuse`, which is `/dev/fuse`.
    ///
    /// # Errors
    /// The process has no file descriptors left.
    pub fn new(count: usize, fuse: OwnedFd) -> io::Result<Arc<Self>> {
        let count = count.clamp(1, MAX_LANES);
        let io = Completions::new(count, MAX_IN_FLIGHT_PER_LANE)?;
        Ok(Arc::new(Self { fuse, roster: Roster::new(count)?, order: Order::default(), io, waits: 0.into(), uncopied_writes: 0.into() }))
    }

    /// How many threads must read [`Self::fuse`].
    pub fn thread_count(&self) -> usize {
        self.roster.lane_count() + SPARE_THREADS
    }

    /// Readable when a request is pending.
    pub fn fuse(&self) -> BorrowedFd<'_> {
        self.fuse.as_fd()
    }

    /// Call this when the thread has read a request. The first call makes the thread a lane.
    pub fn begin(self: &Arc<Self>) {
        static NUMBERS: AtomicU64 = AtomicU64::new(1);
        let new = || Reader {
            lanes: Arc::clone(self),
            number: NUMBERS.fetch_add(1, Ordering::Relaxed),
            whereabouts: self.order.add_this_thread(),
            phase_requests: Cell::default(),
            may_wait: Cell::default(),
            is_in_batch: Cell::default(),
            is_nbd_receiver: Cell::default(),
            phase_start: Cell::default(),
            payload: Cell::default(),
        };
        READER.with(|reader| {
            let reader = reader.get_or_init(new);
            reader.whereabouts.set(false);
            self.roster.note_step(reader.number, true);
        });
        self.roster.alert_standby();
    }

    /// Call this when the request is done or passed on. Returns when the thread should read the next one, and finishes I/O or is parked until
    /// then. Any other thread only sends and receives for `servers`.
    pub fn end(&self, servers: &dyn NbdServers) {
        if with_reader(|reader| reader.end_request(servers)).is_none() {
            servers.receive_until(self.fuse());
        }
    }

    /// Call this last, when the thread returns to `fuser`. It must not sleep in between, or [`Self::wait_for_precedents`] would wait for it.
    pub fn leave(&self) {
        with_reader(|reader| reader.whereabouts.set(true));
    }

    /// Call this before [`Self::begin`], for a request that others must not overtake.
    pub fn take_precedence(&self) -> Precedence<'_> {
        self.order.take_precedence()
    }

    /// Waits for all such requests that the kernel has sent before the current one.
    pub fn wait_for_precedents(&self) {
        self.order.wait_for_precedents(self.thread_count());
    }

    /// While this is set, no thread stays parked, so that a restart can stop them all.
    pub fn suspend_parking(&self, is_suspended: bool) {
        self.roster.suspend_parking(is_suspended);
    }

    /// Whether a parked thread would replace a lane that blocks.
    pub fn has_standby(&self) -> bool {
        self.roster.has_standby()
    }

    /// The AIO contexts of the lanes. A lane itself uses [`with_contexts`].
    pub fn contexts(&self) -> &Completions {
        &self.io
    }

    /// The counters since the mount.
    pub fn counts(&self) -> LaneCounts {
        LaneCounts {
            lanes: self.roster.lane_count() as u64,
            openings: self.roster.openings.load(Ordering::Relaxed),
            takeovers: self.roster.takeovers.load(Ordering::Relaxed),
            waits: self.waits.load(Ordering::Relaxed),
            uncopied_writes: self.uncopied_writes.load(Ordering::Relaxed),
        }
    }
}

impl Reader {
    fn lane(&self) -> Option<usize> {
        self.lanes.roster.lane_of(self.number)
    }

    fn end_request(&self, servers: &dyn NbdServers) {
        let Lanes { roster, io, fuse, .. } = &*self.lanes;
        self.payload.set(None);
        roster.note_step(self.number, false);
        let mut has_request = self.attend(servers);
        let stays_open = |lane| lane == FIRST_LANE || self.phase_start.get().is_some();
        let may_park = !self.is_in_batch.take();
        while may_park && !self.lane().is_some_and(stays_open) {
            self.phase_start.set(None);
            roster.alert_standby();
            let has_lane = roster.park(self.number, fuse.as_fd(), io);
            // A stream of large writes gives each thread only one request, so none would reach the end of a phase.
            io.finish_all();
            has_request = self.attend(servers);
            if !has_lane {
                break;
            }
        }
        roster.alert_standby();
        if !roster.has_standby() {
            delegate_io();
        }
        if !has_request {
            poll_briefly(fuse.as_fd());
        }
    }

    /// Finishes I/O until the invariant allows this thread to sleep. Returns whether it has seen a pending request.
    fn attend(&self, servers: &dyn NbdServers) -> bool {
        let Lanes { roster, io, fuse, .. } = &*self.lanes;
        self.is_nbd_receiver.set(servers.are_in_use());
        if self.is_nbd_receiver.get() {
            // A volume can have block devices beside its NBD servers.
            delegate_io();
            self.note_backlog(roster.lane_count() > 1 && is_readable(fuse.as_fd()));
            return servers.receive_until(fuse.as_fd());
        }
        if roster.has_standby() {
            io.take_back();
        }
        collected::submit_unless_growing();
        let mut has_request = is_readable(fuse.as_fd());
        if self.note_backlog(has_request) {
            collected::submit();
            io.finish_own_and_neglected(self.lane().unwrap_or(FIRST_LANE));
            self.phase_start.set(Some(Instant::now()));
            has_request = is_readable(fuse.as_fd());
        }
        has_request || io.attend_until(fuse.as_fd())
    }

    /// Returns whether a phase has ended. A backlog of that length opens another lane.
    fn note_backlog(&self, has_backlog: bool) -> bool {
        let Some(since) = self.phase_start.get().filter(|_| has_backlog) else {
            self.phase_start.set(has_backlog.then(Instant::now));
            self.phase_requests.set(0);
            return false;
        };
        self.phase_requests.set(self.phase_requests.get() + 1);
        if self.phase_requests.get() < MAX_PHASE_REQUESTS && since.elapsed() < MAX_PHASE_TIME {
            return false;
        }
        self.phase_start.set(Some(Instant::now()));
        self.phase_requests.set(0);
        self.lanes.roster.open_another_lane();
        true
    }

    fn is_replaceable(&self) -> bool {
        self.lanes.roster.has_standby() && self.lane().is_some() && !collected::is_completing()
    }

    fn report_wait(&self, what: &str) {
        self.lanes.waits.fetch_add(1, Ordering::Relaxed);
        debug_assert!(false, "a thread that reads /dev/fuse waits for {what}");
    }
}

/// Whether the calling thread is a lane.
pub fn is_lane() -> bool {
    with_reader(|_| ()).is_some()
}

/// The number of the lane whose AIO context and buffers the calling thread uses.
pub fn number() -> Option<usize> {
    with_reader(|reader| reader.lane().unwrap_or(FIRST_LANE))
}

/// Calls `submit` with the AIO contexts of the lanes, if the calling thread may use them.
pub fn with_contexts(submit: impl FnOnce(Option<&Completions>)) {
    READER.with(|reader| {
        let lanes = reader.get().filter(|reader| !reader.is_nbd_receiver.get()).map(|reader| &reader.lanes);
        submit(lanes.map(|lanes| &*lanes.io));
        lanes.into_iter().for_each(|lanes| lanes.roster.alert_standby());
    });
}

/// Whether waiting on this thread would delay other requests or their replies.
pub fn has_other_work() -> bool {
    with_reader(|reader| reader.phase_start.get().is_some() || !reader.lanes.io.is_idle()) == Some(true)
}

/// Whether results wait for the lanes, so that the CPU is the limit, and not the device.
pub fn is_behind() -> bool {
    with_reader(|reader| reader.lanes.io.has_results()) == Some(true)
}

/// Whether the calling thread may hold I/O back. It submits that I/O before it waits for the disk or for requests.
pub fn may_collect() -> bool {
    with_reader(|reader| !reader.may_wait.get()) == Some(true)
}

/// Whether the calling thread is a lane that may risk a system call that rarely blocks.
pub fn may_risk_blocking() -> bool {
    with_reader(Reader::is_replaceable) == Some(true)
}

/// Lets a worker finish the I/O of the lanes. A lane calls this before it waits for that I/O, or leaves without [`Lanes::end`].
pub fn delegate_io() {
    collected::submit();
    with_reader(|reader| reader.lanes.io.delegate());
}

/// Whether the calling thread may wait for a disk. A lane may if the disk `is_quick` and there is a standby. It must then wait inside
/// [`briefly`]. There this function always returns true, so that an operation that has started can finish.
pub fn may_wait(is_quick: impl FnOnce() -> bool) -> bool {
    with_reader(|reader| reader.may_wait.get() || reader.is_replaceable() && is_quick()).unwrap_or(true)
}

/// Tells that `fuser` may have further calls for the current request.
pub fn note_batch() {
    with_reader(|reader| reader.is_in_batch.set(true));
}

/// Tells where the data of the current WRITE request is.
pub fn note_payload(data: &[u8]) {
    with_reader(|reader| reader.payload.set(Some(data)));
}

/// Whether the calling thread should write `data` itself, inside [`briefly`]. If so, another thread has taken over its lane.
///
/// `fuser` reuses the buffer of a request as soon as the handler returns, so an asynchronous write needs a copy. Only a whole request
/// qualifies, because the other parts of one would have to wait.
pub fn step_aside_for(data: &[u8]) -> bool {
    let step_aside = |reader: &Reader| {
        let is_payload = reader.payload.get().is_some_and(|payload| std::ptr::eq(payload, data));
        if !is_payload || !crate::aligned::is_page_aligned(data) {
            return false;
        }
        // The next thread inherits only the I/O that is in flight by then.
        collected::submit();
        let is_replaced = reader.lanes.roster.replace(reader.number);
        reader.lanes.uncopied_writes.fetch_add(u64::from(is_replaced), Ordering::Relaxed);
        is_replaced
    };
    data.len() >= MIN_UNCOPIED_BYTES && with_reader(step_aside) == Some(true)
}

/// Runs `work`, which may wait for the disk. Only after [`may_wait`] has returned true.
pub fn briefly<T>(work: impl FnOnce() -> T) -> T {
    let Some(before) = with_reader(|reader| reader.may_wait.replace(true)) else { return work() };
    collected::submit();
    let value = work();
    with_reader(|reader| reader.may_wait.set(before));
    value
}

/// Call this before waiting for the disk, or for a thread that waits for it.
pub fn waits_for_disk() {
    with_reader(|reader| {
        if !reader.may_wait.get() {
            reader.report_wait("the disk");
        }
    });
}

/// Call this before waiting for another host, or for a thread that waits for it.
pub fn waits_for_host() {
    with_reader(|reader| reader.report_wait("another host"));
}
