//! Reads records from the log, and proposes new ones.
//!
//! Invariant: a record is accepted only if it continues the hash chain. If this host is too far behind, it accepts the
//! newest record of a full scan.
//!
//! `decisions.rs` decides what to propose, `proposal.rs` when.

use super::proposal::FirstStep;
use super::summary::LogSummary;
use super::{Core, HostName, Lease, Op, Phase};
use crate::footprint::chain_of;
use crate::membership::{Membership, describe, newest};
use crate::paxos::Step;
use crate::types::Refusal;
use crate::types::*;
use luna_format::cluster::*;
use luna_format::{Block, Epoch, Slot};
use std::collections::BTreeMap;

/// New log blocks per read.
pub(super) const POLL_BLOCKS: u64 = 4;

impl Core {
    /// Reads the whole log: at the start, and when this host is too far behind.
    pub(super) fn scan_log(&mut self, out: &mut Vec<Output>) {
        let start = self.cfg.layout.log_start;
        let count = self.cfg.layout.log_blocks;
        self.log_timer();
        self.read(Op::LogScan { issued: self.now, known: self.membership.epoch() }, start, count, out);
    }

    /// Reads the newest known record and the blocks after it. The known record proves that the LUN still holds the same
    /// volume: a host that was suspended must not continue on a new one.
    pub(super) fn read_log(&mut self, out: &mut Vec<Output>) {
        if self.log_read_ms.is_none() {
            return self.scan_log(out);
        }
        let known = self.membership.epoch();
        self.read_log_at(if known == 0 { 1 } else { known % self.cfg.layout.log_blocks }, known, out);
    }

    fn read_log_at(&mut self, from: u64, known: Epoch, out: &mut Vec<Output>) {
        let layout = self.cfg.layout;
        self.log_timer();
        let op = Op::Log { issued: self.now, from, known };
        self.read(op, layout.log_start + from, (POLL_BLOCKS + 1).min(layout.log_blocks - from), out);
    }

    fn log_timer(&mut self) {
        let t = &self.cfg.timing;
        // A host that waits for a record reads often. Other hosts read with each heartbeat, and when told about a new
        // record.
        let waits = !self.announced || self.phase != Phase::Member || self.leave_requested;
        self.next_log_read = self.now + if waits { t.poll_ms } else { t.beat_ms };
    }

    pub(super) fn log_read(&mut self, blocks: &[Block], (issued, from, known): (Ms, u64, Epoch), out: &mut Vec<Output>) {
        if self.log_read_ms.is_some_and(|newer| newer > issued) {
            return;
        }
        let layout = self.cfg.layout;
        let record =
            |i: usize, b: &Block| read_record(b, layout.volume, layout.log_start, layout.log_blocks, from + i as u64).ok().flatten();
        if known > 0 && blocks.first().is_none_or(|b| record(0, b).is_none_or(|r| r.index != known)) {
            return self.scan_log(out);
        }
        // The log is a ring: after its last block continue with the first one.
        let mut more = from + blocks.len() as u64 == layout.log_blocks;
        for (i, b) in blocks.iter().enumerate() {
            // A wrong checksum: the block is being written or torn. The host that chooses this record again will write
            // it again.
            let Some(r) = record(i, b) else {
                let is_newer = |(later, block)| record(later, block).is_some_and(|r| r.index > self.membership.epoch());
                if blocks.iter().enumerate().skip(i + 1).any(is_newer) || b.is_unreadable() && self.phase != Phase::Member {
                    return self.scan_log(out);
                }
                more = false;
                break;
            };
            if r.index <= self.membership.epoch() {
                // A known record, or one from the previous round of the ring.
                if self.membership.epoch() - r.index <= POLL_BLOCKS {
                    continue;
                }
                more = false;
                break;
            }
            if r.index != self.membership.epoch() + 1 || r.prev != self.membership.chain {
                return self.scan_log(out);
            }
            self.apply_record(Membership::of(r, b), out);
            more |= i as u64 == POLL_BLOCKS;
            if self.phase == Phase::Ended {
                return;
            }
        }
        self.read_skipped(out);
        if more && from + blocks.len() as u64 == layout.log_blocks {
            self.read_log_at(0, 0, out);
        } else if more {
            self.read_log(out);
        } else {
            self.log_end_read(blocks, from, issued, out);
        }
    }

