//! Passes the outputs of the membership core and of the lock manager to the right place: to each other, to other hosts, or to this host.
//!
//! [`Router::step`] takes one input and appends the resulting actions to a list, in order. It does no I/O and reads no clock, so the
//! simulator runs the same code. Rules that only this file enforces:
//!
//! - The lock manager starts when this host becomes a member, and talks to the other hosts from then on, before this host has a lock cache.
//!   Otherwise the rebuild of the lock tables would wait for this host.
//! - Outputs for the lock cache are dropped until the cache exists ([`RouterInput::Serving`]): it cannot have requested anything. The only
//!   exception is the eviction of this host, which the cache gets when it starts.
//! - The lock manager gets a view only if the members have changed, and none older than this host's JOIN: it would take such a view for its
//!   own eviction. The connections follow every view.
//! - A successor neither requests nor releases a lock before [`RouterInput::Commit`], because a rollback would report the carried locks again.
//! - The connections learn the slot of this host before the first view. Otherwise messages that other hosts send at once would be lost.

use crate::cluster::file_lock_waits::{Action, FileLockWaits, Holders};
use crate::links::wire::{self, Packet};
use luna_cluster as cluster;
use luna_dlm as dlm;
use luna_format::{Block, BlockNo, Incarnation, Slot};
use std::collections::BTreeMap;

/// An input of the router.
#[derive(Clone, Debug)]
pub enum RouterInput {
    /// An input of the membership core.
    Cluster(cluster::Input),
    /// An input of the lock manager.
    Dlm(dlm::Input),
    /// The connection to this incarnation has changed.
    Link(Slot, Incarnation, cluster::LinkState),
    /// An encoded packet from a member.
    Deliver(Slot, Incarnation, Vec<u8>),
    /// An encoded packet from a host without a slot.
    DeliverNonMember(Vec<u8>),
    /// The lock cache and the client for byte-range locks exist now.
    Serving,
    /// Starts this process as the successor of one that has left these locks.
    Resume(Box<Inheritance>),
    /// The successor can no longer be rolled back.
    Commit,
    /// A message from this host's file system to the file systems of all other members.
    Broadcast(Vec<u8>),
}

/// What the router of a successor takes over.
#[derive(Clone, Debug, Default, serde::Deserialize, serde::Serialize)]
pub struct Inheritance {
    /// The locks of this host.
    pub locks: dlm::CarriedLocks,
    /// See [`Router::newest_failure`].
    pub newest_failure: u64,
}

/// A restart that is not committed yet.
#[derive(Default)]
struct Probation {
    carried: dlm::CarriedLocks,
    from_cache: Vec<dlm::Input>,
    to_cache: Vec<RouterOutput>,
}

/// A LUN request of the membership core. The first field is its token.
#[derive(Clone, Debug)]
pub enum DiskJob {
    /// Read this many blocks from this address.
    Read(u64, BlockNo, u64),
    /// Write a block. If the last field is true, it must be durable when the request completes.
    Write(u64, BlockNo, Box<Block>, bool),
}

/// An event for the manager thread of the mount. All of them share one queue, so they take effect in their order.
#[derive(Clone, Debug)]
pub enum Notice {
    /// This host is a member now.
    Joined(Slot, Incarnation),
    /// This host cannot join.
    Refused(cluster::Refusal),
    /// This host was evicted; the text says why.
    Evicted(String),
    /// This host has left the cluster in order.
    Left,
    /// An order of the membership core, unchanged, for [`crate::takeover::perform`].
    Takeover(cluster::Takeover),
    /// The epoch to write into blocks from now on.
    Epoch(u64),
    /// A message from another host's file system about free space.
    Space(Vec<u8>),
    /// A message from another host about the disk files that it uses.
    Activity(Slot, Incarnation, Vec<u8>),
}

