//! Runs the [`Router`] of one host: gives it inputs and the time, and executes its outputs on the LUN, the connections, the lock cache and
//! the mount.
//!
//! Inputs wait in a queue. A thread that adds an input also processes the queue, if no other thread does. So a request for a lock whose
//! master is this host needs no switch between threads. Inputs added by threads that must not do this wait for the router thread
//! ([`Host::run`]).
//!
//! Invariant: outputs are executed in order, under the mutex of the router, and never wait for a disk, another host or another thread.

use crate::cluster::changes::Changes;
use crate::cluster::hold_time::{HoldTimes, Request};
pub use crate::cluster::router::{DiskJob, Notice, RouterInput};
use crate::cluster::router::{Inheritance, Router, RouterOutput};
use crate::links::exchange::Exchange;
use crate::links::peers::{Events, Peers};
use crate::links::wire;
use crossbeam_channel::Sender;
use luna_cluster::{self as cluster, Footprint, LinkState, StopCause};
use luna_dlm as dlm;
use luna_dlm::{LockCache, PosixClient};
use luna_format::{Incarnation, Slot};
use luna_fs::volume::WriterEpochs;
use luna_lun::LeaseGate;
use parking_lot::{Condvar, Mutex};
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

pub use luna_lun::boottime_ms as now_ms;

/// Limit for queued inputs. Beyond it, a thread that receives messages from another host waits until the queue is processed.
const MAX_INBOX: usize = 10_000;
/// Inputs that the network thread processes before it serves the other connections.
const INPUTS_AT_ONCE: usize = 64;
/// No tick is skipped for this long after a lock was requested or released.
const LOCK_ACTIVITY_MS: u64 = 1000;

struct Cores {
    router: Router,
    /// Empty between two steps; kept to reuse its memory.
    outputs: Vec<RouterOutput>,
    locks_active_until_ms: u64,
}

/// Learns of changes of the membership before anything else acts on them. It is called under the mutex of the router, and must not wait.
pub(crate) trait Witness: Send + Sync {
    /// This member has read a record or written a heartbeat.
    fn note_footprint(&self, footprint: Footprint);

    /// This host has lost the volume. No request has failed for this cause yet.
    fn note_loss(&self, cause: StopCause, reason: &str);
}

/// The router of this host, with its input queue and the places where its outputs go.
pub struct Host {
    cores: Mutex<Cores>,
    inbox: Mutex<VecDeque<RouterInput>>,
    wake_signal: Condvar,
    must_wake: Mutex<bool>,
    /// The cores need no tick before this time. Whoever lowers it wakes the router thread.
    idle_until_ms: AtomicU64,
    /// Announces new records and views, and any trouble with the lease or a connection.
    pub(crate) changes: Changes,
    stopping: AtomicBool,
    peers: OnceLock<Arc<Peers>>,
    locks: OnceLock<Arc<LockCache>>,
    posix: OnceLock<Arc<PosixClient>>,
    witness: OnceLock<Box<dyn Witness>>,
    hold_times: Mutex<HoldTimes>,
    disk: Sender<DiskJob>,
    notices: Sender<Notice>,
    /// The three lease gates are updated after each step of the router.
    gate: Arc<LeaseGate>,
    claim: Arc<LeaseGate>,
    register: Arc<LeaseGate>,
    newest_failure: AtomicU64,
    writer_epoch: AtomicU32,
    recovered_writer_epoch: AtomicU32,
    last_heartbeat_ms: AtomicU64,
    /// Number of messages from other hosts that could not be decoded.
    pub garbage: AtomicU64,
}

impl Host {
    /// A router for this membership core. Other threads process `disk` (`blocks::serve_disk`) and `notices` (`mount::notices`).
    pub fn new(core: cluster::Core, disk: Sender<DiskJob>, notices: Sender<Notice>) -> Arc<Self> {
        let cores = Cores { router: Router::new(core), outputs: Vec::new(), locks_active_until_ms: 0 };
        Arc::new(Self {
            cores: Mutex::new(cores),
            inbox: Mutex::default(),
            wake_signal: Condvar::new(),
            must_wake: Mutex::new(false),
            idle_until_ms: AtomicU64::new(0),
            changes: Changes::new(),
            stopping: AtomicBool::new(false),
            peers: OnceLock::new(),
            locks: OnceLock::new(),
            posix: OnceLock::new(),
            witness: OnceLock::new(),
            hold_times: Mutex::default(),
            disk,
            notices,
            gate: LeaseGate::new(),
            claim: LeaseGate::new(),
            register: LeaseGate::new(),
            newest_failure: AtomicU64::new(0),
            writer_epoch: AtomicU32::new(0),
            recovered_writer_epoch: AtomicU32::new(0),
            last_heartbeat_ms: AtomicU64::new(0),
            garbage: AtomicU64::new(0),
        })
    }

