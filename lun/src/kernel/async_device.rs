//! Concurrent reads and non-FUA writes on a block device, through Linux AIO.
//!
//! The submitting thread passes an I/O to the kernel. One completion thread, `luna-aio`, reaps the results, runs the callbacks, and submits the
//! I/Os that had to wait because the device's queue was full. On LUNs with 1 ms and 5 ms latency, a thread per I/O was measured to cost 2 to 3
//! times the CPU time, and to reach 50% to 80% of the IOPS at queue depth 128.
//!
//! While a fast device is busy and further FUSE requests are pending, a FUSE reader thread collects up to [`MAX_BATCH`] I/Os for one system call.
//!
//! Every unusual case falls back to [`Threads`], which runs the I/O through the LUN's [`Disk`](crate::Disk): no lease, a registration in
//! progress, a full queue or an error. That disk does the waiting and retrying, so errors are handled in one place, and AIO is optional.
//!
//! **Invariants.**
//! * The lease is checked immediately before the system call that submits an I/O. The I/O counts as in flight from before that check.
//! * A write is counted in the [`Reservation`] until the device has completed it.
//! * The submitting thread never blocks. Some devices (multipath maps) do not support `RWF_NOWAIT`, so a worker thread submits their I/O, one per
//!   system call: after a call has blocked, the lease must be checked again.
//! * The collecting thread submits before it waits for the disk ([`lane::briefly`]) or for requests ([`AsyncDevice::end_request`]). The kernel can
//!   still withdraw the request that it has seen pending. So I/O is only collected behind other I/O in flight, whose completion submits it too.

use std::cell::Cell;
use std::collections::VecDeque;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::aio::{Aio, Batch, MAX_BATCH, Transfer};
use super::file::FileDisk;
use super::threads::Threads;
use crate::pace::TimedDisk;
use crate::reserve::WriteInFlight;
use crate::{DataQueue, Disk, Durability, LeaseGate, ReadDone, Reservation, WriteDone, lane};

/// I/O is only collected for a device that is faster than this, where the CPU is the limit. At 1 ms, holding I/O back costs 5% of the IOPS.
const MAX_LATENCY_FOR_BATCHES: Duration = Duration::from_micros(500);
/// The largest I/O that uses AIO. Many devices would split a larger one, and a full device would then reject all of its parts.
pub(crate) const MAX_IO_BYTES: usize = 128 << 10;
/// How often the completion thread checks the lease. I/O that is waiting for a full device must fail when this host is evicted.
const LEASE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

thread_local! {
    static IS_COMPLETION_THREAD: Cell<bool> = const { Cell::new(false) };
}

/// Whether this is a completion thread. Such a thread must not block on a disk, because that would delay all completions.
pub(crate) fn is_completion_thread() -> bool {
    IS_COMPLETION_THREAD.get()
}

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
    done: Done,
    begun: Instant,
    write: Option<WriteInFlight>,
}

#[derive(Default)]
struct State {
    in_flight: usize,
    waiting: VecDeque<Box<Transfer<Request>>>,
    /// A worker thread is submitting the waiting I/Os.
    has_worker: bool,
}

struct Shared {
    aio: Aio<Request>,
    device: Device,
    threads: Arc<Threads>,
    state: Mutex<State>,
    /// The device does not support `RWF_NOWAIT`, so submitting may block.
    may_wait: AtomicBool,
    /// An I/O has been collected since the last [`AsyncDevice::end_request`].
    has_collected: AtomicBool,
    /// The last I/O took longer than [`MAX_LATENCY_FOR_BATCHES`].
    is_slow: AtomicBool,
    stop: AtomicBool,
}

/// An AIO queue. I/O in flight still completes after the queue is dropped.
pub(crate) struct AsyncDevice {
    shared: Arc<Shared>,
}

impl AsyncDevice {
    /// Starts the completion thread. Returns `None` if AIO is not available on this host or in this container.
    pub(crate) fn start(device: Device, threads: Arc<Threads>) -> Option<Self> {
        let aio = Aio::new(device.depth)
            .inspect_err(|error| tracing::info!(%error, "Linux AIO is not available; using a thread for each I/O"))
            .ok()?;
        let may_wait = AtomicBool::new(false);
        let has_collected = AtomicBool::new(false);
        let is_slow = AtomicBool::new(false);
        let stop = AtomicBool::new(false);
        let shared = Arc::new(Shared { aio, device, threads, state: Mutex::default(), may_wait, has_collected, is_slow, stop });
        let reaper = Arc::clone(&shared);
        std::thread::Builder::new().name("luna-aio".into()).spawn(move || reaper.reap_completions()).ok()?;
        Some(Self { shared })
    }

