//! The lock manager of one host: a pure state machine over the time and one input per step.
//!
//! Each name has one **master** among the members, chosen by rendezvous hashing. The master knows the holders and the
//! queue of the name. The requester remembers what it was granted. A host has at most one mode and one request per
//! name.
//!
//! Rules:
//! - **order**: One queue per name, first come, first served, conversions included. A request never overtakes a waiting
//!   one, unless that one waits only for the recovery of a failed host.
//! - **downgrade**: The first request that cannot be granted causes a blocking notification (BAST: another host needs
//!   this lock) to every holder that blocks it, once per request and grant, **even to a holder that itself waits for a
//!   conversion**.
//! - **upgrade**: The cache waits for its own holds before it sends a request. So a host that waits for a conversion
//!   can always downgrade; its request stays queued.
//! - **no deadlock**: Every holder that blocks the first request gets a BAST, and a downgrade waits only for local
//!   holds.
//! - **no starvation**: The first request stays first until it is granted.
//! - `noqueue`: The request is denied instead of queued. Its BAST is *polite*: a holder that uses the lock answers
//!   `Busy` and keeps it. (For PR: only if the lock is pinned.)
//! - **crossing**: A release names the old mode. If the master knows another one, a grant is in flight and the release
//!   is ignored.
//! - **new view**: Masters drop their tables, holders report their locks, requesters repeat their requests; see
//!   `rebuild`.
//! - **failed host**: A request that is incompatible with what an unrecovered failed host may hold waits for its
//!   recovery.
//!
//! Invariants, asserted after every step: the granted modes of a name are compatible with each other, and with what a
//! failed host may hold. The core reads no clock, draws no random numbers, and iterates over maps in order, so a run
//! can be repeated exactly.

mod carried;
mod counters;
mod holes;
mod local;
mod local_state;
mod master;
mod master_state;
mod rebuild;
mod rebuild_state;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

pub use self::carried::{CarriedLock, CarriedLocks};
pub use self::counters::Counters;
use self::local_state::Local;
use self::master_state::Master;
use self::rebuild_state::Rebuild;
use crate::mode::Mode;
use crate::msg::{Body, Msg};
use crate::name::{Name, ValueBlock};
use crate::posix::{Op, PosixResult};
use crate::view::{Member, View, master_of};

/// Messages of newer epochs that are held per sender.
const MAX_EARLY_MESSAGES: usize = 65_536;

/// An event for the core.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Input {
    /// The cache requests a lock. If it already holds a mode, this is a conversion.
    Lock {
        /// The lock name.
        name: Name,
        /// The requested mode.
        mode: Mode,
        /// Deny the request instead of queueing it.
        noqueue: bool,
    },
    /// The cache downgraded or released a lock.
    Release {
        /// The lock name.
        name: Name,
        /// The mode before.
        from: Mode,
        /// The mode now.
        to: Mode,
        /// The contribution to the value block.
        value: Option<ValueBlock>,
    },
    /// The answer of the cache to a polite BAST: the lock is in use.
    Busy {
        /// The lock name.
        name: Name,
        /// The mode from the BAST.
        wanted: Mode,
    },
    /// A message from another lock manager.
    Message {
        /// The slot of the authenticated sender.
        from: u16,
        /// The message.
        msg: Msg,
    },
    /// The members changed.
    View(View),
    /// The journal of this failed host was replayed.
    Recovered(Member),
    /// A byte-range lock operation of a process.
    Posix {
        /// Chosen by the client; never used twice.
        token: u64,
        /// The lock name of the file.
        name: Name,
        /// The operation.
        op: Op,
    },
    /// Cancel the operation: the process was interrupted.
    PosixCancel {
        /// The token of the operation.
        token: u64,
    },
    /// Only the time changed.
    Tick,
}

/// An action for the caller of [`Core::step`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Output {
    /// Send a message to another host.
    Send {
        /// The slot of the receiver.
        to: u16,
        /// The message.
        msg: Msg,
    },
    /// For the cache: a lock was granted.
    Granted {
        /// The lock name.
        name: Name,
        /// The granted mode; may be stronger than requested.
        mode: Mode,
        /// The value block.
        value: ValueBlock,
    },
    /// For the cache: a request was denied, because it must not queue.
    Denied {
        /// The lock name.
        name: Name,
        /// The requested mode.
        mode: Mode,
    },
    /// For the cache: another host needs this lock.
    Bast {
        /// The lock name.
        name: Name,
        /// The mode that the other host needs.
        wanted: Mode,
        /// Downgrade only if the lock is not in use.
        polite: bool,
    },
    /// For the client: the result of a byte-range operation.
    PosixDone {
        /// The token of the operation.
        token: u64,
        /// Its result.
        result: PosixResult,
    },
    /// This host is no longer a member: withdraw the cache and the client. The core ignores all later inputs.
    Evicted,
}

