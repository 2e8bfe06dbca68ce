//! Passes the membership of a host from one process to the next (`luna restart`).
//!
//! The successor has the nonce of its predecessor. It renews the lease as the incarnation that it finds in the log, and proposes RESTART,
//! which Paxos orders against EVICT. Only then does it report that it has joined.
//!
//! Invariants:
//! - A successor never joins or claims a slot. If its predecessor was evicted, the carried locks are void, so it stops.
//! - Every successor that reports [`Output::Joined`] has an incarnation of its own, even if an earlier one has died halfway.

use super::{Core, Lease, Op};
use crate::types::{Input, LeaseState, Output, StopCause};
use luna_format::cluster::{DECIDE_RESTART, Decision, GIVES_GRACE, RESTARTING, SLOT_MEMBER, text};
use luna_format::{Incarnation, Slot};

impl Core {
    pub(super) fn announce_restart(&mut self, is_restarting: bool) {
        self.restart_announced_ms = is_restarting.then_some(self.now);
        self.beat_flags = self.beat_flags & !RESTARTING | if is_restarting { RESTARTING } else { 0 };
        // The heartbeat needs a later time than any without the flag.
        self.next_beat = self.now + 1;
    }

    /// Whether this process may exit now and leave its membership to a successor. The caller must not step the core in between.
    pub fn may_hand_over(&self) -> bool {
        let is_announced = self.restart_announced_ms.is_some_and(|since| self.own_beats.written > since);
        let is_writing = self.requests.has(|op| matches!(op, Op::Beat { .. } | Op::PxWrite | Op::LogWrite));
        is_announced && !is_writing && self.membership.dead().is_empty() && matches!(self.lease_state(), LeaseState::Active { .. })
    }

    /// How long the other members wait for the heartbeats of this host during a restart.
    pub fn restart_grace_ms(&self) -> u64 {
        let timing = &self.cfg.timing;
        let is_granted = self.other_members().all(|(slot, _)| self.monitor.has_flag(slot, GIVES_GRACE));
        if is_granted { timing.fenced_away_ms.max(timing.lease_ms) } else { timing.lease_ms }
    }

    /// Whether a request is in flight, or will be repeated because it has failed.
    pub fn waits_for_lun(&self) -> bool {
        self.phase != super::Phase::Ended && (!self.is_quiet() || self.reads_fail || self.beats_fail_since.is_some())
    }

    /// The name of another member that has missed its heartbeats. A restart would have to wait for it.
    pub fn late_member(&self) -> Option<String> {
        let is_late = |(slot, _): &(Slot, Incarnation)| self.monitor.is_late(*slot, &self.cfg.timing);
        let mut others = self.membership.in_state(&self.cfg.layout, SLOT_MEMBER).filter(|member| Some(*member) != self.me);
        others.find(is_late).map(|(slot, incarnation)| self.name_of(slot, incarnation))
    }

    pub(super) fn resume(&mut self, out: &mut Vec<Output>) {
        self.awaits_restart = true;
        self.announce_restart(true);
        self.own_beats.inherit(self.now);
        self.handle_input(Input::Start, out);
    }

    /// Reading the log makes a successor the owner of its slot, unless the log no longer lists its nonce.
    pub(super) fn require_predecessor(&mut self, out: &mut Vec<Output>) {
        if self.log_read_ms.is_some() {
            self.stop_silently(StopCause::Evicted, "this host was evicted during the restart".into(), out);
        }
    }

    pub(super) fn restart_decision(&self, slot: Slot, incarnation: Incarnation) -> Decision {
        Decision {
            argument: self.cfg.nonce,
            name: text(&self.cfg.name),
            text: text(env!("CARGO_PKG_VERSION")),
            ..Decision::new(DECIDE_RESTART, slot, incarnation + 1, slot)
        }
    }

    /// Becomes the next incarnation if RESTART was chosen. Another host may have completed the proposal.
    pub(super) fn follow_restart(&mut self) {
        let Some((slot, incarnation)) = self.me.filter(|_| self.awaits_restart) else { return };
        if self.membership.is_member(slot, incarnation + 1) && self.membership.slot(slot).nonce == self.cfg.nonce {
            self.me = Some((slot, incarnation + 1));
            self.awaits_restart = false;
            self.next_beat = self.now;
            self.next_ask = 0;
            self.proposal.stop(self.now);
            // The other hosts need a heartbeat of the new incarnation before they accept its connections.
            self.lease = Lease::default();
        }
    }

    /// Whether another member is restarting and has not connected again. Its VMs wait until this host has read its record and heartbeat.
    pub(super) fn awaits_successor(&self) -> bool {
        let is_away = |member @ (slot, _): (Slot, Incarnation)| {
            let is_recent = self.monitor.owner_silent_ms(slot) < self.cfg.timing.lease_ms;
            Some(member) != self.me && self.monitor.is_restarting(slot) && self.monitor.connectivity() >> slot & 1 == 0 && is_recent
        };
        self.membership.in_state(&self.cfg.layout, SLOT_MEMBER).any(is_away)
    }
}
