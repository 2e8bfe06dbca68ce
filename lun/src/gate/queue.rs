//! The lease gate in front of a [`DataQueue`].

use super::LeaseGate;
use crate::latency::{Latency, LunTimes};
use crate::{DataQueue, Durability, ReadDone, Result, WriteDone};
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::time::Instant;

impl LeaseGate {
    /// `inner` behind this gate. `inner` must keep requests that arrive while the gate is closed, and check the gate before each send.
    pub(crate) fn guard_queue(self: &Arc<Self>, inner: Arc<dyn DataQueue>) -> Arc<dyn DataQueue> {
        Arc::new(GuardedQueue { gate: Arc::clone(self), inner })
    }
}

/// Selects the histogram of a request.
type Kind = fn(&LunTimes) -> &Latency;

struct GuardedQueue {
    gate: Arc<LeaseGate>,
    inner: Arc<dyn DataQueue>,
}

impl GuardedQueue {
    /// Counts the request when it completes.
    fn timed(&self, kind: Kind, done: WriteDone) -> WriteDone {
        let times = Arc::clone(&self.gate.times);
        let begun = Instant::now();
        Box::new(move |result| {
            kind(&times).note(begun.elapsed());
            done(result);
        })
    }

    /// Runs `done` with `Ok` only while the lease is valid.
    fn answered(&self, done: WriteDone) -> WriteDone {
        let gate = Arc::clone(&self.gate);
        Box::new(move |result| match result {
            Ok(()) => gate.when_open(done),
            Err(error) => done(Err(error)),
        })
    }
}

impl DataQueue for GuardedQueue {
    fn read(&self, offset: u64, len: u32, done: ReadDone) {
        match self.gate.permanent_error() {
            None => {
                let times = Arc::clone(&self.gate.times);
                let begun = Instant::now();
                let timed = move |result: Result<&[u8]>| {
                    times.read.note(begun.elapsed());
                    done(result);
                };
                self.inner.read(offset, len, Box::new(timed));
            }
            Some(error) => done(Err(error)),
        }
    }

    fn write(&self, offset: u64, data: &[u8], durability: Durability, done: WriteDone) {
        match self.gate.permanent_error() {
            None if durability == Durability::Fua => {
                self.inner.write(offset, data, durability, self.timed(|t| &t.flush, self.answered(done)));
            }
            None => self.inner.write(offset, data, durability, self.timed(|t| &t.write, done)),
            Some(error) => done(Err(error)),
        }
    }

    fn flush(&self, done: WriteDone) {
        match self.gate.permanent_error() {
            None => self.inner.flush(self.timed(|t| &t.flush, self.answered(done))),
            Some(error) => done(Err(error)),
        }
    }

    fn poll_completions(&self, more: &dyn Fn() -> bool) {
        self.inner.poll_completions(more);
    }

    fn poll_completions_until(&self, wake: BorrowedFd<'_>) -> bool {
        self.inner.poll_completions_until(wake)
    }

    fn send_buffered(&self) {
        self.inner.send_buffered();
    }

    fn recall(&self) {
        self.inner.recall();
    }

    fn give_back(&self) {
        self.inner.give_back();
    }

    fn nbd(&self) -> Option<&crate::NbdQueue> {
        self.inner.nbd()
    }

    fn is_drained(&self) -> bool {
        self.inner.is_drained()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::MemoryDisk;
    use crate::{InlineQueue, boottime_ms};

    #[test]
    fn a_flush_completes_only_with_a_valid_lease() {
        let gate = LeaseGate::new();
        gate.open_until(boottime_ms() + 60_000);
        let inner = Arc::new(InlineQueue::new(Arc::new(MemoryDisk::new(1 << 20))));
        let queue = GuardedQueue { gate: Arc::clone(&gate), inner };
        let (tx, rx) = std::sync::mpsc::channel();
        let done = queue.answered(Box::new(move |result| tx.send(result.is_ok()).expect("heard")));
        gate.open_until(0);
        done(Ok(()));
        assert!(rx.try_recv().is_err(), "the lease expired while the flush was in flight");
        gate.open_until(boottime_ms() + 60_000);
        assert_eq!(rx.try_recv(), Ok(true));
    }
}
