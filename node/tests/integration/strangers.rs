//! Connections that must be refused, over real sockets: each is closed in time, gets no information, and is counted with its reason.
#![allow(clippy::unwrap_used)]

use crate::kit::{self, Host, SECRET, VOLUME, Wire, pair, until};
use luna_node::links::noise::{self, Keys, SecureSession};
use luna_node::links::refusal::{Reason, Refused};
use luna_node::links::wire::{self, FrameRef, Hello, WIRE_VERSION};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

fn connect(h: &Host) -> TcpStream {
    let s = TcpStream::connect(&h.addr).unwrap();
    s.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    s
}

/// Reads until the host closes the connection. Returns the bytes received.
fn read_until_closed(mut s: &TcpStream) -> Vec<u8> {
    let mut got = Vec::new();
    match s.read_to_end(&mut got) {
        Ok(_) => got,
        Err(e) if e.kind() == std::io::ErrorKind::ConnectionReset => got,
        Err(e) => panic!("the host did not close the connection: {e}"),
    }
}

fn preamble(version: u32) -> Vec<u8> {
    [&b"luna-lnk"[..], &version.to_le_bytes(), &[0; 4], &VOLUME].concat()
}

fn hello(slot: u16, incarnation: u64) -> Hello {
    Hello { version: WIRE_VERSION, volume: VOLUME, slot, incarnation, to_slot: 0, received: 0 }
}

/// The handshake of a caller that knows the secret and claims to be this slot and incarnation.
fn handshake_as(keys: &Keys, h: &Host, slot: u16, incarnation: u64) -> Result<(TcpStream, SecureSession), Refused> {
    let mut s = connect(h);
    noise::dial(keys, &mut s, &hello(slot, incarnation), |_, k| {
        assert_eq!(*k, h.key);
        Ok(())
    })
    .map(|x| (s, x))
}

#[test]
fn another_secret() {
    let (a, b) = (Host::new(0, 1), Host::with(Some((1, 1)), VOLUME, &[9; 32]));
    a.read_heartbeat_with_address(&b, "");
    b.read_heartbeat(&a);
    a.wait_for_refusal(Reason::Secret);
    b.wait_for_refusal(Reason::Closed);
    assert!(!a.peers.is_up(1) && !b.peers.is_up(0));
    assert_eq!(a.sink.ups.load(Ordering::SeqCst), 0);
}

#[test]
fn another_volume_with_the_same_secret() {
    let (a, b) = (Host::new(0, 1), Host::with(Some((1, 1)), [8; 16], &SECRET));
    a.read_heartbeat_with_address(&b, "");
    b.read_heartbeat(&a);
    a.wait_for_refusal(Reason::Volume);
    b.wait_for_refusal(Reason::Volume);
    assert!(!a.peers.is_up(1) && !b.peers.is_up(0));
}

#[test]
fn another_version_is_told_to_both() {
    let a = Host::new(0, 1);
    let mut s = connect(&a);
    // with the rest of a future handshake behind it
    s.write_all(&[preamble(WIRE_VERSION + 1), vec![1; 90]].concat()).unwrap();
    let mut answer = [0; 16];
    s.read_exact(&mut answer).unwrap();
    assert_eq!(answer[..12], preamble(WIRE_VERSION)[..12], "the answer reply_to which version this host speaks");
    drop(s);
    a.wait_for_refusal(Reason::Version);

    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let b = Host::new(1, 1);
    a.read_heartbeat_with_address(&b, &listener.local_addr().unwrap().to_string());
    let (mut s, _) = listener.accept().unwrap();
    s.write_all(&[preamble(99)[..12].to_vec(), vec![1, 0, 0, 0]].concat()).unwrap();
    a.expect_refusals(Reason::Version, 2);

    let keys = Keys::new(VOLUME, &SECRET).unwrap();
    let mut other: (&[u8], Vec<u8>) = (&[preamble(99)[..12].to_vec(), vec![1, 0, 0, 0]].concat(), Vec::new());
    let r = noise::dial(&keys, &mut Both(&mut other.0, &mut other.1), &hello(1, 1), |_, _| Ok(())).err().unwrap();
    assert!(r.text.contains("99") && r.text.contains(&WIRE_VERSION.to_string()), "{r}");
}

/// Combines a reader and a writer.
struct Both<'a, R, W>(&'a mut R, &'a mut W);

impl<R: Read, W> Read for Both<'_, R, W> {
    fn read(&mut self, b: &mut [u8]) -> std::io::Result<usize> {
        self.0.read(b)
    }
}

impl<R, W: Write> Write for Both<'_, R, W> {
    fn write(&mut self, b: &[u8]) -> std::io::Result<usize> {
        self.1.write(b)
    }
    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[test]
