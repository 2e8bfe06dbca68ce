//! A simulated cluster in one thread: N cores, one disk with delayed writes, a lossy network, crashes, pauses and
//! restarts. Everything follows from one seed.
//!
//! Checked all the time (the numbers are those of the invariants in `docs/internals/recovery.md`):
//! - I1: one record per index, in one hash chain.
//! - I2: no write of an incarnation reaches the disk after its FENCED record. (Active hosts submit data writes that
//!   take up to P + D, even after the host fails.)
//! - I3: replay after FENCED, grant after RECOVERED. Also: all failed hosts are fenced before any replay.
//! - I4: two hosts that are not fenced never hold conflicting locks. There are no locks here; the test checks what this
//!   needs: no two processes are the same incarnation.
//! - I8: a host acts in an epoch only as a member of it. So each view that a host receives contains this host.
//! - No host writes the Paxos register of a later incarnation of its slot.
//!
//! The tests check that all hosts join after the faults end (I7).

mod register_gate;
mod scenes;

use luna_cluster::*;
use luna_format::cluster::*;
use luna_format::{Block, Slot};
pub(crate) use scenes::*;
use std::collections::{BTreeMap, BTreeSet};

pub(crate) const VOLUME: [u8; 16] = [3; 16];

pub(crate) struct Rng(pub(crate) u64);

impl Rng {
    pub(crate) fn below(&mut self, n: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % n.max(1)
    }

    pub(crate) fn chance(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }
}

#[derive(Clone, Debug)]
enum Event {
    Wake { host: usize, life: u64, nonce: u64 },
    Give { host: usize, life: u64, input: Box<Input> },
    Land { host: usize, life: u64, me: Option<(Slot, u64)>, token: Token, block: u64, bytes: Box<Block> },
    Look { host: usize, life: u64, token: Token, start: u64, count: u64 },
    Data { who: (Slot, u64) },
    Restart { host: usize },
    Repeat { block: u64, bytes: Box<Block> },
    Program { host: usize, life: u64, who: (Slot, u64), begun: Option<Ms> },
}

/// One host, with or without a running process.
pub(crate) struct Host {
    pub(crate) name: String,
    pub(crate) wire: WireVersions,
    pub(crate) level: u32,
    pub(crate) core: Option<Core>,
    life: u64,
    wake: u64,
    stopped_until: Ms,
    pub(crate) joined: Option<(Slot, u64)>,
    pub(crate) evicted: u64,
    pub(crate) refused: Vec<String>,
    pub(crate) left: u64,
    pub(crate) view: Option<View>,
    pub(crate) started: Ms,
    pub(crate) joined_at: Ms,
    leaving: bool,
    /// How to make the same core again: its configuration, its seed, and all inputs with their times.
    born: Option<(Config, u64)>,
    history: Vec<(Ms, Input)>,
    /// How far the clock of this host is behind: that of a machine that was set back does not count the time in between.
    behind: Ms,
    pub(crate) is_copy: bool,
}

/// The memory of a machine at one moment, with its requests in flight.
#[derive(Clone)]
pub(crate) struct Snapshot {
    host: usize,
    at: Ms,
    pending: Vec<(Ms, Event)>,
    inputs: usize,
    state: (u64, u64, Option<(Slot, u64)>),
}

impl Snapshot {
    /// Whether it was made while a heartbeat was in flight, or the result of the read before it.
    pub(crate) fn has_heartbeat_in_flight(&self, w: &World) -> bool {
        self.pending.iter().any(|(_, e)| match e {
            Event::Land { block, .. } => *block < w.layout.px_start,
            Event::Give { input, .. } => matches!(&**input, Input::ReadDone { result: Ok(blocks), .. } if blocks.len() == 1),
            _ => false,
        })
    }
}

/// Probabilities of faults.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Faults {
    pub(crate) lose_percent: u64,
    pub(crate) slow_percent: u64,
    /// Time of every request to the LUN; 0: it varies.
    pub each_takes_ms: Ms,
    pub(crate) fail_percent: u64,
    pub(crate) restart: bool,
    /// Heartbeats that reach the disk a second time, later.
    pub(crate) repeat_percent: u64,
}

pub(crate) const CALM: Faults =
    Faults { lose_percent: 0, slow_percent: 0, fail_percent: 0, restart: false, repeat_percent: 0, each_takes_ms: 0 };

