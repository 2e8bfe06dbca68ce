//! Model of what an application may still do after its host has resumed. [`crate::resume`] covers the content of one file.
//!
//! An application has two files open. It may lock the first one in any way, and the lock then protects both, unless it is that of
//! a reading QEMU. With QEMU's locks of a writer,
//! it is a VM, and the second file is another of its disks. A rival on a healthy host locks, writes and unlocks the first file at any time.
//!
//! QEMU's locks are all shared, so the lock manager sees no conflict between them. QEMU finds it by testing the other side's bytes.

use crate::run::{Mutable, Row};
use stateright::{Model, Property};

/// A reader that came and went during the gap has seen a crash-consistent state, and does not count.
pub const EXCLUSIVE: &str = "an application changes nothing after its lock has gone to a rival";
/// It would continue from a state of the file that no longer exists.
pub const UNDISTURBED: &str = "a handle that has read, written or cached data is not resumed after a rival's write";
/// Otherwise the VM would run nowhere.
pub const STARTABLE: &str = "a VM that has lost one disk does not keep the others locked";
/// This is the destination of a live migration.
pub const USEFUL: &str = "an unused handle whose lock allows writers is always resumed";

const MAX_CRASHES: u8 = 2;

/// The model, with the rule that is left out.
#[derive(Clone, Copy, Debug)]
pub struct LostLocks(pub Option<Mutant>);

/// A rule that is left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the table of mutants describes the variants")]
pub enum Mutant {
    FailsOnlyHandle,
    ForgetsLostLock,
    KeepsOtherDisks,
    TestsNoBytes,
    TestsBeforeLocking,
    FailsUnusedHandle,
    SparesWriter,
    SparesCachedPages,
    SparesSharedLock,
    SparesUnlockedReader,
}

/// The ways to lock a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Lock {
    /// `LOCK_SH`.
    Shared,
    /// `LOCK_EX`.
    Exclusive,
    /// QEMU's bytes 101 and 201.
    QemuWriter,
    /// QEMU's byte 201, as for a backing file or the source of a copy.
    QemuReader,
    /// The evidence that nothing read so far is relied on: only QEMU's byte 100, or a migration source that is still running.
    QemuIncoming,
}

impl Lock {
    const ALL: [Self; 5] = [Self::Shared, Self::Exclusive, Self::QemuWriter, Self::QemuReader, Self::QemuIncoming];

    fn is_refused_beside(self, other: Self) -> bool {
        // The exclusive locks of other programs do not cover byte 100.
        [self, other].contains(&Self::Exclusive) && ![self, other].contains(&Self::QemuIncoming)
    }

    fn excludes(self, other: Self) -> bool {
        let fails_test =
            matches!((self, other), (Self::QemuWriter, Self::QemuWriter | Self::QemuReader) | (Self::QemuReader, Self::QemuWriter));
        self.is_refused_beside(other) || fails_test
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Phase {
    #[default]
    Serving,
    Recovered,
    /// From here on, the new daemon holds the inode lock, so no rival can leave a mark.
    Checked,
    Locked,
    Tested,
}

/// Both applications, the first file, and the mirror.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    phase: Phase,
    crashes: u8,
    believed_lock: Option<Lock>,
    granted_lock: Option<Lock>,
    rival_lock: Option<Lock>,
    has_written: bool,
    has_cached_pages: bool,
    /// The daemon keeps no trace of direct reads.
    has_read: bool,
    is_marked: bool,
    has_handle_failed: bool,
    has_process_failed: bool,
    has_other_disk_locked: bool,
    /// The truth that the rules must reveal.
    has_rival_written: bool,
    has_writer_taken_lock: bool,
    has_worked_without_lock: bool,
}

impl State {
    fn has_conflict(&self, conflicts: fn(Lock, Lock) -> bool) -> bool {
        self.believed_lock.zip(self.rival_lock).is_some_and(|(own, rival)| conflicts(own, rival))
    }

    fn is_used(&self) -> bool {
        self.has_written || self.has_cached_pages
    }

    fn is_incoming(&self) -> bool {
        self.believed_lock == Some(Lock::QemuIncoming)
    }