fn invalid_first_messages_are_refused() {
    let a = Host::new(0, 1);
    let reply_to = |bytes: &[u8]| {
        let mut s = connect(&a);
        s.write_all(bytes).unwrap();
        read_until_closed(&s)
    };
    assert_eq!(reply_to(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n"), b"");
    assert_eq!(reply_to(&[0xff; 4096]), b"");
    a.expect_refusals(Reason::NotLuna, 2);
    // a frame of the first version
    assert_eq!(reply_to(&wire::encode_frame(&FrameRef::Hello(&hello(1, 1)))), b"");
    a.expect_refusals(Reason::NotLuna, 3);
    // a valid preamble, then: random bytes, a message that is too long, an empty message
    for rest in [[&[90, 0][..], &[7; 90]].concat(), vec![0xff; 70_000], vec![0, 0]] {
        assert_eq!(reply_to(&[preamble(WIRE_VERSION), rest].concat()), b"", "a caller without the secret must get no reply");
    }
    a.expect_refusals(Reason::Secret, 3);
    // an incomplete preamble, an incomplete message
    for half in [preamble(WIRE_VERSION)[..20].to_vec(), [preamble(WIRE_VERSION), vec![90, 0, 1, 2]].concat()] {
        let mut s = connect(&a);
        s.write_all(&half).unwrap();
        drop(s);
    }
    a.expect_refusals(Reason::Closed, 2);
    assert_eq!((a.sink.count(), a.sink.ups.load(Ordering::SeqCst)), (0, 0));
}

#[test]
fn slow_handshakes_time_out_and_do_not_delay_others() {
    let a = Host::new(0, 1);
    let started = Instant::now();
    let slow: Vec<TcpStream> = (0..20).map(|_| connect(&a)).collect();
    let b = Host::new(1, 1);
    kit::join(&a, &b, None);
    b.peers.send(0, b"in between".to_vec());
    a.sink.wait(1);
    // check this only if the machine was fast enough: after 3 s the slow handshakes time out
    let early = started.elapsed() < Duration::from_secs(2);
    assert!(!early || a.refused(Reason::Timeout) == 0, "the slow handshakes ended too early for this test");
    let bytes = preamble(WIRE_VERSION);
    let mut at = 0;
    // one byte every 250 ms: a time limit for each read would never expire
    while a.refused(Reason::Timeout) < 20 {
        assert!(started.elapsed() < Duration::from_secs(20), "slow handshakes do not time out: {:?}", a.peers.counters.refused.by_name());
        for mut s in &slow {
            let _ = s.write_all(&bytes[at..=at]);
        }
        at = (at + 1).min(bytes.len() - 2);
        std::thread::sleep(Duration::from_millis(250));
    }
    slow.iter().for_each(|s| drop(read_until_closed(s)));
}

#[test]
fn one_address_cannot_use_all_handshakes() {
    let a = Host::new(0, 1);
    let all: Vec<TcpStream> = (0..70).map(|_| connect(&a)).collect();
    a.wait_for_refusal(Reason::Busy);
    drop(all);
    until("the end of all handshakes", || a.refused(Reason::Closed) + a.refused(Reason::Timeout) >= 64);
    let b = Host::new(1, 1);
    kit::join(&a, &b, None);
}

#[test]
fn a_recorded_handshake_is_refused() {
    let wire = Wire::new(|_, _, _| true);
    let (a, b) = pair(Some(&wire));
    b.peers.send(0, b"once".to_vec());
    a.sink.wait(1);
    let recorded = wire.seen.lock().unwrap()[0][0].clone();
    assert!(recorded.len() > 200);
    for _ in 0..3 {
        let mut s = connect(&a);
        s.write_all(&recorded).unwrap();
        read_until_closed(&s);
    }
    a.expect_refusals(Reason::Secret, 3);
    // only the recorded first message: the host replies, waits for the third message and adds no connection
    let mut s = connect(&a);
    s.write_all(&recorded[..32 + 2 + usize::from(recorded[32])]).unwrap();
    s.read_exact(&mut [0; 16]).unwrap();
    assert_eq!(a.peers.links()[0].connections, 1);
    read_until_closed(&s);
    a.expect_refusals(Reason::Timeout, 1);
    assert_eq!((a.sink.count(), a.peers.links()[0].duplicates), (0, 0));
}

#[test]
fn a_host_that_can_only_read_the_lun_cannot_act_as_a_member() {
    let (a, b) = pair(None);
    let reader_keys = Keys::new(VOLUME, &SECRET).unwrap();
    let send_as = |slot, incarnation| {
        let (mut s, mut x) = handshake_as(&reader_keys, &a, slot, incarnation).ok().unwrap();
        let mut out = Vec::new();
        assert!(x.seal.seal(&wire::encode_frame(&FrameRef::Data { seq: 1, ack: 0, payload: b"lies" }), &mut out));
        s.write_all(&out).unwrap();
        read_until_closed(&s);
    };
    send_as(1, 1);
    a.expect_refusals(Reason::Key, 1);
    send_as(1, 0);
    a.expect_refusals(Reason::Stale, 1);
    // a newer incarnation without a heartbeat does not replace the known one
    let before = a.sink.unknown_hosts.load(Ordering::SeqCst);
    send_as(1, 9);
    send_as(5, 1);
    a.expect_refusals(Reason::Unknown, 2);
    assert_eq!(a.sink.unknown_hosts.load(Ordering::SeqCst), before + 2, "the host must read the heartbeats again");
    assert!(handshake_as(&reader_keys, &a, 0, 1).is_err());
    a.expect_refusals(Reason::Place, 1);
    assert_eq!(a.sink.count(), 0);
    b.peers.send(0, b"truth".to_vec());
    assert_eq!(a.sink.wait(1)[0].2, b"truth");

    // such a host cannot accept connections for a member either
    let c = Host::new(3, 1);
    let imposter = Host::new(3, 1);
    b.read_heartbeat_with_address(&c, &imposter.addr);
    imposter.read_heartbeat_with_address(&b, "");
    b.wait_for_refusal(Reason::Key);
    assert!(!b.peers.is_up(3));
}

#[test]
fn a_caller_waits_until_its_heartbeat_was_read() {
    let (a, b) = (Host::new(0, 1), Host::new(1, 1));
    b.read_heartbeat(&a);
    b.peers.send(0, b"early".to_vec());
    until("the caller is reported as unknown", || a.sink.unknown_hosts.load(Ordering::SeqCst) > 0);
    std::thread::sleep(Duration::from_millis(300));
    assert_eq!(a.sink.count(), 0);
    // a view contains the caller, but its heartbeat was not read yet
    a.peers.update_peer(1, 1, &[], &[0; 32]);
    std::thread::sleep(Duration::from_millis(100));
    assert!(!a.peers.is_up(1) && !b.peers.is_up(0));
    a.read_heartbeat(&b);
    assert_eq!(a.sink.wait(1), [(1, 1, b"early".to_vec())]);
    assert_eq!(a.peers.counters.refused.total(), 0);
}

#[test]
fn a_host_without_a_slot_can_request_to_join() {
    let (a, b) = (Host::new(0, 1), Host::with(None, VOLUME, &SECRET));
    b.read_heartbeat(&a);
    b.peers.send(0, b"let me in".to_vec());
    until("the request", || a.sink.non_members.lock().unwrap().first().is_some_and(|m| m == b"let me in"));
    assert_eq!((a.sink.count(), a.peers.links().len()), (0, 0));
    b.wait_for_link(&a);
    // the host has joined: same process, same key
    b.peers.set_me(1, 1);
    a.peers.update_peer(1, 1, &[], &b.key);
    b.read_heartbeat(&a);
    b.peers.send(0, b"I am in".to_vec());
    assert_eq!(a.sink.wait(1), [(1, 1, b"I am in".to_vec())]);
}

/// Its only message is short. Without this limit it could send 32 MiB.
#[test]
fn a_host_without_a_slot_cannot_send_long_messages() {
    let (a, b) = (Host::new(0, 1), Host::with(None, VOLUME, &SECRET));
    b.read_heartbeat(&a);
    b.peers.send(0, vec![7; 100]);
    a.wait_for_refusal(Reason::Malformed);
    assert!(a.sink.non_members.lock().unwrap().is_empty());
}

#[test]
fn invalid_data_from_a_member_closes_the_connection() {
    let a = Host::new(0, 1);
    let keys = Keys::new(VOLUME, &SECRET).unwrap();
    a.peers.update_peer(1, 1, &[], keys.public());
    let nonsense = [
        u32::MAX.to_le_bytes().to_vec(),
        [&(33u32 << 20).to_le_bytes()[..], &[0; 64]].concat(),
        [&4u32.to_le_bytes()[..], &[9, 9, 9, 9]].concat(),
        // a payload with a length of 2^60
        [&14u32.to_le_bytes()[..], &[1, 1, 0, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x0f, 1, 1]].concat(),
    ];
    for (i, bytes) in nonsense.iter().enumerate() {
        let (mut s, mut x) = handshake_as(&keys, &a, 1, 1).ok().unwrap();
        let mut out = Vec::new();
        assert!(x.seal.seal(bytes, &mut out));
        s.write_all(&out).unwrap();
        read_until_closed(&s);
        a.expect_refusals(Reason::Malformed, i as u64 + 1);
    }
    // invalid records: too short, or not encrypted
    for (i, bytes) in [vec![0, 0], vec![16, 0], [&[40, 0][..], &[3; 40]].concat()].iter().enumerate() {
        let (mut s, _) = handshake_as(&keys, &a, 1, 1).ok().unwrap();
        s.write_all(bytes).unwrap();
        read_until_closed(&s);
        a.expect_refusals(Reason::Damaged, i as u64 + 1);
    }
    assert_eq!(a.sink.count(), 0);
}