/// An action for the caller of [`Router::step`]. Actions must be executed in order, and none of them may wait.
#[derive(Clone, Debug)]
pub enum RouterOutput {
    /// Queue a LUN request. Its result is an input of the membership core.
    Disk(DiskJob),
    /// Send a packet to a member.
    Send {
        /// The receiver.
        to: Slot,
        /// The content.
        packet: Packet,
    },
    /// Set this host's own slot, and remove all peers.
    SetMe(Slot, Incarnation),
    /// Add or update a peer with its addresses and its key (`Peers::update_peer`).
    UpdatePeer(Slot, Incarnation, Vec<String>, [u8; 32]),
    /// Remove a peer that is no member any more.
    RemovePeer(Slot, Incarnation),
    /// For the lock cache: a lock was granted.
    LocksGranted(dlm::Name, dlm::Mode, dlm::ValueBlock),
    /// For the lock cache: a request was denied.
    LocksDenied(dlm::Name, dlm::Mode),
    /// For the lock cache: another host needs this mode (BAST). If the last field is true, downgrade only if the lock is not in use.
    LocksBast(dlm::Name, dlm::Mode, bool),
    /// These lock requests are overdue, and so are the file lock requests with these tokens. If anything waits for one of them, reply with
    /// [`cluster::Input::Waits`].
    LocksOverdue(Vec<dlm::Name>, Vec<u64>),
    /// For the client of byte-range locks: the result of a request.
    PosixDone(u64, dlm::posix::PosixResult),
    /// For the lock cache and the client of byte-range locks: all locks are lost for good.
    LocksWithdrawn,
    /// The lease has expired or is valid again. Only for the log.
    LeaseChanged {
        /// Whether this host may write.
        open: bool,
    },
    /// For the manager thread of the mount.
    Notice(Notice),
    /// A message could not be decoded.
    Garbage,
}

/// Interval for checking how long this host has waited for a lock.
const WAIT_CHECK_MS: u64 = 250;
/// After this time the holder of the lock is probably unable to release it.
const MAX_LONG_WAIT_MS: u64 = 3000;
/// After this many heartbeat periods, a host that has failed is known to be late.
const BEATS_UNTIL_LATE: u64 = 8;

/// The membership core and the lock manager of one host, and the connections between them.
pub struct Router {
    cluster: cluster::Core,
    dlm: Option<dlm::Core>,
    view: Option<cluster::View>,
    /// Index of the record that evicted the last failed host; 0: none.
    newest_failure: u64,
    dlm_epoch: u64,
    serving: bool,
    withdrawn: bool,
    probation: Option<Probation>,
    file_locks: FileLockWaits,
    /// The connections of incarnations whose record has not been read yet. The core would forget them together with the previous owner's.
    early_links: std::collections::BTreeMap<Slot, (Incarnation, cluster::LinkState)>,
    /// Time of the last [`Self::report_waits`].
    checked_ms: u64,
    /// Empty between two steps; kept to reuse their memory.
    spare: (Vec<cluster::Output>, Vec<dlm::Output>),
}

impl Router {
    /// A router without a lock manager, which is created when this host becomes a member.
    pub fn new(cluster: cluster::Core) -> Self {
        Self {
            cluster,
            dlm: None,
            view: None,
            newest_failure: 0,
            dlm_epoch: 0,
            serving: false,
            withdrawn: false,
            probation: None,
            file_locks: FileLockWaits::default(),
            early_links: Default::default(),
            checked_ms: 0,
            spare: (Vec::new(), Vec::new()),
        }
    }

    /// The membership core, for reading its state.
    pub fn cluster(&self) -> &cluster::Core {
        &self.cluster
    }

    /// The lock manager, once this host is a member.
    pub fn dlm(&self) -> Option<&dlm::Core> {
        self.dlm.as_ref()
    }

    /// The newest view; `None` before this host has read one.
    pub fn view(&self) -> Option<&cluster::View> {
        self.view.as_ref()
    }

    /// Grows whenever a host fails, before another host gets its locks.
    pub fn newest_failure(&self) -> u64 {
        self.newest_failure
    }

