//! Tracks the TCP connections to other hosts as evidence for failure detection.
//!
//! Invariant: a connection failure only shortens the time for which a host may be silent on the LUN. It never evicts a host whose
//! heartbeats continue, because two heartbeats clear the suspicion.

use crate::types::{LinkState, Ms};
use luna_format::Slot;
use std::collections::BTreeMap;

/// A connection failure that makes a host suspect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LinkFailure {
    /// The peer has closed or reset the connection.
    Reset,
    /// It has reset the connection after an interruption, during which a live peer gives up the connection too.
    LateReset,
    /// It also refuses new connections.
    Refused,
    /// The peer's kernel acknowledges nothing.
    Mute,
}

/// A suspicion that later heartbeats can clear.
#[derive(Clone, Copy, Debug)]
struct Suspicion {
    failure: LinkFailure,
    at_ms: Ms,
    /// Heartbeats seen since then.
    beats: u8,
}

impl Suspicion {
    /// One heartbeat may have been in flight when the process exited.
    fn is_refuted(&self) -> bool {
        self.beats >= 2
    }
}

/// The connections to all slots.
#[derive(Clone, Debug, Default)]
pub(crate) struct Links {
    /// Slots whose host answers on a connection, as a bitmap.
    up: u64,
    /// When the connection to a slot ended. A short interruption has no effect.
    down: BTreeMap<Slot, Ms>,
    suspicions: BTreeMap<Slot, Suspicion>,
    /// The first refusal since the last connection. It is kept after heartbeats have shown that it comes from a firewall.
    refusals: BTreeMap<Slot, Suspicion>,
}

impl Links {
    /// The connection to slot `s` has changed.
    pub(crate) fn update(&mut self, s: Slot, state: LinkState, now: Ms) {
        if state == LinkState::Up {
            self.forget(s);
            self.up |= 1 << s;
            return;
        }
        if state == LinkState::Refused {
            self.refusals.entry(s).or_insert(Suspicion { failure: LinkFailure::Refused, at_ms: now, beats: 0 });
        }
        let failure = match (state, self.failure(s)) {
            (LinkState::Reset, None) if self.is_up(s) || !self.down.contains_key(&s) => Some(LinkFailure::Reset),
            (LinkState::Reset, None | Some(LinkFailure::Mute)) => Some(LinkFailure::LateReset),
            // Without an earlier reset it means little: a firewall may always have refused the connection.
            (LinkState::Refused, Some(LinkFailure::Reset | LinkFailure::LateReset)) => Some(LinkFailure::Refused),
            (LinkState::Mute, None) => Some(LinkFailure::Mute),
            _ => None,
        };
        if let Some(failure) = failure {
            self.suspicions.insert(s, Suspicion { failure, at_ms: now, beats: 0 });
        }
        if self.is_up(s) {
            self.down.insert(s, now);
        }
        self.up &= !(1 << s);
    }

    /// The slot has a new owner: the connection belonged to the previous one.
    pub(crate) fn forget(&mut self, s: Slot) {
        self.up &= !(1 << s);
        self.down.remove(&s);
        self.suspicions.remove(&s);
        self.refusals.remove(&s);
    }

    /// Turns a reset into a [`LinkFailure::LateReset`].
    pub(crate) fn excuse_reset(&mut self, s: Slot) {
        if let Some(suspicion) = self.suspicions.get_mut(&s).filter(|suspicion| suspicion.failure == LinkFailure::Reset) {
            suspicion.failure = LinkFailure::LateReset;
        }
    }

    /// This host could not observe the others for a while. What made its own requests fail may also have cut its connections.
    pub(crate) fn forget_mute(&mut self) {
        self.suspicions.retain(|_, n| n.failure != LinkFailure::Mute);
    }

    /// The owner of the slot has written a heartbeat. `previous_read_ms` is when the preceding read was issued.
    pub(crate) fn heartbeat_seen(&mut self, s: Slot, previous_read_ms: Ms, period_ms: Ms) {
        for suspicion in [&mut self.suspicions, &mut self.refusals].into_iter().filter_map(|all| all.get_mut(&s)) {
            suspicion.beats = suspicion.beats.saturating_add(u8::from(previous_read_ms >= suspicion.at_ms + period_ms));
        }
        if self.suspicions.get(&s).is_some_and(Suspicion::is_refuted) {
            self.suspicions.remove(&s);
        }
    }

    /// Whether the host's kernel answers, but nothing listens on the daemon's port, as after a reboot.
    pub(crate) fn is_refusing(&self, s: Slot) -> bool {
        self.refusals.get(&s).is_some_and(|refusal| !refusal.is_refuted())
    }

    /// When the current failure of the connection was reported.
    pub(crate) fn failed_ms(&self, s: Slot) -> Option<Ms> {
        self.suspicions.get(&s).map(|suspicion| suspicion.at_ms)
    }

    /// Whether the host answers on a connection.
    pub(crate) fn is_up(&self, s: Slot) -> bool {
        self.up >> s & 1 == 1
    }

    /// Slots whose host answers on a connection, as a bitmap.
    pub(crate) fn up(&self) -> u64 {
        self.up
    }

    /// When the connection to the slot ended; `None` if there is one, or never was.
    pub(crate) fn ended_ms(&self, s: Slot) -> Option<Ms> {
        self.down.get(&s).copied()
    }

    /// The connection failure that makes the host in this slot suspect, if any.
    pub(crate) fn failure(&self, s: Slot) -> Option<LinkFailure> {
        self.suspicions.get(&s).map(|n| n.failure)
    }

    /// All suspect slots, with their connection failures.
    pub(crate) fn failures(&self) -> impl Iterator<Item = (Slot, LinkFailure)> {
        self.suspicions.iter().map(|(s, n)| (*s, n.failure))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BEAT_MS: Ms = 400;

    #[test]
    fn two_later_heartbeats_end_a_doubt() {
        for is in [LinkState::Reset, LinkState::Mute] {
            let mut links = Links::default();
            links.update(3, LinkState::Up, 100);
            links.update(3, is, 1000);
            assert!(links.failure(3).is_some() && !links.is_up(3) && links.ended_ms(3) == Some(1000));
            links.heartbeat_seen(3, 1000, BEAT_MS);
            links.heartbeat_seen(3, 1400, BEAT_MS);
            assert!(links.failure(3).is_some(), "the first one may have been in flight when the connection ended");
            links.heartbeat_seen(3, 1800, BEAT_MS);
            assert_eq!(links.failure(3), None, "{is:?}");
        }
    }

    #[test]
    fn a_refusal_counts_only_after_a_reset() {
        let mut links = Links::default();
        links.update(3, LinkState::Refused, 1);
        assert_eq!(links.failure(3), None, "it was never connected");
        links.update(3, LinkState::Reset, 2);
        links.update(3, LinkState::Refused, 3);
        assert_eq!(links.failure(3), Some(LinkFailure::Refused));
        links.update(3, LinkState::Up, 4);
        assert_eq!((links.failure(3), links.up()), (None, 1 << 3));
    }

    /// A switch has failed, and the LUN was away with it.
    #[test]
    fn an_outage_of_this_host_is_no_sign_against_others() {
        let mut links = Links::default();
        links.update(1, LinkState::Mute, 5);
        links.update(2, LinkState::Reset, 5);
        links.forget_mute();
        assert!(links.failures().eq([(2, LinkFailure::Reset)]));
    }
}
