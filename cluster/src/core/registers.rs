//! Damaged Paxos registers: which ones matter, and who repairs them.
//!
//! **Invariant: for record k, only the registers of slots matter that have an owner after record k-1, or that a host has claimed.**
//! A host proposes records only from its JOIN or its claim to its end, and never past a record that it does not know. So the register of any
//! other slot says nothing about record k, and may be damaged.
//!
//! | damaged register | who resolves it |
//! |---|---|
//! | of a free slot, or of a failed host that is evicted | no one: it is ignored. The next owner of the slot writes it |
//! | of a live member | that member, which knows what it has written, and checks the register once per lease |
//! | of a slot that another host has claimed | the same. If this lasts for W, the claim is over, or its decision is in the log |
//! | of a failed member that is not evicted yet | the host that evicts it: it fences it first, and then reads the log |
//! | the same, if the fence does not last before EVICT | an administrator. `luna status` says what to do |
//!
//! The last two rows: what the failed host may have decided alone is either in the log after the fence, or never will be. A lease is no such
//! fence: a suspended process could still write its record. Nor is a reservation: a host that the log still lists registers again.

use super::{Blocking, Core, Op, Phase};
use crate::types::*;
use luna_format::cluster::*;
use luna_format::{Block, Incarnation, Slot};
use zerocopy::FromZeros;

impl Core {
    /// Whether this host may claim the slot.
    pub(super) fn has_usable_register(&self, s: Slot) -> bool {
        self.registers.unusable >> s & 1 == 0 || self.membership.slot(s).state == SLOT_FREE
    }

    /// The slot whose damaged register has blocked all decisions for too long, because its owner does not repair it.
    pub fn blocking_register(&self, now_ms: Ms) -> Option<Slot> {
        let after = self.cfg.timing.wait_ms();
        let t = &self.cfg.timing;
        let lasts = |(_, b): &(&Slot, &Blocking)| now_ms >= b.since_ms + after + 2 * t.beat_ms && now_ms < b.last_seen_ms + 5 * t.beat_ms;
        self.registers.blocking.iter().find(lasts).map(|(s, _)| *s)
    }

    /// Schedules a check of the register of a newly acquired slot. No further record can be decided while it is damaged.
    pub(super) fn check_register_soon(&mut self) {
        self.registers.next_check = self.now;
    }

    /// Reads this host's register once per lease, and repairs it if it is damaged. Others may need it after this host has failed.
    pub(super) fn check_register(&mut self, out: &mut Vec<Output>) {
        if self.phase == Phase::Member
            && self.now >= self.registers.next_check
            && let Some(slot) = self.register().filter(|_| !self.is_proposing() && self.holds_register())
        {
            self.registers.next_check = self.now + self.cfg.timing.lease_ms;
            self.read(Op::PxOwn, self.cfg.layout.px(slot), 1, out);
        }
    }

    pub(super) fn px_own_read(&mut self, blocks: &[Block], out: &mut Vec<Output>) {
        let layout = self.cfg.layout;
        let (Some(slot), Some(b)) = (self.register(), blocks.first()) else { return };
        let own = match (read_paxos(b, layout.volume, layout.px(slot), slot), self.proposal.register()) {
            (Ok(found), known) => {
                if known.is_none_or(|known| known != found.unwrap_or_else(Paxos::new_zeroed)) {
                    self.proposal.set_register(slot, found);
                }
                return;
            }
            (Err(_), Some(known)) => known,
            // This host has not written it yet, and what earlier owners and claims have decided is in the log. Hosts that do not know the
            // newest record yet must see that they are behind.
            (Err(_), None) if self.phase == Phase::Member || self.has_settled(slot) => {
                Paxos { instance: self.membership.epoch(), ..Paxos::new_zeroed() }
            }
            (Err(_), None) => return self.abandon_claim(slot, out),
        };
        if !self.holds_register() {
            return self.proposal.stop(self.now + self.cfg.timing.beat_ms / 4);
        }
        out.push(Output::Log(format!("the Paxos register of this host (slot {slot}) was damaged; it is written again")));
        self.proposal.set_register(slot, Some(own));
        self.write_register(slot, &own, out);
    }

    /// Whether all decisions of the slot's last owner are in the log. Assumes that this host has claimed the slot, so it has read the log
    /// after any earlier claim was silent for W, and after the owner was fenced.
    fn has_settled(&self, s: Slot) -> bool {
        let incarnation = self.membership.slot(s).incarnation;
        let owner = (s, incarnation);
        if self.membership.is_owner(s, incarnation) {
            self.is_permanently_fenced(owner) && !self.is_next_log_block_bad()
        } else {
            !self.may_hide_join(s)
        }
    }

    /// Whether the owner of a slot can write nothing more, although the log still lists it.
    fn is_permanently_fenced(&self, owner: (Slot, Incarnation)) -> bool {
        self.recovery.fenced_by(owner).is_some_and(|method| !matches!(method, FenceMethod::Lease | FenceMethod::Reservation))
    }

    /// The register of the claimed slot is damaged, and may contain a decision of its owner: claims another slot.
    fn abandon_claim(&mut self, slot: Slot, out: &mut Vec<Output>) {
        out.push(Output::Log(format!("the Paxos register of slot {slot} is damaged; trying another slot")));
        self.registers.unusable |= 1 << slot;
        self.drop_claim();
        self.proposal.forget_register(self.now);
    }

