//! The arbitration state for each failed host that this host wants to power off: waiting, announced or granted.
//!
//! `switch_off.rs` has the protocol and its invariant.

use crate::types::Ms;
use luna_format::{Incarnation, Slot};
use std::collections::BTreeMap;

/// The arbitration state for one failed host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Turn {
    /// Another host may run the fence command.
    Waiting,
    /// This host's heartbeats name the victim. Holds the times when the first of them was sent, and when one had reached the LUN.
    Announced { sent: Option<Ms>, written: Option<Ms> },
    /// This host may run the fence command.
    Granted,
}

/// The failed hosts that this host wants to power off.
#[derive(Debug, Default)]
pub(super) struct Turns(pub(super) BTreeMap<(Slot, Incarnation), Turn>);

impl Turns {
    /// Returns the bitmap of victims for a heartbeat that is sent at `now`, and records that time for new announcements.
    pub(super) fn announce(&mut self, now: Ms) -> u64 {
        for turn in self.0.values_mut() {
            if let Turn::Announced { sent: sent @ None, .. } = turn {
                *sent = Some(now);
            }
        }
        self.announced_slots()
    }

    pub(super) fn announced_slots(&self) -> u64 {
        let announced_slots = self.0.iter().filter(|(_, turn)| **turn != Turn::Waiting);
        announced_slots.fold(0, |all, ((slot, _), _)| all | 1_u64 << slot)
    }

    /// A heartbeat that was sent at `sent` is on the LUN.
    pub(super) fn beat_written(&mut self, sent: Ms, now: Ms) {
        for turn in self.0.values_mut() {
            if let Turn::Announced { sent: Some(first), written: written @ None } = turn
                && *first <= sent
            {
                *written = Some(now);
            }
        }
    }

    /// This host no longer wants to power off `host`.
    pub(super) fn give_up(&mut self, host: (Slot, Incarnation)) {
        self.0.remove(&host);
    }

    /// Advances all states after a read of the heartbeats that was issued at `read_ms`. `me` is the slot of this host. `other` returns the
    /// lowest slot of another host that announces the given victim.
    pub(super) fn advance(&mut self, me: Slot, read_ms: Ms, other: impl Fn(Slot) -> Option<Slot>) {
        for ((slot, _), turn) in &mut self.0 {
            *turn = match (*turn, other(*slot)) {
                (Turn::Waiting, None) => Turn::Announced { sent: None, written: None },
                // A read that was issued at the same time may have missed the other heartbeat.
                (Turn::Announced { written: Some(written), .. }, None) if read_ms > written => Turn::Granted,
                (Turn::Announced { written: Some(written), .. }, Some(other)) if read_ms > written && other < me => Turn::Waiting,
                (turn, _) => turn,
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOST: (Slot, Incarnation) = (3, 7);

    /// This host says at 10 that it wants to switch `HOST` off.
    fn announced() -> Turns {
        let mut turns = Turns(BTreeMap::from([(HOST, Turn::Waiting)]));
        turns.advance(1, 10, |_| None);
        assert_eq!(turns.announce(10), 1 << HOST.0);
        turns
    }

    #[test]
    fn a_host_has_its_turn_after_a_read_that_began_when_its_heartbeat_was_written() {
        let mut turns = announced();
        turns.beat_written(9, 12);
        turns.advance(1, 13, |_| None);
        assert_eq!(turns.0[&HOST], Turn::Announced { sent: Some(10), written: None }, "that heartbeat was sent before");
        turns.beat_written(10, 20);
        turns.advance(1, 20, |_| None);
        assert_eq!(turns.0[&HOST], Turn::Announced { sent: Some(10), written: Some(20) }, "that read may have missed another host");
        turns.advance(1, 21, |_| None);
        assert_eq!(turns.0[&HOST], Turn::Granted);
        turns.advance(1, 22, |_| Some(0));
        assert_eq!(turns.0[&HOST], Turn::Granted, "the other one gives way");
    }

    /// Regression test: a heartbeat that was sent in the same millisecond, just before, counted as the announcement.
    #[test]
    fn only_a_heartbeat_that_names_the_failed_host_counts() {
        let mut turns = Turns(BTreeMap::from([(HOST, Turn::Waiting)]));
        assert_eq!(turns.announce(10), 0);
        turns.advance(1, 10, |_| None);
        turns.beat_written(10, 11);
        turns.advance(1, 12, |_| None);
        assert_eq!(turns.0[&HOST], Turn::Announced { sent: None, written: None });
    }

    #[test]
    fn of_two_hosts_that_want_it_at_once_the_higher_slot_gives_way() {
        for (other, is_announced) in [(0, false), (2, true)] {
            let mut turns = announced();
            turns.beat_written(10, 20);
            turns.advance(1, 30, |_| Some(other));
            assert_eq!(turns.announced_slots() != 0, is_announced, "the other one has slot {other}");
            turns.advance(1, 40, |_| Some(other));
            assert_ne!(turns.0[&HOST], Turn::Granted);
        }
    }
}
