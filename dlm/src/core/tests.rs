//! A simulated cluster in one thread: cores; messages with random delay, in order per pair; caches that take and
//! release locks at random; failures; evicted hosts that do not know it yet; joins; recoveries. After every step, the
//! locks of all hosts are checked.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::*;
use crate::mode::ModeSet;
use crate::msg::History;
use crate::posix::{PosixLock, Space};
use crate::view::FailedHost;

const NAMES: u8 = 4;
const SLOTS: u16 = 4;
/// Seeds that once found a bug: a master failed, then a host whose report no master had received; the reply to an
/// unlock was lost.
const FOUND: [u64; 2] = [3359, 4287];

fn name(i: u8) -> Name {
    let mut name = Name::default();
    name.0[3] = i;
    name
}

/// What the cache of a host knows about one name.
#[derive(Clone, Debug, Default)]
struct Cached {
    granted: Mode,
    requested: Option<Mode>,
    in_use: bool,
    wanted: ModeSet,
}

/// The lock and the open operation of one program.
#[derive(Clone, Debug, Default)]
struct Program {
    held: Option<PosixLock>,
    open: Option<(u64, Op)>,
}

struct Host {
    core: Core,
    member: Member,
    /// Views and recoveries that the host has not received yet.
    news: VecDeque<Input>,
    /// Outputs that the cache has not seen yet, and its inputs that the core has not seen yet.
    to_cache: VecDeque<Output>,
    to_core: VecDeque<Input>,
    cached: BTreeMap<Name, Cached>,
    programs: [Program; 2],
    running: bool,
    knows_eviction: bool,
}

struct World {
    rng: fastrand::Rng,
    hosts: Vec<Host>,
    wires: BTreeMap<(Member, Member), VecDeque<Msg>>,
    view: View,
    tokens: u64,
    grants: u64,
    mutant: Option<Mutant>,
    calm: bool,
    trace: bool,
}

impl World {
    fn new(seed: u64, mutant: Option<Mutant>) -> Self {
        let mut world = Self {
            rng: fastrand::Rng::with_seed(seed),
            hosts: Vec::new(),
            wires: BTreeMap::new(),
            view: View { epoch: 0, members: Vec::new(), dead: Vec::new() },
            tokens: 0,
            grants: 0,
            mutant,
            calm: false,
            trace: false,
        };
        let first = world.rng.u16(1..=3);
        for slot in 0..first {
            world.admit(slot, 1);
        }
        world.announce();
        world
    }

    fn admit(&mut self, slot: u16, incarnation: u64) {
        let member = Member { slot, incarnation };
        let mut core = Core::new(member);
        core.mutant = self.mutant;
        self.view.members.push(member);
        self.hosts.push(Host {
            core,
            member,
            news: VecDeque::new(),
            to_cache: VecDeque::new(),
            to_core: VecDeque::new(),
            cached: BTreeMap::new(),
            programs: Default::default(),
            running: true,
            knows_eviction: false,
        });
    }

    /// Sends the current view to all running hosts, including evicted ones.
    fn announce(&mut self) {
        self.view.epoch += 1;
        let view = self.view.clone();
        self.trace(|| format!("view {view:?}"));
        for host in self.hosts.iter_mut().filter(|host| host.running) {
            if view.members.contains(&host.member) || !host.news.is_empty() || host.core.view.is_some() {
                host.news.push_back(Input::View(view.clone()));
            }
        }
    }

    fn trace(&self, what: impl FnOnce() -> String) {
        if self.trace {
            eprintln!("{}", what());
        }
    }

    fn step_core(&mut self, i: usize, input: Input) {
        self.trace(|| format!("{:?} <- {input:?}", self.hosts[i].member));
        let mut out = Vec::new();
        // The epoch serves as the clock: it never decreases.
        self.hosts[i].core.step(self.view.epoch, input, &mut out);
        let from = self.hosts[i].member;
        for output in out {
            self.trace(|| format!("    {from:?} -> {output:?}"));
            match output {
                Output::Send { to, msg } => {
                    let view = self.hosts[i].core.view.as_ref().expect("it has a view, for it sent");
                    let to = *view.members.iter().find(|m| m.slot == to).expect("only members are sent to");
                    self.wires.entry((from, to)).or_default().push_back(msg);
                }
                other => self.hosts[i].to_cache.push_back(other),
            }
        }
        if let Err(broken) = self.hosts[i].core.check() {
            panic!("{from:?}: {broken}");
        }
    }

