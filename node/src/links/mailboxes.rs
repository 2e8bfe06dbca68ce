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
use crate::links::mail_pace::{MailPace, Traffic};
use crate::links::noise::versions;
use crate::links::refusal::{Reason, Refused};
pub use crate::links::ring::Rings;
use crate::links::ring::{Received, RingReader, RingWriter};
use crate::links::wire::{self, Frame, FrameRef};
use luna_cluster::WireVersions;
use luna_format::{Incarnation, Slot, cluster as fc};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Frames written in one round (a ring has 64 blocks), so that readers can keep up.
const BURST: usize = 24;
/// More frames are written if they are for different peers, and this small together. A coordinator must reach all hosts in one round.
const SMALL_BURST_BYTES: usize = 4 * fc::MAIL_FRAME_BYTES;
/// More than can be written before the oldest one is repeated. The backlog for a host in an outage must not slow down each round.
const MAX_UNACKED: usize = 1200;
/// Messages that are not acknowledged within this time are written again.
const RESEND_MS: u64 = 500;
/// The interval at which all peers get an acknowledgement, in one block. It also shows the readers that they have missed no block.
const ACK_INTERVAL_MS: u64 = 500;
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

    fn encode(&self, sender: Incarnation, frame: &FrameRef<'_>) -> Vec<fc::Frame> {
        fc::frames_of(self.slot, &with_header(self.incarnation, sender, &wire::encode_frame(frame)))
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
    since_ms: u64,
    /// Number of the last message that has been examined for its [`Traffic`].
    examined: u64,
}

impl Written {
    /// Adapts the pace to the messages that have been added since the last call.
    fn examine_new(&mut self, outgoing: &Outgoing, pace: &mut MailPace, now_ms: u64) {
        for (seq, payload) in &outgoing.messages {
            if *seq > self.examined {
                self.examined = *seq;
                pace.note_sent(outgoing.slot, Traffic::of(payload), now_ms);
            }
        }
    }

    /// Goes back to the oldest unacknowledged message if the peer may have missed it. Returns whether it has done so.
    fn rewind_if_due(&mut self, outgoing: &Outgoing, pace: &MailPace, now_ms: u64) -> bool {
        let oldest = outgoing.messages.first().map_or(u64::MAX, |(seq, _)| *seq);
        let has_advanced = std::mem::replace(&mut self.oldest, oldest) != oldest;
        let is_due = if pace.is_partner(outgoing.slot, now_ms) {
            has_advanced || now_ms > self.since_ms + RESEND_MS
        } else {
            // Both the message and its acknowledgement wait for a reader that has backed off.
            !has_advanced && now_ms > self.since_ms + RESEND_MS + 2 * pace.idle_interval_ms()
        };
        if has_advanced || is_due {
            self.since_ms = now_ms;
        }
        if is_due {
            self.upto = 0;
        }
        is_due
    }

    /// Adds the frames for the messages after the last one written.
    fn add_frames(&mut self, outgoing: &Outgoing, sender: Incarnation, frames: &mut Vec<fc::Frame>) {
        let upto = self.upto;
        for (seq, payload) in outgoing.messages.iter().filter(|(seq, _)| *seq > upto).take(BURST) {
            if frames.len() > BURST && frames.iter().map(|frame| frame.bytes.len()).sum::<usize>() > SMALL_BURST_BYTES {
                return;
            }
            self.upto = *seq;
            frames.extend(outgoing.encode(sender, &FrameRef::Data { seq: *seq, ack: outgoing.ack, payload: &for_mail(payload) }));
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
    acks_due_ms: u64,
    pace: MailPace,
}

impl Mailboxes {
    /// Does no I/O.
    pub fn new(rings: Rings, (slot, incarnation): (Slot, Incarnation)) -> Self {
        Self {
            rings,
            slot,
            incarnation,
            writer: None,
            readers: BTreeMap::new(),
            written: BTreeMap::new(),
            first_peer: 0,
            acks_due_ms: 0,
            pace: MailPace::default(),
        }
    }

    /// Sets the peers that have no connection, and forgets all others.
    pub fn set_peers(&mut self, peers: &[(Slot, Incarnation)]) {
        if self.readers.keys().eq(peers) {
            return;
        }
        self.readers = peers.iter().map(|peer| (*peer, self.readers.remove(peer).unwrap_or_else(|| RingReader::new(*peer)))).collect();
        self.pace.set_peers(peers.iter().map(|(slot, _)| *slot));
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
            let mut acks = Vec::new();
            let are_acks_due = now_ms >= self.acks_due_ms;
            if are_acks_due {
                self.acks_due_ms = now_ms + ACK_INTERVAL_MS;
            }
            for outgoing in peers {
                let written = self.written.entry((outgoing.slot, outgoing.incarnation)).or_default();
                written.examine_new(&outgoing, &mut self.pace, now_ms);
                let has_rewound = written.rewind_if_due(&outgoing, &self.pace, now_ms);
                let needs_prompt_ack = has_rewound && self.pace.is_partner(outgoing.slot, now_ms);
                if are_acks_due || needs_prompt_ack {
                    acks.extend(outgoing.encode(self.incarnation, &FrameRef::Ack(outgoing.ack)));
                }
                written.add_frames(&outgoing, self.incarnation, &mut frames);
            }
            frames.append(&mut acks);
            frames
        })
    }

    /// Reads the mailboxes that are due, and delivers what each slot has written for this host. An error in one mailbox does not keep the
    /// others from being read.
    pub fn read(&mut self, now_ms: u64, mut deliver: impl FnMut(Slot, Result<Incoming, Refused>)) -> luna_lun::Result<()> {
        let mut result = Ok(());
        for slot in self.pace.take_due(now_ms) {
            let mut received = Received::default();
            for (_, reader) in self.readers.range_mut((slot, 0)..=(slot, Incarnation::MAX)) {
                result = result.and(reader.read(&self.rings, self.slot, now_ms, &mut received));
            }
            for frame in received.for_others.iter().filter(|frame| is_awaited(&frame.bytes)) {
                self.pace.note_busy(slot, now_ms);
                self.pace.note_busy(frame.to, now_ms);
            }
            for message in &received.messages {
                let Some(incoming) = self.decode(slot, message).transpose() else { continue };
                if let Ok(Incoming { message: Some((_, payload)), .. }) = &incoming {
                    self.pace.note_received(slot, Traffic::of(payload), now_ms);
                }
                deliver(slot, incoming);
            }
        }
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

/// Whether this is a whole message, and an awaited one.
fn is_awaited(message: &[u8]) -> bool {
    let Ok((_, _, mut frame)) = split_header(message) else { return false };
    matches!(wire::read_frame(&mut frame), Ok(Frame::Data { payload, .. }) if Traffic::of(&payload) == Traffic::Awaited)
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
        let mut receiver = Mailboxes::new(rings, (2, 1));
        receiver.set_peers(&[(0, 1)]);
        receiver.read(100, |_, frame| received.extend(frame.unwrap().message)).unwrap();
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
