//! Concurrent reads and non-FUA writes on a block device, through Linux AIO.
//!
//! A lane submits to its own AIO context, and finishes the I/O between its requests. All other threads submit to the context of the device,
//! which they delegate to a worker. A thread per I/O would cost two to three times the CPU time.
//!
//! While a fast device is busy and further FUSE requests are pending, a lane collects up to [`MAX_BATCH`] I/Os for one system call.
//!
//! Every unusual case falls back to [`Threads`], which runs the I/O through the LUN's [`Disk`](crate::Disk): no lease, a registration in
//! progress, a full queue or an error. That disk does the waiting and retrying, so errors are handled in one place, and AIO is optional.
//!
//! **Invariants.**
//! * The lease is checked immediately before the system call that submits an I/O. The I/O counts as in flight from before that check.
//! * A write is counted in the [`Reservation`] until the device has completed it.
//! * Some devices (multipath maps) do not support `RWF_NOWAIT`, so submitting can block. Only a worker, or a lane that has a standby, submits
//!   their I/O, and one per system call: after a call has blocked, the lease must be checked again.
//! * A lane may fall asleep with collected I/O. So I/O is only collected behind other I/O in flight, whose completion submits it too.

use std::collections::VecDeque;
use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::file::FileDisk;
use super::threads::Threads;
use crate::lock_times::timed;
use crate::pace::TimedDisk;
use crate::{AlignedBuf, DataQueue, Disk, Durability, LeaseGate, ReadDone, Reservation, WriteDone};
use luna_sys::aio::{Batch, Completions, MAX_BATCH, Transfer, collected};
use luna_sys::{Workers, buffers, kernel, lane};

/// For a slower device, I/O is only collected while the lanes are behind. At 1 ms, holding I/O back costs 5% of the IOPS.
const MAX_LATENCY_FOR_BATCHES: Duration = Duration::from_micros(500);
/// The largest I/O that uses AIO. Many devices would split a larger one, and a full device would then reject all of its parts. Copying the
/// reply of a larger read would also hold up a lane, whereas workers do that in parallel.
pub(crate) const MAX_IO_BYTES: usize = 128 << 10;
/// I/O that is waiting for a stalled device must fail when this host is evicted.
const LEASE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Older kernels accept `RWF_NOWAIT` for direct I/O on any block device, and then wait all the same.
const MIN_KERNEL_FOR_NOWAIT: kernel::Version = [5, 13];

/// The device, with the lease and the reservation that must be checked before each I/O.
pub(crate) struct Device {
    pub(crate) file: Arc<FileDisk>,
    pub(crate) pace: Arc<TimedDisk>,
    pub(crate) gate: Option<Arc<LeaseGate>>,
    pub(crate) reservation: Option<Arc<Reservation>>,
    /// The queue depth.
    pub(crate) depth: usize,
}

pub(crate) enum Done {
    Read(ReadDone),
    Write(WriteDone),
}

struct Request {
    /// Keeps the queue alive until the I/O is complete.
    queue: Arc<Shared>,
    len: usize,
    offset: u64,
    done: Done,
    begun: Instant,
}

#[derive(Default)]
struct State {
    in_flight: usize,
    waiting: VecDeque<(AlignedBuf, Request)>,
    /// A worker is submitting the waiting I/Os.
    has_submitter: bool,
    /// A worker is checking the lease for them.
    has_lease_watcher: bool,
}

struct Shared {
    device: Device,
    /// For the I/O of threads that are not lanes, and of lanes whose context is full.
    delegated: Arc<Completions>,
    threads: Arc<Threads>,
    /// The submitter and the lease watcher, which must not queue behind I/O in `threads`.
    workers: Workers,
    state: Mutex<State>,
    /// The device does not support `RWF_NOWAIT`, so submitting may block.
    may_wait: AtomicBool,
    /// The last I/O took longer than [`MAX_LATENCY_FOR_BATCHES`].
    is_slow: AtomicBool,
}

/// An AIO queue. I/O in flight still completes after the queue is dropped.
pub(crate) struct AsyncDevice {
    shared: Arc<Shared>,
}

