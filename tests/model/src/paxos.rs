//! Model of Disk Paxos with one disk: one register per slot. Hosts restart as new incarnations, and writes are delayed.
//!
//! It follows `cluster/src/paxos.rs` and the order in `cluster/src/core/proposal.rs`. A host writes its own register, then
//! reads all registers, one at a time and in any order. Its own register must read as written. A register at a later
//! instance means that this host is behind. The host writes the chosen record to the log before its register moves on
//! to the next instance.
//!
//! A value is identified by the ballot that proposed it first, so each attempt has its own value. A host may use any
//! ballot of its slot above its own last one. The program chooses one above all ballots that it has seen; this affects
//! only progress.
//!
//! A write has a single step: it reaches the disk. A host that fails before this step never writes; after this step,
//! its write is complete. So a crash is not an action: a failed host just takes no more steps. [`Action::Restart`]
//! combines the fence of the old process, the end of its writes and the first read of the new one. The fenced process
//! may still run: its writes are rejected, its reads are not.
//!
//! One register may be damaged at any time (`cluster/src/core/registers.rs`). Its owner knows what it contained, and writes it
//! again with its next ballot. No other host can go on meanwhile, with two exceptions:
//! - The owner has ended: in models with `ends`, record 1 ends the host in the last slot. So it proposes no later record, and its
//!   register says nothing about later records. Record 2 gives the slot to a new host ([`Action::Joins`]). If the register is
//!   damaged, that host writes it without a vote, but with the index of the record that it knows.
//! - The owner is fenced while it is still a member ([`Action::Fence`]), and the log was read after that.
//!
//! A host without a slot that has claimed one counts as its owner here.
//!
//! Invariant: I1, at most one value is chosen for an instance.

use stateright::{Model, Property};

use crate::run::{Mutable, Row};

/// Maximum number of instances in a model.
pub const MAX_INSTANCES: usize = 2;

/// At most one value is chosen for an instance.
pub const I1: &str = "I1 at most one value is chosen";
/// The log contains only chosen values.
pub const LOG: &str = "I1 the log holds what was chosen";

/// How a mutant deviates from the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Mutant {
    /// The complete protocol.
    None,
    /// Phase 1 is left out: a host writes its value at once.
    NoPhaseOne,
    /// A restarted host does not read its own register.
    ForgetOwn,
    /// A slot is given to a new incarnation while the old one can still write.
    LateWrite,
    /// Phase 2 does not read the registers again.
    NoReread,
    /// A register at a later instance counts as unused.
    IgnoreLater,
    /// A damaged register is left out although its owner may still propose.
    LeaveOutOwner,
    /// The damaged register of a fenced member is left out although the log was not read after the fence.
    LeaveOutUnread,
    /// A fenced member writes again, as with a reservation, because the log still lists it.
    FenceEnds,
    /// The next owner of a slot writes a damaged register as one that was never used.
    JoinAsUnused,
}

/// The size of the model, and its mutant.
#[derive(Clone, Copy, Debug)]
pub struct Paxos {
    /// Number of slots; each has one host.
    pub hosts: u8,
    /// Number of ballots for each slot and instance.
    pub rounds: u8,
    /// Number of records to choose, at most [`MAX_INSTANCES`].
    pub instances: u8,
    /// Total number of restarts.
    pub restarts: u8,
    /// Total number of damaged registers.
    pub damages: u8,
    /// Record 1 ends the host in the last slot.
    pub ends: bool,
    /// Total number of members that are fenced.
    pub fences: u8,
    /// The mutant; `None` for the complete protocol.
    pub mutant: Mutant,
}

/// A register on the LUN.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Register {
    instance: u8,
    mbal: u8,
    bal: u8,
    value: u8,
}

/// A register that cannot be read.
const DAMAGED: Register = Register { instance: u8::MAX, mbal: 0, bal: 0, value: 0 };

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Stage {
    One,
    Two,
}

/// What a process is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Phase {
    Idle,
    /// The write of its register is in flight.
    Writing(Stage),
    /// Reads the registers: those already read (one bit each), the greatest accepted ballot so far, and its value.
    Reading(Stage, u8, u8, u8),
    /// The write of the chosen record is in flight.
    Logging,
}

