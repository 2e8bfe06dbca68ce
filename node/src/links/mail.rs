//! Mail: messages through the LUN to hosts without a TCP connection.
//!
//! Each host has a ring of numbered blocks on the LUN, its mailbox (`ring`). Only this host writes it; the other hosts read it. A slow reader misses
//! blocks that were overwritten; `link` then sends the unacknowledged messages again. While all peers have TCP connections, the thread does
//! no I/O.
//!
//! A host that can write a mailbox can also write the volume, so its messages are trusted.
//!
//! Invariant: what is known about a peer belongs to its incarnation, because message numbers start again with each one.

use crate::links::noise::versions;
use crate::links::peers::{MemberId, Outgoing, Peers};
use crate::links::refusal::{Reason, Refused};
use crate::links::ring::{RingReader, RingWriter, Rings};
use crate::links::wire::{self, Frame, FrameRef};
use luna_cluster::WireVersions;
use luna_format::superblock::Superblock;
use luna_format::{Incarnation, Slot, VolumeId, cluster as fc};
use luna_lun::{Disk, LeaseGate};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// Delay between two rounds while a peer has no TCP connection.
const ROUND: Duration = Duration::from_millis(10);
/// Delay while all peers have TCP connections, and after an error.
const IDLE: Duration = Duration::from_millis(100);
/// Frames written in one round (a ring has 64 blocks), so that readers can keep up.
const BURST: usize = 24;
/// Messages that are not acknowledged within this time are written again.
const RESEND: Duration = Duration::from_millis(500);
/// A connection may be missing because this host's addresses have changed.
const ADDRESS_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// A message begins with these bytes, then its wire version and the incarnations of receiver and sender.
const MAGIC: [u8; 2] = *b"lm";
const HEADER_BYTES: usize = 20;

/// What was written for one peer.
#[derive(Default)]
struct Written {
    /// Number of the last message written.
    upto: u64,
    /// Number of the oldest unacknowledged message, and since when it was written.
    oldest: u64,
    since: Option<Instant>,
}

impl Written {
    /// Adds the frames for the messages that are new, or whose acknowledgement is overdue.
    fn add_frames(&mut self, outgoing: &Outgoing, sender: Incarnation, frames: &mut Vec<fc::Frame>) {
        let encode =
            |frame: &FrameRef<'_>| fc::frames_of(outgoing.slot, &with_header(outgoing.incarnation, sender, &wire::encode_frame(frame)));
        let oldest = outgoing.messages.first().map_or(u64::MAX, |(seq, _)| *seq);
        if oldest != self.oldest || self.since.is_none_or(|since| since.elapsed() > RESEND) {
            // All messages are written again. The first frame carries only the acknowledgement.
            *self = Self { upto: oldest.saturating_sub(1), oldest, since: Some(Instant::now()) };
            frames.extend(encode(&FrameRef::Ack(outgoing.ack)));
        }
        for (seq, payload) in &outgoing.messages {
            if *seq > self.upto && frames.len() <= BURST {
                self.upto = *seq;
                frames.extend(encode(&FrameRef::Data { seq: *seq, ack: outgoing.ack, payload }));
            }
        }
    }
}

/// The thread that writes this host's mailbox and reads those of the peers.
pub struct Mail {
    rings: Rings,
    slots: u32,
    me: MemberId,
    peers: Arc<Peers>,
    gate: Arc<LeaseGate>,
    /// `None` until the mailbox is first needed.
    writer: Option<RingWriter>,
    readers: BTreeMap<MemberId, RingReader>,
    written: BTreeMap<MemberId, Written>,
}

impl Mail {
    /// `me`: slot and incarnation of this host. `disk` must not pass the lease gate; [`Self::run`] checks `gate` before it writes.
    pub fn new(
        disk: Arc<dyn Disk>,
        sb: Superblock,
        volume: VolumeId,
        me: (Slot, Incarnation),
        peers: Arc<Peers>,
        gate: Arc<LeaseGate>,
    ) -> Self {
        let rings = Rings { disk, volume, start: sb.mail_start, blocks_per_slot: sb.mail_blocks };
        Self { rings, slots: sb.slots, me, peers, gate, writer: None, readers: BTreeMap::new(), written: BTreeMap::new() }
    }

    /// Runs until `stop` is set. `pause` sleeps for the given time, or for longer as long as all peers are connected.
    pub fn run(mut self, stop: &AtomicBool, pause: impl Fn(Duration)) {
        let mut has_failed = false;
        let mut addresses_checked_at = Instant::now();
        while !stop.load(Ordering::Acquire) {
            let silent = self.peers.silent();
            self.readers.retain(|peer, _| silent.contains(peer));
            self.written.retain(|peer, _| silent.contains(peer));
            if silent.is_empty() {
                pause(IDLE);
                continue;
            }
            if addresses_checked_at.elapsed() >= ADDRESS_CHECK_INTERVAL {
                addresses_checked_at = Instant::now();
                self.peers.refresh_own_addresses();
            }
            let result = self.round(&silent);
            if let Err(e) = &result {
                if !has_failed {
                    tracing::warn!(error = %e, "exchanging messages through the LUN failed; trying again");
                }
                std::thread::sleep(IDLE);
            }
            has_failed = result.is_err();
            std::thread::sleep(ROUND);
        }
    }

    /// An error in one mailbox does not keep the others from being read.
    fn round(&mut self, silent: &[MemberId]) -> luna_lun::Result<()> {
        let mut result = self.write();
        for peer in silent {
            result = result.and(self.read(*peer));
        }
        result
    }

    /// Writes the unacknowledged messages of all peers without a connection.
    fn write(&mut self) -> luna_lun::Result<()> {
        if self.writer.is_none() {
            self.writer = Some(RingWriter::open(&self.rings, self.me)?);
        }
        let Some(writer) = self.writer.as_mut().filter(|_| self.gate.is_open()) else { return Ok(()) };
        writer.write(&self.rings, || {
            let mut frames = Vec::new();
            for outgoing in self.peers.outgoing() {
                self.written.entry((outgoing.slot, outgoing.incarnation)).or_default().add_frames(&outgoing, self.me.1, &mut frames);
            }
            frames
        })
    }

    /// Reads what a peer has written since the last round.
    fn read(&mut self, peer @ (slot, _): MemberId) -> luna_lun::Result<()> {
        if u32::from(slot) >= self.slots {
            return Ok(());
        }
        let mut messages = Vec::new();
        let reader = self.readers.entry(peer).or_insert_with(|| RingReader::new(peer));
        let result = reader.read(&self.rings, self.me.0, luna_lun::boottime_ms(), &mut messages);
        messages.iter().for_each(|message| self.deliver(slot, message));
        result
    }

    fn deliver(&self, slot: Slot, message: &[u8]) {
        let (to, from, frame) = match split_header(message) {
            Ok(parts) => parts,
            Err(r) => return self.peers.counters.refused.note(&r, &format_args!("the mailbox of slot {slot}")),
        };
        if to != self.me.1 {
            return;
        }
        match wire::read_frame(&mut &frame[..]) {
            Ok(Frame::Data { seq, ack, payload }) => self.peers.incoming(slot, from, ack, vec![(seq, payload)]),
            Ok(Frame::Ack(ack)) => self.peers.incoming(slot, from, ack, Vec::new()),
            _ => {}
        }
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