    /// Processes one input at the time `now_ms`, and appends the resulting actions to `out`.
    pub fn step(&mut self, now_ms: u64, i: RouterInput, out: &mut Vec<RouterOutput>) {
        match i {
            RouterInput::Cluster(cluster::Input::Tick) => {
                self.step_cluster(now_ms, cluster::Input::Tick, out);
                if now_ms >= self.checked_ms + WAIT_CHECK_MS {
                    self.checked_ms = now_ms;
                    self.report_waits(now_ms, out);
                }
            }
            RouterInput::Cluster(i) => self.step_cluster(now_ms, i, out),
            RouterInput::Dlm(i) => match &mut self.probation {
                Some(probation) if i != dlm::Input::Tick => probation.from_cache.push(i),
                _ => self.request(now_ms, i, out),
            },
            RouterInput::Resume(inheritance) => {
                self.newest_failure = inheritance.newest_failure;
                self.probation = Some(Probation { carried: inheritance.locks, ..Probation::default() });
                self.step_cluster(now_ms, cluster::Input::Resume, out);
            }
            // The end of a daemon's connection may have been queued behind the record that replaces it, and says nothing about the new one.
            RouterInput::Link(slot, incarnation, _) if self.cluster.is_superseded(slot, incarnation) => {}
            RouterInput::Link(slot, incarnation, now) if self.cluster.is_ahead_of_log(slot, incarnation) => {
                self.early_links.insert(slot, (incarnation, now));
            }
            RouterInput::Link(slot, _, now) => self.step_cluster(now_ms, cluster::Input::PeerLink { slot, now }, out),
            RouterInput::Commit => self.commit(now_ms, out),
            RouterInput::Deliver(from, incarnation, bytes) => match wire::decode_packet(&bytes) {
                Some(Packet::Cluster(msg)) => {
                    self.step_cluster(now_ms, cluster::Input::Message { from: Some((from, incarnation)), msg }, out);
                    self.file_locks.heard_from(from).into_iter().for_each(|action| self.act(now_ms, action, out));
                }
                Some(Packet::Dlm(msg)) => {
                    tracing::trace!(from, ?msg, "from a lock manager");
                    self.step_dlm(now_ms, dlm::Input::Message { from, msg }, out);
                }
                Some(Packet::Space(news)) => out.push(RouterOutput::Notice(Notice::Space(news))),
                Some(Packet::Activity(news)) => out.push(RouterOutput::Notice(Notice::Activity(from, incarnation, news))),
                None => out.push(RouterOutput::Garbage),
            },
            RouterInput::Broadcast(news) => {
                let others = self.view.iter().flat_map(|v| &v.members).filter(|m| Some((m.slot, m.incarnation)) != self.cluster.me());
                out.extend(others.map(|m| RouterOutput::Send { to: m.slot, packet: Packet::Space(news.clone()) }));
            }
            RouterInput::DeliverNonMember(bytes) => match wire::decode_packet(&bytes) {
                Some(Packet::Cluster(msg)) => self.step_cluster(now_ms, cluster::Input::Message { from: None, msg }, out),
                _ => out.push(RouterOutput::Garbage),
            },
            RouterInput::Serving => {
                self.serving = true;
                if self.withdrawn {
                    out.push(RouterOutput::LocksWithdrawn);
                }
            }
        }
    }

    /// What a successor would inherit, if this process may exit now. It is valid only until the next step.
    pub fn inheritance(&self) -> Option<Inheritance> {
        let dlm = self.dlm.as_ref().filter(|dlm| dlm.is_settled() && self.cluster.may_hand_over())?;
        Some(Inheritance { locks: dlm.carried_locks(), newest_failure: self.newest_failure })
    }

    fn commit(&mut self, now_ms: u64, out: &mut Vec<RouterOutput>) {
        let Some(probation) = self.probation.take() else { return };
        out.extend(probation.to_cache);
        for input in probation.from_cache {
            self.request(now_ms, input, out);
        }
        self.step_cluster(now_ms, cluster::Input::AnnounceRestart(false), out);
    }

    /// Tells the membership core what has been waiting for several seconds while a member is late.
    fn report_waits(&mut self, now_ms: u64, out: &mut Vec<RouterOutput>) {
        let timing = *self.cluster.timing();
        let unanswered_since_ms = now_ms.saturating_sub(BEATS_UNTIL_LATE * timing.beat_ms);
        for action in self.file_locks.review(holders(&self.cluster), unanswered_since_ms, now_ms) {
            self.act(now_ms, action, out);
        }
        let late = self.cluster.late_members();
        let Some(dlm) = self.dlm.as_ref().filter(|_| late != 0) else { return };
        let before_ms = now_ms.saturating_sub((timing.lease_ms / 4).min(MAX_LONG_WAIT_MS));
        let overdue = dlm.requested_by(before_ms);
        let file_locks = self.file_locks.stuck_requests(late, before_ms);
        // The VMs of a restarting host wait for the new view, which every member must confirm.
        if self.probation.is_some() {
            self.step_cluster(now_ms, cluster::Input::Waits(cluster::Waiter::Application), out);
        } else if !overdue.is_empty() || !file_locks.is_empty() {
            out.push(RouterOutput::LocksOverdue(overdue, file_locks));
        }
    }

    /// Passes an input of this host's file system to the lock manager.
    fn request(&mut self, now_ms: u64, input: dlm::Input, out: &mut Vec<RouterOutput>) {
        match input {
            dlm::Input::Posix { token, name, op } => self.file_locks.add(token, name, op, now_ms),
            dlm::Input::PosixCancel { token } => self.file_locks.cancel(token).into_iter().for_each(|action| self.act(now_ms, action, out)),
            _ => {}
        }
        self.step_dlm(now_ms, input, out);
    }

