//! Model of the recovery of failed hosts: fence, replay, and one lock over one or two blocks.
//!
//! It follows these parts of the program:
//! * `cluster/src/core/takeover.rs`, `cluster/src/membership.rs`: EVICT, FENCED, replay, RECOVERED. All evicted hosts
//!   are fenced before any replay starts. TAKEOVER replaces a recoverer that has failed.
//! * `journal/src/replay.rs`: write the newest image if the home block is torn or older, then the clean header.
//! * `fs/src/volume/checkpoint.rs`: the record is durable, then the blocks are written back, then the lock is released.
//!
//! The content of a block is its history: the hosts that wrote it, in order. The version is the length of the history.
//! A block contains all acknowledged changes if its history starts with them.
//!
//! Membership records are chosen one at a time (`paxos.rs` shows this), so a record is one step here, and hosts may
//! learn of it later. A failed host takes no more steps, but its writes in flight may still reach the disk; so a
//! failure is not an action. A member may be evicted at any time if another member remains. It continues until it
//! learns of this.
//!
//! The constants below name the checked invariants, I2 to I7. With [`Fence::Lease`] the end of a lease is an event;
//! `lease.rs` models time. The volatile cache of the LUN, the messages of the lock manager and a start after all hosts
//! have failed are not modelled.

mod check;
mod config;
mod mutants;
mod state;
mod steps;

pub use config::{Fence, Mutant, ReplayId, Skip, Takeover};
pub use state::{Content, State};

use stateright::{Model, Property};

/// No write of an incarnation reaches the disk after its FENCED record.
pub const I2: &str = "I2 no write is applied after FENCED";
/// No lock that a failed host held for writing is granted before its RECOVERED record.
pub const I3: &str = "I3 no lock of a failed host is granted before RECOVERED";
/// No two unfenced incarnations hold conflicting locks.
pub const I4: &str = "I4 no two unfenced hosts hold the lock";
/// The next holder of a lock reads all acknowledged changes.
pub const I5: &str = "I5 the next holder reads all acknowledged changes";
/// The version of a block on the LUN never decreases.
pub const I6: &str = "I6 versions never decrease";
/// While a member is running, the recovery of failed hosts can always continue.
pub const I7: &str = "I7 recovery can always continue";

/// One step of the model: of `host`, or of the recovery of `of` by the recoverer `by`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[allow(missing_docs, reason = "the fields are said above")]
pub enum Action {
    /// The lock is granted, and the new holder reads the blocks.
    Grant { host: u8 },
    /// The holder changes all blocks and sends the journal record.
    Change { host: u8 },
    /// The record is durable.
    RecordLands { host: u8 },
    /// The host learns that the record is durable, and acknowledges the change.
    RecordAnswered { host: u8 },
    /// The holder sends a block to its home address.
    SendHome { host: u8, block: u8 },
    /// The block is written back, and the host knows this.
    HomeLands { host: u8, block: u8 },
    /// The write leaves a torn block. The host fails, or loses its connection and withdraws.
    HomeTears { host: u8, block: u8 },
    /// Records leave the journal, because their blocks are written back.
    Retire { host: u8 },
    /// The host releases the lock.
    Release { host: u8 },
    /// The lease expires: no heartbeat was confirmed for L - M.
    LeaseEnds { host: u8 },
    /// A heartbeat is confirmed, and the lease is valid again.
    LeaseIsBack { host: u8 },
    /// EVICT is chosen.
    Evict { host: u8 },
    /// The fence succeeds and FENCED is chosen.
    Fence { of: u8, by: u8 },
    /// Mutants only: the lock of a failed host is free too early.
    GrantedTooEarly { of: u8 },
    /// The recoverer reads the journal.
    Plan { of: u8 },
    /// The recoverer reads a home block and sends the image if it must be written. After the last block it sends the clean header.
    ReadHome { replay: ReplayId, torn: bool },
    /// The image reaches its home address.
    ReplayLands { replay: ReplayId },
    /// The write of the image leaves a torn block, and the recoverer fails.
    ReplayTears { replay: ReplayId },
    /// The clean header reaches the disk.
    HeaderLands { replay: ReplayId },
    /// TAKEOVER is chosen: another recoverer starts the replay again.
    Takeover { of: u8, by: u8 },
    /// RECOVERED is chosen, and the lock is free.
    Recovered { of: u8 },
    /// JOIN is chosen: a new incarnation uses the slot of a recovered host.
    Join { host: u8 },
}

impl Takeover {
    /// The complete protocol, at a size for tests.
    pub fn small() -> Self {
        Self {
            hosts: 3,
            changes: 2,
            blocks: 1,
            joins: 0,
            fence: Fence::Exact,
            torn: true,
            torn_reads: true,
            skip: Skip::NotHeld,
            serial: false,
            mutant: Mutant::None,
        }
    }
}

impl Model for Takeover {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::new(self)]
    }

    fn actions(&self, state: &State, out: &mut Vec<Action>) {
        for h in 0..self.hosts {
            self.steps_of_host(state, h, out);
            self.steps_of_recovery(state, h, out);
        }
        (0..state.superseded.len() as u8).for_each(|n| self.steps_of_replay(state, ReplayId::Superseded(n), out));
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        self.apply(&mut next, action);
        Some(next)
    }

    /// Stops the search where versions decrease, because changes could continue forever. The complete protocol never gets there.
    fn within_boundary(&self, state: &State) -> bool {
        state.longest_journal() <= usize::from(self.changes)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut all = vec![
            Property::always(I2, |_: &Self, s: &State| !s.broken.late_write),
            Property::always(I3, |_: &Self, s: &State| !s.broken.granted_early),
            Property::always(I4, |_: &Self, s: &State| s.holders() <= 1),
            Property::always(I5, |_: &Self, s: &State| !s.broken.lost_change),
            Property::always(I6, |_: &Self, s: &State| !s.broken.fell),
            Property::always(I7, Self::makes_progress),
            Property::sometimes("the next holder reads what a replay has written", |_: &Self, s: &State| s.is_held_after_replay()),
            Property::sometimes("replay skips an older image", |_: &Self, s: &State| s.any_replay(|j| j.left_out)),
            Property::sometimes("a second recoverer completes the replay", |m: &Self, s: &State| {
                m.hosts < 3 || s.any_replay(|j| j.again && j.is_done())
            }),
            Property::sometimes("two hosts are recovered", |m: &Self, s: &State| m.hosts < 3 || s.recovered() == 2),
        ];
        if self.joins > 0 {
            all.push(Property::sometimes("a new incarnation holds the lock", |_: &Self, s: &State| s.is_new_holder()));
        }
        if self.torn {
            all.push(Property::sometimes("a torn block is restored", |_: &Self, s: &State| s.any_replay(|j| j.rebuilt && j.is_done())));
        }
        all
    }
}