pub(crate) struct World {
    pub(crate) now: Ms,
    pub(crate) rng: Rng,
    pub(crate) hosts: Vec<Host>,
    pub(crate) faults: Faults,
    pub(crate) layout: ClusterLayout,
    pub(crate) timing: Timing,
    pub(crate) trace: Vec<String>,
    pub(crate) cut: BTreeSet<(usize, usize)>,
    disk: BTreeMap<u64, Block>,
    events: BTreeMap<(Ms, u64), Event>,
    order: u64,
    records: BTreeMap<u64, Block>,
    joined: BTreeSet<(Slot, u64)>,
    fenced: BTreeSet<(Slot, u64)>,
    /// Incarnations that the storage was asked to fence.
    rejected: BTreeSet<(Slot, u64)>,
    replayed: BTreeSet<(Slot, u64)>,
    replaying: BTreeMap<(Slot, u64), usize>,
    pub(crate) fence: FenceMethod,
    /// Failed hosts are switched off by a program that takes this long.
    pub(crate) program_ms: Option<Ms>,
    /// The programs that run: which host runs it, for which failed one.
    pub(crate) programs: BTreeMap<(Slot, u64), usize>,
    /// Maximum time from the lease check of a data write until it reaches the disk: P + D.
    pub(crate) data_late_ms: Ms,
    /// Number of reads by all hosts.
    pub(crate) reads: u64,
    /// Whether the target reports, for every failed host, a request that is still running.
    pub(crate) runs_on: bool,
    /// The host whose writes the LUN rejects.
    pub(crate) shut_out: Option<usize>,
    /// Hosts without a path to the LUN: all their requests fail at once.
    pub(crate) without_lun: BTreeSet<usize>,
    /// Writes of registers after which the block is damaged, some milliseconds later.
    pub(crate) damage_percent: u64,
    /// Register writes spend their latency in the daemon's queue, where they are dropped if the claim has ended.
    pub(crate) queues_register_writes: bool,
    /// A member accepts messages of another one only if it knows its heartbeat, which has the key.
    pub(crate) needs_keys: bool,
    /// Hosts can be copied. This needs all inputs of their cores.
    pub(crate) has_copies: bool,
    /// When copies have written data, and cluster blocks with their addresses.
    pub(crate) copied_data: Vec<Ms>,
    pub(crate) copied_writes: Vec<(Ms, u64)>,
}

/// The decision of a record, for each of its slots: kind, slot, incarnation.
fn each(r: &Record) -> Vec<(u16, Slot, u64)> {
    let d = r.decision;
    let of = |s: Slot| (d.kind, s, if s == d.slot { d.incarnation } else { r.slots[usize::from(s)].incarnation });
    (0..64).filter(|s| d.slots() >> s & 1 == 1).map(of).collect()
}

impl World {
    pub(crate) fn new(seed: u64, hosts: usize, slots: Slot, timing: Timing) -> Self {
        let n = u64::from(slots);
        let layout = ClusterLayout { volume: VOLUME, slots, beat_start: 8, px_start: 8 + n, log_start: 8 + 2 * n, log_blocks: 64 };
        let host = |i: usize| Host {
            name: format!("host-{i}"),
            wire: WireVersions { min: 3, max: 3 },
            level: 1,
            core: None,
            life: 0,
            wake: 0,
            stopped_until: 0,
            joined: None,
            evicted: 0,
            refused: Vec::new(),
            left: 0,
            view: None,
            started: 0,
            joined_at: 0,
            leaving: false,
            born: None,
            history: Vec::new(),
            behind: 0,
            is_copy: false,
        };
        Self {
            now: 1000,
            rng: Rng(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1),
            hosts: (0..hosts).map(host).collect(),
            faults: CALM,
            layout,
            timing,
            trace: Vec::new(),
            cut: BTreeSet::new(),
            disk: BTreeMap::new(),
            events: BTreeMap::new(),
            order: 0,
            records: BTreeMap::new(),
            joined: BTreeSet::new(),
            fenced: BTreeSet::new(),
            rejected: BTreeSet::new(),
            replayed: BTreeSet::new(),
            replaying: BTreeMap::new(),
            fence: FenceMethod::Lease,
            program_ms: None,
            programs: BTreeMap::new(),
            data_late_ms: timing.pause_ms + timing.request_ms,
            reads: 0,
            runs_on: false,
            shut_out: None,
            without_lun: BTreeSet::new(),
            damage_percent: 0,
            queues_register_writes: false,
            needs_keys: false,
            has_copies: false,
            copied_data: Vec::new(),
            copied_writes: Vec::new(),
        }
    }

