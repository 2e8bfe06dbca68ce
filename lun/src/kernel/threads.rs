//! Runs the I/O of a file or a block device on worker threads.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};

use crate::space::{Line, Refused, Resend, Shortage};
use crate::{AlignedBuf, Disk, Durability, InlineQueue, WriteDone};
use luna_sys::{Workers, buffers, lane};

/// A pool of worker threads for one disk.
pub(crate) struct Threads {
    pub(crate) inline: InlineQueue,
    workers: Workers,
    /// The writes that are waiting for space on a full LUN. If this is `None`, such writes fail.
    pub(crate) line: Option<Arc<Line>>,
}

impl Threads {
    /// `disk` must not wait for space itself. With `shortage`, writes that fail for lack of space are queued here.
    pub(crate) fn new(disk: Arc<dyn Disk>, max_threads: usize, shortage: Option<Arc<Shortage>>) -> Arc<Self> {
        Arc::new_cyclic(|me: &Weak<Self>| {
            let line = shortage.map(|shortage| Line::new(Arc::clone(&disk), me.clone() as Weak<dyn Resend>, shortage));
            Self { inline: InlineQueue::new(disk), workers: Workers::new("luna-path", max_threads), line }
        })
    }

    fn spawn(&self, job: impl FnOnce() + Send + 'static) {
        self.workers.spawn(Box::new(job));
    }

    pub(crate) fn run(self: &Arc<Self>, request: impl FnOnce(&InlineQueue) + Send + 'static) {
        let me = Arc::clone(self);
        self.spawn(move || request(&me.inline));
    }

    /// Writes `len` bytes of `buffer`, which came from [`buffers`].
    pub(crate) fn write(self: &Arc<Self>, buffer: AlignedBuf, len: usize, offset: u64, durability: Durability, done: WriteDone) {
        let me = Arc::clone(self);
        self.spawn(move || {
            me.write_here(offset, &buffer.bytes()[..len], durability, done);
            buffers::give_back(buffer);
        });
    }

    /// Writes on the calling thread.
    pub(crate) fn write_here(&self, offset: u64, data: &[u8], durability: Durability, done: WriteDone) {
        // `done` must not inherit the permission to wait, or all writes that queue behind this one would run here, one at a time.
        match (lane::briefly(|| self.inline.disk.write_at(data, offset, durability)), &self.line) {
            (Err(error), Some(line)) if error.is_no_space() => line.wait(Refused { offset, data: data.to_vec(), durability, done }),
            (result, _) => done(result),
        }
    }
}

impl Resend for Threads {
    fn resend(self: Arc<Self>, writes: VecDeque<Refused>) {
        for Refused { offset, data, durability, done } in writes {
            self.write(buffers::copy(&data), data.len(), offset, durability, done);
        }
    }
}
