//! Keeps a virtual machine with many large requests from stopping the others of its host.
//!
//! A LUN answers its requests more or less in order. If one disk always has 128 requests of 1 MiB in flight, every request of another disk
//! waits for 128 MiB. So the large requests of a disk may have only [`MAX_IN_FLIGHT_BYTES`] bytes in flight together. The rest waits here.
//!
//! Invariants:
//! * A small request goes to the LUN at once, and costs one comparison.
//! * If requests of a disk wait, one of the same disk is in flight. Its completion starts the next. So no thread and no timer is needed.
//! * A write that waits for space on a full LUN counts as in flight. While there are some, [`backlog::start_all`] starts what waits here.

use crate::backlog::{self, Backlog};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::{DataQueue, Durability, ReadDone, WriteDone};

/// Requests of so many bytes are large. Hundreds of smaller ones delay others less than a single moment of a busy processor.
const LARGE: usize = 64 << 10;
/// Bytes that the large requests of one disk may have in flight before the next one. Enough for 8 GB/s from a LUN that answers after 1 ms.
const MAX_IN_FLIGHT_BYTES: u64 = 8 << 20;

enum Request {
    Read { offset: u64, len: u32, done: ReadDone },
    Write { offset: u64, data: Vec<u8>, durability: Durability, done: WriteDone },
}

impl Request {
    fn bytes(&self) -> u64 {
        match self {
            Self::Read { len, .. } => u64::from(*len),
            Self::Write { data, .. } => data.len() as u64,
        }
    }
}

/// The large requests of one disk.
#[derive(Default)]
struct DiskState {
    /// In bytes.
    in_flight: u64,
    waiting: VecDeque<Request>,
    /// A thread starts requests of this disk, and looks for more afterwards.
    is_starting: bool,
}

struct Shared {
    queue: Arc<dyn DataQueue>,
    /// The disks with large requests.
    disks: Mutex<BTreeMap<u64, DiskState>>,
}

/// A [`DataQueue`] for the disks of one host. Callers must use the `poll` and `send` functions of the queue below.
pub struct FairQueue(Arc<Shared>);

impl FairQueue {
    /// Passes requests to `queue`.
    pub fn new(queue: Arc<dyn DataQueue>) -> Self {
        let shared = Arc::new(Shared { queue, disks: Mutex::default() });
        backlog::register(Arc::downgrade(&shared));
        Self(shared)
    }

    /// [`DataQueue::read`] for the disk with this number.
    pub fn read(&self, disk: u64, offset: u64, len: u32, done: ReadDone) {
        if (len as usize) < LARGE {
            return self.0.queue.read(offset, len, done);
        }
        if self.0.admit(disk, u64::from(len)) {
            return self.0.start(disk, Request::Read { offset, len, done });
        }
        self.0.wait(disk, Request::Read { offset, len, done });
    }

    /// [`DataQueue::write`] for the disk with this number.
    pub fn write(&self, disk: u64, offset: u64, data: &[u8], durability: Durability, done: WriteDone) {
        if data.len() < LARGE {
            return self.0.queue.write(offset, data, durability, done);
        }
        if self.0.admit(disk, data.len() as u64) {
            return self.0.queue.write(offset, data, durability, self.0.counted(disk, data.len() as u64, done));
        }
        self.0.wait(disk, Request::Write { offset, data: data.to_vec(), durability, done });
    }
}

impl Backlog for Shared {
    fn start_all(self: Arc<Self>) {
        let mut waiting = Vec::new();
        for (disk, state) in self.disks.lock().iter_mut() {
            for request in std::mem::take(&mut state.waiting) {
                state.in_flight += request.bytes();
                waiting.push((*disk, request));
            }
        }
        if !waiting.is_empty() {
            waiting.into_iter().for_each(|(disk, request)| self.start(disk, request));
            self.queue.poll_completions(&|| false);
        }
    }
}

impl Shared {
    /// Counts a request that may start now. `false`: it must wait.
    fn admit(&self, disk: u64, bytes: u64) -> bool {
        let mut disks = self.disks.lock();
        let state = disks.entry(disk).or_default();
        let may_start = state.waiting.is_empty() && state.in_flight < MAX_IN_FLIGHT_BYTES;
        if may_start {
            state.in_flight += bytes;
        }
        may_start
    }

    fn wait(self: &Arc<Self>, disk: u64, request: Request) {
        self.disks.lock().entry(disk).or_default().waiting.push_back(request);
        // the last request in flight may have ended since `admit`
        self.start_waiting(disk);
    }

    /// Sends a request that is counted.
    fn start(self: &Arc<Self>, disk: u64, request: Request) {
        let bytes = request.bytes();
        match request {
            Request::Read { offset, len, done } => {
                let me = Arc::clone(self);
                let done = move |got: crate::Result<&[u8]>| {
                    done(got);
                    me.finish(disk, bytes);
                };
                self.queue.read(offset, len, Box::new(done));
            }
            Request::Write { offset, data, durability, done } => {
                self.queue.write(offset, &data, durability, self.counted(disk, bytes, done));
            }
        }
    }

    fn counted(self: &Arc<Self>, disk: u64, bytes: u64, done: WriteDone) -> WriteDone {
        let me = Arc::clone(self);
        Box::new(move |got| {
            done(got);
            me.finish(disk, bytes);
        })
    }

    /// A request has ended.
    fn finish(self: &Arc<Self>, disk: u64, bytes: u64) {
        if let Some(state) = self.disks.lock().get_mut(&disk) {
            state.in_flight -= bytes;
        }
        self.start_waiting(disk);
    }

    /// Starts the requests of a disk that need not wait any more. One thread at a time does this: a disk in memory completes a request inside
    /// of [`Self::start`], and would otherwise recurse for each request that waits.
    fn start_waiting(self: &Arc<Self>, disk: u64) {
        loop {
            let mut disks = self.disks.lock();
            let Some(state) = disks.get_mut(&disk).filter(|state| !state.is_starting) else { return };
            let next = if state.in_flight < MAX_IN_FLIGHT_BYTES { state.waiting.pop_front() } else { None };
            let Some(request) = next else {
                if state.in_flight == 0 {
                    disks.remove(&disk);
                }
                return;
            };
            state.in_flight += request.bytes();
            state.is_starting = true;
            drop(disks);
            self.start(disk, request);
            if let Some(state) = self.disks.lock().get_mut(&disk) {
                state.is_starting = false;
            }
        }
    }
}

#[cfg(test)]
mod tests;
