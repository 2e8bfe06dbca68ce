//! Read-only queries about other hosts, for `luna status` and for fencing.

use super::{Core, Phase};
use crate::footprint::Footprint;
use crate::types::{KnownSize, Ms, StopCause};
use luna_format::cluster::*;
use luna_format::{Incarnation, Slot};

fn known_size_of(b: &Beat) -> KnownSize {
    KnownSize { lun_mib: b.lun_mib, shape: b.shape, map: b.map, luns: b.luns }
}

impl Core {
    /// Whether no host owns the slot, asks for it or is still leaving it.
    pub fn is_vacant(&self, slot: Slot) -> bool {
        self.membership.slot(slot).state == SLOT_FREE && self.is_available(slot)
    }

    /// Why this host's last replay of that incarnation's journal has failed.
    pub fn replay_error(&self, slot: Slot, incarnation: Incarnation) -> Option<&str> {
        self.recovery.replay_errors.get(&(slot, incarnation)).map(String::as_str)
    }

    /// Whether the heartbeat of this member says that its daemon is being replaced.
    pub fn is_restarting(&self, slot: Slot) -> bool {
        self.monitor.is_restarting(slot)
    }

    /// What the newest record says about the map.
    pub fn map(&self) -> MapState {
        self.membership.record.map
    }

    /// Members that have not announced yet that they use the valid map.
    pub fn members_with_old_map(&self) -> Vec<String> {
        let valid = self.membership.record.map.version;
        if valid == 0 {
            return Vec::new();
        }
        let is_late = |(s, i): &(Slot, Incarnation)| {
            let known = if self.me == Some((*s, *i)) { Some(self.known_size) } else { self.monitor.beat_of(*s, *i).map(known_size_of) };
            known.is_none_or(|k| u64::from(k.map) < valid)
        };
        self.membership.owners(&self.cfg.layout).filter(is_late).map(|(s, i)| self.name_of(s, i)).collect()
    }

    /// Failed hosts that are not recovered. They may have written through an older map.
    pub fn failed_hosts(&self) -> Vec<String> {
        self.membership.dead().iter().map(|d| self.name_of(d.slot, d.incarnation)).collect()
    }

    /// Milliseconds since the slot's owner was last alive, as far as this host or the coordinator has read. `None`
    /// before the first read.
    pub fn beat_age_ms(&self, slot: Slot, now_ms: Ms) -> Option<Ms> {
        self.monitor.last_alive_ms(slot).map(|at| now_ms.saturating_sub(at))
    }

    /// [`Beat::sent_ms`] of the newest heartbeat of this host whose write has succeeded; 0 before the first one.
    pub fn last_written_heartbeat_ms(&self) -> Ms {
        self.own_beats.written
    }

    /// The slot of the coordinator in this epoch; `None` while raft has no leader.
    pub fn coordinator(&self) -> Option<Slot> {
        self.election.leader()
    }

    /// The host name of an incarnation; empty if unknown.
    pub fn name_of(&self, slot: Slot, incarnation: Incarnation) -> String {
        let known = self.names.get(&slot).filter(|n| n.incarnation == incarnation).map(|n| n.name.clone());
        known.or_else(|| self.monitor.beat_of(slot, incarnation).map(|b| untext(&b.name))).unwrap_or_default()
    }

    /// The time of day until which the last owner of the slot may resume its open files if it has failed. This host has read its last
    /// heartbeat after it was written, so the real limit is a little earlier.
    pub fn resumes_until_ms(&self, slot: Slot) -> Option<u64> {
        let seconds = self.monitor.owner_beat(slot)?.flags >> luna_format::cluster::RESUME_SECONDS_SHIFT;
        let heartbeat_ms = self.day_offset_ms + self.monitor.last_alive_ms(slot)?;
        (seconds > 0).then_some(heartbeat_ms + 1000 * seconds)
    }

    /// Hosts that have failed, were recovered, and have not joined again. All hosts give the same answer.
    pub fn lost_hosts(&self) -> Vec<crate::types::LostHost> {
        let members: Vec<String> = self.membership.owners(&self.cfg.layout).map(|(s, i)| self.name_of(s, i)).collect();
        self.summary.lost().filter(|host| !members.contains(&host.name)).cloned().collect()
    }

    /// Whether the records say that the volume is full.
    pub fn is_full(&self) -> bool {
        self.summary.is_full()
    }

    /// Whether the records say that the backing storage of a LUN is full.
    pub fn is_storage_full(&self) -> bool {
        self.summary.is_storage_full()
    }

    /// For how long the slot's owner has written no heartbeat, as far as this host or the coordinator has read. While neither reaches the
    /// LUN, no host becomes silent.
    pub fn known_silence_ms(&self, slot: Slot) -> Ms {
        self.monitor.known_silence_ms(slot)
    }