    fn act(&mut self, now_ms: u64, action: Action, out: &mut Vec<RouterOutput>) {
        match action {
            Action::Reply(token, result) => out.extend(self.serving.then_some(RouterOutput::PosixDone(token, result))),
            Action::Submit(input) => self.step_dlm(now_ms, input, out),
            // Every release answers this question.
            Action::Ping(to) => out.extend(
                self.cluster.me().map(|(slot, _)| RouterOutput::Send { to, packet: Packet::Cluster(cluster::Msg::AskHeartbeat { slot }) }),
            ),
        }
    }

    fn step_cluster(&mut self, now_ms: u64, i: cluster::Input, out: &mut Vec<RouterOutput>) {
        let mut spare = std::mem::take(&mut self.spare.0);
        self.cluster.step(now_ms, i, &mut spare);
        for o in spare.drain(..) {
            self.route_cluster(now_ms, o, out);
        }
        self.spare.0 = spare;
        for (slot, (incarnation, state)) in std::mem::take(&mut self.early_links) {
            self.step(now_ms, RouterInput::Link(slot, incarnation, state), out);
        }
    }

    fn step_dlm(&mut self, now_ms: u64, i: dlm::Input, out: &mut Vec<RouterOutput>) {
        let Some(core) = &mut self.dlm else { return };
        let mut spare = std::mem::take(&mut self.spare.1);
        core.step(now_ms, i, &mut spare);
        for o in spare.drain(..) {
            self.route_dlm(now_ms, o, out);
        }
        self.spare.1 = spare;
    }

    fn route_cluster(&mut self, now_ms: u64, o: cluster::Output, out: &mut Vec<RouterOutput>) {
        use cluster::Output as O;
        match o {
            O::Read { token, start, count } => out.push(RouterOutput::Disk(DiskJob::Read(token, start, count))),
            O::Write { token, block, bytes, forced } => out.push(RouterOutput::Disk(DiskJob::Write(token, block, bytes, forced))),
            // Until it has joined, a successor would call as a host without a slot, which may only ask to join.
            O::Send { .. } if self.dlm.is_none() && self.probation.is_some() => {}
            O::Send { to, msg } => {
                if self.dlm.is_none() {
                    self.find_peer(to, out);
                }
                out.push(RouterOutput::Send { to, packet: Packet::Cluster(msg) });
            }
            O::View(v) => self.apply_view(now_ms, v, out),
            O::Takeover(order) => {
                if order.step == cluster::TakeoverStep::Release {
                    self.step_dlm(now_ms, dlm::Input::Recovered(dlm::Member { slot: order.slot, incarnation: order.incarnation }), out);
                }
                out.push(RouterOutput::Notice(Notice::Takeover(order)));
            }
            O::Joined { slot, incarnation, .. } => self.joined(now_ms, slot, incarnation, out),
            O::Paused => {
                tracing::warn!("lease expired: I/O of this host waits for the LUN");
                out.push(RouterOutput::LeaseChanged { open: false });
            }
            O::Resumed => {
                tracing::info!("lease valid again: I/O continues");
                out.push(RouterOutput::LeaseChanged { open: true });
            }
            O::Evicted { reason } => {
                out.push(RouterOutput::LeaseChanged { open: false });
                out.push(RouterOutput::Notice(Notice::Evicted(reason)));
            }
            O::Left => out.push(RouterOutput::Notice(Notice::Left)),
            O::Refused { reason } => out.push(RouterOutput::Notice(Notice::Refused(reason))),
            O::Log(line) => tracing::info!(target: "luna::cluster", "{line}"),
        }
    }

    fn route_dlm(&mut self, now_ms: u64, o: dlm::Output, out: &mut Vec<RouterOutput>) {
        use dlm::Output as O;
        let for_cache = match o {
            // also before the lock cache exists, see the file header
            O::Send { to, msg } => {
                tracing::trace!(to, ?msg, "to a lock manager");
                return out.push(RouterOutput::Send { to, packet: Packet::Dlm(msg) });
            }
            O::Evicted => {
                self.withdrawn = true;
                RouterOutput::LocksWithdrawn
            }
            O::Granted { name, mode, value } => RouterOutput::LocksGranted(name, mode, value),
            O::Denied { name, mode } => RouterOutput::LocksDenied(name, mode),
            O::Bast { name, wanted, polite } => RouterOutput::LocksBast(name, wanted, polite),
            O::PosixDone { token, result } => {
                let action = self.file_locks.answered(token, result, || holders(&self.cluster), now_ms);
                return action.into_iter().for_each(|action| self.act(now_ms, action, out));
            }
        };
        if let Some(probation) = &mut self.probation {
            probation.to_cache.push(for_cache);
        } else if self.serving {
            out.push(for_cache);
        }
    }

