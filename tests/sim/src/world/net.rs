//! The network: connections between processes, and the packets on them.
//!
//! The real [`Link`] decides when to dial, acknowledge, resend, close after silence, and use the mailbox. `node::peers` is not used,
//! because it owns sockets and threads. A connection delivers in order, with a delay. Packets between disconnected hosts are lost. A
//! connection may be reset, with all packets in flight, and sometimes a packet is delivered twice. Two hosts may have several connections
//! at the same time, if both have dialed. The handshake is one step, without authentication.

use super::World;
use super::connections::{Conn, Peer};
use super::event::{Fallible, HostEvent};
use super::machine::Process;
use crate::Broken;
use luna_cluster::{Input, LinkState};
use luna_node::cluster::router::RouterInput;
use luna_node::links::link::{Arrival, Link, LinkFrame};

/// Used for a host that has no slot yet.
const NO_SLOT: u16 = u16::MAX;

fn upsert(p: &mut Process, slot: u16, incarnation: u64, now: u64) -> Vec<u64> {
    let older = p.peers.get(&slot).is_some_and(|old| old.incarnation < incarnation);
    let closed = older.then(|| p.peers.remove(&slot)).flatten().map_or_default(|old| old.link.connections().to_vec());
    p.peers.entry(slot).or_insert_with(|| Peer { incarnation, target: None, link: Link::new(now) });
    closed
}

impl World {
    pub(crate) fn update_peer(&mut self, i: usize, slot: u16, incarnation: u64, addresses: &[String]) {
        let now = self.now;
        let Some(p) = self.hosts[i].process.as_mut().filter(|p| p.identity.is_none_or(|me| me.0 != slot)) else { return };
        let closed = upsert(p, slot, incarnation, now);
        if let (Some(peer), Some(a)) = (p.peers.get_mut(&slot), addresses.first())
            && peer.incarnation == incarnation
        {
            peer.target = a.parse().ok();
        }
        closed.into_iter().for_each(|c| self.reset(c));
    }

    pub(crate) fn remove_peer(&mut self, i: usize, slot: u16, incarnation: u64) {
        let Some(p) = &mut self.hosts[i].process else { return };
        if p.peers.get(&slot).is_some_and(|peer| peer.incarnation <= incarnation)
            && let Some(old) = p.peers.remove(&slot)
        {
            old.link.connections().iter().for_each(|c| self.reset(*c));
        }
    }

    pub(crate) fn remove_all_peers(&mut self, i: usize) {
        let Some(p) = &mut self.hosts[i].process else { return self.reset_all_of(i) };
        let connected: Vec<u16> = p.peers.iter().filter(|(_, peer)| !peer.link.connections().is_empty()).map(|(slot, _)| *slot).collect();
        p.peers.clear();
        connected.into_iter().for_each(|slot| self.report_link(i, slot, LinkState::GivenUp));
        self.reset_all_of(i);
    }

    /// Tells the membership core of host `i` about a connection.
    fn report_link(&mut self, i: usize, slot: u16, now: LinkState) {
        self.later(0, i, HostEvent::Input(Box::new(RouterInput::Cluster(Input::PeerLink { slot, now }))));
    }

    pub(crate) fn reset_all_of(&mut self, i: usize) {
        let mine: Vec<u64> = self.net.conns.iter().filter(|(_, c)| c.ends.iter().any(|e| e.0 == i)).map(|(id, _)| *id).collect();
        mine.into_iter().for_each(|c| self.reset(c));
    }

    /// A connection is lost with all its packets. Both ends notice it a little later.
    pub(crate) fn reset(&mut self, conn: u64) {
        self.end_connection(conn, LinkState::Reset);
    }

    fn end_connection(&mut self, conn: u64, how: LinkState) {
        let Some(c) = self.net.conns.remove(&conn) else { return };
        // No reset crosses a link that is down.
        let how = if self.net.is_unplugged(c.ends[0].0, c.ends[1].0) { LinkState::GivenUp } else { how };
        for (host, life) in c.ends {
            let late = self.rng.u64(0..5);
            if self.hosts[host].life == life {
                self.later(late, host, HostEvent::Closed { conn, how });
            }
        }
    }

    pub(crate) fn closed(&mut self, i: usize, conn: u64, how: LinkState) -> Fallible {
        let now = self.now;
        let Some(p) = &mut self.hosts[i].process else { return Ok(()) };
        let Some((slot, peer)) = p.peers.iter_mut().find(|(_, peer)| peer.link.connections().contains(&conn)) else { return Ok(()) };
        if peer.link.detach(now, |c| *c == conn) {
            let input = RouterInput::Link(*slot, peer.incarnation, how);
            return self.input(i, input);
        }
        Ok(())
    }

    pub(crate) fn send(&mut self, i: usize, to: u16, payload: Vec<u8>) {
        self.report.messages += 1;
        let now = self.now;
        let Some(peer) = self.hosts[i].process.as_mut().and_then(|p| p.peers.get_mut(&to)) else { return };
        let frame = peer.link.send(now, payload);
        if let (Some(conn), Some(frame)) = (peer.link.connections().last().copied(), frame) {
            self.transmit(i, conn, frame);
        }
    }

