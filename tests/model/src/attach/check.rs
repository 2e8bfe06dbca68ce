//! The model of an attached disk as the checker sees it: which steps are possible, and what must hold.
//!
//! Invariant: each step of [`Attach::continuations`] brings a request, a job or a shortcut nearer to its end, and begins nothing. So only a
//! finite number of them can follow each other, and if one is possible in each state with unfinished work, all work can end.

use stateright::{Model, Property};

use super::state::{Action, BLOCKS, FOREIGN, Flushes, Job, Kind, Other, Ownership, PROGRAM, Request, Stage, State, Step, Take, Which};
use super::{ACCESS, Attach, DURABLE, ENDS, FRESH, OWN, PRIVATE, STABLE, requests, threads};

impl Attach {
    fn next_other(&self, s: &State) -> Option<Other> {
        self.others.get(usize::from(s.other)).copied()
    }

    /// The possible steps of all that has begun.
    fn continuations<'a>(&'a self, s: &'a State) -> impl Iterator<Item = Action> + 'a {
        let requests = (0..=PROGRAM).filter_map(|n| s.requests[n].filter(|r| r.may_go_on(s)).map(|r| Action::Request(n, r.kind, r.stage)));
        let builder = self.next_step(s).filter(|step| self.may_build(s, *step)).map(Action::Builder);
        let taker = [Which::Used, Which::Spare].into_iter().filter_map(|which| Some(Action::TakeBack(which, self.next_take(s, which)?)));
        let other = self.next_other(s).filter(|_| s.is_other_waiting && s.is_unlocked()).map(Action::Run);
        requests.chain(builder).chain(taker).chain(other)
    }

    fn new_requests(&self, s: &State, out: &mut Vec<Action>) {
        let (blocks, may_write) = (0..self.blocks.len() as u8, s.writes < self.writes);
        if s.requests[self.depth - 1].is_none() {
            for kind in self.kinds {
                match kind {
                    Kind::Flush => out.push(Action::Send(Kind::Flush, 0)),
                    _ if *kind == Kind::Read || may_write => out.extend(blocks.clone().map(|b| Action::Send(*kind, b))),
                    _ => {}
                }
            }
        }
        if self.has_program && may_write && s.requests[PROGRAM].is_none() {
            out.extend(blocks.map(Action::ProgramWrites));
        }
    }

    fn new_jobs(&self, s: &State, out: &mut Vec<Action>) {
        // a new access waits like a new request
        if !s.is_wanted() {
            out.extend(self.flushes.iter().map(|f| Action::Begin(Job::Build(*f))));
        }
        if s.shortcut(Which::Used).is_some() {
            out.extend(self.flushes.iter().filter(|f| **f != s.flushes).map(|f| Action::Begin(Job::Redirect(*f))));
            out.push(Action::Begin(Job::Leave));
        }
    }

    /// The situations that this scenario is about.
    fn situations(&self) -> Vec<Property<Self>> {
        let mut all = vec![Property::sometimes("two accesses exist", |_: &Self, s: &State| s.accesses() == 2)];
        let mut add = |is_meant: bool, name, condition| all.extend(is_meant.then(|| Property::sometimes(name, condition)));
        let moves_under_reads = self.blocks.contains(&Ownership::Inherited) && self.kinds.contains(&Kind::Read);
        let has_first_writes = self.has_program || self.kinds.contains(&Kind::Write);
        add(moves_under_reads && has_first_writes, "a block moves while its old place is read", |_, s| {
            direct(s).any(|r| r.entry.place != s.now.map[usize::from(r.block)].place)
        });
        add(moves_under_reads && has_first_writes, "a notice comes before TR exists", |_, s| {
            s.shortcut(Which::Spare).is_some_and(|c| c.is_noticed)
        });
        add(self.kinds.contains(&Kind::Part), "a swap of W waits for a request that waits for two accesses", |m, s| {
            m.next_step(s) == Some(Step::SwapW) && s.accesses() == 2 && s.in_flight().any(|r| r.stage == Stage::Exclusive)
        });
        add(!self.others.is_empty(), "a swap of D waits for the LUN", |_, s| {
            s.shortcut(Which::Used).is_some_and(|c| c.take == Take::Swap) && direct(s).next().is_some()
        });
        add(!self.others.is_empty(), "all others have had their turn", |m, s| m.next_other(s).is_none());
        add(self.others.contains(&Other::Delete), "another file gets a place", |_, s| s.now.places[0][0] == FOREIGN);
        add(self.has_cache(), "a flush to the LUN has work to do", |_, s| {
            s.flushes == Flushes::Lun && s.now.places != s.durable.places && s.in_flight().any(|r| r.acknowledged > s.flushed)
        });
        all
    }
}

