//! The heartbeat of this host: when it is written, what it contains, and what its completion means.
//!
//! Invariant: a claim has at most one heartbeat in flight. Otherwise a late one could overwrite the heartbeat of another
//! host in that slot.
//!
//! `lease.rs` decides what a heartbeat allows. `heartbeats.rs` handles the heartbeats of other hosts.

use super::{BeatLease, Core, JoinAttempt, Op, Phase, Role};
use crate::types::*;
use luna_format::Slot;
use luna_format::cluster::*;
use zerocopy::FromZeros;

impl Core {
    /// The slot and the state of the heartbeat that this host may write now, if any.
    pub(super) fn beat_to_write(&mut self) -> Option<(Slot, u32)> {
        match self.phase {
            Phase::Claimed(slot, _) => Some((slot, BEAT_JOINING)),
            // The first heartbeat as a member says that this process no longer uses any claim (see `is_available`). So
            // it waits for a register write in flight.
            Phase::Member if !self.announced && self.requests.has(|o| *o == Op::PxWrite) => None,
            // This host was suspended or could not reach the LUN. The LUN may hold another volume by now, to which not even a heartbeat may
            // be written, so read the log first.
            Phase::Member | Phase::Joining(_) if self.now >= self.log_read_ms.unwrap_or(0) + self.cfg.timing.act_ms() => {
                if !self.reads_fail {
                    // Failed reads are retried on their own schedule.
                    self.next_log_read = self.next_log_read.min(self.now);
                }
                None
            }
            Phase::Member => self.me.map(|(slot, _)| (slot, if self.leave_requested { BEAT_LEAVING } else { BEAT_MEMBER })),
            Phase::Joining(Some(a)) => Some((a.slot, BEAT_JOINING)),
            _ => None,
        }
    }

    /// Writes the heartbeat if it is due. A member first reads the block (`own_beats.rs`).
    pub(super) fn beat_if_due(&mut self, out: &mut Vec<Output>) {
        let Some((slot, state)) = self.beat_to_write().filter(|_| self.now >= self.next_beat && self.may_begin_beat()) else { return };
        let t = &self.cfg.timing;
        // A claim overwrites the heartbeats of the slot's old owner. Write it rarely: if that host wakes up, its
        // heartbeat is seen in between.
        let claim_interval_ms = (5 * t.beat_ms).min(t.act_ms() / 4);
        self.next_beat = self.now + if matches!(self.phase, Phase::Claimed(..)) { claim_interval_ms } else { t.beat_ms };
        match self.phase {
            Phase::Member => self.read_own_beat(slot, out),
            Phase::Joining(_) => self.write_beat(slot, state, false, self.beat_op(Role::Asking), out),
            _ => self.write_beat(slot, state, false, self.beat_op(Role::Claim), out),
        }
    }

    /// The operation for a heartbeat that is sent now.
    pub(super) fn beat_op(&self, role: Role) -> Op {
        Op::Beat { lease: BeatLease { sent: self.now, acts_ms: self.cfg.timing.act_ms() }, role }
    }

    /// Whether a heartbeat may be sent: none is in flight, or only stuck ones. On a SAN, a write can wait a minute on a
    /// failed path, while the next one takes another path. A claim never has more than one in flight.
    pub(super) fn may_beat(&self) -> bool {
        let sent = |o: &Op| if let Op::Beat { lease, .. } = o { Some(lease.sent) } else { None };
        let is_claim = |o: &Op| matches!(o, Op::Beat { role: Role::Claim, .. });
        let may_add = || self.requests.may_add(sent, self.now, self.cfg.timing.beat_ms);
        !self.requests.has(|o| sent(o).is_some()) || self.phase == Phase::Member && !self.requests.has(is_claim) && may_add()
    }

    /// Whether [`Self::beat_if_due`] may start. A member's read may overlap the write of its previous heartbeat; otherwise each heartbeat
    /// would take twice as long on a slow LUN. But a restart needs a moment without a write in flight.
    fn may_begin_beat(&self) -> bool {
        let is_claim = |o: &Op| matches!(o, Op::Beat { role: Role::Claim, .. });
        if self.phase == Phase::Member && self.restart_announced_ms.is_none() { !self.requests.has(is_claim) } else { self.may_beat() }
    }