    /// Open while this host is a member and its lease is valid. Every LUN request of the file system passes it.
    pub fn gate(&self) -> &Arc<LeaseGate> {
        &self.gate
    }

    /// Open while this host has claimed a slot but is not a member yet, and the claim is valid. A replay before JOIN passes it.
    pub fn claim(&self) -> &Arc<LeaseGate> {
        &self.claim
    }

    /// Open while this host may write its Paxos register.
    pub fn register(&self) -> &Arc<LeaseGate> {
        &self.register
    }

    /// Sets the connections to other hosts. Call it once, before [`Self::run`].
    pub fn set_peers(&self, p: Arc<Peers>) {
        let _ = self.peers.set(p);
    }

    /// Sets the lock cache and the client for byte-range locks. Call it once, before the first lock request.
    pub fn set_locks(&self, locks: Arc<LockCache>, posix: Arc<PosixClient>) {
        let _ = self.locks.set(locks);
        let _ = self.posix.set(posix);
        self.post(RouterInput::Serving);
    }

    /// Call it at most once, before [`Self::run`].
    pub(crate) fn set_witness(&self, witness: Box<dyn Witness>) {
        let _ = self.witness.set(witness);
    }

    /// Queues the end of the membership, because the LUN has failed or rejected an I/O that cannot be repeated.
    pub(crate) fn withdraw_after_io_error(&self, reason: String) {
        if let Some(witness) = self.witness.get() {
            witness.note_loss(StopCause::IoFailed, &reason);
        }
        self.queue(RouterInput::Cluster(cluster::Input::Withdraw { reason }));
    }

    /// Queues an input without processing it. For callers that hold a mutex which an output may need.
    pub fn queue(&self, i: RouterInput) {
        self.inbox.lock().push_back(i);
    }

    /// Queues an input, and processes the queue unless another thread already does.
    pub fn post(&self, i: RouterInput) {
        self.queue(i);
        self.process_inputs();
    }

    /// Wakes the router thread. Needed after [`Self::queue`] if no other call processes the queue soon.
    pub fn wake(&self) {
        *self.must_wake.lock() = true;
        self.wake_signal.notify_one();
    }

    /// Processes the queue. If another thread already does, returns at once: that thread also processes the new inputs.
    pub fn process_inputs(&self) {
        self.process_up_to(usize::MAX);
    }

    /// Like [`Self::process_inputs`], but leaves the rest to the router thread after `limit` inputs.
    fn process_up_to(&self, limit: usize) {
        let mut left = limit;
        while !self.inbox.lock().is_empty() {
            let Some(mut cores) = self.cores.try_lock() else { return };
            while let Some(i) = self.next_input() {
                self.apply(&mut cores, i);
                left -= 1;
                if left == 0 {
                    return self.wake();
                }
            }
        }
    }

    /// A function, so that the inbox is free while the input is processed.
    fn next_input(&self) -> Option<RouterInput> {
        self.inbox.lock().pop_front()
    }

    /// The router thread: sends ticks to the cores at this interval, except for those that an idle host does not need. It also processes inputs
    /// that were only queued. Returns after [`Self::stop`].
    pub fn run(&self, tick: Duration) {
        let mut next = Instant::now();
        while !self.stopping.load(Ordering::Acquire) {
            if Instant::now() >= next && self.idle_time().is_zero() {
                next = Instant::now() + tick;
                self.queue(RouterInput::Cluster(cluster::Input::Tick));
                self.queue(RouterInput::Dlm(dlm::Input::Tick));
                if let Some(p) = self.peers.get() {
                    p.tick();
                }
            }
            self.process_inputs();
            let due = self.deliver_delayed_basts();
            let idle_time = self.idle_time();
            let tick_at = next.max(Instant::now() + idle_time);
            let mut flag = self.must_wake.lock();
            if !*flag {
                self.wake_signal.wait_until(&mut flag, due.map_or(tick_at, |due| due.min(tick_at)));
            }
            *flag = false;
        }
    }

