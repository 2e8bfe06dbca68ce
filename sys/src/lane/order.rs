//! Keeps a request from overtaking an earlier one that another lane has read.
//!
//! This matters only for RELEASE, for which close(2) does not wait. The application's next lock request would otherwise meet the locks of the
//! file that it has closed, or lose its own lock to that release, because the kernel reuses the IDs of owners.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::SeqCst};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The other lane needs only the CPU, so this is not reached on a working host.
const MAX_WAIT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_micros(20);

/// Whether a thread is inside `fuser`, where it either sleeps or has a request that nobody knows of yet.
pub(super) struct Whereabouts {
    /// Its directory in `/proc`.
    task: PathBuf,
    /// Odd while the thread is inside `fuser`.
    phase: AtomicU64,
}

impl Whereabouts {
    pub(super) fn set(&self, is_in_fuser: bool) {
        self.phase.store((self.phase.load(SeqCst) | 1) + 1 + u64::from(is_in_fuser), SeqCst);
    }
}

/// Also true if the thread has exited, or if `/proc` is not mounted.
fn is_asleep(task: &Path) -> bool {
    !std::fs::read_to_string(task.join("stat")).is_ok_and(|stat| !stat.contains(") S "))
}

/// The directories of the threads of `fuser`.
fn fuser_tasks() -> impl Iterator<Item = PathBuf> {
    let tasks = std::fs::canonicalize("/proc/self/task").and_then(std::fs::read_dir).into_iter().flatten().flatten();
    tasks.map(|task| task.path()).filter(|task| std::fs::read(task.join("comm")).is_ok_and(|name| name.starts_with(b"fuser-")))
}

#[derive(Default)]
pub(super) struct Order {
    threads: Mutex<Vec<Arc<Whereabouts>>>,
    unfinished: AtomicUsize,
}

/// Later requests that care about the order wait until this is dropped.
pub struct Precedence<'a>(&'a AtomicUsize);

impl Drop for Precedence<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, SeqCst);
    }
}

impl Order {
    pub(super) fn add_this_thread(&self) -> Arc<Whereabouts> {
        let thread = Arc::new(Whereabouts { task: std::fs::canonicalize("/proc/thread-self").unwrap_or_default(), phase: 0.into() });
        self.threads.lock().push(Arc::clone(&thread));
        thread
    }

    pub(super) fn take_precedence(&self) -> Precedence<'_> {
        self.unfinished.fetch_add(1, SeqCst);
        Precedence(&self.unfinished)
    }

    pub(super) fn wait_for_precedents(&self, thread_count: usize) {
        let deadline = Instant::now() + MAX_WAIT;
        let wait_until = |is_done: &dyn Fn() -> bool| {
            while !is_done() {
                if Instant::now() > deadline {
                    return tracing::warn!("a FUSE thread is stalled; a lock request may overtake the closing of a file");
                }
                std::thread::sleep(POLL_INTERVAL);
            }
        };
        let threads = self.threads.lock().clone();
        if threads.len() < thread_count {
            // A thread becomes known only with its first request.
            fuser_tasks().for_each(|task| wait_until(&|| self.threads.lock().iter().any(|known| known.task == task) || is_asleep(&task)));
        }
        for thread in threads {
            let phase = thread.phase.load(SeqCst);
            wait_until(&|| phase.is_multiple_of(2) || thread.phase.load(SeqCst) != phase || is_asleep(&thread.task));
        }
        wait_until(&|| self.unfinished.load(SeqCst) == 0);
    }
}
