//! Model of the fence that is based on time, in whole ticks. One host writes under a lease. Another host, the watcher,
//! observes its heartbeats and waits before it counts the host as fenced. Both clocks drift.
//!
//! It follows these parts of the program:
//! * `cluster/src/core/lease.rs`: the lease runs from the *sending* of the newest heartbeat, if a log read that started after
//!   its completion still lists the host.
//! * `cluster/src/core/takeover.rs`: silence counts only if a read of the heartbeats that started after EVICT has seen
//!   it.
//! * `Timing::wait_ms`: the formula of the wait.
//!
//! All delays vary within their bounds. A request reaches the disk within D after it was handed over, or never. Up to P
//! passes between the lease check of a thread and the hand-over. EVICT comes at any time. After every 1/ρ ticks, the
//! clock of the host may lose one tick and the clock of the watcher may gain one. The state has only ages, no absolute
//! time, and ages are cut off where they make no difference. So the number of states is finite.
//!
//! A read takes no time in the model. The program measures silence from the end of the read that saw a change to the
//! start of the read that saw none; this is less than the model counts.
//!
//! Invariant: I2, no write of the host reaches the disk after the watcher counts it as fenced. A mutant shows what
//! happens if a bound does not hold.

use stateright::{Model, Property};

use crate::run::{Mutable, Row};

/// No write of the host reaches the disk after it counts as fenced.
pub const I2: &str = "I2 no write reaches the disk after FENCED";

/// How a mutant deviates from the protocol, or which assumption does not hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Mutant {
    /// The complete protocol.
    None,
    /// The watcher waits one tick less than W.
    WaitTooShort,
    /// W is computed as if clocks did not drift.
    DriftIgnored,
    /// One tick more than P passes between lease check and hand-over.
    PauseTooLong,
    /// A request reaches the disk one tick later than D.
    RequestTooOld,
    /// The lease runs from the completion of the heartbeat, not from its sending.
    LeaseFromAnswer,
    /// The completion of the heartbeat renews the lease; the host does not read the log.
    NoLogRead,
    /// Silence counts although the read that saw it started before EVICT.
    LookBeforeEvict,
}

/// The bounds, in ticks.
#[derive(Clone, Copy, Debug)]
pub struct Lease {
    /// L - M: how long a host may write after it has sent a heartbeat.
    pub act: u8,
    /// P: maximum time between lease check and hand-over of a write.
    pub pause: u8,
    /// D: maximum time from the hand-over of a request until it reaches the disk.
    pub request: u8,
    /// 1/ρ: number of ticks after which a clock may be wrong by one more tick; 0 = clocks do not drift.
    pub drift: u8,
    /// The mutant; `None` for the complete protocol.
    pub mutant: Mutant,
}

/// The wait W, in the unit of the arguments: `((L - M)(1 + rho) + P + D) / (1 - rho)`, rounded up. `rho` is in thousandths.
pub fn wait(act: u64, pause: u64, request: u64, rho_permille: u64) -> u64 {
    (act * (1000 + rho_permille) + (pause + request) * 1000).div_ceil(1000 - rho_permille)
}

/// The data write of the host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Write {
    None,
    /// The lease was checked; ticks since then.
    Checked(u8),
    /// The write was handed over; ticks since then.
    Sent(u8),
}

/// The heartbeat of the host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Beat {
    None,
    /// In flight; ticks since the sending: true time, and by the clock of the host.
    Sent(u8, u8),
    /// Completed, but the log is not read yet; ticks since the sending by the clock of the host.
    Landed(u8),
}

/// Ticks until a clock may be wrong by one more tick.
type TicksToDrift = u8;

/// State of the host, its requests and the watcher.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct State {
    /// Ticks since the heartbeat that started the lease was sent, by the clock of the host.
    lease_age: u8,
    beat: Beat,
    write: Write,
    slow: TicksToDrift,
    /// A heartbeat has reached the disk that the watcher has not read yet.
    has_new_beat: bool,
    /// Ticks since the watcher saw the last change, by its own clock.
    silence: u8,
    fast: TicksToDrift,
    /// The silence that the watcher may use for the fence.
    counted_silence: u8,
    evicted: bool,
    fenced: bool,
    /// The host knows that it was evicted.
    withdrawn: bool,
    was_renewed: bool,
    wrote_after_fence: bool,
}

