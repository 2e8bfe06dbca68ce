//! Reads the records of a journal while its host writes them, for a check of a mounted volume. Writes nothing.
//!
//! Invariant: a [`Follower`] returns every record from the tail at its start on, once and in order, or says that it has lost track.

use crate::layout::Region;
use crate::replay::{Log, Plan, read_header};
use crate::{ReplayProof, Result, Sequence};
use luna_format::{Block, BlockNo, Slot, VolumeId};
use luna_lun::Disk;
use std::ops::Range;

/// Most polls find little or nothing, so their first request is small.
const FIRST_WINDOW_BLOCKS: u64 = 8;

/// What a poll has found.
pub enum Polled {
    /// The images of the new records, oldest first.
    Images(Vec<(BlockNo, Block)>),
    /// Unread records have been overwritten, or the slot has been mounted, unmounted or recovered.
    LostTrack,
}

/// A position in the journal of one slot.
pub struct Follower {
    region: Region,
    /// The journal as it was at the start, without any record.
    start: Plan,
    next_sequence: Sequence,
    next_position: u64,
}

impl Follower {
    /// Starts at the tail of the journal. Reads only its header.
    pub fn start(disk: &dyn Disk, volume: VolumeId, region: (BlockNo, u64), homes: Range<BlockNo>, slot: Slot) -> Result<Self> {
        let region = Region::new(volume, slot, region);
        let start = Plan::from_header(disk, region, homes, ReplayProof::FirstMount)?;
        Ok(Self { region, next_sequence: start.header.tail_sequence, next_position: start.header.tail, start })
    }

    /// Whether a host was using the journal at the start.
    pub fn is_in_use(&self) -> bool {
        !self.start.is_clean()
    }

    /// The first record that has not been read.
    pub fn next_sequence(&self) -> Sequence {
        self.next_sequence
    }

    /// Reads at least the records that were complete before the call. Beside a fast writer, it stops after one round of the ring.
    pub fn poll(&mut self, disk: &dyn Disk) -> Result<Polled> {
        let mut images = Vec::new();
        let limit = self.next_position + self.region.ring();
        let mut passed_at = None;
        loop {
            if self.is_in_use() {
                self.read_records(disk, limit, &mut images)?;
            }
            // An overwritten record looks like the end of the log. The writer moves the tail before it overwrites one.
            let (_, header) = read_header(disk, &self.region)?;
            if header.state != self.start.header.state || header.incarnation != self.start.header.incarnation {
                return Ok(Polled::LostTrack);
            }
            if header.tail_sequence <= self.next_sequence || self.next_position >= limit {
                return Ok(Polled::Images(images));
            }
            // The record may also have been written and retired since the read, so try it once more.
            if passed_at.replace(self.next_sequence) == Some(self.next_sequence) {
                return Ok(Polled::LostTrack);
            }
        }
    }

    fn read_records(&mut self, disk: &dyn Disk, limit: u64, images: &mut Vec<(BlockNo, Block)>) -> Result<()> {
        let mut log = Log::new(disk, self.region, FIRST_WINDOW_BLOCKS);
        while self.next_position < limit
            && let Some((record, end)) = self.start.record(&mut log, self.next_sequence, self.next_position)?
        {
            images.extend(record);
            self.next_sequence += 1;
            self.next_position = end;
        }
        Ok(())
    }
}