    /// Reads into `buffer`, or writes `len` bytes of it. Never waits. A FUSE reader thread must call [`Self::end_request`] afterwards.
    pub(crate) fn submit(&self, buffer: crate::AlignedBuf, len: usize, offset: u64, done: Done) {
        let is_write = matches!(done, Done::Write(_));
        let context = Request { done, begun: Instant::now(), write: None };
        let transfer = Transfer { buffer, len, offset, is_write, context };
        if offset.saturating_add(len as u64) > self.shared.device.file.geometry().size_bytes {
            return self.shared.retry_on_thread(transfer);
        }
        let transfer = Box::new(transfer);
        let mut state = self.shared.state.lock();
        state.waiting.push_back(transfer);
        // The device must always have more work than is held back, so nothing is collected at a low queue depth.
        let has_room = state.waiting.len() < state.in_flight.min(MAX_BATCH);
        drop(state);
        let is_suitable = !self.shared.may_wait.load(Ordering::Relaxed) && !self.shared.is_slow.load(Ordering::Relaxed);
        if has_room && is_suitable && lane::collect_for(&self.shared) {
            self.shared.has_collected.store(true, Ordering::Relaxed);
        } else {
            self.shared.submit_waiting();
        }
    }

    /// Call this at the end of each FUSE request. Submits the collected I/Os, unless this request has added one and `has_next_request` returns true.
    /// So requests for metadata or for another LUN do not delay them.
    pub(crate) fn end_request(&self, has_next_request: impl FnOnce() -> bool) {
        if !(self.shared.has_collected.swap(false, Ordering::Relaxed) && has_next_request()) {
            self.submit_collected();
        }
    }

    pub(crate) fn submit_collected(&self) {
        self.shared.submit_waiting();
    }

    pub(crate) fn is_drained(&self) -> bool {
        self.shared.state.lock().in_flight == 0
    }
}

impl Drop for AsyncDevice {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Release);
        self.shared.aio.wake(self.shared.device.file.as_fd());
    }
}

impl lane::Collector for Shared {
    fn submit_collected(self: Arc<Self>) {
        self.submit_waiting();
    }
}

impl Shared {
    /// Submits waiting I/Os until the queue depth is reached.
    fn submit_waiting(self: &Arc<Self>) {
        if !self.may_wait.load(Ordering::Relaxed) {
            while let Some(batch) = self.next(false) {
                self.hand_over(batch, false);
            }
            return;
        }
        let mut state = self.state.lock();
        if !state.has_worker && !state.waiting.is_empty() && state.in_flight < self.device.depth {
            state.has_worker = true;
            drop(state);
            let me = Arc::clone(self);
            self.threads.spawn(move || {
                while let Some(batch) = me.next(true) {
                    me.hand_over(batch, true);
                }
            });
        }
    }

    /// Takes the I/Os for the next system call. They count as in flight from now on.
    fn next(&self, is_worker: bool) -> Option<Batch<Request>> {
        let mut state = self.state.lock();
        let max_count = if is_worker { 1 } else { MAX_BATCH };
        let count = self.device.depth.saturating_sub(state.in_flight).min(state.waiting.len()).min(max_count);
        state.in_flight += count;
        if is_worker && count == 0 {
            state.has_worker = false;
        }
        (count > 0).then(|| state.waiting.drain(..count).collect())
    }

    fn hand_over(&self, taken: Batch<Request>, may_wait: bool) {
        let mut batch = Batch::new();
        for mut transfer in taken {
            if let (true, Some(reservation)) = (transfer.is_write, &self.device.reservation) {
                transfer.context.write = reservation.try_begin_write();
                if transfer.context.write.is_none() {
                    self.fall_back_to_threads(*transfer);
                    continue;
                }
            }
            batch.push(transfer);
        }
        while !batch.is_empty() && self.has_lease() {
            // Nothing may come between the lease check and this call.
            if let Err(error) = self.aio.submit(self.device.file.as_fd(), &mut batch, may_wait) {
                self.detect_missing_nowait(&error);
                self.fall_back_to_threads(*batch.remove(0));
            }
        }
        batch.into_iter().for_each(|transfer| self.fall_back_to_threads(*transfer));
    }

    /// Detects a device without `RWF_NOWAIT`. Before Linux 6.5, a multipath device accepts such an I/O and reports the error only on completion.
    fn detect_missing_nowait(&self, error: &std::io::Error) {
        if error.raw_os_error() == Some(libc::EOPNOTSUPP) {
            self.may_wait.store(true, Ordering::Relaxed);
        }
    }

    fn has_lease(&self) -> bool {
        self.device.gate.as_ref().is_none_or(|gate| gate.is_open())
    }

    /// Stops counting an I/O as in flight, and passes it to the worker threads.
    fn fall_back_to_threads(&self, mut transfer: Transfer<Request>) {
        transfer.context.write = None;
        self.state.lock().in_flight -= 1;
        self.retry_on_thread(transfer);
    }