/// One step of the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    /// Time passes.
    Tick {
        /// The clock of the host stands still.
        slow: bool,
        /// The clock of the watcher advances by two.
        fast: bool,
    },
    /// The host sends a heartbeat.
    SendBeat,
    /// The heartbeat reaches the disk and completes.
    BeatLands,
    /// The host reads the log, and renews its lease if the log still lists it.
    ReadLog,
    /// A thread of the host checks the lease before a write.
    Check,
    /// The thread hands the write over to the LUN.
    HandOver,
    /// The write reaches the disk.
    WriteLands,
    /// The watcher reads the heartbeats.
    ReadBeats,
    /// The record EVICT is chosen.
    Evict,
    /// The watcher counts the host as fenced.
    Fence,
}

impl Lease {
    /// The complete protocol, at a size for tests; clocks drift by a quarter.
    pub fn small() -> Self {
        Self { act: 4, pause: 1, request: 2, drift: 4, mutant: Mutant::None }
    }

    /// The wait W of the watcher.
    pub fn wait(&self) -> u8 {
        let drifts = self.drift > 0 && self.mutant != Mutant::DriftIgnored;
        let rho = if drifts { 1000 / u64::from(self.drift) } else { 0 };
        let w = wait(self.act.into(), self.pause.into(), self.request.into(), rho);
        u8::try_from(w).unwrap_or(u8::MAX) - u8::from(self.mutant == Mutant::WaitTooShort)
    }

    fn real_pause(&self) -> u8 {
        self.pause + u8::from(self.mutant == Mutant::PauseTooLong)
    }

    fn real_request(&self) -> u8 {
        self.request + u8::from(self.mutant == Mutant::RequestTooOld)
    }

    /// The state after one tick; `None` if a thread has reached a bound and must act before time passes.
    fn tick(&self, s: &State, slow: bool, fast: bool) -> Option<State> {
        let mut n = s.clone();
        let own = u8::from(!slow);
        n.lease_age = (s.lease_age + own).min(self.act);
        n.slow = if slow { self.drift } else { s.slow.saturating_sub(1) };
        n.silence = (s.silence + 1 + u8::from(fast)).min(self.wait());
        // `drift` ticks of this clock include the extra one
        n.fast = if fast { self.drift.saturating_sub(2) } else { s.fast.saturating_sub(1) };
        n.beat = match s.beat {
            Beat::None => Beat::None,
            // lost: the heartbeat never reaches the disk, and the host stops waiting for it
            Beat::Sent(age, _) if age >= self.real_request() => Beat::None,
            Beat::Sent(age, since) => Beat::Sent(age + 1, (since + own).min(self.act)),
            Beat::Landed(since) => Beat::Landed((since + own).min(self.act)),
        };
        n.write = match s.write {
            Write::None => Write::None,
            Write::Checked(age) if age >= self.real_pause() => return None,
            Write::Checked(age) => Write::Checked(age + 1),
            Write::Sent(age) if age >= self.real_request() => Write::None,
            Write::Sent(age) => Write::Sent(age + 1),
        };
        Some(n)
    }

    fn renew(&self, s: &mut State, since: u8) {
        let since = if self.mutant == Mutant::LeaseFromAnswer { 0 } else { since };
        (s.beat, s.was_renewed) = (Beat::None, true);
        s.lease_age = since;
    }

    fn read_beats(&self, s: &mut State) {
        if s.has_new_beat {
            (s.has_new_beat, s.silence) = (false, 0);
        }
        let counts = s.evicted || self.mutant == Mutant::LookBeforeEvict;
        s.counted_silence = if counts { s.silence } else { 0 };
    }
}

impl Model for Lease {
    type State = State;
    type Action = Action;

    /// The first heartbeat was sent, completed and read in the same tick. Every other history starts with this state, too.
    fn init_states(&self) -> Vec<State> {
        vec![State {
            lease_age: 0,
            beat: Beat::None,
            write: Write::None,
            slow: 0,
            has_new_beat: false,
            silence: 0,
            fast: 0,
            counted_silence: 0,
            evicted: false,
            fenced: false,
            withdrawn: false,
            was_renewed: false,
            wrote_after_fence: false,
        }]
    }