/// A process of a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Process {
    phase: Phase,
    /// Its register, as it will be after the write in flight.
    own: Register,
    /// Number of records that it has read.
    known_records: u8,
    /// The slots that were fenced when it last read the log, one bit each.
    known_fences: u8,
}

const FRESH: Process =
    Process { phase: Phase::Idle, own: Register { instance: 0, mbal: 0, bal: 0, value: 0 }, known_records: 0, known_fences: 0 };

/// The LUN and all processes.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct State {
    disk: Vec<Register>,
    hosts: Vec<Process>,
    /// Fenced processes that do not know this yet.
    fenced: Vec<Option<Process>>,
    log: [u8; MAX_INSTANCES],
    /// The value that was chosen first.
    chosen: [u8; MAX_INSTANCES],
    restarts: u8,
    damages: u8,
    /// The slots whose owners are fenced, one bit each.
    stopped: u8,
    /// The last slot has a new owner.
    has_joined: bool,
    /// A damaged register was written again, or a record was decided without it.
    was_repaired: bool,
    was_left_out: bool,
    /// A second value was chosen.
    split: bool,
    rewritten: bool,
}

/// The process that takes a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Who {
    /// The current incarnation of the slot.
    Host(u8),
    /// The previous incarnation, which is fenced.
    Fenced(u8),
}

/// One step of the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    /// A host starts a ballot: slot, ballot.
    Begin(u8, u8),
    /// The write of a process reaches the disk and completes.
    Lands(Who),
    /// A process reads the register of a slot.
    Reads(Who, u8),
    /// A process has read all registers and continues with the next phase.
    Decides(Who),
    /// A host reads the next record from the log.
    Learns(u8),
    /// The process in the slot is fenced. A new incarnation reads the register of the slot.
    Restart(u8),
    /// The register of the slot becomes unreadable.
    Damage(u8),
    /// The storage rejects the writes of the host in the slot from now on.
    Fence(u8),
    /// A host reads the log, which has no new record.
    LooksAgain(u8),
    /// A new host gets the last slot.
    Joins,
}

impl Paxos {
    /// The complete protocol, at a size for tests.
    pub fn small() -> Self {
        Self { hosts: 2, rounds: 2, instances: 2, restarts: 1, damages: 0, ends: false, fences: 0, mutant: Mutant::None }
    }

    /// A register is damaged, and one of the hosts ends.
    pub fn damaged() -> Self {
        Self { restarts: 0, damages: 1, ends: true, ..Self::small() }
    }

    /// A register is damaged, and one of the members is fenced.
    pub fn fenced() -> Self {
        Self { restarts: 0, damages: 1, fences: 1, ..Self::small() }
    }

    /// A register is damaged, one of the hosts ends, and its slot gets a new owner, while a third host knows nothing of that.
    pub fn joined() -> Self {
        Self { hosts: 3, rounds: 1, ..Self::damaged() }
    }

    fn process(state: &State, who: Who) -> Option<Process> {
        match who {
            Who::Host(s) => state.hosts.get(usize::from(s)).copied(),
            Who::Fenced(s) => state.fenced.get(usize::from(s)).copied().flatten(),
        }
    }

    /// Stores the new state of a process. Drops a fenced process that can no longer affect the result.
    fn store_process(&self, state: &mut State, who: Who, p: Process) {
        match who {
            Who::Host(s) => state.hosts[usize::from(s)] = p,
            Who::Fenced(s) => state.fenced[usize::from(s)] = Some(p).filter(|p| self.can_matter(p)),
        }
    }

    /// Whether a fenced process can still affect the result.
    fn can_matter(&self, p: &Process) -> bool {
        match p.phase {
            Phase::Reading(Stage::Two, ..) => true,
            Phase::Writing(_) | Phase::Reading(..) => self.mutant == Mutant::LateWrite,
            Phase::Idle | Phase::Logging => false,
        }
    }

    /// Whether record 1 ends the host in this slot.
    fn is_ended_early(&self, slot: u8) -> bool {
        self.ends && slot + 1 == self.hosts
    }

    /// All slots, one bit each.
    fn all(&self) -> u8 {
        (1 << self.hosts) - 1
    }

    fn ballots(&self, slot: u8, own: Register, instance: u8) -> impl Iterator<Item = u8> {
        let above = if own.instance == instance { own.mbal } else { 0 };
        let hosts = self.hosts;
        (0..self.rounds).map(move |r| r * hosts + slot + 1).filter(move |b| *b > above)
    }

