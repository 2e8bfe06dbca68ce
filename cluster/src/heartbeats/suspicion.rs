//! Decides how long a member may be silent on the LUN before it is evicted.
//!
//! An eviction costs a host all its VMs and cannot be undone, so it waits until somebody gains from it. Safety never depends on these
//! times, because fencing follows every eviction.
//!
//! | the silent host | is evicted after |
//! |---|---|
//! | has lost its daemon | about a second |
//! | answers nobody | the failover time, or the lease if an application waits |
//! | answers on the network | the same, but only if this host waits for a lock; on a SAN, its paths always get the failover time |
//! | is restarting, or may have shared an outage with this host | the failover time |
//! | cannot be fenced by the storage | the lease, unless the volume has a longer failover time |

use super::{HeartbeatMonitor, SlotHeartbeat, Wait, max_read_gap_ms};
use crate::links::LinkFailure;
use crate::types::{Ms, Timing, Waiter};
use luna_format::Slot;
use luna_format::cluster::{BEAT_LEAVING, BEAT_MEMBER, FENCING_UNTESTED, QUICK_EVICT, RESTARTING};

/// A wait that has not been reported again within this time has ended.
const WAIT_REPORT_MS: Ms = 750;
/// A heartbeat counts as missing only after this multiple of the highest recent latency.
const SLOW_FACTOR: Ms = 4;
/// Even a read-only mount then gives up a host that answers nobody, because the messages to that host pile up.
const MAX_SILENCE_MS: Ms = 3_600_000;
const SLOW_LUN_MS: Ms = 500;
/// The requests from noticing a silent host until its record has been read.
const DECISION_ROUND_TRIPS: Ms = 8;
/// After this many periods without a heartbeat, a member is late.
const LATE_BEATS: Ms = 3;

