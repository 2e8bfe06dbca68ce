//! A watchdog for demo steps that hang.
//!
//! A system call on a mount whose daemon does not reply cannot be interrupted, not even by SIGKILL; it ends only when the daemon ends. So
//! if a step takes too long, or continues after Ctrl-C, a thread kills the daemons. The step then fails, and the demo cleans up as usual.

use super::stop;
use luna_client::daemon;
use std::{
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

/// Time limit of a step.
const STEP: Duration = Duration::from_mins(10);
/// Time limit of a step after Ctrl-C.
const INTERRUPTED: Duration = Duration::from_secs(5);

/// The watchdog thread; it ends when this is dropped.
#[derive(Debug)]
pub struct StepWatchdog {
    begin: Instant,
    step_ms: Arc<AtomicU64>,
    over: Arc<AtomicBool>,
}

impl StepWatchdog {
    /// Starts the thread. It kills the daemons of the mounts on `dirs`.
    pub fn start(dirs: Vec<PathBuf>) -> Self {
        let watch = Self { begin: Instant::now(), step_ms: Arc::default(), over: Arc::default() };
        let begin = watch.begin;
        let step_ms = Arc::clone(&watch.step_ms);
        let over = Arc::clone(&watch.over);
        std::thread::spawn(move || {
            let mut interrupted: Option<Instant> = None;
            while !over.load(Ordering::Relaxed) {
                std::thread::sleep(Duration::from_millis(100));
                if stop::check().is_err() {
                    interrupted.get_or_insert_with(Instant::now);
                }
                let is_stuck = begin.elapsed().saturating_sub(Duration::from_millis(step_ms.load(Ordering::Relaxed))) > STEP;
                if is_stuck || interrupted.is_some_and(|t| t.elapsed() > INTERRUPTED) {
                    eprintln!("luna: this step timed out; killing the daemons of all hosts");
                    dirs.iter().filter_map(|d| daemon::daemon(d)).for_each(|d| d.kill());
                    return;
                }
            }
        });
        watch
    }

    /// Starts the time of a new step.
    pub fn step(&self) {
        self.step_ms.store(self.begin.elapsed().as_millis() as u64, Ordering::Relaxed);
    }
}

impl Drop for StepWatchdog {
    fn drop(&mut self) {
        self.over.store(true, Ordering::Relaxed);
    }
}
