//! Admits hosts: decides on JOIN, ENTER and LEAVE, and which free slots can be used.
//!
//! Admission has two steps. A host with a heartbeat in a free slot gets the slot. Hosts that then write heartbeats as their
//! new incarnation enter, all in one decision, because each ENTER is a new view. `discover.rs` is the side of the host that
//! joins.

use super::{Core, Phase};
use crate::types::*;
use luna_format::cluster::*;
use luna_format::{Incarnation, Slot};

/// ENTER of all `slots` (bit = slot). `slot` is one of them.
fn enter_decision((slot, incarnation): (Slot, Incarnation), slots: u64, by: Slot) -> Decision {
    Decision { argument: slots, ..Decision::new(DECIDE_ENTER, slot, incarnation, by) }
}

impl Core {
    pub(super) fn decision_for_self(&self) -> Option<Decision> {
        match (self.phase, self.me) {
            (Phase::Claimed(s, _), _) if self.membership.slot(s).state == SLOT_FREE => {
                let mut d = Decision::new(DECIDE_JOIN, s, self.membership.slot(s).incarnation + 1, s);
                d.host_id = self.cfg.host_id;
                d.argument = self.cfg.nonce;
                d.name = text(&self.cfg.name);
                Some(d)
            }
            (Phase::Member, Some((s, i))) if self.awaits_restart => Some(self.restart_decision(s, i)),
            (Phase::Member, Some((s, i))) if self.journal_clean && !self.membership.has_journal_to_replay(s) => {
                Some(Decision::new(DECIDE_LEAVE, s, i, s))
            }
            // No member is left to admit this host.
            (Phase::Member, Some((s, i))) if !self.has_entered() && !self.leave_requested => {
                let gone = |(s, _): (Slot, Incarnation)| self.monitor.suspicion(s, &self.cfg.timing).is_some();
                self.membership.in_state(&self.cfg.layout, SLOT_MEMBER).all(gone).then(|| enter_decision((s, i), 1 << s, s))
            }
            _ => None,
        }
    }

    /// JOIN or ENTER of other hosts.
    pub(super) fn admission_decision(&mut self) -> Option<Decision> {
        if self.phase != Phase::Member || !self.is_acting() {
            return None;
        }
        let by = self.register()?;
        let layout = self.cfg.layout;
        if let Some(d) = self.membership.in_state(&layout, SLOT_FREE).find_map(|(s, i)| self.join_decision(s, i + 1, by)) {
            return Some(d);
        }
        let beats = |(s, i): &(Slot, Incarnation)| {
            let beat = self.monitor.beat_of(*s, *i).is_some_and(|b| b.state == BEAT_MEMBER);
            beat && self.monitor.silent_ms(*s) < 2 * self.cfg.timing.beat_ms
        };
        let ready: Vec<(Slot, Incarnation)> = self.membership.in_state(&layout, SLOT_JOINED).filter(beats).collect();
        let Some(first) = ready.first().copied() else {
            self.enter_delayed_since = None;
            return None;
        };
        self.has_heard_all().then(|| enter_decision(first, ready.iter().fold(0, |all, (s, _)| all | 1 << s), by))
    }

    /// JOIN for the host whose heartbeat is in the free slot `s`, if there is one. A message is not enough: any host
    /// that can read the LUN could send it, and the slot would stay in use until it is evicted and fenced.
    ///
    /// A host that joins uses only the front. If that has moved since it read the map, it reads the map again.
    fn join_decision(&self, s: Slot, incarnation: Incarnation, by: Slot) -> Option<Decision> {
        let seen = self.monitor.get(s).filter(|seen| seen.has_changed && self.monitor.silent_ms(s) < 2 * self.cfg.timing.beat_ms)?;
        let b = seen.beat.as_ref().filter(|b| b.state == BEAT_JOINING && WireVersions::of(b).meets(self.cfg.wire))?;
        if u64::from(b.map) < self.membership.record.map.front {
            return None;
        }
        let name = beat_name(b);
        let nonce = b.nonce;
        let is_duplicate = |(s, i): (Slot, Incarnation)| {
            let known = self.names.get(&s).is_some_and(|n| n.incarnation == i && n.name == name);
            known || self.membership.slot(s).nonce == nonce || self.monitor.beat_of(s, i).is_some_and(|b| beat_name(b) == name)
        };
        if self.membership.owners(&self.cfg.layout).any(is_duplicate) {
            return None;
        }
        Some(Decision { host_id: b.host_id, argument: nonce, name: b.name, ..Decision::new(DECIDE_JOIN, s, incarnation, by) })
    }

    /// Whether all members were heard from recently. In a new view no lock is granted before each member has confirmed
    /// it, so one stopped member would block all hosts, and they would evict it. New hosts wait for as long as it may be silent.
    fn has_heard_all(&mut self) -> bool {
        let t = self.cfg.timing;
        // A member without the LUN, but with a connection, receives the new view over the connection.
        let heard =
            |(s, _): (Slot, Incarnation)| self.monitor.owner_silent_ms(s) < 2 * t.beat_ms + t.beat_ms / 2 || self.monitor.is_cut_off(s, &t);
        let unheard = self.membership.in_state(&self.cfg.layout, SLOT_MEMBER).filter(|member| Some(*member) != self.me && !heard(*member));
        // On a slow LUN, some member is always slightly late.
        let limit_of = |(slot, _)| {
            let has_outage = self.monitor.owner_silent_ms(slot) >= t.lease_ms / 2;
            t.lease_ms.max(if has_outage { self.monitor.bounds(slot, &t).away_ms } else { 0 })
        };
        let Some(limit_ms) = unheard.map(limit_of).max() else {
            self.enter_delayed_since = None;
            return true;
        };
        self.now >= *self.enter_delayed_since.get_or_insert(self.now) + limit_ms
    }

    /// Whether a free slot can be used: it has no live claim of another host, and its last owner has finished. A claim
    /// may be left over from a host that was admitted in another slot. It must not block the slot for W; otherwise,
    /// with as many hosts as slots, the last hosts would wait. Once a process writes heartbeats as a member, it has no
    /// write to a claimed register in flight, and sends no more.
    pub(super) fn is_available(&self, s: Slot) -> bool {
        let left_behind = self.monitor.beat(s).is_some_and(|b| self.monitor.has_joined(b.nonce));
        (left_behind || !self.has_live_claim(s)) && !self.is_being_left(s)
    }

    /// Whether the slot's last owner has left, but may still have a write of its register in flight. (Another host can
    /// complete its LEAVE.) It ends this state with a free heartbeat block, or by silence for W.
    fn is_being_left(&self, s: Slot) -> bool {
        let x = self.membership.slot(s);
        let left = x.state == SLOT_FREE && x.died_epoch > 0 && self.monitor.beat_of(s, x.incarnation).is_some();
        left && self.monitor.silent_ms(s) < self.wait_ms(s)
    }

    /// Whether another host has a claim on the slot that is not older than W.
    pub(super) fn has_live_claim(&self, s: Slot) -> bool {
        let claim = self.monitor.beat(s).filter(|b| b.state == BEAT_JOINING && b.nonce != self.cfg.nonce);
        claim.is_some() && self.monitor.silent_ms(s) < self.wait_ms(s)
    }
}
