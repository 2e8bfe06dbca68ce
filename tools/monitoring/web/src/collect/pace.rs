//! How often a probe runs. The longer it takes, the longer it pauses, so it uses about the same share of time on a volume of any size.

use super::probe::Probe;
use std::time::{Duration, Instant};

/// The shortest pause while nobody watches. Probes still run then, so that there is something to show during an outage.
const UNWATCHED_PAUSE: Duration = Duration::from_mins(5);
/// The health depends on the protection of VMs, which must therefore stay current whatever it costs.
const MAX_PROTECTION_PAUSE: Duration = Duration::from_mins(2);
const RETRY_PAUSE: Duration = Duration::from_secs(5);
/// How late a reading may be before the previous one is stale.
const GRACE: Duration = Duration::from_secs(20);
/// The first run says little about the next ones, because it has found no locks and no cache.
const MAX_FIRST_COST: Duration = Duration::from_secs(10);

pub(super) struct Pacer {
    probe: Probe,
    /// The administrator's choice.
    fixed_pause: Option<Duration>,
    finished: Option<Instant>,
    has_failed: bool,
    last_duration: Duration,
    /// The shorter of the last two runs, because one may have waited for the LUN.
    cost: Duration,
}

impl Pacer {
    pub(super) fn new(probe: Probe, fixed_pause: Option<Duration>) -> Self {
        Self { probe, fixed_pause, finished: None, has_failed: false, last_duration: MAX_FIRST_COST, cost: Duration::ZERO }
    }

    pub(super) fn finish(&mut self, started: Instant, now: Instant, has_succeeded: bool) {
        let duration = now - started;
        self.cost = duration.min(self.last_duration);
        self.last_duration = duration;
        self.finished = Some(now);
        self.has_failed = !has_succeeded;
    }

    fn pause(&self) -> Duration {
        let adaptive =
            |min_seconds, factor| (self.cost * factor).max(if self.has_failed { RETRY_PAUSE } else { Duration::from_secs(min_seconds) });
        match self.probe {
            // A new membership record starts this probe too.
            Probe::Events => adaptive(30, 1),
            Probe::Inventory => self.fixed_pause.unwrap_or(adaptive(20, 20)),
            Probe::Protection => self.fixed_pause.unwrap_or(adaptive(30, 20).min(MAX_PROTECTION_PAUSE)),
            Probe::Fragmentation => self.fixed_pause.unwrap_or(adaptive(60, 100)),
        }
    }

    pub(super) fn is_due(&self, now: Instant, is_watched: bool) -> bool {
        let Some(idle) = self.finished.map(|at| now - at) else { return true };
        let runs_unwatched = match self.probe {
            Probe::Protection => true,
            Probe::Inventory | Probe::Events => idle >= UNWATCHED_PAUSE,
            Probe::Fragmentation => false,
        };
        idle >= self.pause() && (is_watched || runs_unwatched)
    }

    /// When the last reading becomes stale.
    pub(super) fn max_age(&self) -> Duration {
        self.pause().saturating_add(2 * self.cost + GRACE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_scan_pauses_longer_but_one_that_met_an_outage_does_not() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut pacer = Pacer::new(Probe::Inventory, None);
        assert!(pacer.is_due(start, false));
        pacer.finish(at(0), at(2), true);
        assert_eq!([41, 42].map(|seconds| pacer.is_due(at(seconds), true)), [false, true]);
        assert_eq!([301, 302].map(|seconds| pacer.is_due(at(seconds), false)), [false, true]);
        pacer.finish(at(400), at(1000), true);
        assert!(pacer.is_due(at(1040), true));
    }

    #[test]
    fn the_health_stays_current_while_nobody_watches() {
        let start = Instant::now();
        let finished = start + Duration::from_mins(1);
        let mut pacer = Pacer::new(Probe::Protection, None);
        pacer.finish(start, finished, true);
        assert!(pacer.is_due(finished + MAX_PROTECTION_PAUSE, false) && pacer.max_age() > MAX_PROTECTION_PAUSE);
    }
}
