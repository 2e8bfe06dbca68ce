//! Handshakes with other hosts: decides which connections are accepted, and gives them to `peers`.
//!
//! If the heartbeat of a connecting host was not read yet, its key is unknown. Then the host waits, because its heartbeat may be new on the
//! LUN.
//!
//! Invariant: a handshake takes at most `HANDSHAKE`, and a message of a host without a slot is never delivered as one of a member.

use crate::links::conn::{self, Conn, Incoming};
use crate::links::dial::{Attempts, DeadlineStream};
use crate::links::noise::{self, LinkKey};
use crate::links::peers::{DialTarget, MemberId, NO_SLOT, Peers, report_end};
use crate::links::question;
use crate::links::refusal::{Reason, Refused};
use crate::links::wire::{Frame, FrameRef, Hello, MAX_FRAME, WIRE_VERSION};
use luna_format::Slot;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::task::yield_now;
use tokio::time::{Instant, timeout, timeout_at};

/// Time limit for a whole handshake.
const HANDSHAKE: Duration = Duration::from_secs(3);
/// Longest frame accepted from a host without a slot. Its only message, `JoinRequest`, needs a few bytes.
const NO_SLOT_FRAME: usize = 64;
/// A host without a slot that is silent for longer is disconnected.
const NO_SLOT_SILENCE: Duration = Duration::from_secs(12);

/// Periodic work: maintains the connections, and connects to the peers without one that works.
pub(crate) fn maintain_links(peers: &Arc<Peers>) {
    for target in peers.maintain_links() {
        let peers = Arc::clone(peers);
        tokio::spawn(async move { connect(&peers, &target).await });
    }
}

/// Tries the addresses of a peer until one has led to it.
///
/// Invariant: a peer has refused only if all its addresses have, because one of them may be a floating address that has moved. Addresses of
/// bridges and containers are the same on many hosts, so one that leads back to this host is not an address of the peer.
async fn connect(peers: &Arc<Peers>, target: &DialTarget) {
    let slot = target.slot;
    let mut refusals = 0;
    let mut own_addresses = 0;
    let mut attempts = Attempts::new(&target.addrs);
    while let Some((address, stream)) = attempts.next().await {
        match stream {
            Ok(stream) => {
                let is_own_address = leads_to_this_host(&stream);
                match greet(peers, stream, target).await {
                    Ok(()) => {
                        peers.dial_reached(slot, target.incarnation, &address);
                        break;
                    }
                    Err(r) => peers.counters.refused.note(&r, &format_args!("slot {slot} at {address}")),
                }
                own_addresses += usize::from(is_own_address);
            }
            Err(e) => {
                tracing::debug!(slot, address, error = %e, "cannot connect to a peer");
                refusals += usize::from(e.kind() == io::ErrorKind::ConnectionRefused);
            }
        }
    }
    if refusals > 0 && refusals + own_addresses == target.addrs.len() {
        peers.dial_refused(slot, target.incarnation);
    }
    peers.dial_ended(slot, target.incarnation);
}

fn leads_to_this_host(stream: &TcpStream) -> bool {
    matches!((stream.local_addr(), stream.peer_addr()), (Ok(local), Ok(remote)) if local.ip() == remote.ip())
}

fn hello(peers: &Peers, to_slot: Slot, received: u64) -> Hello {
    let (slot, incarnation) = peers.member_id();
    Hello { version: WIRE_VERSION, volume: peers.keys.volume(), slot, incarnation, to_slot, received }
}

/// The handshake on a connection that this host has opened.
async fn greet(peers: &Arc<Peers>, mut stream: TcpStream, target: &DialTarget) -> Result<(), Refused> {
    let expected = (target.slot, target.incarnation);
    let mine = hello(peers, target.slot, peers.received_of(target.slot, target.incarnation));
    let until = Instant::now() + HANDSHAKE;
    let mut socket = DeadlineStream::new(&mut stream, until);
    let check = |theirs: &Hello, key: &LinkKey| {
        let found = (theirs.slot, theirs.incarnation);
        if found != expected || theirs.to_slot != mine.slot {
            // usually a host that has restarted at the same address
            return Err(Refused::new(Reason::Place, format!("expected slot and incarnation {expected:?}, found {found:?}")));
        }
        let wrong = || Refused::new(Reason::Key, format!("the host claims to be {found:?}, but its key is not in that heartbeat"));
        if *key == target.key { Ok(()) } else { Err(wrong()) }
    };
    let session = noise::dial_async(&peers.keys, &mut socket, &mine, check).await?;
    let mut theirs = session.theirs.clone();
    let key = session.key;
    let (conn, mut incoming) = conn::new(stream, session);
    // the first frame of the peer means that it accepts this host, and contains the last message number that it has received
    match timeout_at(until, incoming.next(MAX_FRAME)).await.map_err(io::Error::from)?? {
        Frame::Ack(received) => theirs.received = received,
        _ => return Err(Refused::new(Reason::Malformed, "the first frame is not an acknowledgement")),
    }
    establish(peers, (conn, incoming), (theirs, key), (mine.slot, mine.incarnation), Instant::now()).await
}

