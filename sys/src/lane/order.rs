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

/// Whether a thread sleeps without a request. One that has read a request may sleep too, on the mutex under which `fuser` records it.
/// Also true if the thread has exited, or if `/proc` is not mounted.
fn is_idle(task: &Path) -> bool {
    let is_awake = std::fs::read_to_string(task.join("stat")).is_ok_and(|stat| !stat.contains(") S "));
    let is_outside_read = |call: String| call.split(' ').next().and_then(|number| number.parse().ok()) != Some(libc::SYS_read);
    !is_awake && !std::fs::read_to_string(task.join("syscall")).is_ok_and(is_outside_read)
}

/// The helper threads of `fuser` have a word in place of the number.
fn is_name_of_reader(name: &[u8]) -> bool {
    name.strip_prefix(b"fuser-").and_then(<[u8]>::first).is_some_and(u8::is_ascii_digit)
}

/// The directories of the threads of `fuser` that read requests.
fn fuser_tasks() -> impl Iterator<Item = PathBuf> {
    let tasks = std::fs::canonicalize("/proc/self/task").and_then(std::fs::read_dir).into_iter().flatten().flatten();
    tasks.map(|task| task.path()).filter(|task| std::fs::read(task.join("comm")).is_ok_and(|name| is_name_of_reader(&name)))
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
            fuser_tasks().for_each(|task| wait_until(&|| self.threads.lock().iter().any(|known| known.task == task) || is_idle(&task)));
        }
        for thread in threads {
            let phase = thread.phase.load(SeqCst);
            wait_until(&|| phase.is_multiple_of(2) || thread.phase.load(SeqCst) != phase || is_idle(&thread.task));
        }
        wait_until(&|| self.unfinished.load(SeqCst) == 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;

    /// Whether a thread counts as idle once it is blocked in this system call.
    fn is_idle_in(call: libc::c_long, block: impl FnOnce() + Send + 'static) -> bool {
        let task = Arc::new(std::sync::OnceLock::new());
        let theirs = Arc::clone(&task);
        std::thread::spawn(move || {
            theirs.get_or_init(|| std::fs::canonicalize("/proc/thread-self").expect("its directory"));
            block();
        });
        let task = task.wait();
        while !std::fs::read_to_string(task.join("syscall")).expect("its system call").starts_with(&format!("{call} ")) {
            std::thread::sleep(POLL_INTERVAL);
        }
        is_idle(task)
    }

    #[test]
    fn a_thread_is_idle_only_while_it_waits_for_a_request() {
        let (mut requests, _kernel) = std::io::pipe().expect("a pipe");
        assert!(is_idle_in(libc::SYS_read, move || _ = requests.read(&mut [0])));
        static RECORDS: Mutex<()> = Mutex::new(());
        let _held = RECORDS.lock();
        assert!(!is_idle_in(libc::SYS_futex, || drop(RECORDS.lock())));
    }

    #[test]
    fn helper_threads_are_no_readers() {
        assert!(is_name_of_reader(b"fuser-0\n"));
        assert!(!is_name_of_reader(b"fuser-bg\n"));
        assert!(!is_name_of_reader(b"fuser-interrupt\n"));
    }
}
