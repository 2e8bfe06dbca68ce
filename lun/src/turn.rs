//! A mutex that may be held while LUN requests are in flight.
//!
//! The simulator runs the tasks of many hosts in one thread. A task that blocks on a plain mutex would stop that thread, and its
//! holder with it. So a task tries to lock, and waits through a [`Waiter`] while other tasks run. Without a waiter this is a mutex.

use parking_lot::{Mutex, MutexGuard};
use std::sync::Arc;

/// Waits until the condition is true. Replaces condition variables and mutexes in the simulator. The caller must hold no mutex.
pub type Waiter = Arc<dyn Fn(&dyn Fn() -> bool) + Send + Sync>;

/// A mutex for state that one task changes during several LUN requests.
#[derive(Default)]
pub struct Turn<T> {
    value: Mutex<T>,
    waiter: Option<Waiter>,
}

impl<T> Turn<T> {
    /// With a `waiter`, callers wait through it instead of blocking their thread.
    pub fn new(value: T, waiter: Option<Waiter>) -> Self {
        Self { value: Mutex::new(value), waiter }
    }

    /// Locks; waits if necessary. Dropping the guard unlocks.
    pub fn take(&self) -> MutexGuard<'_, T> {
        let Some(wait) = &self.waiter else {
            return self.value.try_lock().unwrap_or_else(|| {
                luna_sys::lane::waits_for_disk();
                self.value.lock()
            });
        };
        loop {
            if let Some(guard) = self.try_take() {
                return guard;
            }
            wait(&|| !self.value.is_locked());
        }
    }

    /// Locks if the mutex is free.
    pub fn try_take(&self) -> Option<MutexGuard<'_, T>> {
        self.value.try_lock()
    }
}

impl<T: std::fmt::Debug> std::fmt::Debug for Turn<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Turn").field(&self.value).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::RefCell;

    thread_local! {
        static HOLDER: RefCell<Option<MutexGuard<'static, u32>>> = const { RefCell::new(None) };
    }

    /// One thread, as in the simulator: the holder continues only while another task waits.
    #[test]
    fn the_holder_runs_while_another_task_waits() {
        let waiter: Waiter = Arc::new(|ready| {
            assert!(!ready(), "it is locked");
            if let Some(mut guard) = HOLDER.take() {
                *guard += 1;
            }
            assert!(ready(), "it is free");
        });
        let turn: &'static Turn<u32> = Box::leak(Box::new(Turn::new(1, Some(waiter))));
        HOLDER.set(Some(turn.take()));
        assert_eq!(*turn.take(), 2);
    }
}