    /// The nonce of the process with this incarnation; 0 if the slot has a new owner.
    pub fn nonce_of(&self, slot: Slot, incarnation: Incarnation) -> u64 {
        let s = self.membership.slot(slot);
        if s.incarnation == incarnation { s.nonce } else { 0 }
    }

    /// Valid after this host has left normally: whether some host was fenced and has not come back. It does not matter
    /// whether this host was the last one: the others may leave the LUN sooner. While the LUN stays reserved, pending writes in
    /// the kernel of such a host are rejected. `None` if this host did not leave normally.
    pub fn leaves_fenced_behind(&self) -> Option<bool> {
        let (s, i) = self.me?;
        let layout = &self.cfg.layout;
        let slot = self.membership.slot(s);
        let has_left = slot.incarnation == i && slot.state == SLOT_FREE && !self.membership.was_fenced(s);
        has_left.then(|| (0..layout.slots).any(|s| self.membership.was_fenced(s)))
    }

    /// Whether the slot has had a later owner than this incarnation.
    pub fn is_superseded(&self, slot: Slot, incarnation: Incarnation) -> bool {
        slot < self.cfg.layout.slots && self.membership.slot(slot).incarnation > incarnation
    }

    /// Whether this host has yet to read the record that admits this incarnation.
    pub fn is_ahead_of_log(&self, slot: Slot, incarnation: Incarnation) -> bool {
        slot < self.cfg.layout.slots && self.membership.slot(slot).incarnation < incarnation
    }

    /// Whether the FENCED record of this incarnation is chosen.
    pub fn is_fenced(&self, slot: Slot, incarnation: Incarnation) -> bool {
        self.membership.slot(slot).incarnation == incarnation && self.membership.slot(slot).state == SLOT_FENCED
    }

    /// Whether this host is a member and the log still lists the given incarnation, which would then register its reservation key again if
    /// this host removed it.
    pub fn may_register_again(&self, slot: Slot, incarnation: Incarnation) -> bool {
        self.phase == Phase::Member && self.membership.is_owner(slot, incarnation)
    }

    /// Whether this process stopped because a clone of it uses the same identity.
    pub fn is_copied(&self) -> bool {
        self.stop_cause == Some(StopCause::HostCloned)
    }

    /// Why this host was evicted or refused, once it was.
    pub fn stop_cause(&self) -> Option<StopCause> {
        self.stop_cause
    }

    /// What this host knows to be on the LUN, while it is a member.
    pub fn footprint(&self) -> Option<Footprint> {
        let (slot, _) = self.me.filter(|_| self.phase == Phase::Member)?;
        let min_heartbeat_ms = self.own_beats.oldest_on_lun(self.duplicate_window_ms());
        Some(Footprint { slot, nonce: self.cfg.nonce, epoch: self.membership.epoch(), chain: self.membership.chain, min_heartbeat_ms })
    }

    /// Whether a watchdog resets the host of this incarnation when its lease ends.
    pub fn has_watchdog(&self, slot: Slot, incarnation: Incarnation) -> bool {
        self.monitor.has_watchdog(slot, incarnation, self.membership.slot(slot).nonce)
    }

    /// What each member reports in its heartbeat: name, size of the volume, and the newest feature level that it supports. The level is
    /// `None` until this host has read a heartbeat of the member.
    pub fn member_reports(&self) -> Vec<(String, KnownSize, Option<u32>)> {
        let one = |(s, i)| {
            if self.me == Some((s, i)) {
                return (self.cfg.name.clone(), self.known_size, Some(self.cfg.level));
            }
            let beat = self.monitor.beat_of(s, i);
            (self.name_of(s, i), beat.map_or_default(known_size_of), beat.map(|beat| beat.level))
        };
        self.membership.in_state(&self.cfg.layout, SLOT_MEMBER).map(one).collect()
    }

    /// Names of members that have no path to the LUN, but answer on the network. A joining host gives them the time `away_ms`.
    pub fn cut_off(&self) -> Vec<String> {
        let t = &self.cfg.timing;
        let is_cut_off = |(s, _): &(Slot, Incarnation)| self.monitor.silent_ms(*s) > 2 * t.beat_ms && self.monitor.may_return(*s, t);
        let others = self.membership.in_state(&self.cfg.layout, SLOT_MEMBER).filter(|x| Some(*x) != self.me);
        others.filter(is_cut_off).map(|(s, i)| self.name_of(s, i)).collect()
    }

    /// Names of hosts that own a slot but are silent. A joining host may have to wait until they are considered failed.
    pub fn silent(&self) -> Vec<String> {
        let layout = &self.cfg.layout;
        let taken = self.membership.owners(layout).chain(self.membership.in_state(layout, SLOT_EVICTED)).map(|(slot, _)| slot);
        let name = |s| self.monitor.beat(s).map_or_else(|| format!("the host in slot {s}"), |b| untext(&b.name));
        taken.filter(|s| self.monitor.silent_ms(*s) > 2 * self.cfg.timing.beat_ms).map(name).collect()
    }
}
