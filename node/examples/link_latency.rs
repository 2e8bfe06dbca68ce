//! Measures messages between two hosts over the loopback device: round trips of 200 bytes, the size of a lock message.
//!
//! ```text
//! cargo run --release -p luna-node --example link_latency [SECONDS] [HOSTS]
//! ```
//!
//! The second host answers at once, as the router does. The first host sends the next message either at once too (`router`), or from
//! another thread that waits for the answer, as an operation waits for a lock (`thread`). At first each host has its own core, as if they
//! were two machines. With HOSTS, all hosts are connected to the first one, and only the threads are counted.

use anyhow::Result;
use luna_cluster::LinkState;
use luna_format::{Incarnation, Slot};
use luna_node::links::noise::Keys;
use luna_node::links::peers::{Events, Peers};
use parking_lot::{Condvar, Mutex};
use rustix::thread::{CpuSet, sched_setaffinity};
use std::collections::BTreeMap;
use std::net::TcpListener;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// Length of a message.
const BYTES: usize = 200;
/// Time to warm up before each measurement.
const WARM_UP: Duration = Duration::from_millis(200);

/// What a host does with a message.
#[derive(Clone, Copy, PartialEq)]
enum Reply {
    /// Send it back.
    Echo,
    /// Note its round trip and send a new one, on the thread that received it.
    Next,
    /// Note its round trip and wake the thread that sends the next one.
    Wake,
}

struct Inbox {
    reply: Reply,
    received: Vec<(Slot, Vec<u8>)>,
    round_trips: Vec<u32>,
    /// Answers that the waiting thread has not seen yet.
    answers: usize,
}

/// The events of one host.
struct Handler {
    start: Instant,
    peers: OnceLock<Arc<Peers>>,
    inbox: Mutex<Inbox>,
    answered: Condvar,
    stop: AtomicBool,
}

impl Handler {
    /// A message that contains the time at which it was sent.
    fn message(&self) -> Vec<u8> {
        let mut m = vec![0; BYTES];
        m[..8].copy_from_slice(&(self.start.elapsed().as_nanos() as u64).to_le_bytes());
        m
    }
}

impl Events for Handler {
    fn deliver(&self, from: Slot, _: Incarnation, payload: Vec<u8>) {
        self.inbox.lock().received.push((from, payload));
    }

    fn link(&self, _: Slot, _: Incarnation, _: LinkState) {}

    fn unknown_host(&self, _: Slot) {}

    fn non_member(&self, _: Vec<u8>) {}

    fn events_ready(&self) {
        let Some(peers) = self.peers.get() else { return };
        let mut inbox = self.inbox.lock();
        let (reply, received) = (inbox.reply, std::mem::take(&mut inbox.received));
        if reply != Reply::Echo {
            for (_, m) in &received {
                let sent = m.first_chunk().map_or(0, |b| u64::from_le_bytes(*b));
                inbox.round_trips.push((self.start.elapsed().as_nanos() as u64 - sent) as u32);
            }
        }
        if reply == Reply::Wake {
            inbox.answers += received.len();
            self.answered.notify_one();
            return;
        }
        drop(inbox);
        for (from, m) in received {
            if !self.stop.load(Ordering::Relaxed) {
                peers.send(from, if reply == Reply::Echo { m } else { self.message() });
            }
        }
    }
}

/// A host with connections and nothing else.
struct Host {
    handler: Arc<Handler>,
    peers: Arc<Peers>,
    addr: String,
    key: [u8; 32],
}

/// Starts a host whose threads, and the calling thread, run only on `core`.
fn start_host(slot: Slot, reply: Reply, core: Option<usize>) -> Result<Host> {
    let mut cores = CpuSet::new();
    (0..CpuSet::MAX_CPU).filter(|n| core.is_none_or(|core| core == *n)).for_each(|n| cores.set(n));
    sched_setaffinity(None, &cores)?;
    let keys = Keys::new([7; 16], &[1; 32])?;
    let key = *keys.public();
    let inbox = Mutex::new(Inbox { reply, received: Vec::new(), round_trips: Vec::new(), answers: 0 });
    let stop = AtomicBool::new(false);
    let handler = Arc::new(Handler { start: Instant::now(), peers: OnceLock::new(), inbox, answered: Condvar::new(), stop });
    let peers = Peers::new(keys, Arc::clone(&handler) as _);
    let _ = handler.peers.set(Arc::clone(&peers));
    peers.set_me(slot, 1);
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let addr = listener.local_addr()?.to_string();
    luna_node::links::network::start(&peers, listener)?;
    let ticking = Arc::clone(&peers);
    std::thread::spawn(move || {
        loop {
            ticking.tick();
            std::thread::sleep(Duration::from_millis(20));
        }
    });
    Ok(Host { handler, peers, addr, key })
}