    /// For how long neither the cores nor the links need a tick.
    fn idle_time(&self) -> Duration {
        if self.peers.get().is_some_and(|peers| peers.lacks_connection()) {
            // The mailbox thread must find out when this has lasted too long.
            self.changes.announce();
        }
        if !self.changes.have_settled() {
            return Duration::ZERO;
        }
        let of_cores = Duration::from_millis(self.idle_until_ms.load(Ordering::Acquire).saturating_sub(now_ms()));
        let of_links = self.peers.get().and_then(|peers| peers.idle_time());
        of_links.map_or(of_cores, |of_links| of_links.min(of_cores))
    }

    /// Gives the lock cache the delayed BASTs that are due. Returns when the next one is due.
    fn deliver_delayed_basts(&self) -> Option<Instant> {
        let due = self.hold_times.lock().take_due(Instant::now());
        if let Some(locks) = self.locks.get() {
            due.into_iter().for_each(|(name, wanted)| locks.bast(&name, wanted, false));
        }
        self.hold_times.lock().next_due()
    }

    /// Ends [`Self::run`].
    pub fn stop(&self) {
        self.stopping.store(true, Ordering::Release);
        self.changes.announce();
        self.wake();
    }

    /// Whether [`Self::stop`] was called.
    pub fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Acquire)
    }

    /// Calls `f` with the membership core, the lock manager and the newest view, under the router's mutex. `f` must not wait.
    pub fn inspect<T>(&self, f: impl FnOnce(&cluster::Core, Option<&dlm::Core>, Option<&cluster::View>) -> T) -> T {
        let value = {
            let c = self.cores.lock();
            f(c.router.cluster(), c.router.dlm(), c.router.view())
        };
        self.process_inputs();
        value
    }

    /// If this process may exit now, calls `exit` while the router stands still. To the other hosts, that is like a stopped process.
    pub(crate) fn hand_over<T>(&self, exit: impl FnOnce(Inheritance) -> T) -> Option<T> {
        let cores = self.cores.lock();
        let result = cores.router.inheritance().map(exit);
        drop(cores);
        self.process_inputs();
        result
    }

    /// See [`Router::newest_failure`].
    pub fn newest_failure(&self) -> u64 {
        self.newest_failure.load(Ordering::Acquire)
    }

    /// Takes no lock.
    pub(crate) fn writer_epochs(&self) -> WriterEpochs {
        WriterEpochs { recovered: self.recovered_writer_epoch.load(Ordering::Acquire), current: self.writer_epoch.load(Ordering::Acquire) }
    }

    /// When this host has sent the last heartbeat that was written under a valid lease. Takes no lock.
    pub(crate) fn last_heartbeat_ms(&self) -> u64 {
        self.last_heartbeat_ms.load(Ordering::Relaxed)
    }

    /// The file system must know these before it gets a lock of a failed host.
    fn publish(&self, router: &Router) {
        self.newest_failure.store(router.newest_failure(), Ordering::Release);
        let Some(epoch) = router.cluster().writer_epoch() else { return };
        self.writer_epoch.store(epoch, Ordering::Release);
        if router.view().is_some_and(|view| view.dead.is_empty()) {
            self.recovered_writer_epoch.store(epoch, Ordering::Release);
        }
        if self.gate.is_open() {
            self.last_heartbeat_ms.store(router.cluster().last_written_heartbeat_ms(), Ordering::Relaxed);
        }
    }

    fn apply(&self, c: &mut Cores, i: RouterInput) {
        let now = now_ms();
        let epoch = c.router.cluster().epoch();
        let heartbeat_ms = c.router.cluster().last_written_heartbeat_ms();
        let is_link_change = matches!(i, RouterInput::Link(..));
        if matches!(&i, RouterInput::Dlm(input) if !matches!(input, dlm::Input::Tick)) {
            c.locks_active_until_ms = now + LOCK_ACTIVITY_MS;
        }
        c.router.step(now, i, &mut c.outputs);
        if let Some(witness) = self.witness.get() {
            let core = c.router.cluster();
            let has_advanced = core.epoch() != epoch || core.last_written_heartbeat_ms() != heartbeat_ms;
            tell_witness(&**witness, core, &c.outputs, has_advanced);
        }
        // update the gates before any output is executed: the step may have ended this host's lease
        self.gate.open_until(match c.router.cluster().lease_state() {
            cluster::LeaseState::Active { until_ms } => until_ms,
            cluster::LeaseState::Paused | cluster::LeaseState::Evicted => 0,
        });
        self.claim.open_until(c.router.cluster().claim_until().unwrap_or(0));
        self.register.open_until(c.router.cluster().register_until().unwrap_or(0));
        self.publish(&c.router);
        let is_peer_change = c.outputs.iter().any(|o| matches!(o, RouterOutput::UpdatePeer(..)));
        for o in c.outputs.drain(..) {
            self.execute(o);
        }
        let is_change = is_link_change || is_peer_change || c.router.cluster().epoch() != epoch || !is_steady(&c.router);
        if is_change {
            self.changes.announce();
        }
        let idle_until_ms = if is_change || now < c.locks_active_until_ms { 0 } else { c.router.cluster().next_wake_ms() };
        if self.idle_until_ms.swap(idle_until_ms, Ordering::AcqRel) > idle_until_ms {
            self.wake();
        }
    }

    fn execute(&self, o: RouterOutput) {
        match o {
            RouterOutput::Disk(job) => drop(self.disk.send(job)),
            RouterOutput::Notice(n) => self.notice(n),
            RouterOutput::LeaseChanged { open } => {
                tracing::warn!(open, "lease gate: I/O of this host continues while it is open, and waits otherwise")
            }
            RouterOutput::Garbage => drop(self.garbage.fetch_add(1, Ordering::Relaxed)),
            RouterOutput::Send { .. } | RouterOutput::SetMe(..) | RouterOutput::UpdatePeer(..) | RouterOutput::RemovePeer(..) => {
                self.to_peers(o)
            }
            RouterOutput::LocksGranted(..)
            | RouterOutput::LocksDenied(..)
            | RouterOutput::LocksBast(..)
            | RouterOutput::LocksOverdue(..)
            | RouterOutput::PosixDone(..)
            | RouterOutput::LocksWithdrawn => {
                self.to_locks(o);
            }
        }
    }

    fn to_peers(&self, o: RouterOutput) {
        let Some(peers) = self.peers.get() else { return };
        match o {
            RouterOutput::Send { to, packet } => peers.send(to, wire::encode_packet(&packet)),
            RouterOutput::SetMe(slot, incarnation) => peers.set_me(slot, incarnation),
            RouterOutput::UpdatePeer(slot, incarnation, addresses, key) => peers.update_peer(slot, incarnation, &addresses, &key),
            RouterOutput::RemovePeer(slot, incarnation) => {
                peers.send_last(slot, incarnation, Exchange::Dismissal.encode(&(slot, incarnation)));
                peers.remove_peer(slot, incarnation);
            }
            _ => {}
        }
    }

    fn to_locks(&self, o: RouterOutput) {
        let Some(locks) = self.locks.get() else { return };
        let Some(posix) = self.posix.get() else { return };
        match o {
            RouterOutput::LocksGranted(name, mode, value) => {
                self.hold_times.lock().granted(&name, Instant::now());
                locks.granted(&name, mode, value);
            }
            RouterOutput::LocksDenied(name, mode) => {
                self.hold_times.lock().denied(&name);
                locks.denied(&name, mode);
            }
            RouterOutput::LocksBast(name, wanted, polite) => {
                if !polite && self.hold_times.lock().delay_bast(&name, wanted, Instant::now()) {
                    if wanted.covers(dlm::Mode::Pr) {
                        locks.expect_release(&name);
                    }
                    // the router thread delivers it when it is due
                    return self.wake();
                }
                locks.bast(&name, wanted, polite);
            }
            RouterOutput::LocksOverdue(names, tokens) => {
                let of_locks = names.iter().map(|name| locks.urgency(name).unwrap_or(dlm::Urgency::Background));
                let of_file_locks = tokens.iter().filter_map(|token| posix.urgency(*token));
                let waiter = match of_locks.chain(of_file_locks).max() {
                    Some(dlm::Urgency::Application) => cluster::Waiter::Application,
                    Some(dlm::Urgency::Background) => cluster::Waiter::Background,
                    Some(dlm::Urgency::Optional) | None => return,
                };
                self.queue(RouterInput::Cluster(cluster::Input::Waits(waiter)));
            }
            RouterOutput::PosixDone(token, result) => posix.done(token, result),
            RouterOutput::LocksWithdrawn => {
                locks.withdraw();
                posix.withdraw();
            }
            _ => {}
        }
    }

    fn notice(&self, n: Notice) {
        match &n {
            Notice::Evicted(why) => {
                self.gate.close_forever(why);
                self.claim.close_forever(why);
                self.register.close_forever(why);
            }
            Notice::Left => {
                self.gate.close_forever("this host has left the volume");
                self.register.close_forever("this host has left the volume");
            }
            _ => {}
        }
        let _ = self.notices.send(n);
    }
}

