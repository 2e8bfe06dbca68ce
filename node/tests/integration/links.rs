//! Connections between members, over real sockets: every message arrives once, in order and encrypted, also if the network changes or
//! cuts the data.
#![allow(clippy::unwrap_used)]

use crate::kit::{self, Host, Wire, join, pair, until};
use luna_node::links::refusal::Reason;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Message `n` of thread `t`, with `len` bytes of content.
fn message(t: u8, n: u32, len: usize) -> Vec<u8> {
    let mut m = vec![t];
    m.extend_from_slice(&n.to_le_bytes());
    m.extend((0..len).map(|i| (i as u32 ^ n) as u8));
    m
}

/// Checks that all messages of each thread have arrived, complete and in order.
fn check(got: &[(u16, u64, Vec<u8>)], from: (u16, u64), threads: u8, each: u32, len: impl Fn(u32) -> usize) {
    let mut next = vec![0; usize::from(threads)];
    for (slot, incarnation, m) in got.iter().filter(|g| !g.2.is_empty()) {
        assert_eq!((*slot, *incarnation), from);
        let t = usize::from(m[0]);
        assert_eq!(*m, message(m[0], next[t], len(next[t])), "thread {t}");
        next[t] += 1;
    }
    assert!(next.iter().all(|n| *n == each), "{next:?}");
}

fn lengths(n: u32) -> usize {
    match n {
        7 => 3 << 20,
        11 => 65_519 - 20,
        _ => (n as usize * 977) % 70_000,
    }
}

/// On both hosts, `threads` threads send messages to the other host. Every tenth message is followed by an empty one.
fn exchange(a: &Host, b: &Host, threads: u8, each: u32) {
    std::thread::scope(|s| {
        for (from, to) in [(a, b), (b, a)] {
            for t in 0..threads {
                s.spawn(move || {
                    for n in 0..each {
                        from.peers.send(to.member_id.0, message(t, n, lengths(n)));
                        if n % 10 == 0 {
                            from.peers.send(to.member_id.0, Vec::new());
                        }
                    }
                });
            }
        }
    });
    let all = usize::from(threads) * (each + each.div_ceil(10)) as usize;
    check(&b.sink.wait(all), a.member_id, threads, each, lengths);
    check(&a.sink.wait(all), b.member_id, threads, each, lengths);
}

#[test]
fn messages_of_all_sizes_from_several_threads_arrive() {
    let (a, b) = pair(None);
    exchange(&a, &b, 4, 60);
    until("acknowledgements", || a.peers.links()[0].unacked == 0 && b.peers.links()[0].unacked == 0);
    assert_eq!((a.sink.count(), b.sink.count()), (0, 0), "a message arrived twice");
}

#[test]
fn messages_are_encrypted() {
    let wire = Wire::new(|_, _, _| true);
    let (a, b) = pair(Some(&wire));
    let marker = b"text that must be encrypted.";
    for _ in 0..50 {
        a.peers.send(1, marker.repeat(40));
        b.peers.send(0, marker.repeat(40));
    }
    a.sink.wait(50);
    b.sink.wait(50);
    let seen = wire.seen.lock().unwrap();
    for bytes in seen.iter().flatten() {
        // only the preamble with the volume id is not encrypted
        assert!(!bytes.windows(8).any(|w| marker.windows(8).any(|m| m == w)), "a message was not encrypted");
        for hidden in [&kit::SECRET[..8], &a.key[..8], &b.key[..8]] {
            assert!(!bytes.windows(8).any(|w| w == hidden));
        }
    }
    assert!(seen.iter().flatten().map(Vec::len).sum::<usize>() > 100 * 40 * marker.len(), "the proxy did not record all messages");
}

/// Sends messages through a proxy that damages the first connections after the handshake. `reason`: what the receiver must count.
fn through_a_bad_wire(reason: Option<Reason>, tamper: impl Fn(u64, u64, &mut Vec<u8>) -> bool + Send + Sync + 'static) {
    let wire = Wire::new(tamper);
    let (a, b) = pair(Some(&wire));
    exchange(&a, &b, 2, 40);
    assert!(wire.seen.lock().unwrap().len() > 1, "the connection was not replaced");
    if let Some(r) = reason {
        a.wait_for_refusal(r);
    }
    until("acknowledgements", || b.peers.links()[0].unacked == 0);
    assert_eq!((a.sink.count(), b.sink.count()), (0, 0), "a message arrived twice");
}

#[test]
fn a_flipped_bit_ends_the_connection_and_loses_nothing() {
    through_a_bad_wire(Some(Reason::Damaged), |conn, at, chunk| {
        if conn < 3 && at > 50_000 * (conn + 1) {
            let middle = chunk.len() / 2;
            chunk[middle] ^= 4;
        }
        true
    });
}

#[test]
fn a_cut_in_the_middle_of_a_record_loses_nothing() {
    through_a_bad_wire(None, |conn, at, chunk| {
        if conn < 4 && at > 30_000 * (conn + 1) {
            chunk.truncate(chunk.len() / 2);
            return false;
        }
        true
    });
}

#[test]
fn repeated_records_end_the_connection_and_no_message_arrives_twice() {
    let hits = Arc::new(AtomicU64::new(0));
    let h = Arc::clone(&hits);
    through_a_bad_wire(Some(Reason::Damaged), move |conn, at, chunk| {
        if conn < 2 && at > 60_000 && h.fetch_add(1, Ordering::SeqCst) < 2 {
            *chunk = chunk.repeat(2);
        }
        true
    });
    assert!(hits.load(Ordering::SeqCst) >= 2);
}

#[test]
fn a_new_incarnation_replaces_the_old_one() {
    let a = Host::new(0, 1);
    let old = Host::new(1, 1);
    join(&a, &old, None);
    old.peers.send(0, b"old".to_vec());
    assert_eq!(a.sink.wait(1)[0].1, 1);
    let new = Host::new(1, 2);
    join(&a, &new, None);
    new.peers.send(0, b"new".to_vec());
    a.peers.send(1, b"hello".to_vec());
    assert_eq!(a.sink.wait(1), [(1, 2, b"new".to_vec())]);
    assert_eq!(new.sink.wait(1), [(0, 1, b"hello".to_vec())]);
    // the old incarnation keeps trying to connect
    a.wait_for_refusal(Reason::Stale);
    assert!(!old.peers.is_up(0));
}