    fn relies_on_content(&self) -> bool {
        let relies_on_reads = self.has_read && !self.is_incoming();
        self.is_used() || relies_on_reads
    }
}

/// One step of the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Step {
    /// The application locks the first file.
    Lock(Lock),
    /// It writes to that file.
    Write,
    /// It reads that file through the page cache.
    CachePages,
    /// It reads that file with `O_DIRECT`.
    Read,
    /// It changes any other file.
    ChangeOtherFile,
    /// The rival locks the first file.
    RivalLocks(Lock),
    /// It writes to that file.
    RivalWrites,
    /// It releases its lock.
    RivalUnlocks,
    /// The daemon dies or is evicted, and the cluster recovers it.
    Crash,
    /// The next step of the new daemon.
    Reclaim,
}

impl LostLocks {
    fn is(self, mutant: Mutant) -> bool {
        self.0 == Some(mutant)
    }

    fn may_ignore_mark(self, state: &State) -> bool {
        let has_invited_writers = match state.believed_lock {
            Some(Lock::QemuIncoming) => true,
            Some(Lock::Shared) => self.is(Mutant::SparesSharedLock),
            Some(_) => false,
            None => self.is(Mutant::SparesUnlockedReader),
        };
        let relies_on_writes = state.has_written && !self.is(Mutant::SparesWriter);
        let relies_on_pages = state.has_cached_pages && !self.is(Mutant::SparesCachedPages);
        has_invited_writers && !(relies_on_writes || relies_on_pages || self.is(Mutant::FailsUnusedHandle))
    }

    /// Returns the next phase, or `None` if the handle fails.
    fn reclaim(self, state: &mut State) -> Option<Phase> {
        let passes_tests = !state.has_conflict(Lock::excludes) || self.is(Mutant::TestsNoBytes);
        match state.phase {
            _ if state.has_handle_failed => Some(Phase::Serving),
            Phase::Recovered => (!state.is_marked || self.may_ignore_mark(state)).then_some(Phase::Checked),
            Phase::Checked if self.is(Mutant::TestsBeforeLocking) => passes_tests.then_some(Phase::Tested),
            Phase::Checked | Phase::Tested => {
                state.granted_lock = state.believed_lock;
                let next = if state.phase == Phase::Checked { Phase::Locked } else { Phase::Serving };
                (!state.has_conflict(Lock::is_refused_beside)).then_some(next)
            }
            Phase::Locked | Phase::Serving => passes_tests.then_some(Phase::Serving),
        }
    }

    fn fail(self, state: &mut State) -> Phase {
        state.has_handle_failed = true;
        state.granted_lock = None;
        state.has_process_failed = state.believed_lock.is_some_and(|lock| lock != Lock::QemuReader) && !self.is(Mutant::FailsOnlyHandle);
        state.has_other_disk_locked &= self.is(Mutant::KeepsOtherDisks);
        Phase::Serving
    }
}

