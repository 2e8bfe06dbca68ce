//! Joins the cluster, in one of two ways:
//!
//! - **Admission**, if members are alive. The host writes its heartbeat into a free slot and asks the members to read
//!   it. A member proposes JOIN: the slot now belongs to the host. The host writes a heartbeat as its new incarnation.
//!   Then a member proposes ENTER: the host is in the view. Two steps are needed because a new view stops all lock
//!   grants until each of its members has confirmed it. So only a host that has just written to the LUN may enter. If
//!   the last member disappears in between, the host enters by itself.
//! - **Claim**, if the log has no member, or all members were silent for W (`Timing::wait_ms`: after this time a silent
//!   host writes no more). A member gets the failover time if it answers on the network, or may be in an outage
//!   (`outages.rs`). The host writes its heartbeat into a slot, waits `claim_ms`, and reads everything
//!   again. If the claim is unchanged *and there is no new record*, the host owns the Paxos register of the slot and
//!   proposes its own JOIN. If failed hosts own all slots, it fences the owner of one, claims that slot, and recovers it
//!   before its own JOIN.
//!
//! Why a claim is safe: assume that hosts A and B claim the same slot, and A finds its claim unchanged at its second
//! read. A's second read is at least `claim_ms` after A's write. B claims only if B's first read was before A's write,
//! and gives up unless B's write completes within `claim_ms` of B's first read. So either A sees B's write, or B gives
//! up without writing a register. Members exist only after a record that A would have seen, and they never assign a
//! slot with a live claim.

use super::{BeatLease, Claim, Core, JOIN_REQUEST_MS, JoinAttempt, Op, Phase, Role};
use crate::types::Refusal;
use crate::types::*;
use luna_format::cluster::*;
use luna_format::{Incarnation, Slot};

impl Core {
    /// Continues the attempt to join.
    pub(super) fn discover(&mut self, out: &mut Vec<Output>) {
        if let Phase::Claiming(c) = self.phase {
            return self.confirm_claim(c, out);
        }
        if self.log_read_ms.is_none() || self.beats_read_ms.is_none() {
            return;
        }
        self.note_claims();
        if matches!(self.phase, Phase::Joining(Some(a)) if self.membership.slot(a.slot).state != SLOT_FREE) {
            self.phase = Phase::Joining(None);
        }
        let members: Vec<_> = self.membership.in_state(&self.cfg.layout, SLOT_MEMBER).collect();
        let same = self.find_same_name();
        if let Some((slot, true)) = same {
            return self.refuse(Refusal::NameInUse { name: self.cfg.name.clone(), slot }, out);
        }
        if let Some(reason) = self.reason_too_old() {
            return self.refuse(reason, out);
        }
        if let Some((slot, wire)) = self.find_incompatible() {
            let who = self.monitor.beat(slot).map_or_default(beat_name);
            return self.refuse(Refusal::WireVersion { host: who, theirs: wire, ours: self.cfg.wire }, out);
        }
        let t = &self.cfg.timing;
        let alive = members.iter().any(|(s, _)| self.monitor.owner_silent_ms(*s) < self.wait_ms(*s) || self.monitor.may_return(*s, t));
        if !alive && self.doubts.needs_admission {
            return self.refuse(Refusal::PossibleCopy, out);
        }
        if !alive && !self.suspects_outage() {
            return self.claim(out);
        }
        if same.is_some_and(|(slot, _)| !self.monitor.may_have_storage_fencing(slot) || self.monitor.owner_silent_ms(slot) < t.lease_ms / 4)
        {
            // This may be an earlier process of this host. Wait until it is evicted, or until its heartbeat changes. If the members are
            // giving it the failover time, a request to join tells them that it is gone.
            return;
        }
        if self.stop_if_full(out) {
            return;
        }
        self.ask_to_join(out);
    }

    /// The slot of another owner with the name of this host, and whether it is certainly alive.
    fn find_same_name(&self) -> Option<(Slot, bool)> {
        let name = &self.cfg.name;
        for (s, i) in self.membership.owners(&self.cfg.layout) {
            let joined = self.names.get(&s).is_some_and(|n| n.incarnation == i && n.name == *name);
            if joined || self.monitor.beat_of(s, i).is_some_and(|b| beat_name(b) == *name) {
                let has_changed = self.monitor.get(s).is_some_and(|x| x.has_changed && self.monitor.beat_of(s, i).is_some());
                return Some((s, has_changed));
            }
        }
        None
    }

    /// Why this host must not use the volume: the feature level of the volume is higher than this host supports.
    /// `None`: the level is supported.
    pub(super) fn reason_too_old(&self) -> Option<Refusal> {
        let level = self.membership.record.settings.level;
        let supported = self.cfg.level;
        (level > supported).then_some(Refusal::FeatureLevel { level, supported })
    }

