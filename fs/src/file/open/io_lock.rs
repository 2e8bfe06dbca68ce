//! The I/O lock of one file: a reader-writer lock between the threads of this host.
//!
//! The lock manager orders hosts; this lock orders the threads of one host. Reads and overwrites take it shared and keep the guard until
//! the completion, on whichever thread that runs. Truncation, fallocate(2) and writes of partial sectors take it exclusively.
//!
//! Invariants:
//! - Take the inode lock first, then the I/O lock. While a thread has the I/O lock, it waits only for locks of allocation groups. Otherwise
//!   two hosts could wait for each other.
//! - FUSE threads use only the `try_` functions, so they never wait here.

use crate::volume::waiter;
use luna_dlm::Threads;
use luna_lun::{Turn, Waiter};
use parking_lot::{Condvar, Mutex, MutexGuard};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// In [`IoLock::state`]: a thread has the lock exclusively, or waits for it.
const EXCLUSIVE: u32 = 1 << 31;
/// In [`IoLock::state`]: the file has an open append buffer (`appends.rs`), which must be written before anything else uses the file.
const APPENDS: u32 = 1 << 30;

/// How often a thread that waits for exclusive access checks whether the I/O in flight is stuck.
const STUCK_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// After this many checks have found it stuck, shared access is allowed again for a moment.
const MAX_STUCK_CHECKS: u32 = 3;

/// A reader-writer lock whose shared guards may move to another thread.
#[derive(Default)]
pub(crate) struct IoLock {
    /// Number of shared guards, [`EXCLUSIVE`] and [`APPENDS`].
    state: AtomicU32,
    /// Counts the exclusive guards that have been granted.
    writer: Turn<u64>,
    signal: Mutex<()>,
    no_sharers: Condvar,
    /// In the simulator: replaces the condition variable.
    waiter: Option<Waiter>,
}

impl std::fmt::Debug for IoLock {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("IoLock").field("state", &self.state).finish_non_exhaustive()
    }
}

/// Shared access for one transfer.
#[derive(Debug)]
pub(crate) struct SharedGuard(Arc<IoLock>);

/// Exclusive access. Stays on the thread that took it.
pub(crate) struct ExclusiveGuard<'a> {
    lock: &'a IoLock,
    writer: MutexGuard<'a, u64>,
}

impl<'a> ExclusiveGuard<'a> {
    fn new(lock: &'a IoLock, mut writer: MutexGuard<'a, u64>) -> Self {
        *writer += 1;
        Self { lock, writer }
    }

    /// The number of this guard. The next one has the next number.
    pub(in crate::file) fn number(&self) -> u64 {
        *self.writer
    }
}

impl IoLock {
    /// With `threads`, callers wait through it instead of blocking their thread.
    pub(crate) fn with_runtime(threads: Option<Arc<dyn Threads>>) -> Self {
        let waiter = waiter(threads);
        Self { writer: Turn::new(0, waiter.clone()), waiter, ..Self::default() }
    }

    /// Shared access, unless a thread has exclusive access or waits for it, or there are buffered appends.
    pub(crate) fn try_lock_shared(self: &Arc<Self>) -> Option<SharedGuard> {
        self.try_lock_unless(EXCLUSIVE | APPENDS)
    }

    /// Shared access for a write that may go to the append buffer.
    pub(in crate::file) fn try_lock_to_append(self: &Arc<Self>) -> Option<SharedGuard> {
        self.try_lock_unless(EXCLUSIVE)
    }

    fn try_lock_unless(self: &Arc<Self>, busy: u32) -> Option<SharedGuard> {
        let before = self.state.fetch_add(1, Ordering::AcqRel);
        let guard = SharedGuard(Arc::clone(self));
        if before & busy == 0 { Some(guard) } else { None }
    }

    /// Blocks the lock for all but appends. Fails unless the caller has the only shared guard.
    pub(in crate::file) fn begin_appends(&self) -> bool {
        self.state.compare_exchange(1, 1 | APPENDS, Ordering::AcqRel, Ordering::Acquire).is_ok()
    }

    pub(in crate::file) fn end_appends(&self) {
        self.state.fetch_and(!APPENDS, Ordering::AcqRel);
    }

    pub(in crate::file) fn has_appends(&self) -> bool {
        self.state.load(Ordering::Acquire) & APPENDS != 0
    }

    #[cfg(test)]
    pub(in crate::file) fn is_shared(&self) -> bool {
        self.state.load(Ordering::Acquire) & !(EXCLUSIVE | APPENDS) != 0
    }

    /// Waits for shared access. Call it through `FileIo`, which first writes buffered appends.
    pub(in crate::file) fn lock_shared(self: &Arc<Self>) -> SharedGuard {
        debug_assert!(!self.has_appends(), "buffered appends must be written first");
        loop {
            if let Some(p) = self.try_lock_shared() {
                return p;
            }
            luna_sys::lane::waits_for_host();
            match &self.waiter {
                Some(wait) => wait(&|| self.state.load(Ordering::Acquire) & EXCLUSIVE == 0),
                None => drop(self.writer.take()),
            }
        }
    }

    /// Whether a thread waits for exclusive access, or has it.
    pub(crate) fn is_wanted(&self) -> bool {
        self.state.load(Ordering::Acquire) & EXCLUSIVE != 0
    }

