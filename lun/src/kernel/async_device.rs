//! Plain reads and writes of a block device, many at the same time, without a thread for each.
//!
//! The submitting thread hands a request to the kernel. One thread, `luna-aio`, receives the results, runs the completions, and hands over
//! the requests that had to wait because the device was full. Measured on LUNs of 1 and 5 ms: a thread for each request costs 2 to 3 times
//! the processor time, and at 128 requests in flight gives half to four fifths of the rate.
//!
//! Anything unusual is left to [`Threads`], which runs the request through the [`Disk`](crate::Disk) of the LUN: no lease, a registration
//! in progress, a full device, an error. That disk waits, repeats and decides. So a request is judged in one place, and works without AIO.
//!
//! **Invariants.**
//! * The lease is checked immediately before the system call that hands a request over. The request counts as in flight before that check.
//! * A write is counted in the [`Reservation`] until the device has ended it.
//! * The submitting thread never waits. Some devices (multipath maps) cannot refuse a request when they are full. For them a worker thread
//!   calls the kernel.

use std::cell::Cell;
use std::collections::VecDeque;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::aio::{Aio, Transfer};
use super::file::FileDisk;
use super::threads::Threads;
use crate::pace::TimedDisk;
use crate::reserve::WriteInFlight;
use crate::{DataQueue, Disk, Durability, LeaseGate, ReadDone, Reservation, WriteDone};

/// The longest request that goes this way, in bytes. Many devices accept no more at once, and a full device would refuse all chunks.
pub(crate) const MAX_BYTES: usize = 128 << 10;
/// Interval at which the receiving thread checks the lease. Requests that wait for a full device must fail when this host is evicted.
const CHECK: Duration = Duration::from_secs(1);

thread_local! {
    static IS_RECEIVER: Cell<bool> = const { Cell::new(false) };
}

/// Whether this thread receives the results of a device. It must not wait for a disk, or all completions would wait too.
pub(crate) fn is_receiver() -> bool {
    IS_RECEIVER.get()
}

/// The device, and what must be asked before each request.
pub(crate) struct Device {
    pub(crate) file: Arc<FileDisk>,
    pub(crate) pace: Arc<TimedDisk>,
    pub(crate) gate: Option<Arc<LeaseGate>>,
    pub(crate) reservation: Option<Arc<Reservation>>,
    /// Maximum requests in flight.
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
    /// A worker thread hands over the waiting requests.
    has_worker: bool,
}

struct Shared {
    aio: Aio<Request>,
    device: Device,
    threads: Arc<Threads>,
    state: Mutex<State>,
    /// The device cannot refuse a request when it is full.
    may_wait: AtomicBool,
    stop: AtomicBool,
}

/// When it is dropped, the requests in flight still complete.
pub(crate) struct AsyncDevice {
    shared: Arc<Shared>,
}

impl AsyncDevice {
    /// Starts the receiving thread. `None`: this kernel or container has no AIO left for us.
    pub(crate) fn start(device: Device, threads: Arc<Threads>) -> Option<Self> {
        let aio =
            Aio::new(device.depth).inspect_err(|error| tracing::info!(%error, "no Linux AIO; each LUN request uses a thread")).ok()?;
        let (may_wait, stop) = (AtomicBool::new(false), AtomicBool::new(false));
        let shared = Arc::new(Shared { aio, device, threads, state: Mutex::default(), may_wait, stop });
        let receiver = Arc::clone(&shared);
        std::thread::Builder::new().name("luna-aio".into()).spawn(move || receiver.receive()).ok()?;
        Some(Self { shared })
    }

