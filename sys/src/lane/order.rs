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

fn is_awake(task: &Path) -> bool {
    std::fs::read_to_string(task.join("stat")).is_ok_and(|stat| !stat.contains(") S "))
}

/// Whether a thread sleeps without a request. One that has read a request may sleep too, on the mutex under which `fuser` records it.
/// Also true if the thread has exited, or if `/proc` is not mounted.
fn is_idle(task: &Path) -> bool {
    let is_outside_read = |call: String| call.split(' ').next().and_then(|number| number.parse().ok()) != Some(libc::SYS_read);
    !is_awake(task) && !std::fs::read_to_string(task.join("syscall")).is_ok_and(is_outside_read)
}

/// The helper threads of `fuser` have a word in place of the number.
fn is_name_of_reader(name: &[u8]) -> bool {
    name.strip_prefix(b"fuser-").and_then(<[u8]>::first).is_some_and(u8::is_ascii_digit)
}

/// A thread that a reader has started has the reader's name until it runs, so the answer can change to false.
fn is_reader(task: &Path) -> bool {
    std::fs::read(task.join("comm")).is_ok_and(|name| is_name_of_reader(&name))
}

/// The directories of the threads of `fuser` that read requests.
fn fuser_tasks() -> impl Iterator<Item = PathBuf> {
    let tasks = std::fs::canonicalize("/proc/self/task").and_then(std::fs::read_dir).into_iter().flatten().flatten();
    tasks.map(|task| task.path()).filter(|task| is_reader(task))
}

/// Why a thread was waited for in vain.
#[derive(Debug, PartialEq, Eq)]
enum Stall {
    /// It gets no CPU time.
    Starved,
    /// It sleeps outside read(2) without having begun a request, which is a bug.
    Asleep,
    /// It has not finished a request that has precedence.
    Unfinished,
}

impl Stall {
    fn of(task: &Path) -> Self {
        if is_awake(task) { Self::Starved } else { Self::Asleep }
    }
}

/// Returns whether the condition has come true before the deadline.
fn holds_by(deadline: Instant, condition: impl Fn() -> bool) -> bool {
    while !condition() {
        if Instant::now() > deadline {
            return false;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    true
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
        if let Err(stall) = self.wait_until(Instant::now() + MAX_WAIT, thread_count) {
            tracing::warn!(?stall, "a FUSE thread is stalled; a lock request may overtake the closing of a file");
        }
    }

    fn wait_until(&self, deadline: Instant, thread_count: usize) -> Result<(), Stall> {
        let threads = self.threads.lock().clone();
        if threads.len() < thread_count {
            // A thread becomes known only with its first request.
            for task in fuser_tasks() {
                let is_known = || self.threads.lock().iter().any(|known| known.task == task);
                if !holds_by(deadline, || is_known() || is_idle(&task) || !is_reader(&task)) {
                    return Err(Stall::of(&task));
                }
            }
        }
        for thread in threads {
            let phase = thread.phase.load(SeqCst);
            if !holds_by(deadline, || phase.is_multiple_of(2) || thread.phase.load(SeqCst) != phase || is_idle(&thread.task)) {
                return Err(Stall::of(&thread.task));
            }
        }
        if holds_by(deadline, || self.unfinished.load(SeqCst) == 0) { Ok(()) } else { Err(Stall::Unfinished) }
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
    fn a_new_thread_is_waited_for_only_until_it_has_its_own_name() {
        let order = Order::default();
        let (names, name) = std::sync::mpsc::channel();
        let (started, has_started) = std::sync::mpsc::channel();
        let worker = move || {
            started.send(()).expect("the test waits");
            for name in name {
                rustix::thread::set_name(name).expect("prctl");
            }
        };
        std::thread::Builder::new().name("fuser-0".into()).spawn(worker).expect("a thread");
        has_started.recv().expect("the thread starts");
        assert!(order.wait_until(Instant::now(), 1).is_err());
        std::thread::scope(|scope| {
            let waiter = scope.spawn(|| order.wait_until(Instant::now() + Duration::from_secs(30), 1));
            // Gives the waiter time to see the first name.
            std::thread::sleep(Duration::from_millis(100));
            names.send(c"luna-worker").expect("the thread runs");
            assert_eq!(waiter.join().expect("no panic"), Ok(()));
        });
    }

    #[test]
    fn helper_threads_are_no_readers() {
        assert!(is_name_of_reader(b"fuser-0\n"));
        assert!(!is_name_of_reader(b"fuser-bg\n"));
        assert!(!is_name_of_reader(b"fuser-interrupt\n"));
    }
}
