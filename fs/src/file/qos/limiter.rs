//! The QoS limit of one image on this host, and the requests that wait for it. `delayed.rs` starts them.

use crate::file::qos::limit::{Budget, Limit};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};

pub(in crate::file) type Job = Box<dyn FnOnce() + Send>;

pub(in crate::file) struct DelayedRequest {
    pub(in crate::file) bytes: u64,
    /// It fills the kernel's page cache.
    pub(in crate::file) is_page: bool,
    pub(in crate::file) job: Job,
}

#[derive(Default)]
pub(in crate::file) struct State {
    pub(in crate::file) limit: Limit,
    budget: Budget,
    pub(in crate::file) waiting: VecDeque<DelayedRequest>,
}

/// The limit of one image on this host.
#[derive(Default)]
pub(in crate::file) struct Limiter {
    pub(in crate::file) has_limit: AtomicBool,
    pub(in crate::file) state: Mutex<State>,
}

impl Limiter {
    /// Applies the limit that is stored with the file, even to requests that are already waiting.
    pub(in crate::file) fn set(&self, limit: Limit) {
        let has_limit = limit != Limit::default();
        if has_limit || self.has_limit.load(Ordering::Relaxed) {
            self.state.lock().limit = limit;
            self.has_limit.store(has_limit, Ordering::Relaxed);
        }
    }

    /// Admits a request, if it need not wait.
    pub(in crate::file) fn admit(&self, now: u64, bytes: u64, must_run: bool) -> bool {
        let mut s = self.state.lock();
        let admitted = must_run || s.waiting.is_empty() && s.budget.wait(now) == 0;
        if admitted {
            let limit = s.limit;
            s.budget.charge(limit, now, bytes);
        }
        admitted
    }

    /// Takes the requests that may start now; with `must_run` all that match. Returns the nanoseconds until the next one, `None` without
    /// one.
    pub(in crate::file) fn take_ready(&self, now: u64, must_run: impl Fn(&DelayedRequest) -> bool, ready: &mut Vec<Job>) -> Option<u64> {
        let mut guard = self.state.lock();
        let s = &mut *guard;
        let is_limited = s.limit != Limit::default();
        let mut rest = VecDeque::new();
        for request in s.waiting.drain(..) {
            let is_next = rest.is_empty() && s.budget.wait(now) == 0;
            if is_next || !is_limited || must_run(&request) {
                s.budget.charge(s.limit, now, request.bytes);
                ready.push(request.job);
            } else {
                rest.push_back(request);
            }
        }
        s.waiting = rest;
        (!s.waiting.is_empty()).then(|| s.budget.wait(now))
    }
}