    /// Reads into `buffer`, or writes `len` bytes of it. Never waits.
    pub(crate) fn submit(&self, buffer: crate::AlignedBuf, len: usize, offset: u64, done: Done) {
        let is_write = matches!(done, Done::Write(_));
        let context = Request { done, begun: Instant::now(), write: None };
        let transfer = Transfer { buffer, len, offset, is_write, context };
        if offset.saturating_add(len as u64) > self.shared.device.file.geometry().size_bytes {
            return self.shared.repeat(transfer);
        }
        self.shared.state.lock().waiting.push_back(Box::new(transfer));
        self.shared.start_waiting();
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

impl Shared {
    /// Hands over the waiting requests, as far as the device is not full.
    fn start_waiting(self: &Arc<Self>) {
        if !self.may_wait.load(Ordering::Relaxed) {
            while let Some(transfer) = self.next(false) {
                self.hand_over(transfer, false);
            }
            return;
        }
        let mut state = self.state.lock();
        if !state.has_worker && !state.waiting.is_empty() && state.in_flight < self.device.depth {
            state.has_worker = true;
            drop(state);
            let me = Arc::clone(self);
            self.threads.spawn(move || {
                while let Some(transfer) = me.next(true) {
                    me.hand_over(transfer, true);
                }
            });
        }
    }

    /// The next request to hand over. It counts as in flight from now on.
    fn next(&self, is_worker: bool) -> Option<Box<Transfer<Request>>> {
        let mut state = self.state.lock();
        let next = if state.in_flight < self.device.depth { state.waiting.pop_front() } else { None };
        state.in_flight += usize::from(next.is_some());
        if is_worker && next.is_none() {
            state.has_worker = false;
        }
        next
    }

    fn hand_over(&self, mut transfer: Box<Transfer<Request>>, may_wait: bool) {
        if let (true, Some(reservation)) = (transfer.is_write, &self.device.reservation) {
            transfer.context.write = reservation.try_begin_write();
            if transfer.context.write.is_none() {
                return self.leave_to_threads(*transfer);
            }
        }
        if !self.has_lease() {
            return self.leave_to_threads(*transfer);
        }
        // nothing may come between the check of the lease and this call
        if let Err((error, transfer)) = self.aio.submit(self.device.file.as_fd(), transfer, may_wait) {
            self.note_refusal(&error);
            self.leave_to_threads(*transfer);
        }
    }

    /// Linux before 6.5 takes a request that must not wait for a multipath device, and refuses it only in its result.
    fn note_refusal(&self, error: &std::io::Error) {
        if error.raw_os_error() == Some(libc::EOPNOTSUPP) {
            self.may_wait.store(true, Ordering::Relaxed);
        }
    }

    fn has_lease(&self) -> bool {
        self.device.gate.as_ref().is_none_or(|gate| gate.is_open())
    }

    /// Ends a request here, and runs it through the disk.
    fn leave_to_threads(&self, mut transfer: Transfer<Request>) {
        transfer.context.write = None;
        self.state.lock().in_flight -= 1;
        self.repeat(transfer);
    }

    fn repeat(&self, transfer: Transfer<Request>) {
        let Transfer { buffer, len, offset, context, .. } = transfer;
        match context.done {
            Done::Read(done) => {
                self.threads.inline.buffers.give_back(buffer);
                self.threads.run(move |queue| queue.read(offset, len as u32, done));
            }
            Done::Write(done) => self.threads.write(buffer, len, offset, Durability::Plain, done),
        }
    }

    /// Runs in its own thread until the queue is dropped and all requests are complete.
    fn receive(self: &Arc<Self>) {
        IS_RECEIVER.set(true);
        loop {
            for (transfer, result) in self.aio.wait(CHECK) {
                self.complete(*transfer, result);
            }
            if !self.has_lease() {
                let waiting = std::mem::take(&mut self.state.lock().waiting);
                waiting.into_iter().for_each(|transfer| self.repeat(*transfer));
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
        self.start_waiting();
        if !matches!(result, Ok(count) if count == transfer.len) {
            tracing::debug!(?result, offset = transfer.offset, "a request did not complete; the disk repeats it");
            if let Err(error) = &result {
                self.note_refusal(error);
            }
            return self.repeat(transfer);
        }
        let Transfer { buffer, len, context, .. } = transfer;
        self.device.pace.note(len, Durability::Plain, context.begun.elapsed());
        if let Some(gate) = &self.device.gate {
            let times = gate.times();
            let kind = if matches!(context.done, Done::Read(_)) { &times.read } else { &times.write };
            kind.note(context.begun.elapsed());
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
    use std::path::PathBuf;
    use std::sync::mpsc::{Receiver, Sender, channel};

    /// A regular file as the device. The kernel may refuse any request to it with EAGAIN, so the threads are used too.
    struct Rig {
        file: TempFile,
        device: AsyncDevice,
        gate: Arc<LeaseGate>,
        reservation: Arc<Reservation>,
        done: Sender<(u64, Result<Vec<u8>>)>,
        answers: Receiver<(u64, Result<Vec<u8>>)>,
    }

    struct TempFile(PathBuf);

    impl Drop for TempFile {
        fn drop(&mut self) {
            let _ = std::fs::remove_file(&self.0);
        }
    }

    const BLOCKS: u64 = 64;
    const LIMIT: Duration = Duration::from_secs(60);
    const SHORT: Duration = Duration::from_millis(50);

    /// A file, and the disk over it.
    fn open(name: &str, depth: usize, read_only: bool) -> (TempFile, Device, Arc<dyn Disk>) {
        let path = std::env::temp_dir().join(format!("luna-aio-{}-{name}", std::process::id()));
        std::fs::write(&path, vec![0; BLOCKS as usize * 4096]).unwrap();
        // with dirty pages in the cache, the kernel would refuse each request
        std::fs::File::open(&path).and_then(|file| file.sync_all()).unwrap();
        let (gate, reservation) = (LeaseGate::new(), Some(Reservation::fake(&path)));
        gate.open_until(crate::boottime_ms() + 600_000);
        let options = OpenOptions { read_only, gate: Some(Arc::clone(&gate)), reservation, ..OpenOptions::default() };
        let file = Arc::new(FileDisk::open(&path, &options).unwrap());
        let pace = Arc::new(TimedDisk::new(Arc::new(SanDisk::new(Arc::clone(&file) as _, &options))));
        let disk = gate.guard(Arc::clone(&pace) as _);
        (TempFile(path), Device { file, pace, gate: options.gate, reservation: options.reservation, depth }, disk)
    }

    impl Rig {
        fn new(name: &str, depth: usize, read_only: bool) -> Self {
            let (file, device, disk) = open(name, depth, read_only);
            let (gate, reservation) = (device.gate.clone().unwrap(), device.reservation.clone().unwrap());
            let device = AsyncDevice::start(device, Threads::new(disk, 8, None)).expect("this machine has AIO");
            let (done, answers) = channel();
            Self { file, device, gate, reservation, done, answers }
        }

        /// The kernel accepts all requests. Otherwise it refuses a write that also changes the time of the file.
        fn accept_all(&self) {
            self.device.shared.may_wait.store(true, Ordering::Relaxed);
        }

        fn write(&self, block: u64, byte: u8) {
            let (mut buffer, done) = (AlignedBuf::new(4096), self.done.clone());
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

        fn on_disk(&self, block: u64) -> u8 {
            let mut byte = [0];
            std::fs::File::open(&self.file.0).unwrap().read_exact_at(&mut byte, block * 4096).unwrap();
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
        assert!(std::fs::read(&file.0).unwrap().iter().all(|byte| *byte == 7));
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
    fn without_aio_threads_run_the_requests() {
        // no kernel allows so many requests
        let (file, device, disk) = open("none", usize::MAX, false);
        let queue = crate::kernel::path::PathQueue::new(disk, 8, Some(device), None);
        let (done, answers) = channel();
        queue.write(0, &[7; 4096], Durability::Plain, Box::new(move |result| done.send(result.is_ok()).unwrap()));
        assert_eq!(answers.recv_timeout(LIMIT), Ok(true));
        assert!(queue.is_drained() && std::fs::read(&file.0).unwrap()[..4096] == [7; 4096]);
    }

    #[test]
    fn errors_come_from_the_disk() {
        let rig = Rig::new("errors", 4, true);
        rig.write(0, 7);
        assert!(rig.answer().1.is_err(), "the device is open read-only");
        rig.read(BLOCKS);
        assert!(matches!(rig.answer().1, Err(LunError::Usage(_))), "outside the LUN");
        std::fs::File::options().write(true).open(&rig.file.0).unwrap().set_len(4096).unwrap();
        rig.read(1);
        let error = rig.answer().1.unwrap_err().to_string();
        assert!(error.contains("has shrunk"), "{error}");
    }
}
