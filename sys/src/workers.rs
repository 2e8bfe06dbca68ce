//! A thread pool for jobs that may block. It starts threads on demand, up to a limit, and ends idle ones.
//!
//! A job goes to the thread that became idle last. If idle threads took turns, a light load would keep all threads of an earlier burst alive,
//! each with its stack, its heap pages and a bounce buffer.
//!
//! Invariant: a job never waits behind blocked jobs while the limit allows another thread.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};

/// An idle thread ends after this time.
const IDLE_TIME: Duration = Duration::from_secs(10);

type Job = Box<dyn FnOnce() + Send>;

#[derive(Default)]
struct State {
    jobs: VecDeque<Job>,
    /// Jobs queued since the start, finished ones included.
    queued: u64,
    threads: usize,
    /// Threads that wait for a job, including those that were woken and have not run yet.
    idle: usize,
    /// What wakes each of the other idle threads, in the order in which they became idle.
    sleepers: Vec<Arc<Condvar>>,
    busy: usize,
    stop: bool,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    quiet: Condvar,
}

/// A thread pool. When it is dropped, its threads finish the queued jobs and end.
pub struct Workers {
    name: &'static str,
    limit: usize,
    shared: Arc<Shared>,
}

impl Workers {
    /// A pool of at most `limit` threads with this name. Starts none yet.
    pub fn new(name: &'static str, limit: usize) -> Self {
        Self { name, limit, shared: Arc::default() }
    }

    /// Queues `job`. If the pool has no thread and cannot start one, the job runs in this call.
    pub fn spawn(&self, job: Job) {
        let mut s = self.shared.state.lock();
        s.jobs.push_back(job);
        s.queued += 1;
        if s.idle >= s.jobs.len() {
            if let Some(sleeper) = s.sleepers.pop() {
                sleeper.notify_one();
            }
        } else if s.threads < self.limit {
            s.threads += 1;
            let shared = Arc::clone(&self.shared);
            let started = std::thread::Builder::new().name(self.name.to_owned()).spawn(move || shared.serve());
            if started.is_err() {
                s.threads -= 1;
                tracing::warn!(threads = s.threads, "cannot start a worker thread; jobs wait for the running ones");
            }
        }
        if s.threads == 0 {
            // no worker thread could be started: run the jobs here, although this blocks the caller
            let jobs = std::mem::take(&mut s.jobs);
            drop(s);
            jobs.into_iter().for_each(|job| job());
        }
    }

    /// Waits until no job is queued or running, and returns how many jobs were queued since the start. `None`: still busy at `until`.
    pub fn wait_quiet(&self, until: Instant) -> Option<u64> {
        let mut s = self.shared.state.lock();
        while !s.is_quiet() {
            if self.shared.quiet.wait_until(&mut s, until).timed_out() && !s.is_quiet() {
                return None;
            }
        }
        Some(s.queued)
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        let mut s = self.shared.state.lock();
        s.stop = true;
        for sleeper in s.sleepers.drain(..) {
            sleeper.notify_one();
        }
    }
}

impl State {
    fn is_quiet(&self) -> bool {
        self.jobs.is_empty() && self.busy == 0
    }
}

impl Shared {
    fn serve(&self) {
        let wake = Arc::new(Condvar::new());
        let mut s = self.state.lock();
        loop {
            if let Some(job) = s.jobs.pop_front() {
                s.busy += 1;
                drop(s);
                job();
                s = self.state.lock();
                s.busy -= 1;
                if s.is_quiet() {
                    self.quiet.notify_all();
                }
                continue;
            }
            let timed_out = !s.stop && sleep(&mut s, &wake);
            if s.jobs.is_empty() && (timed_out || s.stop) {
                s.threads -= 1;
                return;
            }
        }
    }
}

/// Waits for a job. Returns whether [`IDLE_TIME`] has passed instead.
fn sleep(s: &mut MutexGuard<'_, State>, wake: &Arc<Condvar>) -> bool {
    s.idle += 1;
    s.sleepers.push(Arc::clone(wake));
    let timed_out = wake.wait_for(s, IDLE_TIME).timed_out();
    if timed_out {
        s.sleepers.retain(|sleeper| !Arc::ptr_eq(sleeper, wake));
    }
    s.idle -= 1;
    timed_out
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;
    use std::sync::{Barrier, mpsc};

    #[test]
    fn a_light_load_after_a_burst_uses_one_thread() {
        let workers = Workers::new("test", 8);
        let wait_quiet = || workers.wait_quiet(Instant::now() + Duration::from_mins(1)).expect("the jobs end");
        let barrier = Arc::new(Barrier::new(8));
        for _ in 0..8 {
            let barrier = Arc::clone(&barrier);
            workers.spawn(Box::new(move || _ = barrier.wait()));
        }
        wait_quiet();
        let (report, threads) = mpsc::channel();
        for _ in 0..16 {
            let report = report.clone();
            workers.spawn(Box::new(move || report.send(std::thread::current().id()).expect("the test receives")));
            wait_quiet();
        }
        assert_eq!(threads.try_iter().collect::<HashSet<_>>().len(), 1);
    }
}