    /// Exclusive access, if no other thread has any.
    pub(crate) fn try_lock_exclusive(&self) -> Option<ExclusiveGuard<'_>> {
        let writer = self.writer.try_take()?;
        self.state.compare_exchange(0, EXCLUSIVE, Ordering::AcqRel, Ordering::Acquire).ok()?;
        Some(ExclusiveGuard::new(self, writer))
    }

    /// Waits for exclusive access. New shared access is refused meanwhile. Call it through `FileIo`, which first writes buffered appends.
    ///
    /// `is_stuck` returns whether I/O in flight may be waiting indefinitely, and cancels what it can. While stuck I/O remains, shared
    /// access is allowed periodically. `on_contention` is called once [`Self::is_wanted`] is true, if there are shared guards to wait for.
    pub(in crate::file) fn lock_exclusive(&self, is_stuck: &dyn Fn() -> bool, on_contention: &dyn Fn()) -> ExclusiveGuard<'_> {
        loop {
            let writer = self.writer.take();
            if self.state.fetch_or(EXCLUSIVE, Ordering::AcqRel) != 0 {
                on_contention();
            }
            if self.wait_until_alone(is_stuck) {
                return ExclusiveGuard::new(self, writer);
            }
            self.state.fetch_and(!EXCLUSIVE, Ordering::AcqRel);
            drop(writer);
            std::thread::sleep(STUCK_CHECK_INTERVAL);
        }
    }

    /// Waits until there is no shared access. Returns `false` if it gives up.
    fn wait_until_alone(&self, is_stuck: &dyn Fn() -> bool) -> bool {
        let is_alone = || self.state.load(Ordering::Acquire) == EXCLUSIVE;
        if let Some(wait) = &self.waiter {
            wait(&is_alone);
            return true;
        }
        let mut signal = self.signal.lock();
        let mut stuck_checks = 0;
        while !is_alone() {
            if stuck_checks == MAX_STUCK_CHECKS {
                return false;
            }
            if self.no_sharers.wait_for(&mut signal, STUCK_CHECK_INTERVAL).timed_out() {
                // Completing I/O needs the mutex.
                stuck_checks += u32::from(MutexGuard::unlocked(&mut signal, is_stuck));
            }
        }
        true
    }
}

impl Drop for SharedGuard {
    fn drop(&mut self) {
        if self.0.state.fetch_sub(1, Ordering::AcqRel) == EXCLUSIVE + 1 {
            let _order = self.0.signal.lock();
            self.0.no_sharers.notify_all();
        }
    }
}

impl Drop for ExclusiveGuard<'_> {
    fn drop(&mut self) {
        self.lock.state.fetch_and(!EXCLUSIVE, Ordering::AcqRel);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::AtomicBool;

    #[test]
    fn exclusive_access_waits_for_shared_guards_and_blocks_new_ones() {
        let lock = Arc::new(IoLock::default());
        let guard = lock.try_lock_shared().expect("open");
        let inside = Arc::new(AtomicBool::new(false));
        let (g, i) = (Arc::clone(&lock), Arc::clone(&inside));
        let t = std::thread::spawn(move || {
            let _guard = g.lock_exclusive(&|| false, &|| ());
            i.store(true, Ordering::SeqCst);
            std::thread::sleep(std::time::Duration::from_millis(30));
            i.store(false, Ordering::SeqCst);
        });
        while lock.state.load(Ordering::SeqCst) & EXCLUSIVE == 0 {
            std::thread::yield_now();
        }
        assert!(lock.try_lock_shared().is_none());
        assert!(!inside.load(Ordering::SeqCst));
        drop(guard);
        let _guard = lock.lock_shared();
        assert!(!inside.load(Ordering::SeqCst));
        t.join().expect("joins");
    }

    /// A write waits for space, and a TRIM for this write. The reads of the file must not wait for both.
    #[test]
    fn shared_access_goes_on_beside_a_transfer_that_cannot_end() {
        let lock = Arc::new(IoLock::default());
        let stuck = lock.try_lock_shared().expect("open");
        let theirs = Arc::clone(&lock);
        let waits = std::thread::spawn(move || drop(theirs.lock_exclusive(&|| true, &|| ())));
        while !lock.is_wanted() {
            std::thread::yield_now();
        }
        for _ in 0..3 {
            drop(lock.lock_shared());
            std::thread::sleep(2 * STUCK_CHECK_INTERVAL);
        }
        assert!(!waits.is_finished());
        drop(stuck);
        waits.join().expect("joins");
    }

    #[test]
    fn no_wakeup_is_lost_under_load() {
        let lock = Arc::new(IoLock::default());
        let sum = Arc::new(Mutex::new(0u64));
        let threads: Vec<_> = (0..4)
            .map(|n| {
                let (lock, sum) = (Arc::clone(&lock), Arc::clone(&sum));
                std::thread::spawn(move || {
                    for k in 0..2000 {
                        if (k + n) % 3 == 0 {
                            let _guard = lock.lock_exclusive(&|| false, &|| ());
                            *sum.try_lock().expect("exclusive access") += 1;
                        } else {
                            let _guard = lock.lock_shared();
                        }
                    }
                })
            })
            .collect();
        threads.into_iter().for_each(|t| t.join().expect("joins"));
        assert_eq!(lock.state.load(Ordering::SeqCst), 0);
    }
}