    fn steps_of(&self, state: &State, who: Who, out: &mut Vec<Action>) {
        let Some(p) = Self::process(state, who) else { return };
        if matches!(who, Who::Host(s) if state.stopped >> s & 1 == 1 && self.mutant != Mutant::FenceEnds) {
            return;
        }
        match p.phase {
            Phase::Idle => {
                let Who::Host(s) = who else { return };
                let next = p.known_records + 1;
                let has_ended = self.is_ended_early(s) && next > 1 && !state.has_joined;
                if next <= self.instances && next >= p.own.instance && !has_ended {
                    out.extend(self.ballots(s, p.own, next).map(|b| Action::Begin(s, b)));
                }
                if state.log.get(usize::from(p.known_records)).is_some_and(|r| *r != 0) {
                    out.push(Action::Learns(s));
                }
            }
            Phase::Writing(_) | Phase::Logging => out.push(Action::Lands(who)),
            Phase::Reading(_, seen, ..) if seen == self.all() => out.push(Action::Decides(who)),
            Phase::Reading(_, seen, ..) => {
                out.extend((0..self.hosts).filter(|s| seen & (1 << s) == 0).map(|s| Action::Reads(who, s)));
            }
        }
    }

    fn begin(&self, state: &mut State, slot: u8, ballot: u8) {
        let mut p = state.hosts[usize::from(slot)];
        if p.own.instance != p.known_records + 1 {
            p.own = Register { instance: p.known_records + 1, ..Register::default() };
        }
        p.own.mbal = ballot;
        p.phase = Phase::Writing(Stage::One);
        if self.mutant == Mutant::NoPhaseOne {
            let value = if p.own.bal > 0 { p.own.value } else { ballot };
            p.own = Register { bal: ballot, value, ..p.own };
            p.phase = Phase::Writing(Stage::Two);
        }
        state.hosts[usize::from(slot)] = p;
    }

    fn lands(&self, state: &mut State, who: Who, mut p: Process) {
        let (Who::Host(s) | Who::Fenced(s)) = who;
        match p.phase {
            Phase::Writing(stage) => {
                state.was_repaired |= state.disk[usize::from(s)] == DAMAGED;
                state.disk[usize::from(s)] = p.own;
                let seen = if stage == Stage::Two && self.mutant == Mutant::NoReread { self.all() } else { 0 };
                p.phase = Phase::Reading(stage, seen, p.own.bal, p.own.value);
            }
            _ => {
                let record = &mut state.log[usize::from(p.own.instance) - 1];
                state.rewritten |= *record != 0 && *record != p.own.value;
                *record = p.own.value;
                let chosen = &mut state.chosen[usize::from(p.own.instance) - 1];
                if *chosen == 0 {
                    *chosen = p.own.value;
                }
                (p.phase, p.known_records) = (Phase::Idle, p.own.instance);
            }
        }
        self.store_process(state, who, p);
    }

    fn reads(&self, state: &mut State, who: Who, mut p: Process, from: u8) {
        let Phase::Reading(stage, seen, bal, value) = p.phase else { return };
        let (Who::Host(me) | Who::Fenced(me)) = who;
        let mut found = state.disk[usize::from(from)];
        let mut best = (bal, value);
        if found == DAMAGED {
            let is_over = self.is_ended_early(from) && p.own.instance > 1;
            let fences = if self.mutant == Mutant::LeaveOutUnread { state.stopped } else { p.known_fences };
            if from == me || !is_over && fences >> from & 1 == 0 && self.mutant != Mutant::LeaveOutOwner {
                // the owner remembers the content for its next ballot
                p.phase = Phase::Idle;
                return self.store_process(state, who, p);
            }
            (found, state.was_left_out) = (Register::default(), true);
        }
        if from == me {
            if found != p.own {
                // another process wrote this register, so the promises made with it are void
                p = Process { phase: Phase::Idle, own: found, ..p };
                return self.store_process(state, who, p);
            }
        } else if found.instance == p.own.instance {
            if found.mbal > p.own.mbal {
                p.phase = Phase::Idle;
                return self.store_process(state, who, p);
            }
            best = best.max((found.bal, found.value));
        } else if found.instance > p.own.instance && self.mutant != Mutant::IgnoreLater {
            p.phase = Phase::Idle;
            return self.store_process(state, who, p);
        }
        p.phase = Phase::Reading(stage, seen | 1 << from, best.0, best.1);
        self.store_process(state, who, p);
    }