impl HeartbeatMonitor {
    /// The reason to evict the member in slot `s`; `None` if there is none.
    pub(crate) fn suspicion(&self, s: Slot, t: &Timing) -> Option<&'static str> {
        let path_failover_ms = t.away_ms;
        let t = self.bounds(s, t);
        let silent_ms = self.owner_silent_ms(s);
        let evidence = self.evidence_of_failure(s, &t);
        if silent_ms < t.lease_ms {
            return evidence;
        }
        if t.away_ms <= t.lease_ms {
            return Some("no heartbeat for longer than the lease");
        }
        if evidence.is_some() && !self.is_reached_by_others(s, &t) {
            return evidence;
        }
        let is_failover_over = silent_ms >= t.away_ms;
        let may_be_returning = self.is_restarting(s) || self.is_silent_since_own_outage(s, &t);
        // A read-only mount is not worth the VMs of a host that may still be running.
        let is_needed = !self.is_read_only
            && if is_failover_over {
                self.is_waiting(Waiter::Background)
            } else {
                !may_be_returning && self.is_waiting(Waiter::Application)
            };
        if self.is_connected(s, &t) {
            return (is_needed && silent_ms >= path_failover_ms).then_some("it cannot reach the LUN, and others wait for its locks");
        }
        if !self.has_grace(s) || self.is_waiting(Waiter::Mount) {
            return Some("no heartbeat for longer than the lease");
        }
        if is_failover_over {
            let is_useful = !self.is_read_only || self.is_waiting(Waiter::Application) || silent_ms >= MAX_SILENCE_MS;
            return is_useful.then_some("no heartbeat for longer than the failover time");
        }
        is_needed.then_some("no heartbeat for longer than the lease, and others wait")
    }

    /// Whether this member may get the failover time although it answers nobody.
    fn has_grace(&self, s: Slot) -> bool {
        let is_entitled = self.is_restarting(s) || self.may_have_storage_fencing(s) && !self.has_flag(s, QUICK_EVICT);
        is_entitled && !self.links.is_refusing(s)
    }

    /// Whether this member could be running its VMs in an outage that is still tolerated.
    pub(crate) fn may_be_in_outage(&self, s: Slot, t: &Timing) -> bool {
        let is_serving = self.beat(s).is_some_and(|beat| beat.state == BEAT_MEMBER);
        is_serving && self.has_grace(s) && self.owner_silent_ms(s) < self.bounds(s, t).away_ms
    }

    /// After an outage of the whole site, the links of different hosts do not return at the same moment. A process that has never seen
    /// this member alive may have started during that phase.
    fn is_silent_since_own_outage(&self, s: Slot, t: &Timing) -> bool {
        let Some(seen) = self.get(s) else { return false };
        !seen.has_changed || self.own_outage_end_ms.is_some_and(|end_ms| seen.owner_ms <= end_ms + max_read_gap_ms(t.beat_ms))
    }

    /// What the connection shows, if that allows an eviction before the lease ends.
    fn evidence_of_failure(&self, s: Slot, t: &Timing) -> Option<&'static str> {
        // Heartbeats are one period apart, and are read more often than that while a host is suspect.
        let (limit_ms, why) = match self.links.failure(s)? {
            LinkFailure::Mute if self.wants_quick_eviction(s) && !self.is_reached_by_others(s, t) => {
                (t.lease_ms / 4, "no heartbeat, and its machine does not answer")
            }
            LinkFailure::Mute | LinkFailure::LateReset => return None,
            // A firewall may reset the connection of a host that hangs for a moment. The port of a dead daemon is closed too.
            LinkFailure::Reset if self.has_grace(s) => return None,
            // The port stays open during a restart, and closes if that fails. But a firewall may refuse connections all the time.
            LinkFailure::Reset if self.is_restarting(s) => return None,
            LinkFailure::Refused if self.is_restarting(s) => (t.lease_ms / 4, "its restart has failed"),
            LinkFailure::Refused if self.may_hurry(s) => (t.beat_ms + t.beat_ms / 4, "connection refused and heartbeats missing"),
            LinkFailure::Refused => (2 * t.beat_ms, "connection refused and heartbeats missing"),
            // A live host connects again.
            LinkFailure::Reset if self.links.failed_ms(s).is_some_and(|at| self.read_ms < at + 2 * t.beat_ms) => {
                return None;
            }
            LinkFailure::Reset => (2 * t.beat_ms + t.beat_ms / 2, "connection reset and heartbeats missing"),
        };
        // A host that has been running without the LUN is allowed a short interruption of its network too.
        let is_interrupted = self.links.failure(s) == Some(LinkFailure::Mute) && self.is_cut_off(s, t);
        let limit_ms = limit_ms.max(self.latency_allowance_ms(s, t)).min(t.lease_ms);
        (self.owner_silent_ms(s) >= limit_ms && !is_interrupted).then_some(why)
    }

    /// Whether the last heartbeat in this slot has this bit of `Beat::flags`.
    pub(crate) fn has_flag(&self, s: Slot, flag: u64) -> bool {
        self.beat(s).is_some_and(|beat| beat.flags & flag != 0)
    }

    /// Whether the last heartbeat in this slot has announced a restart.
    pub(crate) fn is_restarting(&self, s: Slot) -> bool {
        self.has_flag(s, RESTARTING)
    }

    /// For how long the heartbeat of slot `s` may be missing only because the LUN is slow.
    fn latency_allowance_ms(&self, s: Slot, t: &Timing) -> Ms {
        let theirs = self.beat(s).map_or(0, |b| Ms::from(b.slow_ms));
        (t.lease_ms / 24).max(SLOW_FACTOR * self.max_latency_ms.max(theirs))
    }

    /// Whether the storage can reject the writes of the host that has written the last heartbeat in this slot.
    fn has_storage_fencing(&self, s: Slot) -> bool {
        self.beat(s).is_some_and(|beat| self.named_at_target(s, beat.incarnation, beat.nonce))
    }

    /// A host can test its fencing only after it has joined, and may start VMs before a heartbeat has carried the result.
    pub(crate) fn may_have_storage_fencing(&self, s: Slot) -> bool {
        self.has_storage_fencing(s) || self.owner_beat(s).is_some_and(|beat| beat.flags & FENCING_UNTESTED != 0)
    }

    /// Whether this host can fence the one in slot `s` at the storage, and knows its heartbeat latency.
    fn may_hurry(&self, s: Slot) -> bool {
        self.can_fence && self.has_storage_fencing(s) && self.beat(s).is_some_and(|beat| beat.slow_ms > 0)
    }

    fn wants_quick_eviction(&self, s: Slot) -> bool {
        self.may_hurry(s) && self.has_flag(s, QUICK_EVICT)
    }

    /// Whether the host in slot `s` answers another live member, according to the heartbeat of that member. One that was silent for a lease
    /// may have failed together with `s`.
    fn is_reached_by_others(&self, s: Slot, t: &Timing) -> bool {
        let reaches_slot = |(m, x): (&Slot, &SlotHeartbeat)| {
            let is_alive = *m != s
                && x.has_changed
                && self.owner_silent_ms(*m) < (t.lease_ms / 4).max(self.latency_allowance_ms(*m, t)).min(t.lease_ms);
            is_alive && x.beat.is_some_and(|b| matches!(b.state, BEAT_MEMBER | BEAT_LEAVING) && b.connectivity >> s & 1 == 1)
        };
        self.slots.iter().any(reaches_slot)
    }

    /// Whether a member is alive, but has not reached the LUN for longer than its lease. SAN paths often recover, so it
    /// is not evicted while no host waits for its locks, unless it has asked for that. Only if the settings allow more time than the lease.
    pub(crate) fn is_cut_off(&self, s: Slot, t: &Timing) -> bool {
        let t = self.bounds(s, t);
        t.away_ms > t.lease_ms && self.owner_silent_ms(s) >= t.lease_ms && self.is_connected(s, &t)
    }

    /// Whether the member has answered this host within the lease, or answers another one. A connection without any data is closed after a
    /// third of the lease.
    fn is_connected(&self, s: Slot, t: &Timing) -> bool {
        let is_recent = self.links.ended_ms(s).is_some_and(|at| self.read_ms < at + t.lease_ms * 2 / 3);
        self.links.is_up(s) || is_recent || self.is_reached_by_others(s, t)
    }

    /// Whether a host that wants to join must give this member more time: it runs, but does not reach the LUN.
    pub(crate) fn may_return(&self, s: Slot, t: &Timing) -> bool {
        let t = self.bounds(s, t);
        self.owner_silent_ms(s) < t.away_ms && self.is_connected(s, &t)
    }

    /// Whether the member has neither written a heartbeat nor answered on the network for a lease.
    pub(crate) fn is_unreachable(&self, s: Slot, t: &Timing) -> bool {
        let t = self.bounds(s, t);
        self.owner_silent_ms(s) >= t.lease_ms && !self.is_connected(s, &t)
    }

    /// Whether the member has missed a few heartbeats, as far as this host or the coordinator has read.
    pub(crate) fn is_late(&self, s: Slot, t: &Timing) -> bool {
        self.known_silence_ms(s) > LATE_BEATS * t.beat_ms
    }

    /// Something on this host waits for a member. The report must be repeated for as long as that lasts.
    pub(crate) fn note_wait(&mut self, waiter: Waiter, now: Ms) {
        let since_ms = self.waits.get(&waiter).filter(|wait| now <= wait.until_ms).map_or(now, |wait| wait.since_ms);
        self.waits.insert(waiter, Wait { since_ms, until_ms: now + WAIT_REPORT_MS });
    }

    /// Whether this kind of waiter, or a more urgent one, was waiting at the given time.
    pub(crate) fn is_reported(&self, waiter: Waiter, at_ms: Ms) -> bool {
        self.waits.range(waiter..).any(|(_, wait)| (wait.since_ms..=wait.until_ms).contains(&at_ms))
    }

    /// A wait counts only together with a read of the heartbeats from the same time.
    fn is_waiting(&self, waiter: Waiter) -> bool {
        self.is_reported(waiter, self.read_ms)
    }

    /// Whether any member may evict this host, and not only the acting one. That may not know of this host's wait, may be read-only, or may
    /// have lost the LUN itself.
    pub(crate) fn is_overdue(&self, s: Slot, t: &Timing) -> bool {
        let bounds = self.bounds(s, t);
        let silent_ms = self.owner_silent_ms(s);
        let is_turn_of_acting_member = (bounds.away_ms..bounds.away_ms + 5 * t.beat_ms).contains(&silent_ms);
        // On a slow LUN, rival proposals abort each other for a long time, so the acting member gets a head start.
        let head_start_ms =
            if self.max_latency_ms < SLOW_LUN_MS { 0 } else { (DECISION_ROUND_TRIPS * self.max_latency_ms).min(t.lease_ms) };
        let is_needed =
            bounds.away_ms > bounds.lease_ms && silent_ms >= bounds.lease_ms + head_start_ms && self.is_waiting(Waiter::Background);
        (is_needed || silent_ms >= 2 * bounds.lease_ms && !is_turn_of_acting_member) && self.suspicion(s, t).is_some()
    }

    /// Whether the member cannot work for the cluster at the moment: it should be evicted, or it does not reach the
    /// LUN.
    pub(crate) fn is_silent(&self, s: Slot, t: &Timing) -> bool {
        self.owner_silent_ms(s) >= self.bounds(s, t).lease_ms || self.suspicion(s, t).is_some()
    }

    /// Whether one of these hosts may have failed, according to its connection. Then the heartbeats are read more often.
    pub(crate) fn has_link_failure(&self, of: impl Fn(Slot) -> bool) -> bool {
        self.links.failures().any(|(s, failure)| of(s) && self.may_hasten_eviction(s, failure))
    }

    fn may_hasten_eviction(&self, s: Slot, failure: LinkFailure) -> bool {
        match failure {
            LinkFailure::Reset | LinkFailure::Refused => true,
            LinkFailure::Mute => self.wants_quick_eviction(s),
            LinkFailure::LateReset => false,
        }
    }
}
