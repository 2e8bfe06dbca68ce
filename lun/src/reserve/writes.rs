//! Counts the writes in flight at a reserved LUN, and stops new ones while this host registers.
//!
//! A read-write lock would do, but a write of [`async_device`](crate::kernel::async_device) begins on one thread and ends on another.
//!
//! Invariant: while a [`Stopped`] exists, no write is in flight.

use std::sync::Arc;
use std::task::Waker;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use crate::lock_times::timed;

#[derive(Default)]
struct State {
    in_flight: usize,
    is_stopped: bool,
    /// Woken when writes are stopped. Its thread owns writes that end only when it is asked.
    holder: Option<Waker>,
}

#[derive(Default)]
pub(super) struct Writes {
    state: Mutex<State>,
    changed: Condvar,
}

/// A write that the device may still execute.
pub(crate) struct WriteInFlight(Arc<Writes>);

impl WriteInFlight {
    /// Whether a thread waits for the end of this write.
    pub(super) fn is_unwanted(&self) -> bool {
        self.0.state.lock().is_stopped
    }
}

/// Writes are stopped until this value is dropped.
pub(super) struct Stopped<'a>(&'a Writes);

impl Writes {
    /// Counts a write. Waits while writes are stopped.
    pub(super) fn begin(self: &Arc<Self>) -> WriteInFlight {
        let mut state = self.state.lock();
        self.changed.wait_while(&mut state, |state| state.is_stopped);
        state.in_flight += 1;
        WriteInFlight(Arc::clone(self))
    }

    /// Counts a write, unless writes are stopped.
    pub(super) fn try_begin(self: &Arc<Self>) -> Option<WriteInFlight> {
        let mut state = timed(self.state.lock());
        if state.is_stopped {
            return None;
        }
        state.in_flight += 1;
        Some(WriteInFlight(Arc::clone(self)))
    }

    pub(super) fn set_holder(&self, holder: &Waker) {
        self.state.lock().holder = Some(holder.clone());
    }

    /// Stops new writes, and waits for those in flight. `None`: one is still in flight after `limit`; then writes continue.
    pub(super) fn stop(&self, limit: Duration) -> Option<Stopped<'_>> {
        let until = Instant::now() + limit;
        let mut state = self.state.lock();
        if self.changed.wait_while_until(&mut state, |state| state.is_stopped, until).timed_out() && state.is_stopped {
            return None;
        }
        state.is_stopped = true;
        state.holder.iter().for_each(Waker::wake_by_ref);
        let stopped = Stopped(self);
        let late = self.changed.wait_while_until(&mut state, |state| state.in_flight > 0, until).timed_out() && state.in_flight > 0;
        drop(state);
        (!late).then_some(stopped)
    }
}

impl Drop for WriteInFlight {
    fn drop(&mut self) {
        let mut state = timed(self.0.state.lock());
        state.in_flight -= 1;
        if state.in_flight == 0 && state.is_stopped {
            self.0.changed.notify_all();
        }
    }
}

impl Drop for Stopped<'_> {
    fn drop(&mut self) {
        self.0.state.lock().is_stopped = false;
        self.0.changed.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_stop_while_a_host_registers() {
        let writes = Arc::<Writes>::default();
        let (first, short) = (writes.begin(), Duration::from_millis(20));
        assert!(writes.stop(short).is_none(), "a write is in flight");
        let second = writes.try_begin().expect("writes continue after that");
        std::thread::scope(|scope| {
            let stopped = scope.spawn(|| {
                let stopped = writes.stop(Duration::from_mins(1)).expect("the writes end");
                assert!(writes.try_begin().is_none() && writes.stop(short).is_none());
                std::thread::sleep(short);
                assert_eq!(writes.state.lock().in_flight, 0);
                drop(stopped);
            });
            std::thread::sleep(short);
            assert!(!stopped.is_finished());
            // a write may end on another thread than it began on
            drop(first);
            drop(second);
            while !writes.state.lock().is_stopped && !stopped.is_finished() {
                std::thread::yield_now();
            }
            drop(writes.begin());
            stopped.join().expect("no panic");
        });
        assert!(writes.stop(short).is_some());
    }
}
