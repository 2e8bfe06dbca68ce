//! Model of a change of the map of a volume over several LUNs: a *chunk* of the volume moves from one LUN to another, or gets a second copy, while
//! hosts read and write it. One block of the chunk stands for all.
//!
//! A map says on which places a chunk is read and written. Hosts adopt the next map one by one, so two neighbouring maps are in use at the same
//! time. A host writes first to the place that its map reads, and when that write has landed, to the other one. The last write of a failed host
//! may land until it is fenced. The mover copies the chunk between two maps, without any lock: after its write to the new place it reads the old
//! one again. If the block has changed, it copies it again, unless it changes once more. Then it only waits until the writes are over that
//! were under way.
//!
//! Rule of maps: what the old or the new map reads is written under both.
//!
//! Invariants
//! * What a program was told to be written is read next, through every change.
//! * After the recovery of a host, no read goes back to an older value.
//! * No write lands in a place that was given to another chunk.
//!
//! The mover may fail too. Its last write lands until it is fenced. Only then does another host copy the chunk again.
//!
//! The model leaves out several blocks, replay, power failures of one LUN.

use stateright::{Model, Property};

use crate::run::{Mutable, Row};

/// A write that was acknowledged is read next.
pub const ANSWERED: &str = "an acknowledged write is read";
/// After a recovery, a block does not change without a write.
pub const STABLE: &str = "no read goes back to an older value";
/// A place has one chunk.
pub const PLACES: &str = "no write lands in a place that is used again";

/// The two places, as bits.
const A: u8 = 1;
const B: u8 = 2;

/// Where a chunk lies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Map {
    read: u8,
    written: u8,
    /// A place is written but not read yet, because the mover fills it.
    is_filling: bool,
}

const ONLY_A: Map = Map { read: A, written: A, is_filling: false };
const ONLY_B: Map = Map { read: B, written: B, is_filling: false };
const FILLING_B: Map = Map { read: A, written: A | B, is_filling: true };
const LEAVING_A: Map = Map { read: B, written: A | B, is_filling: false };
const LEAVING_B: Map = Map { read: A, written: A | B, is_filling: false };
const BOTH: Map = Map { read: A | B, written: A | B, is_filling: false };

/// A step of the mover.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Step {
    /// The next map is chosen.
    Change(Map),
    /// The content of A is copied to B.
    Copy,
    /// If the block has changed once more during the copy: a map like the last one is chosen. When all hosts use it, their earlier writes are
    /// over.
    Settle,
    /// Another chunk gets this place.
    Reuse(u8),
}

const MOVE: &[Step] = &[Step::Change(FILLING_B), Step::Copy, Step::Settle, Step::Change(LEAVING_A), Step::Change(ONLY_B), Step::Reuse(A)];
const MIRROR: &[Step] = &[Step::Change(FILLING_B), Step::Copy, Step::Settle, Step::Change(BOTH)];
/// The array of B goes away and comes back.
const OUT_AND_BACK: &[Step] =
    &[Step::Change(LEAVING_B), Step::Change(ONLY_A), Step::Change(FILLING_B), Step::Copy, Step::Settle, Step::Change(BOTH)];

/// How a mutant deviates from the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Mutant {
    /// The complete protocol.
    None,
    /// Hosts write to both places at the same time.
    NoOrder,
    /// The mover does not read the old place again after its write.
    NoCheck,
    /// The mover copies a block that has changed no second time.
    NoSecondCopy,
    /// The new place is read before the writes are over that were under way during the copy.
    NoSettle,
    /// It copies before all hosts have adopted the map that fills the new place.
    CopiesEarly,
    /// The next map is chosen before all hosts have adopted the last one.
    NoWait,
    /// Writes that began under an older map are ignored when a host adopts the next one.
    NoDrain,
    /// Failed hosts do not count as users of a map until they are recovered.
    ForgetsFailed,
    /// The copy is not repeated when a host has failed meanwhile.
    NoRepeat,
    /// The locks of a failed host are released before the others have adopted the maps that came before.
    ThawsEarly,
    /// A LUN that was away is used again while old writes to it may still be in a kernel.
    NoClose,
    /// Another host copies the chunk again before the failed mover is fenced.
    NoMoverFence,
}

/// What the mover does, and the mutant.
#[derive(Clone, Copy, Debug)]
pub struct Chunks {
    first: Map,
    steps: &'static [Step],
    /// Number of writes.
    writes: u8,
    /// Whether a host may fail.
    may_fail: bool,
    /// How often the mover may fail.
    mover_failures: u8,
    /// A LUN is away: writes to it do not return, and hosts go on without it when the map allows that.
    is_away: bool,
    mutant: Mutant,
}

