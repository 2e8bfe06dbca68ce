//! Messages to and from the other hosts: knows the peers and their connections. The rules of a link are in `link`, the handshakes in
//! `admission`.
//!
//! Any host may connect to any other. If two hosts have two connections, both are read, and messages are sent over the newer one; the links
//! number the messages, so none is lost or delivered twice. If a peer has no connection for some time, its messages go through the
//! mailboxes on the LUN (`mail`). The messages of one peer are delivered in order, under the mutex of the table. So implementations of
//! [`Events`] must only enqueue them.
//!
//! Invariant: a message delivered as from a slot and incarnation came from that slot's mailbox, or over a connection whose key is in the
//! heartbeat of that incarnation. `noise` proves that the peer owns the key; [`Peers::update_peer`] tells which key is in the heartbeat.

use crate::links::conn::{Conn, Incoming};
use crate::links::link::{Arrival, Link, LinkFrame};
use crate::links::mailboxes::Outgoing;
use crate::links::noise::{Keys, LinkKey};
use crate::links::refusal::{Reason, Refusals, Refused};
use crate::links::wire::{Frame, FrameRef, Hello, MAX_FRAME, MAX_PAYLOAD};
use crate::options;
use luna_cluster::LinkState;
use luna_control::counters::LinkLine;
use luna_format::{Incarnation, Slot};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::Notify;
use tokio::task::yield_now;

/// Frames of one connection that are handled before the others get their turn.
const FRAMES_AT_ONCE: usize = 32;
/// Interval of the periodic work while only keepalives and time limits of seconds are due.
const IDLE_MS: u64 = 100;
/// A machine that has acknowledged nothing for this time is off or cut off.
const MUTE_MS: u32 = 2000;
/// Stands for the slot of a host that has none yet.
pub(crate) const NO_SLOT: Slot = Slot::MAX;

/// Receives what the connections and mailboxes deliver. Implementations must only enqueue: most methods are called under a mutex.
pub trait Events: Send + Sync {
    /// A message of a member. Messages of one incarnation arrive in order and once.
    fn deliver(&self, from: Slot, incarnation: Incarnation, payload: Vec<u8>);
    /// The first connection to this peer exists, or the last one has ended.
    fn link(&self, slot: Slot, incarnation: Incarnation, now: LinkState);
    /// An unknown host waits to connect. Read the heartbeats now: its key may be there.
    fn unknown_host(&self, slot: Slot);
    /// A message of a host without a slot.
    fn non_member(&self, payload: Vec<u8>);
    /// The time in this host's newest heartbeat whose write has succeeded, for `question`; 0 if unknown. Called without a mutex.
    fn last_written_heartbeat_ms(&self) -> u64 {
        0
    }
    /// The other hosts must learn these addresses. Called without a mutex.
    fn own_addresses_changed(&self, _addresses: Vec<String>) {}
    /// Called after one or more of the other methods, without a mutex: process the events now.
    fn events_ready(&self);
}

struct Peer {
    incarnation: Incarnation,
    addrs: Vec<String>,
    /// Public key from the heartbeat. Before it is known, no connection is accepted.
    key: Option<LinkKey>,
    link: Link<Arc<Conn>>,
}

impl Peer {
    fn close_connections(&self) {
        self.link.connections().iter().for_each(|c| c.close());
    }
}

/// A peer to which this host must connect.
pub(crate) struct DialTarget {
    pub(crate) slot: Slot,
    pub(crate) incarnation: Incarnation,
    pub(crate) key: LinkKey,
    pub(crate) addrs: Vec<String>,
}

/// Counters of all links together.
#[derive(Debug, Default)]
pub struct Counters {
    /// Messages sent.
    pub sent: AtomicU64,
    /// Messages received over TCP.
    pub received: AtomicU64,
    /// Connections refused during the handshake, or closed because of invalid data.
    pub refused: Refusals,
    /// Messages received through the LUN.
    pub mailed: AtomicU64,
}

/// Slot and incarnation.
pub(crate) type MemberId = (Slot, Incarnation);
type Table = BTreeMap<Slot, Peer>;