    fn joined(&mut self, now_ms: u64, slot: Slot, incarnation: Incarnation, out: &mut Vec<RouterOutput>) {
        out.push(RouterOutput::SetMe(slot, incarnation));
        let carried = self.probation.as_mut().map_or_default(|probation| std::mem::take(&mut probation.carried));
        self.dlm = Some(dlm::Core::with_locks(dlm::Member { slot, incarnation }, &carried));
        out.push(RouterOutput::Notice(Notice::Joined(slot, incarnation)));
        if let Some(v) = self.view.clone() {
            self.apply_view(now_ms, v, out);
        }
    }

    /// Passes a new view to the connections and, if the members have changed, to the lock manager.
    fn apply_view(&mut self, now_ms: u64, v: cluster::View, out: &mut Vec<RouterOutput>) {
        out.extend(v.members.iter().map(|m| RouterOutput::UpdatePeer(m.slot, m.incarnation, m.addresses.clone(), m.link_key)));
        for old in self.view.iter().flat_map(|v| &v.members) {
            if !v.members.iter().any(|m| (m.slot, m.incarnation) == (old.slot, old.incarnation)) {
                out.push(RouterOutput::RemovePeer(old.slot, old.incarnation));
            }
        }
        out.push(RouterOutput::Notice(Notice::Epoch(v.epoch)));
        if v.dead.is_empty() {
            self.file_locks.note_progress(now_ms);
        } else if self.cluster.writer_epoch().is_some() && v.dead.iter().any(|d| d.died_epoch > self.newest_failure) {
            self.file_locks.stand_back(now_ms).into_iter().for_each(|action| self.act(now_ms, action, out));
        }
        self.newest_failure = v.dead.iter().map(|d| d.died_epoch).fold(self.newest_failure, u64::max);
        // the lock manager would take a view from before this host's JOIN for its own eviction
        let has_joined = self.dlm_epoch > 0 || v.members.iter().any(|m| Some((m.slot, m.incarnation)) == self.cluster.me());
        let is_new = self.dlm.is_some() && has_joined && self.dlm_epoch != v.view_epoch;
        let for_dlm = is_new.then(|| dlm_view(&v));
        self.view = Some(v);
        if let Some(d) = for_dlm {
            self.dlm_epoch = d.epoch;
            tracing::debug!(view = ?d, "lock manager view");
            self.step_dlm(now_ms, dlm::Input::View(d), out);
        }
    }

    /// Before this host is a member it gets no views. This finds the addresses of the member that it asks to join.
    fn find_peer(&self, slot: Slot, out: &mut Vec<RouterOutput>) {
        let v = self.cluster.view();
        out.extend(
            v.members
                .iter()
                .filter(|m| m.slot == slot)
                .map(|m| RouterOutput::UpdatePeer(m.slot, m.incarnation, m.addresses.clone(), m.link_key)),
        );
    }
}

fn holders(cluster: &cluster::Core) -> Holders {
    let evictable = cluster.evictable_members();
    Holders { evictable, late: cluster.late_members() & evictable }
}

/// Converts a view for the lock manager. Leaves out failed hosts that were in no view: they never held a lock. Of the other members of a
/// failed host's last view, only the slots matter: the lock manager computes from them which host was the master of a lock.
fn dlm_view(v: &cluster::View) -> dlm::View {
    let incarnations: BTreeMap<Slot, Incarnation> = v.members.iter().map(|m| (m.slot, m.incarnation)).collect();
    let dead = v.dead.iter().filter(|d| d.last_members >> d.slot & 1 == 1).map(|d| {
        let slots = (0..luna_format::MAX_SLOTS).filter(|s| d.last_members >> s & 1 == 1);
        let last_view = slots.map(|slot| {
            let incarnation = if slot == d.slot { d.incarnation } else { incarnations.get(&slot).copied().unwrap_or(0) };
            dlm::Member { slot, incarnation }
        });
        dlm::FailedHost { slot: d.slot, incarnation: d.incarnation, last_view: last_view.collect() }
    });
    dlm::View {
        epoch: v.view_epoch,
        members: v.members.iter().map(|m| dlm::Member { slot: m.slot, incarnation: m.incarnation }).collect(),
        dead: dead.collect(),
    }
}
