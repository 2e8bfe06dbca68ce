//! Test support for connections between hosts: hosts with real sockets on the loopback address, and a proxy that can read, change and cut
//! what they send.
//!
//! Every wait has a time limit, and its error names what was expected.
#![allow(unreachable_pub, clippy::unwrap_used)]

use luna_cluster::LinkState;
use luna_format::{Incarnation, Slot, VolumeId};
use luna_node::links::noise::{Keys, LinkKey};
use luna_node::links::peers::{Events, Peers};
use luna_node::links::refusal::Reason;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};

/// Volume id in all tests.
pub const VOLUME: VolumeId = [7; 16];
/// Secret on the LUN of this volume.
pub const SECRET: [u8; 32] = [0x5e; 32];

/// Waits until `condition` is true; panics with `what` after 30 s.
pub fn until(what: &str, condition: impl FnMut() -> bool) {
    luna_wait::wait_until(what, Duration::from_secs(30), condition).expect("in time");
}

/// The host that sends messages back, and the messages to send.
type Echo = (Arc<Peers>, Vec<(Slot, Vec<u8>)>);

/// Stores the events of a host.
#[derive(Default)]
pub struct Sink {
    got: Mutex<Vec<(Slot, Incarnation, Vec<u8>)>>,
    bell: Condvar,
    /// Messages from hosts without a slot.
    pub non_members: Mutex<Vec<Vec<u8>>>,
    /// How often the first connection to a peer was made.
    pub ups: AtomicU64,
    /// How often an unknown host connected.
    pub unknown_hosts: AtomicU64,
    echo: Mutex<Option<Echo>>,
}

impl Sink {
    /// Sends all messages back from now on; `None` ends this.
    pub fn echo(&self, peers: Option<Arc<Peers>>) {
        *self.echo.lock().unwrap() = peers.map(|p| (p, Vec::new()));
    }

    /// Number of messages received since the last [`Self::wait`].
    pub fn count(&self) -> usize {
        self.got.lock().unwrap().len()
    }

    /// Waits for `n` messages. Returns all messages received.
    pub fn wait(&self, n: usize) -> Vec<(Slot, Incarnation, Vec<u8>)> {
        let mut got = self.got.lock().unwrap();
        let end = Instant::now() + Duration::from_mins(1);
        while got.len() < n {
            assert!(Instant::now() < end, "received only {} of {n} messages", got.len());
            got = self.bell.wait_timeout(got, Duration::from_secs(1)).unwrap().0;
        }
        got.drain(..).collect()
    }
}

impl Events for Sink {
    fn deliver(&self, from: Slot, incarnation: Incarnation, payload: Vec<u8>) {
        if let Some((_, todo)) = &mut *self.echo.lock().unwrap() {
            todo.push((from, payload.clone()));
        }
        self.got.lock().unwrap().push((from, incarnation, payload));
        self.bell.notify_all();
    }
    fn link(&self, _: Slot, _: Incarnation, now: LinkState) {
        self.ups.fetch_add(u64::from(now == LinkState::Up), Ordering::SeqCst);
    }
    fn unknown_host(&self, _: Slot) {
        self.unknown_hosts.fetch_add(1, Ordering::SeqCst);
    }
    fn non_member(&self, payload: Vec<u8>) {
        self.non_members.lock().unwrap().push(payload);
    }
    fn events_ready(&self) {
        let mine = match &mut *self.echo.lock().unwrap() {
            Some((peers, todo)) => (Arc::clone(peers), std::mem::take(todo)),
            None => return,
        };
        mine.1.into_iter().for_each(|(to, m)| mine.0.send(to, m));
    }
}

/// A host that has only connections.
pub struct Host {
    /// The part under test.
    pub peers: Arc<Peers>,
    /// The events of `peers`.
    pub sink: Arc<Sink>,
    /// Address of its listener.
    pub addr: String,
    /// The public key in its heartbeat.
    pub key: LinkKey,
    /// Slot and incarnation.
    pub member_id: (Slot, Incarnation),
    over: Arc<AtomicBool>,
}

impl Host {
    /// A member of [`VOLUME`].
    pub fn new(slot: Slot, incarnation: Incarnation) -> Self {
        Self::with(Some((slot, incarnation)), VOLUME, &SECRET)
    }

    /// A host with these properties. Without a `member_id` it has no slot.
    pub fn with(member_id: Option<(Slot, Incarnation)>, volume: VolumeId, secret: &[u8; 32]) -> Self {
        let keys = Keys::new(volume, secret).unwrap();
        let (key, sink) = (*keys.public(), Arc::new(Sink::default()));
        let peers = Peers::new(keys, Arc::clone(&sink) as _);
        if let Some((s, i)) = member_id {
            peers.set_me(s, i);
        }
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        luna_node::links::network::start(&peers, listener).unwrap();
        let over = Arc::new(AtomicBool::new(false));
        let (p, o) = (Arc::clone(&peers), Arc::clone(&over));
        std::thread::spawn(move || {
            while !o.load(Ordering::SeqCst) {
                p.tick();
                std::thread::sleep(Duration::from_millis(10));
            }
        });
        Self { peers, sink, addr, key, member_id: member_id.unwrap_or((Slot::MAX, 0)), over }
    }