/// The peers of this host. All methods may be called from any thread.
pub struct Peers {
    pub(crate) keys: Keys,
    /// Start of the clock for the links.
    begun: Instant,
    me: Mutex<MemberId>,
    table: Mutex<Table>,
    /// Notified when a key becomes known, and when this host stops.
    pub(crate) key_known: Notify,
    /// Notified by [`Self::tick`], and when this host stops.
    pub(crate) ticked: Notify,
    ticked_at: AtomicU64,
    /// Held by the handshake that calculates next; see `admission`.
    pub(crate) handshake_turn: tokio::sync::Mutex<()>,
    pub(crate) events: Arc<dyn Events>,
    stopping: AtomicBool,
    /// Counters since the mount.
    pub counters: Counters,
    own_addresses: Mutex<Vec<String>>,
    /// A copy of the listening socket, which keeps the port open during a restart.
    pub(crate) listener: Mutex<Option<std::net::TcpListener>>,
    /// The socket that the network thread is to listen on instead.
    pub(crate) next_listener: Mutex<Option<std::net::TcpListener>>,
}

impl Peers {
    /// An empty table for a host that is not a member yet.
    pub fn new(keys: Keys, events: Arc<dyn Events>) -> Arc<Self> {
        Arc::new(Self {
            keys,
            begun: Instant::now(),
            me: Mutex::new((NO_SLOT, 0)),
            table: Mutex::default(),
            key_known: Notify::new(),
            ticked: Notify::new(),
            ticked_at: AtomicU64::new(0),
            handshake_turn: tokio::sync::Mutex::default(),
            events,
            stopping: AtomicBool::new(false),
            counters: Counters::default(),
            own_addresses: Mutex::default(),
            listener: Mutex::default(),
            next_listener: Mutex::default(),
        })
    }

    /// Sets all addresses of this host. It does not connect to them, although other hosts may announce them too.
    pub(crate) fn set_own_addresses(&self, addresses: Vec<String>) {
        *self.own_addresses.lock() = addresses;
    }

    /// Announces this host's addresses again if it has a new one. Merely losing one changes nothing, because it may soon be back.
    pub(crate) fn refresh_own_addresses(&self) {
        let read = |listener: &std::net::TcpListener| options::own_addresses(listener).ok().zip(options::announced(listener).ok());
        let Some((current, announced)) = self.listener.lock().as_ref().and_then(read) else { return };
        let is_loopback = |address: &str| address.parse::<std::net::SocketAddr>().is_ok_and(|address| address.ip().is_loopback());
        if current.iter().any(|address| !is_loopback(address) && !self.own_addresses.lock().contains(address)) {
            tracing::info!(addresses = ?announced, "announcing the new addresses of this host");
            self.set_own_addresses(current);
            self.events.own_addresses_changed(announced);
        }
    }

    /// The time for the links, in ms.
    fn now(&self) -> u64 {
        self.begun.elapsed().as_millis() as u64
    }

    /// Sets the slot and incarnation of this host. Removes all peers, so message numbers start again at 1. The order matters: a peer may
    /// connect as soon as `me` is set, and must not be removed after that, or its messages would be lost.
    pub fn set_me(&self, slot: Slot, incarnation: Incarnation) {
        let mut me = self.me.lock();
        for (slot, p) in self.table.lock().iter().filter(|(_, p)| !p.link.connections().is_empty()) {
            // the peers still run; they only have to be connected again
            self.events.link(*slot, p.incarnation, LinkState::GivenUp);
        }
        self.retain(&|_, _| false);
        tracing::debug!(slot, incarnation, "this host has a slot");
        *me = (slot, incarnation);
    }

    /// Slot and incarnation of this host.
    pub(crate) fn member_id(&self) -> MemberId {
        *self.me.lock()
    }

    /// The counters of each link, for status.
    pub fn links(&self) -> Vec<LinkLine> {
        let line = |(slot, p): (&Slot, &Peer)| LinkLine {
            slot: *slot,
            incarnation: p.incarnation,
            connections: p.link.connections().len(),
            sent: p.link.sent(),
            unacked: p.link.unacked().count(),
            received: p.link.received(),
            duplicates: p.link.duplicates,
            gaps: p.link.gaps,
        };
        self.table.lock().iter().map(line).collect()
    }

    /// Removes a peer that is no member any more, unless it has a newer incarnation.
    pub fn remove_peer(&self, slot: Slot, incarnation: Incarnation) {
        self.retain(&|s, i| s != slot || i > incarnation);
    }