    /// Writes this host's register with FUA.
    pub(super) fn write_register(&mut self, slot: Slot, px: &Paxos, out: &mut Vec<Output>) {
        let volume = self.cfg.layout.volume;
        let block = self.cfg.layout.px(slot);
        let bytes = Box::new(seal_paxos(px, volume, block, slot));
        let token = self.requests.start(Op::PxWrite);
        out.push(Output::Write { token, block, bytes, forced: true });
    }

    /// A write of this host's register failed, but may still reach the disk. So this incarnation must never write it again.
    /// A member that can propose nothing would block the others, so it stops and gets evicted.
    pub(super) fn register_lost(&mut self, error: &str, out: &mut Vec<Output>) {
        let reason =
            format!("writing this host's Paxos register failed ({error}), and the write may still land; check the LUN and mount again");
        self.stop_core(StopCause::IoFailed, reason, out);
    }

    /// The claim or lease ended while a write of the register was queued. That is normal during a mount: another host can decide this host's
    /// JOIN, which ends its claim. The write cannot reach the disk any more, so only the ballot ends. A member that is leaving gives up.
    pub(super) fn register_write_withheld(&mut self, token: Token, out: &mut Vec<Output>) {
        if self.leave_requested {
            self.write_done(token, Err("the lease expired before the write was sent".into()), out);
        } else if self.requests.finish(token).is_some() {
            self.proposal.stop(self.now);
        }
    }

    pub(super) fn px_all_read(&mut self, blocks: &[Block], out: &mut Vec<Output>) {
        let layout = self.cfg.layout;
        let parse = |(s, b): (Slot, &Block)| read_paxos(b, layout.volume, layout.px(s), s).map_err(drop);
        let mut all: Vec<_> = (0..layout.slots).zip(blocks).map(parse).collect();
        self.registers.blocking.retain(|s, _| all.get(usize::from(*s)).is_some_and(Result::is_err));
        let own = self.register();
        // Which registers may be ignored depends on the membership before the record that is being decided.
        let is_current = self.proposal.is_current(self.membership.epoch());
        for (s, px) in (0..).zip(&mut all).filter(|(_, px)| px.is_err()) {
            // The next ballot rewrites this host's register. If that does not help, the block is defective.
            if Some(s) != own && is_current && self.may_ignore_register(s, out) {
                *px = Ok(None);
            } else {
                self.note_blocking(s, out);
            }
        }
        if let Some(step) = self.proposal.registers_read(&all) {
            self.run_paxos_step(step, out);
        }
    }

    /// Whether the next record can be decided without this damaged register. See the table above.
    fn may_ignore_register(&mut self, s: Slot, out: &mut Vec<Output>) -> bool {
        self.note_claims();
        if self.may_be_claimed(s, out) || self.may_hide_join(s) {
            return false;
        }
        let incarnation = self.membership.slot(s).incarnation;
        let owner = (s, incarnation);
        if !self.membership.is_owner(s, incarnation) {
            return true;
        }
        let acts = self.is_acting() || matches!(self.phase, Phase::Claimed(..));
        // What the owner has decided would not show in an unreadable block of the log.
        if !acts || self.is_next_log_block_bad() || self.monitor.suspicion(s, &self.cfg.timing).is_none() {
            return false;
        }
        self.fence(s, incarnation, out);
        if !self.is_permanently_fenced(owner) {
            return false;
        }
        let fenced = *self.registers.fenced.entry(owner).or_insert(self.now);
        self.next_log_read = self.next_log_read.min(self.now);
        self.log_read_ms.is_some_and(|read| read >= fenced)
    }

    /// Whether another host may have claimed the slot and written its register before the register was read.
    ///
    /// A claim is on the LUN for `claim_ms` before the register is written, so a new read of the heartbeats shows it. And none begins while a
    /// member is alive: what appears in a free slot later is only a host that asks to join.
    fn may_be_claimed(&mut self, s: Slot, out: &mut Vec<Output>) -> bool {
        let claim_ms = self.cfg.timing.claim_ms;
        let last_claim = self.lease_since().map_or(Ms::MAX, |since| since + 2 * claim_ms);
        // A claim may have become a membership that this host has not read yet.
        let is_behind = self.monitor.beat(s).is_some_and(|b| b.epoch_seen > self.membership.epoch());
        let is_known = !is_behind && self.monitor.read_ms() >= last_claim.min(self.now.saturating_sub(claim_ms * 9 / 10));
        let is_claim = |b: &Beat| b.state == BEAT_JOINING && b.nonce != self.cfg.nonce;
        let is_alive = self.monitor.beat(s).is_some_and(is_claim) && self.monitor.silent_ms(s) < self.wait_ms(s);
        if is_known && !(is_alive && self.monitor.join_request_since(s) < last_claim) {
            return false;
        }
        self.read_beats_soon(0);
        self.next_log_read = self.next_log_read.min(self.now);
        let over = self.note_blocking(s, out) + self.cfg.timing.wait_ms();
        self.log_read_ms.is_none_or(|read| read < over)
    }

    /// Records that this damaged register blocks decisions. Returns the time since which it has done so.
    fn note_blocking(&mut self, s: Slot, out: &mut Vec<Output>) -> Ms {
        let recent = self.now.saturating_sub(5 * self.cfg.timing.beat_ms);
        let since = self.registers.blocking.get(&s).filter(|b| b.last_seen_ms >= recent).map(|b| b.since_ms);
        if since.is_none() {
            let text = "is damaged: no host can join, leave or be recovered until its owner has written it again";
            out.push(Output::Log(format!("the Paxos register of slot {s} {text}")));
        }
        let since = since.unwrap_or(self.now);
        self.registers.blocking.insert(s, Blocking { since_ms: since, last_seen_ms: self.now });
        since
    }
}