impl Model for LostLocks {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, state: &State, out: &mut Vec<Step>) {
        let free_beside = |held: Option<Lock>| Lock::ALL.into_iter().filter(move |lock| held.is_none_or(|held| !held.excludes(*lock)));
        if state.phase != Phase::Serving {
            out.push(Step::Reclaim);
        } else if !state.has_handle_failed {
            out.extend([Step::Write, Step::CachePages, Step::Read, Step::ChangeOtherFile]);
            out.extend(free_beside(state.rival_lock).filter(|_| state.believed_lock.is_none()).map(Step::Lock));
        } else if !state.has_process_failed {
            out.push(Step::ChangeOtherFile);
        }
        let can_mark = matches!(state.phase, Phase::Serving | Phase::Recovered);
        let is_possible = |lock: &Lock| can_mark || matches!(lock, Lock::Shared | Lock::QemuReader);
        out.extend(free_beside(state.granted_lock).filter(is_possible).map(Step::RivalLocks));
        out.extend(can_mark.then_some(Step::RivalWrites));
        out.push(Step::RivalUnlocks);
        out.extend((state.crashes < MAX_CRASHES).then_some(Step::Crash));
    }

    fn next_state(&self, state: &State, step: Step) -> Option<State> {
        let mut state = state.clone();
        let is_in_gap = state.phase != Phase::Serving;
        match step {
            Step::Lock(lock) => {
                state.believed_lock = Some(lock);
                state.granted_lock = Some(lock);
                state.has_other_disk_locked = lock == Lock::QemuWriter;
            }
            Step::ChangeOtherFile if state.believed_lock == Some(Lock::QemuReader) => {}
            Step::Write | Step::ChangeOtherFile => {
                state.has_written |= step == Step::Write;
                state.has_worked_without_lock |= state.has_writer_taken_lock || state.has_conflict(Lock::excludes);
            }
            Step::CachePages => state.has_cached_pages = true,
            Step::Read => state.has_read = true,
            Step::RivalLocks(lock) => {
                state.rival_lock = Some(lock);
                let is_writer = matches!(lock, Lock::Exclusive | Lock::QemuWriter);
                state.is_marked |= is_in_gap && is_writer;
                state.has_writer_taken_lock |= is_writer && state.has_conflict(Lock::excludes);
            }
            Step::RivalWrites => {
                state.is_marked |= is_in_gap;
                state.has_rival_written |= is_in_gap && state.relies_on_content();
            }
            Step::RivalUnlocks => state.rival_lock = None,
            Step::Crash => {
                state.crashes += 1;
                state.phase = Phase::Recovered;
                state.granted_lock = None;
                state.is_marked &= is_in_gap;
                state.has_process_failed &= !self.is(Mutant::ForgetsLostLock);
            }
            Step::Reclaim => state.phase = self.reclaim(&mut state).unwrap_or_else(|| self.fail(&mut state)),
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(EXCLUSIVE, |_, state: &State| !state.has_worked_without_lock),
            Property::always(UNDISTURBED, |_, state: &State| {
                state.phase != Phase::Serving || state.has_handle_failed || !state.has_rival_written
            }),
            Property::always(STARTABLE, |_, state: &State| !state.has_handle_failed || !state.has_other_disk_locked),
            Property::always(USEFUL, |_, state: &State| !state.has_handle_failed || state.is_used() || !state.is_incoming()),
            Property::sometimes("a VM keeps its locks through every crash", |_, state: &State| {
                state.crashes == MAX_CRASHES && state.phase == Phase::Locked && state.granted_lock == Some(Lock::QemuWriter)
            }),
        ]
    }
}

impl Mutable for LostLocks {
    fn mutants() -> &'static [Row<Self>] {
        ROWS
    }
}

const ROWS: &[Row<LostLocks>] = &[
    Row {
        name: "only-handle",
        what: "only the handle of a lost lock fails, and its process goes on",
        breaks: &[EXCLUSIVE],
        model: || LostLocks(Some(Mutant::FailsOnlyHandle)),
    },
    Row {
        name: "lost-lock-forgotten",
        what: "the daemon after the next crash does not know that the lock was lost",
        breaks: &[EXCLUSIVE],
        model: || LostLocks(Some(Mutant::ForgetsLostLock)),
    },
    Row {
        name: "other-disks-kept",
        what: "the other disks of a failed VM are resumed with their locks",
        breaks: &[STARTABLE],
        model: || LostLocks(Some(Mutant::KeepsOtherDisks)),
    },
    Row {
        name: "bytes-untested",
        what: "QEMU's locks are retaken without its tests",
        breaks: &[EXCLUSIVE],
        model: || LostLocks(Some(Mutant::TestsNoBytes)),
    },
    Row {
        name: "test-before-lock",
        what: "QEMU's tests are repeated before its locks are retaken",
        breaks: &[EXCLUSIVE],
        model: || LostLocks(Some(Mutant::TestsBeforeLocking)),
    },
    Row {
        name: "unused-fails",
        what: "every handle of a marked file fails",
        breaks: &[USEFUL],
        model: || LostLocks(Some(Mutant::FailsUnusedHandle)),
    },
    Row {
        name: "writer-spared",
        what: "a handle counts as unused although it has written",
        breaks: &[UNDISTURBED],
        model: || LostLocks(Some(Mutant::SparesWriter)),
    },
    Row {
        name: "pages-spared",
        what: "a handle counts as unused although the kernel has cached its pages",
        breaks: &[UNDISTURBED],
        model: || LostLocks(Some(Mutant::SparesCachedPages)),
    },
    Row {
        name: "shared-lock-spared",
        what: "a handle counts as unused although it holds a shared lock",
        breaks: &[EXCLUSIVE],
        model: || LostLocks(Some(Mutant::SparesSharedLock)),
    },
    Row {
        name: "unlocked-reader-spared",
        what: "a handle without any lock is taken for the destination of a migration",
        breaks: &[UNDISTURBED],
        model: || LostLocks(Some(Mutant::SparesUnlockedReader)),
    },
];
