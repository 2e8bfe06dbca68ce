//! Lanes: the threads that read `/dev/fuse`. One lane reads and handles requests; another one stands by.
//!
//! Slow work goes to worker threads, so that no request waits behind a slow one. Exception: if the LUN recently completed requests faster
//! than another thread wakes up ([`Disk::is_quick`]), the lane waits for it. But a quick LUN can stop at any moment: its server hangs, the
//! connection breaks, the lease expires. So a lane waits only while another one stands by. When a request blocks the reading lane for
//! longer than `TURN`, the other lane becomes the reader.
//!
//! Invariants: at any time a lane that does not wait reads `/dev/fuse`, or will after at most two `TURN`s. Code that can block for long
//! calls [`waits_for_disk`] or [`waits_for_host`] first. On a lane this is a bug: it panics in a debug build, and is counted in others.

use std::cell::RefCell;
use std::os::fd::BorrowedFd;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, poll};

use crate::polling::is_readable;
use crate::{Disk, Durability};

/// How long one request may block the reader before the other lane takes over.
const TURN: Duration = Duration::from_millis(5);

/// The lanes of one mount.
#[derive(Debug, Default)]
pub struct Lanes {
    /// Number of the lane that reads; 0 until the first request is done.
    reader: AtomicU64,
    /// Grows at the start and at the end of each request of the reader, so it is odd during a request. Written by the reader.
    steps: AtomicU64,
    /// A lane stands by.
    ready: AtomicBool,
    takeovers: AtomicU64,
    waits: AtomicU64,
}

/// Thread-local state of a lane.
struct Lane {
    lanes: Arc<Lanes>,
    number: u64,
    /// Set inside [`briefly`].
    may_wait: bool,
    /// The queue for which this lane may have collected I/O.
    collector: Option<Weak<dyn Collector>>,
}

/// A queue that holds back the I/O of a lane, in order to submit several with one system call.
pub(crate) trait Collector {
    /// Submits all that is held back. Never waits.
    fn submit_collected(self: Arc<Self>);
}

thread_local! {
    static LANE: RefCell<Option<Lane>> = const { RefCell::new(None) };
}

impl Lanes {
    /// Call this when the thread has read a request. The first call makes the thread a lane.
    pub fn begin(self: &Arc<Self>) {
        static NUMBERS: AtomicU64 = AtomicU64::new(1);
        let new = || Lane { lanes: Arc::clone(self), number: NUMBERS.fetch_add(1, Ordering::Relaxed), may_wait: false, collector: None };
        let number = LANE.with_borrow_mut(|lane| lane.get_or_insert_with(new).number);
        if self.reader.load(Ordering::Acquire) == number {
            self.steps.store((self.steps.load(Ordering::Relaxed) + 1) | 1, Ordering::Release);
        }
    }

    /// Call this when the request is done or passed to a worker. Does nothing on other threads.
    pub fn end(&self) {
        let Some(number) = own_number() else { return };
        let _ = self.reader.compare_exchange(0, number, Ordering::AcqRel, Ordering::Acquire);
        if self.reader.load(Ordering::Acquire) == number {
            self.end_step();
        }
    }

    fn end_step(&self) {
        self.steps.store((self.steps.load(Ordering::Relaxed) | 1) + 1, Ordering::Release);
    }

    /// Call this between two requests; `fuse` is `/dev/fuse`. On the reader it returns `false` at once. Another lane stands by, and
    /// returns `true` when it has become the reader.
    pub fn stand_by(&self, fuse: BorrowedFd<'_>) -> bool {
        let Some(number) = own_number().filter(|n| self.reader.load(Ordering::Acquire) != *n) else { return false };
        self.ready.store(true, Ordering::Release);
        if self.wait_for_blocked_reader(fuse) {
            self.takeovers.fetch_add(1, Ordering::Relaxed);
        }
        self.end_step();
        self.reader.store(number, Ordering::Release);
        self.ready.store(false, Ordering::Release);
        true
    }

    /// Returns `true` when the reader has made no progress for a `TURN` although there is a request, `false` when the mount has ended.
    /// Sleeps while there are no requests.
    fn wait_for_blocked_reader(&self, fuse: BorrowedFd<'_>) -> bool {
        loop {
            let mut fds = [PollFd::from_borrowed_fd(fuse, PollFlags::IN)];
            match poll(&mut fds, None) {
                Ok(_) if fds[0].revents() == PollFlags::IN => {}
                Err(rustix::io::Errno::INTR) => continue,
                _ => return false,
            }
            // the same request has woken the reader: give it one `TURN`
            let mut seen = self.steps.load(Ordering::Acquire);
            loop {
                std::thread::sleep(TURN);
                let now = self.steps.load(Ordering::Acquire);
                let in_request = now % 2 == 1;
                if now == seen && (in_request || is_readable(fuse)) {
                    return true;
                } else if !in_request {
                    break;
                }
                seen = now;
            }
        }
    }

    /// How often a blocked reader was replaced, and how often a lane waited although it must not.
    pub fn counts(&self) -> (u64, u64) {
        (self.takeovers.load(Ordering::Relaxed), self.waits.load(Ordering::Relaxed))
    }
}

fn own_number() -> Option<u64> {
    LANE.with_borrow(|lane| lane.as_ref().map(|l| l.number))
}

/// Whether the calling thread is a lane.
pub fn is_lane() -> bool {
    own_number().is_some()
}