    /// Adds or updates a peer, with the addresses and the key from its heartbeat. Without addresses and with a key of zeroes, its heartbeat
    /// was not read yet. Removes the link of an older incarnation.
    pub fn update_peer(&self, slot: Slot, incarnation: Incarnation, addrs: &[String], key: &LinkKey) {
        if self.me.lock().0 == slot {
            return;
        }
        let mut table = self.table.lock();
        let peer = get_or_insert(&mut table, slot, incarnation, self.now());
        if peer.incarnation != incarnation {
            return;
        }
        if !addrs.is_empty() && (addrs.len() != peer.addrs.len() || addrs.iter().any(|a| !peer.addrs.contains(a))) {
            peer.addrs = addrs.to_vec();
        }
        if *key != [0; 32] && peer.key != Some(*key) {
            // the key in the heartbeat decides: close connections that used another key
            peer.close_connections();
            peer.key = Some(*key);
            self.key_known.notify_waiters();
        }
    }

    /// Removes the peers for which `keep` is false, and closes their connections.
    fn retain(&self, keep: &dyn Fn(Slot, Incarnation) -> bool) {
        let mut table = self.table.lock();
        table.retain(|slot, p| {
            let stays = keep(*slot, p.incarnation);
            if !stays {
                p.close_connections();
            }
            stays
        });
    }

    /// Sends a message. Without a connection it is sent later.
    pub fn send(&self, to: Slot, payload: Vec<u8>) {
        if payload.len() > MAX_PAYLOAD {
            // no peer accepts a longer frame: each connection over which it is sent would be closed
            tracing::error!(slot = to, bytes = payload.len(), "dropped a message that is too long");
            return;
        }
        let mut table = self.table.lock();
        let Some(p) = table.get_mut(&to) else {
            tracing::warn!(slot = to, "dropped a message to an unknown host");
            return;
        };
        let frame = p.link.send(self.now(), payload);
        tracing::trace!(slot = to, seq = p.link.sent(), conns = p.link.connections().len(), "send");
        self.counters.sent.fetch_add(1, Ordering::Relaxed);
        if let Some(c) = p.link.connections().last()
            && let Some(frame) = frame
        {
            send_frame(c, &frame);
        }
    }

    /// Sends a message without delay if this incarnation is connected, before its connection is closed.
    pub(crate) fn send_last(&self, to: Slot, incarnation: Incarnation, payload: Vec<u8>) {
        let conn = self.table.lock().get(&to).filter(|p| p.incarnation == incarnation).and_then(|p| p.link.connections().last().cloned());
        if let Some(conn) = conn {
            self.send(to, payload);
            conn.release();
        }
    }

    /// Whether there is a connection to `slot`.
    pub fn is_up(&self, slot: Slot) -> bool {
        self.table.lock().get(&slot).is_some_and(|p| !p.link.connections().is_empty())
    }

    /// For how many milliseconds there was no connection to this peer; 0: there is one.
    pub fn down_ms(&self, slot: Slot) -> u64 {
        self.table.lock().get(&slot).map_or(0, |p| p.link.down_ms(self.now()))
    }

    /// Whether the network lost messages to this peer, so that they go through the LUN for a while.
    pub fn is_barred(&self, slot: Slot) -> bool {
        self.table.lock().get(&slot).is_some_and(|p| p.link.is_barred(self.now()))
    }

    /// The peers that need the mailboxes.
    pub fn silent(&self) -> Vec<MemberId> {
        let table = self.table.lock();
        table.iter().filter(|(_, p)| p.link.needs_mailbox(self.now())).map(|(slot, p)| (*slot, p.incarnation)).collect()
    }

    /// The messages to write into this host's mailbox.
    pub fn outgoing(&self) -> Vec<Outgoing> {
        let mut table = self.table.lock();
        let silent = table.iter_mut().filter(|(_, p)| p.link.needs_mailbox(self.now()));
        silent.map(|(slot, p)| Outgoing::of((*slot, p.incarnation), &mut p.link)).collect()
    }

    /// Handles an acknowledgement and messages from the mailbox of a peer.
    pub fn incoming(&self, from: Slot, incarnation: Incarnation, ack: u64, messages: Vec<(u64, Vec<u8>)>) {
        let mut table = self.table.lock();
        let Some(p) = table.get_mut(&from).filter(|p| p.incarnation == incarnation) else { return };
        p.link.acked(ack);
        for (seq, payload) in messages {
            if p.link.arrived(seq) == Arrival::Deliver {
                self.counters.mailed.fetch_add(1, Ordering::Relaxed);
                self.events.deliver(from, incarnation, payload);
            }
        }
        drop(table);
        self.events.events_ready();
    }

