//! Sends several blocking requests to the LUN at the same time.

use super::MAX_PARALLEL_REQUESTS;
use crate::error::FsError;
use crate::volume::Volume;
use luna_dlm::{Answer, Job};
use luna_lun::{AlignedBuf, Durability};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

struct Requests<F> {
    request: F,
    count: usize,
    started: AtomicUsize,
    completed: AtomicUsize,
    done: Answer<()>,
}

impl<F: Fn(usize)> Requests<F> {
    /// Sends one request after the other until none is left.
    fn send(&self) {
        loop {
            let n = self.started.fetch_add(1, Ordering::AcqRel);
            if n >= self.count {
                return;
            }
            (self.request)(n);
            if self.completed.fetch_add(1, Ordering::AcqRel) + 1 == self.count {
                self.done.give(());
            }
        }
    }
}

impl Volume {
    /// Writes each buffer to its byte offset, without waiting for space on the LUN. Returns when all writes have ended.
    pub(crate) fn write_in_parallel(&self, writes: Vec<(u64, AlignedBuf)>, durability: Durability) -> Result<(), FsError> {
        let disk = Arc::clone(&self.disk);
        let failure = Arc::new(Mutex::new(None));
        let reported = Arc::clone(&failure);
        self.send_in_parallel(writes.len(), move |number| {
            let (offset, data) = &writes[number];
            if let Err(error) = disk.write_at_once(data.bytes(), *offset, durability) {
                *reported.lock() = Some(error.into());
            }
        });
        failure.lock().take().map_or(Ok(()), Err)
    }

    /// Calls `request` with the numbers below `count`, on this thread and on up to [`MAX_PARALLEL_REQUESTS`] - 1 others. Returns when all calls have
    /// returned.
    pub(crate) fn send_in_parallel(&self, count: usize, request: impl Fn(usize) + Send + Sync + 'static) {
        if count == 0 {
            return;
        }
        let started = AtomicUsize::new(0);
        let completed = AtomicUsize::new(0);
        let requests = Arc::new(Requests { request, count, started, completed, done: Answer::default() });
        for _ in 1..count.min(MAX_PARALLEL_REQUESTS) {
            let theirs = Arc::clone(&requests);
            let job: Job = Box::new(move || theirs.send());
            match self.threads() {
                Some(threads) => threads.spawn(job),
                None => self.request_threads.spawn(job),
            }
        }
        requests.send();
        // Jobs that have not started a request by now find none. So this waits only for the LUN, never for a free thread.
        requests.done.take(self.threads());
    }
}
