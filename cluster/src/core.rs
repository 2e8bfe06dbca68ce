//! The membership core of one host: a pure function of time and inputs. `step` takes one input and appends outputs.
//!
//! This file contains the state and the main loop. `core/discover.rs` joins the cluster, `core/log.rs` reads and writes
//! records, `core/decisions.rs` chooses the next one, `core/takeover.rs` evicts and recovers failed hosts. Each part of the state
//! that has a rule of its own is a type that keeps this rule: `Lease`, `Proposal`, `Recovery`, `Election`, `Requests`.
//!
//! Invariants (I1 to I8 of `docs/internals/recovery.md`):
//! - This host's Paxos register is written only while the lease of this host is valid. Otherwise a later owner of the slot
//!   could lose its own write.
//! - A host acts in an epoch only as a member of it.
//! - A host proposes only decisions that fit the state from which they were computed.
//!
//! Each step computes what to do from the whole state. So a lost message or a failed read only delays an action.

mod admission;
pub(crate) mod bad_log_blocks;
mod beat;
mod decisions;
mod discover;
mod election;
mod failures;
mod inputs;
mod latency;
mod lease;
mod log;
mod others;
mod outages;
mod own_beats;
mod own_block;
mod proposal;
mod queries;
mod recovery;
mod registers;
mod requests;
mod restart;
mod settings;
mod summary;
mod switch_off;
mod takeover;
mod turns;

use crate::heartbeats::HeartbeatMonitor;
use crate::membership::Membership;
use crate::types::Refusal;
use crate::types::*;
use election::Election;
use latency::HeartbeatLatency;
use lease::{BeatLease, Lease};
use luna_format::cluster::*;
use luna_format::{BlockNo, Epoch, Incarnation, Slot};
use own_beats::OwnBeats;
use proposal::Proposal;
use recovery::Recovery;
use requests::{Op, Requests, Role, is_stuck};
use std::collections::{BTreeMap, VecDeque};
use summary::LogSummary;
use turns::Turns;

/// The phase of this host between start and end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// Not started.
    Idle,
    /// Reads the LUN, waits until it may claim a slot, or asks the members for admission in a free slot.
    Joining(Option<JoinAttempt>),
    /// Has written a claim into a slot's heartbeat block, and waits until the claim is valid.
    Claiming(Claim),
    /// Owns the registers of a slot by claim, but is not a member yet. The incarnation is that of the slot when it was
    /// claimed.
    Claimed(Slot, Incarnation),
    /// Owns a slot. Until ENTER is chosen, in no view yet (see `has_entered`).
    Member,
    /// Its LEAVE record is chosen. It still has to mark its heartbeat block as free.
    Leaving,
    /// Left, evicted or refused.
    Ended,
}

/// A claim that is not valid yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Claim {
    slot: Slot,
    /// When the reads were issued on which the claim is based.
    read_ms: Ms,
    /// The newest record at that time.
    epoch: Epoch,
    /// When the write of the claim completed.
    written_ms: Option<Ms>,
}

/// Maximum number of queued events. Each one takes a block of the log, which it shares with the membership changes.
const MAX_EVENTS: usize = 32;

/// A pause of at least this length is recorded as an event.
const LONG_PAUSE_MS: Ms = 2000;
/// Limits the pause events of each host, so that a flapping path does not displace all other events.
const MAX_PAUSE_EVENTS_PER_HOUR: u32 = 12;
const HOUR_MS: Ms = 3_600_000;

/// How often a joining host asks the members to read its heartbeat.
const JOIN_REQUEST_MS: Ms = 250;

/// The free slot in which this host writes its heartbeat to ask for admission.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct JoinAttempt {
    slot: Slot,
    /// When the write of the heartbeat completed.
    written_ms: Option<Ms>,
}

/// The name from the JOIN record of an incarnation.
struct HostName {
    incarnation: Incarnation,
    name: String,
}

/// The number of long pauses in the current hour.
#[derive(Default)]
struct PauseCount {
    hour_start_ms: Ms,
    count: u32,
}

/// The period during which a damaged register has blocked all decisions.
#[derive(Clone, Copy, Debug)]
struct Blocking {
    since_ms: Ms,
    last_seen_ms: Ms,
}