/// The handshake on an incoming connection.
pub(crate) async fn accept(peers: &Arc<Peers>, mut stream: TcpStream) -> Result<(), Refused> {
    let until = Instant::now() + HANDSHAKE;
    let mut socket = DeadlineStream::new(&mut stream, until);
    let handshake = noise::hear_async(&peers.keys, &mut socket, take_turn(peers)).await?;
    let slot = handshake.claim.slot;
    let incarnation = handshake.claim.incarnation;
    let wanted = handshake.claim.to_slot;
    let me = peers.member_id();
    if question::is_asked(&handshake.claim) && me.0 != NO_SLOT {
        take_turn(peers).await;
        let answer = hello(peers, NO_SLOT, peers.events.last_written_heartbeat_ms());
        return handshake.answer_async(&mut socket, &answer).await.map(drop);
    }
    if wanted != me.0 || slot == me.0 || me.0 == NO_SLOT {
        return Err(Refused::new(Reason::Place, format!("slot {slot} wants slot {wanted}; this host has {}", me.0)));
    }
    take_turn(peers).await;
    let session = handshake.answer_async(&mut socket, &hello(peers, slot, peers.received_of(slot, incarnation))).await?;
    let theirs = session.theirs.clone();
    let key = session.key;
    let (conn, incoming) = conn::new(stream, session);
    if slot == NO_SLOT {
        return serve_non_member(peers, &conn, incoming).await;
    }
    establish(peers, (conn, incoming), (theirs, key), me, until).await
}

/// Waits until the network thread has served all connections since the last handshake went on. The arithmetic of a handshake takes 0.2 ms, so
/// many of them at once would delay the messages of all peers.
async fn take_turn(peers: &Peers) {
    let _turn = peers.handshake_turn.lock().await;
    yield_now().await;
}

/// Adds a connection to its peer after the handshake, and starts the tasks that read and write it. `me`: the identity of this host in the
/// handshake.
async fn establish(
    peers: &Arc<Peers>,
    (conn, mut incoming): (Arc<Conn>, Incoming),
    (theirs, key): (Hello, LinkKey),
    me: MemberId,
    until: Instant,
) -> Result<(), Refused> {
    attach(peers, me, &theirs, &key, &conn, until).await.inspect_err(|_| conn.close())?;
    let peers = Arc::clone(peers);
    let writer = Arc::clone(&conn);
    tokio::spawn(async move { writer.write_backlog().await });
    tokio::spawn(async move { peers.read_frames(&theirs, &conn, &mut incoming).await });
    Ok(())
}

/// Adds a connection to its peer. Before that, waits until the heartbeat of the peer was read; fails at the time `until`.
async fn attach(peers: &Peers, me: MemberId, theirs: &Hello, key: &LinkKey, conn: &Arc<Conn>, until: Instant) -> Result<(), Refused> {
    let mut asked = false;
    loop {
        // before the attempt, so that no notification is missed
        let key_known = peers.key_known.notified();
        if peers.attach(me, theirs, key, conn)? {
            return Ok(());
        }
        if peers.is_stopping() {
            return Err(Refused::new(Reason::Closed, "this host is leaving"));
        }
        if Instant::now() >= until {
            let text = format!("found no heartbeat of slot {} incarnation {}", theirs.slot, theirs.incarnation);
            return Err(Refused::new(Reason::Unknown, text));
        }
        if asked {
            let _ = timeout_at(until, key_known).await;
        } else {
            asked = true;
            peers.events.unknown_host(theirs.slot);
            peers.events.events_ready();
        }
    }
}

/// Reads the messages of a host without a slot, as a part of its handshake, so the number of such hosts is limited. The identity of the
/// host is not proven. But it can only request to join, and it becomes a member only through its heartbeat on the LUN.
async fn serve_non_member(peers: &Peers, conn: &Conn, mut incoming: Incoming) -> Result<(), Refused> {
    conn.send(&FrameRef::Ack(0));
    loop {
        match timeout(NO_SLOT_SILENCE, incoming.next(NO_SLOT_FRAME)).await.unwrap_or_else(|e| Err(e.into())) {
            Ok(Frame::Data { payload, .. }) => {
                peers.events.non_member(payload);
                peers.events.events_ready();
            }
            Ok(_) => {}
            Err(e) => {
                conn.close();
                return report_end(e);
            }
        }
    }
}