    fn retry_on_thread(&self, transfer: Transfer<Request>) {
        let Transfer { buffer, len, offset, context, .. } = transfer;
        match context.done {
            Done::Read(done) => {
                self.threads.inline.buffers.give_back(buffer);
                self.threads.run(move |queue| queue.read(offset, len as u32, done));
            }
            Done::Write(done) => self.threads.write(buffer, len, offset, Durability::Plain, done),
        }
    }

    /// The body of the completion thread. Returns once the queue has been dropped and all I/O has completed.
    fn reap_completions(self: &Arc<Self>) {
        IS_COMPLETION_THREAD.set(true);
        loop {
            for (transfer, result) in self.aio.wait(LEASE_CHECK_INTERVAL) {
                self.complete(*transfer, result);
            }
            if !self.has_lease() {
                let waiting = std::mem::take(&mut self.state.lock().waiting);
                waiting.into_iter().for_each(|transfer| self.retry_on_thread(*transfer));
            }
            let state = self.state.lock();
            if self.stop.load(Ordering::Acquire) && state.in_flight == 0 && state.waiting.is_empty() {
                return;
            }
        }
    }

    fn complete(self: &Arc<Self>, mut transfer: Transfer<Request>, result: std::io::Result<usize>) {
        transfer.context.write = None;
        self.state.lock().in_flight -= 1;
        self.submit_waiting();
        if !matches!(result, Ok(count) if count == transfer.len) {
            tracing::debug!(?result, offset = transfer.offset, "an asynchronous I/O failed or was short; retrying it on a worker thread");
            if let Err(error) = &result {
                self.detect_missing_nowait(error);
            }
            return self.retry_on_thread(transfer);
        }
        let Transfer { buffer, len, context, .. } = transfer;
        let latency = context.begun.elapsed();
        self.device.pace.note(len, Durability::Plain, latency);
        self.is_slow.store(latency > MAX_LATENCY_FOR_BATCHES, Ordering::Relaxed);
        if let Some(gate) = &self.device.gate {
            let times = gate.times();
            let kind = if matches!(context.done, Done::Read(_)) { &times.read } else { &times.write };
            kind.note(latency);
        }
        match context.done {
            Done::Read(done) => done(Ok(&buffer.bytes()[..len])),
            Done::Write(done) => done(Ok(())),
        }
        self.threads.inline.buffers.give_back(buffer);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::file::FileDisk;
    use crate::kernel::san::SanDisk;
    use crate::{AlignedBuf, LunError, OpenOptions, Result};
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
    const LIMIT: Duration = Duration::from_secs(60);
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
            self.answers.recv_timeout(LIMIT).expect("a request has not completed")
        }

        /// Makes this thread a FUSE reader, and counts I/Os as in flight that never complete.
        fn collect_behind(&self, in_flight: usize) {
            Arc::<lane::Lanes>::default().begin();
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
        for (in_flight, batch) in [(0, 1), (1, 1), (3, 3), (20, MAX_BATCH)] {
            let rig = Rig::new(&format!("batch-{in_flight}"), 32, false);
            rig.collect_behind(in_flight);
            for count in 1..=batch {
                rig.write(count as u64, count as u8);
                rig.device.end_request(|| true);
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
        rig.device.submit_collected();
        assert!(rig.answer().1.is_ok());
        rig.read(1);
        assert_eq!(rig.collected(), 0);
        assert!(rig.answer().1.is_ok());
    }

    #[test]
    fn nothing_stays_collected_when_the_thread_waits_or_does_other_work() {
        let events: [fn(&Rig); 5] = [
            |rig| rig.device.end_request(|| false),
            |rig| lane::briefly(|| assert_eq!(rig.collected(), 0)),
            // a request without I/O follows
            |rig| (0..2).for_each(|_| rig.device.end_request(|| true)),
            |rig| {
                let other = Rig::new("other-lun", 32, false);
                other.collect_behind(8);
                other.read(0);
                assert_eq!((rig.collected(), other.collected()), (0, 1));
                other.device.submit_collected();
                assert!(other.answer().1.is_ok());
            },
            // the next request never arrives, but an I/O completes
            |rig| {
                let first = rig.device.shared.next(true).expect("an I/O is collected");
                rig.device.shared.hand_over(first, true);
            },
        ];
        for (number, event) in events.into_iter().enumerate() {
            let rig = Rig::new(&format!("event-{number}"), 32, false);
            rig.collect_behind(8);
            (0..3).for_each(|block| rig.read(block));
            assert_eq!(rig.collected(), 3);
            event(&rig);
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
        rig.device.submit_collected();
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
        rig.device.submit_collected();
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
