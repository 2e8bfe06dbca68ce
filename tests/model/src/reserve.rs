//! Model of the fence with persistent reservations on a SAN. One host has two paths to the storage array. Another host
//! fences it. The kernel keeps writes while a path is down, and sends them later.
//!
//! It follows `lun/src/reserve/mod.rs`. A key identifies a process of the host and is registered for a path. Each step
//! is one command to the array, or one check. Paths fail and return at any time. A program without a membership, such
//! as a repair ([`Reserve::is_member`] is false), has no log to read. It checks whether another path still has its key.
//!
//! Invariants
//! * I2: no write of a fenced process takes effect.
//! * No running process loses its key because an earlier process was fenced.
//!
//! Time is in `lease.rs`. Writes that are already inside the array are ended by PREEMPT AND ABORT, or by the wait after it: mutant
//! `no-abort` of `takeover.rs`. An array that loses its registrations is not modelled.

use stateright::{Model, Property};

use crate::run::{Mutable, Row};

/// No write of a fenced process takes effect.
pub const I2: &str = "I2 no write reaches the disk after FENCED";
/// A late repetition of a fence does not affect a running process.
pub const KEYS_KEPT: &str = "a running process keeps its key";

/// How a mutant deviates from the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Mutant {
    /// The complete protocol.
    None,
    /// A host registers again while its writes are in flight.
    NoDrain,
    /// A process whose write was rejected registers and writes again without a check whether it was fenced.
    NoLook,
    /// The process checks before it registers, not after.
    LookFirst,
    /// All processes of a host use the same key.
    SameKey,
    /// A process starts while the kernel still has writes of the previous one.
    NoClaim,
    /// A starting process leaves the keys of earlier processes on paths that are down.
    PastStays,
    /// The last host that leaves ends the reservation, although a fenced host has not returned.
    Release,
}

/// The size of the model, and its mutant.
#[derive(Clone, Copy, Debug)]
pub struct Reserve {
    /// Number of processes that the host runs, one after the other.
    pub processes: u8,
    /// The process is a member of the cluster and can read the log. Otherwise it is a program such as a repair.
    pub is_member: bool,
    /// The mutant; `None` for the complete protocol.
    pub mutant: Mutant,
}

/// Key that a host registers when it leaves, so that the LUN stays reserved.
const PARKED: u8 = u8::MAX;

/// State of the process on the host with two paths.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Process {
    Gone,
    Writes,
    /// The array rejected a write of this process.
    Refused,
    /// It has checked that it was not fenced. A non-member knows this from the given path.
    Checked(usize),
    /// It has registered again, but does not write yet.
    Registered(usize),
    /// It knows that it was fenced.
    KnowsFenced,
}

/// The host, its paths and the array.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct State {
    /// For each path: the process whose key is registered; 0 = none.
    keys: [u8; 2],
    path_down: [bool; 2],
    /// For each path: the process whose write is in flight; 0 = none.
    writes: [u8; 2],
    /// The other host is registered.
    other_host: bool,
    process: Process,
    /// Number of the newest process.
    newest: u8,
    /// The newest process that was evicted in the log.
    evicted: u8,
    /// The newest process that counts as fenced.
    fenced: u8,
    /// The host was fenced, and has not left regularly since then.
    fenced_since_leave: bool,
    late_write_rejected: bool,
    late_write_landed: bool,
    lost_key: bool,
}

/// One step of the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    /// A path fails or returns.
    Path(usize),
    /// The process writes; the kernel will use this path.
    Send(usize),
    /// A write on this path reaches the array.
    Arrive(usize),
    /// The process checks whether it was fenced.
    CheckFenced,
    /// The process registers again.
    Register,
    /// The process is killed.
    Kill,
    /// The next process starts and registers.
    Start,
    /// The process leaves regularly. If true, it keeps the LUN reserved.
    Leave(bool),
    /// The log no longer lists the process.
    Evict,
    /// The other host removes the key of the evicted process.
    Preempt,
    /// Another host that does not know about the fence repeats it.
    Repeat,
    /// The other host leaves or returns.
    Other,
}

impl Reserve {
    /// The complete protocol, at a size for tests.
    pub fn small() -> Self {
        Self { processes: 3, is_member: true, mutant: Mutant::None }
    }

    fn key(&self, process: u8) -> u8 {
        if self.mutant == Mutant::SameKey { process.min(1) } else { process }
    }

