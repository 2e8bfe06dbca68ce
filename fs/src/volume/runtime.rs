//! The clock, sleep and threads of a volume in the simulator.
//!
//! With a [`Runtime`], a volume starts no thread, reads no clock, and waits only through the `Runtime`. So one thread
//! can simulate many hosts. A real volume has none.

use luna_dlm::Threads;
use luna_lun::Waiter;
use std::sync::Arc;
use std::time::Duration;

/// Replaces the clock and the threads of a host.
pub trait Runtime: Threads {
    /// Returns nanoseconds since 1970.
    fn now_ns(&self) -> u64;

    /// Blocks the caller for this time.
    fn sleep(&self, duration: Duration);
}

/// Makes the mutexes of a host wait through `threads`, if there are any.
pub(crate) fn waiter(threads: Option<Arc<dyn Threads>>) -> Option<Waiter> {
    threads.map(|t| -> Waiter { Arc::new(move |ready| t.wait(ready)) })
}

/// Clock of the system, in nanoseconds since 1970.
pub(crate) fn wall_ns() -> u64 {
    std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).map_or(0, |d| d.as_nanos() as u64)
}