    fn at(&mut self, delay: Ms, e: Event) {
        self.order += 1;
        self.events.insert((self.now + delay, self.order), e);
    }

    pub(crate) fn start(&mut self, i: usize) {
        let nonce = self.rng.below(1 << 40) << 16;
        let cfg = Config {
            layout: self.layout,
            timing: self.timing,
            name: self.hosts[i].name.clone(),
            host_id: [i as u8 + 1; 16],
            nonce,
            addresses: vec![format!("10.0.0.{i}:7000")],
            link_key: [i as u8; 32],
            wire: self.hosts[i].wire,
            level: self.hosts[i].level,
            map: 0,
        };
        let seed = self.rng.below(1 << 40);
        let h = &mut self.hosts[i];
        assert!(h.core.is_none());
        h.life += 1;
        (h.born, h.history) = (Some((cfg.clone(), seed)), Vec::new());
        (h.core, h.joined, h.view, h.leaving) = (Some(Core::new(cfg, seed)), None, None, false);
        (h.started, h.stopped_until) = (self.now, 0);
        self.trace.push(format!("{} start host {i}", self.now));
        self.give(i, Input::Start);
    }

    /// The process ends at once. The writes that it submitted still reach the disk.
    pub(crate) fn crash(&mut self, i: usize) {
        let h = &mut self.hosts[i];
        if h.core.take().is_none() {
            return;
        }
        h.life += 1;
        self.trace.push(format!("{} crash host {i}", self.now));
        if let Some((slot, _)) = self.hosts[i].joined {
            for j in 0..self.hosts.len() {
                if j != i {
                    let life = self.hosts[j].life;
                    for (delay_ms, now) in [(5, LinkState::Reset), (6, LinkState::Refused)] {
                        self.at(delay_ms, Event::Give { host: j, life, input: Box::new(Input::PeerLink { slot, now }) });
                    }
                }
            }
        }
    }

    /// What a snapshot of the machine with its memory contains.
    pub(crate) fn snapshot(&self, i: usize) -> Snapshot {
        let h = &self.hosts[i];
        let is_its = |e: &Event| match e {
            Event::Wake { host, life, .. } | Event::Give { host, life, .. } => (*host, *life) == (i, h.life),
            Event::Land { host, life, .. } | Event::Look { host, life, .. } => (*host, *life) == (i, h.life),
            Event::Data { .. } | Event::Restart { .. } | Event::Repeat { .. } | Event::Program { .. } => false,
        };
        let pending = self.events.iter().filter(|(_, e)| is_its(e)).map(|((at, _), e)| (at - self.now, e.clone())).collect();
        Snapshot { host: i, at: self.now, pending, inputs: h.history.len(), state: (h.life, h.wake, h.joined) }
    }

    /// The machine ends without a trace: its connections are silent.
    pub(crate) fn vanish(&mut self, i: usize) {
        self.hosts[i].core = None;
        self.hosts[i].life += 1;
    }

    /// The machine loses power. A little later, the others notice that it acknowledges nothing.
    pub(crate) fn cut_power(&mut self, i: usize) {
        let joined = self.hosts[i].joined;
        self.vanish(i);
        for j in (0..self.hosts.len()).filter(|j| *j != i) {
            let (life, late) = (self.hosts[j].life, 1500 + self.rng.below(700));
            if let Some((slot, _)) = joined {
                self.at(late, Event::Give { host: j, life, input: Box::new(Input::PeerLink { slot, now: LinkState::Mute }) });
            }
        }
    }