/// A write in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Write {
    value: u8,
    /// Places where it has not landed.
    pending: u8,
    /// The place where it must land first.
    first: u8,
    /// The map under which it was sent.
    map: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Health {
    Alive,
    /// It has failed, and the others do not know it.
    Failed,
    Evicted,
    Recovered,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Copying {
    No,
    /// This was read from A, and is written to B.
    Read(u8),
    /// This was written to B.
    Written(u8),
    /// A had this after the write to B, and not what was written.
    Changed(u8),
    /// The mover has failed, and is not fenced yet. Its write to B may be in flight.
    Lost(Option<u8>),
}

/// Two hosts, of which the first one may fail, a mover, and the two places.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct State {
    maps: Vec<Map>,
    /// The map by which each host acts.
    adopted: [u8; 2],
    sent: [Option<Write>; 2],
    /// What each place has.
    places: [u8; 2],
    health: Health,
    /// The newest value that was acknowledged, and the newest that was written.
    acknowledged: u8,
    newest: u8,
    /// The newest value that a program has read since the recovery.
    seen: u8,
    step: u8,
    copying: Copying,
    /// A host has failed since the copy began.
    is_stale: bool,
    /// Writes to B that a host has given up, and that may still land.
    late: Vec<u8>,
    /// Places that another chunk has now.
    reused: u8,
    has_repeated: bool,
    /// The mover has copied the block again, because it changed meanwhile.
    has_copied_twice: bool,
    /// The copy has ended while the block was being written.
    is_busy: bool,
    mover_failures: u8,
}

/// One step of the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    /// A host sends a write to all places of its map.
    Send(usize),
    /// A host acts by the next map.
    Adopt(usize),
    /// A program reads this place.
    Read(u8),
    /// A write lands in a place.
    Land(usize, u8),
    /// A program gets the reply to its write.
    Acknowledge(usize),
    /// A write that was given up lands.
    LandLate(usize),
    /// The first host fails; the others learn it; it is recovered.
    Fail,
    /// See `Fail`.
    Evict,
    /// See `Fail`.
    Recover,
    /// The mover goes on.
    Move,
    /// The mover fails; its write lands; it is recovered, and another host is the mover.
    LoseMover,
    /// See `LoseMover`.
    LandCopy,
    /// See `LoseMover`.
    RecoverMover,
}

fn places(bits: u8) -> impl Iterator<Item = u8> {
    [A, B].into_iter().filter(move |p| bits & p != 0)
}

impl Chunks {
    /// A chunk moves to another LUN, and the old place is used again.
    pub fn moved() -> Self {
        Self { first: ONLY_A, steps: MOVE, writes: 2, may_fail: true, mover_failures: 2, is_away: false, mutant: Mutant::None }
    }

    /// A chunk gets a second copy.
    pub fn mirrored() -> Self {
        Self { steps: MIRROR, may_fail: false, ..Self::moved() }
    }

    /// One of two LUNs with the same content goes away and comes back.
    pub fn out_and_back() -> Self {
        Self { first: BOTH, steps: OUT_AND_BACK, may_fail: false, is_away: true, ..Self::moved() }
    }

    /// The same with one more write.
    #[must_use]
    pub fn large(self) -> Self {
        Self { writes: self.writes + 1, ..self }
    }

    fn last(s: &State) -> u8 {
        s.maps.len() as u8 - 1
    }

    fn is_live(s: &State, host: usize) -> bool {
        host == 1 || s.health == Health::Alive
    }

    fn map(s: &State, host: usize) -> Map {
        s.maps[usize::from(s.adopted[host])]
    }

    /// Whether a host acts by an older map, or a write is in flight that was sent by one.
    fn is_old_map_used(&self, s: &State) -> bool {
        let counts = |host: &usize| match self.mutant {
            Mutant::ForgetsFailed => Self::is_live(s, *host),
            _ => *host == 1 || s.health != Health::Recovered,
        };
        let is_sent_by_old = |w: &Write| w.map < Self::last(s) && self.mutant != Mutant::NoDrain;
        (0..2).filter(counts).any(|host| s.adopted[host] < Self::last(s) || s.sent[host].as_ref().is_some_and(is_sent_by_old))
    }

