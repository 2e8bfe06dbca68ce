//! Tests the lanes with a data queue. A socket with one-byte requests stands in for `/dev/fuse`. The I/O is real AIO on a file.

use crate::kernel::path::PathQueue;
use crate::memory::MemoryDisk;
use crate::{AlignedBuf, DataQueue};
use crate::{Durability, Receivers, may_wait_for};
use luna_sys::aio::Transfer;
use luna_sys::lane::{Lanes, MIN_UNCOPIED_BYTES, briefly, is_lane, note_payload, number, waits_for_disk};
use std::io::{Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

const LIMIT: Duration = Duration::from_mins(1);

type Step = Box<dyn FnOnce(&Mount) + Send>;

struct Mount {
    lanes: Arc<Lanes>,
    queue: Arc<dyn DataQueue>,
    fuse: UnixStream,
    kernel: UnixStream,
}

/// A thread of `fuser` that the test moves step by step. Between two steps, it sleeps as in a read of `/dev/fuse`.
struct Puppet(Sender<Step>);

impl Mount {
    fn new(lanes: usize) -> Arc<Self> {
        let (kernel, fuse) = UnixStream::pair().expect("a socket");
        let lanes = Lanes::new(lanes, fuse.try_clone().expect("a copy").into()).expect("lanes");
        Arc::new(Self { lanes, queue: Arc::new(PathQueue::new(Arc::new(MemoryDisk::new(1 << 20)), 1, None, None)), fuse, kernel })
    }

    fn send_request(&self) {
        (&self.kernel).write_all(&[0]).expect("sent");
    }

    fn take_request(&self) {
        (&self.fuse).read_exact(&mut [0]).expect("a request");
    }

    fn end(&self) {
        self.lanes.end(&Receivers(&*self.queue));
    }

    /// A thread that has ended its first request, or is about to. The channel reports when it returns to `fuser`.
    fn thread(self: &Arc<Self>, name: &str) -> (Puppet, Receiver<()>) {
        let (steps, next) = channel::<Step>();
        let mount = Arc::clone(self);
        std::thread::Builder::new().name(name.into()).spawn(move || next.iter().for_each(|step| step(&mount))).expect("a thread");
        let puppet = Puppet(steps);
        puppet.run(|mount| mount.lanes.begin());
        let returned = puppet.start(Mount::end);
        (puppet, returned)
    }

    fn first_lane(self: &Arc<Self>) -> Puppet {
        let (puppet, returned) = self.thread("first");
        returned.recv_timeout(LIMIT).expect("the first lane is not parked");
        puppet
    }

    fn standby(self: &Arc<Self>) -> (Puppet, Receiver<()>) {
        let thread = self.thread("standby");
        luna_wait::wait_until("a thread stands by", LIMIT, || self.lanes.has_standby()).expect("a standby");
        thread
    }

    /// Starts a read whose result arrives just after this lane has looked at its context for the last time, together with another request.
    /// The channel reports the thread that finishes it.
    fn leave_io_behind(self: &Arc<Self>, lane: &Puppet) -> Receiver<String> {
        let (finished, finisher) = channel();
        let mount = Arc::clone(self);
        lane.start(move |this| {
            this.lanes.begin();
            this.read(move || {
                mount.read(move || finished.send(std::thread::current().name().unwrap_or_default().to_owned()).expect("heard"));
                mount.send_request();
            });
            this.end();
            // The request is withdrawn, or another thread is faster.
            this.take_request();
        });
        finisher
    }

    /// The result of a read from an empty file is in the ring when this returns.
    fn read(&self, done: impl FnOnce() + Send + 'static) {
        let file = tempfile::tempfile().expect("a file");
        let transfer = Transfer { buffer: AlignedBuf::new(1), len: 1, offset: 0, is_write: false, done: Box::new(|_, _| done()) };
        let context = self.lanes.contexts().context(number().unwrap_or_default(), 1).expect("this host has AIO");
        context.submit(file.as_fd(), [transfer].into_iter().collect(), true, || true);
    }
}

impl Puppet {
    fn start<T: Send + 'static>(&self, step: impl FnOnce(&Mount) -> T + Send + 'static) -> Receiver<T> {
        let (done, result) = channel();
        self.0.send(Box::new(move |mount| drop(done.send(step(mount))))).expect("the thread runs");
        result
    }

    fn run<T: Send + 'static>(&self, step: impl FnOnce(&Mount) -> T + Send + 'static) -> T {
        self.start(step).recv_timeout(LIMIT).expect("the step ends")
    }
}

