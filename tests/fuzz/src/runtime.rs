//! The runtime of a volume under test: one thread, and a clock that advances only when the volume reads it or sleeps.
//! Jobs run while the volume waits.
//!
//! Invariant: waiting without a job that could end the wait is a panic, and so is sleeping for too long. So a hang
//! fails the run at once.

use luna_dlm::{Job, Threads};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Start of the clock, in nanoseconds since 1970: a day in 2026.
const EPOCH_NS: u64 = 1_780_000_000_000_000_000;
/// Maximum total sleep: 10 minutes. No correct run needs more.
const SLEEP_MAX_NS: u64 = 600_000_000_000;
/// Maximum number of jobs in one wait.
const JOBS_MAX: u32 = 100_000;

/// Single-threaded runtime with a simulated clock.
#[derive(Default)]
pub struct TestRuntime {
    jobs: Mutex<VecDeque<Job>>,
    slept_ns: AtomicU64,
    ticks: AtomicU64,
}

impl TestRuntime {
    /// Runs all queued jobs, and the jobs that they start.
    pub fn run_jobs(&self) {
        for _ in 0..JOBS_MAX {
            let job = self.jobs.lock().pop_front();
            let Some(job) = job else { return };
            job();
        }
        panic!("more than {JOBS_MAX} jobs: probably an endless loop");
    }
}

impl Threads for TestRuntime {
    fn spawn(&self, job: Job) {
        self.jobs.lock().push_back(job);
    }

    fn wait(&self, ready: &dyn Fn() -> bool) {
        for _ in 0..JOBS_MAX {
            if ready() {
                return;
            }
            let job = self.jobs.lock().pop_front();
            match job {
                Some(job) => job(),
                None => panic!("deadlock: no job is left that could end this wait"),
            }
        }
        panic!("more than {JOBS_MAX} jobs: probably an endless loop");
    }
}

impl luna_fs::Runtime for TestRuntime {
    fn now_ns(&self) -> u64 {
        EPOCH_NS + self.slept_ns.load(Ordering::Relaxed) + self.ticks.fetch_add(1000, Ordering::Relaxed)
    }

    fn sleep(&self, long: Duration) {
        let before = self.slept_ns.fetch_add(long.as_nanos() as u64 + 1000, Ordering::Relaxed);
        assert!(before < SLEEP_MAX_NS, "the volume slept for more than 10 minutes in total");
    }
}
