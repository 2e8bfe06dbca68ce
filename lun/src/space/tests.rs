//! A LUN without space for the second half of its blocks.

use super::*;
use crate::kernel::path::PathQueue;
use crate::memory::MemoryDisk;
use crate::{DataQueue, FairQueue, LeaseGate};
use std::sync::atomic::AtomicBool;
use std::sync::mpsc::{Receiver, Sender, channel};

const HALF: u64 = 8 << 20;
const LIMIT: Duration = Duration::from_mins(1);
const SHORT: Duration = Duration::from_millis(100);

pub(crate) struct ThinDisk {
    inner: Arc<MemoryDisk>,
    is_full: AtomicBool,
    /// This place never gets space.
    hopeless: AtomicU64,
    /// Number of writes without space.
    refused: AtomicU64,
    /// Durability of each write that was stored.
    stored: Mutex<Vec<Durability>>,
    flushes: AtomicU64,
}

impl ThinDisk {
    fn new() -> Arc<Self> {
        Self::over(Arc::new(MemoryDisk::new(2 * HALF)))
    }

    pub(crate) fn over(inner: Arc<MemoryDisk>) -> Arc<Self> {
        let is_full = AtomicBool::new(true);
        let (hopeless, refused) = (AtomicU64::new(u64::MAX), AtomicU64::new(0));
        Arc::new(Self { inner, is_full, hopeless, refused, stored: Mutex::default(), flushes: AtomicU64::new(0) })
    }
}

impl Disk for ThinDisk {
    fn geometry(&self) -> Geometry {
        self.inner.geometry()
    }

    fn describe(&self) -> String {
        "a thin disk".into()
    }