    /// The cache processes one output of its core.
    fn step_cache(&mut self, i: usize, output: Output) {
        let host = &mut self.hosts[i];
        match output {
            Output::Granted { name, mode, .. } => {
                let cached = host.cached.entry(name).or_default();
                (cached.granted, cached.requested, cached.in_use, cached.wanted) = (mode, None, true, ModeSet::EMPTY);
                self.grants += 1;
            }
            Output::Denied { name, mode } => {
                let cached = host.cached.entry(name).or_default();
                assert_eq!(cached.requested.take(), Some(mode), "only a request can be denied");
            }
            Output::Bast { name, wanted, polite } => {
                let cached = host.cached.entry(name).or_default();
                if polite && cached.in_use && !cached.granted.compatible(wanted) {
                    host.to_core.push_back(Input::Busy { name, wanted });
                } else {
                    cached.wanted = cached.wanted.union(ModeSet::only(wanted));
                }
            }
            Output::PosixDone { token, result } => {
                let ours = |p: &&mut Program| p.open.is_some_and(|(open, _)| open == token);
                let program = host.programs.iter_mut().find(ours).expect("a result belongs to an operation");
                let (_, op) = program.open.take().expect("found by it");
                if let (Op::Set { lock, .. }, Ok(_)) = (op, result) {
                    program.held = Some(lock);
                    self.grants += 1;
                }
            }
            Output::Evicted => {
                (host.knows_eviction, host.running) = (true, false);
            }
            Output::Send { .. } => unreachable!("sent already"),
        }
    }

    /// A cache or a program acts by itself.
    fn act(&mut self, i: usize) {
        let name = name(self.rng.u8(0..NAMES));
        let (dice, noqueue, mode) = (self.rng.u8(0..10), self.rng.u8(0..6) == 0, Mode::ALL[self.rng.usize(1..6)]);
        if dice < 2 {
            return self.act_posix(i);
        }
        let calm = self.calm;
        let host = &mut self.hosts[i];
        let cached = host.cached.entry(name).or_default();
        if cached.in_use {
            cached.in_use = dice < 4 && !calm;
        } else if !cached.wanted.is_empty() || (dice == 9 && cached.requested.is_none()) {
            let to = if cached.wanted.is_empty() { Mode::Nl } else { cached.granted.strongest_compatible(cached.wanted) };
            cached.wanted = ModeSet::EMPTY;
            if to != cached.granted {
                host.to_core.push_back(Input::Release { name, from: cached.granted, to, value: Some([self.tokens; 4]) });
                cached.granted = to;
            }
        } else if cached.requested.is_none() && !calm {
            if cached.granted.covers(mode) {
                cached.in_use = true;
            } else {
                let mode = mode.join(cached.granted);
                cached.requested = Some(mode);
                host.to_core.push_back(Input::Lock { name, mode, noqueue });
            }
        }
    }

    fn act_posix(&mut self, i: usize) {
        // All programs lock ranges of one file, which keeps the model small.
        let file = name(9);
        let id = self.rng.usize(0..2);
        let (start, wait, write) = (self.rng.u64(0..6), self.rng.bool(), self.rng.bool());
        let end = self.rng.u64(start..6);
        self.tokens += 1;
        let token = self.tokens;
        let calm = self.calm;
        let host = &mut self.hosts[i];
        let owner = crate::posix::Owner { slot: host.member.slot, id: id as u64 };
        let program = &mut host.programs[id];
        match (program.open, program.held) {
            (Some((open, Op::Set { .. })), _) if start == 5 => host.to_core.push_back(Input::PosixCancel { token: open }),
            (Some(_), _) => {}
            (None, Some(_)) => {
                program.held = None;
                let op = Op::release_owner(Space::Range, owner);
                program.open = Some((token, op));
                host.to_core.push_back(Input::Posix { token, name: file, op });
            }
            (None, None) if !calm => {
                let op = Op::Set { lock: PosixLock { space: Space::Range, owner, start, end, write, pid: 1 }, wait };
                program.open = Some((token, op));
                host.to_core.push_back(Input::Posix { token, name: file, op });
            }
            (None, None) => {}
        }
    }