    fn may_move(&self, s: &State) -> bool {
        let is_old_used = self.is_old_map_used(s);
        match (self.steps.get(usize::from(s.step)), s.copying) {
            (None, _) => false,
            (Some(Step::Settle), _) => {
                let must_wait = self.must_repeat(s) && s.health != Health::Recovered;
                !s.is_busy || !is_old_used && !must_wait
            }
            (Some(Step::Change(next)), _) => {
                let is_closed = next.written & B == 0 || s.late.is_empty() || self.mutant == Mutant::NoClose;
                let waits_for_recovery = self.must_repeat(s) && s.health != Health::Recovered;
                (!is_old_used || self.mutant == Mutant::NoWait) && is_closed && !waits_for_recovery
            }
            (Some(Step::Reuse(_)), _) => !is_old_used,
            (Some(Step::Copy), Copying::No) => !is_old_used || self.mutant == Mutant::CopiesEarly,
            (Some(Step::Copy), copying) => !matches!(copying, Copying::Lost(_)),
        }
    }

    /// A host has failed during the last copy: the two places may differ.
    fn must_repeat(&self, s: &State) -> bool {
        let before = |n: usize| usize::from(s.step).checked_sub(n).map(|at| self.steps[at]);
        let has_copied = before(1) == Some(Step::Copy) || before(1) == Some(Step::Settle);
        s.is_stale && has_copied && self.mutant != Mutant::NoRepeat
    }

    fn go_on(&self, s: &mut State) {
        match (self.steps[usize::from(s.step)], s.copying) {
            (Step::Change(_) | Step::Settle, _) if self.must_repeat(s) => {
                let back = if self.steps[usize::from(s.step) - 1] == Step::Copy { 1 } else { 2 };
                (s.step, s.is_stale, s.has_repeated) = (s.step - back, false, true);
                return;
            }
            (Step::Settle, _) => {
                if std::mem::take(&mut s.is_busy) && self.mutant != Mutant::NoSettle {
                    let last = s.maps[usize::from(Self::last(s))];
                    s.maps.push(last);
                }
            }
            (Step::Change(next), _) => s.maps.push(next),
            (Step::Reuse(place), _) => s.reused |= place,
            (Step::Copy, Copying::No) => {
                (s.copying, s.is_stale, s.is_busy) = (Copying::Read(s.places[0]), s.health == Health::Evicted, false);
                return;
            }
            (Step::Copy, Copying::Read(value)) => {
                s.places[1] = value;
                if self.mutant != Mutant::NoCheck {
                    s.copying = Copying::Written(value);
                    return;
                }
                s.copying = Copying::No;
            }
            (Step::Copy, Copying::Written(value)) if s.places[0] != value && self.mutant != Mutant::NoSecondCopy => {
                s.copying = Copying::Changed(s.places[0]);
                return;
            }
            (Step::Copy, Copying::Changed(value)) if s.places[0] == value => {
                (s.copying, s.has_copied_twice) = (Copying::Read(value), true);
                return;
            }
            (Step::Copy, Copying::Written(_)) => s.copying = Copying::No,
            (Step::Copy, Copying::Changed(_)) => (s.copying, s.is_busy) = (Copying::No, true),
            // `may_move` does not allow it
            (Step::Copy, Copying::Lost(_)) => return,
        }
        s.step += 1;
    }

    fn adopt(&self, s: &mut State, host: usize) {
        s.adopted[host] += 1;
        let (now, next) = (s.adopted[host], Self::map(s, host));
        let Some(w) = s.sent[host].as_mut().filter(|_| self.is_away) else { return };
        // a write that waits only for a place that is given up goes on without it
        if w.pending & !next.written != 0 && next.written & !s.maps[usize::from(w.map)].written == 0 {
            if w.pending & B != 0 && next.written & B == 0 {
                s.late.push(w.value);
            }
            (w.pending, w.map) = (w.pending & next.written, now);
        }
    }
}