    /// So that requests use worker threads.
    fn is_quick(&self, _: Durability) -> bool {
        false
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<()> {
        self.inner.read_at(buf, offset)
    }

    fn write_at(&self, buf: &[u8], offset: u64, durability: Durability) -> Result<()> {
        let has_no_space = self.is_full.load(Ordering::SeqCst) && offset + buf.len() as u64 > HALF;
        if has_no_space || offset == self.hopeless.load(Ordering::SeqCst) {
            self.refused.fetch_add(1, Ordering::SeqCst);
            return Err(LunError::io("write", offset, std::io::Error::from_raw_os_error(libc::ENOSPC)));
        }
        self.stored.lock().push(durability);
        self.inner.write_at(buf, offset, durability)
    }

    fn flush(&self) -> Result<()> {
        self.flushes.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }

    fn discard(&self, offset: u64, len: u64) -> Result<()> {
        self.inner.discard(offset, len)
    }

    fn write_zeroes(&self, offset: u64, len: u64) -> Result<()> {
        self.inner.write_zeroes(offset, len)
    }

    fn allocate(&self, offset: u64, len: u64) -> Result<()> {
        self.write_at(&vec![0; len as usize], offset, Durability::Plain)
    }
}

/// A LUN whose writes wait.
pub(crate) fn open(thin: Arc<ThinDisk>) -> crate::Lun {
    let disk: Arc<dyn Disk> = thin;
    crate::Lun { queue: queue(&disk), disk: Arc::new(PatientDisk::new(disk, true, Arc::default())), reservation: None }
}

/// A data queue with few threads, whose writes wait.
fn queue(disk: &Arc<dyn Disk>) -> Arc<PathQueue> {
    Arc::new(PathQueue::new(Arc::clone(disk), 4, None, Some(Arc::default())))
}

fn answer(done: &Sender<Result<()>>) -> WriteDone {
    let done = done.clone();
    Box::new(move |result| done.send(result).expect("the test waits"))
}

fn all_ok(answers: &Receiver<Result<()>>, count: usize) -> bool {
    (0..count).all(|_| answers.recv_timeout(LIMIT).expect("a write has not completed").is_ok())
}

/// More writes than threads wait for space. Nothing else may wait for them, and all complete when there is some.
#[test]
fn writes_without_space_stop_no_others() {
    let thin = ThinDisk::new();
    let queue = queue(&(Arc::clone(&thin) as _));
    let ((waits, waited), (done, answers)) = (channel(), channel());
    for n in 0..300 {
        queue.write(HALF + n * 4096, &[n as u8; 4096], if n % 2 == 0 { Durability::Plain } else { Durability::Fua }, answer(&waits));
    }
    queue.write(0, &vec![7; 1 << 20], Durability::Fua, answer(&done));
    assert!(all_ok(&answers, 1));
    let read = done.clone();
    queue.read(
        0,
        1 << 20,
        Box::new(move |data: Result<&[u8]>| read.send(data.map(|data| assert!(data == [7; 1 << 20]))).expect("the test waits")),
    );
    assert!(all_ok(&answers, 1));
    assert!(waited.recv_timeout(SHORT).is_err(), "a write without space has completed");
    thin.is_full.store(false, Ordering::SeqCst);
    assert!(all_ok(&waited, 300));
    for n in 0..300 {
        let mut back = [0; 4096];
        thin.read_at(&mut back, HALF + n * 4096).expect("memory");
        assert_eq!(back, [n as u8; 4096]);
    }
}

/// A write can need more space than there is, or lie behind the end of what a server accepts.
#[test]
fn a_write_that_never_gets_space_stops_no_others() {
    let thin = ThinDisk::new();
    thin.hopeless.store(HALF, Ordering::SeqCst);
    let queue = queue(&(Arc::clone(&thin) as _));
    let ((waits, waited), (done, answers)) = (channel(), channel());
    queue.write(HALF, &[1; 4096], Durability::Plain, answer(&waits));
    // it was tried again, so it is the first in the line
    while thin.refused.load(Ordering::SeqCst) < 2 {
        std::thread::sleep(Duration::from_millis(1));
    }
    (1..4).for_each(|n| queue.write(HALF + n * 4096, &[1; 4096], Durability::Plain, answer(&done)));
    assert!(answers.recv_timeout(SHORT).is_err());
    thin.is_full.store(false, Ordering::SeqCst);
    assert!(all_ok(&answers, 3) && waited.try_recv().is_err());
    thin.hopeless.store(u64::MAX, Ordering::SeqCst);
    assert!(all_ok(&waited, 1));
}

/// A disk may have only some MiB of large requests in flight. Those that wait for space must not count for ever.
#[test]
fn large_requests_of_the_same_disk_go_on() {
    let thin = ThinDisk::new();
    let fair = FairQueue::new(queue(&(Arc::clone(&thin) as _)));
    let ((waits, waited), (done, answers)) = (channel(), channel());
    (0..8).for_each(|n| fair.write(1, HALF + (n << 20), &vec![1; 1 << 20], Durability::Plain, answer(&waits)));
    fair.write(1, 0, &vec![7; 1 << 20], Durability::Plain, answer(&done));
    assert!(all_ok(&answers, 1));
    thin.is_full.store(false, Ordering::SeqCst);
    assert!(all_ok(&waited, 8));
}

/// The owner of a write needs its locks for something else. It gets the data, and sends it again.
#[test]
fn waiting_writes_can_be_given_back() {
    let thin = ThinDisk::new();
    let queue = queue(&(Arc::clone(&thin) as _));
    let (done, answers) = channel();
    (0..3).for_each(|n| queue.write(HALF + n * 4096, &[n as u8; 4096], Durability::Plain, answer(&done)));
    let mut back = Vec::new();
    while back.len() < 3 {
        queue.give_back();
        while let Ok(result) = answers.recv_timeout(Duration::from_millis(1)) {
            back.extend(crate::given_back(result.expect_err("there is no space")).expect("the data"));
        }
    }
    back.sort();
    assert_eq!(back, (0..3).map(|n| (0, vec![n; 4096])).collect::<Vec<_>>());
    thin.is_full.store(false, Ordering::SeqCst);
    queue.write(HALF, &back[0].1, Durability::Plain, answer(&done));
    assert!(all_ok(&answers, 1));
}

/// A server accepts only short requests, and some parts of a long one are stored. The owner gets the others.
#[test]
fn parts_of_a_write_can_be_given_back() {
    let thin = ThinDisk::new();
    let queue = queue(&(Arc::clone(&thin) as _));
    let (done, answers) = channel();
    let data: Vec<u8> = (1..5).flat_map(|n| [n; 4096]).collect();
    crate::nbd::split::write(&*queue, HALF - 4096, &data, 4096, Durability::Plain, answer(&done));
    let result = loop {
        queue.give_back();
        if let Ok(result) = answers.recv_timeout(Duration::from_millis(1)) {
            break result;
        }
    };
    let mut parts = crate::given_back(result.expect_err("there is no space")).expect("the data");
    parts.sort();
    assert!(parts == [2, 3, 4].map(|n| ((n - 1) * 4096, vec![n as u8; 4096])));
}

#[test]
fn waiting_writes_fail_when_the_host_is_evicted() {
    let (thin, gate) = (ThinDisk::new(), LeaseGate::new());
    gate.open_until(boottime_ms() + 600_000);
    let guarded = gate.guard(thin);
    let (queue, disk) = (queue(&guarded), PatientDisk::new(Arc::clone(&guarded), true, Arc::default()));
    let (waits, waited) = channel();
    (0..3).for_each(|n| queue.write(HALF + n * 4096, &[1; 4096], Durability::Plain, answer(&waits)));
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| disk.write_at(&[1; 4096], HALF, Durability::Plain));
        let waits = waited.recv_timeout(SHORT).is_err() && !writer.is_finished();
        gate.close_forever("evicted");
        assert!(waits && matches!(writer.join().expect("no panic"), Err(LunError::Gone(_))));
    });
    assert!((0..3).all(|_| matches!(waited.recv_timeout(LIMIT), Ok(Err(LunError::Gone(_))))));
}

/// A program that makes a file keeps its directory locked in the kernel. If it waited for space, no program could use the directory.
#[test]
fn a_request_for_space_in_advance_fails_at_once() {
    let disk = PatientDisk::new(ThinDisk::new(), true, Arc::default());
    assert!(disk.allocate(HALF, 4096).is_err_and(|e| e.is_no_space()) && disk.is_full());
}

/// A forced write that has waited is durable when it completes, and an error would say whether the write or the flush has failed.
#[test]
fn synchronous_writes_wait_only_with_a_lease() {
    let thin = ThinDisk::new();
    let open = |waits| PatientDisk::new(Arc::clone(&thin) as _, waits, Arc::default());
    let (hasty, patient) = (open(false), open(true));
    assert!(!hasty.is_full());
    assert!(hasty.write_at(&[1; 4096], HALF, Durability::Plain).is_err_and(|e| e.is_no_space()));
    assert!(hasty.is_full(), "the status must say why");
    assert!(patient.write_at(&[1; 4096], 0, Durability::Fua).is_ok() && !patient.is_full());
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| patient.write_at(&[1; 4096], HALF, Durability::Fua));
        std::thread::sleep(SHORT);
        let waits = !writer.is_finished() && patient.is_full();
        thin.is_full.store(false, Ordering::SeqCst);
        assert!(waits && writer.join().expect("no panic").is_ok());
    });
    assert_eq!((&thin.stored.lock()[..], thin.flushes.load(Ordering::SeqCst)), (&[Durability::Fua, Durability::Plain][..], 1));
}