    /// Random failures, evictions of running hosts, joins and recoveries.
    fn change_members(&mut self) {
        let members = self.view.members.clone();
        match self.rng.u8(0..4) {
            0 | 1 if members.len() > 1 || self.rng.u8(0..4) == 0 => {
                let mut gone: BTreeSet<Member> = BTreeSet::new();
                for _ in 0..self.rng.usize(1..=2) {
                    gone.insert(members[self.rng.usize(0..members.len())]);
                }
                if gone.len() == members.len() {
                    return;
                }
                for member in &gone {
                    // The others continue: they do not know yet that they are evicted.
                    let stops = self.rng.bool();
                    if let Some(host) = self.hosts.iter_mut().find(|host| host.member == *member) {
                        host.running &= !stops;
                    }
                    self.view.dead.push(FailedHost { slot: member.slot, incarnation: member.incarnation, last_view: members.clone() });
                }
                self.view.members.retain(|m| !gone.contains(m));
                self.announce();
            }
            2 => {
                let slot = self.rng.u16(0..SLOTS);
                if members.iter().all(|m| m.slot != slot) && self.view.dead.iter().all(|d| d.slot != slot) {
                    let last = self.hosts.iter().filter(|h| h.member.slot == slot).map(|h| h.member.incarnation).max();
                    self.admit(slot, last.unwrap_or(0) + 1);
                    self.announce();
                }
            }
            _ => self.recover_one(),
        }
    }

    fn recover_one(&mut self) {
        if self.view.dead.is_empty() {
            return;
        }
        let at = self.rng.usize(0..self.view.dead.len());
        let member = self.view.dead.remove(at).member();
        self.trace(|| format!("recovered {member:?}"));
        for host in &mut self.hosts {
            if host.member == member {
                // The host is fenced: its actions have no effect.
                host.running = false;
            } else if host.running {
                host.news.push_back(Input::Recovered(member));
            }
        }
    }

    /// One random event.
    fn step(&mut self) {
        let i = self.rng.usize(0..self.hosts.len());
        if !self.hosts[i].running {
            return;
        }
        match self.rng.u8(0..10) {
            0..=4 => {
                let me = self.hosts[i].member;
                let full: Vec<_> = self.wires.iter().filter(|((_, to), queue)| *to == me && !queue.is_empty()).map(|(k, _)| *k).collect();
                if !full.is_empty() {
                    let (from, to) = full[self.rng.usize(0..full.len())];
                    let msg = self.wires.get_mut(&(from, to)).and_then(VecDeque::pop_front).expect("not empty");
                    self.step_core(i, Input::Message { from: from.slot, msg });
                }
            }
            5 => {
                if let Some(output) = self.hosts[i].to_cache.pop_front() {
                    self.step_cache(i, output);
                }
            }
            6 => {
                if let Some(input) = self.hosts[i].to_core.pop_front() {
                    self.step_core(i, input);
                }
            }
            7 if self.calm || self.rng.u8(0..3) == 0 => {
                if let Some(mut news) = self.hosts[i].news.pop_front() {
                    // A slow host may see only the last of several views.
                    while matches!((&news, self.hosts[i].news.front()), (Input::View(_), Some(Input::View(_)))) && self.rng.bool() {
                        news = self.hosts[i].news.pop_front().expect("looked at");
                    }
                    self.step_core(i, news);
                }
            }
            _ => self.act(i),
        }
        self.check();
    }

