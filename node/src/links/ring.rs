//! The mailboxes on the LUN: a ring of numbered blocks for each slot. The caller passes the time.
//!
//! Invariants:
//! - A reader follows one incarnation. The ring outlives it, and may have blocks of others with any number.
//! - An incarnation never writes two different blocks with one number. A reader could join parts of different messages.
//! - A block that is lost or unreadable costs only its own messages, which the link sends again.
//! - No content of a ring makes this host panic or allocate memory without limit.

use crate::links::wire::MAX_FRAME;
use luna_format::cluster::{Frame, MailHead, read_mail, seal_mail};
use luna_format::{BLOCK_U64, Block, BlockNo, COUNT_MAX, Incarnation, Slot, VolumeId};
use luna_lun::{Disk, Durability, Result};
use std::collections::VecDeque;
use std::sync::Arc;
use zerocopy::FromZeros;

/// Limit for a message that is assembled from several frames, with room for its headers.
const MAX_MESSAGE_BYTES: usize = MAX_FRAME + 64;
/// After this time, a reader searches the whole ring again for the first block of a peer.
const FIRST_SCAN_MS: u64 = 100;
/// A live peer writes more often than this. If its next block is still missing, the reader searches for a later one.
const RESCAN_MS: u64 = 1000;
/// Each search that finds nothing doubles the interval, up to this. A peer that returns from an outage may have skipped blocks.
const MAX_SCAN_INTERVAL_MS: u64 = 4000;
/// After this many failed writes, a block is skipped.
const MAX_WRITE_ATTEMPTS: u32 = 3;

struct MailBlock {
    head: MailHead,
    frames: Vec<Frame>,
}

/// What a reader has found in a ring.
#[derive(Default)]
pub(super) struct Received {
    pub(super) messages: Vec<Vec<u8>>,
    /// The frames for other hosts, which show who is busy.
    pub(super) for_others: Vec<Frame>,
}

/// The location of all rings.
#[derive(Clone)]
pub struct Rings {
    /// The volume, without the lease gate.
    pub disk: Arc<dyn Disk>,
    /// Its identity.
    pub volume: VolumeId,
    /// The first block of the ring of slot 0.
    pub start: BlockNo,
    /// The length of each ring.
    pub blocks_per_slot: u64,
}

impl Rings {
    fn address(&self, slot: Slot, number: u64) -> BlockNo {
        self.start + u64::from(slot) * self.blocks_per_slot + number % self.blocks_per_slot
    }

    fn open(&self, slot: Slot, number: u64, block: &Block) -> Option<MailBlock> {
        let (head, frames) = read_mail(block, self.volume, self.address(slot, number), slot).ok()??;
        Some(MailBlock { head, frames })
    }

    /// Up to `count` blocks from the position of this number on, as far as one request reaches. They may have other numbers.
    fn read(&self, slot: Slot, number: u64, count: u64) -> Result<impl Iterator<Item = Option<MailBlock>>> {
        let position = number % self.blocks_per_slot;
        let count = count.min(self.blocks_per_slot - position);
        let blocks = luna_lun::bad_blocks::read_blocks(&*self.disk, self.address(slot, position), count)?;
        Ok((position..).zip(blocks).map(move |(position, block)| self.open(slot, position, &block)))
    }

    /// All valid blocks of a ring, ordered by number.
    fn scan(&self, slot: Slot) -> Result<Vec<MailBlock>> {
        let mut valid: Vec<_> = self.read(slot, 0, self.blocks_per_slot)?.flatten().collect();
        valid.sort_by_key(|block| block.head.number);
        Ok(valid)
    }
}

/// The number after which a new incarnation continues.
fn highest_number(blocks: &[MailBlock]) -> u64 {
    blocks.iter().map(|block| block.head.number).filter(|number| *number < COUNT_MAX / 2).max().unwrap_or(0)
}

/// Writes the ring of this host.
pub(super) struct RingWriter {
    slot: Slot,
    /// The header of the last block that was queued.
    head: MailHead,
    unwritten: VecDeque<(BlockNo, Block)>,
    failed_attempts: u32,
}

