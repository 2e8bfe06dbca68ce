//! Model of resuming open files after a crash or an eviction.
//!
//! The cluster recovers the host as usual, while its FUSE connection, a ring of its last writes and a mirror of its file locks survive. A
//! new daemon joins, checks the inode's *writer epoch*, retakes the locks, and repeats the writes in the ring.
//!
//! Two hosts have one image of two blocks open from the start, as during a live migration. Both follow the same rules, and may fail at any
//! step. File locks are advisory, so a host may also write without one. Each write has a higher value than all before it.
//!
//! The inode lock is exclusive here. Hosts that share it only overwrite in place, and have empty rings. Eviction, fencing and replay are
//! one step, which the model `takeover` justifies. Until its reply, a write may appear and disappear.
//!
//! The array may revert the LUN while no host has a daemon that could notice it. The journal and the heartbeats are one proof here, which
//! reveals every lost write; in reality they miss the overwrites of the last moment.

mod mutants;
mod state;
mod steps;

pub use state::{Operation, State, Write};

use stateright::{Model, Property};

/// This does not hold for a handle that has failed.
pub const COMPLETE: &str = "a handle sees every write that was acknowledged to it";
/// This holds even if the redo fails, or is never finished.
pub const FLUSHED: &str = "flushed data is never replaced by older data";
/// Snapshots do not count as a use.
pub const UNDISTURBED: &str = "nothing is resumed or redone on a file that another host has used";
/// This counts the locks that applications believe to hold on working handles.
pub const EXCLUSIVE: &str = "at most one application holds the file lock";
/// An append stands for all requests that cannot be repeated.
pub const ONCE: &str = "no append takes effect twice";
/// Without this, failing every handle would satisfy all other invariants.
pub const USEFUL: &str = "a handle fails only because of a rival, a full volume or a reverted LUN";

/// The size of the model, and its mutant.
#[derive(Clone, Copy, Debug)]
pub struct Resume {
    /// How many requests both hosts may issue together.
    pub requests: u8,
    /// How many daemons may fail.
    pub crashes: u8,
    /// How many snapshots, rollbacks, replacements and defragmentation steps may happen.
    pub maintenance: u8,
    /// Whether the array may take one snapshot of the LUN, and revert to it.
    pub may_revert: bool,
    /// The rule that is left out.
    pub mutant: Option<Mutant>,
}

/// A rule that is left out. `mutants.rs` describes each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[allow(missing_docs, reason = "the table of mutants describes the variants")]
pub enum Mutant {
    RepliesBeforeRecording,
    RecordsOnlyAllocations,
    IgnoresEarlierEntries,
    TrimsEarly,
    TrimsOutOfOrder,
    RedoesOverwrittenData,
    KeepsRingAtRelease,
    KeepsRingAtRollback,
    WritesUnmarked,
    LocksUnmarked,
    RollsBackUnmarked,
    MarksWithoutJournal,
    MarksWithOldEpoch,
    ForgetsFirstEviction,
    RetakesNoLock,
    IgnoresGeneration,
    ReleasesDuringRedo,
    ConsumesRing,
    IgnoresFailedRedo,
    RepeatsAppends,
    LocksBeforeCheck,
    TrustsJournal,
    TrustsLog,
}

/// What one host does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Step {
    /// The daemon executes a new request.
    Execute(Operation),
    /// It adds the request to the ring or to the mirror.
    Record,
    /// The application gets the reply.
    Reply,
    /// The application releases its file lock.
    Unlock,
    /// fsync(2), or the end of a synchronous write.
    Flush,
    /// The mapping of this block becomes durable.
    Journal(usize),
    /// This entry leaves the ring.
    Trim(usize),
    /// The daemon releases the inode lock.
    Release,
    /// Defragmentation moves this block.
    Relocate(usize),
    /// All blocks become shared.
    Snapshot,
    /// A rollback or a truncation, which needs no handle.
    RollBack,
    /// The file is deleted, and its inode number is reused.
    Replace,
    /// The daemon dies or is evicted, and the cluster recovers it.
    Crash,
    /// The array takes a snapshot of the LUN.
    SnapshotLun,
    /// It reverts the LUN to that snapshot, and the cluster recovers the hosts that were members then.
    RevertLun,
    /// A new daemon takes the inode lock, and reads the inode.
    Check,
    /// It retakes the mirrored file lock without waiting.
    Reclaim,
    /// It repeats the next write of the ring, unless a later one overwrites it.
    Redo,
    /// That write finds the volume full.
    RedoFails,
    /// It serves again, beginning with the unanswered request.
    Serve,
}

/// One step of the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Action {
    /// 0 or 1.
    pub host: usize,
    /// What it does.
    pub step: Step,
}

impl Resume {
    /// Enough for a crash of both hosts, or a crash during the redo.
    pub const SMALL: Self = Self { requests: 2, crashes: 2, maintenance: 1, may_revert: false, mutant: None };
    /// Enough for a revert that undoes an eviction.
    pub const REVERTED: Self = Self { maintenance: 0, may_revert: true, ..Self::SMALL };
    /// The size for `make model-large`.
    pub const LARGE: Self = Self { requests: 3, crashes: 3, ..Self::SMALL };

    fn is(&self, mutant: Mutant) -> bool {
        self.mutant == Some(mutant)
    }
}

impl Model for Resume {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::new()]
    }

    fn actions(&self, state: &State, out: &mut Vec<Action>) {
        for host in 0..state.hosts.len() {
            out.extend(self.enabled_steps(state, host).into_iter().map(|step| Action { host, step }));
        }
        out.extend(self.enabled_array_step(state).map(|step| Action { host: 0, step }));
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        self.apply(&mut next, action);
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(COMPLETE, |_: &Self, state: &State| state.serving().all(|host| state.sees_own_writes(host))),
            Property::always(FLUSHED, |_: &Self, state: &State| state.blocks.iter().all(|block| block.durable >= block.flushed)),
            Property::always(UNDISTURBED, |_: &Self, state: &State| !state.has_ignored_rival),
            Property::always(EXCLUSIVE, |_: &Self, state: &State| state.serving().filter(|host| host.believes_locked).count() <= 1),
            Property::always(ONCE, |_: &Self, state: &State| !state.has_repeated_append),
            Property::always(USEFUL, |_: &Self, state: &State| !state.has_failed_needlessly),
            Property::sometimes("a lost write is redone after the last crash", |model: &Self, state: &State| {
                state.crashes == model.crashes && state.is_redoing_lost_write()
            }),
        ]
    }
}
