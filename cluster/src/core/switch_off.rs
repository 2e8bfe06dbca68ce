//! Lets one host at a time run the program that switches a failed host off (`fence_cmd`).
//!
//! The acting member may change while the program runs. A second program would disturb the first one, and could switch the host off when it is
//! back already. So each host says in its heartbeat which failed hosts it switches off ([`Beat::switches_off`]):
//!
//! 1. It waits until no other host says so.
//! 2. It says so itself, and reads all heartbeats again after that one has reached the LUN.
//! 3. If still no other host says so, it starts the program. Otherwise the host in the higher slot takes it back.
//!
//! The result needs no message: it is the record FENCED. What a host has said counts until it has been silent for longer than its lease. By
//! then it has ended its program.
//!
//! Invariant: two hosts never run the program for one failed host. The one whose heartbeat was later on the LUN reads that of the other.
//! Exceptions:
//!
//! - Earlier versions of Luna say nothing, and start the program when they act.
//! - A host without any slot has no heartbeat: if failed hosts own all slots, two hosts that mount at the same moment may both run it.
//! - A kernel may write an old heartbeat once more, when a path has failed. This hides the newer one until the next one.

use super::turns::Turn;
use super::{Core, Phase};
use crate::membership::Membership;
use crate::types::*;
use luna_format::cluster::*;
use luna_format::{Epoch, Incarnation, Slot};

/// Whether the incarnation still has to be fenced.
fn is_open(m: &Membership, (slot, incarnation): (Slot, Incarnation)) -> bool {
    let s = m.slot(slot);
    s.incarnation == incarnation && matches!(s.state, SLOT_MEMBER | SLOT_JOINED | SLOT_EVICTED)
}

impl Core {
    /// This host wants to switch off a failed host.
    pub(super) fn want_switch_off(&mut self, host: (Slot, Incarnation)) {
        if self.register().is_some() && is_open(&self.m, host) {
            self.turns.0.entry(host).or_insert(Turn::Waits);
        }
    }

    /// Takes part in the choice of the host that runs the program.
    pub(super) fn take_turns(&mut self) {
        let mut turns = std::mem::take(&mut self.turns);
        if let Some(me) = self.register().filter(|_| !turns.0.is_empty()) {
            let before = turns.said();
            turns.0.retain(|host, _| is_open(&self.m, *host));
            turns.advance(me, self.monitor.read_ms(), |slot| self.other_switching_off(slot));
            if turns.said() != before {
                self.next_beat = self.now;
            }
            let period = self.cfg.timing.beat_ms;
            let soon = |turn: &Turn| match turn {
                Turn::Waits => Some(period),
                Turn::Says { .. } => Some(period / 4),
                Turn::Has => None,
            };
            if let Some(age_ms) = turns.0.values().filter_map(soon).min() {
                self.read_beats_soon(age_ms);
            }
            self.turns = turns;
        }
    }

    /// The lowest slot of another host that switches off the host in `slot`.
    fn other_switching_off(&self, slot: Slot) -> Option<Slot> {
        let says = |s: &Slot| {
            let beat = self.monitor.beat(*s).filter(|b| b.nonce != self.cfg.nonce && b.switches_off >> slot & 1 == 1);
            beat.is_some() && self.monitor.silent_ms(*s) < self.monitor.bounds(*s, &self.cfg.timing).lease_ms
        };
        (0..self.cfg.layout.slots).find(says)
    }

    /// Whether this host may run the program that switches a failed host off, at the time `now`. Ask again all the time while the program runs,
    /// and end it as soon as the answer changes.
    pub fn may_switch_off(&self, slot: Slot, incarnation: Incarnation, now: Ms) -> SwitchOff {
        if !is_open(&self.m, (slot, incarnation)) || self.has_withdrawn(slot, incarnation) {
            return SwitchOff::Settled;
        }
        let has_slot = self.register().is_some();
        // without a slot there is no lease; but then no other host may be alive
        let is_alive = |(s, _)| self.monitor.owner_silent_ms(s) < self.wait_ms(s);
        let is_alone = || self.is_available(slot) && !self.m.owners(&self.cfg.layout).any(is_alive);
        let may_act = if has_slot { self.register_until().is_some_and(|end| end > now) } else { is_alone() };
        if !may_act || matches!(self.phase, Phase::Idle | Phase::Leaving | Phase::Ended) {
            return SwitchOff::Stopped;
        }
        // its heartbeat is back before the log says that it has failed
        let is_alive = self.m.is_owner(slot, incarnation) && self.monitor.suspicion(slot, &self.cfg.timing).is_none();
        if self.phase == Phase::Member && is_alive {
            return SwitchOff::Stopped;
        }
        if let Some(is_same_machine) = self.is_back(slot, incarnation) {
            return if is_same_machine { SwitchOff::IsBack } else { SwitchOff::NameIsTaken };
        }
        if self.is_spared(slot, incarnation) {
            return SwitchOff::Spared;
        }
        let has_turn =
            if has_slot { self.turns.0.get(&(slot, incarnation)) == Some(&Turn::Has) } else { self.other_switching_off(slot).is_none() };
        if has_turn { SwitchOff::Now } else { SwitchOff::Wait }
    }

    /// Whether the failed host was listed before this one joined, and has not been seen to write to this LUN.
    fn is_spared(&self, slot: Slot, incarnation: Incarnation) -> bool {
        let counter = self.monitor.beat_of(slot, incarnation).map(|beat| beat.counter);
        let is_unseen = |spared: &Spared| counter.is_none() || counter == spared.counter;
        self.doubts.spared.iter().any(|spared| spared.slot == slot && spared.incarnation == incarnation && is_unseen(spared))
    }

    /// Whether a host with the name of this failed one runs again, here or elsewhere: the program would switch it off. The value says whether it
    /// is the same machine.
    fn is_back(&self, slot: Slot, incarnation: Incarnation) -> Option<bool> {
        let (failed, name) = (self.m.slot(slot), self.name_of(slot, incarnation));
        let judge = |id: [u8; 16], other: &str| {
            if id == failed.host_id { Some(true) } else { (!name.is_empty() && other == name).then_some(false) }
        };
        let end = |x: &SlotState| if x.died_epoch == 0 { Epoch::MAX } else { x.died_epoch };
        // two members never have the same name, so the one that failed later has joined later
        let newer = |s: &Slot| *s != slot && self.m.slot(*s).state != SLOT_FREE && end(self.m.slot(*s)) > end(failed);
        let slots = || 0..self.cfg.layout.slots;
        let in_records = slots().filter(newer).filter_map(|s| {
            let x = self.m.slot(s);
            judge(x.host_id, &self.name_of(s, x.incarnation))
        });
        // it mounts the volume at this moment
        let joins = |s: Slot| {
            let seen = self.monitor.get(s).filter(|x| x.has_changed && self.monitor.silent_ms(s) < self.cfg.timing.lease_ms)?;
            let beat = seen.beat.as_ref().filter(|b| b.state == BEAT_JOINING && b.nonce != failed.nonce)?;
            judge(beat.host_id, &beat_name(beat))
        };
        // the same machine first: then its earlier requests are over
        judge(self.cfg.host_id, &self.cfg.name).into_iter().chain(in_records).chain(slots().filter_map(joins)).max()
    }
}