    /// Closes all connections and ends the network thread.
    pub fn stop(&self) {
        self.stopping.store(true, Ordering::Release);
        *self.listener.lock() = None;
        self.retain(&|_, _| false);
        self.key_known.notify_waiters();
        self.ticked.notify_one();
    }

    /// Asks the network thread for the periodic work of the links: acknowledgements, keepalives, new connections. Call it every 20 ms or so.
    /// While no link has urgent work, the thread is woken only ten times a second, and without peers not at all.
    pub fn tick(&self) {
        let now = self.now();
        let is_due = now >= self.ticked_at.load(Ordering::Relaxed) + IDLE_MS;
        if self.table.lock().values().any(|p| is_due || p.link.has_urgent_work()) {
            self.ticked_at.store(now, Ordering::Relaxed);
            self.ticked.notify_one();
        }
    }

    /// For how long [`Self::tick`] may be left out while all peers are connected. That delays only acknowledgements. `None`: there are no peers.
    pub(crate) fn idle_time(&self) -> Option<Duration> {
        let due = self.ticked_at.load(Ordering::Relaxed) + IDLE_MS;
        let has_peers = !self.table.lock().is_empty();
        has_peers.then(|| Duration::from_millis(due.saturating_sub(self.now())))
    }

    /// Whether there is a peer without a connection.
    pub(crate) fn lacks_connection(&self) -> bool {
        self.table.lock().values().any(|p| p.link.connections().is_empty())
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Acquire)
    }

    /// Periodic work: maintains the connections. Returns the peers to which this host must connect now. For each of them,
    /// [`Self::dial_ended`] must be called.
    pub(crate) fn maintain_links(&self) -> Vec<DialTarget> {
        let now = self.now();
        let mut targets = Vec::new();
        let mut has_news = false;
        // a host without a slot gets no acknowledgements
        let is_member = self.me.lock().0 != NO_SLOT;
        for (slot, p) in self.table.lock().iter_mut() {
            let due = p.link.maintain(now);
            let mut is_unanswered = false;
            if let Some(c) = p.link.connections().last().cloned() {
                due.frames.iter().for_each(|f| send_frame(&c, f));
                let unanswered_ms = if due.is_late { c.unanswered_ms() } else { None };
                is_unanswered = unanswered_ms.is_some();
                let is_mute = due.is_quiet && unanswered_ms >= Some(MUTE_MS);
                if p.link.set_mute(is_mute) {
                    tracing::debug!(slot, is_mute, "the peer has stopped or resumed acknowledging TCP packets");
                    self.events.link(*slot, p.incarnation, if is_mute { LinkState::Mute } else { LinkState::Up });
                    has_news = true;
                }
                let is_stalled = due.is_stalled && is_member;
                if due.gives_up || is_stalled {
                    // not a reset: the process may only be stopped, and its heartbeats show whether it has failed
                    p.link.connections().iter().for_each(|c| c.give_up());
                }
                if is_stalled {
                    p.link.bar(now);
                    let advice = "check that the network between the hosts passes packets of 1280 bytes";
                    tracing::warn!(slot, advice, "a host is connected, but acknowledges no messages; they go through the LUN for a while");
                }
            }
            // A mute host without heartbeats is evicted sooner. If it has lost only the storage network, it must be found in another one first.
            let needs_detour = is_unanswered && p.addrs.len() > 1;
            if let Some(key) = p.key.filter(|_| !p.addrs.is_empty())
                && (p.link.start_dial(now) || needs_detour && p.link.start_detour(now))
            {
                let own = self.own_addresses.lock();
                let addrs = p.addrs.iter().filter(|a| !own.contains(a)).cloned().collect();
                targets.push(DialTarget { slot: *slot, incarnation: p.incarnation, key, addrs });
            }
        }
        if has_news {
            self.events.events_ready();
        }
        targets
    }

    /// An attempt to connect to this peer has ended, with or without a connection.
    pub(crate) fn dial_ended(&self, slot: Slot, incarnation: Incarnation) {
        if let Some(p) = self.table.lock().get_mut(&slot).filter(|p| p.incarnation == incarnation) {
            p.link.dial_ended(self.now());
        }
    }

    /// This address has led to the peer: it is tried first from now on.
    pub(crate) fn dial_reached(&self, slot: Slot, incarnation: Incarnation, address: &str) {
        if let Some(p) = self.table.lock().get_mut(&slot).filter(|p| p.incarnation == incarnation) {
            p.addrs.sort_by_key(|a| a != address);
        }
    }

    /// All addresses of this peer have refused the connection: no process listens there.
    pub(crate) fn dial_refused(&self, slot: Slot, incarnation: Incarnation) {
        let table = self.table.lock();
        if table.get(&slot).is_some_and(|p| p.incarnation == incarnation && p.link.connections().is_empty()) {
            self.events.link(slot, incarnation, LinkState::Refused);
        }
        drop(table);
        self.events.events_ready();
    }

    /// Number of the last message received from this incarnation. The number of an older incarnation must not be used: the first messages
    /// of the new one would count as received and be lost.
    pub(crate) fn received_of(&self, slot: Slot, incarnation: Incarnation) -> u64 {
        self.table.lock().get(&slot).filter(|p| p.incarnation == incarnation).map_or(0, |p| p.link.received())
    }

    /// Adds a connection to its peer after the handshake, and sends what the peer has not received yet. Returns false if the heartbeat of
    /// the peer was not read yet: then its key is unknown. `announced`: the identity of this host in the handshake.
    pub(crate) fn attach(&self, announced: MemberId, theirs: &Hello, key: &LinkKey, conn: &Arc<Conn>) -> Result<bool, Refused> {
        let me = self.me.lock();
        if *me != announced {
            // the peer would treat messages on this connection as those of a host without a slot
            return Err(Refused::new(Reason::Place, "this host got its slot during the handshake"));
        }
        let mut table = self.table.lock();
        drop(me);
        let Some(p) = table.get_mut(&theirs.slot) else { return Ok(false) };
        if !check_key(p, theirs, key)? {
            return Ok(false);
        }
        if p.link.is_barred(self.now()) {
            return Err(Refused::new(Reason::Stalled, "the last connections lost messages; they go through the LUN for a while"));
        }
        tracing::debug!(slot = theirs.slot, received = theirs.received, "link up");
        // otherwise a reset of the new one would not be that of the last connection
        p.link.connections().iter().filter(|c| c.unanswered_ms().is_some()).for_each(|c| c.give_up());
        let unacked = p.link.attach(self.now(), Arc::clone(conn), theirs.received);
        // the first frame is part of the handshake: the peer waits for it
        conn.send(&FrameRef::Ack(p.link.ack()));
        unacked.iter().for_each(|f| send_frame(conn, f));
        if p.link.connections().len() == 1 {
            self.events.link(theirs.slot, theirs.incarnation, LinkState::Up);
        }
        drop(table);
        self.events.events_ready();
        Ok(true)
    }

    /// Reads the messages of a peer until the connection ends, and removes the connection.
    pub(crate) async fn read_frames(&self, theirs: &Hello, conn: &Arc<Conn>, incoming: &mut Incoming) {
        let ended = loop {
            // answers to messages that have arrived together are sent together
            conn.hold();
            let handled = self.handle_buffered(theirs, conn, incoming);
            conn.release();
            let received = match handled {
                Ok(true) => incoming.receive().await,
                Ok(false) => {
                    yield_now().await;
                    Ok(())
                }
                Err(e) => Err(e),
            };
            if let Err(e) = received {
                break e;
            }
        };
        if !ended_by_peer(&ended) {
            conn.give_up();
        }
        tracing::debug!(slot = theirs.slot, %ended, "connection to a peer closed");
        if let Err(r) = report_end(ended) {
            self.counters.refused.note(&r, &format_args!("slot {} incarnation {}", theirs.slot, theirs.incarnation));
        }
        self.detach(theirs.slot, theirs.incarnation, conn);
    }

    /// Handles the frames that have arrived, up to [`FRAMES_AT_ONCE`]. Returns whether these were all.
    fn handle_buffered(&self, theirs: &Hello, conn: &Arc<Conn>, incoming: &mut Incoming) -> io::Result<bool> {
        for _ in 0..FRAMES_AT_ONCE {
            let Some(f) = incoming.next_buffered(MAX_FRAME)? else { return Ok(true) };
            // a connection that another thread has closed may still hold the reason of the peer
            if !conn.is_closed() || matches!(f, Frame::GivingUp) {
                self.handle_frame(theirs, conn, f);
            }
        }
        Ok(false)
    }

    /// Closes a connection and removes it from its peer.
    pub(crate) fn detach(&self, slot: Slot, incarnation: Incarnation, conn: &Arc<Conn>) {
        conn.close();
        let mut table = self.table.lock();
        // the link of this connection may have been replaced (`set_me`): then its end says nothing about the peer
        let has_it = |p: &&mut Peer| p.incarnation == incarnation && p.link.connections().iter().any(|c| Arc::ptr_eq(c, conn));
        if let Some(p) = table.get_mut(&slot).filter(has_it)
            && p.link.detach(self.now(), |c| Arc::ptr_eq(c, conn))
        {
            self.events.link(slot, incarnation, if conn.was_reset() { LinkState::Reset } else { LinkState::GivenUp });
        }
        drop(table);
        self.events.events_ready();
    }

    fn handle_frame(&self, theirs: &Hello, conn: &Arc<Conn>, f: Frame) {
        let mut table = self.table.lock();
        let Some(p) = table.get_mut(&theirs.slot).filter(|p| p.incarnation == theirs.incarnation) else { return conn.close() };
        p.link.note_heard(self.now());
        match f {
            Frame::Hello(_) => conn.close(),
            Frame::GivingUp => conn.was_given_up(),
            Frame::Ack(ack) => p.link.acked(ack),
            Frame::Data { seq, ack, payload } => {
                p.link.acked(ack);
                let arrival = p.link.arrived(seq);
                tracing::trace!(slot = theirs.slot, seq, ?arrival, "arrived");
                if arrival == Arrival::Deliver {
                    self.counters.received.fetch_add(1, Ordering::Relaxed);
                    self.events.deliver(theirs.slot, theirs.incarnation, payload);
                }
                if let Some(ack) = p.link.urgent_ack() {
                    send_frame(conn, &ack);
                }
            }
        }
        drop(table);
        self.events.events_ready();
    }
}