/// What this host knows about damaged Paxos registers (`core/registers.rs`).
#[derive(Debug, Default)]
struct Registers {
    /// The damaged registers that block all decisions.
    blocking: BTreeMap<Slot, Blocking>,
    /// Slots that this host must not claim, because their registers are damaged (bit = slot).
    unusable: u64,
    /// When this host first knew that the owner of a damaged register was fenced.
    fenced: BTreeMap<(Slot, Incarnation), Ms>,
    /// Per slot, the record after which another process may have claimed it. This host's own heartbeats can overwrite that evidence.
    claimed_after: BTreeMap<Slot, Epoch>,
    next_check: Ms,
}

/// An unreadable block among those that hosts poll.
#[derive(Clone, Copy, Debug)]
struct BadLogBlock {
    /// The record that belongs there.
    index: Epoch,
    /// The block has been written once this record exists. If it is still unreadable, one more record leaves it behind.
    passed_at: Epoch,
}

/// The membership core of one host.
pub struct Core {
    /// `timing` includes the settings of the volume.
    cfg: Config,
    /// The time limits without the settings of the volume.
    default_timing: Timing,
    /// The setting that this host wants to change.
    wanted_setting: Option<(&'static str, u32)>,
    /// MAP, as this host wants to propose it.
    wanted_map: Option<Decision>,
    /// Events that are not in the log yet.
    events: VecDeque<Event>,
    summary: LogSummary,
    /// No event is proposed before this time: after an outage of the LUN, all hosts have one.
    events_from: Ms,
    /// The time of day minus the time of this core, in milliseconds; 0 if unknown.
    day_offset_ms: u64,
    /// When the lease last became valid or expired.
    lease_changed: Option<Ms>,
    known_size: KnownSize,
    /// This host has proposed the last map that it knows of.
    changes_map: bool,
    rng: u64,
    now: Ms,
    phase: Phase,
    me: Option<(Slot, Incarnation)>,
    /// The state of all slots after the newest known record.
    membership: Membership,
    monitor: HeartbeatMonitor,
    requests: Requests,
    lease: Lease,
    proposal: Proposal,
    election: Election,
    recovery: Recovery,
    turns: Turns,
    doubts: Doubts,
    /// Whether `Output::Joined` was sent.
    announced: bool,
    /// Rate limit for pause events.
    pauses: PauseCount,
    own_beats: OwnBeats,
    latency: HeartbeatLatency,
    registers: Registers,
    bad_log_block: Option<BadLogBlock>,
    /// Why the membership has ended, unless this host has left.
    stop_cause: Option<StopCause>,
    /// Not even a last heartbeat may be written after the end.
    suppresses_last_beat: bool,
    /// When the first of the current series of failed heartbeat writes failed.
    beats_fail_since: Option<Ms>,
    /// Members whose silence on the LUN was logged (bit = slot).
    reported_silent: u64,
    /// Whether the last read of the cluster blocks failed.
    reads_fail: bool,
    /// When the newest successful reads of the log and of the heartbeats were issued.
    log_read_ms: Option<Ms>,
    beats_read_ms: Option<Ms>,
    next_beat: Ms,
    next_beats_read: Ms,
    /// When this host last sent a digest as coordinator, and its content hash.
    last_digest_ms: Ms,
    last_digest_hash: u32,
    next_log_read: Ms,
    /// When this host may next ask the members to read its heartbeat, or for heartbeats that it cannot read.
    next_ask: Ms,
    /// Since when this host has not read the heartbeat of some member.
    unread_since: Option<Ms>,
    /// Since when a host could enter, but waits because a member has not been heard from.
    enter_delayed_since: Option<Ms>,
    /// Host names from JOIN records.
    names: BTreeMap<Slot, HostName>,
    /// What can fence this host: bits of `Beat::target_fence`.
    fence_flags: u32,
    /// The bits of `Beat::flags`.
    beat_flags: u64,
    /// When the heartbeats began to announce a restart.
    restart_announced_ms: Option<Ms>,
    /// This process has replaced another one, and its RESTART is not chosen yet.
    awaits_restart: bool,
    leave_requested: bool,
    journal_clean: bool,
    /// Whether the last report was `Output::Resumed`, not `Output::Paused`.
    active: bool,
}

impl Core {
    /// A core that has not started yet. `seed` drives its random delays.
    pub fn new(cfg: Config, seed: u64) -> Self {
        Self {
            default_timing: cfg.timing,
            wanted_setting: None,
            wanted_map: None,
            events: VecDeque::new(),
            summary: LogSummary::default(),
            events_from: 0,
            day_offset_ms: 0,
            lease_changed: None,
            known_size: KnownSize { map: cfg.map as u32, ..KnownSize::default() },
            changes_map: false,
            cfg,
            rng: seed | 1,
            now: 0,
            phase: Phase::Idle,
            me: None,
            membership: Membership::genesis(),
            monitor: HeartbeatMonitor::default(),
            requests: Requests::default(),
            lease: Lease::default(),
            proposal: Proposal::default(),
            election: Election::default(),
            recovery: Recovery::default(),
            turns: Turns::default(),
            doubts: Doubts::default(),
            announced: false,
            pauses: PauseCount::default(),
            own_beats: OwnBeats::default(),
            latency: HeartbeatLatency::default(),
            registers: Registers::default(),
            bad_log_block: None,
            stop_cause: None,
            suppresses_last_beat: false,
            beats_fail_since: None,
            reported_silent: 0,
            reads_fail: false,
            log_read_ms: None,
            beats_read_ms: None,
            next_beat: 0,
            next_beats_read: 0,
            last_digest_ms: 0,
            last_digest_hash: 0,
            next_log_read: 0,
            next_ask: 0,
            unread_since: None,
            enter_delayed_since: None,
            names: BTreeMap::new(),
            fence_flags: 0,
            beat_flags: GIVES_GRACE,
            restart_announced_ms: None,
            awaits_restart: false,
            leave_requested: false,
            journal_clean: false,
            active: false,
        }
    }

