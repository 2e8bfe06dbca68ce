//! Starts and stops the threads of a mount.

use crate::error::NodeError;
use crate::state::MountState;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_micros(500);

/// Interval of the router's ticks, and of short waits.
pub(super) const TICK: Duration = Duration::from_millis(20);

pub(super) fn spawn(name: &str, f: impl FnOnce() + Send + 'static) -> Result<(), NodeError> {
    luna_sys::threads::spawn(name, f).map_err(NodeError::system("cannot start a thread"))?;
    Ok(())
}

pub(super) fn stop_threads(mount: &MountState) {
    mount.stop.store(true, Ordering::Release);
    mount.peers.stop();
    mount.host.stop();
}

/// Asks for `result` until there is one, or `limit` has passed.
pub(super) fn poll_within<T>(limit: Duration, mut result: impl FnMut() -> Option<T>) -> Option<T> {
    let begun = Instant::now();
    loop {
        match result() {
            None if begun.elapsed() < limit => std::thread::sleep(POLL_INTERVAL),
            result => return result,
        }
    }
}
