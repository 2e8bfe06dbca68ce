//! Keeps the most recent host failures in the membership log. The log is a ring, which a few hundred mounts overwrite, so the coordinator
//! records a failure again once its newest record is halfway through the ring.
//!
//! Invariant: the repetitions fill only a small part of the ring, so they never make each other due.

use luna_format::cluster::{DECIDE_RECOVERED, Record, untext};
use luna_format::past_failure::{FailureId, PastFailure};
use luna_format::{Epoch, Incarnation, Slot};
use std::collections::BTreeMap;

/// The number of failures that are kept.
const MAX_FAILURES: usize = 32;
/// A shorter log has no room for repetitions.
const MIN_LOG_BLOCKS: u64 = 16 * MAX_FAILURES as u64;

#[derive(Clone, Debug)]
struct TrackedFailure {
    failure: PastFailure,
    /// The index of the newest record that contains it.
    recorded_at: Epoch,
}

/// The most recent failures in the log.
#[derive(Clone, Debug, Default)]
pub(super) struct Failures(BTreeMap<FailureId, TrackedFailure>);

impl Failures {
    /// Adds the next record.
    pub(super) fn add(&mut self, record: &Record, name_of: &dyn Fn(Slot, Incarnation) -> String) {
        for failure in PastFailure::all_in(record, name_of) {
            self.0.insert(failure.id, TrackedFailure { failure, recorded_at: record.index });
        }
        while self.0.len() > MAX_FAILURES {
            self.0.pop_first();
        }
        // The JOIN record of a host that ran for long is gone, but its RECOVERED record has the name too.
        if record.decision.kind == DECIDE_RECOVERED
            && let Some(kept) = self.0.values_mut().rfind(|kept| kept.failure.id.slot == record.decision.slot)
            && kept.failure.host.is_empty()
        {
            kept.failure.host = untext(&record.decision.name);
        }
    }

    /// A failure that should be recorded again, now that `newest` is the newest record.
    pub(super) fn due(&self, newest: Epoch, log_blocks: u64) -> Option<&PastFailure> {
        let is_due = |kept: &&TrackedFailure| log_blocks >= MIN_LOG_BLOCKS && newest.saturating_sub(kept.recorded_at) >= log_blocks / 2;
        self.0.values().find(is_due).map(|kept| &kept.failure)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use luna_format::cluster::{DECIDE_EVICT, DECIDE_LEAVE, Decision, text};

    const LOG_BLOCKS: usize = 1024;

    #[test]
    fn the_newest_failures_survive_many_turns_of_the_ring() {
        let record = |index: usize, decision: Decision| Record { index: index as u64, decision, ..Record::genesis() };
        let evict = Decision { text: text("no heartbeat"), ..Decision::new(DECIDE_EVICT, 3, 1, 0) }.at(1 << 41);
        let recovered = Decision { name: text("kvm3"), ..Decision::new(DECIDE_RECOVERED, 3, 1, 0) };
        let mut log = [evict, recovered].repeat(40);
        // A host that mounts knows only the records that the ring still has.
        let mount = |log: &[Decision]| {
            let mut failures = Failures::default();
            for (index, decision) in log.iter().enumerate().skip(log.len().saturating_sub(LOG_BLOCKS)) {
                failures.add(&record(index, *decision), &|_, _| String::new());
            }
            failures
        };
        while log.len() < 5 * LOG_BLOCKS {
            log.extend([Decision::new(DECIDE_LEAVE, 0, 1, 0); 100]);
            let mut failures = mount(&log);
            while let Some(decision) = failures.due(log.len() as u64 - 1, LOG_BLOCKS as u64).map(|failure| failure.encode(0, 1)) {
                failures.add(&record(log.len(), decision), &|_, _| String::new());
                log.push(decision);
            }
        }
        let kept: Vec<PastFailure> = mount(&log).0.into_values().map(|kept| kept.failure).collect();
        let expected = |n: u64| PastFailure {
            id: FailureId { record: 2 * n, slot: 3 },
            time_ms: Some(1 << 41),
            host: "kvm3".into(),
            reason: "no heartbeat".into(),
        };
        assert_eq!(kept, (8..40).map(expected).collect::<Vec<_>>());
        assert!(log.iter().filter_map(PastFailure::decode).count() <= log.len() / 16);
    }
}
