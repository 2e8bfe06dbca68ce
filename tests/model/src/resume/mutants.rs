//! The mutants of the resume model: each leaves out one rule, and must violate the listed invariants.

use super::{COMPLETE, EXCLUSIVE, FLUSHED, Mutant, ONCE, Resume, UNDISTURBED, USEFUL};
use crate::run::{Mutable, Row};

impl Mutable for Resume {
    fn mutants() -> &'static [Row<Self>] {
        ROWS
    }
}

const fn without(mutant: Mutant) -> Resume {
    Resume { mutant: Some(mutant), ..Resume::SMALL }
}

const ROWS: &[Row<Resume>] = &[
    Row {
        name: "reply-early",
        what: "a request is answered before it is in the ring or the mirror",
        breaks: &[COMPLETE, EXCLUSIVE],
        model: || without(Mutant::RepliesBeforeRecording),
    },
    Row {
        name: "only-allocations",
        what: "the ring omits an overwrite of a block that defragmentation has just moved",
        breaks: &[COMPLETE],
        model: || without(Mutant::RecordsOnlyAllocations),
    },
    Row {
        name: "incomplete-tail",
        what: "the ring omits a durable overwrite although it has an older write to the file",
        breaks: &[COMPLETE],
        model: || without(Mutant::IgnoresEarlierEntries),
    },
    Row {
        name: "trim-early",
        what: "an entry is dropped before its write is durable",
        breaks: &[COMPLETE],
        model: || without(Mutant::TrimsEarly),
    },
    Row {
        name: "trim-out-of-order",
        what: "an entry is dropped while an older one stays",
        breaks: &[COMPLETE],
        model: || without(Mutant::TrimsOutOfOrder),
    },
    Row {
        name: "redo-all",
        what: "the redo also writes what a later entry overwrites, and so leaves older data if it is cut short",
        breaks: &[FLUSHED],
        model: || without(Mutant::RedoesOverwrittenData),
    },
    Row {
        name: "ring-after-release",
        what: "entries outlast the inode lock",
        breaks: &[COMPLETE, FLUSHED],
        model: || without(Mutant::KeepsRingAtRelease),
    },
    Row {
        name: "ring-after-rollback",
        what: "entries outlast a rollback or truncation on the same host",
        breaks: &[FLUSHED],
        model: || without(Mutant::KeepsRingAtRollback),
    },
    Row {
        name: "write-unmarked",
        what: "a write through a handle from before the eviction stores no writer epoch",
        breaks: &[UNDISTURBED, FLUSHED],
        model: || without(Mutant::WritesUnmarked),
    },
    Row {
        name: "lock-unmarked",
        what: "a file lock stores no writer epoch",
        breaks: &[UNDISTURBED],
        model: || without(Mutant::LocksUnmarked),
    },
    Row {
        name: "rollback-unmarked",
        what: "a rollback or truncation stores no writer epoch",
        breaks: &[UNDISTURBED],
        model: || without(Mutant::RollsBackUnmarked),
    },
    Row {
        name: "volatile-mark",
        what: "the file is used before its writer epoch is durable",
        breaks: &[UNDISTURBED],
        model: || without(Mutant::MarksWithoutJournal),
    },
    Row {
        name: "old-epoch",
        what: "a host uses a recovered lock before its file system knows of the eviction",
        breaks: &[UNDISTURBED],
        model: || without(Mutant::MarksWithOldEpoch),
    },
    Row {
        name: "newest-eviction",
        what: "after a second crash, the writer epoch is compared with the second eviction",
        breaks: &[UNDISTURBED],
        model: || without(Mutant::ForgetsFirstEviction),
    },
    Row {
        name: "lock-not-retaken",
        what: "the new daemon does not retake the file lock",
        breaks: &[EXCLUSIVE],
        model: || without(Mutant::RetakesNoLock),
    },
    Row {
        name: "any-generation",
        what: "the new daemon does not compare the generation",
        breaks: &[UNDISTURBED],
        model: || without(Mutant::IgnoresGeneration),
    },
    Row {
        name: "release-during-redo",
        what: "the inode lock is released between the check and the end of the redo",
        breaks: &[UNDISTURBED, FLUSHED],
        model: || without(Mutant::ReleasesDuringRedo),
    },
    Row {
        name: "redo-consumes-ring",
        what: "the redo drops each entry that it has repeated",
        breaks: &[COMPLETE],
        model: || without(Mutant::ConsumesRing),
    },
    Row {
        name: "failed-redo",
        what: "the handle is resumed although the volume was too full for the redo",
        breaks: &[COMPLETE],
        model: || without(Mutant::IgnoresFailedRedo),
    },
    Row {
        name: "repeat-append",
        what: "an unanswered append is executed again instead of failing",
        breaks: &[ONCE],
        model: || without(Mutant::RepeatsAppends),
    },
    Row {
        name: "lock-before-check",
        what: "a host that will fail its check first takes the file lock from the rightful holder",
        breaks: &[USEFUL],
        model: || without(Mutant::LocksBeforeCheck),
    },
    Row {
        name: "reverted-journal",
        what: "a host resumes although the LUN has lost writes that it has dropped from the ring",
        breaks: &[COMPLETE],
        model: || Resume { mutant: Some(Mutant::TrustsJournal), ..Resume::REVERTED },
    },
    Row {
        name: "reverted-log",
        what: "a host resumes although the writer epoch has gone back with the log, which hides its rivals",
        breaks: &[UNDISTURBED],
        model: || Resume { mutant: Some(Mutant::TrustsLog), ..Resume::REVERTED },
    },
];