    /// No two hosts hold incompatible modes. A host outside the view counts with its writing modes until it is
    /// recovered.
    fn check(&self) {
        let counts = |host: &&Host| {
            let dead = self.view.dead.iter().any(|d| d.member() == host.member);
            (dead, dead || self.view.members.contains(&host.member))
        };
        for n in 0..NAMES {
            let name = name(n);
            let mut held = Vec::new();
            for host in self.hosts.iter().filter(|host| counts(host).1 && !host.knows_eviction) {
                let believed = host.cached.get(&name).map_or(Mode::Nl, |cached| cached.granted);
                let mode = host.core.granted(&name).join(believed);
                if mode != Mode::Nl && (!counts(&host).0 || mode.writes()) {
                    held.push((host.member, mode));
                }
            }
            for (k, (a, mode)) in held.iter().enumerate() {
                for (b, other) in &held[k + 1..] {
                    assert!(mode.compatible(*other), "{name}: {a:?} holds {mode}, {b:?} holds {other}");
                }
            }
        }
        let programs = self.hosts.iter().filter(|host| counts(host).1 && !host.knows_eviction).flat_map(|host| &host.programs);
        let ranges: Vec<_> = programs.filter_map(|program| program.held).collect();
        for (k, a) in ranges.iter().enumerate() {
            for b in &ranges[k + 1..] {
                let apart = a.end < b.start || b.end < a.start;
                assert!(apart || !(a.write || b.write) || a.owner == b.owner, "byte ranges {a:?} and {b:?}");
            }
        }
    }

    /// Stops the failures. Every request must get a reply.
    fn finish_all_requests(&mut self) {
        self.calm = true;
        while !self.view.dead.is_empty() {
            self.recover_one();
        }
        for round in 0..200_000 {
            self.step();
            if round % 500 == 0 && self.nothing_open() {
                return;
            }
        }
        for host in self.hosts.iter().filter(|host| host.running) {
            eprintln!("{:?} {:?} cached {:?} {:?}", host.member, host.core.status(), host.cached, host.programs);
            eprintln!("  {:?}", host.core.dump());
        }
        panic!("some requests never get a reply");
    }

    fn nothing_open(&self) -> bool {
        self.hosts.iter().filter(|host| host.running).all(|host| {
            host.cached.values().all(|cached| cached.requested.is_none()) && host.programs.iter().all(|program| program.open.is_none())
        })
    }
}

fn run(seed: u64, steps: usize, mutant: Option<Mutant>) -> u64 {
    let mut world = World::new(seed, mutant);
    world.trace = std::env::var_os("LUNA_DLM_TRACE").is_some();
    let trouble = world.rng.usize(20..400);
    for _ in 0..steps {
        if world.rng.usize(0..trouble) == 0 {
            world.change_members();
        }
        world.step();
    }
    world.finish_all_requests();
    world.grants
}

/// `LUNA_DLM_TRACE` prints all inputs and outputs.
#[test]
fn no_incompatible_locks_and_every_request_gets_a_reply() {
    luna_seeds::explore(400, |seed| run(seed, 1500, None)).expect_average("grants", 20.0, |grants| *grants);
}

#[test]
fn seeds_that_have_found_faults_pass() {
    for seed in FOUND {
        run(seed, 1500, None);
    }
}

/// No view was ever complete, and a host fails before its records arrive. Its masters are alive, but no host knows its
/// locks.
#[test]
fn locks_from_before_the_first_complete_view_are_unknown() {
    let m = |slot| Member { slot, incarnation: 1 };
    let dead = |slot, last_view: &[Member]| FailedHost { slot, incarnation: 1, last_view: last_view.to_vec() };
    let (mut core, mut out) = (Core::new(m(0)), Vec::new());
    let (all, two) = ([m(0), m(1), m(2)], [m(0), m(1)]);
    core.step(0, Input::View(View { epoch: 1, members: two.to_vec(), dead: vec![dead(2, &all)] }), &mut out);
    let marker = Body::Marker { sent: vec![(0, 1)], history: History::default() };
    core.step(0, Input::Message { from: 1, msg: Msg { epoch: 1, body: marker } }, &mut out);
    assert!(!core.status().1, "the other one's records have not come");
    core.step(0, Input::View(View { epoch: 2, members: vec![m(0)], dead: vec![dead(2, &all), dead(1, &two)] }), &mut out);
    core.step(0, Input::Recovered(m(2)), &mut out);
    let names: Vec<Name> = (0..NAMES).map(name).collect();
    names.iter().for_each(|name| core.step(0, Input::Lock { name: *name, mode: Mode::Ex, noqueue: false }, &mut out));
    let grants = |out: &[Output]| out.iter().filter(|o| matches!(o, Output::Granted { .. })).count();
    assert_eq!(grants(&out), 0, "granted before the journal of the failed host is replayed");
    core.step(0, Input::Recovered(m(1)), &mut out);
    assert_eq!(grants(&out), names.len());
}