/// The state of one name, for `luna status`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Dump {
    /// The lock name.
    pub name: Name,
    /// The master of the name; `None` before the first view.
    pub master: Option<Member>,
    /// The mode that this host holds, and the mode that it requested.
    pub mine: (Mode, Option<Mode>),
    /// The holders, if this host is the master.
    pub holders: Vec<(u16, Mode)>,
    /// The queue, if this host is the master.
    pub waiters: Vec<(u16, Mode)>,
    /// The failed hosts that may hold the name, if this host is the master.
    pub frozen: Vec<Member>,
}

/// The lock manager of one host.
#[derive(Debug)]
pub struct Core {
    me: Member,
    view: Option<View>,
    evicted: bool,
    now_ms: u64,
    view_since_ms: u64,
    local: Local,
    master: Master,
    rebuild: Rebuild,
    recovered: BTreeSet<Member>,
    /// Messages from this host to itself.
    inbox: VecDeque<Body>,
    /// Messages of newer epochs, by sender slot. Processed when their view arrives.
    early: BTreeMap<u16, VecDeque<Msg>>,
    /// Names that this step changed; checked at its end.
    touched: BTreeSet<Name>,
    counters: Counters,
    #[cfg(test)]
    mutant: Option<Mutant>,
}

/// A safety rule that the tests switch off, to show that they detect the error. Always on in other builds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Mutant {
    GrantsBeforeAllMarkers,
    GrantsBeforeAllRecords,
    /// The locks of failed hosts block nothing.
    IgnoresFailedHosts,
    /// A new view discards what the masters knew.
    DropsOldTables,
    /// The locks of a failed host count as known, although their master is gone.
    IgnoresLostMasters,
    /// Lost masters of earlier views are not recorded (`holes.rs`).
    RecordsNoHoles,
    /// A release that crossed a grant is applied.
    AppliesCrossedReleases,
}

impl Core {
    #[cfg(test)]
    fn mutant(&self, mutant: Mutant) -> bool {
        self.mutant == Some(mutant)
    }

    #[cfg(not(test))]
    #[allow(clippy::unused_self, reason = "the test build reads it")]
    const fn mutant(&self, _: Mutant) -> bool {
        false
    }

    /// A core without a view: it queues requests until the first [`Input::View`].
    #[must_use]
    pub fn new(me: Member) -> Self {
        Self {
            me,
            view: None,
            evicted: false,
            now_ms: 0,
            view_since_ms: 0,
            local: Local::default(),
            master: Master::default(),
            rebuild: Rebuild::default(),
            recovered: BTreeSet::new(),
            inbox: VecDeque::new(),
            early: BTreeMap::new(),
            touched: BTreeSet::new(),
            counters: Counters::default(),
            #[cfg(test)]
            mutant: None,
        }
    }

    /// Processes one input and appends the resulting actions to `out`, in order.
    ///
    /// # Panics
    /// If an invariant is violated: to continue could give one lock to two hosts.
    pub fn step(&mut self, now_ms: u64, input: Input, out: &mut Vec<Output>) {
        self.now_ms = now_ms;
        if self.evicted {
            return;
        }
        match input {
            Input::Lock { name, mode, noqueue } => self.local_lock(name, mode, noqueue, out),
            Input::Release { name, from, to, value } => self.local_release(name, from, to, value, out),
            Input::Busy { name, wanted } => self.send_to_master(name, Body::Busy { name, wanted }, out),
            Input::Message { from, msg } => self.receive(from, msg, out),
            Input::View(view) => self.start_rebuild(view, out),
            Input::Recovered(member) => self.on_recovered(member, out),
            Input::Posix { token, name, op } => self.local_posix(token, name, op, out),
            Input::PosixCancel { token } => self.local_posix_cancel(token, out),
            Input::Tick => {}
        }
        self.drain_inbox(out);
        self.assert_touched();
    }

    /// The locks for which this host has been waiting since `time_ms` or longer, in the time of [`Self::step`]. File locks are not included.
    #[must_use]
    pub fn requested_by(&self, time_ms: u64) -> Vec<Name> {
        self.local.requested_by(time_ms)
    }

    fn drain_inbox(&mut self, out: &mut Vec<Output>) {
        while let Some(body) = self.inbox.pop_front() {
            self.handle(self.me.slot, body, out);
        }
    }

    fn receive(&mut self, from: u16, msg: Msg, out: &mut Vec<Output>) {
        self.counters.received += 1;
        let epoch = self.view.as_ref().map_or(0, |view| view.epoch);
        if msg.epoch < epoch {
            self.counters.stale += 1;
        } else if msg.epoch > epoch || self.view.is_none() {
            let held = self.early.entry(from).or_default();
            // Above the limit, messages of this sender are lost, including its marker. Then the rebuild stalls, but
            // grants nothing wrong.
            if held.len() < MAX_EARLY_MESSAGES {
                held.push_back(msg);
                self.counters.early += 1;
            } else {
                self.counters.refused += 1;
            }
        } else if from == self.me.slot || !self.is_member(from) {
            self.counters.refused += 1;
        } else {
            self.handle(from, msg.body, out);
        }
    }