fn tell_witness(witness: &dyn Witness, core: &cluster::Core, outputs: &[RouterOutput], has_advanced: bool) {
    if has_advanced && let Some(footprint) = core.footprint() {
        witness.note_footprint(footprint);
    }
    let Some(cause) = core.stop_cause() else { return };
    for output in outputs {
        if let RouterOutput::Notice(Notice::Evicted(reason)) = output {
            witness.note_loss(cause, reason);
        }
    }
}

/// Whether this host has its lease, and no failed host awaits recovery.
fn is_steady(router: &Router) -> bool {
    matches!(router.cluster().lease_state(), cluster::LeaseState::Active { .. }) && router.view().is_some_and(|view| view.dead.is_empty())
}

impl Events for Host {
    fn deliver(&self, from: Slot, incarnation: Incarnation, payload: Vec<u8>) {
        self.queue(RouterInput::Deliver(from, incarnation, payload));
    }

    fn link(&self, slot: Slot, incarnation: Incarnation, now: LinkState) {
        self.queue(RouterInput::Link(slot, incarnation, now));
    }

    fn unknown_host(&self, _: Slot) {
        self.queue(RouterInput::Cluster(cluster::Input::UnknownHost));
    }

    fn non_member(&self, payload: Vec<u8>) {
        self.queue(RouterInput::DeliverNonMember(payload));
    }

