//! Proves that a LUN still has what a former member knew to be on it. An array may have reverted the LUN while that host had no daemon.
//!
//! Invariant: a footprint passes only if the log has its record, with the same hash. The length of a log proves nothing, because hosts may have
//! added other records after the revert.

use crate::types::{ClusterLayout, Ms};
use luna_format::cluster::*;
use luna_format::{Block, Epoch, Slot};
use serde::{Deserialize, Serialize};

/// What a member knows to be on the LUN. The field names are part of the state that `luna restart` passes to other releases.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct Footprint {
    /// The member's slot.
    pub slot: Slot,
    pub(crate) nonce: u64,
    /// The index and the hash of the newest record that lists the member.
    pub(crate) epoch: Epoch,
    pub(crate) chain: [u8; 16],
    /// The member's heartbeat on the LUN was sent at this time or later.
    pub(crate) min_heartbeat_ms: Ms,
}

/// Why a LUN may not be the one that a member has left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Discontinuity {
    /// The log has an older record, or a different one, in the place of the member's last.
    RecordMissing,
    /// That record is damaged or was overwritten by a later round of the ring, so nothing can be proven.
    RecordUnreadable,
    /// The member's heartbeat is older than one that it has written.
    HeartbeatOlder,
}

/// The valid record at the position of `index` in the whole log, which may be from another round of the ring.
fn record_at<'a>(layout: &ClusterLayout, log: &'a [Block], index: Epoch) -> Option<(Record, &'a Block)> {
    let position = index % layout.log_blocks;
    let block = log.get(usize::try_from(position).ok()?)?;
    Some((read_record(block, layout.volume, layout.log_start, layout.log_blocks, position).ok()??, block))
}

/// The hash of the record with this index, from its own block or from that of its successor.
pub(crate) fn chain_of(layout: &ClusterLayout, log: &[Block], index: Epoch) -> Option<[u8; 16]> {
    let exactly = |index| record_at(layout, log, index).filter(|(record, _)| record.index == index);
    exactly(index).map(|(_, block)| chain(block)).or_else(|| exactly(index + 1).map(|(successor, _)| successor.prev))
}

impl Footprint {
    /// Compares the footprint with the whole log.
    pub fn check_log(&self, layout: &ClusterLayout, log: &[Block]) -> Result<(), Discontinuity> {
        let is_unreadable = log.get((self.epoch % layout.log_blocks) as usize).is_none_or(Block::is_unreadable);
        let is_log_shorter = || crate::newest_record(layout, log).is_none_or(|newest| newest.index < self.epoch);
        match chain_of(layout, log, self.epoch) {
            Some(found) if found == self.chain => Ok(()),
            None if is_unreadable || !is_log_shorter() => Err(Discontinuity::RecordUnreadable),
            Some(_) | None => Err(Discontinuity::RecordMissing),
        }
    }

    /// Compares the footprint with the heartbeat block of its slot on one LUN, which has been part of the volume from the map `since_map` on.
    pub fn check_heartbeat(&self, layout: &ClusterLayout, block: &Block, since_map: u32) -> Result<(), Discontinuity> {
        let beat = read_beat(block, layout.volume, layout.beat(self.slot), self.slot).ok().flatten();
        // Once the slot has a new owner, its heartbeat says nothing about the member.
        let own = beat.filter(|beat| beat.nonce == self.nonce && beat.map >= since_map);
        if own.is_some_and(|beat| beat.sent_ms < self.min_heartbeat_ms) { Err(Discontinuity::HeartbeatOlder) } else { Ok(()) }
    }

    /// The first batch that the member's journal lacked when it was replayed. `None` before that, or if the recoverer has not recorded it.
    pub fn replayed_journal_end(&self, layout: &ClusterLayout, log: &[Block]) -> Option<u64> {
        let later = (self.epoch + 1..self.epoch + layout.log_blocks).filter_map(|index| record_at(layout, log, index));
        let mut decisions = later.filter(|(record, _)| record.index > self.epoch).map(|(record, _)| record.decision);
        decisions.find(|decision| decision.kind == DECIDE_RECOVERED && decision.slot == self.slot)?.journal_end()
    }
}