    /// A live member that has no wire version in common with this host. They could not understand each other's lock
    /// messages.
    fn find_incompatible(&self) -> Option<(Slot, WireVersions)> {
        let live_versions =
            |(s, i)| self.monitor.get(s).filter(|x| x.has_changed).and_then(|_| Some((s, WireVersions::of(self.monitor.beat_of(s, i)?))));
        self.membership.owners(&self.cfg.layout).filter_map(live_versions).find(|(_, wire)| !wire.meets(self.cfg.wire))
    }

    /// Whether a member with an incompatible wire version may still be alive: its heartbeat has not been seen to
    /// change, but has not been silent for long enough either. Until this is known, this host must not ask to join: a
    /// member that understands both versions could admit it. This host could then evict all members with the old
    /// version (`evict_decision`).
    fn may_have_incompatible(&self) -> bool {
        let long = 3 * self.cfg.timing.beat_ms;
        let other = |(s, i)| self.monitor.beat_of(s, i).is_some_and(|b| !WireVersions::of(b).meets(self.cfg.wire));
        self.membership.owners(&self.cfg.layout).any(|host @ (slot, _)| other(host) && self.monitor.silent_ms(slot) < long)
    }

    /// Returns true if no slot is free: the caller must stop. Refuses to join if live hosts own all slots. Otherwise a
    /// slot becomes free after the recovery of a failed host.
    fn stop_if_full(&mut self, out: &mut Vec<Output>) -> bool {
        let layout = self.cfg.layout;
        if self.membership.in_state(&layout, SLOT_FREE).next().is_some() {
            return false;
        }
        let is_alive = |(s, _): (Slot, u64)| self.monitor.get(s).is_some_and(|x| x.has_changed);
        if self.membership.dead().is_empty() && self.membership.owners(&layout).all(is_alive) {
            self.refuse(Refusal::NoFreeSlot(layout.slots), out);
        }
        true
    }

    fn refuse(&mut self, reason: Refusal, out: &mut Vec<Output>) {
        self.phase = Phase::Ended;
        out.push(Output::Refused { reason });
    }

    /// Asks the members for admission with a heartbeat in a free slot. It proves that this host is alive and can write
    /// to the LUN.
    fn ask_to_join(&mut self, out: &mut Vec<Output>) {
        let Phase::Joining(attempt) = self.phase else { return };
        if attempt.is_none() && self.may_have_incompatible() {
            return;
        }
        let ours = |s: Slot| self.monitor.beat(s).is_some_and(|b| b.nonce == self.cfg.nonce);
        // A read that was issued at the same time may not have seen the heartbeat.
        let read = |since: Ms| self.beats_read_ms.is_some_and(|b| b > since);
        let lost = attempt.is_some_and(|a| a.written_ms.is_some_and(read) && !ours(a.slot));
        if (lost || attempt.is_none()) && !self.requests.has(|o| matches!(o, Op::Beat { .. })) {
            self.phase = Phase::Joining(self.slot_for_join_request(lost).map(|slot| JoinAttempt { slot, written_ms: None }));
            self.next_beat = self.now;
        } else if attempt.is_some_and(|a| a.written_ms.is_some()) {
            self.request_heartbeat_read(out);
        }
    }

    /// Asks the members to read the heartbeats now, not at their next period.
    pub(super) fn request_heartbeat_read(&mut self, out: &mut Vec<Output>) {
        if self.now >= self.next_ask {
            self.next_ask = self.now + JOIN_REQUEST_MS;
            self.send_to_members(&Msg::JoinRequest, out);
        }
    }

    /// The free slot that this host used last, or else the lowest one whose owner left normally. (The other slots show
    /// which hosts were fenced and have not come back.) If another host took the same slot, a random one.
    fn slot_for_join_request(&mut self, lost: bool) -> Option<Slot> {
        let free: Vec<Slot> =
            self.membership.in_state(&self.cfg.layout, SLOT_FREE).map(|(slot, _)| slot).filter(|s| self.is_available(*s)).collect();
        if lost && !free.is_empty() {
            let unfenced: Vec<Slot> = free.iter().copied().filter(|s| !self.membership.was_fenced(*s)).collect();
            let from = if unfenced.is_empty() { free } else { unfenced };
            let any = self.random(from.len() as u64);
            return from.get(any as usize).copied();
        }
        self.best_slot(&free)
    }

    fn best_slot(&self, free: &[Slot]) -> Option<Slot> {
        let last = free.iter().find(|s| self.was_last_owner(**s));
        last.or_else(|| free.iter().min_by_key(|s| self.membership.was_fenced(**s))).copied()
    }

    /// Whether this host was the last owner of the slot.
    fn was_last_owner(&self, s: Slot) -> bool {
        self.membership.slot(s).host_id == self.cfg.host_id && self.membership.slot(s).incarnation > 0
    }

