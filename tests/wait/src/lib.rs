//! How the tests of all crates wait for a condition.

use anyhow::{Result, ensure};
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Waits until `is_done` returns true. After `limit`, returns an error with `what` in it.
pub fn wait_until(what: &str, limit: Duration, mut is_done: impl FnMut() -> bool) -> Result<()> {
    poll(what, limit, POLL_INTERVAL, || is_done().then_some(()))
}

/// Like [`wait_until`], for a test that needs a value or another interval.
pub fn poll<T>(what: &str, limit: Duration, interval: Duration, mut attempt: impl FnMut() -> Option<T>) -> Result<T> {
    let begun = Instant::now();
    loop {
        if let Some(value) = attempt() {
            return Ok(value);
        }
        ensure!(begun.elapsed() < limit, "{what}: not within {} s", limit.as_secs());
        std::thread::sleep(interval);
    }
}