    /// Processes one input and appends the resulting actions, in order. `now_ms` must not decrease.
    pub fn step(&mut self, now_ms: Ms, input: Input, out: &mut Vec<Output>) {
        self.now = self.now.max(now_ms);
        self.report_lease_change(out);
        if self.phase == Phase::Ended {
            self.handle_input_after_end(input, out);
            return;
        }
        self.handle_input(input, out);
        self.run_phase(out);
        self.report_lease_change(out);
    }

    /// The latest time for the next [`Input::Tick`].
    pub fn next_wake_ms(&self) -> Ms {
        match self.phase {
            Phase::Member if self.proposal.is_idle(self.now) && !self.leave_requested => {
                let next = self.next_beat.min(self.next_beats_read).min(self.next_log_read);
                next.min(self.election.next_tick().unwrap_or(next)).clamp(self.now + 1, self.now + self.cfg.timing.beat_ms)
            }
            Phase::Ended => self.now + 1000,
            _ => self.now + self.cfg.timing.poll_ms.min(10),
        }
    }

    /// Whether this host may use the LUN now.
    pub fn lease_state(&self) -> LeaseState {
        if self.phase != Phase::Member || !self.announced {
            return LeaseState::Evicted;
        }
        match self.active_until() {
            Some(until_ms) if until_ms > self.now => LeaseState::Active { until_ms },
            _ => LeaseState::Paused,
        }
    }

    /// Until when this host may replay journals by its claim on a slot. `None` without a claim, and as a member.
    pub fn claim_until(&self) -> Option<Ms> {
        self.active_until().filter(|_| matches!(self.phase, Phase::Claimed(..)))
    }

    /// Until when this host may write the Paxos register of its slot: by claim, or as its owner.
    pub fn register_until(&self) -> Option<Ms> {
        self.active_until().filter(|_| matches!(self.phase, Phase::Claimed(..) | Phase::Member))
    }

    /// The slot and incarnation of this host, once it owns a slot.
    pub fn me(&self) -> Option<(Slot, Incarnation)> {
        self.me
    }

    /// Index of the newest known record.
    pub fn epoch(&self) -> Epoch {
        self.membership.epoch()
    }

    /// Whether this host keeps its Paxos register: it is a member and does not leave. The lease may have expired.
    pub fn keeps_register(&self, slot: Slot) -> bool {
        self.phase == Phase::Member && self.announced && !self.leave_requested && self.me.is_some_and(|(s, _)| s == slot)
    }

    /// Whether this host has written nothing as a member or by claim, so no such write can be in flight.
    pub fn is_harmless(&self) -> bool {
        self.me.is_none() && !matches!(self.phase, Phase::Claimed(..)) && !self.requests.has(|o| *o == Op::PxWrite)
    }

    /// The current time limits, including the settings of the volume.
    pub fn timing(&self) -> &Timing {
        &self.cfg.timing
    }

    /// The settings of the volume.
    pub fn settings(&self) -> &Settings {
        &self.membership.record.settings
    }

    /// Whether all I/O of this core has completed. After the end it writes at most one last heartbeat.
    pub fn is_quiet(&self) -> bool {
        self.requests.is_empty()
    }