impl AsyncDevice {
    /// Returns `None` if AIO is not available on this host or in this container.
    pub(crate) fn start(device: Device, threads: Arc<Threads>) -> Option<Self> {
        let delegated = Completions::new(1, device.depth).ok().filter(|group| group.context(0, 0).is_some())?;
        let workers = Workers::new("luna-submit", 2);
        let may_wait = AtomicBool::new(!kernel::is_at_least(MIN_KERNEL_FOR_NOWAIT));
        let shared = Shared { device, delegated, threads, workers, state: Mutex::default(), may_wait, is_slow: false.into() };
        Some(Self { shared: Arc::new(shared) })
    }

    /// Reads into `buffer`, or writes `len` bytes of it.
    pub(crate) fn submit(&self, buffer: AlignedBuf, len: usize, offset: u64, done: Done) {
        let shared = &self.shared;
        let request = Request { queue: Arc::clone(shared), len, offset, done, begun: Instant::now() };
        if offset.saturating_add(len as u64) > shared.device.file.geometry().size_bytes {
            return request.retry_on_thread(buffer);
        }
        let mut state = timed(shared.state.lock());
        state.waiting.push_back((buffer, request));
        let waiting = state.waiting.len();
        let in_flight = state.in_flight;
        let needs_watcher = in_flight + waiting > 1 && !std::mem::replace(&mut state.has_lease_watcher, true);
        drop(state);
        if needs_watcher {
            shared.watch_lease();
        }
        if collected::is_completing() || shared.should_collect(waiting, in_flight) {
            collected::add(shared);
        } else {
            shared.submit_waiting();
        }
    }

    pub(crate) fn is_drained(&self) -> bool {
        self.shared.state.lock().in_flight == 0
    }
}

impl collected::Collector for Shared {
    fn submit_collected(self: Arc<Self>) {
        self.submit_waiting();
    }
}

impl Shared {
    fn should_collect(&self, waiting: usize, in_flight: usize) -> bool {
        let can_collect = in_flight > 0 && waiting < MAX_BATCH && !self.may_wait.load(Ordering::Relaxed) && lane::may_collect();
        let keeps_device_busy = waiting < in_flight && !self.is_slow.load(Ordering::Relaxed);
        can_collect && (keeps_device_busy || lane::is_behind())
    }

    /// Submits waiting I/Os until the queue depth is reached.
    fn submit_waiting(self: &Arc<Self>) {
        loop {
            let may_wait = self.may_wait.load(Ordering::Relaxed);
            if may_wait && !lane::may_risk_blocking() {
                return self.submit_on_worker();
            }
            let batch = self.take_batch(&mut timed(self.state.lock()), may_wait);
            if batch.is_empty() {
                return;
            }
            self.hand_over(batch, may_wait);
        }
    }

    fn submit_on_worker(self: &Arc<Self>) {
        let mut state = self.state.lock();
        if state.has_submitter || state.waiting.is_empty() || state.in_flight >= self.device.depth {
            return;
        }
        state.has_submitter = true;
        drop(state);
        let shared = Arc::clone(self);
        self.workers.spawn(Box::new(move || {
            loop {
                let mut state = shared.state.lock();
                let batch = shared.take_batch(&mut state, true);
                if batch.is_empty() {
                    state.has_submitter = false;
                    return;
                }
                drop(state);
                shared.hand_over(batch, true);
            }
        }));
    }

    /// Takes the I/Os for the next system call. They count as in flight from now on.
    fn take_batch(&self, state: &mut State, may_wait: bool) -> Vec<(AlignedBuf, Request)> {
        let max_count = if may_wait { 1 } else { MAX_BATCH };
        let count = self.device.depth.saturating_sub(state.in_flight).min(state.waiting.len()).min(max_count);
        state.in_flight += count;
        state.waiting.drain(..count).collect()
    }

