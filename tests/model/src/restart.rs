//! Model of a planned restart: host 0 replaces its daemon while its applications keep their locks.
//!
//! 1. The daemon writes back its journal, waits for its writes, saves the locks that applications still need, and exits.
//! 2. Its successor proposes RESTART, which is an atomic LEAVE and JOIN: the slot gets its next incarnation, and a new view begins.
//! 3. In the rebuild of the lock tables, the successor reports the saved locks as its own. No master grants anything before all members
//!    have reported, so there is no gap.
//! 4. Once the view is settled, the successor resumes. If it dies earlier, another successor repeats steps 2 to 4 from the same saved state.
//!
//! The rebuild follows `dlm/src/core/rebuild.rs`, for one exclusive lock whose master may be any host. Hosts learn of a view late and may
//! skip views. Any member may be evicted at any step, and continues until it is fenced. A grant arrives instantly, because a late one is no
//! different from an idle holder. Time, FUSE and the saved state itself are not modelled.

mod mutants;
mod rebuild;
mod state;
mod steps;

pub use state::State;

use stateright::{Model, Property};

/// At most one host may use the lock, and a saved lock counts as used.
pub const EXCLUSIVE: &str = "no other host gets a lock that an application holds";
/// When a host gets the lock, no other host has a change in its journal or a write in flight.
pub const COMPLETE: &str = "the next holder reads all acknowledged changes";
/// Unless its host is evicted, a restart can always take another step.
pub const ENDS: &str = "a restart can always continue";

/// The size of the model, and its mutant.
#[derive(Clone, Copy, Debug)]
pub struct Restart {
    /// Number of hosts, 2 or 3.
    pub hosts: u8,
    /// How many successors host 0 may start, including those of a rollback.
    pub successors: u8,
    /// How many hosts may be evicted.
    pub evictions: u8,
    /// Whether RESTART fits only while no failed host awaits recovery.
    pub waits_for_recovery: bool,
    /// The rule that is left out.
    pub mutant: Option<Mutant>,
}

/// A condition of the restart that is left out. `mutants.rs` describes each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[allow(missing_docs, reason = "the table of mutants describes the variants")]
pub enum Mutant {
    ExitsWithDirtyJournal,
    ExitsWithWriteInFlight,
    ResumesBeforeSettled,
    ReportsNoSavedLock,
    ReleasesBeforeResume,
    RestartsAfterEviction,
    LeavesAndJoins,
    KeepsViewEpoch,
    TrustsRestartedMaster,
}

/// One step of the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[allow(missing_docs, reason = "the variants explain their fields")]
pub enum Action {
    /// The master in slot `by` grants the lock to `host`.
    Grant { host: u8, by: u8 },
    /// The holder journals and acknowledges a change.
    Change { host: u8 },
    /// The holder starts to write the change back.
    SendHome { host: u8 },
    /// That write reaches the LUN.
    HomeLands { host: u8 },
    /// The holder releases the lock.
    Release { host: u8 },
    /// The master in slot `by` receives the release of `host`.
    ReleaseArrives { host: u8, by: u8 },
    /// The host learns of a newer view, and reports what it knows.
    Report { host: u8, view: u8 },
    /// The host has the reports of all members, and opens as a master.
    Open { host: u8 },
    /// The host learns that all members are open.
    Settle { host: u8 },
    /// EVICT is chosen.
    Evict { host: u8 },
    /// FENCED is chosen.
    Fence { host: u8 },
    /// The journal is replayed, and RECOVERED is chosen.
    Recover { host: u8 },
    /// The daemon of host 0 saves its state and exits. It saves the lock only if an application still needs it.
    Exit { saves_lock: bool },
    /// RESTART is chosen for a successor.
    Restart,
    /// The successor dies before it has resumed.
    SuccessorDies,
    /// The successor serves applications, and the saved state becomes invalid.
    Resume,
}

impl Action {
    /// Whether the step happens by itself, and brings a restart closer to its end.
    fn is_progress(self) -> bool {
        use Action::{Fence, Open, Recover, Report, Restart, Resume, Settle};
        matches!(self, Report { .. } | Open { .. } | Settle { .. } | Fence { .. } | Recover { .. } | Restart | Resume)
    }
}

impl Restart {
    /// The complete protocol with three hosts, one restart and one failure.
    pub const BASIC: Self = Self { hosts: 3, successors: 1, evictions: 1, waits_for_recovery: true, mutant: None };

    /// The sizes for tests: a failure during a restart, a rollback, and both together with only two hosts.
    pub fn small() -> [Self; 3] {
        [Self::BASIC, Self { successors: 2, evictions: 0, ..Self::BASIC }, Self { hosts: 2, successors: 2, ..Self::BASIC }]
    }

    /// The sizes for `make model-large`.
    pub fn large() -> [Self; 2] {
        [Self { successors: 2, ..Self::BASIC }, Self { evictions: 2, ..Self::BASIC }]
    }

    fn is(&self, mutant: Mutant) -> bool {
        self.mutant == Some(mutant)
    }

    fn can_continue(&self, state: &State) -> bool {
        let mut actions = Vec::new();
        self.actions(state, &mut actions);
        !state.is_restarting() || actions.into_iter().any(Action::is_progress)
    }
}

impl Model for Restart {
    type State = State;
    type Action = Action;

    /// Hosts 1 and 2 are alike, so only the rank of host 0 among the masters matters.
    fn init_states(&self) -> Vec<State> {
        [[0, 1, 2], [1, 0, 2], [1, 2, 0]].into_iter().take(usize::from(self.hosts)).map(|masters| State::new(self.hosts, masters)).collect()
    }

    fn actions(&self, state: &State, out: &mut Vec<Action>) {
        for host in 0..self.hosts {
            self.lock_steps(state, host, out);
            self.rebuild_steps(state, host, out);
            self.failure_steps(state, host, out);
        }
        self.restart_steps(state, out);
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        self.apply(&mut next, action);
        next.forget_old_reports();
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut all = vec![
            Property::always(EXCLUSIVE, |_: &Self, s: &State| s.users_of_lock() <= 1),
            Property::always(COMPLETE, |_: &Self, s: &State| !s.has_lost_change),
            Property::always(ENDS, Self::can_continue),
            Property::sometimes("every successor has run, and the last one writes", |m: &Self, s: &State| s.writes_after(m.successors)),
        ];
        if self.evictions > 0 {
            all.push(Property::sometimes("a host is evicted with a saved lock", |_: &Self, s: &State| s.is_evicted_with_saved_lock()));
        }
        all
    }
}