    /// Whether this host is the coordinator.
    pub fn is_coordinator(&self) -> bool {
        self.election.is_leader()
    }

    /// The members and failed hosts at the newest known epoch.
    pub fn view(&self) -> View {
        let member = |(slot, incarnation)| {
            let beat = self.monitor.beat_of(slot, incarnation);
            let named = self.names.get(&slot).filter(|n| n.incarnation == incarnation).map(|n| n.name.clone());
            let is_own = self.me == Some((slot, incarnation));
            Member {
                slot,
                incarnation,
                name: beat.map(beat_name).or(named).unwrap_or_default(),
                addresses: if is_own { self.cfg.addresses.clone() } else { beat.map_or_default(beat_addresses) },
                link_key: beat.map_or([0; 32], |b| b.link_key),
            }
        };
        View {
            epoch: self.membership.epoch(),
            view_epoch: self.membership.record.view_epoch,
            members: self.membership.in_state(&self.cfg.layout, SLOT_MEMBER).map(member).collect(),
            dead: self.membership.dead(),
        }
    }

    /// When the lease ends.
    fn active_until(&self) -> Option<Ms> {
        self.lease.end_ms(self.cfg.timing.act_ms())
    }

    /// A log read issued at `issued` still lists this host: confirms the heartbeat that completed before it.
    fn renew_lease(&mut self, issued: Ms, out: &mut Vec<Output>) {
        self.log_read_ms = Some(self.log_read_ms.unwrap_or(0).max(issued));
        if self.phase == Phase::Member {
            self.lease.confirm(issued);
        }
        if !self.announced && self.active_until().is_some() && self.has_entered() {
            self.announce(out);
        }
    }

    /// Since when this member has had a lease without interruption.
    fn lease_since(&self) -> Option<Ms> {
        self.lease_changed.filter(|_| self.active)
    }

    /// Whether this host is in a view. A host that only joined is not, nor is a successor before its RESTART.
    fn has_entered(&self) -> bool {
        self.phase == Phase::Member && !self.awaits_restart && self.me.is_some_and(|(s, i)| self.membership.is_member(s, i))
    }

    /// Reports when this host may no longer, or again, use the LUN.
    fn report_lease_change(&mut self, out: &mut Vec<Output>) {
        if self.phase != Phase::Member || !self.announced {
            return;
        }
        let active = matches!(self.lease_state(), LeaseState::Active { .. });
        if active != self.active {
            self.active = active;
            self.note_pause(active);
            out.push(if active { Output::Resumed } else { Output::Paused });
        }
    }

    /// Reports a long pause when it is over: until then, this host cannot write to the log.
    fn note_pause(&mut self, active: bool) {
        let since = self.lease_changed.replace(self.now).filter(|_| active);
        if let Some(paused) = since.map(|since| self.now - since).filter(|ms| *ms >= LONG_PAUSE_MS) {
            self.events_from = self.now + self.random(500 * u64::from(self.cfg.layout.slots));
            if self.now >= self.pauses.hour_start_ms + HOUR_MS {
                self.pauses = PauseCount { hour_start_ms: self.now, count: 0 };
            }
            self.pauses.count += 1;
            if self.pauses.count > MAX_PAUSE_EVENTS_PER_HOUR {
                return;
            }
            // The lease ended this long after the last heartbeat.
            let value = paused + self.cfg.timing.act_ms();
            let event = Event { kind: EVENT_LUN_AWAY, value, subject: String::new(), line: "the LUN did not answer this host" };
            self.add_event(event);
        }
    }

    /// Queues an event for the log. Drops it if the queue is full.
    fn add_event(&mut self, event: Event) {
        if self.events.len() < MAX_EVENTS {
            self.events.push_back(event);
        }
    }

    /// Sends a message to all other members.
    fn send_to_members(&self, msg: &Msg, out: &mut Vec<Output>) {
        let others = self.membership.in_state(&self.cfg.layout, SLOT_MEMBER).filter(|x| Some(*x) != self.me);
        out.extend(others.map(|(to, _)| Output::Send { to, msg: msg.clone() }));
    }

