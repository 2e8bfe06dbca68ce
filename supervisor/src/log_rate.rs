//! The rate limit of each log statement, for the [`log`](crate::log) in all its places.
//!
//! Invariant: of each log statement, the first `LINES` lines in a [`WINDOW`] are written. Further lines are counted, and the count is
//! written before the next line of this statement.

use parking_lot::Mutex;
use std::{
    collections::HashMap,
    time::{Duration, Instant},
};
use tracing::{Metadata, callsite::Identifier};

/// With [`WINDOW`] ten lines per second: about 100 MB per day.
const LINES: u32 = 100;
/// The time in which lines are counted.
pub const WINDOW: Duration = Duration::from_secs(10);

/// Number of lines of one log statement since `begun`.
struct Rate {
    begun: Instant,
    lines: u32,
}

impl Rate {
    /// Counts a line. `None`: skip it. `Some(n)`: write it; `n` lines before it were skipped.
    fn admit(&mut self, now: Instant) -> Option<u32> {
        let skipped = self.lines.saturating_sub(LINES);
        let is_over = now.duration_since(self.begun) >= WINDOW;
        if is_over {
            self.begun = now;
            self.lines = 0;
        }
        self.lines = self.lines.saturating_add(1);
        (self.lines <= LINES).then_some(if is_over { skipped } else { 0 })
    }
}

/// Whether a line may be written.
pub enum Admission {
    /// Discard it.
    Skip,
    /// Write it, after a note that `skipped` lines before it were discarded.
    Write {
        /// 0: write no note.
        skipped: u32,
    },
}

/// The rates of all log statements.
#[derive(Default)]
pub struct RateLimit(Mutex<HashMap<Identifier, Rate>>);

impl RateLimit {
    /// Counts a line of the log statement `meta`.
    pub fn admit(&self, meta: &Metadata<'_>) -> Admission {
        let now = Instant::now();
        let admitted = self.0.lock().entry(meta.callsite()).or_insert(Rate { begun: now, lines: 0 }).admit(now);
        admitted.map_or(Admission::Skip, |skipped| Admission::Write { skipped })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skipped_lines_are_reported_once() {
        let begun = Instant::now();
        let mut rate = Rate { begun, lines: 0 };
        let admitted = (0..LINES + 7).filter(|_| rate.admit(begun) == Some(0)).count();
        assert_eq!(admitted, LINES as usize);
        assert_eq!(rate.admit(begun + WINDOW), Some(7));
        assert_eq!(rate.admit(begun + WINDOW), Some(0));
        assert_eq!(rate.admit(begun + WINDOW * 2), Some(0), "no line was skipped");
    }
}
