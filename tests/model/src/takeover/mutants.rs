//! The mutants of the recovery model: one rule is left out, and the listed invariants are violated.
//!
//! Invariant: a test runs every row, and the row must violate all invariants that it names. The rows that start with
//! `skip` leave out or weaken rule R6 (`docs/internals/decisions.md`, 11).

use super::{Fence, I2, I3, I4, I5, I6, Mutant, Skip, Takeover};
use crate::run::{Mutable, Row};

const SMALL: Takeover = Takeover {
    hosts: 2,
    changes: 2,
    blocks: 1,
    joins: 0,
    fence: Fence::Exact,
    torn: false,
    torn_reads: false,
    skip: Skip::NotHeld,
    serial: false,
    mutant: Mutant::None,
};

impl Mutable for Takeover {
    fn mutants() -> &'static [Row<Self>] {
        ROWS
    }
}

const ROWS: &[Row<Takeover>] = &[
    Row {
        name: "no-fence",
        what: "the failed host is not fenced",
        breaks: &[I2, I5, I6],
        model: || Takeover { mutant: Mutant::NoFence, ..SMALL },
    },
    Row {
        name: "no-abort",
        what: "PREEMPT without ABORT: queued writes still run",
        breaks: &[I2, I5, I6],
        model: || Takeover { mutant: Mutant::NoAbort, ..SMALL },
    },
    Row {
        name: "no-version-check",
        what: "replay does not compare versions",
        breaks: &[I5, I6],
        model: || Takeover { mutant: Mutant::NoVersionCheck, ..SMALL },
    },
    Row {
        name: "grant-before-fence",
        what: "the lock of a failed host is granted at EVICT",
        breaks: &[I3, I4, I5],
        model: || Takeover { mutant: Mutant::GrantBeforeFence, ..SMALL },
    },
    Row {
        name: "grant-before-replay",
        what: "the lock of a failed host is granted at FENCED",
        breaks: &[I3, I5],
        model: || Takeover { mutant: Mutant::GrantBeforeReplay, ..SMALL },
    },
    Row {
        name: "release-early",
        what: "a lock is released before its blocks are written back",
        breaks: &[I5, I6],
        model: || Takeover { mutant: Mutant::ReleaseEarly, ..SMALL },
    },
    Row {
        name: "ack-early",
        what: "a change is acknowledged before its record is durable",
        breaks: &[I5],
        model: || Takeover { mutant: Mutant::AckEarly, ..SMALL },
    },
    Row {
        name: "retire-early",
        what: "records leave the journal before their blocks are written back",
        breaks: &[I5],
        model: || Takeover { mutant: Mutant::RetireEarly, ..SMALL },
    },
    Row {
        name: "torn-is-left",
        what: "a torn home block is not restored",
        breaks: &[I5],
        model: || Takeover { mutant: Mutant::TornIsLeft, torn: true, ..SMALL },
    },
    Row {
        name: "gate-skipped",
        what: "lease fence: an evicted host that was stopped writes without checking its lease",
        breaks: &[I2, I5],
        model: || Takeover { mutant: Mutant::GateSkipped, fence: Fence::Lease, ..SMALL },
    },
    Row {
        name: "before-all-fenced",
        what: "a replay is taken over although its recoverer is not fenced",
        breaks: &[I5, I6],
        model: || Takeover { mutant: Mutant::ReplayBeforeAllFenced, hosts: 3, ..SMALL },
    },
    Row {
        name: "replay-ungated",
        what: "lease fence: a recoverer that was stopped continues a replay that another host has finished",
        breaks: &[I2, I5],
        model: || Takeover { mutant: Mutant::ReplayUngated, hosts: 3, fence: Fence::Lease, ..SMALL },
    },
    Row {
        name: "skip-nothing",
        what: "R6 left out: replay also writes blocks whose lock the failed host did not hold",
        breaks: &[I5, I6],
        model: || Takeover { torn_reads: true, skip: Skip::Nothing, hosts: 3, ..SMALL },
    },
    Row {
        name: "skip-nothing-parallel",
        what: "R6 left out, reads are never torn, two journals are replayed at once",
        breaks: &[I5, I6],
        model: || Takeover { torn: true, skip: Skip::Nothing, hosts: 3, ..SMALL },
    },
    Row {
        name: "skip-live",
        what: "R6 checks only whether a member holds the lock now",
        breaks: &[I5, I6],
        model: || Takeover { torn_reads: true, skip: Skip::HeldByLive, hosts: 3, ..SMALL },
    },
    Row {
        name: "skip-live-parallel",
        what: "R6 checks only whether a member holds the lock now; reads are never torn, two journals are replayed at once",
        breaks: &[I5, I6],
        model: || Takeover { torn: true, skip: Skip::HeldByLive, hosts: 3, ..SMALL },
    },
];