    fn hand_over(&self, taken: Vec<(AlignedBuf, Request)>, may_wait: bool) {
        let batch: Batch<Transfer> = taken.into_iter().filter_map(|(buffer, request)| self.prepare(buffer, request)).collect();
        lane::with_contexts(|lanes| {
            let own = lanes.and_then(|lanes| lanes.context(lane::number()?, batch.len()));
            let context = own.or_else(|| self.delegated.context(0, 0)).expect("the device's context is as deep as the device");
            context.submit(self.device.file.as_fd(), batch, may_wait, || self.has_lease());
            if own.is_none() {
                self.delegated.delegate();
            }
        });
    }

    /// Returns `None` if the I/O was passed to the threads, because this host is registering.
    fn prepare(&self, buffer: AlignedBuf, request: Request) -> Option<Transfer> {
        let Request { len, offset, .. } = request;
        let is_write = matches!(request.done, Done::Write(_));
        let counted = self.device.reservation.as_ref().filter(|_| is_write).map(|reservation| reservation.try_begin_write());
        if matches!(counted, Some(None)) {
            request.complete(buffer, Err(io::ErrorKind::WouldBlock.into()));
            return None;
        }
        let done = move |buffer, result| {
            drop(counted);
            request.complete(buffer, result);
        };
        Some(Transfer { buffer, len, offset, is_write, done: Box::new(done) })
    }

    fn has_lease(&self) -> bool {
        self.device.gate.as_ref().is_none_or(|gate| gate.is_open())
    }

    /// Starts a worker that passes the waiting I/Os to the threads if the lease ends. It stops when none is waiting.
    fn watch_lease(self: &Arc<Self>) {
        let shared = Arc::downgrade(self);
        self.workers.spawn(Box::new(move || {
            loop {
                std::thread::sleep(LEASE_CHECK_INTERVAL);
                let Some(shared) = shared.upgrade() else { return };
                let mut state = shared.state.lock();
                if state.waiting.is_empty() || !shared.has_lease() {
                    state.has_lease_watcher = false;
                    let waiting = std::mem::take(&mut state.waiting);
                    drop(state);
                    return waiting.into_iter().for_each(|(buffer, request)| request.retry_on_thread(buffer));
                }
            }
        }));
    }
}

impl Request {
    fn retry_on_thread(self, buffer: AlignedBuf) {
        let Request { queue, len, offset, done, .. } = self;
        match done {
            Done::Read(done) => {
                buffers::give_back(buffer);
                queue.threads.run(move |inline| inline.read(offset, len as u32, done));
            }
            Done::Write(done) => queue.threads.write(buffer, len, offset, Durability::Plain, done),
        }
    }

