//! Tests the queue with a simulated LUN. Its clock moves only when it completes a request, so the results are always the same.

use super::*;
use std::os::fd::BorrowedFd;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

const MS: u64 = 1_000_000;

enum Done {
    Read(usize, ReadDone),
    Write(WriteDone),
}

/// When the work on all requests ends, and the replies by time and number.
type Replies = (u64, BTreeMap<(u64, u64), Done>);

/// A LUN that works on one request at a time, and replies after a latency. All times are in nanoseconds.
struct FakeLun {
    per_request: u64,
    per_mib: u64,
    latency: u64,
    now: AtomicU64,
    replies: Mutex<Replies>,
    sent: AtomicU64,
    zeroes: Vec<u8>,
}

impl FakeLun {
    fn new(per_request: u64, per_mib: u64, latency: u64) -> Arc<Self> {
        let (now, sent) = (AtomicU64::new(0), AtomicU64::new(0));
        Arc::new(Self { per_request, per_mib, latency, now, replies: Mutex::default(), sent, zeroes: vec![0; 2 << 20] })
    }

    fn now(&self) -> u64 {
        self.now.load(Ordering::Relaxed)
    }

    fn in_flight(&self) -> usize {
        self.replies.lock().1.len()
    }

    fn submit(&self, bytes: usize, done: Done) {
        let number = self.sent.fetch_add(1, Ordering::Relaxed);
        let mut replies = self.replies.lock();
        replies.0 = replies.0.max(self.now()) + self.per_request + bytes as u64 * self.per_mib / (1 << 20);
        let at = replies.0 + self.latency;
        replies.1.insert((at, number), done);
    }

    /// Completes the next request.
    fn step(&self) {
        let next = self.replies.lock().1.pop_first();
        let Some(((at, _), done)) = next else { panic!("nothing is in flight") };
        self.now.store(at, Ordering::Relaxed);
        match done {
            Done::Read(len, done) => done(Ok(&self.zeroes[..len])),
            Done::Write(done) => done(Ok(())),
        }
    }
}

impl DataQueue for FakeLun {
    fn read(&self, _offset: u64, len: u32, done: ReadDone) {
        self.submit(len as usize, Done::Read(len as usize, done));
    }

    fn write(&self, offset: u64, data: &[u8], _durability: Durability, done: WriteDone) {
        assert!(data.iter().all(|byte| u64::from(*byte) == offset % 251), "other data than the caller's");
        self.submit(data.len(), Done::Write(done));
    }

    fn flush(&self, done: WriteDone) {
        done(Ok(()));
    }

    fn poll_completions(&self, _more: &dyn Fn() -> bool) {}

    fn poll_completions_until(&self, _wake: BorrowedFd<'_>) -> bool {
        false
    }

    fn send_buffered(&self) {}
}

fn fair(lun: &Arc<FakeLun>) -> FairQueue {
    FairQueue::new(Arc::clone(lun) as _)
}

/// A virtual machine that always has `depth` requests of `bytes` in flight.
#[derive(Clone, Copy)]
struct Guest {
    depth: usize,
    bytes: usize,
}

/// Requests that each guest completes in 2 s, after it has run for 2 s.
fn completed(lun: &Arc<FakeLun>, guests: &[Guest], is_fair: bool) -> Vec<u64> {
    let queue = fair(lun);
    let ended = Arc::new(Mutex::new(Vec::new()));
    let (mut begin, mut counts) = (Vec::new(), vec![0; guests.len()]);
    guests.iter().enumerate().for_each(|(n, guest)| begin.extend(vec![n; guest.depth]));
    while lun.now() < 4000 * MS {
        for n in begin.drain(..) {
            let (ended, len) = (Arc::clone(&ended), guests[n].bytes as u32);
            let done: ReadDone = Box::new(move |got| ended.lock().push((n, got.is_ok())));
            if is_fair { queue.read(1 + n as u64, 0, len, done) } else { lun.read(0, len, done) }
        }
        lun.step();
        for (n, is_ok) in ended.lock().drain(..) {
            assert!(is_ok);
            counts[n] += u64::from(lun.now() > 2000 * MS);
            begin.push(n);
        }
    }
    counts
}