impl Model for Chunks {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State {
            maps: vec![self.first],
            adopted: [0; 2],
            sent: [None; 2],
            places: [0; 2],
            health: Health::Alive,
            acknowledged: 0,
            newest: 0,
            seen: 0,
            step: 0,
            copying: Copying::No,
            is_stale: false,
            late: Vec::new(),
            reused: 0,
            has_repeated: false,
            has_copied_twice: false,
            is_busy: false,
            mover_failures: 0,
        }]
    }

    fn actions(&self, s: &State, out: &mut Vec<Action>) {
        // one host at a time has the lock of the file; that of a failed one is free after its recovery
        let is_written = s.sent.iter().any(Option::is_some);
        for host in (0..2).filter(|h| Self::is_live(s, *h)) {
            let map = Self::map(s, host);
            if !is_written && s.newest < self.writes {
                out.push(Action::Send(host));
            }
            if s.adopted[host] < Self::last(s) {
                out.push(Action::Adopt(host));
            }
            if s.health == Health::Recovered && !is_written {
                out.extend(places(map.read).filter(|p| s.places[usize::from(*p) - 1] > s.seen).map(Action::Read));
            }
        }
        for (host, w) in s.sent.iter().enumerate().filter_map(|(host, w)| Some((host, (*w)?))) {
            let next = if w.pending & w.first != 0 && self.mutant != Mutant::NoOrder { w.first } else { w.pending };
            out.extend(places(next).map(|p| Action::Land(host, p)));
            if w.pending == 0 && Self::is_live(s, host) {
                out.push(Action::Acknowledge(host));
            }
        }
        out.extend((0..s.late.len()).map(Action::LandLate));
        match s.health {
            Health::Alive if self.may_fail => out.push(Action::Fail),
            Health::Failed => out.push(Action::Evict),
            Health::Evicted if s.adopted[1] == Self::last(s) || self.mutant == Mutant::ThawsEarly => out.push(Action::Recover),
            _ => {}
        }
        match s.copying {
            Copying::Read(_) | Copying::Written(_) | Copying::Changed(_) if s.mover_failures < self.mover_failures => {
                out.push(Action::LoseMover)
            }
            Copying::Lost(Some(_)) => out.extend([Action::LandCopy, Action::RecoverMover]),
            Copying::Lost(None) => out.push(Action::RecoverMover),
            _ => {}
        }
        if self.may_move(s) {
            out.push(Action::Move);
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut s = last.clone();
        match action {
            Action::Send(host) => {
                s.newest += 1;
                let map = Self::map(&s, host);
                // of two places that are read, A is the first
                let first = map.read & map.read.wrapping_neg();
                s.sent[host] = Some(Write { value: s.newest, pending: map.written, first, map: s.adopted[host] });
            }
            Action::Adopt(host) => self.adopt(&mut s, host),
            Action::Read(place) => s.seen = s.places[usize::from(place) - 1],
            Action::Land(host, place) => {
                let w = s.sent[host].as_mut()?;
                w.pending &= !place;
                s.places[usize::from(place) - 1] = w.value;
            }
            Action::Acknowledge(host) => (s.acknowledged, s.seen) = (s.sent[host].take()?.value, 0),
            Action::LandLate(n) => s.places[1] = s.late.remove(n),
            Action::Fail => s.health = Health::Failed,
            Action::Evict => (s.health, s.is_stale) = (Health::Evicted, true),
            Action::Recover => (s.health, s.sent[0], s.seen) = (Health::Recovered, None, 0),
            Action::Move => self.go_on(&mut s),
            Action::LoseMover => {
                let in_flight = if let Copying::Read(value) = s.copying { Some(value) } else { None };
                (s.copying, s.mover_failures) = (Copying::Lost(in_flight), s.mover_failures + 1);
            }
            Action::LandCopy => {
                let Copying::Lost(Some(value)) = s.copying else { return None };
                (s.places[1], s.copying) = (value, Copying::Lost(None));
            }
            Action::RecoverMover => {
                let lost = std::mem::replace(&mut s.copying, Copying::No);
                if let (Copying::Lost(Some(value)), Mutant::NoMoverFence) = (lost, self.mutant) {
                    s.late.push(value);
                }
            }
        }
        Some(s)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        fn read(s: &State) -> impl Iterator<Item = u8> {
            let maps = (0..2).filter(|h| Chunks::is_live(s, *h)).map(|h| Chunks::map(s, h));
            maps.flat_map(|m| places(m.read)).map(|p| s.places[usize::from(p) - 1])
        }
        let mut all = vec![
            Property::always(ANSWERED, |_: &Self, s: &State| read(s).all(|value| value >= s.acknowledged)),
            Property::always(STABLE, |_: &Self, s: &State| s.sent.iter().any(Option::is_some) || read(s).all(|value| value >= s.seen)),
            Property::always(PLACES, |_: &Self, s: &State| s.sent.iter().flatten().all(|w| w.pending & s.reused == 0)),
            Property::sometimes("the mover comes to its end", |m: &Self, s: &State| usize::from(s.step) == m.steps.len()),
            Property::sometimes("the mover fails with a write in flight", |_: &Self, s: &State| {
                matches!(s.copying, Copying::Lost(Some(_)))
            }),
            Property::sometimes("a block changes while it is copied", |_: &Self, s: &State| s.has_copied_twice),
            Property::sometimes("two hosts act by different maps", |_: &Self, s: &State| s.adopted[0] != s.adopted[1]),
        ];
        if self.may_fail {
            all.push(Property::sometimes("a copy is repeated because a host has failed", |_: &Self, s: &State| s.has_repeated));
        }
        if self.is_away {
            all.push(Property::sometimes("a write is given up and lands later", |_: &Self, s: &State| !s.late.is_empty()));
        }
        all
    }
}