impl RingWriter {
    /// Continues after the highest number in the ring.
    pub(super) fn open(rings: &Rings, (slot, incarnation): (Slot, Incarnation)) -> Result<Self> {
        let number = highest_number(&rings.scan(slot)?);
        Ok(Self { slot, head: MailHead { incarnation, number, ..MailHead::new_zeroed() }, unwritten: VecDeque::new(), failed_attempts: 0 })
    }

    /// Writes what an earlier call has left over, or else the result of `frames`.
    pub(super) fn write(&mut self, rings: &Rings, frames: impl FnOnce() -> Vec<Frame>) -> Result<()> {
        if self.unwritten.is_empty() {
            self.queue(rings, &frames());
        }
        while let Some((address, block)) = self.unwritten.front() {
            let result = rings.disk.write_at(&block.0, address * BLOCK_U64, Durability::Plain);
            self.failed_attempts += u32::from(result.is_err());
            if result.is_ok() || self.failed_attempts == MAX_WRITE_ATTEMPTS {
                self.unwritten.pop_front();
                self.failed_attempts = 0;
            }
            result?;
        }
        Ok(())
    }

    fn queue(&mut self, rings: &Rings, mut frames: &[Frame]) {
        while !frames.is_empty() {
            self.head.number += 1;
            let address = rings.address(self.slot, self.head.number);
            let (block, packed) = seal_mail(&self.head, frames, rings.volume, address, self.slot, 0);
            self.unwritten.push_back((address, block));
            frames = &frames[packed.max(1)..];
        }
    }
}

/// Reads the ring of one incarnation of a peer.
#[derive(Default)]
pub(super) struct RingReader {
    slot: Slot,
    incarnation: Incarnation,
    /// Number of the next block, or 0 before the first one was found.
    next: u64,
    /// Where the peer will probably write its first block, according to the last scan.
    expected_first: Option<u64>,
    /// How many new blocks the last calls have found. So many are read with one request.
    recent_blocks: u64,
    scan_interval_ms: u64,
    scan_due_ms: u64,
    /// The message whose end was not read yet.
    partial: Vec<u8>,
    /// This message is too long: drop its remaining frames.
    is_skipping: bool,
}

impl RingReader {
    pub(super) fn new((slot, incarnation): (Slot, Incarnation)) -> Self {
        Self { slot, incarnation, ..Self::default() }
    }

    /// Adds what is new to `received`, even if a later block cannot be read.
    pub(super) fn read(&mut self, rings: &Rings, receiver: Slot, now_ms: u64, received: &mut Received) -> Result<()> {
        let before = self.next;
        let followed = self.follow(rings, receiver, received);
        let new_blocks = (self.next - before).min(rings.blocks_per_slot);
        self.recent_blocks = new_blocks.max(self.recent_blocks / 2);
        let is_overdue = new_blocks == 0 && now_ms >= self.scan_due_ms;
        if is_overdue || matches!(followed, Ok(true)) {
            let blocks = rings.scan(self.slot)?;
            self.expected_first = Some(highest_number(&blocks) + 1);
            for block in blocks {
                if self.is_unread(&block) {
                    self.collect(receiver, block, received);
                }
            }
            self.schedule_scan(now_ms, (2 * self.scan_interval_ms).clamp(FIRST_SCAN_MS, MAX_SCAN_INTERVAL_MS));
        }
        if self.next != before {
            self.schedule_scan(now_ms, RESCAN_MS);
        }
        followed.map(drop)
    }

    fn schedule_scan(&mut self, now_ms: u64, interval_ms: u64) {
        self.scan_interval_ms = interval_ms;
        self.scan_due_ms = now_ms + interval_ms;
    }

    fn is_unread(&self, block: &MailBlock) -> bool {
        block.head.incarnation == self.incarnation && block.head.number >= self.next
    }