    /// A machine continues from this snapshot. Its clock does not notice. Returns its number.
    pub(crate) fn restore(&mut self, from: &Snapshot) -> usize {
        let i = self.hosts.len();
        let old = &self.hosts[from.host];
        let ((cfg, seed), (life, wake, joined)) = (old.born.clone().unwrap(), from.state);
        let mut core = Core::new(cfg, seed);
        let history = old.history[..from.inputs].to_vec();
        history.iter().for_each(|(at, input)| core.step(*at, input.clone(), &mut Vec::new()));
        let copy = Host {
            name: old.name.clone(),
            core: Some(core),
            born: old.born.clone(),
            history,
            behind: self.now - from.at,
            is_copy: true,
            view: None,
            refused: Vec::new(),
            evicted: 0,
            left: 0,
            stopped_until: 0,
            leaving: false,
            life,
            wake,
            joined,
            ..*old
        };
        self.hosts.push(copy);
        self.trace.push(format!("{} host {i} is host {} of {}", self.now, from.host, from.at));
        for (late, mut event) in from.pending.clone() {
            if let Event::Wake { host, .. } | Event::Give { host, .. } | Event::Land { host, .. } | Event::Look { host, .. } = &mut event {
                *host = i;
            }
            self.at(late, event);
        }
        i
    }

    /// The content of the LUN.
    pub(crate) fn content(&self) -> BTreeMap<u64, Block> {
        self.disk.clone()
    }

    /// The array sets the LUN back.
    pub(crate) fn set_back(&mut self, content: BTreeMap<u64, Block>) {
        self.disk = content;
        self.trace.push(format!("{} the LUN is set back", self.now));
    }

    /// Stops the process. It continues later without noticing.
    pub(crate) fn stop(&mut self, i: usize, for_ms: Ms) {
        self.hosts[i].stopped_until = self.now + for_ms;
    }

    pub(crate) fn leave(&mut self, i: usize) {
        if self.hosts[i].core.is_some() {
            self.hosts[i].leaving = true;
            self.give(i, Input::LeaveRequested);
            let life = self.hosts[i].life;
            self.at(20, Event::Give { host: i, life, input: Box::new(Input::JournalClean) });
        }
    }

    /// Formats the LUN: no block of this volume is left.
    pub(crate) fn wipe(&mut self) {
        self.disk.clear();
        self.trace.push(format!("{} wiped", self.now));
    }

    /// Number of blocks written since [`Self::wipe`].
    pub(crate) fn written(&self) -> usize {
        self.disk.len()
    }

    /// Passes an input to the core of host `i`.
    pub(crate) fn give(&mut self, i: usize, input: Input) {
        let mut out = Vec::new();
        let (h, has_copies) = (&mut self.hosts[i], self.has_copies);
        let now = self.now - h.behind;
        let Some(core) = &mut h.core else { return };
        if has_copies {
            h.history.push((now, input.clone()));
        }
        core.step(now, input, &mut out);
        let wake = core.next_wake_ms().saturating_sub(now).max(1);
        let (gate, is_copy) = (core.lease_state(), h.is_copy);
        if let (LeaseState::Active { until_ms }, Some(who)) = (gate, self.hosts[i].joined)
            && until_ms > now
            && self.rng.chance(30)
        {
            let late = self.rng.below(self.data_late_ms);
            if is_copy {
                self.copied_data.push(self.now);
            } else {
                self.at(late, Event::Data { who });
            }
        }
        self.hosts[i].wake += 1;
        let (life, nonce) = (self.hosts[i].life, self.hosts[i].wake);
        self.at(wake, Event::Wake { host: i, life, nonce });
        for o in out {
            self.output(i, o);
        }
    }

    fn latency(&mut self) -> Ms {
        if self.faults.each_takes_ms > 0 {
            return self.faults.each_takes_ms;
        }
        if self.rng.chance(self.faults.slow_percent) { self.rng.below(self.timing.request_ms - 50) } else { 1 + self.rng.below(3) }
    }