    fn last_written_heartbeat_ms(&self) -> u64 {
        self.inspect(|core, _, _| core.last_written_heartbeat_ms())
    }

    fn own_addresses_changed(&self, addresses: Vec<String>) {
        self.post(RouterInput::Cluster(cluster::Input::Addresses(addresses)));
    }

    fn events_ready(&self) {
        if self.inbox.lock().len() > MAX_INBOX {
            // wait for the thread that processes the queue: it releases this mutex when the queue is empty
            drop(self.cores.lock());
        }
        self.process_up_to(INPUTS_AT_ONCE);
    }
}

impl dlm::Requester for Host {
    fn lock(&self, name: dlm::Name, mode: dlm::Mode, noqueue: bool) {
        let Request { mode, noqueue, bast_due } = self.hold_times.lock().request(&name, mode, noqueue, Instant::now());
        self.queue(RouterInput::Dlm(dlm::Input::Lock { name, mode, noqueue }));
        if bast_due {
            self.wake();
        }
    }

    fn release(&self, name: dlm::Name, from: dlm::Mode, to: dlm::Mode, value: Option<dlm::ValueBlock>) {
        if from != to {
            self.hold_times.lock().released(&name, from, Instant::now());
        }
        self.queue(RouterInput::Dlm(dlm::Input::Release { name, from, to, value }));
    }

    fn finished(&self, name: &dlm::Name) {
        if self.hold_times.lock().finished(name, Instant::now()) {
            self.wake();
        }
    }

    fn busy(&self, name: dlm::Name, wanted: dlm::Mode) {
        self.queue(RouterInput::Dlm(dlm::Input::Busy { name, wanted }));
    }

    fn process_queue(&self) {
        self.process_inputs();
    }

    fn failed(&self, reason: &str) {
        self.withdraw_after_io_error(reason.to_owned());
        self.wake();
    }
}

impl dlm::PosixRequester for Host {
    fn posix(&self, token: u64, name: dlm::Name, op: dlm::posix::Op) {
        self.queue(RouterInput::Dlm(dlm::Input::Posix { token, name, op }));
        self.wake();
    }

    fn cancel(&self, token: u64) {
        self.queue(RouterInput::Dlm(dlm::Input::PosixCancel { token }));
        self.wake();
    }
}
