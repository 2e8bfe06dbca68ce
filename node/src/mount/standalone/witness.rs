//! Detects that a LUN has changed since a standalone mount opened it.
//!
//! The first blocks of each LUN hold a superblock, the heartbeat of a repair, the label and the heartbeats of all hosts. A host, a repair
//! and `luna mkfs` all change one of them before they change anything else. An array that replaces the content of the LUN with a later
//! state changes them too.
//!
//! Invariant: [`Witness::verify`] succeeds only on the evidence of a read that began after the call. So whatever the caller has read before
//! the call was read before the first such change.

use luna_format::cluster::{Beat, read_beat, untext};
use luna_format::map::LABEL_BLOCK;
use luna_format::superblock::Superblock;
use luna_format::{BLOCK_BYTES, Block, BlockNo, Slot, VolumeId};
use luna_lun::{AlignedBuf, Disk, LunError, bad_blocks};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Why [`Witness::verify`] failed.
#[derive(Debug)]
pub(super) enum Doubt {
    /// The LUN has changed. The text names it, and the hosts that use it.
    Changed(String),
    /// The LUN could not be read, so it may be unchanged.
    Unreadable(LunError),
}

/// The first blocks of one LUN, as they were at the mount.
pub(super) struct Witness {
    disk: Arc<dyn Disk>,
    volume: VolumeId,
    start: BlockNo,
    beat_start: BlockNo,
    expected: Vec<u8>,
    /// The number of checks that have begun.
    begun: AtomicU64,
    /// Held during a check. The callers that wait for it share the next one.
    checker: Mutex<Checker>,
}

struct Checker {
    /// The number of the last check that found no change.
    passed: u64,
    buffer: AlignedBuf,
}

impl Witness {
    /// Reads the first blocks of `disk`, which is a single LUN.
    pub(super) fn new(disk: Arc<dyn Disk>, volume: VolumeId, sb: &Superblock) -> Result<Self, LunError> {
        // This is block 0 on every volume that mkfs creates. The limit bounds the buffer for any other superblock.
        let start = sb.beat_start.saturating_sub(LABEL_BLOCK + 1);
        let bytes = (sb.beat_start + u64::from(sb.slots) - start) as usize * BLOCK_BYTES;
        let mut expected = vec![0; bytes];
        bad_blocks::read_into(&*disk, &mut expected, start)?;
        let checker = Mutex::new(Checker { passed: 0, buffer: AlignedBuf::new(bytes) });
        Ok(Self { disk, volume, start, beat_start: sb.beat_start, expected, begun: AtomicU64::new(0), checker })
    }

    /// Fails unless the blocks are still the same.
    pub(super) fn verify(&self) -> Result<(), Doubt> {
        let next = self.begun.load(Ordering::SeqCst) + 1;
        let mut checker = self.checker.lock();
        if checker.passed >= next {
            return Ok(());
        }
        let number = self.begun.fetch_add(1, Ordering::SeqCst) + 1;
        let found = &mut checker.buffer.bytes_mut()[..self.expected.len()];
        bad_blocks::read_into(&*self.disk, found, self.start).map_err(Doubt::Unreadable)?;
        if *found != *self.expected {
            return Err(Doubt::Changed(self.describe_change(found)));
        }
        checker.passed = number;
        Ok(())
    }

    /// The heartbeat of each slot at the mount.
    pub(super) fn beats(&self) -> Vec<Option<Beat>> {
        self.beats_in(&self.expected)
    }

    fn beats_in(&self, blocks: &[u8]) -> Vec<Option<Beat>> {
        let beats = blocks.as_chunks().0.iter().skip((self.beat_start - self.start) as usize);
        let parse = |(slot, bytes): (Slot, &[u8; BLOCK_BYTES])| {
            read_beat(&Block(*bytes), self.volume, self.beat_start + u64::from(slot), slot).ok().flatten()
        };
        (0..).zip(beats).map(parse).collect()
    }

    fn describe_change(&self, found: &[u8]) -> String {
        let changed = self.beats_in(found).into_iter().zip(self.beats()).filter(|(now, before)| now != before);
        let hosts: Vec<String> = changed.filter_map(|(now, _)| Some(untext(&now?.name))).filter(|name| !name.is_empty()).collect();
        let lun = self.disk.describe();
        if hosts.is_empty() { format!("{lun} was modified") } else { format!("{lun} was modified by {}", hosts.join(", ")) }
    }
}
