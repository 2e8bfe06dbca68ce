//! Tracks the latency of this host's heartbeat I/O.
//!
//! A busy LUN delays the heartbeats of all hosts, and a bad path those of one host. So each host measures its own latency and announces it
//! in its heartbeats. The others then wait longer before they consider a heartbeat missing (`heartbeats.rs`).

use crate::types::Ms;

/// The maximum latency is remembered for one to two of these periods.
const PERIOD_MS: Ms = 60_000;
/// Lower latencies are announced as 1, which only shows that the host measures them.
const SLOW_MS: Ms = 256;

/// The maximum latency of heartbeat I/O in the current and the previous period.
#[derive(Debug, Default)]
pub(super) struct HeartbeatLatency {
    period_start_ms: Ms,
    current_max_ms: Ms,
    previous_max_ms: Ms,
}

impl HeartbeatLatency {
    /// Records the latency of a heartbeat read or write, whether it succeeded or not.
    pub(super) fn record(&mut self, latency_ms: Ms, now: Ms) {
        if now >= self.period_start_ms + PERIOD_MS {
            self.previous_max_ms = if now >= self.period_start_ms + 2 * PERIOD_MS { 0 } else { self.current_max_ms };
            self.period_start_ms = now;
            self.current_max_ms = 0;
        }
        self.current_max_ms = self.current_max_ms.max(latency_ms);
    }

    pub(super) fn max_latency_ms(&self) -> Ms {
        self.current_max_ms.max(self.previous_max_ms)
    }

    /// The latency to announce. It is rounded up, because every change makes all hosts read the heartbeats. It is never 0, which earlier
    /// releases write.
    pub(super) fn announced_ms(&self) -> u32 {
        let ms = self.max_latency_ms();
        if ms < SLOW_MS { 1 } else { u32::try_from(ms).unwrap_or(u32::MAX).checked_next_power_of_two().unwrap_or(u32::MAX) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_heartbeat_counts_for_one_to_two_minutes() {
        let mut latency = HeartbeatLatency::default();
        latency.record(3, 1_000_000);
        assert_eq!((latency.max_latency_ms(), latency.announced_ms()), (3, 1));
        latency.record(700, 1_001_000);
        latency.record(4, 1_059_000);
        assert_eq!((latency.max_latency_ms(), latency.announced_ms()), (700, 1024));
        latency.record(4, 1_060_000);
        assert_eq!(latency.max_latency_ms(), 700);
        latency.record(4, 1_120_000);
        assert_eq!(latency.max_latency_ms(), 4);
        latency.record(Ms::MAX, 1_121_000);
        assert_eq!(latency.announced_ms(), u32::MAX);
        latency.record(5, 2_000_000);
        assert_eq!(latency.max_latency_ms(), 5, "this host was suspended");
    }
}