    fn transmit(&mut self, i: usize, conn: u64, packet: LinkFrame) {
        let (twice, lost) = (self.faults_enabled && self.rng.u16(..) < 600, self.faults_enabled && self.rng.u16(..) < 40);
        let delay = if self.faults_enabled && self.rng.u8(..) < 4 { self.rng.u64(1..100) } else { self.hop() };
        self.measure_frame();
        let Some(c) = self.net.conns.get_mut(&conn) else { return };
        let dir = usize::from(c.ends[0].0 != i);
        let to = c.ends[1 - dir];
        let at = (self.now + delay).max(c.busy_until[dir]);
        c.busy_until[dir] = at;
        if self.net.is_cut(i, to.0) || self.hosts[to.0].life != to.1 {
            return;
        }
        if lost {
            return self.reset(conn);
        }
        if twice {
            self.later(at - self.now, to.0, HostEvent::Frame { conn, packet: packet.clone() });
        }
        self.later(at - self.now, to.0, HostEvent::Frame { conn, packet });
    }

    /// An attempt to connect ends. If it succeeds, both sides have exchanged their hello.
    pub(crate) fn dialed(&mut self, i: usize, slot: u16, incarnation: u64, target: Option<usize>) -> Fallible {
        let now = self.now;
        let mine = self.hosts[i].identity().unwrap_or((NO_SLOT, 0));
        if let Some(peer) = self.hosts[i].process.as_mut().and_then(|p| p.peers.get_mut(&slot)) {
            peer.link.dial_ended(now);
        }
        let Some(j) = target.filter(|j| *j != i) else { return Ok(()) };
        let reachable =
            !self.net.is_cut(i, j) && self.hosts[j].stopped_until <= now && self.hosts[j].identity() == Some((slot, incarnation));
        let known = self.hosts[i].process.as_ref().is_some_and(|p| p.peers.get(&slot).is_some_and(|q| q.incarnation == incarnation));
        if !reachable || !known {
            // The machine of a process that has ended refuses the connection. Some firewalls do that for running processes.
            let has_ended = self.hosts[j].process.is_none() && !self.hosts[j].is_off && self.hosts[j].saved.is_none();
            let says_no = if self.net.is_cut(i, j) { (i + j) % 2 == 1 && !self.net.is_unplugged(i, j) } else { has_ended };
            return if says_no && known {
                self.input(i, RouterInput::Cluster(Input::PeerLink { slot, now: LinkState::Refused }))
            } else {
                Ok(())
            };
        }
        if self.hosts[j].process.as_ref().and_then(|p| p.peers.get(&mine.0)).is_some_and(|peer| peer.link.is_barred(now)) {
            return Ok(());
        }
        self.net.next += 1;
        let conn = self.net.next;
        let ends = [(i, self.hosts[i].life), (j, self.hosts[j].life)];
        self.net.conns.insert(conn, Conn { ends, names: [mine, (slot, incarnation)], busy_until: [0; 2] });
        // Messages from an older incarnation of the slot say nothing about this one (seed 9063 with 8 hosts).
        let any = self.setup.broken == Some(Broken::AcksForAnOlderIncarnation);
        let received = |w: &Self, host: usize, who: (u16, u64)| {
            let peer = w.hosts[host].process.as_ref().and_then(|p| p.peers.get(&who.0));
            peer.filter(|peer| any || peer.incarnation == who.1).map_or(0, |peer| peer.link.received())
        };
        let (theirs, ours) = (received(self, j, mine), received(self, i, (slot, incarnation)));
        if mine.0 != NO_SLOT {
            self.attach(j, mine, ours, conn)?;
        }
        self.attach(i, (slot, incarnation), theirs, conn)
    }

    fn attach(&mut self, i: usize, peer_is: (u16, u64), received: u64, conn: u64) -> Fallible {
        let now = self.now;
        let Some(p) = &mut self.hosts[i].process else { return Ok(()) };
        let is_new = !p.peers.contains_key(&peer_is.0);
        let closed = upsert(p, peer_is.0, peer_is.1, now);
        let Some(peer) = p.peers.get_mut(&peer_is.0).filter(|peer| peer.incarnation == peer_is.1) else {
            self.reset(conn);
            return Ok(());
        };
        let again = peer.link.attach(now, conn, received);
        let first = peer.link.connections().len() == 1;
        closed.into_iter().for_each(|c| self.reset(c));
        again.into_iter().for_each(|n| self.transmit(i, conn, n));
        if first {
            self.input(i, RouterInput::Link(peer_is.0, peer_is.1, LinkState::Up))?;
        }
        if is_new { self.input(i, RouterInput::Cluster(Input::Nudge)) } else { Ok(()) }
    }