    /// The array removes the key of `victim` from all paths.
    fn remove_key(&self, s: &mut State, victim: u8) {
        s.lost_key |= victim < s.newest && self.key(victim) == self.key(s.newest) && s.process == Process::Writes;
        s.keys = s.keys.map(|k| if k == self.key(victim) { 0 } else { k });
    }

    fn arrive(&self, s: &mut State, path: usize) {
        let whose = std::mem::take(&mut s.writes[path]);
        let is_reserved = s.other_host || s.keys != [0; 2];
        if s.keys[path] > 0 || !is_reserved {
            s.late_write_landed |= whose <= s.fenced;
            return;
        }
        s.late_write_rejected |= whose <= s.fenced;
        if whose == s.newest && s.process == Process::Writes {
            s.process = Process::Refused;
        }
    }

    /// Checks whether the process was fenced. Returns `None` if so, else the path that shows it (0 for members).
    fn path_if_not_fenced(&self, s: &State) -> Option<usize> {
        let is_listed = s.evicted < s.newest && s.fenced < s.newest;
        let has_key = |path: &usize| !s.path_down[*path] && s.keys[*path] == self.key(s.newest);
        match (self.mutant, self.is_member) {
            (Mutant::NoLook, _) => Some(0),
            (_, true) => is_listed.then_some(0),
            (_, false) => match s.process {
                Process::Registered(by) => Some(by).filter(has_key),
                _ => (0..2).find(has_key),
            },
        }
    }

    fn register(&self, s: &mut State, except: Option<usize>) {
        for path in (0..2).filter(|p| !s.path_down[*p] && Some(*p) != except) {
            s.keys[path] = self.key(s.newest);
        }
    }

    fn unregister(&self, s: &mut State) {
        let mine = self.key(s.newest);
        s.keys = s.keys.map(|k| if k == mine { 0 } else { k });
    }

    /// Members register, then check. Non-members check, register, and check again.
    fn checks_first(&self) -> bool {
        !self.is_member || self.mutant == Mutant::LookFirst
    }
}

