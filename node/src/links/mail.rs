//! Mail: messages through the LUN to hosts without a TCP connection.
//!
//! Each host has a ring of numbered blocks on the LUN, its mailbox. Only this host writes it; the other hosts read it. A slow reader misses
//! blocks that were overwritten; `link` then sends the unacknowledged messages again. While all peers have TCP connections, the thread does
//! no I/O.
//!
//! A host that can write a mailbox can also write the volume, so its messages are trusted. But no content of a mailbox makes this host
//! panic or allocate memory without limit.

use crate::links::noise::versions;
use crate::links::peers::Peers;
use crate::links::refusal::{Reason, Refused};
use crate::links::wire::{self, Frame, FrameRef};
use luna_cluster::WireVersions;
use luna_format::cluster::MailHead;
use luna_format::superblock::Superblock;
use luna_format::{BLOCK_U64, Block, Incarnation, MAX_SLOTS, Slot, VolumeId, cluster as fc};
use luna_lun::{Disk, Durability, LeaseGate};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use zerocopy::FromZeros;

/// Delay between two rounds while a peer has no TCP connection.
const ROUND: Duration = Duration::from_millis(10);
/// Delay while all peers have TCP connections, and after an error.
const IDLE: Duration = Duration::from_millis(100);
/// Frames written in one round (a ring has 64 blocks), so that readers can keep up.
const BURST: usize = 24;
/// Messages that are not acknowledged within this time are written again.
const RESEND: Duration = Duration::from_millis(500);
/// Limit for a message that is assembled from several frames.
const MAX_MESSAGE: usize = HEADER_BYTES + 4 + wire::MAX_FRAME;
/// A message begins with these bytes, then its wire version and the incarnations of receiver and sender.
const MAGIC: [u8; 2] = *b"lm";
const HEADER_BYTES: usize = 20;

/// Read position in the ring of a peer.
#[derive(Default)]
struct RingCursor {
    incarnation: Incarnation,
    /// Number of the next block.
    next: u64,
    /// The message whose end was not read yet.
    partial: Vec<u8>,
    /// This message is too long: drop its remaining frames.
    skipping: bool,
}

impl RingCursor {
    /// Adds the frames of one block. Returns the messages that are complete.
    fn collect(&mut self, me: Slot, head: &MailHead, frames: &[fc::Frame]) -> Vec<Vec<u8>> {
        if self.incarnation != head.incarnation || self.next != head.number {
            self.partial = Vec::new();
            self.skipping = false;
            self.incarnation = head.incarnation;
        }
        self.next = head.number.saturating_add(1);
        let mut complete = Vec::new();
        for f in frames.iter().filter(|f| f.to == me) {
            self.skipping |= self.partial.len() + f.bytes.len() > MAX_MESSAGE;
            if self.skipping {
                self.partial = Vec::new();
            } else {
                self.partial.extend_from_slice(&f.bytes);
            }
            if !f.more && !std::mem::take(&mut self.skipping) {
                complete.push(std::mem::take(&mut self.partial));
            }
        }
        complete
    }
}

/// What was written for one peer.
#[derive(Default)]
struct Written {
    /// Number of the last message written.
    upto: u64,
    /// Number of the oldest unacknowledged message, and since when it was written.
    oldest: u64,
    since: Option<Instant>,
}

