//! Messages through the LUN to hosts without a TCP connection. The caller passes the time, so the simulator runs the same code.
//!
//! Each host has a ring of numbered blocks on the LUN, its mailbox (`ring`). Only this host writes it; the other hosts read it. A slow reader
//! misses blocks that were overwritten, and the unacknowledged messages are then written again.
//!
//! A host that can write a mailbox can also write the volume, so its messages are trusted.
//!
//! Invariant: what is known about a peer belongs to its incarnation, because message numbers start again with each one.

use crate::links::exchange::for_mail;
use crate::links::link::Link;
use crate::links::noise::versions;
use crate::links::refusal::{Reason, Refused};
pub use crate::links::ring::Rings;
use crate::links::ring::{RingReader, RingWriter};
use crate::links::wire::{self, Frame, FrameRef};
use luna_cluster::WireVersions;
use luna_format::{Incarnation, Slot, cluster as fc};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Frames written in one round (a ring has 64 blocks), so that readers can keep up.
const BURST: usize = 24;
/// More than can be written before the oldest one is repeated. The backlog for a host in an outage must not slow down each round.
const MAX_UNACKED: usize = 1200;
/// Messages that are not acknowledged within this time are written again.
const RESEND_MS: u64 = 500;
/// A message begins with these bytes, then its wire version and the incarnations of receiver and sender.
const MAGIC: [u8; 2] = *b"lm";
const HEADER_BYTES: usize = 20;

/// Messages to write into this host's mailbox for one peer.
#[derive(Clone, Debug)]
pub struct Outgoing {
    /// Slot of the peer.
    pub slot: Slot,
    /// Incarnation of the peer.
    pub incarnation: Incarnation,
    /// Number of the last message received from the peer.
    pub ack: u64,
    /// Number and content of the unacknowledged messages, oldest first.
    pub messages: Vec<(u64, Arc<[u8]>)>,
}

impl Outgoing {
    /// What this link has to send.
    pub fn of<C>((slot, incarnation): (Slot, Incarnation), link: &mut Link<C>) -> Self {
        Self {
            slot,
            incarnation,
            ack: link.ack(),
            messages: link.unacked().take(MAX_UNACKED).map(|message| (message.seq, Arc::clone(&message.payload))).collect(),
        }
    }
}

/// A frame from the mailbox of a peer.
#[derive(Debug)]
pub struct Incoming {
    /// Slot of the peer.
    pub slot: Slot,
    /// Incarnation of the peer.
    pub incarnation: Incarnation,
    /// Number of the last message that the peer has received.
    pub ack: u64,
    /// Number and content of a message, unless the frame only acknowledges.
    pub message: Option<(u64, Vec<u8>)>,
}

/// What was written for one peer.
#[derive(Default)]
struct Written {
    /// Number of the last message written.
    upto: u64,
    /// Number of the oldest unacknowledged message, and since when it was written.
    oldest: u64,
    since_ms: Option<u64>,
}

impl Written {
    /// Adds the frames for the messages that are new, or whose acknowledgement is overdue.
    fn add_frames(&mut self, outgoing: &Outgoing, sender: Incarnation, now_ms: u64, frames: &mut Vec<fc::Frame>) {
        let encode =
            |frame: &FrameRef<'_>| fc::frames_of(outgoing.slot, &with_header(outgoing.incarnation, sender, &wire::encode_frame(frame)));
        let oldest = outgoing.messages.first().map_or(u64::MAX, |(seq, _)| *seq);
        if oldest != self.oldest || self.since_ms.is_none_or(|since_ms| now_ms > since_ms + RESEND_MS) {
            // All messages are written again. The first frame carries only the acknowledgement.
            *self = Self { upto: oldest.saturating_sub(1), oldest, since_ms: Some(now_ms) };
            frames.extend(encode(&FrameRef::Ack(outgoing.ack)));
        }
        for (seq, payload) in &outgoing.messages {
            if *seq > self.upto && frames.len() <= BURST {
                self.upto = *seq;
                frames.extend(encode(&FrameRef::Data { seq: *seq, ack: outgoing.ack, payload: &for_mail(payload) }));
            }
        }
    }
}

/// The positions of one incarnation in its own mailbox and in those of its peers.
pub struct Mailboxes {
    rings: Rings,
    slot: Slot,
    incarnation: Incarnation,
    /// `None` until the mailbox is first needed.
    writer: Option<RingWriter>,
    readers: BTreeMap<(Slot, Incarnation), RingReader>,
    written: BTreeMap<(Slot, Incarnation), Written>,
    /// The position of the peer that came first in the last round.
    first_peer: usize,
}

impl Mailboxes {
    /// Does no I/O.
    pub fn new(rings: Rings, (slot, incarnation): (Slot, Incarnation)) -> Self {
        Self { rings, slot, incarnation, writer: None, readers: BTreeMap::new(), written: BTreeMap::new(), first_peer: 0 }
    }

    /// Forgets all peers but these.
    pub fn retain(&mut self, peers: &[(Slot, Incarnation)]) {
        self.readers.retain(|peer, _| peers.contains(peer));
        self.written.retain(|peer, _| peers.contains(peer));
    }