#[test]
fn every_disabled_rule_is_detected() {
    let hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(|_| {}));
    let all = [
        Mutant::GrantsBeforeAllMarkers,
        Mutant::GrantsBeforeAllRecords,
        Mutant::IgnoresFailedHosts,
        Mutant::DropsOldTables,
        Mutant::IgnoresLostMasters,
        Mutant::RecordsNoHoles,
        Mutant::AppliesCrossedReleases,
    ];
    let noticed = |mutant| (0..6000).find(|seed| std::panic::catch_unwind(|| run(*seed, 1500, Some(mutant))).is_err());
    let missed: Vec<_> = all.into_iter().map(|mutant| (mutant, noticed(mutant))).collect();
    std::panic::set_hook(hook);
    eprintln!("{missed:?}");
    assert!(missed.iter().all(|(_, seed)| seed.is_some()), "{missed:?}");
}

/// A view in which slot 0 is the only member.
fn view_alone(epoch: u64) -> Input {
    Input::View(View { epoch, members: vec![Member { slot: 0, incarnation: 1 }], dead: Vec::new() })
}

/// A request of owner `id` for all bytes of one file.
fn lock_file(token: u64, space: Space, id: u64, write: bool, wait: bool) -> Input {
    let lock = PosixLock { space, owner: crate::posix::Owner { slot: 0, id }, start: 0, end: u64::MAX, write, pid: 1 };
    Input::Posix { token, name: name(9), op: Op::Set { lock, wait } }
}

/// While an upgrade waits, fcntl(2) keeps the shared lock and flock(2) releases it. A rebuild must not change either.
#[test]
fn a_rebuild_keeps_the_shared_range_of_a_waiting_upgrade_but_not_its_flock() {
    for (space, expected) in [(Space::Range, Err(crate::posix::PosixError::WouldBlock)), (Space::Flock, Ok(None))] {
        let mut core = Core::new(Member { slot: 0, incarnation: 1 });
        let mut out = Vec::new();
        let inputs = [
            view_alone(1),
            lock_file(1, space, 1, false, false),
            lock_file(2, space, 2, false, false),
            lock_file(3, space, 1, true, true),
            view_alone(2),
            Input::PosixCancel { token: 3 },
            lock_file(4, space, 2, true, false),
        ];
        inputs.into_iter().for_each(|input| core.step(0, input, &mut out));
        assert!(matches!(out.last(), Some(Output::PosixDone { token: 4, result }) if *result == expected), "{space:?}: {out:?}");
    }
}

/// The node uses this time to decide whether an unreachable host is blocking it.
#[test]
fn a_request_is_listed_from_its_start_until_it_is_granted() {
    let mut core = Core::new(Member { slot: 0, incarnation: 1 });
    let name = Name::default();
    core.step(20, Input::Lock { name, mode: Mode::Pr, noqueue: false }, &mut Vec::new());
    core.step(30, Input::Lock { name, mode: Mode::Ex, noqueue: false }, &mut Vec::new());
    assert!(core.requested_by(19).is_empty());
    assert_eq!(core.requested_by(20), [name]);
    core.step(40, view_alone(1), &mut Vec::new());
    assert!(core.requested_by(40).is_empty());
}