    /// Does what follows from the current phase and time.
    fn run_phase(&mut self, out: &mut Vec<Output>) {
        self.arbitrate_power_off();
        self.note_own_mount();
        match self.phase {
            Phase::Idle | Phase::Ended => return,
            Phase::Joining(_) if self.awaits_restart => self.require_predecessor(out),
            Phase::Joining(_) | Phase::Claiming(_) => self.discover(out),
            Phase::Claimed(slot, incarnation) => {
                self.check_claim(slot, incarnation);
                self.run_recovery(out);
            }
            Phase::Member => {
                self.run_election(out);
                self.run_recovery(out);
                if !self.announced && self.lease.has_beat() {
                    self.request_heartbeat_read(out);
                }
                self.ask_for_heartbeats(out);
            }
            Phase::Leaving => self.free_beat(out),
        }
        self.beat_if_due(out);
        self.poll(out);
        self.propose(out);
        if self.phase == Phase::Member {
            self.run_election(out);
        }
    }

    /// Starts the election of the coordinator if there is a new view.
    fn start_election(&mut self) {
        let Some((me, _)) = self.me.filter(|_| self.has_entered()) else { return };
        let members: Vec<Slot> = self.membership.in_state(&self.cfg.layout, SLOT_MEMBER).map(|(slot, _)| slot).collect();
        self.election.start(me, &members, &self.membership, self.now, self.cfg.timing.raft_tick_ms);
    }

    fn run_election(&mut self, out: &mut Vec<Output>) {
        let send = self.election.run(self.now, self.cfg.timing.raft_tick_ms);
        out.extend(send.into_iter().map(|(to, msg)| Output::Send { to, msg }));
    }

    /// Reads the heartbeats and the log when they are due.
    fn poll(&mut self, out: &mut Vec<Output>) {
        if matches!(self.phase, Phase::Idle | Phase::Ended) {
            return;
        }
        if self.changes_map && !self.members_with_old_map().is_empty() {
            // Members announce a new map immediately, and the next change waits for all of them.
            self.read_beats_soon(self.cfg.timing.poll_ms);
        }
        let of_beats = |o: &Op| if let Op::Beats { issued } = o { Some(*issued) } else { None };
        if self.now >= self.next_beats_read && self.requests.may_add(of_beats, self.now, self.cfg.timing.beat_ms) {
            self.read_beats(out);
        }
        if self.now >= self.next_log_read && self.requests.may_add(Op::log_read_issued, self.now, self.cfg.timing.beat_ms) {
            self.read_log(out);
        }
        self.check_register(out);
    }

    fn read(&mut self, op: Op, start: BlockNo, count: u64, out: &mut Vec<Output>) {
        let token = self.requests.start(op);
        out.push(Output::Read { token, start, count });
    }

    fn read_done(&mut self, token: Token, result: Result<Vec<luna_format::Block>, String>, out: &mut Vec<Output>) {
        let Some(op) = self.requests.finish(token) else { return };
        if let Op::OwnBeat { issued, .. } = op {
            self.record_latency(issued);
        }
        let blocks = match result {
            Ok(b) => b,
            Err(e) => return self.read_failed(op, e, out),
        };
        self.reads_fail = false;
        match op {
            Op::Beats { issued } => self.beats_read(&blocks, issued, out),
            Op::OwnBeat { durable, .. } => self.own_beat_read(&blocks, durable, out),
            Op::Log { issued, from, known } => self.log_read(&blocks, (issued, from, known), out),
            Op::LogScan { issued, known } => self.log_scanned(&blocks, issued, known, out),
            Op::LogEnd { issued, known, has_scanned } => self.log_end_checked(&blocks, (issued, known, has_scanned), out),
            Op::Skipped { from } => self.skipped_read(&blocks, from),
            Op::PxOwn => self.px_own_read(&blocks, out),
            Op::PxAll => self.px_all_read(&blocks, out),
            Op::Beat { .. } | Op::PxWrite | Op::LogWrite | Op::FreeBeat => {}
        }
    }

    fn read_failed(&mut self, op: Op, error: String, out: &mut Vec<Output>) {
        if !std::mem::replace(&mut self.reads_fail, true) {
            out.push(Output::Log(format!("reading the cluster area failed, trying again until it works: {error}")));
        }
        let later = self.now + self.cfg.timing.beat_ms / 4;
        match op {
            Op::Beats { .. } => self.next_beats_read = later,
            Op::OwnBeat { .. } => self.own_beat_unreadable(out),
            Op::Log { .. } | Op::LogScan { .. } | Op::LogEnd { .. } => self.next_log_read = later,
            // The next read of the log retries this.
            Op::Skipped { .. } => {}
            _ => self.proposal.stop(later),
        }
    }

