//! Lets a killed process exit while its request waits for the LUN or for another host.
//!
//! Once the daemon has read a request, the kernel waits for the reply even after SIGKILL. FUSE_INTERRUPT does not help: the kernel sends it for
//! harmless signals too, and never for asynchronous I/O. So a watcher thread checks the senders of slow requests (`dying.rs`), and replies EINTR
//! to those that are being killed. The request itself continues until its wait ends, and then finds its reply gone.
//!
//! Invariants:
//! - A request that changes anything pins its [`Ticket`] first. The watcher leaves a pinned request alone.
//! - Whatever the kernel must release later, such as a lookup count or a handle, is registered only after [`Killable::take`] has succeeded.
//! - The watcher takes no lock of the file system, and sleeps without a timer while there are no requests.

use super::dying::{Sender, Tasks, can_identify_senders};
use crate::volume::{Abandonable, Ticket};
use fuser::{
    Errno, ReplyAttr, ReplyCopyFileRange, ReplyCreate, ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyIoctl, ReplyLock,
    ReplyLseek, ReplyOpen, ReplyStatfs, ReplyWrite, ReplyXattr,
};
use luna_lun::boottime_ms;
use parking_lot::{Condvar, Mutex};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The interval between two rounds of checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The sender of a younger request is not checked, so a busy mount does not read `/proc`.
const MIN_AGE_MS: u64 = 100;

/// A reply of `fuser`, which has no common trait for them.
pub(super) trait Reply: Send + 'static {
    fn fail(self, errno: Errno);
}

macro_rules! replies {
    ($($reply:ty),*) => {
        $(impl Reply for $reply {
            fn fail(self, errno: Errno) {
                self.error(errno);
            }
        })*
    };
}
replies!(ReplyAttr, ReplyCopyFileRange, ReplyCreate, ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry);
replies!(ReplyIoctl, ReplyLock, ReplyLseek, ReplyOpen, ReplyStatfs, ReplyWrite, ReplyXattr);

/// A reply that has not been sent. A restart waits until there is none, because the kernel would wait for it forever.
pub(super) struct Unsent<R> {
    reply: R,
    /// Dropped after `reply`, which sends an error if it is dropped unused.
    _counted: Arc<()>,
}

impl<R> Unsent<R> {
    pub(super) fn send(self, send: impl FnOnce(R)) {
        send(self.reply);
    }
}

impl<R: Reply> Unsent<R> {
    pub(super) fn error(self, errno: Errno) {
        self.send(|reply| reply.fail(errno));
    }
}

/// A reply of any kind, for the watcher.
trait Interrupt: Send + Sync {
    fn interrupt(&self);
}

impl<R: Reply> Interrupt for Mutex<Option<Unsent<R>>> {
    fn interrupt(&self) {
        let reply = self.lock().take();
        if let Some(reply) = reply {
            reply.error(Errno::EINTR);
        }
    }
}

/// A reply that the watcher may send first.
pub(super) struct Killable<R> {
    request: Arc<Abandonable<Mutex<Option<Unsent<R>>>>>,
    is_watched: bool,
}

impl<R: Reply> Killable<R> {
    /// For a request that must never be abandoned.
    pub(super) fn unwatched(reply: Unsent<R>) -> Self {
        Self { request: Arc::new(Abandonable::new(Mutex::new(Some(reply)))), is_watched: false }
    }

    pub(super) fn ticket(&self) -> Ticket {
        if self.is_watched { Ticket::new(Arc::<Abandonable<Mutex<Option<Unsent<R>>>>>::clone(&self.request)) } else { Ticket::default() }
    }

    /// Returns `None` if the request was abandoned.
    pub(super) fn take(self) -> Option<Unsent<R>> {
        self.request.reply.lock().take()
    }

    pub(super) fn error(self, errno: Errno) {
        if let Some(reply) = self.take() {
            reply.error(errno);
        }
    }
}

/// A request that may still be waiting. Finishing it does not touch this entry, so that a completion takes no shared lock.
struct Watched {
    request: Weak<Abandonable<dyn Interrupt>>,
    sender: Sender,
}

#[derive(Default)]
struct Inbox {
    /// The requests since the last round.
    requests: Vec<Watched>,
    /// The thread waits for [`Shared::has_news`].
    is_idle: bool,
    has_ended: bool,
}

#[derive(Default)]
struct Shared {
    inbox: Mutex<Inbox>,
    has_news: Condvar,
    has_abandoned: AtomicBool,
}

/// The watcher of one mount. Dropping it ends its thread.
pub(super) struct Watcher {
    shared: Arc<Shared>,
    is_running: bool,
    unsent: Arc<()>,
}

impl Watcher {
    pub(super) fn start() -> Self {
        let shared = Arc::<Shared>::default();
        let theirs = Arc::clone(&shared);
        let spawn = || luna_sys::threads::spawn("luna-killable", move || theirs.run());
        let is_running = can_identify_senders() && spawn().is_ok();
        if !is_running {
            tracing::warn!("cannot watch processes through /proc; those that wait for the LUN or for another host cannot be killed");
        }
        Self { shared, is_running, unsent: Arc::default() }
    }