#[test]
fn a_guest_at_full_depth_does_not_starve_another_one() {
    // nanoseconds of work for each request and for each MiB, and the latency
    for (work, mib, latency) in [(20_000, 500_000, 100_000), (5000, 800_000, 500_000), (5000, 10 * MS, MS)] {
        let guests = [Guest { depth: 128, bytes: 1 << 20 }, Guest { depth: 1, bytes: 4096 }];
        let before = completed(&FakeLun::new(work, mib, latency), &guests, false);
        let after = completed(&FakeLun::new(work, mib, latency), &guests, true);
        let what = format!("work {work} ns, {mib} ns a MiB, latency {latency} ns: {before:?}, then {after:?}");
        assert!(after[1] > 8 * before[1], "the guest with one request in flight: {what}");
        assert!(after[0] * 10 > before[0] * 9, "the guest at full depth: {what}");
    }
}

#[test]
fn small_requests_never_wait() {
    let lun = FakeLun::new(100_000, 0, MS);
    let queue = fair(&lun);
    (0..10_000).for_each(|_| queue.read(7, 0, 4096, Box::new(|got| assert!(got.is_ok()))));
    assert_eq!(lun.in_flight(), 10_000);
    (0..100).for_each(|_| queue.read(7, 0, 1 << 20, Box::new(|got| assert!(got.is_ok()))));
    assert_eq!(lun.in_flight(), 10_008);
}

#[test]
fn each_request_completes_once_and_with_its_data() {
    let lun = FakeLun::new(1000, MS, MS);
    let queue = fair(&lun);
    let counts: Arc<Vec<AtomicU32>> = Arc::new((0..3000).map(|_| AtomicU32::new(0)).collect());
    let mut rng = fastrand::Rng::with_seed(5);
    for n in 0..3000_usize {
        let (counts, disk, len) = (Arc::clone(&counts), rng.u64(1..4), rng.usize(1..100) << 14);
        if rng.bool() {
            let done = move |_: crate::Result<&[u8]>| _ = counts[n].fetch_add(1, Ordering::Relaxed);
            queue.read(disk, 0, len as u32, Box::new(done));
        } else {
            let done = move |_: crate::Result<()>| _ = counts[n].fetch_add(1, Ordering::Relaxed);
            queue.write(disk, n as u64, &vec![(n % 251) as u8; len], Durability::Plain, Box::new(done));
        }
        if rng.u8(..4) == 0 {
            lun.step();
        }
    }
    while lun.in_flight() > 0 {
        lun.step();
    }
    assert!(counts.iter().all(|count| count.load(Ordering::Relaxed) == 1));
}

/// A disk in memory completes each request inside of the call that submits it, also those that are started by a completion.
#[test]
fn requests_that_complete_at_once_do_not_recurse() {
    let lun = FakeLun::new(1000, 0, MS);
    let disk: Arc<dyn crate::Disk> = Arc::new(crate::memory::MemoryDisk::new(1 << 20));
    /// Completes requests at once from the moment on when `is_quick` is set.
    struct Sometimes(Arc<FakeLun>, crate::InlineQueue, Arc<AtomicBool>);
    impl DataQueue for Sometimes {
        fn read(&self, offset: u64, len: u32, done: ReadDone) {
            if self.2.load(Ordering::Relaxed) { self.1.read(offset, len, done) } else { self.0.read(offset, len, done) }
        }
        fn write(&self, _: u64, _: &[u8], _: Durability, _: WriteDone) {}
        fn flush(&self, _: WriteDone) {}
        fn poll_completions(&self, _: &dyn Fn() -> bool) {}
        fn send_buffered(&self) {}
    }
    let is_quick = Arc::new(AtomicBool::new(false));
    let below = Sometimes(Arc::clone(&lun), crate::InlineQueue::new(disk), Arc::clone(&is_quick));
    let queue = FairQueue::new(Arc::new(below));
    let count = Arc::new(AtomicU32::new(0));
    for _ in 0..200_000 {
        let count = Arc::clone(&count);
        queue.read(1, 0, LARGE as u32, Box::new(move |_| _ = count.fetch_add(1, Ordering::Relaxed)));
    }
    is_quick.store(true, Ordering::Relaxed);
    while lun.in_flight() > 0 {
        lun.step();
    }
    assert_eq!(count.load(Ordering::Relaxed), 200_000);
}
