//! Reads records from the log, and proposes new ones.
//!
//! Invariant: a record is accepted only if it continues the hash chain. If this host is too far behind, it accepts the
//! newest record of a full scan.
//!
//! `decisions.rs` decides what to propose, `proposal.rs` when.

use super::notes::Notes;
use super::own_block::SET_BACK;
use super::proposal::First;
use super::{Core, Lease, Op, Phase};
use crate::membership::{Membership, describe, newest};
use crate::paxos::Step;
use crate::types::*;
use luna_format::cluster::*;
use luna_format::{Block, Epoch, Slot};
use std::collections::BTreeMap;

/// The reason to refuse a host whose map is no longer valid. It can try again at once.
pub const MAP_CHANGED: &str = "the LUNs of the volume changed while this host joined; mount again";
/// New log blocks per read.
const POLL_BLOCKS: u64 = 4;

impl Core {
    /// Reads the whole log: at the start, and when this host is too far behind.
    pub(super) fn scan_log(&mut self, out: &mut Vec<Output>) {
        let (start, count) = (self.cfg.layout.log_start, self.cfg.layout.log_blocks);
        self.log_timer();
        self.read(Op::LogScan { issued: self.now, known: self.m.epoch() }, start, count, out);
    }

    /// Reads the newest known record and the blocks after it. The known record proves that the LUN still holds the same
    /// volume: a host that slept must not continue on a new one.
    pub(super) fn read_log(&mut self, out: &mut Vec<Output>) {
        if self.log_read_ms.is_none() {
            return self.scan_log(out);
        }
        let known = self.m.epoch();
        self.read_log_at(if known == 0 { 1 } else { known % self.cfg.layout.log_blocks }, known, out);
    }

    fn read_log_at(&mut self, from: u64, known: Epoch, out: &mut Vec<Output>) {
        let a = self.cfg.layout;
        self.log_timer();
        let op = Op::Log { issued: self.now, from, known };
        self.read(op, a.log_start + from, (POLL_BLOCKS + 1).min(a.log_blocks - from), out);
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
        let a = self.cfg.layout;
        let record = |i: usize, b: &Block| read_record(b, a.volume, a.log_start, a.log_blocks, from + i as u64).ok().flatten();
        if known > 0 && blocks.first().is_none_or(|b| record(0, b).is_none_or(|r| r.index != known)) {
            return self.scan_log(out);
        }
        // The log is a ring: after its last block continue with the first one.
        let mut more = from + blocks.len() as u64 == a.log_blocks;
        for (i, b) in blocks.iter().enumerate() {
            // A wrong checksum: the block is being written or torn. The host that chooses this record again will write
            // it again.
            let Some(r) = record(i, b) else {
                more = false;
                break;
            };
            if r.index <= self.m.epoch() {
                // A known record, or one from the previous round of the ring.
                if self.m.epoch() - r.index <= POLL_BLOCKS {
                    continue;
                }
                more = false;
                break;
            }
            if r.index != self.m.epoch() + 1 || r.prev != self.m.chain {
                return self.scan_log(out);
            }
            self.apply_record(Membership::of(r, b), out);
            more |= i as u64 == POLL_BLOCKS;
            if self.phase == Phase::Ended {
                return;
            }
        }
        self.read_skipped(out);
        if more && from + blocks.len() as u64 == a.log_blocks {
            self.read_log_at(0, 0, out);
        } else if more {
            self.read_log(out);
        } else {
            self.renew_lease(issued, out);
        }
    }

    pub(super) fn log_scanned(&mut self, blocks: &[Block], issued: Ms, known: Epoch, out: &mut Vec<Output>) {
        if self.log_read_ms.is_some_and(|newer| newer > issued) {
            // This read was stuck, and saw an older log.
            return;
        }
        match newest(&self.cfg.layout, blocks) {
            Some((r, b)) if r.index > self.m.epoch() => {
                if r.index > self.m.epoch() + 1 {
                    self.note_all(blocks, r.index);
                }
                self.apply_record(Membership::of(r, b), out);
            }
            // Each record is durable before the next one is proposed, so a power failure removes only the newest one.
            Some((r, _)) if r.index + 1 < known => return self.stop_silently(SET_BACK.into(), out),
            // This host read the record before it was durable, and the target lost it in a power failure. It was chosen
            // all the same, so write it again. Not during a proposal: the next read notices it again.
            Some((r, _)) if r.index < self.m.epoch() && self.phase == Phase::Member && self.proposal.may_write_record() => {
                self.write_record(self.m.clone(), out);
            }
            None if self.m.epoch() > 0 => return self.stop_without_volume(out),
            _ => {}
        }
        if self.phase != Phase::Ended {
            self.renew_lease(issued, out);
        }
    }

