//! Lets only one host at a time run the fence command (`fence_cmd`), which powers off a failed host.
//!
//! The acting member may change while the command runs. A second command would interfere with the first, and could power off the host after
//! it has come back. So each host announces in its heartbeat which failed hosts it is powering off ([`Beat::switches_off`]):
//!
//! 1. It waits until no other host announces the same victim.
//! 2. It announces the victim, and reads all heartbeats again after its own has reached the LUN.
//! 3. If there is still no other announcement, it starts the command. Otherwise the host in the higher slot backs off.
//!
//! The FENCED record publishes the result. An announcement is valid until its host has been silent for its lease, by which time that host
//! has killed its command.
//!
//! Invariant: two hosts never run the command for the same victim concurrently, because the host whose announcement reached the LUN later
//! reads the other one.
//! Exceptions:
//!
//! - A host without any slot has no heartbeat: if failed hosts own all slots, two hosts that mount at the same moment may both run it.
//! - After a path failure, a kernel may resend an old heartbeat, which hides the announcement until the next heartbeat.

use super::turns::Turn;
use super::{Core, Phase};
use crate::membership::Membership;
use crate::types::*;
use luna_format::cluster::*;
use luna_format::{Epoch, Incarnation, Slot};

/// Whether the incarnation still has to be fenced.
fn needs_fencing(m: &Membership, (slot, incarnation): (Slot, Incarnation)) -> bool {
    let s = m.slot(slot);
    s.incarnation == incarnation && matches!(s.state, SLOT_MEMBER | SLOT_JOINED | SLOT_EVICTED)
}

impl Core {
    /// This host wants to power off a failed host.
    pub(super) fn request_power_off(&mut self, host: (Slot, Incarnation)) {
        if self.register().is_some() && needs_fencing(&self.membership, host) {
            self.turns.0.entry(host).or_insert(Turn::Waiting);
        }
    }

    /// Advances the arbitration that decides which host runs the fence command.
    pub(super) fn arbitrate_power_off(&mut self) {
        let mut turns = std::mem::take(&mut self.turns);
        if let Some(me) = self.register().filter(|_| !turns.0.is_empty()) {
            let before = turns.announced_slots();
            turns.0.retain(|host, _| needs_fencing(&self.membership, *host));
            turns.advance(me, self.monitor.read_ms(), |slot| self.other_powering_off(slot));
            if turns.announced_slots() != before {
                self.next_beat = self.now;
            }
            let period = self.cfg.timing.beat_ms;
            let soon = |turn: &Turn| match turn {
                Turn::Waiting => Some(period),
                Turn::Announced { .. } => Some(period / 4),
                Turn::Granted => None,
            };
            if let Some(age_ms) = turns.0.values().filter_map(soon).min() {
                self.read_beats_soon(age_ms);
            }
            self.turns = turns;
        }
    }

    /// The lowest slot of another host that is powering off the host in `slot`.
    fn other_powering_off(&self, slot: Slot) -> Option<Slot> {
        let announces = |s: &Slot| {
            let beat = self.monitor.beat(*s).filter(|b| b.nonce != self.cfg.nonce && b.switches_off >> slot & 1 == 1);
            beat.is_some() && self.monitor.silent_ms(*s) < self.monitor.bounds(*s, &self.cfg.timing).lease_ms
        };
        (0..self.cfg.layout.slots).find(announces)
    }

    /// Whether this host may run the fence command for a failed host at the time `now`. Poll this while the command runs, and kill the
    /// command as soon as the answer changes.
    pub fn may_switch_off(&self, slot: Slot, incarnation: Incarnation, now: Ms) -> SwitchOff {
        if !needs_fencing(&self.membership, (slot, incarnation)) || self.has_withdrawn(slot, incarnation) {
            return SwitchOff::Settled;
        }
        let has_slot = self.register().is_some();
        // A host without a slot has no lease, so it may act only if no other host is alive.
        let is_alive = |(s, _)| self.monitor.owner_silent_ms(s) < self.wait_ms(s);
        let is_alone = || self.is_available(slot) && !self.membership.owners(&self.cfg.layout).any(is_alive);
        let may_act = if has_slot { self.register_until().is_some_and(|end| end > now) } else { is_alone() };
        if !may_act || matches!(self.phase, Phase::Idle | Phase::Leaving | Phase::Ended) {
            return SwitchOff::Stopped;
        }
        // The victim's heartbeat resumed before it was evicted.
        let is_alive = self.membership.is_owner(slot, incarnation) && self.monitor.suspicion(slot, &self.cfg.timing).is_none();
        if self.phase == Phase::Member && is_alive {
            return SwitchOff::Stopped;
        }
        if let Some(is_same_host) = self.is_back(slot, incarnation) {
            return if is_same_host { SwitchOff::IsBack } else { SwitchOff::NameIsTaken };
        }
        if self.is_spared(slot, incarnation) {
            return SwitchOff::Spared;
        }
        let has_turn =
            if has_slot { self.turns.0.get(&(slot, incarnation)) == Some(&Turn::Granted) } else { self.other_powering_off(slot).is_none() };
        if has_turn { SwitchOff::Now } else { SwitchOff::Wait }
    }

    /// Whether the failed host was listed before this one joined, and has not been seen to write to this LUN.
    fn is_spared(&self, slot: Slot, incarnation: Incarnation) -> bool {
        let counter = self.monitor.beat_of(slot, incarnation).map(|beat| beat.counter);
        let is_unseen = |spared: &Spared| counter.is_none() || counter == spared.counter;
        self.doubts.spared.iter().any(|spared| spared.slot == slot && spared.incarnation == incarnation && is_unseen(spared))
    }

    /// Detects that a host with the ID or name of the failed one is running again, so that the command would power it off. Returns
    /// `Some(true)` if the host ID matches, and `Some(false)` if only the name does.
    fn is_back(&self, slot: Slot, incarnation: Incarnation) -> Option<bool> {
        let failed = self.membership.slot(slot);
        let name = self.name_of(slot, incarnation);
        let match_host = |id: [u8; 16], other: &str| {
            if id == failed.host_id { Some(true) } else { (!name.is_empty() && other == name).then_some(false) }
        };
        let end = |x: &SlotState| if x.died_epoch == 0 { Epoch::MAX } else { x.died_epoch };
        // Two members never have the same name, so the one that failed later has joined later.
        let newer = |s: &Slot| *s != slot && self.membership.slot(*s).state != SLOT_FREE && end(self.membership.slot(*s)) > end(failed);
        let slots = || 0..self.cfg.layout.slots;
        let in_records = slots().filter(newer).filter_map(|s| {
            let x = self.membership.slot(s);
            match_host(x.host_id, &self.name_of(s, x.incarnation))
        });
        // A host that is mounting the volume right now is in no record yet.
        let joins = |s: Slot| {
            let seen = self.monitor.get(s).filter(|x| x.has_changed && self.monitor.silent_ms(s) < self.cfg.timing.lease_ms)?;
            let beat = seen.beat.as_ref().filter(|b| b.state == BEAT_JOINING && b.nonce != failed.nonce)?;
            match_host(beat.host_id, &beat_name(beat))
        };
        // A matching host ID takes precedence, because only that can show that the earlier I/O has ended. The caller decides if it does.
        match_host(self.cfg.host_id, &self.cfg.name).into_iter().chain(in_records).chain(slots().filter_map(joins)).max()
    }
}