/// Compares the key of a connection with the one in the heartbeat of the peer. False: that heartbeat was not read yet.
fn check_key(p: &Peer, theirs: &Hello, key: &LinkKey) -> Result<bool, Refused> {
    let who = format_args!("slot {} incarnation {}", theirs.slot, theirs.incarnation);
    if p.incarnation > theirs.incarnation {
        return Err(Refused::new(Reason::Stale, format!("{who} is no longer mounted; the slot has incarnation {}", p.incarnation)));
    }
    match p.key.filter(|_| p.incarnation == theirs.incarnation) {
        None => Ok(false),
        Some(known) if known == *key => Ok(true),
        Some(_) => Err(Refused::new(Reason::Key, format!("the host claims to be {who}, but its key is not in that heartbeat"))),
    }
}

/// An error if the connection ended because of invalid data; `Ok` if it was closed or timed out.
pub(crate) fn report_end(e: io::Error) -> Result<(), Refused> {
    let r = Refused::from(e);
    if matches!(r.reason, Reason::Closed | Reason::Timeout) { Ok(()) } else { Err(r) }
}

fn get_or_insert(table: &mut Table, slot: Slot, incarnation: Incarnation, now: u64) -> &mut Peer {
    if table.get(&slot).is_some_and(|p| p.incarnation < incarnation)
        && let Some(old) = table.remove(&slot)
    {
        old.close_connections();
    }
    table.entry(slot).or_insert_with(|| Peer { incarnation, addrs: Vec::new(), key: None, link: Link::new(now) })
}

fn send_frame(c: &Conn, f: &LinkFrame) {
    match f {
        LinkFrame::Data(n, ack) => c.send(&FrameRef::Data { seq: n.seq, ack: *ack, payload: &n.payload }),
        LinkFrame::Ack(ack) => c.send(&FrameRef::Ack(*ack)),
    }
}

/// Whether the peer's side ended the connection: its process or its kernel. After a time-out or invalid data, this host has ended it.
fn ended_by_peer(e: &std::io::Error) -> bool {
    use std::io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof};
    matches!(e.kind(), UnexpectedEof | ConnectionReset | ConnectionAborted | BrokenPipe)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::ErrorKind::{ConnectionReset, InvalidData, TimedOut, UnexpectedEof};

    /// A closed connection means that the process has ended; silence may mean that it is only stopped.
    #[test]
    fn silence_is_not_a_reset() {
        assert_eq!([ConnectionReset, UnexpectedEof].map(|k| ended_by_peer(&k.into())), [true; 2]);
        assert_eq!([TimedOut, InvalidData].map(|k| ended_by_peer(&k.into())), [false; 2]);
    }
}