impl Model for Reserve {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State {
            keys: [0; 2],
            path_down: [false; 2],
            writes: [0; 2],
            other_host: true,
            process: Process::Gone,
            newest: 0,
            evicted: 0,
            fenced: 0,
            fenced_since_leave: false,
            late_write_rejected: false,
            late_write_landed: false,
            lost_key: false,
        }]
    }

    fn actions(&self, s: &State, out: &mut Vec<Action>) {
        let (has_path, is_drained) = (s.path_down != [true; 2], s.writes == [0; 2]);
        let may_register = has_path && (is_drained || self.mutant == Mutant::NoDrain);
        let mut may = |ok: bool, a: Action| {
            if ok {
                out.push(a)
            }
        };
        for path in 0..2 {
            may(true, Action::Path(path));
            may(s.process == Process::Writes && s.writes[path] == 0, Action::Send(path));
            may(s.writes[path] > 0 && !s.path_down[path], Action::Arrive(path));
        }
        let first = s.process == Process::Refused;
        may(has_path && if self.checks_first() { first && may_register } else { false }, Action::CheckFenced);
        may(has_path && matches!(s.process, Process::Registered(_)), Action::CheckFenced);
        may(may_register && if self.checks_first() { matches!(s.process, Process::Checked(_)) } else { first }, Action::Register);
        let is_running = !matches!(s.process, Process::Gone | Process::KnowsFenced);
        may(s.process != Process::Gone, Action::Kill);
        let may_start = has_path && (is_drained || self.mutant == Mutant::NoClaim) && s.evicted <= s.fenced;
        may(s.process == Process::Gone && s.newest < self.processes && may_start && s.fenced == s.newest, Action::Start);
        for stays in [false, true] {
            may(s.process == Process::Writes && is_drained && has_path, Action::Leave(stays));
        }
        may((is_running || s.newest > 0) && s.other_host && s.evicted < s.newest && s.fenced < s.newest, Action::Evict);
        may(s.other_host && s.evicted > s.fenced, Action::Preempt);
        may(s.other_host && s.fenced > 0, Action::Repeat);
        may(
            !s.other_host || !s.fenced_since_leave && s.evicted <= s.fenced || self.mutant == Mutant::Release && s.evicted <= s.fenced,
            Action::Other,
        );
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut s = last.clone();
        match action {
            Action::Path(path) => s.path_down[path] = !s.path_down[path],
            Action::Send(path) => s.writes[path] = s.newest,
            Action::Arrive(path) => self.arrive(&mut s, path),
            Action::CheckFenced => {
                s.process = match (self.path_if_not_fenced(&s), s.process) {
                    (Some(_), Process::Registered(_)) => Process::Writes,
                    (Some(by), _) => Process::Checked(by),
                    (None, _) => {
                        self.unregister(&mut s);
                        Process::KnowsFenced
                    }
                }
            }
            Action::Register => {
                let by = if let Process::Checked(by) = s.process { by } else { 0 };
                self.register(&mut s, (!self.is_member).then_some(by));
                s.process = if self.mutant == Mutant::LookFirst { Process::Writes } else { Process::Registered(by) };
            }
            Action::Kill => s.process = Process::Gone,
            Action::Start => {
                (s.newest, s.process) = (s.newest + 1, Process::Writes);
                if self.mutant != Mutant::PastStays {
                    s.keys = [0; 2];
                }
                self.register(&mut s, None);
            }
            Action::Leave(stays) => {
                self.unregister(&mut s);
                for path in (0..2).filter(|p| stays && !s.path_down[*p]) {
                    s.keys[path] = PARKED;
                }
                // it has left, so no host fences it any more
                (s.process, s.fenced_since_leave, s.fenced, s.evicted) = (Process::Gone, false, s.newest, s.newest);
            }
            Action::Evict => s.evicted = s.newest,
            Action::Preempt => {
                let victim = s.evicted;
                self.remove_key(&mut s, victim);
                (s.fenced, s.fenced_since_leave) = (victim, true);
            }
            Action::Repeat => {
                let victim = s.fenced;
                self.remove_key(&mut s, victim);
            }
            Action::Other => s.other_host = !s.other_host,
        }
        Some(s)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(I2, |_: &Self, s: &State| !s.late_write_landed),
            Property::always(KEYS_KEPT, |_: &Self, s: &State| !s.lost_key),
            Property::sometimes("a delayed write is rejected after the fence", |_: &Self, s: &State| s.late_write_rejected),
            Property::sometimes("a host that was rejected on a new path continues", |_: &Self, s: &State| {
                matches!(s.process, Process::Registered(_)) && s.evicted < s.newest
            }),
            Property::sometimes("a host learns that it was fenced", |_: &Self, s: &State| s.process == Process::KnowsFenced),
            Property::sometimes("a host returns after it was fenced", |_: &Self, s: &State| {
                s.process == Process::Writes && s.fenced > 0 && s.fenced < s.newest
            }),
            Property::sometimes("the LUN is not reserved", |_: &Self, s: &State| s.newest > 0 && !s.other_host && s.keys == [0; 2]),
        ]
    }
}

impl Mutable for Reserve {
    fn mutants() -> &'static [Row<Self>] {
        use Mutant::*;
        const BASE: Reserve = Reserve { processes: 3, is_member: true, mutant: None };
        &[
            Row {
                name: "no-drain",
                what: "a host registers again while its writes are in flight",
                breaks: &[I2],
                model: || Reserve { mutant: NoDrain, ..BASE },
            },
            Row {
                name: "no-look",
                what: "a rejected host registers and writes again without a read of the log",
                breaks: &[I2],
                model: || Reserve { mutant: NoLook, ..BASE },
            },
            Row {
                name: "look-first",
                what: "the log is read before the key is registered",
                breaks: &[I2],
                model: || Reserve { mutant: LookFirst, ..BASE },
            },
            Row {
                name: "same-key",
                what: "all processes of a host use the same key",
                breaks: &[KEYS_KEPT],
                model: || Reserve { mutant: SameKey, ..BASE },
            },
            Row {
                name: "no-claim",
                what: "a process registers while the kernel has writes of the previous one",
                breaks: &[I2],
                model: || Reserve { mutant: NoClaim, ..BASE },
            },
            Row {
                name: "past-stays",
                what: "the key of an earlier process stays on a path that is down when the next process starts",
                breaks: &[I2],
                model: || Reserve { mutant: PastStays, ..BASE },
            },
            Row {
                name: "release",
                what: "the last host that leaves ends the reservation although a fenced host has not returned",
                breaks: &[I2],
                model: || Reserve { mutant: Release, ..BASE },
            },
        ]
    }
}
