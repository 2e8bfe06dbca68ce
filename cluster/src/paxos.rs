//! Disk Paxos with one disk: chooses one value per instance, through one register per slot on the LUN.
//!
//! A [`Proposer`] is a state machine over its own register and the registers that it reads. Phase 1: write
//! (instance, ballot, last accepted ballot, its value), read all registers. Phase 2: write (instance, ballot, ballot,
//! value), read all registers. If no other proposer has a higher ballot, the value is chosen. Reads are issued only after
//! the write has completed.
//!
//! Invariants, without which two values could be chosen:
//! - Only its owner writes a register, one write at a time.
//! - After a restart, the owner reads its register first ([`Proposer::new`] requires the result).
//! - A ballot belongs to one slot and is never used twice.
//!
//! The caller does the I/O, waits after a conflict, and makes sure that the instance is the right one.

use luna_format::cluster::{Decision, Paxos};
use luna_format::{Epoch, MAX_SLOTS, Slot};
use zerocopy::FromZeros;

/// What the proposer needs next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Write this to this host's register with FUA, then call
    /// [`Proposer::written`].
    Write(Paxos),
    /// Read all registers, then call [`Proposer::read`].
    ReadAll,
    /// This value is chosen.
    Chosen(Decision),
    /// Another proposer has a higher ballot, or this host's register does not contain what was written: wait a random time, then call
    /// [`Proposer::begin`] again.
    Backoff,
    /// Another proposer is at a later instance, so this one is already decided: read the log.
    Behind,
    /// The register of this other slot is damaged. No value can be chosen until it is repaired.
    Unreadable(Slot),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Idle,
    One,
    Two,
}

/// The proposer of one slot.
#[derive(Clone, Debug)]
pub(crate) struct Proposer {
    slot: Slot,
    /// The content of this host's register, including a write in flight.
    own: Paxos,
    /// Highest ballot seen in this instance.
    seen: u64,
    phase: Phase,
    mine: Decision,
}

impl Proposer {
    /// The proposer of `slot`. `own` is the content of its register; `None` if it was never used.
    pub(crate) fn new(slot: Slot, own: Option<Paxos>) -> Self {
        Self { slot, own: own.unwrap_or_else(Paxos::new_zeroed), seen: 0, phase: Phase::Idle, mine: Decision::new_zeroed() }
    }

    /// Index of the record that is being chosen, or was chosen last.
    pub(crate) fn instance(&self) -> Epoch {
        self.own.instance
    }

    /// What this host's register must contain.
    pub(crate) fn register(&self) -> Paxos {
        self.own
    }

    /// Starts to propose `value` for `instance`. Returns `Behind` if this host's register already has a later instance.
    pub(crate) fn begin(&mut self, instance: Epoch, value: Decision) -> Step {
        if instance < self.own.instance {
            return Step::Behind;
        }
        if instance > self.own.instance {
            self.own = Paxos { instance, ..Paxos::new_zeroed() };
            self.seen = 0;
        }
        self.mine = value;
        self.phase = Phase::One;
        self.own.mbal = self.ballot_above(self.seen.max(self.own.mbal));
        Step::Write(self.own)
    }

    /// The lowest ballot of this slot above `n`.
    fn ballot_above(&self, n: u64) -> u64 {
        let slots = u64::from(MAX_SLOTS);
        (n / slots + 1) * slots + u64::from(self.slot)
    }

    /// The write of this host's register has completed.
    pub(crate) fn written(&mut self) -> Step {
        assert!(self.phase != Phase::Idle, "a register write completed that was not requested");
        Step::ReadAll
    }

    /// All registers, read after this host's write completed. `Err` for a damaged register; `None` for one that does not matter
    /// (`core/registers.rs`).
    pub(crate) fn read(&mut self, all: &[Result<Option<Paxos>, ()>]) -> Step {
        assert!(self.phase != Phase::Idle, "a register read completed that was not requested");
        let mut highest_accepted = self.own;
        let mut has_higher_ballot = false;
        let mut has_later_instance = false;
        for (slot, px) in all.iter().enumerate() {
            if slot == usize::from(self.slot) {
                if *px == Ok(Some(self.own)) {
                    continue;
                }
                // Our promise is not stored, so this ballot must end. If the block is damaged, we still know what it
                // contained, and the next ballot writes it again. If another host wrote it, or our write did not reach the
                // disk, we continue from what is there.
                self.phase = Phase::Idle;
                if let Ok(found) = px {
                    self.own = found.unwrap_or_else(Paxos::new_zeroed);
                }
                return Step::Backoff;
            }
            match px {
                Err(()) => {
                    self.phase = Phase::Idle;
                    return Step::Unreadable(slot as Slot);
                }
                Ok(Some(px)) if px.instance > self.own.instance => has_later_instance = true,
                Ok(Some(px)) if px.instance == self.own.instance => {
                    self.seen = self.seen.max(px.mbal);
                    has_higher_ballot |= px.mbal > self.own.mbal;
                    if px.bal > highest_accepted.bal {
                        highest_accepted = *px;
                    }
                }
                Ok(_) => {}
            }
        }
        if has_later_instance || has_higher_ballot {
            self.phase = Phase::Idle;
            return if has_later_instance { Step::Behind } else { Step::Backoff };
        }
        match self.phase {
            Phase::One => {
                self.own.value = if highest_accepted.bal > 0 { highest_accepted.value } else { self.mine };
                self.own.bal = self.own.mbal;
                self.phase = Phase::Two;
                Step::Write(self.own)
            }
            Phase::Two | Phase::Idle => {
                self.phase = Phase::Idle;
                Step::Chosen(self.own.value)
            }
        }
    }

    /// Stops the current proposal. The register keeps its content.
    pub(crate) fn abandon(&mut self) {
        self.phase = Phase::Idle;
    }
}

#[cfg(test)]
mod tests;