    pub(super) fn log_scanned(&mut self, blocks: &[Block], issued: Ms, known: Epoch, out: &mut Vec<Output>) {
        if self.log_read_ms.is_some_and(|newer| newer > issued) {
            // This read was stuck, and saw an older log.
            return;
        }
        // After a revert, other hosts may have extended the log beyond what this host knows.
        let known_chain = chain_of(&self.cfg.layout, blocks, self.membership.epoch());
        if self.phase == Phase::Member && known_chain.is_some_and(|found| found != self.membership.chain) {
            return self.stop_on_reverted_lun(out);
        }
        match newest(&self.cfg.layout, blocks) {
            Some((r, b)) if r.index > self.membership.epoch() => {
                if r.index > self.membership.epoch() + 1 {
                    self.rebuild_summary(blocks, r.index);
                }
                self.apply_record(Membership::of(r, b), out);
            }
            // Each record is durable before the next one is proposed, so a power failure removes only the newest one.
            Some((r, _)) if (r.index + 1..known).any(|index| !self.is_unreadable(blocks, 0, index)) => {
                return self.stop_on_reverted_lun(out);
            }
            // This host read the record before it was durable, and the target lost it in a power failure. It was chosen
            // nevertheless, so write it again. Not during a proposal: the next read notices it again.
            Some((r, _)) if r.index < self.membership.epoch() && self.phase == Phase::Member && self.proposal.may_write_record() => {
                self.write_record(self.membership.clone(), out);
            }
            // No record shows that this is still the same volume, so only a host whose lease has not expired may write.
            None if known > 0 && (1..=known).all(|index| self.is_unreadable(blocks, 0, index)) => {
                if self.holds_register() && self.proposal.may_write_record() {
                    self.write_record(self.membership.clone(), out);
                }
                return self.postpone_log_read();
            }
            None if self.membership.epoch() > 0 => return self.stop_without_volume(out),
            _ => {}
        }
        if self.phase != Phase::Ended {
            self.log_end_read(blocks, 0, issued, out);
        }
    }

    /// Adds a record to the log summary.
    fn add_to_summary(&mut self, record: &Record) {
        let mut summary = std::mem::take(&mut self.summary);
        summary.add(record, self.cfg.layout.log_blocks, &|s, i| self.name_of(s, i));
        self.summary = summary;
    }

    /// Rebuilds the summary from all records before `end` in a full scan, because this host has missed some.
    fn rebuild_summary(&mut self, log: &[Block], end: Epoch) {
        let layout = self.cfg.layout;
        let mut summary = LogSummary::default();
        let mut names = BTreeMap::new();
        for r in ((end + 1).saturating_sub(layout.log_blocks).max(1)..end).filter_map(|index| self.record_in(log, 0, index)) {
            if matches!(r.decision.kind, DECIDE_JOIN | DECIDE_RESTART) {
                names.insert((r.decision.slot, r.decision.incarnation), untext(&r.decision.name));
            }
            summary.add(&r, layout.log_blocks, &|s, i| names.get(&(s, i)).cloned().unwrap_or_else(|| self.name_of(s, i)));
        }
        // Damaged records are not read again.
        summary.newest = end - 1;
        self.summary = summary;
    }

    /// The record with this index. `blocks` is the part of the log that starts at position `first`.
    fn record_in(&self, blocks: &[Block], first: u64, index: Epoch) -> Option<Record> {
        let layout = self.cfg.layout;
        let at = index % self.cfg.layout.log_blocks;
        let block = blocks.get(usize::try_from(at.checked_sub(first)?).ok()?)?;
        read_record(block, layout.volume, layout.log_start, layout.log_blocks, at).ok().flatten().filter(|r| r.index == index)
    }

    /// Reads the records that this host skipped when another member sent it a later one. Only the summary needs them.
    fn read_skipped(&mut self, out: &mut Vec<Output>) {
        let layout = self.cfg.layout;
        // Older records have been overwritten.
        let from = (self.summary.newest + 1).max((self.membership.epoch() + 1).saturating_sub(layout.log_blocks));
        if from <= self.membership.epoch() && !self.requests.has(|o| matches!(o, Op::Skipped { .. })) {
            let at = from % layout.log_blocks;
            self.read(Op::Skipped { from }, layout.log_start + at, (self.membership.epoch() + 1 - from).min(layout.log_blocks - at), out);
        }
    }

