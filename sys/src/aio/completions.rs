//! A group of AIO contexts, and the thread that waits for their results.
//!
//! The lanes of a mount share a group with one context for each. A thread that cannot wait for its I/O delegates the group to a worker,
//! which runs only while it is needed.
//!
//! Invariant: a thread that clears the signal afterwards finishes all contexts.

use std::io;
use std::os::fd::BorrowedFd;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use super::collected;
use super::context::Context;
use crate::Workers;
use crate::polling::is_readable;
use crate::signal::Signal;

/// The worker stays this long after the last result, so that the next I/O need not wake it twice.
const WORKER_IDLE_TIME: Duration = Duration::from_millis(100);

/// The contexts of the lanes or of one device, whose results raise one signal.
pub struct Completions {
    /// Created at their first use, because the host limits their total size. `None` if that has failed.
    contexts: Box<[OnceLock<Option<Context>>]>,
    max_in_flight: usize,
    signal: Arc<Signal>,
    /// A thread sleeps in [`Self::attend_until`].
    has_waiter: AtomicBool,
    is_delegated: AtomicBool,
    has_worker: AtomicBool,
    workers: Workers,
}

impl Completions {
    /// A group of `count` contexts, each for `max_in_flight` transfers.
    pub fn new(count: usize, max_in_flight: usize) -> io::Result<Arc<Self>> {
        Ok(Arc::new(Self {
            contexts: (0..count).map(|_| OnceLock::new()).collect(),
            max_in_flight,
            signal: Arc::new(Signal::new()?),
            has_waiter: false.into(),
            is_delegated: false.into(),
            has_worker: false.into(),
            workers: Workers::new("luna-receive", 1),
        }))
    }

    /// The context with this number, if AIO is available and it has room for `count` more transfers.
    pub fn context(&self, number: usize, count: usize) -> Option<&Context> {
        let create = || {
            let created = Context::new(self.max_in_flight, Arc::clone(&self.signal));
            created.inspect_err(|error| tracing::info!(%error, "no Linux AIO context, so I/O is slower; check fs.aio-max-nr")).ok()
        };
        self.contexts[number].get_or_init(create).as_ref().filter(|context| context.in_flight() + count <= self.max_in_flight)
    }

    fn all(&self) -> impl Iterator<Item = &Context> {
        self.contexts.iter().filter_map(|context| context.get()?.as_ref())
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.all().all(|context| context.in_flight() == 0)
    }

    pub(crate) fn has_results(&self) -> bool {
        self.all().any(Context::has_results)
    }

    /// Whether a new result would wake a thread.
    pub(crate) fn is_awaited(&self) -> bool {
        self.has_waiter.load(SeqCst) || self.is_delegated.load(SeqCst) && self.has_worker.load(SeqCst)
    }

    /// Runs the completions of one context, and of those that no thread has finished since the last call. Their lanes may be closed or blocked.
    pub(crate) fn finish_own_and_neglected(&self, own: usize) {
        for (number, context) in self.contexts.iter().enumerate() {
            let context = context.get().into_iter().flatten();
            context.filter(|context| number == own || context.note_passed_over()).for_each(Context::finish);
        }
    }

    pub(crate) fn finish_all(&self) {
        self.all().for_each(Context::finish);
    }

    /// Runs completions until nothing is in flight, another thread waits here, or `requests` is readable. Returns `true` in the last case. The
    /// thread that then reads a request must come here, whichever thread that is.
    pub(crate) fn attend_until(&self, requests: BorrowedFd<'_>) -> bool {
        collected::submit();
        while !self.is_idle() {
            if !self.has_results() {
                if self.has_waiter.swap(true, SeqCst) {
                    return false;
                }
                self.signal.clear();
                if !self.has_results() {
                    self.signal.wait_or_readable(requests);
                }
                self.has_waiter.store(false, SeqCst);
            }
            self.finish_all();
            // The result of the wait is outdated: another thread may have served that request since, and relied on this one as the waiter.
            if !self.is_idle() && is_readable(requests) {
                return true;
            }
        }
        false
    }

    /// Makes the worker finish the I/O that is in flight now.
    pub fn delegate(self: &Arc<Self>) {
        if self.is_idle() {
            return;
        }
        self.is_delegated.store(true, SeqCst);
        if !self.has_worker.swap(true, SeqCst) {
            let group = Arc::clone(self);
            self.workers.spawn(Box::new(move || group.run_worker()));
        }
    }

    /// Ends the delegation. The caller is responsible for all I/O in flight.
    pub fn take_back(&self) {
        if self.is_delegated.load(SeqCst) {
            self.is_delegated.store(false, SeqCst);
        }
    }

    fn run_worker(&self) {
        let is_needed = || self.is_delegated.load(SeqCst) && !self.is_idle();
        loop {
            self.signal.clear();
            self.finish_all();
            if self.is_delegated.load(SeqCst) && self.signal.wait_for(WORKER_IDLE_TIME) || is_needed() {
                continue;
            }
            self.has_worker.store(false, SeqCst);
            if !is_needed() || self.has_worker.swap(true, SeqCst) {
                return;
            }
        }
    }
}
