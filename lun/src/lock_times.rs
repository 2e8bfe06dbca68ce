//! Measures how long the data path holds the locks that all images of a mount share. That time limits its IOPS on any number of cores.
//!
//! It is off unless the environment has `LUNA_LOCK_TIMES`, because reading the clock takes longer than most of these locks are held.

use std::ops::{Deref, DerefMut};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

static IS_ENABLED: LazyLock<bool> = LazyLock::new(|| std::env::var_os("LUNA_LOCK_TIMES").is_some());
static TOTAL_NS: AtomicU64 = AtomicU64::new(0);

/// A lock guard whose lifetime is measured.
pub struct Timed<G> {
    guard: G,
    since: Option<Instant>,
}

/// Counts the time until `guard` is dropped.
#[inline]
pub fn timed<G>(guard: G) -> Timed<G> {
    Timed { guard, since: IS_ENABLED.then(Instant::now) }
}

/// The sum of all times in this process, if they are measured.
pub fn total_ns() -> Option<u64> {
    IS_ENABLED.then(|| TOTAL_NS.load(Ordering::Relaxed))
}

impl<G: Deref> Deref for Timed<G> {
    type Target = G::Target;

    fn deref(&self) -> &G::Target {
        &self.guard
    }
}

impl<G: DerefMut> DerefMut for Timed<G> {
    fn deref_mut(&mut self) -> &mut G::Target {
        &mut self.guard
    }
}

impl<G> Drop for Timed<G> {
    fn drop(&mut self) {
        if let Some(since) = self.since {
            TOTAL_NS.fetch_add(since.elapsed().as_nanos() as u64, Ordering::Relaxed);
        }
    }
}