    fn output(&mut self, i: usize, o: Output) {
        let life = self.hosts[i].life;
        match o {
            Output::Read { token, start, count } => {
                self.reads += 1;
                let late = self.latency();
                self.at(late, Event::Look { host: i, life, token, start, count });
            }
            Output::Write { token, block, bytes, .. } => {
                if self.hosts[i].is_copy {
                    self.copied_writes.push((self.now, block));
                }
                let (late, me) = (self.latency(), self.hosts[i].core.as_ref().and_then(Core::me));
                if self.faults.repeat_percent > 0 && block < self.layout.px_start && self.rng.chance(self.faults.repeat_percent) {
                    // The kernel has sent it over two paths, or it fails and is still in a queue.
                    let more = self.rng.below(self.timing.request_ms - late);
                    self.at(late + more, Event::Repeat { block, bytes: bytes.clone() });
                }
                self.at(late, Event::Land { host: i, life, me, token, block, bytes });
            }
            Output::Send { to, msg } => self.send(i, to, msg),
            Output::View(v) => {
                let me = self.hosts[i].core.as_ref().and_then(Core::me);
                let is = |m: &Member| Some((m.slot, m.incarnation)) == me;
                assert!(v.members.iter().any(is), "I8: host {i} was handed a view without itself: {v:?}");
                let old = self.hosts[i].view.as_ref().map_or(0, |v| v.epoch);
                assert!(v.epoch >= old, "epochs grow");
                self.hosts[i].view = Some(v);
            }
            Output::Takeover(Takeover { slot, incarnation, step: TakeoverStep::Fence { .. } }) if self.program_ms.is_some() => {
                self.at(1, Event::Program { host: i, life, who: (slot, incarnation), begun: None });
            }
            Output::Takeover(Takeover { slot, incarnation, step: TakeoverStep::Fence { .. } }) => {
                self.trace.push(format!("{} host {i} fences slot {slot}", self.now));
                let fail = self.runs_on || self.rng.chance(self.faults.fail_percent);
                if !fail && matches!(self.fence, FenceMethod::Target | FenceMethod::Reservation) {
                    self.rejected.insert((slot, incarnation));
                }
                let result = if fail { Err("agent does not answer".to_owned()) } else { Ok(self.fence) };
                let input = Box::new(Input::FenceDone { slot, incarnation, result });
                self.at(10, Event::Give { host: i, life, input });
            }
            Output::Takeover(Takeover { slot, incarnation, step: TakeoverStep::Replay { .. } }) => {
                assert!(self.fenced.contains(&(slot, incarnation)), "I3: replay of slot {slot} before FENCED");
                // Checked against the newest record that this host knows: another host may be evicted during the
                // replay.
                let log = self.record(self.hosts[i].core.as_ref().map_or(0, Core::epoch));
                assert!(log.slots.iter().all(|s| s.state != SLOT_EVICTED), "all FENCED before any replay");
                self.trace.push(format!("{} host {i} replays slot {slot} incarnation {incarnation}", self.now));
                self.replaying.insert((slot, incarnation), i);
                let fail = self.rng.chance(self.faults.fail_percent);
                let result = if fail { Err("unreadable".to_owned()) } else { Ok(100 + incarnation) };
                let late = 5 + self.rng.below(100);
                let input = Box::new(Input::ReplayDone { slot, incarnation, result });
                self.at(late, Event::Give { host: i, life, input });
            }
            Output::Joined { slot, incarnation, .. } => {
                assert!(self.joined.insert((slot, incarnation)), "I4: two processes are slot {slot} incarnation {incarnation}");
                self.trace.push(format!("{} host {i} joined slot {slot} incarnation {incarnation}", self.now));
                (self.hosts[i].joined, self.hosts[i].joined_at) = (Some((slot, incarnation)), self.now);
                if self.needs_keys {
                    // a member makes new connections: those of a host without a slot end
                    for slot in 0..self.layout.slots {
                        self.at(0, Event::Give { host: i, life, input: Box::new(Input::PeerLink { slot, now: LinkState::GivenUp }) });
                    }
                }
            }
            Output::Evicted { reason } => {
                self.check_alarm(i, &reason);
                self.hosts[i].evicted += 1;
                self.trace.push(format!("{} host {i} evicted: {reason}", self.now));
                if self.runs_on {
                    // The host reports that none of its requests is in flight.
                    self.at(60, Event::Give { host: i, life, input: Box::new(Input::Drained) });
                } else {
                    self.end(i);
                }
            }
            Output::Left => {
                self.hosts[i].left += 1;
                self.trace.push(format!("{} host {i} left", self.now));
                self.end(i);
            }
            Output::Refused { reason } => {
                let reason = reason.to_string();
                self.check_alarm(i, &reason);
                self.trace.push(format!("{} host {i} refused: {reason}", self.now));
                self.hosts[i].refused.push(reason);
                self.end(i);
            }
            Output::Log(l) => self.trace.push(format!("{} host {i}: {l}", self.now)),
            Output::Takeover(Takeover { slot, incarnation, step: TakeoverStep::Release }) => {
                assert!(self.replayed.contains(&(slot, incarnation)), "thaw before replay")
            }
            Output::Paused | Output::Resumed => {}
        }
    }