/// Number of threads of this process with names of Luna, by name.
fn count_threads() -> Result<BTreeMap<String, usize>> {
    let mut counts = BTreeMap::new();
    for entry in std::fs::read_dir("/proc/self/task")? {
        let name = std::fs::read_to_string(entry?.path().join("comm")).unwrap_or_default();
        if name.starts_with("luna") {
            *counts.entry(name.trim().to_owned()).or_default() += 1;
        }
    }
    Ok(counts)
}

/// Processor time of this process in microseconds.
fn cpu_us() -> f64 {
    let t = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    t.tv_sec as f64 * 1e6 + t.tv_nsec as f64 / 1e3
}

/// Exchanges messages for `time`, with `outstanding` of them at once, and prints the round trips.
fn measure(host: &Host, reply: Reply, outstanding: usize, time: Duration) {
    let Host { handler: a, peers, .. } = host;
    a.stop.store(false, Ordering::Relaxed);
    a.inbox.lock().reply = reply;
    (0..outstanding).for_each(|_| peers.send(1, a.message()));
    let run = |time: Duration| {
        let end = Instant::now() + time;
        if reply == Reply::Next {
            return std::thread::sleep(time);
        }
        while Instant::now() < end {
            let mut inbox = a.inbox.lock();
            while inbox.answers == 0 {
                a.answered.wait(&mut inbox);
            }
            let n = std::mem::take(&mut inbox.answers);
            drop(inbox);
            (0..n).for_each(|_| peers.send(1, a.message()));
        }
    };
    run(WARM_UP);
    a.inbox.lock().round_trips.clear();
    let cpu = cpu_us();
    run(time);
    let cpu = cpu_us() - cpu;
    let mut all = std::mem::take(&mut a.inbox.lock().round_trips);
    a.stop.store(true, Ordering::Relaxed);
    std::thread::sleep(Duration::from_millis(50));
    a.inbox.lock().answers = 0;
    all.sort_unstable();
    let at = |part: f64| all.get((all.len() as f64 * part) as usize).map_or(f64::NAN, |ns| f64::from(*ns) / 1e3);
    let name = if reply == Reply::Next { "router" } else { "thread" };
    let (per_second, cpu) = (all.len() as f64 / time.as_secs_f64(), cpu / all.len() as f64);
    println!(
        "{name} outstanding={outstanding:<2} median_us={:<6.1} p99_us={:<6.1} per_second={per_second:<7.0} cpu_us={cpu:.1}",
        at(0.5),
        at(0.99)
    );
}

/// Starts hosts that are all connected to the last one of them. With `own_core`, each host has its own core.
fn start_hosts(hosts: Slot, own_core: bool) -> Result<Vec<Host>> {
    let mut all = Vec::new();
    for slot in (0..hosts).rev() {
        let reply = if slot == 0 { Reply::Next } else { Reply::Echo };
        all.push(start_host(slot, reply, own_core.then_some(usize::from(slot)))?);
    }
    let Some((first, others)) = all.split_last() else { return Ok(all) };
    for (other, slot) in others.iter().rev().zip(1..) {
        first.peers.update_peer(slot, 1, &[], &other.key);
        other.peers.update_peer(0, 1, std::slice::from_ref(&first.addr), &first.key);
    }
    while !(1..hosts).all(|slot| first.peers.is_up(slot)) {
        std::thread::sleep(Duration::from_millis(10));
    }
    std::thread::sleep(Duration::from_millis(100));
    Ok(all)
}

fn main() -> Result<()> {
    let mut args = std::env::args().skip(1);
    let time = Duration::from_secs_f64(args.next().map_or(Ok(2.0), |s| s.parse())?);
    let hosts: Slot = args.next().map_or(Ok(2), |s| s.parse())?;
    if hosts > 2 {
        let _hosts = start_hosts(hosts, false)?;
        println!("hosts={hosts} threads={:?}", count_threads()?);
        return Ok(());
    }
    for own_core in [true, false] {
        let pair = start_hosts(2, own_core)?;
        println!("own_core={own_core} threads={:?}", count_threads()?);
        for outstanding in [1, 32] {
            for reply in [Reply::Next, Reply::Wake] {
                measure(&pair[1], reply, outstanding, time);
            }
        }
        pair.iter().for_each(|host| host.peers.stop());
        std::thread::sleep(Duration::from_millis(300));
    }
    Ok(())
}