    /// Tells this host what is in the heartbeat of `other`.
    pub fn read_heartbeat(&self, other: &Self) {
        self.read_heartbeat_with_address(other, &other.addr);
    }

    /// [`Self::read_heartbeat`] with another address. With an empty one, this host does not connect, but accepts a connection.
    pub fn read_heartbeat_with_address(&self, other: &Self, addr: &str) {
        let addrs = if addr.is_empty() { vec![] } else { vec![addr.to_owned()] };
        self.peers.update_peer(other.member_id.0, other.member_id.1, &addrs, &other.key);
    }

    /// Waits for a connection to `other`.
    pub fn wait_for_link(&self, other: &Self) {
        until("a link", || self.peers.is_up(other.member_id.0));
    }

    /// Number of connections refused for this reason.
    pub fn refused(&self, reason: Reason) -> u64 {
        self.peers.counters.refused.of(reason)
    }

    /// Waits for a connection refused for this reason.
    pub fn wait_for_refusal(&self, reason: Reason) {
        until(&format!("a refusal for {reason:?}"), || self.refused(reason) > 0);
    }

    /// Waits until `n` connections were refused for this reason; fails if there are more. The count changes after the connection is closed.
    pub fn expect_refusals(&self, reason: Reason, n: u64) {
        until(&format!("{n} refusals for {reason:?}"), || self.refused(reason) >= n);
        assert_eq!(self.refused(reason), n, "{:?}", self.peers.counters.refused.by_name());
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        self.over.store(true, Ordering::SeqCst);
        self.sink.echo(None);
        self.peers.stop();
    }
}

/// Two connected hosts. With a `wire`, the second host connects to the first one through it.
pub fn pair(wire: Option<&Wire>) -> (Host, Host) {
    let (a, b) = (Host::new(0, 1), Host::new(1, 1));
    join(&a, &b, wire);
    (a, b)
}

/// Connects two existing hosts, as [`pair`] does.
pub fn join(a: &Host, b: &Host, wire: Option<&Wire>) {
    match wire {
        Some(w) => {
            w.to(&a.addr);
            a.read_heartbeat_with_address(b, "");
            b.read_heartbeat_with_address(a, &w.addr);
        }
        None => {
            a.read_heartbeat(b);
            b.read_heartbeat(a);
        }
    }
    a.wait_for_link(b);
    b.wait_for_link(a);
}

/// Changes the bytes of one direction. Arguments: number of the connection, position of the bytes, and the bytes. False cuts the
/// connection.
pub type Tamper = dyn Fn(u64, u64, &mut Vec<u8>) -> bool + Send + Sync;

/// A TCP proxy that records and changes what it forwards.
pub struct Wire {
    /// Address of the proxy.
    pub addr: String,
    target: Arc<Mutex<String>>,
    /// All bytes of each connection: from the caller, and to the caller.
    pub seen: Arc<Mutex<Vec<[Vec<u8>; 2]>>>,
}

impl Wire {
    /// A proxy that applies `tamper` to what the caller sends.
    pub fn new(tamper: impl Fn(u64, u64, &mut Vec<u8>) -> bool + Send + Sync + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        let (target, seen) = (Arc::new(Mutex::new(String::new())), Arc::new(Mutex::new(Vec::<[Vec<u8>; 2]>::new())));
        let (t, s, tamper) = (Arc::clone(&target), Arc::clone(&seen), Arc::new(tamper) as Arc<Tamper>);
        std::thread::spawn(move || {
            for caller in listener.incoming().flatten() {
                let to = t.lock().unwrap().clone();
                let Ok(there) = TcpStream::connect(to) else { continue };
                let n = s.lock().unwrap().len();
                s.lock().unwrap().push([Vec::new(), Vec::new()]);
                let (c2, t2) = (caller.try_clone().unwrap(), there.try_clone().unwrap());
                let (sa, sb, tamper) = (Arc::clone(&s), Arc::clone(&s), Arc::clone(&tamper));
                std::thread::spawn(move || {
                    carry(&caller, &there, |b, at| (sa.lock().unwrap()[n][0].extend(&*b), tamper(n as u64, at, b)).1)
                });
                std::thread::spawn(move || carry(&t2, &c2, |b, _| (sb.lock().unwrap()[n][1].extend(&*b), true).1));
            }
        });
        Self { addr, target, seen }
    }

    /// Sets the address to which the proxy connects.
    pub fn to(&self, addr: &str) {
        *self.target.lock().unwrap() = addr.to_owned();
    }
}

fn carry(mut from: &TcpStream, mut to: &TcpStream, mut each: impl FnMut(&mut Vec<u8>, u64) -> bool) {
    let (mut buf, mut at) = (vec![0; 16 << 10], 0);
    while let Ok(n @ 1..) = from.read(&mut buf) {
        let mut chunk = buf[..n].to_vec();
        let on = each(&mut chunk, at);
        at += n as u64;
        if to.write_all(&chunk).is_err() || !on {
            break;
        }
    }
    let _ = from.shutdown(Shutdown::Both);
    let _ = to.shutdown(Shutdown::Both);
}