    pub(super) fn skipped_read(&mut self, blocks: &[Block], from: Epoch) {
        let end = from + blocks.len() as u64;
        for index in from..end {
            if let Some(record) = self.record_in(blocks, from % self.cfg.layout.log_blocks, index) {
                self.add_to_summary(&record);
            }
        }
        self.summary.newest = self.summary.newest.max(end - 1);
    }

    /// The LUN has no record of this volume any more. Write nothing, not even a last heartbeat.
    fn stop_without_volume(&mut self, out: &mut Vec<Output>) {
        self.stop_silently(
            StopCause::Other,
            "the LUN no longer holds this volume: it was formatted, or another LUN is in its place".into(),
            out,
        );
    }

    /// Applies a newer state and reports all changes.
    pub(super) fn apply_record(&mut self, new: Membership, out: &mut Vec<Output>) {
        let old = std::mem::replace(&mut self.membership, new);
        self.cfg.timing = self.default_timing.with(&self.membership.record.settings);
        if self.me.is_none() && self.membership.record.map.front > self.cfg.map && self.admitted_slot().is_none() {
            // A move of the front does not wait for hosts that have not joined yet.
            return self.stop_with(Refusal::MapChanged, out);
        }
        let d = self.membership.record.decision;
        out.push(Output::Log(format!("record {}: {}", self.membership.epoch(), describe(&d))));
        if matches!(d.kind, DECIDE_JOIN | DECIDE_RESTART) {
            self.names.insert(d.slot, HostName { incarnation: d.incarnation, name: untext(&d.name) });
        }
        if self.membership.epoch() == self.summary.newest + 1 {
            let record = self.membership.record;
            self.add_to_summary(&record);
        }
        let is_my_event = d.kind == DECIDE_NOTHING && d.method > 0 && self.me == Some((d.slot, d.incarnation));
        if is_my_event && self.events.front().is_some_and(|e| (e.kind, e.value) == (d.method, d.event_value())) {
            self.events.pop_front();
        }
        for s in 0..self.cfg.layout.slots {
            if old.slot(s).incarnation != self.membership.slot(s).incarnation {
                self.monitor.note_new_owner(s, self.membership.slot(s).nonce, self.now);
            }
        }
        match self.phase {
            Phase::Member => self.still_member(out),
            Phase::Joining(_) | Phase::Claiming(_) | Phase::Claimed(..) => self.check_admitted(),
            Phase::Idle | Phase::Leaving | Phase::Ended => {}
        }
        if self.phase == Phase::Ended || self.phase == Phase::Leaving {
            return;
        }
        if let Some(reason) = self.reason_too_old().filter(|_| self.me.is_some()) {
            return self.stop_with(reason, out);
        }
        let dead = self.membership.dead();
        for gone in old.dead() {
            if self.announced && !dead.iter().any(|d| (d.slot, d.incarnation) == (gone.slot, gone.incarnation)) {
                out.push(Output::Takeover(Takeover { slot: gone.slot, incarnation: gone.incarnation, step: TakeoverStep::Release }));
            }
        }
        self.recovery.apply_record(&self.membership, self.now);
        if self.phase != Phase::Member || self.needs_all_heartbeats() {
            self.next_beats_read = self.now;
        }
        if self.phase == Phase::Member {
            self.start_election();
            if self.announced && d.kind != DECIDE_SETTING && d.kind != DECIDE_NOTHING {
                out.push(Output::View(self.view()));
            }
        }
    }

    /// Ends the membership if the new state no longer lists this host.
    fn still_member(&mut self, out: &mut Vec<Output>) {
        self.follow_restart();
        let Some((slot, incarnation)) = self.me else { return };
        if self.membership.is_owner(slot, incarnation) {
            return;
        }
        let s = *self.membership.slot(slot);
        if self.journal_clean && s.state == SLOT_FREE {
            self.phase = Phase::Leaving;
            return self.proposal.stop(self.now);
        }
        self.phase = Phase::Ended;
        self.stop_cause = Some(StopCause::Evicted);
        let reason =
            format!("this host (slot {slot}, incarnation {incarnation}) was evicted: {}", describe(&self.membership.record.decision));
        out.push(Output::Evicted { reason });
    }