#[test]
fn the_lane_that_wins_a_request_finishes_the_io_of_the_loser() {
    let mount = Mount::new(4);
    let winner = mount.first_lane();
    let (finished, finisher) = channel();
    let file = tempfile::tempfile().expect("a file");
    let done = Box::new(move |_, _| finished.send(is_lane()).expect("heard"));
    let transfer = Transfer { buffer: AlignedBuf::new(1), len: 1, offset: 0, is_write: false, done };
    mount.lanes.contexts().context(3, 1).expect("AIO").submit(file.as_fd(), [transfer].into_iter().collect(), true, || true);
    winner.run(|mount| mount.lanes.begin());
    winner.run(Mount::end);
    assert_eq!(finisher.try_recv(), Ok(true), "before the winner sleeps, and without the help of a timer or a worker");
}

#[test]
fn the_standby_finishes_the_io_if_no_lane_gets_the_request() {
    let mount = Mount::new(1);
    let lane = mount.first_lane();
    let _standby = mount.standby();
    mount.leave_io_behind(&lane).recv_timeout(LIMIT).expect("the I/O is finished");
    assert_ne!(mount.lanes.counts().takeovers, 0);
}

#[test]
fn a_worker_finishes_that_io_if_there_is_no_standby() {
    let mount = Mount::new(1);
    let lane = mount.first_lane();
    assert_eq!(mount.leave_io_behind(&lane).recv_timeout(LIMIT).as_deref(), Ok("luna-receive"));
}

#[test]
fn the_standby_takes_over_when_a_request_blocks_the_lane() {
    let mount = Mount::new(1);
    let may_wait = |_: &Mount| may_wait_for(&MemoryDisk::new(1 << 20), Durability::Plain);
    let lane = mount.first_lane();
    assert!(!lane.run(may_wait), "there is no standby yet");
    let (standby, returned) = mount.standby();
    assert!(lane.run(may_wait));
    lane.run(|mount| mount.lanes.begin());
    mount.send_request();
    returned.recv_timeout(LIMIT).expect("the standby reads the request");
    assert!(!standby.run(may_wait), "no thread is left to replace it");
    assert_eq!(mount.lanes.counts().takeovers, 1);
}

#[test]
fn the_io_behind_an_uncopied_write_does_not_run_on_its_thread() {
    // On a busy host, the spare thread may not be parked yet.
    let attempt = || {
        let mount = Mount::new(1);
        let lane = mount.first_lane();
        let _parked = [mount.standby(), mount.standby()];
        std::thread::sleep(Duration::from_millis(20));
        let (done, may_wait) = channel();
        lane.run(move |mount| {
            let data = AlignedBuf::new(MIN_UNCOPIED_BYTES);
            let done = move |_| _ = done.send(may_wait_for(&MemoryDisk::new(4096), Durability::Plain));
            note_payload(data.bytes());
            mount.queue.write(0, data.bytes(), Durability::Plain, Box::new(done));
        });
        (mount.lanes.counts().uncopied_writes == 1).then(|| may_wait.try_recv())
    };
    assert_eq!(std::iter::repeat_with(attempt).take(100).flatten().next(), Some(Ok(false)));
}

#[test]
fn no_thread_stays_parked_during_a_restart_or_after_the_unmount() {
    let events: [fn(&Mount); 2] =
        [|mount| mount.lanes.suspend_parking(true), |mount| mount.kernel.shutdown(std::net::Shutdown::Both).expect("closed")];
    for event in events {
        let mount = Mount::new(4);
        let _lane = mount.first_lane();
        let parked: Vec<_> = (1..mount.lanes.thread_count()).map(|_| mount.standby()).collect();
        assert!(parked.iter().all(|(_, returned)| returned.try_recv().is_err()));
        event(&mount);
        assert!(parked.iter().all(|(_, returned)| returned.recv_timeout(LIMIT).is_ok()));
    }
}

#[test]
#[cfg_attr(debug_assertions, should_panic(expected = "waits for the disk"))]
fn a_lane_that_waits_is_reported() {
    let mount = Mount::new(1);
    mount.lanes.begin();
    briefly(waits_for_disk);
    assert_eq!(mount.lanes.counts().waits, 0);
    waits_for_disk();
    assert_eq!(mount.lanes.counts().waits, 1);
}