/// The thread that writes this host's mailbox and reads those of the peers.
pub struct Mail {
    disk: Arc<dyn Disk>,
    sb: Superblock,
    volume: VolumeId,
    me: (Slot, Incarnation),
    peers: Arc<Peers>,
    gate: Arc<LeaseGate>,
    /// Number of the last block written.
    number: u64,
    cursors: BTreeMap<Slot, RingCursor>,
    written: BTreeMap<Slot, Written>,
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
        Self { disk, sb, volume, me, peers, gate, number: 0, cursors: BTreeMap::new(), written: BTreeMap::new() }
    }

    /// Runs until `stop` is set. `pause` sleeps for the given time, or for longer as long as all peers are connected.
    pub fn run(mut self, stop: &AtomicBool, pause: impl Fn(Duration)) {
        let mut has_failed = false;
        while !stop.load(Ordering::Acquire) {
            let silent = self.peers.silent();
            if silent.is_empty() {
                self.cursors.clear();
                self.written.clear();
                pause(IDLE);
                continue;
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

    fn round(&mut self, silent: &[Slot]) -> luna_lun::Result<()> {
        if self.gate.is_open() {
            self.write()?;
        }
        for slot in silent {
            self.read(*slot)?;
        }
        Ok(())
    }

    fn block_of(&self, slot: Slot, number: u64) -> u64 {
        self.sb.mail_start + u64::from(slot) * self.sb.mail_blocks + number % self.sb.mail_blocks.max(1)
    }

    /// Writes the unacknowledged messages of all peers without a connection.
    fn write(&mut self) -> luna_lun::Result<()> {
        let mut frames = Vec::new();
        for o in self.peers.outgoing() {
            let w = self.written.entry(o.slot).or_default();
            let oldest = o.messages.first().map_or(u64::MAX, |m| m.0);
            if oldest != w.oldest {
                w.oldest = oldest;
                w.since = None;
            }
            let now = Instant::now();
            if w.since.is_none_or(|t| now.duration_since(t) > RESEND) {
                // first time, or not acknowledged: write all messages again. The first frame carries only the acknowledgement
                w.since = Some(now);
                w.upto = oldest.saturating_sub(1);
                let ack = wire::encode_frame(&FrameRef::Ack(o.ack));
                frames.extend(fc::frames_of(o.slot, &with_header(o.incarnation, self.me.1, &ack)));
            }
            for (seq, payload) in &o.messages {
                if *seq <= w.upto {
                    continue;
                }
                if frames.len() > BURST {
                    break;
                }
                w.upto = *seq;
                let data = wire::encode_frame(&FrameRef::Data { seq: *seq, ack: o.ack, payload });
                frames.extend(fc::frames_of(o.slot, &with_header(o.incarnation, self.me.1, &data)));
            }
        }
        let mut rest = &frames[..];
        while !rest.is_empty() {
            self.number += 1;
            let mut head = MailHead::new_zeroed();
            head.incarnation = self.me.1;
            head.number = self.number;
            let at = self.block_of(self.me.0, self.number);
            let (block, packed) = fc::seal_mail(&head, rest, self.volume, at, self.me.0, 0);
            self.disk.write_at(&block.0, at * BLOCK_U64, Durability::Plain)?;
            rest = &rest[packed.max(1).min(rest.len())..];
        }
        Ok(())
    }

    /// Reads what a peer has written since the last round.
    fn read(&mut self, slot: Slot) -> luna_lun::Result<()> {
        if slot >= MAX_SLOTS || u32::from(slot) >= self.sb.slots {
            return Ok(());
        }
        let known = self.cursors.get(&slot).map(|c| c.next);
        let found = match known {
            Some(next) if next > 0 => self.read_from(slot, next)?,
            _ => self.read_ring(slot)?,
        };
        for (head, frames) in found {
            self.deliver_complete(slot, &head, &frames);
        }
        Ok(())
    }

    /// The blocks from number `next` on that are written already.
    fn read_from(&self, slot: Slot, next: u64) -> luna_lun::Result<Vec<(MailHead, Vec<fc::Frame>)>> {
        let mut out = Vec::new();
        let mut b = Block::zeroed();
        for number in next..next.saturating_add(self.sb.mail_blocks) {
            let at = self.block_of(slot, number);
            self.disk.read_at(&mut b.0, at * BLOCK_U64)?;
            match fc::read_mail(&b, self.volume, at, slot) {
                Ok(Some((head, frames))) if head.number == number => out.push((head, frames)),
                // the writer has overwritten unread blocks: continue with all blocks in the ring
                Ok(Some((head, _))) if head.number > number => return self.read_ring(slot),
                _ => break,
            }
        }
        Ok(out)
    }

    /// All blocks in the ring, oldest first.
    fn read_ring(&self, slot: Slot) -> luna_lun::Result<Vec<(MailHead, Vec<fc::Frame>)>> {
        let start = self.block_of(slot, 0);
        let mut blocks = Block::zeroed_vec(self.sb.mail_blocks as usize);
        for (i, b) in blocks.iter_mut().enumerate() {
            self.disk.read_at(&mut b.0, (start + i as u64) * BLOCK_U64)?;
        }
        let each = blocks.iter().enumerate().filter_map(|(i, b)| fc::read_mail(b, self.volume, start + i as u64, slot).ok().flatten());
        let mut all: Vec<_> = each.collect();
        let newest = all.iter().map(|(h, _)| h.incarnation).max().unwrap_or(0);
        all.retain(|(h, _)| h.incarnation == newest);
        all.sort_by_key(|(h, _)| h.number);
        Ok(all)
    }

    fn deliver_complete(&mut self, slot: Slot, head: &MailHead, frames: &[fc::Frame]) {
        let complete = self.cursors.entry(slot).or_default().collect(self.me.0, head, frames);
        for m in complete {
            self.deliver(slot, &m);
        }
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

    /// A message without an end, and block numbers at the limit: memory is bounded, there is no panic, and the next message is read.
    #[test]
    fn invalid_rings_are_read_with_bounded_memory() {
        let mut b = RingCursor::default();
        let mut head = MailHead::new_zeroed();
        let chunk = |more, n: usize| fc::Frame { to: 1, more, bytes: vec![5; n] };
        for number in 1..=(MAX_MESSAGE / (1 << 20) + 9) as u64 {
            head.number = number;
            assert!(b.collect(1, &head, &[chunk(true, 1 << 20)]).is_empty());
            assert!(b.partial.len() <= MAX_MESSAGE);
        }
        assert!(b.skipping);
        head.number += 1;
        assert_eq!(b.collect(1, &head, &[chunk(false, 3), chunk(false, 2)]), [vec![5; 2]]);
        head.number = u64::MAX;
        assert_eq!(b.collect(1, &head, &[chunk(false, 1)]).len(), 1);
        assert_eq!(b.collect(1, &head, &[chunk(false, 1)]).len(), 1);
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