    /// No member is alive: claims a slot.
    fn claim(&mut self, out: &mut Vec<Output>) {
        self.phase = Phase::Joining(None);
        let (Some(beats), Some(log)) = (self.beats_read_ms, self.log_read_ms) else { return };
        let read_ms = beats.min(log);
        if self.now >= read_ms + self.cfg.timing.claim_ms / 2 || (self.beats_fail_since.is_some() && self.now < self.next_beat) {
            // Wait: the reads are too old for a claim, or the last heartbeat write failed and its retry is not due yet.
            return;
        }
        let Some(slot) = self.slot_to_claim() else { return };
        let s = *self.membership.slot(slot);
        if s.state != SLOT_FREE {
            // Fence the old owner first, so that it cannot write the register any more. This also fences a host that
            // claimed the slot before and is in no record.
            self.fence(slot, s.incarnation, out);
            if self.recovery.fenced_by((slot, s.incarnation)).is_none() {
                return;
            }
        }
        self.phase = Phase::Claiming(Claim { slot, read_ms, epoch: self.membership.epoch(), written_ms: None });
        self.write_beat(slot, BEAT_JOINING, true, self.beat_op(Role::Claim), out);
    }

    /// The best free slot. If none is free: a failed slot of this host, or the lowest failed one.
    fn slot_to_claim(&self) -> Option<Slot> {
        let layout = &self.cfg.layout;
        let open = |s: &Slot| self.is_available(*s) && self.has_usable_register(*s);
        let free: Vec<Slot> = self.membership.in_state(layout, SLOT_FREE).map(|(slot, _)| slot).collect();
        let own = |s: &&Slot| self.was_last_owner(**s);
        if !free.is_empty() {
            let free: Vec<Slot> = free.into_iter().filter(open).collect();
            return self.best_slot(&free);
        }
        let dead: Vec<Slot> = (0..layout.slots).filter(|s| self.monitor.owner_silent_ms(*s) >= self.wait_ms(*s)).filter(open).collect();
        dead.iter().find(own).or(dead.first()).copied()
    }

    /// The claim is on the LUN. Its waiting time starts now, unless the write took too long.
    pub(super) fn claim_written(&mut self, c: Claim, lease: BeatLease) {
        if self.now >= c.read_ms + self.cfg.timing.claim_ms {
            self.phase = Phase::Joining(None);
            return;
        }
        self.phase = Phase::Claiming(Claim { written_ms: Some(self.now), ..c });
        self.lease.claim_written(lease);
    }

    /// Checks after the waiting time whether the claim is unchanged.
    fn confirm_claim(&mut self, c: Claim, out: &mut Vec<Output>) {
        let Some(written) = c.written_ms else { return };
        let confirm_at = written + self.cfg.timing.claim_ms;
        if self.membership.epoch() != c.epoch {
            self.phase = Phase::Joining(None);
            return;
        }
        if self.now < confirm_at {
            self.next_beats_read = self.next_beats_read.min(confirm_at);
            self.next_log_read = self.next_log_read.min(confirm_at);
            return;
        }
        let fresh = |t: Option<Ms>| t.is_some_and(|t| t >= confirm_at);
        if !fresh(self.beats_read_ms) || !fresh(self.log_read_ms) {
            return;
        }
        let is_intact = self.monitor.beat(c.slot).is_some_and(|b| b.nonce == self.cfg.nonce && b.state == BEAT_JOINING);
        if is_intact {
            self.phase = Phase::Claimed(c.slot, self.membership.slot(c.slot).incarnation);
            self.proposal.forget_register(self.now);
            self.next_beat = self.now;
            out.push(Output::Log(format!("claimed slot {}", c.slot)));
        } else {
            self.drop_claim();
        }
    }

    /// Gives up the claim if it is no longer valid.
    pub(super) fn check_claim(&mut self, slot: Slot, incarnation: Incarnation) {
        let lost = self.monitor.beat(slot).is_some_and(|b| b.nonce != self.cfg.nonce);
        let taken = self.membership.slot(slot).incarnation > incarnation;
        let has_duplicate_name = self.find_same_name().is_some_and(|(s, _)| s != slot && self.monitor.owner_silent_ms(s) < self.wait_ms(s));
        let expired = self.active_until().is_none_or(|end| end <= self.now);
        if lost || taken || has_duplicate_name || expired || self.find_incompatible().is_some() {
            self.drop_claim();
            self.proposal.forget_register(self.now);
        }
    }

    /// Another host may have claimed the slot meanwhile: fence again before the next claim.
    pub(super) fn drop_claim(&mut self) {
        self.phase = Phase::Joining(None);
        self.recovery.forget_fences();
    }
}
