//! Reads the heartbeat block of this host before each new heartbeat, and stops the host if it was cloned or the LUN was rolled back.
//!
//! `own_beats.rs` classifies the content of the block.

use super::own_beats::{BeatVerdict, DUPLICATE_WINDOW_LEASES};
use super::{Core, Op, Role};
use crate::types::*;
use luna_format::cluster::*;
use luna_format::{Block, Slot};

/// After this number of failed reads in a row, the heartbeat is written without one.
const MAX_FAILED_READS: u32 = 3;

const HOST_CLONED: &str = "another copy of this host uses the volume: its machine was copied or set back with its memory while the volume was \
                      mounted; unmount here, then mount again, a copy under a host name of its own";

const LUN_ROLLED_BACK: &str = "the LUN has an older content than before: it was set back while the volume was mounted; unmount on all \
                                   hosts, set it back again, then mount";

impl Core {
    /// Reads the heartbeat block of this host, unless a read is in flight that is not stuck. The next heartbeat follows the result.
    pub(super) fn read_own_beat(&mut self, slot: Slot, out: &mut Vec<Output>) {
        let issued = |o: &Op| if let Op::OwnBeat { issued, .. } = o { Some(*issued) } else { None };
        if !self.requests.may_add(issued, self.now, self.cfg.timing.beat_ms) {
            return;
        }
        let op = Op::OwnBeat { issued: self.now, durable: self.own_beats.durable };
        self.read(op, self.cfg.layout.beat(slot), 1, out);
    }

    /// The block was read: writes the next heartbeat, unless another process has written there.
    pub(super) fn own_beat_read(&mut self, blocks: &[Block], durable: u64, out: &mut Vec<Output>) {
        self.own_beats.failed_reads = 0;
        let Some((slot, state)) = self.beat_to_write() else { return };
        let at = self.cfg.layout.beat(slot);
        let beat = blocks.first().and_then(|b| read_beat(b, self.cfg.layout.volume, at, slot).ok().flatten());
        if let Some(inherited) = beat.filter(|b| self.awaits_restart && b.nonce == self.cfg.nonce) {
            self.own_beats.count_from(inherited.counter);
        }
        let classify = |b| self.own_beats.classify(&b, durable, self.duplicate_window_ms());
        match beat.filter(|b| b.nonce == self.cfg.nonce).map_or(BeatVerdict::Consistent, classify) {
            BeatVerdict::Consistent => self.write_member_beat(slot, state, out),
            BeatVerdict::Cloned => self.stop_as_clone(out),
            BeatVerdict::RolledBack => {
                // A clone of this host has the same effect if it was made while this heartbeat was in flight, and has resent it. One more
                // heartbeat makes that clone stop too.
                self.write_member_beat(slot, state, out);
                self.stop_on_reverted_lun(out);
            }
        }
    }

    /// The block cannot be read. Only a write repairs a bad sector, so the heartbeat is written after a few attempts.
    pub(super) fn own_beat_unreadable(&mut self, out: &mut Vec<Output>) {
        self.own_beats.failed_reads += 1;
        if self.own_beats.failed_reads < MAX_FAILED_READS {
            self.next_beat = self.now + self.cfg.timing.beat_ms / 4;
        } else if let Some((slot, state)) = self.beat_to_write() {
            self.write_member_beat(slot, state, out);
        }
    }

    fn write_member_beat(&mut self, slot: Slot, state: u32, out: &mut Vec<Output>) {
        if self.may_beat() {
            let forced = self.own_beats.needs_fua(self.now, self.duplicate_window_ms());
            self.write_beat(slot, state, forced, self.beat_op(Role::Member), out);
        }
    }

    pub(super) fn duplicate_window_ms(&self) -> Ms {
        DUPLICATE_WINDOW_LEASES * self.cfg.timing.lease_ms
    }

    /// Another process has the same identity. This process detected that first, so it is the one that stops.
    pub(super) fn stop_as_clone(&mut self, out: &mut Vec<Output>) {
        self.stop_silently(StopCause::HostCloned, HOST_CLONED.into(), out);
    }

    pub(super) fn stop_on_reverted_lun(&mut self, out: &mut Vec<Output>) {
        self.stop_silently(StopCause::LunReverted, LUN_ROLLED_BACK.into(), out);
    }
}