    /// No host may stop for a copy that does not exist.
    fn check_alarm(&self, i: usize, reason: &str) {
        let is_alarm = ["another copy", "older content"].iter().any(|alarm| reason.contains(alarm));
        assert!(self.has_copies || !is_alarm, "a false alarm stops host {i}: {reason}\n{}", self.tail());
    }

    /// The process ends normally.
    fn end(&mut self, i: usize) {
        self.hosts[i].core = None;
        self.hosts[i].life += 1;
        self.hosts[i].joined = None;
        if self.faults.restart {
            let late = 50 + self.rng.below(500);
            self.at(late, Event::Restart { host: i });
        }
    }

    fn send(&mut self, i: usize, to: Slot, msg: Msg) {
        if self.rng.chance(self.faults.lose_percent) {
            return;
        }
        let is = |h: &Host| h.core.as_ref().and_then(Core::me).map(|m| m.0) == Some(to);
        let Some(j) = self.hosts.iter().position(is) else { return };
        if self.cut.contains(&(i.min(j), i.max(j))) {
            return;
        }
        let from = self.hosts[i].core.as_ref().and_then(Core::me);
        if self.needs_keys && from.is_some_and(|from| !self.knows(j, from)) {
            return;
        }
        let life = self.hosts[j].life;
        let late = 1 + self.rng.below(3);
        if from.is_none() && self.needs_keys {
            // the handshake has shown that this member runs
            let life = self.hosts[i].life;
            self.at(late, Event::Give { host: i, life, input: Box::new(Input::PeerLink { slot: to, now: LinkState::Up }) });
        }
        if let Some((slot, _)) = from {
            self.at(late, Event::Give { host: j, life, input: Box::new(Input::PeerLink { slot, now: LinkState::Up }) });
        }
        self.at(late, Event::Give { host: j, life, input: Box::new(Input::Message { from, msg }) });
    }

    /// Whether host `i` knows the heartbeat of this member.
    pub(crate) fn knows(&self, i: usize, who: (Slot, u64)) -> bool {
        let view = self.hosts[i].core.as_ref().map(Core::view);
        view.is_some_and(|v| v.members.iter().any(|m| (m.slot, m.incarnation) == who && !m.addresses.is_empty()))
    }

    /// Runs all events up to the time `until`.
    pub(crate) fn run(&mut self, until: Ms) {
        while let Some(((t, n), _)) = self.events.first_key_value() {
            let key = (*t, *n);
            if key.0 > until {
                break;
            }
            self.now = key.0;
            if let Some(e) = self.events.remove(&key) {
                self.event(e);
            }
        }
        self.now = until;
    }

    /// Runs until `done` returns true or the time is over. Returns whether it became true.
    pub(crate) fn run_until(&mut self, limit: Ms, done: impl Fn(&Self) -> bool) -> bool {
        let end = self.now + limit;
        while self.now < end {
            if done(self) {
                return true;
            }
            self.run(self.now + 5);
        }
        done(self)
    }

    /// Whether the process is stopped. The event is then repeated when it continues.
    fn is_stopped(&mut self, host: usize, e: &Event) -> bool {
        let until = self.hosts[host].stopped_until;
        if until > self.now {
            let late = until - self.now;
            self.at(late, e.clone());
            return true;
        }
        false
    }