    pub(crate) fn frame(&mut self, i: usize, conn: u64, packet: LinkFrame) -> Fallible {
        let Some(c) = self.net.conns.get(&conn) else { return Ok(()) };
        let from = c.names[usize::from(c.ends[0].0 == i)];
        let now = self.now;
        let Some(p) = &mut self.hosts[i].process else { return Ok(()) };
        if from.0 == NO_SLOT {
            let LinkFrame::Data(n, _) = packet else { return Ok(()) };
            return self.input(i, RouterInput::DeliverNonMember(n.payload.to_vec()));
        }
        let Some(peer) = p.peers.get_mut(&from.0).filter(|peer| peer.incarnation == from.1) else {
            self.reset(conn);
            return Ok(());
        };
        peer.link.note_heard(now);
        match packet {
            LinkFrame::Ack(ack) => peer.link.acked(ack),
            LinkFrame::Data(n, ack) => {
                peer.link.acked(ack);
                let arrival = peer.link.arrived(n.seq);
                if let Some(ack) = peer.link.urgent_ack() {
                    self.transmit(i, conn, ack);
                }
                if arrival == Arrival::Deliver {
                    return self.deliver(i, from, &n.payload);
                }
            }
        }
        Ok(())
    }

    pub(super) fn deliver(&mut self, i: usize, from: (u16, u64), payload: &[u8]) -> Fallible {
        if self.setup.broken == Some(Broken::DeliversTwice) && self.rng.u8(0..100) < 3 {
            let late = self.rng.u64(1..100);
            self.later(late, i, HostEvent::Input(Box::new(RouterInput::Deliver(from.0, from.1, payload.to_vec()))));
        }
        self.input(i, RouterInput::Deliver(from.0, from.1, payload.to_vec()))
    }

    /// Periodic work: dials, acknowledges, keeps connections alive, resends, closes silent connections.
    pub(crate) fn maintain_connections(&mut self, i: usize) {
        let now = self.now;
        let Some(p) = &mut self.hosts[i].process else { return };
        let (mut dial, mut frames, mut close, mut links) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        let is_member = p.identity.is_some();
        for (slot, peer) in &mut p.peers {
            let due = peer.link.maintain(now);
            if let Some(conn) = peer.link.connections().last().copied() {
                frames.extend(due.frames.into_iter().map(|f| (conn, f)));
                links.push((*slot, conn, due.is_quiet));
                let is_stalled = due.is_stalled && is_member;
                if due.gives_up || is_stalled {
                    close.extend_from_slice(peer.link.connections());
                }
                if is_stalled {
                    peer.link.bar(now);
                }
            } else if peer.target.is_some() && peer.link.start_dial(now) {
                dial.push((*slot, peer.incarnation, peer.target));
            }
        }
        for (slot, incarnation, target) in dial {
            let late = self.rng.u64(1..10);
            self.later(late, i, HostEvent::Dial { slot, incarnation, target });
        }
        for (slot, conn, is_quiet) in links {
            let is_mute = is_quiet && self.is_unanswered(i, conn);
            let peer = self.hosts[i].process.as_mut().and_then(|p| p.peers.get_mut(&slot));
            if peer.is_some_and(|peer| peer.link.set_mute(is_mute)) {
                self.report_link(i, slot, if is_mute { LinkState::Mute } else { LinkState::Up });
            }
        }
        frames.into_iter().for_each(|(conn, packet)| self.transmit(i, conn, packet));
        close.into_iter().for_each(|c| self.end_connection(c, LinkState::GivenUp));
    }

    /// Whether the kernel at the other end acknowledges nothing. That of a stopped process does.
    fn is_unanswered(&self, i: usize, conn: u64) -> bool {
        let Some(c) = self.net.conns.get(&conn) else { return false };
        let other = c.ends[usize::from(c.ends[0].0 == i)].0;
        let is_busy = self.hosts[other].stopped_until > self.now && self.setup.broken == Some(Broken::TakesBusyForDead);
        self.net.is_cut(i, other) || self.hosts[other].is_off || is_busy
    }

    /// State of the lock manager and of the links of a host, for an error message.
    pub(crate) fn describe_links(&self, i: usize) -> String {
        let Some(p) = &self.hosts[i].process else { return String::new() };
        let line = |(slot, q): (&u16, &Peer)| {
            let (sent, got, open) = (q.link.sent(), q.link.received(), q.link.oldest_unacked());
            format!(
                "to {slot}.{}: sent {sent} unacked from {open:?} received {got} conns {:?} gaps {}",
                q.incarnation,
                q.link.connections(),
                q.link.gaps
            )
        };
        let links: Vec<String> = p.peers.iter().map(line).collect();
        format!("host {i} is {:?}: locks {:?}; {}", p.identity, p.router.dlm().map(luna_dlm::Core::status), links.join("; "))
    }

    /// Whether every process has a connection to each of its peers.
    pub(crate) fn is_fully_connected(&self) -> bool {
        self.hosts
            .iter()
            .flat_map(|host| &host.process)
            .flat_map(|process| process.peers.values())
            .all(|peer| !peer.link.connections().is_empty())
    }
}