/// Whether the calling thread may wait for `disk`. A lane may if `disk` is quick and another lane stands by. It must then wait inside
/// [`briefly`]. There this function always returns true, so that an operation that has started can finish.
pub fn may_wait_for(disk: &dyn Disk, durability: Durability) -> bool {
    LANE.with_borrow(|lane| {
        let Some(l) = lane.as_ref().filter(|l| !l.may_wait) else { return true };
        let is_relieved = l.lanes.ready.load(Ordering::Acquire) && l.lanes.reader.load(Ordering::Acquire) == l.number;
        is_relieved && disk.is_quick(durability)
    })
}

/// Runs `work`, which may wait for the disk. Only after [`may_wait_for`] has returned true.
pub fn briefly<T>(work: impl FnOnce() -> T) -> T {
    let set = |may| LANE.with_borrow_mut(|lane| lane.as_mut().map(|l| std::mem::replace(&mut l.may_wait, may)));
    let before = set(true);
    replace_collector(None);
    let value = work();
    set(before.unwrap_or(false));
    value
}

/// Whether the calling thread may collect I/O for `queue`. If so, it submits this I/O before it waits for the disk, or collects for another queue.
pub(crate) fn collect_for<Q: Collector + 'static>(queue: &Arc<Q>) -> bool {
    let is_this_queue = |known: &Weak<dyn Collector>| std::ptr::addr_eq(known.as_ptr(), Arc::as_ptr(queue));
    let is_known = LANE.with_borrow(|lane| lane.as_ref().filter(|l| !l.may_wait).map(|l| l.collector.as_ref().is_some_and(is_this_queue)));
    if is_known == Some(false) {
        let collector: Weak<Q> = Arc::downgrade(queue);
        replace_collector(Some(collector));
    }
    is_known.is_some()
}

/// Also submits what this lane has collected so far.
fn replace_collector(new: Option<Weak<dyn Collector>>) {
    let old = LANE.with_borrow_mut(|lane| std::mem::replace(&mut lane.as_mut()?.collector, new));
    if let Some(queue) = old.and_then(|old| old.upgrade()) {
        queue.submit_collected();
    }
}

/// Call this before waiting for the disk, or for a thread that waits for it.
pub fn waits_for_disk() {
    LANE.with_borrow(|lane| lane.as_ref().filter(|l| !l.may_wait).map(|l| l.report_wait("the disk")));
}

/// Call this before waiting for another host, or for a thread that waits for it.
pub fn waits_for_host() {
    LANE.with_borrow(|lane| lane.as_ref().map(|l| l.report_wait("another host")));
}

impl Lane {
    fn report_wait(&self, what: &str) {
        self.lanes.waits.fetch_add(1, Ordering::Relaxed);
        debug_assert!(false, "a thread that reads /dev/fuse waits for {what}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::MemoryDisk;
    use std::io::{Read, Write};
    use std::os::fd::AsFd;
    use std::os::unix::net::UnixStream;
    use std::sync::mpsc::channel;

    /// Two threads read one-byte requests from a socket, as lanes do from `/dev/fuse`. Request `w` blocks until `go` if its lane may wait,
    /// and says so with `W`.
    #[test]
    fn the_other_lane_takes_over_when_a_request_blocks_the_reader() {
        let (mut kernel, fuse) = UnixStream::pair().expect("a socket");
        let lanes = Arc::<Lanes>::default();
        let (answer, answers) = channel();
        let (go, held) = channel::<()>();
        let held = parking_lot::Mutex::new(held);
        let disk = MemoryDisk::new(1 << 20);
        std::thread::scope(|scope| {
            for _ in 0..2 {
                let (lanes, answer, fuse, held, disk) = (Arc::clone(&lanes), answer.clone(), &fuse, &held, &disk);
                scope.spawn(move || {
                    let mut request = [0];
                    while (&*fuse).read(&mut request).is_ok_and(|n| n == 1) {
                        lanes.begin();
                        if request[0] == b'w' && may_wait_for(disk, Durability::Plain) {
                            answer.send((b'W', true)).expect("heard");
                            briefly(|| held.lock().recv().expect("told"));
                        }
                        answer.send((request[0], may_wait_for(disk, Durability::Plain))).expect("heard");
                        lanes.end();
                        lanes.stand_by(fuse.as_fd());
                    }
                });
            }
            let mut ask = |request: u8| kernel.write_all(&[request]).expect("sent");
            // No lane stands by, and none may wait, until both have handled a request. On a busy machine, they can also change roles at any time.
            loop {
                ask(b'w');
                if answers.recv().expect("an answer").0 == b'W' {
                    break;
                }
            }
            ask(b'b');
            assert_eq!(answers.recv(), Ok((b'b', false)), "answered by the other lane, which may not wait because no lane stands by");
            go.send(()).expect("heard");
            assert_eq!(answers.recv().map(|a| a.0), Ok(b'w'));
            assert!(matches!(lanes.counts(), (1.., 0)));
            drop(kernel);
        });
    }

    #[test]
    #[cfg_attr(debug_assertions, should_panic(expected = "waits for the disk"))]
    fn a_lane_that_waits_is_reported() {
        let lanes = Arc::<Lanes>::default();
        lanes.begin();
        briefly(waits_for_disk);
        assert_eq!(lanes.counts().1, 0);
        waits_for_disk();
        assert_eq!(lanes.counts().1, 1);
    }
}