    fn event(&mut self, e: Event) {
        match e.clone() {
            Event::Wake { host, life, nonce } => {
                if self.hosts[host].life == life && self.hosts[host].wake == nonce && !self.is_stopped(host, &e) {
                    self.give(host, Input::Tick);
                }
            }
            Event::Give { host, life, input } => {
                if let Input::ReplayDone { slot, incarnation, result: Ok(_) } = *input
                    && self.hosts[host].life == life
                {
                    self.replayed.insert((slot, incarnation));
                }
                if self.hosts[host].life == life && !self.is_stopped(host, &e) {
                    self.give(host, *input);
                }
            }
            Event::Land { host, life, token, block, .. } if self.hosts[host].life == life && self.withholds(host, block) => {
                self.trace.push(format!("{} host {host} withholds a register write", self.now));
                let late = self.latency();
                self.at(late, Event::Give { host, life, input: Box::new(Input::WriteWithheld { token }) });
            }
            Event::Land { host, life, me, token, block, bytes } => {
                if let Some((slot, incarnation)) = me.filter(|m| self.layout.px(m.0) == block) {
                    let s = self.newest().slots[usize::from(slot)];
                    let others = s.incarnation > incarnation && matches!(s.state, SLOT_MEMBER | SLOT_JOINED);
                    assert!(!others, "incarnation {incarnation} of slot {slot} writes the register of its successor\n{}", self.tail());
                }
                let rejected = self.shut_out == Some(host) || self.without_lun.contains(&host) || me.is_some_and(|me| self.rejects(me));
                let fails = rejected || (self.rng.chance(self.faults.fail_percent) && block < self.layout.px_start);
                if !fails {
                    self.landed(block, &bytes);
                }
                let result = if fails { Err("EIO".to_owned()) } else { Ok(()) };
                let input = Box::new(Input::WriteDone { token, result });
                self.at(1, Event::Give { host, life, input });
            }
            Event::Look { host, life, token, start, count } => {
                let block = |b| self.disk.get(&b).cloned().unwrap_or_else(Block::zeroed);
                let blocks: Vec<Block> = (start..start + count).map(block).collect();
                let fails = self.without_lun.contains(&host) || self.rng.chance(self.faults.fail_percent);
                let result = if fails { Err("EIO".to_owned()) } else { Ok(blocks) };
                self.at(1, Event::Give { host, life, input: Box::new(Input::ReadDone { token, result }) });
            }
            // the storage rejects it
            Event::Data { who } if self.fence != FenceMethod::Lease && self.fenced.contains(&who) => {}
            Event::Data { who } => {
                assert!(
                    !self.fenced.contains(&who),
                    "I2: a write of slot {} incarnation {} landed after FENCED\n{}",
                    who.0,
                    who.1,
                    self.tail()
                );
            }
            Event::Repeat { block, bytes } => drop(self.disk.insert(block, *bytes)),
            Event::Program { host, life, who, begun } => self.look_after_program(host, life, who, begun),
            Event::Restart { host } => {
                if self.hosts[host].core.is_none() && self.faults.restart {
                    self.start(host);
                }
            }
        }
    }

    /// As the daemon does it: asks before the program starts, and all the time while it runs.
    fn look_after_program(&mut self, host: usize, life: u64, who: (Slot, u64), begun: Option<Ms>) {
        let core = self.hosts[host].core.as_ref().filter(|_| self.hosts[host].life == life);
        let Some(may) = core.map(|core| core.may_switch_off(who.0, who.1, self.now)) else {
            // its processes end with the daemon
            let _ = begun.and_then(|_| self.programs.remove(&who));
            return;
        };
        let input = match (may, begun) {
            (SwitchOff::Now, None) => {
                self.trace.push(format!("{} host {host} switches off {who:?}", self.now));
                let other = self.programs.insert(who, host);
                assert!(other.is_none(), "host {host} and host {other:?} switch off {who:?}\n{}", self.tail());
                None
            }
            // After the program, the fencer waits for the requests that the storage has already received.
            (SwitchOff::Now, Some(at)) if self.now >= at + self.program_ms.unwrap_or(0) + self.timing.request_ms => {
                Some(if self.rng.chance(self.faults.fail_percent) { Err("exit status: 1".to_owned()) } else { Ok(FenceMethod::Command) })
            }
            (SwitchOff::Now, Some(_)) => None,
            (SwitchOff::Wait, None) => return self.ask_for_program(host, life, who),
            (SwitchOff::IsBack | SwitchOff::Settled, _) => Some(Ok(FenceMethod::Lease)),
            (SwitchOff::NameIsTaken | SwitchOff::Spared | SwitchOff::Stopped | SwitchOff::Wait, _) => Some(Err(format!("{may:?}"))),
        };
        let Some(result) = input else {
            return self.at(10, Event::Program { host, life, who, begun: begun.or(Some(self.now)) });
        };
        if begun.is_some() {
            self.programs.remove(&who);
            self.trace.push(format!("{} host {host} ends the program for {who:?}: {result:?}", self.now));
        }
        self.give(host, Input::FenceDone { slot: who.0, incarnation: who.1, result });
    }

    fn ask_for_program(&mut self, host: usize, life: u64, who: (Slot, u64)) {
        self.give(host, Input::SwitchOff { slot: who.0, incarnation: who.1 });
        self.at(20, Event::Program { host, life, who, begun: None });
    }