    /// Reads consecutive blocks. Returns whether the ring has new blocks that only a scan can put in order.
    fn follow(&mut self, rings: &Rings, receiver: Slot, received: &mut Received) -> Result<bool> {
        if self.next == 0 {
            let Some(first) = self.expected_first else { return Ok(false) };
            return Ok(rings.read(self.slot, first, 1)?.flatten().any(|block| self.is_unread(&block)));
        }
        let end = self.next.saturating_add(rings.blocks_per_slot);
        // The request should include the first block that is not written yet, or another one must follow.
        let mut count = self.recent_blocks + self.recent_blocks.div_ceil(2) + 1;
        while self.next < end {
            for block in rings.read(self.slot, self.next, count)? {
                match block.filter(|block| self.is_unread(block)) {
                    Some(block) if block.head.number == self.next => self.collect(receiver, block, received),
                    later => return Ok(later.is_some()),
                }
            }
            count = count.saturating_mul(2);
        }
        Ok(false)
    }

    /// Adds the messages that this block completes.
    fn collect(&mut self, receiver: Slot, block: MailBlock, received: &mut Received) {
        if self.next != block.head.number {
            self.partial = Vec::new();
            self.is_skipping = false;
        }
        self.next = block.head.number.saturating_add(1);
        for frame in block.frames {
            if frame.to != receiver {
                received.for_others.push(frame);
                continue;
            }
            self.is_skipping |= self.partial.len() + frame.bytes.len() > MAX_MESSAGE_BYTES;
            if self.is_skipping {
                self.partial = Vec::new();
            } else {
                self.partial.extend_from_slice(&frame.bytes);
            }
            if !frame.more && !std::mem::take(&mut self.is_skipping) {
                received.messages.push(std::mem::take(&mut self.partial));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use luna_format::cluster::frames_of;
    use luna_lun::faulty::{FaultyDisk, Operation, Verdict};
    use luna_lun::memory::MemoryDisk;
    use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

    const RECEIVER: Slot = 1;

    fn rings(rule: impl Fn(Operation) -> Verdict + Send + Sync + 'static) -> Rings {
        let disk = FaultyDisk::new(Arc::new(MemoryDisk::new(1 << 20)), Box::new(move |_, operation| rule(operation)));
        Rings { disk: Arc::new(disk), volume: [3; 16], start: 0, blocks_per_slot: 64 }
    }

    fn send(writer: &mut RingWriter, rings: &Rings, message: &[u8]) {
        let mut frames = Some(frames_of(RECEIVER, message));
        assert!((0..10).any(|_| writer.write(rings, || frames.take().unwrap_or_default()).is_ok()), "the writer is stuck");
    }

    fn receive(reader: &mut RingReader, rings: &Rings, now_ms: u64) -> Vec<Vec<u8>> {
        let mut received = Received::default();
        let _ = reader.read(rings, RECEIVER, now_ms, &mut received);
        received.messages
    }

    #[test]
    fn a_new_incarnation_is_heard_wherever_it_starts_counting() {
        for (old_blocks, counts_from_one) in [(10, false), (10, true), (1000, false), (1000, true)] {
            let rings = rings(|_| Verdict::Pass);
            let mut old = RingWriter::open(&rings, (0, 1)).unwrap();
            (0..old_blocks).for_each(|_| send(&mut old, &rings, b"old"));
            let mut reader = RingReader::new((0, 2));
            assert!(receive(&mut reader, &rings, 0).is_empty());
            let mut new = RingWriter::open(&rings, (0, 2)).unwrap();
            assert_eq!(new.head.number, old_blocks);
            if counts_from_one {
                new.head.number = 0;
            }
            for byte in 0..100 {
                send(&mut new, &rings, &[byte]);
                assert_eq!(receive(&mut reader, &rings, FIRST_SCAN_MS), [[byte]]);
            }
        }
    }

    #[test]
    fn a_silent_peer_is_rarely_scanned_but_heard_at_once() {
        let scans = Arc::new(AtomicU64::new(0));
        let counted = Arc::clone(&scans);
        let rings = rings(move |operation| {
            counted.fetch_add(u64::from(matches!(operation, Operation::Read { len, .. } if len > BLOCK_U64)), Ordering::SeqCst);
            Verdict::Pass
        });
        let mut reader = RingReader::new((0, 1));
        assert!((0..=75_000).step_by(50).all(|now_ms| receive(&mut reader, &rings, now_ms).is_empty()));
        assert!(scans.load(Ordering::SeqCst) <= 25, "{scans:?}");
        send(&mut RingWriter::open(&rings, (0, 1)).unwrap(), &rings, &[1]);
        assert_eq!(receive(&mut reader, &rings, 75_000), [[1]]);
    }

    #[test]
    fn a_bad_block_costs_only_its_own_message() {
        for fails_reads in [false, true] {
            let is_bad = |offset, len| (offset..offset + len).contains(&(2 * BLOCK_U64));
            let rings = rings(move |operation| match operation {
                Operation::Read { offset, len } if fails_reads && is_bad(offset, len) => Verdict::Fail,
                Operation::Write { offset, len, .. } if !fails_reads && is_bad(offset, len) => Verdict::Fail,
                _ => Verdict::Pass,
            });
            let mut writer = RingWriter::open(&rings, (0, 1)).unwrap();
            let mut reader = RingReader::new((0, 1));
            send(&mut writer, &rings, &[1]);
            assert_eq!(receive(&mut reader, &rings, 0), [[1]]);
            (2..=4).for_each(|byte| send(&mut writer, &rings, &[byte]));
            assert_eq!(receive(&mut reader, &rings, RESCAN_MS), [[3], [4]]);
        }
    }

    #[test]
    fn a_long_message_stays_whole_after_a_failed_write() {
        for verdict in [Verdict::Fail, Verdict::Tear(BLOCK_U64)] {
            let has_failed = AtomicBool::new(false);
            let rings = rings(move |operation| match operation {
                Operation::Write { .. } if !has_failed.swap(true, Ordering::SeqCst) => verdict,
                _ => Verdict::Pass,
            });
            let mut writer = RingWriter::open(&rings, (0, 1)).unwrap();
            let messages = [vec![1; 10_000], vec![2; 10_000]];
            messages.iter().for_each(|message| send(&mut writer, &rings, message));
            assert!(receive(&mut RingReader::new((0, 1)), &rings, 0) == messages);
        }
    }

    #[test]
    fn an_overtaken_reader_continues_with_the_oldest_block() {
        let rings = rings(|_| Verdict::Pass);
        let mut writer = RingWriter::open(&rings, (0, 1)).unwrap();
        let mut reader = RingReader::new((0, 1));
        send(&mut writer, &rings, &[0]);
        assert_eq!(receive(&mut reader, &rings, 0), [[0]]);
        (1..100).for_each(|byte| send(&mut writer, &rings, &[byte]));
        assert_eq!(receive(&mut reader, &rings, 0).concat(), Vec::from_iter(36..100));
    }

    /// A message without an end, and block numbers at the limit: memory is bounded, there is no panic, and the next message is read.
    #[test]
    fn invalid_rings_are_read_with_bounded_memory() {
        let mut reader = RingReader::default();
        let mut received = Received::default();
        let chunk = |more, len: usize| Frame { to: RECEIVER, more, bytes: vec![5; len] };
        let block = |number, frames| MailBlock { head: MailHead { number, ..MailHead::new_zeroed() }, frames };
        for number in 1..=(MAX_MESSAGE_BYTES / (1 << 20) + 9) as u64 {
            reader.collect(RECEIVER, block(number, vec![chunk(true, 1 << 20)]), &mut received);
            assert!(received.messages.is_empty() && reader.partial.len() <= MAX_MESSAGE_BYTES);
        }
        assert!(reader.is_skipping);
        reader.collect(RECEIVER, block(reader.next, vec![chunk(false, 3), chunk(false, 2)]), &mut received);
        assert_eq!(received.messages, [vec![5; 2]]);
        (0..2).for_each(|_| reader.collect(RECEIVER, block(u64::MAX, vec![chunk(false, 1)]), &mut received));
        assert_eq!(received.messages.len(), 3);
    }
}