    /// Adds a record to what the log tells an administrator.
    fn note(&mut self, record: &Record) {
        let mut notes = std::mem::take(&mut self.notes);
        notes.add(record, self.cfg.layout.log_blocks, &|s, i| self.name_of(s, i));
        self.notes = notes;
    }

    /// The same for all records before `end`, from the whole log: this host has not seen them.
    fn note_all(&mut self, log: &[Block], end: Epoch) {
        let (a, mut notes, mut names) = (self.cfg.layout, Notes::default(), BTreeMap::new());
        for r in ((end + 1).saturating_sub(a.log_blocks).max(1)..end).filter_map(|index| self.record_in(log, 0, index)) {
            if r.decision.kind == DECIDE_JOIN {
                names.insert((r.decision.slot, r.decision.incarnation), untext(&r.decision.name));
            }
            notes.add(&r, a.log_blocks, &|s, i| names.get(&(s, i)).cloned().unwrap_or_else(|| self.name_of(s, i)));
        }
        // one that is damaged is not read again
        notes.newest = end - 1;
        self.notes = notes;
    }

    /// The record with this index. `blocks`: a part of the log, from block `first` of it on.
    fn record_in(&self, blocks: &[Block], first: u64, index: Epoch) -> Option<Record> {
        let (a, at) = (self.cfg.layout, index % self.cfg.layout.log_blocks);
        let block = blocks.get(usize::try_from(at.checked_sub(first)?).ok()?)?;
        read_record(block, a.volume, a.log_start, a.log_blocks, at).ok().flatten().filter(|r| r.index == index)
    }

    /// Another member may send a newer record than the next one. Then this host reads those between them, only for its notes.
    fn read_skipped(&mut self, out: &mut Vec<Output>) {
        let a = self.cfg.layout;
        // older ones are overwritten
        let from = (self.notes.newest + 1).max((self.m.epoch() + 1).saturating_sub(a.log_blocks));
        if from <= self.m.epoch() && !self.requests.has(|o| matches!(o, Op::Skipped { .. })) {
            let at = from % a.log_blocks;
            self.read(Op::Skipped { from }, a.log_start + at, (self.m.epoch() + 1 - from).min(a.log_blocks - at), out);
        }
    }

    pub(super) fn skipped_read(&mut self, blocks: &[Block], from: Epoch) {
        let end = from + blocks.len() as u64;
        for index in from..end {
            if let Some(record) = self.record_in(blocks, from % self.cfg.layout.log_blocks, index) {
                self.note(&record);
            }
        }
        self.notes.newest = self.notes.newest.max(end - 1);
    }

    /// The LUN has no record of this volume any more. Write nothing, not even a last heartbeat.
    fn stop_without_volume(&mut self, out: &mut Vec<Output>) {
        self.stop_silently("the LUN no longer holds this volume: it was formatted, or another LUN is in its place".into(), out);
    }