    /// Whether the storage rejects the writes of this incarnation. With a reservation, a host that finds itself in the log registers again.
    fn rejects(&self, who: (Slot, u64)) -> bool {
        let s = self.newest().slots[usize::from(who.0)];
        let is_listed = s.incarnation == who.1 && matches!(s.state, SLOT_MEMBER | SLOT_JOINED);
        self.rejected.contains(&who) && (self.fence == FenceMethod::Target || !is_listed)
    }

    /// Writes a block directly to the disk.
    pub(crate) fn put(&mut self, block: u64, bytes: Block) {
        self.disk.insert(block, bytes);
    }

    /// Damages the Paxos register of a slot.
    pub(crate) fn damage_register(&mut self, s: Slot) {
        self.put(self.layout.px(s), Block([0x5a; 4096]));
        self.trace.push(format!("{} the register of slot {s} is damaged", self.now));
    }

    /// Whether the Paxos register of a slot can be read.
    pub(crate) fn has_register(&self, s: Slot) -> bool {
        let at = self.layout.px(s);
        self.disk.get(&at).is_none_or(|b| read_paxos(b, VOLUME, at, s).is_ok())
    }

    fn landed(&mut self, block: u64, bytes: &Block) {
        let a = self.layout;
        if block >= a.log_start {
            let r = read_record(bytes, VOLUME, a.log_start, a.log_blocks, block - a.log_start).unwrap().unwrap();
            if let Some(old) = self.records.get(&r.index) {
                assert!(old.0 == bytes.0, "I1: two records {}\n{}", r.index, self.tail());
            } else {
                let prev = self.records.get(&(r.index - 1)).map_or([0; 16], chain);
                assert_eq!(prev, r.prev, "the hash chain is broken at {}", r.index);
                self.records.insert(r.index, bytes.clone());
                self.apply_decisions(&r);
            }
        }
        self.disk.insert(block, bytes.clone());
        if (a.px_start..a.log_start).contains(&block) && self.damage_percent > 0 && self.rng.chance(self.damage_percent) {
            let late = self.rng.below(20);
            self.at(late, Event::Repeat { block, bytes: Box::new(Block([0x5a; 4096])) });
        }
    }

    fn apply_decisions(&mut self, r: &Record) {
        for (kind, slot, incarnation) in each(r) {
            let key = (slot, incarnation);
            match kind {
                DECIDE_FENCED => {
                    self.fenced.insert(key);
                }
                DECIDE_RECOVERED => assert!(self.replayed.contains(&key), "I3: RECOVERED before replay of {key:?}\n{}", self.tail()),
                _ => {}
            }
        }
    }

    pub(crate) fn newest(&self) -> Record {
        self.record(self.records.last_key_value().map_or(0, |(k, _)| *k))
    }

    pub(crate) fn record(&self, k: u64) -> Record {
        let Some(b) = self.records.get(&k) else { return Record::genesis() };
        read_record(b, VOLUME, self.layout.log_start, self.layout.log_blocks, k % self.layout.log_blocks).unwrap().unwrap()
    }

    pub(crate) fn decisions(&self) -> Vec<(u16, Slot, u64)> {
        let a = self.layout;
        let read = |(k, b): (&u64, &Block)| read_record(b, VOLUME, a.log_start, a.log_blocks, k % a.log_blocks).unwrap().unwrap();
        self.records.iter().map(read).flat_map(|r| each(&r)).collect()
    }

    pub(crate) fn cores(&self) -> Vec<&Core> {
        self.hosts.iter().filter_map(|h| h.core.as_ref()).collect()
    }

    pub(crate) fn tail(&self) -> String {
        self.trace[self.trace.len().saturating_sub(60)..].join("\n")
    }

    /// Whether all running hosts are active members at the newest epoch, and no failed host is left.
    pub(crate) fn is_healthy(&self) -> bool {
        let newest = self.newest();
        let live: Vec<&Core> = self.hosts.iter().filter_map(|h| h.core.as_ref()).collect();
        let sound = |c: &&Core| c.epoch() == newest.index && matches!(c.lease_state(), LeaseState::Active { .. });
        let members = newest.slots.iter().filter(|s| s.state == SLOT_MEMBER).count();
        let dead = newest.slots.iter().any(|s| matches!(s.state, SLOT_EVICTED | SLOT_FENCED));
        !dead && members == live.len() && live.iter().all(sound)
    }
}