    /// Every reply that may outlive its handler must pass through this function or [`Self::watch`].
    pub(super) fn count<R>(&self, reply: R) -> Unsent<R> {
        Unsent { reply, _counted: Arc::clone(&self.unsent) }
    }

    pub(super) fn unsent_replies(&self) -> usize {
        Arc::strong_count(&self.unsent) - 1
    }

    /// Takes over the result of [`Self::has_abandoned`] from a predecessor.
    pub(super) fn inherit(&self, has_abandoned: bool) {
        self.shared.has_abandoned.store(has_abandoned, Ordering::Release);
    }

    /// Watches a request of the thread `tid`, which is 0 for a thread outside of the daemon's PID namespace.
    pub(super) fn watch<R: Reply>(&self, tid: u32, reply: R) -> Killable<R> {
        let mut reply = Killable::unwatched(self.count(reply));
        if tid == 0 || !self.is_running {
            return reply;
        }
        reply.is_watched = true;
        let request = Arc::<Abandonable<Mutex<Option<Unsent<R>>>>>::downgrade(&reply.request);
        let watched = Watched { request, sender: Sender::new(tid, boottime_ms()) };
        let mut inbox = luna_lun::lock_times::timed(self.shared.inbox.lock());
        let requests = &mut inbox.requests;
        if requests.len() == requests.capacity() {
            requests.retain(|watched| watched.request.strong_count() > 0);
            // Without room for as many again, the next request might have to search the list too.
            requests.reserve(requests.len());
        }
        requests.push(watched);
        if std::mem::take(&mut inbox.is_idle) {
            self.shared.has_news.notify_one();
        }
        reply
    }

    /// Whether any request of this mount was abandoned.
    pub(super) fn has_abandoned(&self) -> bool {
        self.shared.has_abandoned.load(Ordering::Acquire)
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.shared.inbox.lock().has_ended = true;
        self.shared.has_news.notify_one();
    }
}

impl Shared {
    fn run(&self) {
        let mut waiting = Vec::new();
        while self.wait_for_work(!waiting.is_empty()) {
            std::thread::sleep(CHECK_INTERVAL);
            let new = std::mem::take(&mut self.inbox.lock().requests);
            let now_ms = boottime_ms();
            let mut tasks = Tasks::default();
            waiting = waiting.into_iter().chain(new).filter_map(|watched| self.check(watched, now_ms, &mut tasks)).collect();
        }
    }

    /// Returns `false` when the mount has ended.
    fn wait_for_work(&self, has_waiting: bool) -> bool {
        let mut inbox = self.inbox.lock();
        while !has_waiting && inbox.requests.is_empty() && !inbox.has_ended {
            inbox.is_idle = true;
            self.has_news.wait(&mut inbox);
        }
        !inbox.has_ended
    }

    /// Abandons a request if its process is dying. Returns the request if it still waits.
    fn check(&self, mut watched: Watched, now_ms: u64, tasks: &mut Tasks) -> Option<Watched> {
        let request = watched.request.upgrade()?;
        let is_slow = now_ms >= watched.sender.since_ms + MIN_AGE_MS;
        if !is_slow || request.is_pinned() || !watched.sender.is_dying(tasks) {
            return Some(watched);
        }
        // The request itself may send the reply as soon as it is abandoned.
        self.has_abandoned.store(true, Ordering::Release);
        if !request.abandon() {
            return Some(watched);
        }
        request.reply.interrupt();
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;
    use std::sync::mpsc::{self, channel};

    const TIMEOUT: Duration = Duration::from_mins(1);

    impl Reply for mpsc::Sender<Errno> {
        fn fail(self, errno: Errno) {
            let _ = self.send(errno);
        }
    }

    #[test]
    fn only_an_unpinned_request_of_a_killed_process_is_abandoned() {
        let watcher = Watcher::start();
        let mut child = Command::new("sleep").arg("600").spawn().expect("starts");
        let (reply, replies) = channel();
        // Requests are checked in order, so these three have had their turn when the last one gets its reply.
        let spared = [std::process::id(), 0, child.id()].map(|tid| watcher.watch(tid, reply.clone()));
        spared[2].ticket().pin().expect("pins");
        let abandoned = watcher.watch(child.id(), reply);
        child.kill().expect("kills");
        assert_eq!(replies.recv_timeout(TIMEOUT).expect("a reply").code(), libc::EINTR);
        child.wait().expect("exits");
        assert!(abandoned.ticket().pin().is_err() && abandoned.take().is_none());
        assert!(spared.into_iter().all(|reply| reply.take().is_some()));
    }

    #[test]
    fn finished_requests_cost_neither_memory_nor_wakeups() {
        let watcher = Watcher::start();
        let (reply, _replies) = channel();
        for _ in 0..10_000 {
            watcher.watch(std::process::id(), reply.clone()).take().expect("the reply");
        }
        assert!(watcher.shared.inbox.lock().requests.capacity() < 100);
        luna_wait::wait_until("the watcher is idle", TIMEOUT, || watcher.shared.inbox.lock().is_idle).expect("idle");
    }
}