    /// Writes the messages that are new or overdue, if this host has its lease.
    pub fn write(
        &mut self,
        now_ms: u64,
        has_lease: impl FnOnce() -> bool,
        outgoing: impl FnOnce() -> Vec<Outgoing>,
    ) -> luna_lun::Result<()> {
        if self.writer.is_none() {
            self.writer = Some(RingWriter::open(&self.rings, (self.slot, self.incarnation))?);
        }
        let Some(writer) = self.writer.as_mut().filter(|_| has_lease()) else { return Ok(()) };
        writer.write(&self.rings, || {
            let mut frames = Vec::new();
            // The backlog for a host that acknowledges nothing can fill every round, and must not starve the others.
            let mut peers = outgoing();
            self.first_peer = (self.first_peer + 1) % peers.len().max(1);
            peers.rotate_left(self.first_peer);
            for outgoing in peers {
                let written = self.written.entry((outgoing.slot, outgoing.incarnation)).or_default();
                written.add_frames(&outgoing, self.incarnation, now_ms, &mut frames);
            }
            frames
        })
    }

    /// Delivers what a peer has written for this host since the last call, even if a later block cannot be read.
    pub fn read(
        &mut self,
        peer @ (slot, _): (Slot, Incarnation),
        now_ms: u64,
        deliver: impl FnMut(Result<Incoming, Refused>),
    ) -> luna_lun::Result<()> {
        let mut messages = Vec::new();
        let reader = self.readers.entry(peer).or_insert_with(|| RingReader::new(peer));
        let result = reader.read(&self.rings, self.slot, now_ms, &mut messages);
        messages.iter().filter_map(|message| self.decode(slot, message).transpose()).for_each(deliver);
        result
    }

    fn decode(&self, slot: Slot, message: &[u8]) -> Result<Option<Incoming>, Refused> {
        let (receiver, incarnation, mut frame) = split_header(message)?;
        if receiver != self.incarnation {
            return Ok(None);
        }
        Ok(match wire::read_frame(&mut frame) {
            Ok(Frame::Data { seq, ack, payload }) => Some(Incoming { slot, incarnation, ack, message: Some((seq, payload)) }),
            Ok(Frame::Ack(ack)) => Some(Incoming { slot, incarnation, ack, message: None }),
            _ => None,
        })
    }
}

/// Adds the header with wire version and incarnations. It is needed because old messages stay in the ring when hosts restart or upgrade.
fn with_header(to: Incarnation, from: Incarnation, frame: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(frame.len() + HEADER_BYTES);
    out.extend_from_slice(&MAGIC);
    out.extend_from_slice(&(wire::WIRE_VERSION as u16).to_le_bytes());
    out.extend_from_slice(&to.to_le_bytes());
    out.extend_from_slice(&from.to_le_bytes());
    out.extend_from_slice(frame);
    out
}

/// The incarnations of receiver and sender, and the frame. Rejects messages of another wire version before reading further.
fn split_header(m: &[u8]) -> Result<(Incarnation, Incarnation, &[u8]), Refused> {
    let short = || Refused::new(Reason::Malformed, format!("message too short: {} bytes", m.len()));
    let (magic, rest) = m.split_first_chunk::<2>().ok_or_else(short)?;
    let (version, rest) = rest.split_first_chunk::<2>().ok_or_else(short)?;
    let version = if *magic == MAGIC { u16::from_le_bytes(*version) } else { 0 };
    let theirs = WireVersions { min: version, max: version };
    if !theirs.meets(wire::WIRE) {
        return Err(versions(theirs, wire::WIRE));
    }
    let (to, rest) = rest.split_first_chunk::<8>().ok_or_else(short)?;
    let (from, frame) = rest.split_first_chunk::<8>().ok_or_else(short)?;
    Ok((u64::from_le_bytes(*to), u64::from_le_bytes(*from), frame))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_backlog_for_a_silent_peer_does_not_starve_the_others() {
        let rings = Rings { disk: Arc::new(luna_lun::memory::MemoryDisk::new(1 << 20)), volume: [3; 16], start: 0, blocks_per_slot: 64 };
        let backlog =
            |slot, count| Outgoing { slot, incarnation: 1, ack: 0, messages: (1..=count).map(|seq| (seq, [0xff].into())).collect() };
        let mut sender = Mailboxes::new(rings.clone(), (0, 1));
        for now_ms in [0, 50] {
            sender.write(now_ms, || true, || vec![backlog(1, 1000), backlog(2, 1)]).unwrap();
        }
        let mut received = Vec::new();
        Mailboxes::new(rings, (2, 1)).read((0, 1), 100, |frame| received.extend(frame.unwrap().message)).unwrap();
        assert_eq!(received, [(1, vec![0xff])]);
    }

    /// Regression test: hosts without a common version have no TCP connection and use mail, and this host decoded messages of the other
    /// version wrongly.
    #[test]
    fn mail_of_another_wire_version_is_refused() {
        let mail = with_header(7, 8, b"frame");
        assert_eq!(split_header(&mail).unwrap(), (7, 8, &b"frame"[..]));
        (0..HEADER_BYTES).for_each(|n| assert!(split_header(&mail[..n]).is_err()));
        let mut other = mail.clone();
        other[2] += 1;
        assert_eq!(split_header(&other).unwrap_err().reason, Reason::Version);
        // the format before messages had a version
        assert_eq!(split_header(&[&7u64.to_le_bytes()[..], &8u64.to_le_bytes(), b"frame"].concat()).unwrap_err().reason, Reason::Version);
    }
}
