//! Unreadable blocks at the end of the membership log.
//!
//! The block after the newest known record may be unused, or may hold the EVICT of this host. Invariants:
//! - Such a block renews no lease. The registers can instead, because a record is written only after it was chosen there.
//! - Only Paxos rewrites it: members propose events until the log has passed it, which restores any record that was chosen before.

use super::{BadLogBlock, Core, Op, Phase};
use crate::types::{ClusterLayout, Ms, Output};
use luna_format::cluster::{
    BEAT_JOINING, Beat, DECIDE_EVICT, DECIDE_LEAVE, DECIDE_NOTHING, Decision, EVENT_BAD_BLOCK_REWRITTEN, Paxos, read_paxos, text,
};
use luna_format::{Block, Epoch, Slot};

/// Whether the registers of all slots prove that no record after `known` has removed the owner of `slot`.
pub fn registers_confirm_owner(layout: &ClusterLayout, registers: &[Block], known: Epoch, slot: Slot) -> bool {
    let is_harmless = |register: Paxos| {
        let removes =
            register.bal > 0 && matches!(register.value.kind, DECIDE_EVICT | DECIDE_LEAVE) && register.value.slots() >> slot & 1 == 1;
        // A repaired register has no ballot. It says that its instance is decided, but not how.
        register.instance <= known || register.instance == known + 1 && register.mbal > 0 && !removes
    };
    (0..layout.slots).zip(registers).all(|(owner, block)| {
        read_paxos(block, layout.volume, layout.px(owner), owner).is_ok_and(|register| register.is_none_or(is_harmless))
    })
}

impl Core {
    /// Whether the block of this record is unreadable. `blocks` is the part of the log that starts at position `first`.
    pub(super) fn is_unreadable(&self, blocks: &[Block], first: u64, index: Epoch) -> bool {
        let at = (index % self.cfg.layout.log_blocks).checked_sub(first);
        at.and_then(|at| blocks.get(at as usize)).is_some_and(Block::is_unreadable)
    }

    /// Ends a read of the log that has found no further record.
    pub(super) fn log_end_read(&mut self, blocks: &[Block], first: u64, issued: Ms, out: &mut Vec<Output>) {
        let layout = self.cfg.layout;
        let known = self.membership.epoch();
        let polled = known.max(1)..=known + super::log::POLL_BLOCKS;
        if let Some(index) = polled.rev().find(|index| self.is_unreadable(blocks, first, *index)) {
            self.bad_log_block = Some(BadLogBlock { index, passed_at: index.max(known + 1) });
        }
        // A host that is in no record cannot be evicted, and its first proposal finds whatever was chosen.
        if self.phase == Phase::Member && self.is_unreadable(blocks, first, known + 1) {
            let has_scanned = blocks.len() as u64 == layout.log_blocks;
            self.read(Op::LogEnd { issued, known, has_scanned }, layout.px_start, u64::from(layout.slots), out);
        } else {
            self.renew_lease(issued, out);
        }
    }

    /// The registers were read in place of the block after record `known`.
    pub(super) fn log_end_checked(&mut self, registers: &[Block], (issued, known, has_scanned): (Ms, Epoch, bool), out: &mut Vec<Output>) {
        if self.me.is_some_and(|(slot, _)| registers_confirm_owner(&self.cfg.layout, registers, known, slot)) {
            self.renew_lease(issued, out);
        } else if has_scanned {
            self.postpone_log_read();
        } else {
            self.scan_log(out);
        }
    }

    /// Whether the block after the newest known record may be unreadable. Only the last of several bad blocks is remembered.
    pub fn is_next_log_block_bad(&self) -> bool {
        self.bad_log_block.is_some_and(|bad| bad.index > self.membership.epoch())
    }

    /// Remembers the slots whose heartbeats show a claim, or an incarnation, that the known records do not explain.
    pub(super) fn note_claims(&mut self) {
        let known = self.membership.epoch();
        for slot in 0..self.cfg.layout.slots {
            let is_unexplained = |beat: &Beat| match beat.state {
                BEAT_JOINING => beat.nonce != self.cfg.nonce && beat.epoch_seen >= known,
                _ => beat.incarnation > self.membership.slot(slot).incarnation,
            };
            if self.monitor.beat(slot).is_some_and(is_unexplained) {
                self.registers.claimed_after.insert(slot, known);
            }
        }
    }

    /// Whether the register of this slot may have been the only other copy of an unreadable JOIN. Choosing another record would hide a
    /// member, which would then be neither fenced nor recovered. A member's lease already rules out such a record.
    pub(super) fn may_hide_join(&self, slot: Slot) -> bool {
        let is_claimed = self.registers.claimed_after.get(&slot) == Some(&self.membership.epoch());
        is_claimed && self.phase != Phase::Member && self.is_next_log_block_bad()
    }

    /// Treats a read that has proved nothing like one that has failed.
    pub(super) fn postpone_log_read(&mut self) {
        self.reads_fail = true;
        self.next_log_read = self.now + self.cfg.timing.beat_ms;
    }

    /// A record that moves the log toward the bad block. The last one reports it.
    ///
    /// It precedes all other decisions, because a JOIN or RESTART just before that block would leave this host without a lease.
    pub(super) fn bad_block_decision(&self) -> Option<Decision> {
        let bad = self.bad_log_block.filter(|bad| self.membership.epoch() < bad.passed_at)?;
        let slot = self.register()?;
        let incarnation = self.membership.slot(slot).incarnation;
        let filler =
            Decision { text: text("the log passes an unreadable block"), ..Decision::new(DECIDE_NOTHING, slot, incarnation, slot) };
        let event = Decision {
            method: EVENT_BAD_BLOCK_REWRITTEN,
            argument: self.cfg.layout.log(bad.index),
            name: text("membership log"),
            ..filler
        };
        Some(if self.membership.epoch() + 1 == bad.passed_at { event } else { filler })
    }
}
