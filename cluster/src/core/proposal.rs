//! The state of this host's proposal: its Paxos proposer, and the record that it is writing to the log.
//!
//! Invariant: record k+1 is proposed only after *this host* has written record k to the LUN with FUA. Otherwise a power
//! failure could remove record k while the registers already work on k+1.

use crate::membership::Membership;
use crate::paxos::{Proposer, Step};
use crate::types::Ms;
use luna_format::cluster::{Decision, Paxos};
use luna_format::{Epoch, Slot};

/// The first step of a proposal.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum FirstStep {
    /// Read this host's register, then call [`Proposal::set_register`].
    ReadRegister,
    /// Write the newest known record to the log.
    WriteRecord,
    /// The proposal has started.
    Paxos(Step),
}

/// The proposal of this host. There is at most one at a time.
#[derive(Default)]
pub(super) struct Proposal {
    /// `None` if this host's register must be read first.
    proposer: Option<Proposer>,
    is_running: bool,
    /// No proposal starts before this time.
    retry_at: Ms,
    /// Conflicts with other proposers since the last success.
    conflicts: u64,
    /// The record that is being written to the log.
    writing: Option<Membership>,
    /// Index of the newest record that this host has written with FUA.
    durable_epoch: Epoch,
}

impl Proposal {
    /// Whether a proposal may start now.
    pub(super) fn is_idle(&self, now: Ms) -> bool {
        !self.is_running && self.retry_at <= now
    }

    /// Proposes `wanted` as the record after `known`, unless something else must happen first.
    pub(super) fn begin(&mut self, known: Epoch, wanted: Decision) -> FirstStep {
        let Some(p) = &mut self.proposer else { return FirstStep::ReadRegister };
        if self.durable_epoch < known {
            return FirstStep::WriteRecord;
        }
        self.is_running = true;
        FirstStep::Paxos(p.begin(known + 1, wanted))
    }

    /// Stops the current proposal. The next one starts at `at` or later.
    pub(super) fn stop(&mut self, at: Ms) {
        self.is_running = false;
        self.retry_at = self.retry_at.max(at);
        if let Some(p) = &mut self.proposer {
            p.abandon();
        }
    }

    /// Stops the current proposal because this host has changed or lost its register; the next proposal reads the register first. A record
    /// that is chosen but not written is dropped. It survives in the registers, and only a proposer that reads them again may write it,
    /// because others may have decided without this host.
    pub(super) fn forget_register(&mut self, at: Ms) {
        self.stop(at);
        self.proposer = None;
        self.writing = None;
    }

    /// The content of this host's register, which is that of `slot`.
    pub(super) fn set_register(&mut self, slot: Slot, own: Option<Paxos>) {
        self.proposer = Some(Proposer::new(slot, own));
    }

    /// What this host's register must contain; `None` if this host has not read it yet.
    pub(super) fn register(&self) -> Option<Paxos> {
        self.proposer.as_ref().map(Proposer::register)
    }

    /// Whether the running proposal is for the record after `known`.
    pub(super) fn is_current(&self, known: Epoch) -> bool {
        self.is_running && self.proposer.as_ref().is_some_and(|p| p.instance() == known + 1)
    }

    /// The write of this host's register has completed. `None` if the proposal was stopped meanwhile.
    pub(super) fn register_written(&mut self) -> Option<Step> {
        self.proposer.as_mut().filter(|_| self.is_running).map(Proposer::written)
    }

    /// All registers were read. `None` if the proposal was stopped meanwhile.
    pub(super) fn registers_read(&mut self, all: &[Result<Option<Paxos>, ()>]) -> Option<Step> {
        self.proposer.as_mut().filter(|_| self.is_running).map(|p| p.read(all))
    }

    /// The proposal has ended with a chosen decision. Returns the index of its record.
    pub(super) fn chosen(&mut self) -> Epoch {
        self.is_running = false;
        self.conflicts = 0;
        self.proposer.as_ref().map_or(0, Proposer::instance)
    }