    fn complete(self, buffer: AlignedBuf, result: io::Result<usize>) {
        let queue = &self.queue;
        let mut state = timed(queue.state.lock());
        state.in_flight -= 1;
        let has_waiting = !state.waiting.is_empty();
        drop(state);
        // After a refused submission, its caller continues with the waiting I/Os.
        if has_waiting && collected::is_completing() {
            collected::add(queue);
        }
        if !matches!(result, Ok(count) if count == self.len) {
            tracing::debug!(?result, offset = self.offset, "an asynchronous I/O failed or was short; retrying it on a worker thread");
            // Before Linux 6.5, a multipath device reports this only on completion.
            if result.is_err_and(|error| error.raw_os_error() == Some(libc::EOPNOTSUPP)) {
                queue.may_wait.store(true, Ordering::Relaxed);
            }
            return self.retry_on_thread(buffer);
        }
        let latency = self.begun.elapsed();
        queue.device.pace.note(self.len, Durability::Plain, latency);
        queue.is_slow.store(latency > MAX_LATENCY_FOR_BATCHES, Ordering::Relaxed);
        if let Some(gate) = &queue.device.gate {
            let times = gate.times();
            let kind = if matches!(self.done, Done::Read(_)) { &times.read } else { &times.write };
            kind.note(latency);
        }
        match self.done {
            Done::Read(done) => done(Ok(&buffer.bytes()[..self.len])),
            Done::Write(done) => done(Ok(())),
        }
        buffers::give_back(buffer);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::file::FileDisk;
    use crate::kernel::san::SanDisk;
    use crate::{LunError, OpenOptions, Result};
    use std::os::unix::fs::FileExt;
    use std::sync::mpsc::{Receiver, Sender, channel};

    /// A regular file as the device. The kernel may refuse any request to it with EAGAIN, so the threads are used too.
    struct Rig {
        file: tempfile::TempPath,
        device: AsyncDevice,
        gate: Arc<LeaseGate>,
        reservation: Arc<Reservation>,
        done: Sender<(u64, Result<Vec<u8>>)>,
        answers: Receiver<(u64, Result<Vec<u8>>)>,
    }

    const BLOCKS: u64 = 64;
    const LIMIT: Duration = Duration::from_mins(1);
    const SHORT: Duration = Duration::from_millis(50);

    /// A file, and the disk over it.
    fn open(name: &str, depth: usize, read_only: bool) -> (tempfile::TempPath, Device, Arc<dyn Disk>) {
        let path = tempfile::NamedTempFile::with_prefix(format!("luna-{name}-")).unwrap().into_temp_path();
        std::fs::write(&path, vec![0; BLOCKS as usize * 4096]).unwrap();
        // with dirty pages in the cache, the kernel would refuse each request
        std::fs::File::open(&path).and_then(|file| file.sync_all()).unwrap();
        let gate = LeaseGate::new();
        let reservation = Some(Reservation::fake(&path));
        gate.open_until(crate::boottime_ms() + 600_000);
        let options = OpenOptions { read_only, gate: Some(Arc::clone(&gate)), reservation, ..OpenOptions::default() };
        let file = Arc::new(FileDisk::open(&path, &options).unwrap());
        let pace = Arc::new(TimedDisk::new(Arc::new(SanDisk::new(Arc::clone(&file) as _, &options))));
        let disk = gate.guard(Arc::clone(&pace) as _);
        (path, Device { file, pace, gate: options.gate, reservation: options.reservation, depth }, disk)
    }

    impl Rig {
        fn new(name: &str, depth: usize, read_only: bool) -> Self {
            let (file, device, disk) = open(name, depth, read_only);
            let gate = device.gate.clone().unwrap();
            let reservation = device.reservation.clone().unwrap();
            let device = AsyncDevice::start(device, Threads::new(disk, 8, None)).expect("this host has AIO");
            let (done, answers) = channel();
            Self { file, device, gate, reservation, done, answers }
        }

        /// The kernel accepts all requests. Otherwise it refuses a write that also changes the time of the file.
        fn accept_all(&self) {
            self.device.shared.may_wait.store(true, Ordering::Relaxed);
        }

        fn write(&self, block: u64, byte: u8) {
            let mut buffer = AlignedBuf::new(4096);
            let done = self.done.clone();
            buffer.bytes_mut().fill(byte);
            let done = move |result: Result<()>| done.send((block, result.map(|()| Vec::new()))).unwrap();
            self.device.submit(buffer, 4096, block * 4096, Done::Write(Box::new(done)));
        }

        fn read(&self, block: u64) {
            let done = self.done.clone();
            let done = move |result: Result<&[u8]>| done.send((block, result.map(<[u8]>::to_vec))).unwrap();
            self.device.submit(AlignedBuf::new(4096), 4096, block * 4096, Done::Read(Box::new(done)));
        }

        fn answer(&self) -> (u64, Result<Vec<u8>>) {
            lane::delegate_io();
            self.answers.recv_timeout(LIMIT).expect("a request has not completed")
        }

        /// Makes this thread a FUSE reader, and counts I/Os as in flight that never complete.
        fn collect_behind(&self, in_flight: usize) {
            lane::Lanes::new(1, std::fs::File::open(&self.file).unwrap().into()).unwrap().begin();
            self.device.shared.state.lock().in_flight += in_flight;
        }

        fn collected(&self) -> usize {
            self.device.shared.state.lock().waiting.len()
        }

        fn on_disk(&self, block: u64) -> u8 {
            let mut byte = [0];
            std::fs::File::open(&self.file).unwrap().read_exact_at(&mut byte, block * 4096).unwrap();
            byte[0]
        }
    }

    #[test]
    fn each_request_completes_once() {
        for may_wait in [false, true] {
            let rig = Rig::new(&format!("once-{may_wait}"), 4, false);
            rig.device.shared.may_wait.store(may_wait, Ordering::Relaxed);
            for round in 1..=20 {
                (0..BLOCKS).for_each(|block| rig.write(block, round + block as u8));
                let mut written: Vec<u64> =
                    (0..BLOCKS).map(|_| rig.answer()).map(|(block, result)| result.map(|_| block).unwrap()).collect();
                written.sort_unstable();
                assert!(written.into_iter().eq(0..BLOCKS));
                (0..BLOCKS).for_each(|block| rig.read(block));
                for (block, data) in (0..BLOCKS).map(|_| rig.answer()) {
                    assert!(data.unwrap() == vec![round + block as u8; 4096], "round {round}, block {block}");
                }
            }
            assert!(rig.answers.recv_timeout(SHORT).is_err(), "a request completed twice");
            assert!(rig.device.is_drained());
        }
    }

    #[test]
    fn requests_in_flight_complete_after_the_queue_is_dropped() {
        let rig = Rig::new("drop", 4, false);
        (0..BLOCKS).for_each(|block| rig.write(block, 7));
        let Rig { device, answers, done, file, .. } = rig;
        drop((device, done));
        assert_eq!(answers.iter().filter(|(_, result)| result.is_ok()).count(), BLOCKS as usize);
        assert!(std::fs::read(&file).unwrap().iter().all(|byte| *byte == 7));
    }

    #[test]
    fn without_a_lease_no_request_reaches_the_device() {
        let rig = Rig::new("lease", 4, false);
        rig.accept_all();
        rig.gate.open_until(0);
        (0..20).for_each(|block| rig.write(block, 7));
        assert!(rig.answers.recv_timeout(SHORT).is_err() && rig.device.is_drained());
        assert!((0..20).all(|block| rig.on_disk(block) == 0));
        rig.gate.open_until(crate::boottime_ms() + 600_000);
        assert!((0..20).all(|_| rig.answer().1.is_ok()) && (0..20).all(|block| rig.on_disk(block) == 7));
        rig.gate.close_forever("evicted");
        rig.write(0, 8);
        rig.read(0);
        assert!((0..2).all(|_| matches!(rig.answer().1, Err(LunError::Gone(why)) if why == "evicted")));
        assert_eq!(rig.on_disk(0), 7);
    }

    #[test]
    fn requests_behind_a_stalled_device_fail_when_this_host_is_evicted() {
        let rig = Rig::new("stalled", 4, false);
        rig.device.shared.state.lock().in_flight = 4;
        rig.write(0, 7);
        rig.gate.close_forever("evicted");
        assert!(matches!(rig.answer().1, Err(LunError::Gone(_))) && rig.on_disk(0) == 0);
    }

    #[test]
    fn writes_wait_while_this_host_registers_and_fail_when_it_has_left() {
        let rig = Rig::new("reserved", 4, false);
        rig.accept_all();
        let registering = rig.reservation.stop_writes();
        rig.write(0, 7);
        rig.read(1);
        assert!(rig.answer().0 == 1, "a read needs no registration");
        assert!(rig.answers.recv_timeout(SHORT).is_err() && rig.on_disk(0) == 0);
        drop(registering);
        assert!(rig.answer().1.is_ok() && rig.on_disk(0) == 7);
        rig.reservation.leave();
        rig.write(0, 8);
        assert!(matches!(rig.answer().1, Err(LunError::Gone(_))) && rig.on_disk(0) == 7);
    }

    #[test]
    fn a_fuse_reader_collects_less_than_the_device_has_in_flight() {
        for (in_flight, batch) in [(0, 1), (1, 1), (3, 3), (MAX_BATCH + 4, MAX_BATCH)] {
            let rig = Rig::new(&format!("batch-{in_flight}"), 64, false);
            rig.collect_behind(in_flight);
            for count in 1..=batch {
                rig.write(count as u64, count as u8);
                collected::submit_unless_growing();
                assert_eq!(rig.collected(), count % batch, "behind {in_flight} I/Os");
            }
            assert!((0..batch).all(|_| rig.answer().1.is_ok()));
            assert!((1..=batch).all(|count| rig.on_disk(count as u64) == count as u8));
        }
    }

    #[test]
    fn nothing_is_collected_for_a_slow_device() {
        let rig = Rig::new("batch-slow", 32, false);
        rig.collect_behind(8);
        rig.read(0);
        std::thread::sleep(2 * MAX_LATENCY_FOR_BATCHES);
        collected::submit();
        assert!(rig.answer().1.is_ok());
        rig.read(1);
        assert_eq!(rig.collected(), 0);
        assert!(rig.answer().1.is_ok());
    }

    #[test]
    fn nothing_stays_collected_when_the_thread_waits_or_does_other_work() {
        let events: [fn(&Rig); 4] = [
            |_| lane::delegate_io(),
            |rig| lane::briefly(|| assert_eq!(rig.collected(), 0)),
            // a request without I/O follows
            |_| (0..2).for_each(|_| collected::submit_unless_growing()),
            // the next request never arrives, but an I/O completes
            |rig| {
                let first = rig.device.shared.take_batch(&mut rig.device.shared.state.lock(), true);
                let shared = Arc::clone(&rig.device.shared);
                std::thread::spawn(move || shared.hand_over(first, true));
            },
        ];
        for (number, event) in events.into_iter().enumerate() {
            let rig = Rig::new(&format!("event-{number}"), 32, false);
            rig.collect_behind(8);
            (0..3).for_each(|block| rig.read(block));
            assert_eq!(rig.collected(), 3);
            event(&rig);
            luna_wait::wait_until("all is submitted", LIMIT, || rig.collected() == 0).unwrap();
            assert!((0..3).all(|_| rig.answer().1.is_ok()), "event {number}");
        }
    }

    #[test]
    fn collected_requests_need_the_lease_when_they_are_submitted() {
        let rig = Rig::new("batch-lease", 32, false);
        rig.collect_behind(8);
        for block in 0..3 {
            rig.write(block, 7);
            rig.read(block);
        }
        assert_eq!(rig.collected(), 6);
        rig.gate.close_forever("evicted");
        collected::submit();
        assert!((0..6).all(|_| matches!(rig.answer().1, Err(LunError::Gone(_)))));
        assert!((0..3).all(|block| rig.on_disk(block) == 0));
    }

    #[test]
    fn a_refused_request_does_not_affect_the_rest_of_its_batch() {
        let rig = Rig::new("batch-refused", 32, true);
        rig.collect_behind(8);
        rig.read(0);
        rig.write(1, 7);
        rig.read(2);
        collected::submit();
        let mut answers: Vec<(u64, bool)> = (0..3).map(|_| rig.answer()).map(|(block, result)| (block, result.is_ok())).collect();
        answers.sort_unstable();
        assert_eq!(answers, [(0, true), (1, false), (2, true)], "the device is open read-only");
        assert_eq!(rig.device.shared.state.lock().in_flight, 8);
    }

    #[test]
    fn without_aio_threads_run_the_requests() {
        // no kernel allows so many requests
        let (file, device, disk) = open("none", usize::MAX, false);
        let queue = crate::kernel::path::PathQueue::new(disk, 8, Some(device), None);
        let (done, answers) = channel();
        queue.write(0, &[7; 4096], Durability::Plain, Box::new(move |result| done.send(result.is_ok()).unwrap()));
        assert_eq!(answers.recv_timeout(LIMIT), Ok(true));
        assert!(queue.is_drained() && std::fs::read(&file).unwrap()[..4096] == [7; 4096]);
    }

    #[test]
    fn errors_come_from_the_disk() {
        let rig = Rig::new("errors", 4, true);
        rig.write(0, 7);
        assert!(rig.answer().1.is_err(), "the device is open read-only");
        rig.read(BLOCKS);
        assert!(matches!(rig.answer().1, Err(LunError::Usage(_))), "outside the LUN");
        std::fs::File::options().write(true).open(&rig.file).unwrap().set_len(4096).unwrap();
        rig.read(1);
        let error = rig.answer().1.unwrap_err().to_string();
        assert!(error.contains("has shrunk"), "{error}");
    }
}