fn direct(s: &State) -> impl Iterator<Item = &Request> {
    s.in_flight().filter(|r| r.stage == Stage::Direct)
}

/// Whether `holds` is true of each read that is at the LUN, with the value that it would get now.
fn all_reads(s: &State, holds: impl Fn(&Request, u8) -> bool) -> bool {
    let mut reads = s.in_flight().filter(|r| r.kind == Kind::Read && matches!(r.stage, Stage::Direct | Stage::Data));
    reads.all(|r| holds(r, s.now.value(usize::from(r.block), r.entry)))
}

impl Model for Attach {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::new(self.blocks)]
    }

    fn actions(&self, s: &State, out: &mut Vec<Action>) {
        out.extend(self.continuations(s));
        self.new_requests(s, out);
        if s.builder.is_none() {
            self.new_jobs(s, out);
        }
        if let Some(other) = self.next_other(s).filter(|_| !s.is_other_waiting) {
            out.push(Action::Want(other));
            if other == Other::Host && threads::may_overwrite(s) {
                out.push(Action::HostOverwrites);
            }
        }
        // a place is used again only when the change that has freed it is durable
        if !s.is_map_durable() {
            out.push(Action::Journal);
        } else if s.free != [0; BLOCKS] {
            out.push(Action::Reuse);
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut s = last.clone();
        match action {
            Action::Send(kind, block) => requests::send(&mut s, kind, block),
            Action::ProgramWrites(block) => requests::send_from_program(&mut s, block),
            Action::Request(n, ..) => {
                let mut r = s.requests[n]?;
                let next = self.advance(&mut s, &mut r);
                r.stage = next.unwrap_or(r.stage);
                s.requests[n] = next.and(Some(r));
            }
            Action::Begin(job) => self.begin(&mut s, job),
            Action::Builder(step) => self.build(&mut s, step)?,
            Action::TakeBack(which, _) => self.take_back(&mut s, which)?,
            Action::Want(_) => s.is_other_waiting = true,
            Action::Run(other) => threads::run(&mut s, other),
            Action::HostOverwrites => threads::overwrite(&mut s),
            Action::Journal => s.sync(),
            Action::Reuse => threads::reuse(&mut s),
        }
        s.normalize(self.has_cache());
        Some(s)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut all = vec![
            Property::always(FRESH, |_: &Self, s: &State| all_reads(s, |r, value| value >= r.acknowledged[usize::from(r.block)])),
            Property::always(STABLE, |_: &Self, s: &State| all_reads(s, |r, value| value >= r.value)),
            Property::always(PRIVATE, |_: &Self, s: &State| all_reads(s, |_, value| value != FOREIGN)),
            Property::always(OWN, |_: &Self, s: &State| {
                let mut writes = direct(s).filter(|r| r.kind != Kind::Read);
                writes.all(|r| r.entry.ownership == Ownership::Own && r.entry == s.now.map[usize::from(r.block)])
            }),
            Property::always(ACCESS, |_: &Self, s: &State| {
                direct(s).next().is_none() || s.shortcut(Which::Used).is_some_and(|c| c.has_access)
            }),
            Property::always(DURABLE, |_: &Self, s: &State| {
                (0..BLOCKS).all(|b| (s.flushed[b]..FOREIGN).contains(&s.durable.value(b, s.durable.map[b])))
            }),
            Property::always(ENDS, |m: &Self, s: &State| {
                let is_at_rest = s.in_flight().next().is_none() && s.builder.is_none() && !s.is_other_waiting;
                is_at_rest || m.continuations(s).next().is_some()
            }),
        ];
        all.extend(self.situations());
        all
    }
}