    /// Another proposer was faster. Returns the number of such conflicts since the last success.
    pub(super) fn count_conflict(&mut self) -> u64 {
        self.conflicts += 1;
        self.conflicts
    }

    /// The record that this host has begun to write to the log.
    pub(super) fn unwritten(&self) -> Option<&Membership> {
        self.writing.as_ref()
    }

    /// Whether a known record may be written again. During a proposal it may not: if the proposal is chosen, two records are being written,
    /// and the completion of the old one would count for the new one.
    pub(super) fn may_write_record(&self) -> bool {
        !self.is_running && self.writing.is_none()
    }

    /// The write of the record of `m` to the log begins.
    pub(super) fn start_record(&mut self, m: Membership) {
        debug_assert!(self.writing.as_ref().is_none_or(|w| w.epoch() == m.epoch()), "two records are being written");
        self.writing = Some(m);
    }

    /// The record is durable in the log. Returns its state.
    pub(super) fn record_written(&mut self) -> Option<Membership> {
        let m = self.writing.take()?;
        self.durable_epoch = self.durable_epoch.max(m.epoch());
        Some(m)
    }

    /// Writing the record failed: write it again at `at`.
    pub(super) fn record_failed(&mut self, at: Ms) {
        self.retry_at = at;
    }
}

impl std::fmt::Debug for Proposal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Proposal")
            .field("is_running", &self.is_running)
            .field("retry_at", &self.retry_at)
            .field("writing", &self.writing.as_ref().map(Membership::epoch))
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use luna_format::cluster::{DECIDE_LEAVE, Record};

    fn wanted() -> Decision {
        Decision::new(DECIDE_LEAVE, 2, 1, 2)
    }

    fn state(index: Epoch) -> Membership {
        Membership { record: Record { index, ..Record::genesis() }, chain: [0; 16] }
    }

    #[test]
    fn the_next_record_waits_until_this_host_has_written_the_last_one() {
        let mut p = Proposal::default();
        p.set_register(2, None);
        assert_eq!(p.begin(7, wanted()), FirstStep::WriteRecord, "another host has written record 7, perhaps only to a cache");
        p.start_record(state(7));
        p.record_failed(50);
        assert!(!p.is_idle(49) && p.is_idle(50) && p.unwritten().is_some_and(|m| m.epoch() == 7));
        assert_eq!(p.begin(7, wanted()), FirstStep::WriteRecord);
        assert!(p.record_written().is_some_and(|m| m.epoch() == 7) && p.unwritten().is_none());
        std::assert_matches!(p.begin(7, wanted()), FirstStep::Paxos(Step::Write(px)) if px.instance == 8);
        assert!(!p.is_idle(100), "one proposal at a time");
        assert!(!p.may_write_record(), "its completion would count for the record of this proposal");
    }

    #[test]
    fn the_own_register_is_read_before_it_is_written() {
        let mut p = Proposal::default();
        assert_eq!(p.begin(0, wanted()), FirstStep::ReadRegister);
        p.set_register(2, None);
        std::assert_matches!(p.begin(0, wanted()), FirstStep::Paxos(Step::Write(_)));
        p.forget_register(20);
        assert_eq!(p.register_written(), None, "the write was in flight");
        assert!(!p.is_idle(19) && p.is_idle(20));
        assert_eq!(p.begin(0, wanted()), FirstStep::ReadRegister);
    }
    /// A host claimed a slot, chose a record that it could not write, and lost its claim. Then others may have decided the same record without
    /// this host.
    #[test]
    fn a_record_of_a_lost_claim_is_not_written() {
        let mut p = Proposal::default();
        p.set_register(2, None);
        p.start_record(state(7));
        p.record_failed(50);
        p.forget_register(60);
        assert!(p.unwritten().is_none());
    }
}