    /// Marks the slot as free, once no request of this host is in flight that could overwrite the register or the
    /// heartbeat of the next owner.
    pub(super) fn free_beat(&mut self, out: &mut Vec<Output>) {
        let Some((slot, incarnation)) = self.me else { return };
        if self.membership.slot(slot).incarnation != incarnation {
            self.phase = Phase::Ended;
            out.push(Output::Left);
        } else if !self.requests.has(|o| matches!(o, Op::PxWrite | Op::Beat { .. } | Op::FreeBeat)) {
            self.write_beat(slot, BEAT_FREE, false, Op::FreeBeat, out);
        }
    }

    /// Writes the heartbeat now.
    pub(super) fn write_beat(&mut self, slot: Slot, state: u32, forced: bool, op: Op, out: &mut Vec<Output>) {
        let (counter, sent_ms) = self.own_beats.next(self.now);
        let t = &self.cfg.timing;
        let beat = Beat {
            host_id: self.cfg.host_id,
            name: text(&self.cfg.name),
            incarnation: if state == BEAT_JOINING { 0 } else { self.me.map_or(0, |(_, incarnation)| incarnation) },
            counter,
            epoch_seen: self.membership.epoch(),
            nonce: self.cfg.nonce,
            connectivity: self.monitor.connectivity(),
            state,
            beat_ms: t.beat_ms as u32,
            lease_ms: t.lease_ms as u32,
            margin_ms: t.margin_ms as u32,
            link_key: self.cfg.link_key,
            addresses: address_fields(&self.cfg.addresses),
            target_fence: if state == BEAT_JOINING { 0 } else { self.fence_flags },
            wire_min: self.cfg.wire.min,
            wire_max: self.cfg.wire.max,
            level: self.cfg.level,
            lun_mib: self.known_size.lun_mib,
            shape: self.known_size.shape,
            map: self.known_size.map,
            luns: self.known_size.luns,
            slow_ms: self.latency.announced_ms(),
            sent_ms,
            switches_off: if state == BEAT_WITHDRAWN { 0 } else { self.turns.announce(self.now) },
            flags: self.beat_flags,
        };
        // The remaining fields of a free heartbeat serve only to compare the LUNs of a volume.
        let free = Beat { counter, epoch_seen: beat.epoch_seen, map: beat.map, ..Beat::new_zeroed() };
        let beat = if state == BEAT_FREE { free } else { beat };
        let block = self.cfg.layout.beat(slot);
        let bytes = Box::new(seal_beat(&beat, self.cfg.layout.volume, block, slot));
        let token = self.requests.start(op);
        self.own_beats.begin(token, forced);
        out.push(Output::Write { token, block, bytes, forced });
    }

    /// Retries after a short time. A host that has no slot yet gives up if no heartbeat reached the LUN for longer
    /// than any request takes. It may not be allowed to write there (a reservation, a read-only device), and only an
    /// error tells the user. A successor has applications, which wait for the LUN like those of any member.
    pub(super) fn beat_failed(&mut self, error: &str, out: &mut Vec<Output>) {
        let is_first = self.beats_fail_since.is_none();
        let since = *self.beats_fail_since.get_or_insert(self.now);
        if self.me.is_none() && self.restart_announced_ms.is_none() && self.now >= since + self.cfg.timing.request_ms {
            return self.stop_core(StopCause::IoFailed, format!("this host cannot write to the LUN: {error}"), out);
        }
        if is_first {
            out.push(Output::Log(format!("writing the heartbeat failed, trying again until it works: {error}")));
        }
        self.next_beat = self.now + self.cfg.timing.beat_ms / 4;
        if let Phase::Claiming(_) = self.phase {
            self.phase = Phase::Joining(None);
        }
    }

    pub(super) fn beat_done(&mut self, lease: BeatLease, role: Role) {
        self.beats_fail_since = None;
        self.turns.beat_written(lease.sent, self.now);
        match self.phase {
            Phase::Claiming(c) => self.claim_written(c, lease),
            Phase::Claimed(..) => self.lease.claim_written(lease),
            Phase::Joining(Some(a)) => self.phase = Phase::Joining(Some(JoinAttempt { written_ms: Some(self.now), ..a })),
            // This was the heartbeat of a claim.
            Phase::Member if role != Role::Member => self.next_beat = self.now,
            Phase::Member => {
                self.lease.beat_written(lease, self.now);
                self.next_log_read = self.now;
            }
            _ => {}
        }
    }
}
