//! The thread functions that this crate needs: run a job, and wait for a result. A mount uses the threads of the system
//! (`None`). The simulator implements [`Threads`] to run the same code on one thread.

use std::sync::OnceLock;
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};

/// Work for another thread.
pub type Job = Box<dyn FnOnce() + Send>;

/// Replaces the threads of the system.
pub trait Threads: Send + Sync {
    /// Runs `job` later, never inside this call.
    fn spawn(&self, job: Job);

    /// Blocks the caller until `ready` returns true. Called without any mutex.
    fn wait(&self, ready: &dyn Fn() -> bool);

    /// Like [`Self::wait`], but may give up after `limit`. Threads without a clock never do.
    fn wait_at_most(&self, _limit: Duration, ready: &dyn Fn() -> bool) {
        self.wait(ready);
    }
}

static ON_WAIT: OnceLock<fn()> = OnceLock::new();

/// Sets a function that is called when a thread starts to wait for another host. Only the first call has an effect. A
/// mount uses it to detect FUSE threads that wait: they must not.
pub fn on_wait(callback: fn()) {
    let _ = ON_WAIT.set(callback);
}

/// A result that one thread waits for.
pub struct Answer<T> {
    value: Mutex<Option<T>>,
    ready_signal: Condvar,
}

impl<T> Default for Answer<T> {
    fn default() -> Self {
        Self { value: Mutex::new(None), ready_signal: Condvar::new() }
    }
}

impl<T> Answer<T> {
    /// Sets the result. Call it once.
    pub fn give(&self, value: T) {
        *self.value.lock() = Some(value);
        self.ready_signal.notify_one();
    }

    /// Waits for the result and returns it.
    pub fn take(&self, threads: Option<&dyn Threads>) -> T {
        self.take_or_tell(threads, Duration::MAX, &mut || {})
    }

    /// Like [`Self::take`], but gives up after `timeout`.
    pub fn take_within(&self, threads: Option<&dyn Threads>, timeout: Duration) -> Option<T> {
        if let Some(threads) = threads {
            threads.wait_at_most(timeout, &|| self.value.lock().is_some());
            return self.value.lock().take();
        }
        let mut value = self.value.lock();
        if let Some(callback) = ON_WAIT.get().filter(|_| value.is_none()) {
            callback();
        }
        self.ready_signal.wait_while_for(&mut value, |value| value.is_none(), timeout);
        value.take()
    }

    /// Like [`Self::take`], but calls `on_timeout` once if there is no result after `timeout`, and keeps waiting. With `threads`, a
    /// `timeout` of zero always calls it.
    pub fn take_or_tell(&self, threads: Option<&dyn Threads>, timeout: Duration, on_timeout: &mut dyn FnMut()) -> T {
        if let Some(threads) = threads {
            let is_ready = || self.value.lock().is_some();
            if !timeout.is_zero() {
                threads.wait_at_most(timeout, &is_ready);
            }
            if timeout.is_zero() || !is_ready() {
                on_timeout();
                threads.wait(&is_ready);
            }
        }
        let mut value = self.value.lock();
        let mut has_timed_out = false;
        loop {
            if let Some(value) = value.take() {
                return value;
            }
            if let Some(callback) = ON_WAIT.get() {
                callback();
            }
            if has_timed_out {
                self.ready_signal.wait(&mut value);
            } else if self.ready_signal.wait_for(&mut value, timeout).timed_out() && value.is_none() {
                has_timed_out = true;
                MutexGuard::unlocked(&mut value, &mut *on_timeout);
            }
        }
    }
}
