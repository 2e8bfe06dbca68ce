//! How far this host is with each failed host that it wants to switch off: it waits, says so in its heartbeat, or has its turn.
//!
//! `switch_off.rs` has the protocol and its invariant.

use crate::types::Ms;
use luna_format::{Incarnation, Slot};
use std::collections::BTreeMap;

/// How far this host is with one failed host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Turn {
    /// Another host may run the program.
    Waits,
    /// In the heartbeats from now on: when the first one was sent, and when one of them had reached the LUN.
    Says { sent: Option<Ms>, written: Option<Ms> },
    /// This host may run the program.
    Has,
}

/// The failed hosts that this host wants to switch off.
#[derive(Debug, Default)]
pub(super) struct Turns(pub(super) BTreeMap<(Slot, Incarnation), Turn>);

impl Turns {
    /// Those that the heartbeat names which is sent at `now`, as a bitmap.
    pub(super) fn say(&mut self, now: Ms) -> u64 {
        for turn in self.0.values_mut() {
            if let Turn::Says { sent: sent @ None, .. } = turn {
                *sent = Some(now);
            }
        }
        self.said()
    }

    pub(super) fn said(&self) -> u64 {
        let said = self.0.iter().filter(|(_, turn)| **turn != Turn::Waits);
        said.fold(0, |all, (host, _)| all | 1_u64 << host.0)
    }

    /// A heartbeat that was sent at `sent` is on the LUN.
    pub(super) fn beat_written(&mut self, sent: Ms, now: Ms) {
        for turn in self.0.values_mut() {
            if let Turn::Says { sent: Some(first), written: written @ None } = turn
                && *first <= sent
            {
                *written = Some(now);
            }
        }
    }

    /// The host is not switched off by this one, or not any more.
    pub(super) fn give_up(&mut self, host: (Slot, Incarnation)) {
        self.0.remove(&host);
    }

    /// Continues with what the heartbeats say that were read at `read_ms`. `other`: the lowest slot of another host that switches off the host
    /// in this slot. `me`: the slot of this host.
    pub(super) fn advance(&mut self, me: Slot, read_ms: Ms, other: impl Fn(Slot) -> Option<Slot>) {
        for ((slot, _), turn) in &mut self.0 {
            *turn = match (*turn, other(*slot)) {
                (Turn::Waits, None) => Turn::Says { sent: None, written: None },
                // a read that was issued at the same time may have missed the other heartbeat
                (Turn::Says { written: Some(written), .. }, None) if read_ms > written => Turn::Has,
                (Turn::Says { written: Some(written), .. }, Some(other)) if read_ms > written && other < me => Turn::Waits,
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
        let mut turns = Turns(BTreeMap::from([(HOST, Turn::Waits)]));
        turns.advance(1, 10, |_| None);
        assert_eq!(turns.say(10), 1 << HOST.0);
        turns
    }

    #[test]
    fn a_host_has_its_turn_after_a_read_that_began_when_its_heartbeat_was_written() {
        let mut turns = announced();
        turns.beat_written(9, 12);
        turns.advance(1, 13, |_| None);
        assert_eq!(turns.0[&HOST], Turn::Says { sent: Some(10), written: None }, "that heartbeat was sent before");
        turns.beat_written(10, 20);
        turns.advance(1, 20, |_| None);
        assert_eq!(turns.0[&HOST], Turn::Says { sent: Some(10), written: Some(20) }, "that read may have missed another host");
        turns.advance(1, 21, |_| None);
        assert_eq!(turns.0[&HOST], Turn::Has);
        turns.advance(1, 22, |_| Some(0));
        assert_eq!(turns.0[&HOST], Turn::Has, "the other one gives way");
    }

    /// Regression test: a heartbeat that was sent in the same millisecond, just before, counted as the announcement.
    #[test]
    fn only_a_heartbeat_that_names_the_failed_host_counts() {
        let mut turns = Turns(BTreeMap::from([(HOST, Turn::Waits)]));
        assert_eq!(turns.say(10), 0);
        turns.advance(1, 10, |_| None);
        turns.beat_written(10, 11);
        turns.advance(1, 12, |_| None);
        assert_eq!(turns.0[&HOST], Turn::Says { sent: None, written: None });
    }

    #[test]
    fn of_two_hosts_that_want_it_at_once_the_higher_slot_gives_way() {
        for (other, is_said) in [(0, false), (2, true)] {
            let mut turns = announced();
            turns.beat_written(10, 20);
            turns.advance(1, 30, |_| Some(other));
            assert_eq!(turns.said() != 0, is_said, "the other one has slot {other}");
            turns.advance(1, 40, |_| Some(other));
            assert_ne!(turns.0[&HOST], Turn::Has);
        }
    }
}