    fn write_done(&mut self, token: Token, result: Result<(), String>, out: &mut Vec<Output>) {
        let Some(op) = self.requests.finish(token) else { return };
        if let Op::Beat { lease, .. } = op {
            self.record_latency(lease.sent);
        }
        match (op, result) {
            (Op::Beat { lease, role }, Ok(())) => {
                self.own_beats.succeeded(token, role, !is_stuck(lease.sent, self.now, self.cfg.timing.beat_ms));
                self.beat_done(lease, role);
            }
            (Op::Beat { .. }, Err(e)) => self.beat_failed(&e, out),
            // The write may still reach the disk. The other hosts wait until this host has been silent for W.
            (Op::PxWrite, Err(_)) if self.phase == Phase::Leaving => {
                self.phase = Phase::Ended;
                out.push(Output::Left);
            }
            (Op::PxWrite, Ok(())) => self.px_written(out),
            (Op::PxWrite, Err(e)) => self.register_lost(&e, out),
            (Op::LogWrite, Ok(())) => self.log_written(out),
            (Op::LogWrite, Err(e)) => {
                out.push(Output::Log(format!("writing a record failed, trying again: {e}")));
                self.proposal.record_failed(self.now + self.cfg.timing.beat_ms / 4);
            }
            (Op::FreeBeat, _) if self.phase == Phase::Leaving => {
                self.phase = Phase::Ended;
                out.push(Output::Left);
            }
            _ => {}
        }
    }

    /// Records the latency of a completed heartbeat read or write that was sent at `sent`.
    fn record_latency(&mut self, sent: Ms) {
        self.latency.record(self.now - sent, self.now);
    }

    /// Passes this host's heartbeat latency to the monitor, including the age of requests that are still in flight.
    fn update_latency(&mut self) {
        let sent = |o: &Op| match o {
            Op::Beat { lease, .. } => Some(lease.sent),
            Op::OwnBeat { issued, .. } => Some(*issued),
            _ => None,
        };
        let waits = self.requests.oldest(sent).map_or(0, |at| self.now - at);
        self.monitor.record_latency(self.latency.max_latency_ms().max(waits));
    }

    /// Ends the membership of this host permanently.
    fn stop_core(&mut self, cause: StopCause, reason: String, out: &mut Vec<Output>) {
        self.stop_cause = Some(cause);
        self.stop_with(Refusal::Stopped(reason), out);
    }

    /// Refuses this host, or evicts it if it is already a member.
    fn stop_with(&mut self, reason: Refusal, out: &mut Vec<Output>) {
        let member = matches!(self.phase, Phase::Member | Phase::Leaving);
        self.proposal.forget_register(self.now);
        self.phase = Phase::Ended;
        self.stop_cause.get_or_insert(StopCause::Other);
        out.push(if member { Output::Evicted { reason: reason.to_string() } } else { Output::Refused { reason } });
    }

    /// Ends the membership, and writes nothing more to the LUN, not even a last heartbeat.
    fn stop_silently(&mut self, cause: StopCause, reason: String, out: &mut Vec<Output>) {
        self.suppresses_last_beat = true;
        self.stop_core(cause, reason, out);
    }

    /// The first heartbeat as a member is on the LUN, and the log still lists this host: it may start.
    fn announce(&mut self, out: &mut Vec<Output>) {
        let Some((slot, incarnation)) = self.me else { return };
        self.announced = true;
        self.active = true;
        self.lease_changed = Some(self.now);
        out.push(Output::Joined { slot, incarnation, needs_replay_of: self.membership.dead() });
        out.push(Output::View(self.view()));
    }

    /// A random number below `n`, from the seed.
    fn random(&mut self, n: u64) -> u64 {
        self.rng = self.rng.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.rng >> 33) % n.max(1)
    }

    /// Whether this host may write its Paxos register now.
    fn holds_register(&self) -> bool {
        self.register_until().is_some_and(|t| t > self.now)
    }

    /// The slot whose Paxos register belongs to this host.
    fn register(&self) -> Option<Slot> {
        match self.phase {
            Phase::Member => self.me.map(|(slot, _)| slot),
            Phase::Claimed(s, _) => Some(s),
            _ => None,
        }
    }
}

impl std::fmt::Debug for Core {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Core")
            .field("now", &self.now)
            .field("phase", &self.phase)
            .field("me", &self.me)
            .field("epoch", &self.membership.epoch())
            .field("gate", &self.lease_state())
            .field("proposal", &self.proposal)
            .field("requests", &self.requests)
            .field("recovery", &self.recovery)
            .field("dead", &self.membership.dead())
            .finish_non_exhaustive()
    }
}
