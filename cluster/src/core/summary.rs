//! A summary of the membership log for administrators: which hosts have failed and not returned, and whether the volume is full.
//!
//! It is derived only from records that are still in the log, so all hosts agree on it, even those that joined later.
//! Invariant: no decision about members depends on it.

use super::failures::Failures;
use crate::types::{Event, LostHost};
use luna_format::cluster::*;
use luna_format::{Epoch, Incarnation, Slot};
use std::collections::BTreeMap;

#[derive(Clone, Debug, Default)]
pub(super) struct LogSummary {
    /// Index of the newest record that is included.
    pub(super) newest: Epoch,
    /// Hosts that have failed, were recovered, and have not joined since, with the index of the record.
    lost: BTreeMap<String, (Epoch, LostHost)>,
    /// Index of the record that says that the volume is full.
    full: Option<Epoch>,
    /// Index of the record that says that the backing storage of a LUN is full.
    storage_full: Option<Epoch>,
    pub(super) failures: Failures,
}

impl LogSummary {
    /// Adds a record. `name_of` knows the names of hosts; earlier releases do not write them into every record.
    pub(super) fn add(&mut self, r: &Record, log_blocks: u64, name_of: &dyn Fn(Slot, Incarnation) -> String) {
        if r.index <= self.newest {
            return;
        }
        self.newest = r.index;
        self.failures.add(r, name_of);
        let d = &r.decision;
        match (d.kind, d.method) {
            (DECIDE_JOIN, _) | (DECIDE_NOTHING, EVENT_FORGET) => {
                self.lost.remove(&untext(&d.name));
            }
            (DECIDE_RECOVERED, _) => {
                let name = Some(untext(&d.name)).filter(|name| !name.is_empty()).unwrap_or_else(|| name_of(d.slot, d.incarnation));
                // The host may already have rejoined in another slot.
                let mut owners = (0..).zip(&r.slots).filter(|(_, x)| matches!(x.state, SLOT_MEMBER | SLOT_JOINED));
                if !name.is_empty() && !owners.any(|(s, x)| name_of(s, x.incarnation) == name) {
                    let host = LostHost { name: name.clone(), at_ms: d.time().unwrap_or(0), resumes_until_ms: d.resumes_until_ms() };
                    self.lost.insert(name, (r.index, host));
                }
            }
            (DECIDE_NOTHING, EVENT_FULL) => self.full = Some(r.index),
            (DECIDE_NOTHING, EVENT_SPACE) => self.full = None,
            (DECIDE_NOTHING, EVENT_STORAGE_FULL) => self.storage_full = Some(r.index),
            (DECIDE_NOTHING, EVENT_STORAGE_SPACE) => self.storage_full = None,
            _ => {}
        }
        // Forget overwritten records, which a host that joins now would not see either.
        let oldest = (r.index + 1).saturating_sub(log_blocks);
        self.lost.retain(|_, (at, _)| *at >= oldest);
        self.full = self.full.filter(|at| *at >= oldest);
        self.storage_full = self.storage_full.filter(|at| *at >= oldest);
    }

    /// Hosts that have failed and not returned.
    pub(super) fn lost(&self) -> impl Iterator<Item = &LostHost> {
        self.lost.values().map(|(_, host)| host)
    }

    pub(super) fn is_full(&self) -> bool {
        self.full.is_some()
    }

    pub(super) fn is_storage_full(&self) -> bool {
        self.storage_full.is_some()
    }

    /// Whether the log already reflects this event. Several hosts can detect the same condition.
    pub(super) fn is_known(&self, event: &Event) -> bool {
        match event.kind {
            EVENT_FULL => self.is_full(),
            EVENT_SPACE => !self.is_full(),
            EVENT_STORAGE_FULL => self.is_storage_full(),
            EVENT_STORAGE_SPACE => !self.is_storage_full(),
            EVENT_FORGET => !self.lost.contains_key(&event.subject),
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records with these decisions, from index 1 on. Host `b` owns slot 2 while `is_back`.
    fn summary(all: &[Decision], log_blocks: u64, is_back: bool) -> LogSummary {
        let mut summary = LogSummary::default();
        for (n, d) in (1..).zip(all) {
            let mut r = Record { index: n, decision: d.at((1 << 41) + n), ..Record::genesis() };
            (r.slots[2].state, r.slots[2].incarnation) = (if is_back { SLOT_MEMBER } else { SLOT_FREE }, 9);
            summary.add(&r, log_blocks, &|s, i| if (s, i) == (2, 9) { "b".into() } else { format!("{s}.{i}") });
        }
        summary
    }

    fn lost(summary: &LogSummary) -> Vec<(&str, u64)> {
        summary.lost().map(|host| (host.name.as_str(), host.at_ms - (1 << 41))).collect()
    }

    #[test]
    fn a_lost_host_is_missing_until_it_joins_or_is_forgotten() {
        let named = |kind, method, name| Decision { method, name: text(name), ..Decision::new(kind, 1, 7, 0) };
        let recovered = named(DECIDE_RECOVERED, 0, "b");
        assert_eq!(lost(&summary(&[recovered], 100, false)), [("b", 1)]);
        assert_eq!(lost(&summary(&[Decision::new(DECIDE_RECOVERED, 1, 7, 0)], 100, false)), [("1.7", 1)], "by an earlier version");
        assert!(lost(&summary(&[recovered], 100, true)).is_empty(), "it has joined in another slot before");
        for end in [named(DECIDE_JOIN, 0, "b"), named(DECIDE_NOTHING, EVENT_FORGET, "b")] {
            assert!(lost(&summary(&[recovered, end], 100, false)).is_empty());
            assert_eq!(lost(&summary(&[recovered, end, recovered], 100, false)), [("b", 3)], "it fails again");
        }
        let other = named(DECIDE_JOIN, 0, "c");
        assert_eq!(lost(&summary(&[recovered, other], 2, false)), [("b", 1)]);
        assert!(lost(&summary(&[recovered, other], 1, false)).is_empty(), "its record was overwritten: a new host does not know it either");
    }

    #[test]
    fn the_same_event_of_several_hosts_is_told_once() {
        let event = |kind, subject: &str| Event { kind, value: 0, subject: subject.into(), line: "" };
        let event_decision = |method| Decision { method, ..Decision::new(DECIDE_NOTHING, 0, 1, 0) };
        let full = summary(&[event_decision(EVENT_FULL)], 100, false);
        assert!(full.is_full() && full.is_known(&event(EVENT_FULL, "")) && !full.is_known(&event(EVENT_SPACE, "")));
        let again = summary(&[event_decision(EVENT_FULL), event_decision(EVENT_SPACE)], 100, false);
        assert!(!again.is_full() && again.is_known(&event(EVENT_SPACE, "")) && !again.is_known(&event(EVENT_FULL, "")));
        assert!(again.is_known(&event(EVENT_FORGET, "x")) && !again.is_known(&event(EVENT_ROLLBACK, "x")));
    }
}
