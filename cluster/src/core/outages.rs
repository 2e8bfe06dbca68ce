//! What the eviction rules (`heartbeats/suspicion.rs`) mean for this host: who is late, who waits, and which outages it survives.

use super::{Core, Phase};
use crate::types::{Ms, OutageLimits, Waiter};
use luna_format::cluster::*;
use luna_format::{Incarnation, Slot};

impl Core {
    pub(super) fn other_members(&self) -> impl Iterator<Item = (Slot, Incarnation)> {
        self.membership.in_state(&self.cfg.layout, SLOT_MEMBER).filter(|member| Some(*member) != self.me)
    }

    /// The other members whose heartbeats are missing (bit = slot).
    pub fn late_members(&self) -> u64 {
        self.other_members().filter(|(slot, _)| self.monitor.is_late(*slot, &self.cfg.timing)).fold(0, |all, (slot, _)| all | 1 << slot)
    }

    /// The members that this host would evict for a waiting application if they stayed silent (bit = slot).
    pub fn evictable_members(&self) -> u64 {
        let may_evict = self.active && !self.monitor.is_read_only;
        self.other_members().filter(|_| may_evict).fold(0, |all, (slot, _)| all | 1 << slot)
    }

    /// The failover time that the other hosts give this one.
    pub fn failover_ms(&self) -> Ms {
        if self.fence_flags & FENCED_AT_TARGET == 0 { self.cfg.timing.away_ms } else { self.cfg.timing.fenced_away_ms }
    }

    /// For how long this host may lose both the LUN and the network. That leaves the lease margin for reconnecting.
    pub fn outage_limits(&self) -> OutageLimits {
        let t = &self.cfg.timing;
        let always = |ms| OutageLimits { needed_ms: ms, unneeded_ms: ms };
        if self.fence_flags & FENCED_AT_TARGET == 0 {
            return always(t.act_ms());
        }
        if self.beat_flags & QUICK_EVICT != 0 {
            return always(t.act_ms() / 4);
        }
        OutageLimits { unneeded_ms: t.fenced_away_ms.max(t.lease_ms) - t.margin_ms, ..always(t.act_ms()) }
    }

    /// Whether this mount gives the members the failover time, although none of them responds.
    ///
    /// That this host has failed proves nothing about the others: a watchdog may have reset it during an outage that they have survived.
    pub fn suspects_outage(&self) -> bool {
        let has_rebooted = |slot: Slot| self.membership.slot(slot).host_id == self.cfg.host_id || self.is_mounting_again(slot);
        self.other_members().any(|(slot, _)| self.monitor.may_be_in_outage(slot, &self.cfg.timing) && !has_rebooted(slot))
    }

    /// A host that has claimed its slot has already waited for the silent members, and cannot serve anything until they are recovered.
    pub(super) fn note_own_mount(&mut self) {
        let is_first_member = self.phase == Phase::Member && self.monitor.is_reported(Waiter::Mount, self.now) && {
            let mut owners = self.membership.owners(&self.cfg.layout);
            owners.any(|(slot, _)| self.monitor.owner_silent_ms(slot) >= self.wait_ms(slot))
        };
        if is_first_member || matches!(self.phase, Phase::Claiming(_) | Phase::Claimed(..)) {
            self.monitor.note_wait(Waiter::Mount, self.now);
        }
    }

    /// Whether the host of this silent member has rebooted and asks to join, which it cannot do while its name is taken.
    pub(super) fn is_mounting_again(&self, slot: Slot) -> bool {
        let t = &self.cfg.timing;
        let Some(old) = self.monitor.owner_beat(slot) else { return false };
        let asks_to_join = |other: Slot| {
            let is_same_host = |new: &Beat| new.state == BEAT_JOINING && new.name == old.name && new.nonce != old.nonce;
            self.monitor.beat(other).is_some_and(is_same_host) && self.monitor.silent_ms(other) < t.lease_ms / 2
        };
        self.monitor.is_unreachable(slot, t) && (0..self.cfg.layout.slots).any(asks_to_join)
    }
}
