//! The mutants of the restart model: each leaves out one condition, and must violate the listed invariants.

use super::{COMPLETE, ENDS, EXCLUSIVE, Mutant, Restart};
use crate::run::{Mutable, Row};

impl Mutable for Restart {
    fn mutants() -> &'static [Row<Self>] {
        ROWS
    }
}

const fn two_hosts(mutant: Mutant) -> Restart {
    Restart { hosts: 2, mutant: Some(mutant), ..Restart::BASIC }
}

const ROWS: &[Row<Restart>] = &[
    Row {
        name: "dirty-journal",
        what: "the daemon exits before its journal is written back",
        breaks: &[COMPLETE],
        model: || two_hosts(Mutant::ExitsWithDirtyJournal),
    },
    Row {
        name: "write-in-flight",
        what: "RESTART is chosen while a write of the predecessor is in flight",
        breaks: &[COMPLETE],
        model: || two_hosts(Mutant::ExitsWithWriteInFlight),
    },
    Row {
        name: "resume-early",
        what: "the successor resumes before the masters know its locks",
        breaks: &[EXCLUSIVE, COMPLETE],
        model: || two_hosts(Mutant::ResumesBeforeSettled),
    },
    Row {
        name: "lock-not-reported",
        what: "the successor does not report the saved lock",
        breaks: &[EXCLUSIVE, COMPLETE],
        model: || two_hosts(Mutant::ReportsNoSavedLock),
    },
    Row {
        name: "release-before-resume",
        what: "a successor releases a saved lock, and a rollback reports it again",
        breaks: &[EXCLUSIVE],
        model: || Restart { successors: 2, evictions: 0, ..two_hosts(Mutant::ReleasesBeforeResume) },
    },
    Row {
        name: "restart-after-eviction",
        what: "RESTART also fits for a slot that was evicted and recovered",
        breaks: &[EXCLUSIVE],
        model: || two_hosts(Mutant::RestartsAfterEviction),
    },
    Row {
        name: "leave-and-join",
        what: "the host leaves and joins with two records",
        breaks: &[EXCLUSIVE],
        model: || Restart { evictions: 0, ..two_hosts(Mutant::LeavesAndJoins) },
    },
    Row {
        name: "same-view-epoch",
        what: "RESTART begins no new view, because the slots of the members stay the same",
        breaks: &[ENDS],
        model: || Restart { evictions: 0, ..two_hosts(Mutant::KeepsViewEpoch) },
    },
    Row {
        name: "trust-restarted-master",
        what: "the other hosts assume that a restarted master still has its lock table",
        breaks: &[EXCLUSIVE, COMPLETE],
        model: || Restart { hosts: 3, ..two_hosts(Mutant::TrustsRestartedMaster) },
    },
];
