//! Tracks the fence and replay requests that the core has issued for failed hosts.
//!
//! Invariant: for each incarnation, at most one fence request and one replay request are outstanding. A successful request is not repeated,
//! except for a reservation fence that started before EVICT. Neither rule holds for a fence that was forgotten, even while it is running:
//! `forget_fences` drops all fences, and each new record drops those of hosts that are neither members nor failed.
//!
//! `takeover.rs` decides when to issue the requests.

use crate::membership::Membership;
use crate::types::{FenceMethod, Ms};
use luna_format::{Incarnation, Slot};
use std::collections::BTreeMap;

/// One incarnation of a slot.
type Host = (Slot, Incarnation);

/// The state of a request to the caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RequestState<T> {
    Running,
    /// Running since before the host was evicted.
    Early,
    /// To be repeated at this time.
    Failed(Ms),
    Done(T),
}

/// Whether the request must be issued now, for the first time or again.
fn is_due<T>(request: Option<&RequestState<T>>, now: Ms) -> bool {
    match request {
        None => true,
        Some(RequestState::Failed(retry_at)) => now >= *retry_at,
        Some(RequestState::Running | RequestState::Early | RequestState::Done(_)) => false,
    }
}

/// The progress of this host's fence and replay requests.
#[derive(Debug, Default)]
pub(super) struct Recovery {
    fences: BTreeMap<Host, RequestState<FenceMethod>>,
    /// With the first batch that each journal lacked.
    replays: BTreeMap<Host, RequestState<u64>>,
    /// The error of the last replay, which stays while the next one runs.
    pub(super) replay_errors: BTreeMap<Host, String>,
    /// When this host knew that the EVICT record of a failed host was on the LUN.
    evicted_ms: BTreeMap<Host, Ms>,
}

impl Recovery {
    /// Follows a new record: notes new evictions, and drops what is known about hosts that are recovered.
    pub(super) fn apply_record(&mut self, m: &Membership, now: Ms) {
        let dead = m.dead();
        let is_dead = |h: &Host| dead.iter().any(|d| (d.slot, d.incarnation) == *h);
        self.fences.retain(|host @ &(slot, incarnation), _| is_dead(host) || m.is_member(slot, incarnation));
        self.replays.retain(|h, _| is_dead(h));
        self.replay_errors.retain(|h, _| is_dead(h));
        self.evicted_ms.retain(|h, _| is_dead(h));
        for host in dead.iter().filter(|d| !d.fenced).map(|d| (d.slot, d.incarnation)) {
            // A host that was fenced as a member may have registered its reservation key again: fence it again.
            if !self.evicted_ms.contains_key(&host) {
                match self.fences.get(&host) {
                    Some(RequestState::Done(FenceMethod::Reservation)) => drop(self.fences.remove(&host)),
                    Some(RequestState::Running) => drop(self.fences.insert(host, RequestState::Early)),
                    _ => {}
                }
            }
            self.evicted_ms.entry(host).or_insert(now);
        }
    }

    /// Returns whether the caller must fence this host now. If so, marks the request as running.
    pub(super) fn request_fence(&mut self, host: Host, now: Ms) -> bool {
        let is_due = is_due(self.fences.get(&host), now);
        if is_due {
            self.fences.insert(host, RequestState::Running);
        }
        is_due
    }

    /// The caller has fenced the host, or must try again at the time in `Err`. An operator may confirm that the host is off while an attempt to
    /// fence it still runs. So a result that is stronger than `Lease` is never replaced.
    pub(super) fn fence_done(&mut self, host: Host, result: Result<FenceMethod, Ms>) {
        if self.fences.get(&host) == Some(&RequestState::Early) && result == Ok(FenceMethod::Reservation) {
            self.fences.remove(&host);
        } else if self.fenced_by(host).is_none_or(|method| method == FenceMethod::Lease) {
            self.fences.insert(host, result.map_or_else(RequestState::Failed, RequestState::Done));
        }
    }

    /// The method that has fenced the host.
    pub(super) fn fenced_by(&self, host: Host) -> Option<FenceMethod> {
        if let Some(RequestState::Done(method)) = self.fences.get(&host) { Some(*method) } else { None }
    }

    /// The host has confirmed that it stopped: this ends a wait for its lease.
    pub(super) fn confirm_stopped(&mut self, host: Host) {
        if self.fenced_by(host) == Some(FenceMethod::Lease) {
            self.fences.insert(host, RequestState::Done(FenceMethod::Acknowledged));
        }
    }

    /// Forgets all fences. Other hosts may have used the slots since.
    pub(super) fn forget_fences(&mut self) {
        self.fences.clear();
    }

    /// When this host knew that the EVICT record of the host was on the LUN.
    pub(super) fn evicted_ms(&self, host: Host) -> Option<Ms> {
        self.evicted_ms.get(&host).copied()
    }

    /// Returns whether the caller must replay the journal of this host now. If so, marks the request as running.
    pub(super) fn request_replay(&mut self, host: Host, now: Ms) -> bool {
        let is_due = is_due(self.replays.get(&host), now);
        if is_due {
            self.replays.insert(host, RequestState::Running);
        }
        is_due
    }