    /// Applies a newer state and reports all changes.
    pub(super) fn apply_record(&mut self, new: Membership, out: &mut Vec<Output>) {
        let old = std::mem::replace(&mut self.m, new);
        self.cfg.timing = self.default_timing.with(&self.m.record.settings);
        if self.me.is_none() && self.m.record.map.front > self.cfg.map && self.admitted_slot().is_none() {
            // Nothing waits for a host that has not joined before the front moves on.
            return self.stop_core(MAP_CHANGED.into(), out);
        }
        let d = self.m.record.decision;
        out.push(Output::Log(format!("record {}: {}", self.m.epoch(), describe(&d))));
        if d.kind == DECIDE_JOIN {
            self.names.insert(d.slot, (d.incarnation, untext(&d.name)));
        }
        if self.m.epoch() == self.notes.newest + 1 {
            let record = self.m.record;
            self.note(&record);
        }
        let is_my_event = d.kind == DECIDE_NOTHING && d.method > 0 && self.me == Some((d.slot, d.incarnation));
        if is_my_event && self.events.front().is_some_and(|e| (e.kind, e.value) == (d.method, d.nonce)) {
            self.events.pop_front();
        }
        for s in 0..self.cfg.layout.slots {
            if old.slot(s).incarnation != self.m.slot(s).incarnation {
                // A new owner: its silence starts now.
                self.monitor.reset_silence(s, self.now);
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
            return self.stop_core(reason, out);
        }
        let dead = self.m.dead();
        for gone in old.dead() {
            if self.announced && !dead.iter().any(|d| (d.slot, d.incarnation) == (gone.slot, gone.incarnation)) {
                out.push(Output::Takeover(Takeover { slot: gone.slot, incarnation: gone.incarnation, step: TakeoverStep::Release }));
            }
        }
        self.recovery.apply_record(&self.m, self.now);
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
        let Some((slot, incarnation)) = self.me else { return };
        if self.m.is_owner(slot, incarnation) {
            return;
        }
        let s = *self.m.slot(slot);
        if self.journal_clean && s.state == SLOT_FREE {
            self.phase = Phase::Leaving;
            return self.proposal.stop(self.now);
        }
        self.phase = Phase::Ended;
        let reason = format!("this host (slot {slot}, incarnation {incarnation}) was evicted: {}", describe(&self.m.record.decision));
        out.push(Output::Evicted { reason });
    }

    /// The slot for which the new state has admitted this host.
    fn admitted_slot(&self) -> Option<Slot> {
        let mine = |s: &Slot| {
            let x = self.m.slot(*s);
            matches!(x.state, SLOT_MEMBER | SLOT_JOINED) && x.host_id == self.cfg.host_id && x.nonce == self.cfg.nonce
        };
        (0..self.cfg.layout.slots).find(mine)
    }

    /// Checks whether the new state has admitted this host.
    fn check_admitted(&mut self) {
        let Some(slot) = self.admitted_slot() else { return };
        if matches!(self.phase, Phase::Claimed(..)) {
            // All members had their time to return. A connection of a host that was no member gives them no more.
            self.monitor.forget_links();
        }
        if !matches!(self.phase, Phase::Claimed(s, _) if s == slot) {
            // This is not the slot that this host claimed, if any: read its register before the first write.
            self.proposal.forget_register(self.now);
        }
        self.proposal.stop(self.now);
        self.me = Some((slot, self.m.slot(slot).incarnation));
        (self.phase, self.next_ask) = (Phase::Member, 0);
        self.check_register_soon();
        (self.next_beat, self.lease) = (self.now, Lease::default());
    }

    /// Accepts a record from another member, which wrote it to the log, forced, before sending it. It does not renew
    /// the lease: that requires a read of the LUN.
    pub(super) fn receive_record(&mut self, index: Epoch, record: &[u8], out: &mut Vec<Output>) {
        let a = self.cfg.layout;
        let Some(block) = Block::from_slice(record).filter(|_| self.phase == Phase::Member) else { return };
        let read = read_record(&block, a.volume, a.log_start, a.log_blocks, index % a.log_blocks).ok().flatten();
        if let Some(r) = read.filter(|r| r.index == index && index > self.m.epoch()) {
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
        let Some(wanted) = self.next_decision() else { return };
        let time = if self.day_offset_ms > 0 { self.day_offset_ms + self.now } else { 0 };
        match self.proposal.begin(self.m.epoch(), wanted.at(time)) {
            First::ReadRegister => self.read(Op::PxOwn, self.cfg.layout.px(slot), 1, out),
            First::WriteRecord => self.write_record(self.m.clone(), out),
            First::Paxos(step) => self.run_paxos_step(step, out),
        }
    }

    /// Whether a proposal of this host is under way, or must wait.
    pub(super) fn is_proposing(&self) -> bool {
        let is_part = |o: &Op| matches!(o, Op::PxOwn | Op::PxWrite | Op::PxAll | Op::LogWrite);
        self.requests.has(is_part) || !self.proposal.is_idle(self.now)
    }

    /// Writes the record of `m` to the log, forced. All hosts write the same bytes.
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
        assert!(m.epoch() != self.m.epoch() || m.chain == self.m.chain, "two different records {} were chosen", m.epoch());
        if m.epoch() == self.m.epoch() + 1 {
            self.apply_record(m, out);
        }
        let index = self.m.epoch();
        let record = seal_record(&self.m.record, self.cfg.layout.volume, self.cfg.layout.log(index)).0.to_vec();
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
        let a = self.cfg.layout;
        match step {
            // Check the lease just before each write of the register.
            Step::Write(_) if !self.holds_register() => self.proposal.stop(self.now),
            Step::Write(px) => self.write_register(slot, &px, out),
            Step::ReadAll => self.read(Op::PxAll, a.px_start, u64::from(a.slots), out),
            // Hosts that left out the register of this one, because it was damaged, rely on the end of its lease or claim.
            Step::Chosen(_) if !self.holds_register() => self.proposal.stop(self.now),
            Step::Chosen(v) => {
                if self.proposal.chosen() == self.m.epoch() + 1 {
                    let (m, _) = self.m.after(&a, &v);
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
        core.lost_hosts().into_iter().map(|(name, _)| name).collect()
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
