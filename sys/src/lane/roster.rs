//! Which of the threads of `fuser` work, and which are parked.
//!
//! Each lane is run by one thread. The first lane is always open, the others only during a backlog. Threads without a lane are parked. One
//! of them is the standby, which takes over the first lane when that makes no progress for a [`TURN`] although there is work.
//!
//! Invariant: the standby sleeps without a timer only while no I/O is in flight, and a request then wakes it.

use std::io;
use std::os::fd::BorrowedFd;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed, Ordering::SeqCst};
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::aio::Completions;
use crate::heap;
use crate::signal::Signal;

const TURN: Duration = Duration::from_millis(5);
pub(super) const FIRST_LANE: usize = 0;

/// Identifies a thread; the first one is 1.
pub(super) type ThreadNumber = u64;
const CLOSED: ThreadNumber = 0;
/// A parked thread has been called to this lane.
const OPENING: ThreadNumber = ThreadNumber::MAX;

#[derive(Default)]
struct Parked {
    /// The parked threads besides the standby.
    sleepers: usize,
    /// The lanes that wait for one of them.
    opening: Vec<usize>,
    is_suspended: bool,
    has_ended: bool,
}

pub(super) struct Roster {
    /// The thread of each lane.
    lanes: Box<[AtomicU64]>,
    /// Grows at the start and at the end of each request of the first lane, so it is odd during a request.
    steps: AtomicU64,
    parked: Mutex<Parked>,
    changed: Condvar,
    has_standby: AtomicBool,
    /// The standby waits for `alarm` or a request.
    is_standby_idle: AtomicBool,
    alarm: Signal,
    pub(super) takeovers: AtomicU64,
    pub(super) openings: AtomicU64,
}

impl Roster {
    pub(super) fn new(lanes: usize) -> io::Result<Self> {
        Ok(Self {
            lanes: (0..lanes).map(|_| AtomicU64::new(CLOSED)).collect(),
            steps: 0.into(),
            parked: Mutex::default(),
            changed: Condvar::new(),
            has_standby: false.into(),
            is_standby_idle: false.into(),
            alarm: Signal::new()?,
            takeovers: 0.into(),
            openings: 0.into(),
        })
    }

    pub(super) fn lane_count(&self) -> usize {
        self.lanes.len()
    }

    pub(super) fn lane_of(&self, thread: ThreadNumber) -> Option<usize> {
        self.lanes.iter().position(|lane| lane.load(SeqCst) == thread)
    }

    pub(super) fn has_standby(&self) -> bool {
        self.has_standby.load(SeqCst)
    }

    pub(super) fn note_step(&self, thread: ThreadNumber, is_in_request: bool) {
        if self.lanes[FIRST_LANE].load(SeqCst) == thread {
            self.steps.store((self.steps.load(Relaxed) | 1) + 1 + u64::from(is_in_request), Relaxed);
        }
    }

    /// Makes the standby check the lanes once per [`TURN`] until they are idle. That also keeps each request from waking it.
    pub(super) fn alert_standby(&self) {
        if self.is_standby_idle.load(SeqCst) && self.is_standby_idle.swap(false, SeqCst) {
            self.alarm.raise();
        }
    }

    pub(super) fn open_another_lane(&self) {
        if self.replace(CLOSED) {
            self.openings.fetch_add(1, Relaxed);
        }
    }

    /// Calls a parked thread to the lane of `thread`. Returns `false` if it has no lane, or if only the standby is left.
    pub(super) fn replace(&self, thread: ThreadNumber) -> bool {
        let Some(lane) = self.lane_of(thread) else { return false };
        let mut parked = self.parked.lock();
        let has_spare_thread = self.has_standby() && parked.sleepers > parked.opening.len();
        if !has_spare_thread || self.lanes[lane].compare_exchange(thread, OPENING, SeqCst, SeqCst).is_err() {
            return false;
        }
        parked.opening.push(lane);
        drop(parked);
        self.changed.notify_one();
        true
    }

    pub(super) fn suspend_parking(&self, is_suspended: bool) {
        self.parked.lock().is_suspended = is_suspended;
        self.changed.notify_all();
        self.alarm.raise();
    }

    /// Closes the lane of `thread`, and returns when the thread is needed again. `false`: it has no lane, but must not stay parked.
    pub(super) fn park(&self, thread: ThreadNumber, fuse: BorrowedFd<'_>, io: &Completions) -> bool {
        let mut parked = self.parked.lock();
        if let Some(lane) = self.lane_of(thread) {
            self.lanes[lane].store(CLOSED, SeqCst);
        }
        let lane = loop {
            if self.lanes[FIRST_LANE].load(SeqCst) == CLOSED {
                break FIRST_LANE;
            } else if let Some(lane) = parked.opening.pop() {
                break lane;
            } else if parked.is_suspended || parked.has_ended {
                return false;
            } else if self.has_standby.swap(true, SeqCst) {
                parked.sleepers += 1;
                if self.changed.wait_for(&mut parked, heap::TRIM_INTERVAL).timed_out() {
                    MutexGuard::unlocked(&mut parked, heap::trim);
                }
                parked.sleepers -= 1;
            } else {
                let must_take_over = MutexGuard::unlocked(&mut parked, || self.stand_by(fuse, io));
                self.has_standby.store(false, SeqCst);
                self.changed.notify_all();
                if must_take_over {
                    self.takeovers.fetch_add(1, Relaxed);
                    break FIRST_LANE;
                }
            }
        };
        self.lanes[lane].store(thread, SeqCst);
        self.note_step(thread, false);
        true
    }

    /// Returns `true` when the first lane must be taken over, and `false` when no thread may stay parked.
    fn stand_by(&self, fuse: BorrowedFd<'_>, io: &Completions) -> bool {
        while !self.parked.lock().is_suspended {
            let steps = self.steps.load(Relaxed);
            std::thread::sleep(TURN);
            if self.steps.load(Relaxed) != steps {
                continue;
            }
            let mut fds = [PollFd::from_borrowed_fd(fuse, PollFlags::IN)];
            let has_request = poll(&mut fds, Some(&Timespec::default())) == Ok(1);
            if has_request && fds[0].revents() != PollFlags::IN {
                self.parked.lock().has_ended = true;
                return false;
            }
            if has_request || steps % 2 == 1 || !io.is_idle() && !io.is_awaited() {
                return true;
            }
            self.is_standby_idle.store(true, SeqCst);
            if io.is_idle() {
                self.alarm.wait_or_readable(fuse);
                self.alarm.clear();
            }
            self.is_standby_idle.store(false, SeqCst);
        }
        false
    }
}