    /// The caller has replayed the journal, or must try again at the time in `Err`.
    pub(super) fn replay_done(&mut self, host: Host, result: Result<u64, Ms>) {
        match (self.replays.get(&host), result) {
            // The host was recovered meanwhile, or the journal is replayed already.
            (None, Ok(_)) | (Some(RequestState::Done(_)), _) => {}
            (_, result) => {
                self.replays.insert(host, result.map_or_else(RequestState::Failed, RequestState::Done));
            }
        }
    }

    /// The hosts whose journals this host has replayed, each with the end of its journal.
    pub(super) fn replayed(&self) -> impl Iterator<Item = (Host, u64)> {
        self.replays.iter().filter_map(|(host, request)| if let RequestState::Done(end) = request { Some((*host, *end)) } else { None })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use luna_format::cluster::{Record, SLOT_EVICTED, SLOT_FENCED, SLOT_FREE, SLOT_MEMBER};

    const HOST: Host = (3, 7);

    fn state_of_host(state: u32) -> Membership {
        let mut record = Record::genesis();
        (record.slots[3].state, record.slots[3].incarnation) = (state, HOST.1);
        Membership { record, chain: [0; 16] }
    }

    #[test]
    fn an_order_is_repeated_only_after_it_failed() {
        let mut r = Recovery::default();
        r.apply_record(&state_of_host(SLOT_EVICTED), 5);
        assert!(r.request_fence(HOST, 10) && !r.request_fence(HOST, 1000));
        r.fence_done(HOST, Err(2000));
        assert!(!r.request_fence(HOST, 1999) && r.request_fence(HOST, 2000) && r.fenced_by(HOST).is_none());
        r.fence_done(HOST, Ok(FenceMethod::Target));
        assert!(!r.request_fence(HOST, 9000) && r.fenced_by(HOST) == Some(FenceMethod::Target));
        r.apply_record(&state_of_host(SLOT_FENCED), 9000);
        assert!(r.request_replay(HOST, 9000) && !r.request_replay(HOST, 9999));
        r.replay_done(HOST, Err(10_000));
        assert!(!r.request_replay(HOST, 9999) && r.request_replay(HOST, 10_000) && r.replayed().next().is_none());
        r.replay_done(HOST, Ok(12));
        assert!(!r.request_replay(HOST, 99_999) && r.replayed().eq([(HOST, 12)]));
        r.apply_record(&state_of_host(SLOT_FREE), 20_000);
        assert!(r.replayed().next().is_none() && r.fenced_by(HOST).is_none() && r.evicted_ms(HOST).is_none());
    }

    /// A claim fences the old owner of the slot before the log says that it was evicted.
    #[test]
    fn a_reservation_fence_before_evict_is_repeated_after_it() {
        for (method, is_repeated) in [(FenceMethod::Reservation, true), (FenceMethod::Target, false)] {
            let mut r = Recovery::default();
            r.apply_record(&state_of_host(SLOT_MEMBER), 5);
            r.fence_done(HOST, Ok(method));
            r.apply_record(&state_of_host(SLOT_EVICTED), 10);
            assert_eq!(r.request_fence(HOST, 11), is_repeated, "{method:?}");
            r.fence_done(HOST, Ok(method));
            r.apply_record(&state_of_host(SLOT_EVICTED), 20);
            assert!(!r.request_fence(HOST, 21) && r.evicted_ms(HOST) == Some(10), "{method:?}");
        }
    }

    /// The host may have registered again after the order was carried out.
    #[test]
    fn a_reservation_fence_that_was_running_at_evict_does_not_count() {
        for (method, is_repeated) in [(FenceMethod::Reservation, true), (FenceMethod::Target, false)] {
            let mut r = Recovery::default();
            r.apply_record(&state_of_host(SLOT_MEMBER), 5);
            assert!(r.request_fence(HOST, 6));
            r.apply_record(&state_of_host(SLOT_EVICTED), 10);
            assert!(!r.request_fence(HOST, 11), "one order at a time");
            r.fence_done(HOST, Ok(method));
            assert_eq!(r.request_fence(HOST, 12), is_repeated, "{method:?}");
        }
    }

    /// Regression test: the confirmation was lost if an attempt to fence the host failed before the record was written.
    #[test]
    fn a_late_failure_does_not_undo_a_confirmation() {
        let mut r = Recovery::default();
        assert!(r.request_fence(HOST, 10));
        r.fence_done(HOST, Ok(FenceMethod::Lease));
        r.fence_done(HOST, Ok(FenceMethod::Operator));
        for late in [Err(2000), Ok(FenceMethod::Lease)] {
            r.fence_done(HOST, late);
            assert_eq!(r.fenced_by(HOST), Some(FenceMethod::Operator), "{late:?}");
        }
    }

    #[test]
    fn a_host_that_says_it_stopped_ends_only_the_wait_for_its_lease() {
        for (method, then) in [(FenceMethod::Lease, FenceMethod::Acknowledged), (FenceMethod::Command, FenceMethod::Command)] {
            let mut r = Recovery::default();
            r.confirm_stopped(HOST);
            assert!(r.fenced_by(HOST).is_none(), "a request may still run at the target");
            r.fence_done(HOST, Ok(method));
            r.confirm_stopped(HOST);
            assert_eq!(r.fenced_by(HOST), Some(then));
        }
    }
}