    fn decides(&self, state: &mut State, who: Who, mut p: Process) {
        let Phase::Reading(stage, _, bal, value) = p.phase else { return };
        match stage {
            Stage::One => {
                p.own.value = if bal > 0 { value } else { p.own.mbal };
                p.own.bal = p.own.mbal;
                p.phase = Phase::Writing(Stage::Two);
            }
            Stage::Two => {
                let chosen = &mut state.chosen[usize::from(p.own.instance) - 1];
                state.split |= *chosen != 0 && *chosen != p.own.value;
                if *chosen == 0 {
                    *chosen = p.own.value;
                }
                p.phase = Phase::Logging;
            }
        }
        self.store_process(state, who, p);
    }

    fn restart(&self, state: &mut State, slot: u8) {
        let s = usize::from(slot);
        state.restarts += 1;
        state.fenced[s] = Some(state.hosts[s]).filter(|p| self.can_matter(p));
        let own = if self.mutant == Mutant::ForgetOwn { Register::default() } else { state.disk[s] };
        state.hosts[s] = Process { own, ..FRESH };
    }

    /// What the fenced host has chosen alone counts only if it is in the log.
    fn fence(state: &mut State, slot: u8) {
        state.stopped |= 1 << slot;
        for (chosen, _) in state.chosen.iter_mut().zip(state.log).filter(|(_, record)| *record == 0) {
            *chosen = 0;
        }
    }

    fn joins(&self, state: &mut State) {
        let (s, known_records) = (usize::from(self.hosts - 1), 2);
        if state.disk[s] == DAMAGED {
            let instance = if self.mutant == Mutant::JoinAsUnused { 0 } else { known_records };
            state.disk[s] = Register { instance, ..Register::default() };
        }
        state.hosts[s] = Process { own: state.disk[s], known_records, ..FRESH };
        state.has_joined = true;
    }
}

impl Model for Paxos {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let n = usize::from(self.hosts);
        assert!(usize::from(self.instances) <= MAX_INSTANCES, "at most {MAX_INSTANCES} instances");
        vec![State {
            disk: vec![Register::default(); n],
            hosts: vec![FRESH; n],
            fenced: vec![None; n],
            log: [0; MAX_INSTANCES],
            chosen: [0; MAX_INSTANCES],
            restarts: 0,
            damages: 0,
            stopped: 0,
            has_joined: false,
            was_repaired: false,
            was_left_out: false,
            split: false,
            rewritten: false,
        }]
    }

    fn actions(&self, state: &State, out: &mut Vec<Action>) {
        for s in 0..self.hosts {
            self.steps_of(state, Who::Host(s), out);
            self.steps_of(state, Who::Fenced(s), out);
            let is_damaged = state.disk[usize::from(s)] == DAMAGED;
            if state.restarts < self.restarts && state.hosts[usize::from(s)] != FRESH && !is_damaged {
                out.push(Action::Restart(s));
            }
            if state.damages < self.damages && !is_damaged {
                out.push(Action::Damage(s));
            }
            if state.stopped.count_ones() < u32::from(self.fences) {
                out.push(Action::Fence(s));
            }
            let p = state.hosts[usize::from(s)];
            let has_news = state.log.get(usize::from(p.known_records)).is_some_and(|record| *record != 0);
            if p.known_fences != state.stopped && !has_news {
                out.push(Action::LooksAgain(s));
            }
        }
        if self.ends && state.log[1] != 0 && !state.has_joined {
            out.push(Action::Joins);
        }
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        match action {
            Action::Begin(s, ballot) => self.begin(&mut next, s, ballot),
            Action::Lands(who) => self.lands(&mut next, who, Self::process(state, who)?),
            Action::Reads(who, from) => self.reads(&mut next, who, Self::process(state, who)?, from),
            Action::Decides(who) => self.decides(&mut next, who, Self::process(state, who)?),
            Action::Learns(s) => next.hosts[usize::from(s)].known_records += 1,
            Action::Restart(s) => self.restart(&mut next, s),
            Action::Fence(s) => Self::fence(&mut next, s),
            Action::LooksAgain(s) => next.hosts[usize::from(s)].known_fences = state.stopped,
            Action::Joins => self.joins(&mut next),
            Action::Damage(s) => (next.damages, next.disk[usize::from(s)]) = (state.damages + 1, DAMAGED),
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut all = vec![
            Property::always(I1, |_: &Self, s: &State| !s.split),
            Property::always(LOG, |_: &Self, s: &State| {
                !s.rewritten && s.log.iter().zip(&s.chosen).all(|(record, chosen)| *record == 0 || record == chosen)
            }),
            Property::sometimes("a record is chosen", |_: &Self, s: &State| s.chosen[0] != 0),
            Property::sometimes("every record is chosen", |m: &Self, s: &State| s.chosen.iter().take(m.instances.into()).all(|c| *c != 0)),
            Property::sometimes("the value of another slot is adopted", |m: &Self, s: &State| {
                let foreign = |(i, p): (usize, &Process)| p.phase == Phase::Logging && usize::from((p.own.value - 1) % m.hosts) != i;
                s.hosts.iter().enumerate().any(foreign)
            }),
        ];
        if self.restarts > 0 {
            all.push(Property::sometimes("a new incarnation must propose the value that the old one accepted", |_: &Self, s: &State| {
                s.restarts > 0 && s.hosts.iter().any(|p| p.phase == Phase::Logging && p.own.value != p.own.bal)
            }));
            all.push(Property::sometimes("a fenced process learns the chosen value", |m: &Self, s: &State| {
                s.fenced.iter().flatten().any(|g| matches!(g.phase, Phase::Reading(Stage::Two, seen, ..) if seen == m.all()))
            }));
        }
        if self.damages > 0 {
            all.push(Property::sometimes("a host writes its damaged register again", |_: &Self, s: &State| s.was_repaired));
            all.push(Property::sometimes("a record is decided without a damaged register", |m: &Self, s: &State| {
                !m.ends && m.fences == 0 || s.was_left_out && s.log[1] != 0
            }));
        }
        all
    }
}