    fn actions(&self, s: &State, out: &mut Vec<Action>) {
        let drifts = self.drift > 0;
        for slow in [false, true] {
            for fast in [false, true] {
                if (!slow || drifts && s.slow == 0) && (!fast || drifts && s.fast == 0) {
                    out.push(Action::Tick { slow, fast });
                }
            }
        }
        let mut may = |ok: bool, a: Action| {
            if ok {
                out.push(a)
            }
        };
        may(s.beat == Beat::None && !s.withdrawn, Action::SendBeat);
        may(matches!(s.beat, Beat::Sent(..)), Action::BeatLands);
        may(matches!(s.beat, Beat::Landed(_)) && !s.withdrawn, Action::ReadLog);
        may(s.write == Write::None && s.lease_age < self.act && !s.withdrawn, Action::Check);
        may(matches!(s.write, Write::Checked(_)), Action::HandOver);
        may(matches!(s.write, Write::Sent(_)), Action::WriteLands);
        may(!s.fenced, Action::ReadBeats);
        may(!s.evicted, Action::Evict);
        may(s.evicted && !s.fenced && s.counted_silence >= self.wait(), Action::Fence);
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut s = last.clone();
        match action {
            Action::Tick { slow, fast } => return self.tick(last, slow, fast),
            Action::SendBeat => s.beat = Beat::Sent(0, 0),
            Action::BeatLands => {
                let Beat::Sent(_, since) = s.beat else { return None };
                (s.has_new_beat, s.beat) = (true, Beat::Landed(since));
                if self.mutant == Mutant::NoLogRead {
                    self.renew(&mut s, since);
                }
            }
            Action::ReadLog => {
                let Beat::Landed(since) = s.beat else { return None };
                if s.evicted {
                    (s.withdrawn, s.beat, s.lease_age) = (true, Beat::None, self.act);
                } else {
                    self.renew(&mut s, since);
                }
            }
            Action::Check => s.write = Write::Checked(0),
            Action::HandOver => s.write = Write::Sent(0),
            Action::WriteLands => (s.write, s.wrote_after_fence) = (Write::None, s.wrote_after_fence || s.fenced),
            Action::ReadBeats => self.read_beats(&mut s),
            Action::Evict => s.evicted = true,
            Action::Fence => s.fenced = true,
        }
        Some(s)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(I2, |_: &Self, s: &State| !s.wrote_after_fence),
            Property::sometimes("the host counts as fenced", |_: &Self, s: &State| s.fenced),
            Property::sometimes("a heartbeat renews the lease", |_: &Self, s: &State| s.was_renewed && s.lease_age == 0),
            Property::sometimes("a silent host returns in time", |m: &Self, s: &State| {
                s.evicted && !s.fenced && s.silence == 0 && s.lease_age == m.act
            }),
            Property::sometimes("a write is in flight when the lease has expired", |m: &Self, s: &State| {
                matches!(s.write, Write::Sent(_)) && s.lease_age == m.act
            }),
            Property::sometimes("a fenced host knows that it was evicted", |_: &Self, s: &State| s.fenced && s.withdrawn),
        ]
    }
}

impl Mutable for Lease {
    fn mutants() -> &'static [Row<Self>] {
        use Mutant::*;
        const BASE: Lease = Lease { act: 4, pause: 1, request: 2, drift: 0, mutant: None };
        &[
            Row {
                name: "wait-too-short",
                what: "W is one tick too short",
                breaks: &[I2],
                model: || Lease { mutant: WaitTooShort, ..BASE },
            },
            Row {
                name: "drift-ignored",
                what: "W is computed as if clocks did not drift",
                breaks: &[I2],
                model: || Lease { drift: 4, mutant: DriftIgnored, ..BASE },
            },
            Row {
                name: "pause-too-long",
                what: "a pause is longer than P",
                breaks: &[I2],
                model: || Lease { mutant: PauseTooLong, ..BASE },
            },
            Row {
                name: "request-too-old",
                what: "a request takes longer than D",
                breaks: &[I2],
                model: || Lease { mutant: RequestTooOld, ..BASE },
            },
            Row {
                name: "lease-from-answer",
                what: "the lease runs from the completion of the heartbeat",
                breaks: &[I2],
                model: || Lease { mutant: LeaseFromAnswer, ..BASE },
            },
            Row {
                name: "no-log-read",
                what: "a heartbeat renews the lease without a read of the log",
                breaks: &[I2],
                model: || Lease { mutant: NoLogRead, ..BASE },
            },
            Row {
                name: "look-before-evict",
                what: "silence that was seen before EVICT counts",
                breaks: &[I2],
                model: || Lease { mutant: LookBeforeEvict, ..BASE },
            },
        ]
    }
}