    /// The slot for which the new state has admitted this host.
    fn admitted_slot(&self) -> Option<Slot> {
        let mine = |s: &Slot| {
            let x = self.membership.slot(*s);
            matches!(x.state, SLOT_MEMBER | SLOT_JOINED) && x.host_id == self.cfg.host_id && x.nonce == self.cfg.nonce
        };
        (0..self.cfg.layout.slots).find(mine)
    }

    /// Checks whether the new state has admitted this host.
    fn check_admitted(&mut self) {
        let Some(slot) = self.admitted_slot() else { return };
        if matches!(self.phase, Phase::Claimed(..)) {
            // The members have had their time to return. Connections made before this host joined must not extend it.
            self.monitor.forget_links();
        }
        if !matches!(self.phase, Phase::Claimed(s, _) if s == slot) {
            // This is not the slot that this host claimed, if any: read its register before the first write.
            self.proposal.forget_register(self.now);
        }
        self.proposal.stop(self.now);
        self.me = Some((slot, self.membership.slot(slot).incarnation));
        self.phase = Phase::Member;
        self.next_ask = 0;
        self.check_register_soon();
        self.next_beat = self.now;
        self.lease = Lease::default();
    }

    /// Accepts a record from another member, which wrote it to the log with FUA before sending it. It does not renew
    /// the lease: that requires a read of the LUN.
    pub(super) fn receive_record(&mut self, index: Epoch, record: &[u8], out: &mut Vec<Output>) {
        let layout = self.cfg.layout;
        let Some(block) = Block::from_slice(record).filter(|_| self.phase == Phase::Member) else { return };
        let read = read_record(&block, layout.volume, layout.log_start, layout.log_blocks, index % layout.log_blocks).ok().flatten();
        if let Some(r) = read.filter(|r| r.index == index && index > self.membership.epoch()) {
            self.apply_record(Membership::of(r, &block), out);
        }
    }

    /// Proposes the next decision, one step at a time.
    pub(super) fn propose(&mut self, out: &mut Vec<Output>) {
        let Some(slot) = self.register() else { return };
        if self.is_proposing() || !self.holds_register() {
            return;
        }
        if let Some(m) = self.proposal.unwritten().cloned() {
            // The record is chosen, but its write failed.
            return self.write_record(m, out);
        }
        let Some(wanted) = self.bad_block_decision().or_else(|| self.next_decision()) else { return };
        let time = if self.day_offset_ms > 0 { self.day_offset_ms + self.now } else { 0 };
        match self.proposal.begin(self.membership.epoch(), wanted.at(time)) {
            FirstStep::ReadRegister => self.read(Op::PxOwn, self.cfg.layout.px(slot), 1, out),
            FirstStep::WriteRecord => self.write_record(self.membership.clone(), out),
            FirstStep::Paxos(step) => self.run_paxos_step(step, out),
        }
    }

    /// Whether a proposal of this host is under way, or must wait.
    pub(super) fn is_proposing(&self) -> bool {
        let is_part = |o: &Op| matches!(o, Op::PxOwn | Op::PxWrite | Op::PxAll | Op::LogWrite);
        self.requests.has(is_part) || !self.proposal.is_idle(self.now)
    }

    /// Writes the record of `m` to the log with FUA. All hosts write the same bytes.
    fn write_record(&mut self, m: Membership, out: &mut Vec<Output>) {
        let block = self.cfg.layout.log(m.epoch());
        let bytes = Box::new(seal_record(&m.record, self.cfg.layout.volume, block));
        self.proposal.start_record(m);
        let token = self.requests.start(Op::LogWrite);
        out.push(Output::Write { token, block, bytes, forced: true });
    }

    pub(super) fn log_written(&mut self, out: &mut Vec<Output>) {
        let Some(m) = self.proposal.record_written() else { return };
        // I1, also checked in release builds: to continue would mean two clusters on one volume.
        assert!(
            m.epoch() != self.membership.epoch() || m.chain == self.membership.chain,
            "two different records {} were chosen",
            m.epoch()
        );
        if m.epoch() == self.membership.epoch() + 1 {
            self.apply_record(m, out);
        }
        let index = self.membership.epoch();
        let record = seal_record(&self.membership.record, self.cfg.layout.volume, self.cfg.layout.log(index)).0.to_vec();
        self.send_to_members(&Msg::Nudge { index, record }, out);
    }

    pub(super) fn px_written(&mut self, out: &mut Vec<Output>) {
        if let Some(step) = self.proposal.register_written() {
            self.run_paxos_step(step, out);
        }
    }

