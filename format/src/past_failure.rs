//! The event that keeps a host failure in the membership log after its EVICT record is overwritten.
//!
//! | field of the decision | content |
//! |---|---|
//! | `host_id` | the index of the EVICT record (8 bytes), then the slot of the failed host (2 bytes) |
//! | `argument` | the time of the eviction in milliseconds since 1970; 0 if it is unknown |
//! | `name` | `HOST: REASON`, cut to the size of the field |

use crate::cluster::{DECIDE_EVICT, DECIDE_NOTHING, Decision, EVENT_PAST_FAILURE, Record, text, untext};
use crate::{Epoch, Incarnation, MAX_SLOTS, Slot};

/// Host names contain no spaces, so this cannot be part of one.
const SEPARATOR: &str = ": ";
/// What releases that do not know the event show instead.
const LINE: &str = "an old host failure was copied forward in the history";

/// Identifies a failure. The order is chronological.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FailureId {
    /// The index of the EVICT record.
    pub record: Epoch,
    /// The slot of the failed host.
    pub slot: Slot,
}

/// The eviction of one host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PastFailure {
    /// Which eviction this is.
    pub id: FailureId,
    /// Its time in milliseconds since 1970, if it is known.
    pub time_ms: Option<u64>,
    /// The name of the host; empty if it is unknown.
    pub host: String,
    /// Why the host was evicted.
    pub reason: String,
}

impl PastFailure {
    /// The failures that `record` decides or repeats. `name_of` provides the names of evicted hosts.
    pub fn all_in(record: &Record, name_of: &dyn Fn(Slot, Incarnation) -> String) -> Vec<Self> {
        let decision = &record.decision;
        if decision.kind != DECIDE_EVICT {
            return Self::decode(decision).into_iter().collect();
        }
        let failure = |slot: Slot| Self {
            id: FailureId { record: record.index, slot },
            time_ms: decision.time(),
            host: name_of(slot, record.slots[usize::from(slot)].incarnation),
            reason: untext(&decision.text),
        };
        (0..MAX_SLOTS).filter(|slot| decision.slots() >> slot & 1 == 1).map(failure).collect()
    }

    /// The failure that `decision` repeats, if it is an [`EVENT_PAST_FAILURE`].
    pub fn decode(decision: &Decision) -> Option<Self> {
        if decision.kind != DECIDE_NOTHING || decision.method != EVENT_PAST_FAILURE {
            return None;
        }
        let (record, rest) = decision.host_id.split_first_chunk()?;
        let id = FailureId { record: u64::from_le_bytes(*record), slot: Slot::from_le_bytes(*rest.first_chunk()?) };
        let name = untext(&decision.name);
        let (host, reason) = name.split_once(SEPARATOR).unwrap_or((name.trim_end_matches(':'), ""));
        Some(Self { id, time_ms: Some(decision.event_value()).filter(|ms| *ms != 0), host: host.to_owned(), reason: reason.to_owned() })
    }

    /// The decision with which the host in `slot` repeats this failure.
    pub fn encode(&self, slot: Slot, incarnation: Incarnation) -> Decision {
        let mut host_id = [0; 16];
        host_id[..8].copy_from_slice(&self.id.record.to_le_bytes());
        host_id[8..10].copy_from_slice(&self.id.slot.to_le_bytes());
        Decision {
            method: EVENT_PAST_FAILURE,
            host_id,
            argument: self.time_ms.unwrap_or(0),
            name: text(&format!("{}{SEPARATOR}{}", self.host, self.reason)),
            text: text(LINE),
            ..Decision::new(DECIDE_NOTHING, slot, incarnation, slot)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_host_name_shortens_only_the_reason() {
        for (host_bytes, reason) in [(0, "no heartbeat"), (4, "no heartbeat"), (60, "no"), (62, ""), (63, "")] {
            let id = FailureId { record: 1 << 40, slot: 63 };
            let failure = PastFailure { id, time_ms: Some(1 << 41), host: "h".repeat(host_bytes), reason: "no heartbeat".into() };
            let decision = failure.encode(2, 7).at(1 << 42);
            assert_eq!(untext(&decision.text), LINE);
            assert_eq!(PastFailure::decode(&decision), Some(PastFailure { reason: reason.into(), ..failure }));
        }
    }
}
