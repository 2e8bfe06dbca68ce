//! The worker threads for downgrade jobs. Threads start on demand, up to a limit, because a job may wait for the disk.
//!
//! Invariant: a job never runs on the thread that queued it, which may be a FUSE thread. Jobs start in queue order, but
//! may end in any order.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use super::threads::Job;

/// A thread exits after this time without a job, which frees its stack and its heap pages. The last one stays, so that a downgrade never
/// depends on whether the system can start a thread.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Default)]
struct Queue {
    jobs: VecDeque<Job>,
    threads: usize,
    idle: usize,
    closed: bool,
}

#[derive(Default)]
struct Shared {
    queue: Mutex<Queue>,
    ready: Condvar,
}

/// A thread pool with an upper limit.
pub(super) struct Workers {
    shared: Arc<Shared>,
    max_threads: usize,
    idle_time: Duration,
}

impl Workers {
    /// A pool of at most `max_threads` threads. Starts none yet.
    pub(super) fn new(max_threads: usize) -> Self {
        Self { shared: Arc::default(), max_threads, idle_time: IDLE_TIMEOUT }
    }

    /// Queues a job. Starts a thread if none is idle and the limit allows it. If the system refuses the thread, the
    /// running threads take the job; if there are none, it waits for the next call of `push`.
    pub(super) fn push(&self, job: Job) {
        let mut queue = self.shared.queue.lock();
        queue.jobs.push_back(job);
        if queue.idle < queue.jobs.len() && queue.threads < self.max_threads {
            let shared = Arc::clone(&self.shared);
            let idle_time = self.idle_time;
            let started = std::thread::Builder::new().name("luna-dlm-down".into()).spawn(move || run(&shared, idle_time));
            if started.is_ok() {
                queue.threads += 1;
            }
        }
        drop(queue);
        self.shared.ready.notify_one();
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        self.shared.queue.lock().closed = true;
        self.shared.ready.notify_all();
    }
}

fn run(shared: &Shared, idle_time: Duration) {
    let mut queue = shared.queue.lock();
    loop {
        if let Some(job) = queue.jobs.pop_front() {
            drop(queue);
            job();
            queue = shared.queue.lock();
        } else if queue.closed {
            queue.threads -= 1;
            return;
        } else {
            queue.idle += 1;
            let timed_out = shared.ready.wait_for(&mut queue, idle_time).timed_out();
            queue.idle -= 1;
            if timed_out && queue.jobs.is_empty() && queue.threads > 1 {
                queue.threads -= 1;
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc::channel;

    const TIMEOUT: Duration = Duration::from_secs(10);

    #[test]
    fn all_idle_threads_but_one_end() {
        let mut workers = Workers::new(4);
        workers.idle_time = Duration::from_millis(5);
        let barrier = Arc::new(std::sync::Barrier::new(5));
        for _ in 0..4 {
            let barrier = Arc::clone(&barrier);
            workers.push(Box::new(move || _ = barrier.wait()));
        }
        barrier.wait();
        let threads_after_a_pause = || {
            std::thread::sleep(workers.idle_time * 4);
            workers.shared.queue.lock().threads
        };
        assert!((0..3000).any(|_| threads_after_a_pause() == 1));
        assert_eq!(threads_after_a_pause(), 1);
    }

    /// If a busy thread still counted as idle, a downgrade would be queued behind one that waits for it.
    #[test]
    fn a_thread_that_was_idle_before_does_not_count_as_idle_while_it_runs_a_job() {
        let workers = Workers::new(2);
        workers.push(Box::new(|| ()));
        while workers.shared.queue.lock().idle == 0 {
            std::thread::yield_now();
        }
        let (report, events) = channel();
        let (_unblock, blocked) = channel::<()>();
        let report_first = report.clone();
        workers.push(Box::new(move || {
            report_first.send("first").expect("the test waits");
            // Returns when the test ends.
            let _ = blocked.recv();
        }));
        assert_eq!(events.recv_timeout(TIMEOUT), Ok("first"));
        workers.push(Box::new(move || report.send("second").expect("the test waits")));
        assert_eq!(events.recv_timeout(TIMEOUT), Ok("second"));
    }
}