    /// Performs the next step of the proposer.
    pub(super) fn run_paxos_step(&mut self, step: Step, out: &mut Vec<Output>) {
        let Some(slot) = self.register() else { return self.proposal.stop(self.now) };
        let layout = self.cfg.layout;
        match step {
            // Check the lease just before each write of the register.
            Step::Write(_) if !self.holds_register() => self.proposal.stop(self.now),
            Step::Write(px) => self.write_register(slot, &px, out),
            Step::ReadAll => self.read(Op::PxAll, layout.px_start, u64::from(layout.slots), out),
            // Hosts that ignored this host's damaged register rely on it to stop when its lease or claim expires.
            Step::Chosen(_) if !self.holds_register() => self.proposal.stop(self.now),
            Step::Chosen(v) => {
                if self.proposal.chosen() == self.membership.epoch() + 1 {
                    let (m, _) = self.membership.after(&layout, &v);
                    self.write_record(m, out);
                }
            }
            Step::Backoff => {
                let spread = 10 * self.proposal.count_conflict().min(16);
                let wait = 2 + self.random(spread);
                self.proposal.stop(self.now + wait);
                self.next_log_read = self.now;
            }
            Step::Behind => {
                self.proposal.stop(self.now + self.cfg.timing.poll_ms.min(20));
                self.next_log_read = self.now;
            }
            Step::Unreadable(_) => self.proposal.stop(self.now + self.cfg.timing.beat_ms / 4),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LAYOUT: ClusterLayout = ClusterLayout { volume: [3; 16], slots: 4, beat_start: 8, px_start: 12, log_start: 16, log_blocks: 8 };

    fn core() -> Core {
        let cfg = Config {
            layout: LAYOUT,
            timing: Timing::default(),
            name: "a".into(),
            host_id: [1; 16],
            nonce: 5,
            addresses: Vec::new(),
            link_key: [0; 32],
            wire: WireVersions { min: 1, max: 1 },
            level: 1,
            map: 0,
        };
        Core::new(cfg, 1)
    }

    /// Record 5 says that host `b` was recovered; the others say nothing.
    fn record(index: Epoch) -> Record {
        let recovered = Decision { name: text("b"), ..Decision::new(DECIDE_RECOVERED, 1, 1, 0) };
        let decision = if index == 5 { recovered } else { Decision::new(DECIDE_NOTHING, 0, 1, 0) };
        Record { index, decision, ..Record::genesis() }
    }

    /// The log after this record, which has overwritten older ones.
    fn log(last: Epoch) -> Vec<Block> {
        let newest = |at: u64| (last.saturating_sub(7)..=last).find(|n| *n > 0 && n % LAYOUT.log_blocks == at);
        let block = |at: u64| newest(at).map_or_else(Block::zeroed, |n| seal_record(&record(n), LAYOUT.volume, LAYOUT.log(n)));
        (0..LAYOUT.log_blocks).map(block).collect()
    }

    fn lost(core: &Core) -> Vec<String> {
        core.lost_hosts().into_iter().map(|host| host.name).collect()
    }

    #[test]
    fn a_new_host_knows_whom_the_others_miss() {
        for (last, is_known) in [(4, false), (5, true), (6, true), (12, true), (13, false)] {
            let mut core = core();
            core.log_scanned(&log(last), 10, 0, &mut Vec::new());
            assert_eq!((core.epoch(), lost(&core).contains(&"b".to_owned())), (last, is_known));
        }
    }

    /// Another member has sent record 6 before this host has read record 4.
    #[test]
    fn records_that_a_host_has_skipped_are_read_once() {
        let (mut core, mut out) = (core(), Vec::new());
        core.log_scanned(&log(3), 10, 0, &mut out);
        core.apply_record(Membership::of(record(6), &log(6)[6]), &mut out);
        assert!(lost(&core).is_empty());
        out.clear();
        core.read_skipped(&mut out);
        core.read_skipped(&mut out);
        let [Output::Read { token, start, count }] = out[..] else { panic!("{out:?}") };
        assert_eq!((start, count), (LAYOUT.log_start + 4, 3));
        core.read_done(token, Ok(log(6)[4..7].to_vec()), &mut out);
        assert_eq!(lost(&core), ["b"]);
        out.clear();
        core.read_skipped(&mut out);
        assert!(out.is_empty(), "{out:?}");
    }
}