const fn row(name: &'static str, what: &'static str, breaks: &'static [&'static str], model: fn() -> Chunks) -> Row<Chunks> {
    Row { name, what, breaks, model }
}

const MOVED: Chunks =
    Chunks { first: ONLY_A, steps: MOVE, writes: 2, may_fail: true, mover_failures: 0, is_away: false, mutant: Mutant::None };
const AWAY: Chunks = Chunks { first: BOTH, steps: OUT_AND_BACK, may_fail: false, is_away: true, ..MOVED };

const MUTANTS: &[Row<Chunks>] = &[
    row("no-order", "hosts write to both places at the same time", &[ANSWERED], || Chunks { mutant: Mutant::NoOrder, ..MOVED }),
    row("no-check", "the old place is not read again after a copy", &[ANSWERED], || Chunks { mutant: Mutant::NoCheck, ..MOVED }),
    row("no-second-copy", "a block that changed during the copy is not copied again", &[ANSWERED], || Chunks {
        mutant: Mutant::NoSecondCopy,
        ..MOVED
    }),
    row("no-settle", "the new place is read before the writes are over that were under way during the copy", &[ANSWERED], || Chunks {
        mutant: Mutant::NoSettle,
        ..MOVED
    }),
    row("copy-early", "a place is filled before all hosts write it", &[ANSWERED], || Chunks { mutant: Mutant::CopiesEarly, ..MOVED }),
    row("no-wait", "a map is chosen before all hosts have adopted the last one", &[ANSWERED], || Chunks {
        mutant: Mutant::NoWait,
        ..MOVED
    }),
    row("no-drain", "a map counts as unused while writes are in flight that were sent by it", &[PLACES], || Chunks {
        mutant: Mutant::NoDrain,
        ..MOVED
    }),
    row("forget-failed", "a map counts as unused while a failed host that used it is not recovered", &[PLACES], || Chunks {
        mutant: Mutant::ForgetsFailed,
        ..MOVED
    }),
    row("no-repeat", "the copy is not repeated after a host has failed", &[STABLE], || Chunks { mutant: Mutant::NoRepeat, ..MOVED }),
    row("thaw-early", "locks of a failed host are released before the maps chosen earlier are adopted", &[STABLE], || Chunks {
        mutant: Mutant::ThawsEarly,
        ..MOVED
    }),
    row("no-close", "a LUN is used again while old writes to it may still land", &[ANSWERED], || Chunks {
        mutant: Mutant::NoClose,
        ..AWAY
    }),
    row("no-mover-fence", "another host copies the piece again before the failed mover is fenced", &[ANSWERED], || Chunks {
        mutant: Mutant::NoMoverFence,
        mover_failures: 1,
        may_fail: false,
        ..MOVED
    }),
    row("out-at-once", "a copy is written no longer in the same step in which it is read no longer", &[ANSWERED], || Chunks {
        steps: OUT_AND_BACK.split_at(1).1,
        ..AWAY
    }),
    row("switch-at-once", "the next map reads a place that the old one does not write", &[ANSWERED], || Chunks {
        steps: &[Step::Change(ONLY_B)],
        may_fail: false,
        ..MOVED
    }),
    row("leave-at-once", "the old place is written no longer in the same step in which the new one is read", &[ANSWERED], || Chunks {
        steps: &[Step::Change(FILLING_B), Step::Copy, Step::Settle, Step::Change(ONLY_B)],
        may_fail: false,
        ..MOVED
    }),
    row("read-both", "copies are read by turns after a host has failed between its two writes", &[STABLE], || Chunks {
        first: BOTH,
        steps: &[],
        ..MOVED
    }),
];

impl Mutable for Chunks {
    fn mutants() -> &'static [Row<Self>] {
        MUTANTS
    }
}