impl Mutable for Paxos {
    fn mutants() -> &'static [Row<Self>] {
        const BASE: Paxos =
            Paxos { hosts: 2, rounds: 2, instances: 1, restarts: 0, damages: 0, ends: false, fences: 0, mutant: Mutant::None };
        &[
            Row { name: "no-phase-one", what: "phase 1 left out", breaks: &[I1], model: || Paxos { mutant: Mutant::NoPhaseOne, ..BASE } },
            Row {
                name: "forget-own",
                what: "restart without reading the own register",
                breaks: &[I1],
                model: || Paxos { mutant: Mutant::ForgetOwn, restarts: 1, ..BASE },
            },
            Row {
                name: "late-write",
                what: "the slot is used again while a write of its previous owner is in flight",
                breaks: &[I1],
                model: || Paxos { mutant: Mutant::LateWrite, restarts: 1, ..BASE },
            },
            Row {
                name: "no-reread",
                what: "phase 2 does not read the registers again",
                breaks: &[I1],
                model: || Paxos { mutant: Mutant::NoReread, ..BASE },
            },
            Row {
                name: "ignore-later",
                what: "a register at a later instance counts as unused",
                breaks: &[I1],
                model: || Paxos { mutant: Mutant::IgnoreLater, instances: 2, ..BASE },
            },
            Row {
                name: "leave-out-owner",
                what: "a damaged register is left out although its owner may still propose",
                breaks: &[I1],
                model: || Paxos { mutant: Mutant::LeaveOutOwner, damages: 1, ..BASE },
            },
            Row {
                name: "leave-out-unread",
                what: "the damaged register of a fenced member is left out without a new look at the log",
                breaks: &[I1],
                model: || Paxos { mutant: Mutant::LeaveOutUnread, damages: 1, fences: 1, ..BASE },
            },
            Row {
                name: "fence-ends",
                what: "a fenced member whose damaged register was left out writes again",
                breaks: &[I1],
                model: || Paxos { mutant: Mutant::FenceEnds, damages: 1, fences: 1, ..BASE },
            },
            Row {
                name: "join-as-unused",
                what: "the next owner of a slot writes a damaged register as one that was never used",
                breaks: &[I1],
                model: || Paxos { mutant: Mutant::JoinAsUnused, ..Paxos::joined() },
            },
        ]
    }
}