    fn handle(&mut self, from: u16, body: Body, out: &mut Vec<Output>) {
        match body {
            Body::Lock { name, mode, noqueue } => self.master_lock(from, name, mode, noqueue, out),
            Body::Release { name, from: was, to, value } => self.master_release(from, name, (was, to), value, out),
            Body::Busy { name, wanted } => self.master_busy(from, name, wanted, out),
            Body::Grant { name, mode, value } => self.local_grant(name, mode, value, out),
            Body::Deny { name } => self.local_deny(name, out),
            Body::Bast { name, wanted, polite } => self.local_bast(name, wanted, polite, out),
            Body::Posix { token, name, op } => self.master_posix((from, token), name, op, out),
            Body::PosixCancel { token, name } => self.master_posix_cancel((from, token), name, out),
            Body::PosixDone { token, result } => self.local_posix_done(token, result, out),
            Body::Records(records) => self.receive_records(from, records, out),
            Body::Marker { sent, history } => self.receive_marker(from, (sent, history), out),
            Body::Open { records, history } => self.receive_open(from, &records, history, out),
            Body::Ready => self.receive_ready(from, out),
            Body::Settled => self.receive_settled(from),
        }
    }

    fn is_member(&self, slot: u16) -> bool {
        self.view.as_ref().is_some_and(|view| view.members.iter().any(|m| m.slot == slot))
    }

    fn current_master(&self, name: &Name) -> Option<Member> {
        master_of(name, &self.view.as_ref()?.members)
    }

    /// Sends a message to the master of `name`. Before the first view nothing is sent: a new view repeats all requests.
    fn send_to_master(&mut self, name: Name, body: Body, out: &mut Vec<Output>) {
        if let Some(master) = self.current_master(&name) {
            self.send(master.slot, body, out);
        }
    }

    fn send(&mut self, to: u16, body: Body, out: &mut Vec<Output>) {
        let Some(view) = &self.view else { return };
        if to == self.me.slot {
            self.inbox.push_back(body);
        } else {
            self.counters.sent += 1;
            out.push(Output::Send { to, msg: Msg { epoch: view.epoch, body } });
        }
    }

    fn assert_touched(&mut self) {
        for name in std::mem::take(&mut self.touched) {
            if let Some(conflict) = self.master.conflict(&name) {
                panic!(
                    "lock manager invariant violated for {name}: {conflict}; this host stops, so that two hosts cannot get the same lock"
                );
            }
        }
    }

    /// Checks all invariants of this core.
    ///
    /// # Errors
    /// A description of the violated invariant.
    pub fn check(&self) -> Result<(), String> {
        if let Some((name, conflict)) = self.master.names().find_map(|name| Some((name, self.master.conflict(name)?))) {
            return Err(format!("{name}: {conflict}"));
        }
        if let Some((name, a, b)) = self.master.posix.conflict() {
            return Err(format!("{name}: byte ranges conflict: {a:?} {b:?}"));
        }
        if let Some(name) = self.master.names().find(|name| self.current_master(name) != Some(self.me)) {
            return Err(format!("{name}: this host keeps the name, but another host is its master"));
        }
        Ok(())
    }

    /// The epoch, whether this master grants locks, and the milliseconds since the view began.
    #[must_use]
    pub fn status(&self) -> (u64, bool, u64) {
        let epoch = self.view.as_ref().map_or(0, |view| view.epoch);
        (epoch, self.master.open, self.now_ms.saturating_sub(self.view_since_ms))
    }

    /// The mode that this host holds, as far as the lock manager knows.
    #[must_use]
    pub fn granted(&self, name: &Name) -> Mode {
        self.local.granted(name)
    }

    /// The counters since the start.
    #[must_use]
    pub const fn counters(&self) -> Counters {
        self.counters
    }

    /// Number of names whose master is this host.
    #[must_use]
    pub fn mastered(&self) -> usize {
        self.master.names().len()
    }

    /// The state of every name that this host masters, holds or requests.
    #[must_use]
    pub fn dump(&self) -> Vec<Dump> {
        let names: BTreeSet<Name> = self.master.names().chain(self.local.names()).copied().collect();
        let line = |name: Name| {
            let (holders, waiters, frozen) = self.master.dump(&name);
            Dump { name, master: self.current_master(&name), mine: self.local.dump(&name), holders, waiters, frozen }
        };
        names.into_iter().map(line).collect()
    }
}
