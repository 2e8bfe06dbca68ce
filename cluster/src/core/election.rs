//! The election of the coordinator: the raft group of the current view, and messages that arrive before their view.
//!
//! Invariant: only members of the current view take part, each with messages of that view.

use crate::membership::Membership;
use crate::raft_group::RaftGroup;
use crate::types::{Ms, Msg};
use luna_format::{Epoch, Incarnation, Slot};

/// Maximum messages held for views that are not known yet.
const MAX_EARLY_MESSAGES: usize = 64;

/// The election in the current view.
#[derive(Default)]
pub(super) struct Election {
    /// `None` before this host is in a view.
    group: Option<RaftGroup>,
    /// Messages for later views: epoch of the view, sender, content.
    early: Vec<(Epoch, (Slot, Incarnation), Vec<u8>)>,
    next_tick: Ms,
    leaderless_since: Ms,
}

impl Election {
    /// Starts the election for the newest view in `m`, if this has not happened yet. `me` is one of `members`.
    pub(super) fn start(&mut self, me: Slot, members: &[Slot], m: &Membership, now: Ms, tick_ms: Ms) {
        let view = m.record.view_epoch;
        if self.group.as_ref().is_some_and(|g| g.view() == view) {
            return;
        }
        self.group = RaftGroup::new(view, me, members);
        self.leaderless_since = now;
        self.next_tick = now + tick_ms;
        for (v, from, bytes) in std::mem::take(&mut self.early) {
            if v > view {
                self.early.push((v, from, bytes));
            } else {
                self.receive_now(v, from, &bytes, m);
            }
        }
    }

    /// Processes a message of a member. Returns whether it was held, because `m` does not contain its view yet.
    pub(super) fn receive(&mut self, view: Epoch, from: (Slot, Incarnation), bytes: Vec<u8>, m: &Membership) -> bool {
        let is_held = view > m.record.view_epoch && self.early.len() < MAX_EARLY_MESSAGES;
        if is_held {
            self.early.push((view, from, bytes));
        } else {
            self.receive_now(view, from, &bytes, m);
        }
        is_held
    }

    fn receive_now(&mut self, view: Epoch, (slot, incarnation): (Slot, Incarnation), bytes: &[u8], m: &Membership) {
        if let Some(g) = self.group.as_mut().filter(|g| g.view() == view && m.is_member(slot, incarnation)) {
            g.receive(slot, bytes);
        }
    }

    /// Advances the election. Returns the messages to send.
    pub(super) fn run(&mut self, now: Ms, tick_ms: Ms) -> Vec<(Slot, Msg)> {
        let Some(g) = &mut self.group else { return Vec::new() };
        // After a long pause of this host, one tick is enough. Otherwise raft would take the pause for silence of the
        // others.
        if now >= self.next_tick {
            g.tick();
            self.next_tick = now + tick_ms;
        }
        let send = g.take_ready();
        if g.leader().is_some() {
            self.leaderless_since = now;
        }
        send
    }

    /// When the election must advance; `None` if there is none.
    pub(super) fn next_tick(&self) -> Option<Ms> {
        self.group.as_ref().map(|_| self.next_tick)
    }

    /// The slot of the coordinator, if there is one.
    pub(super) fn leader(&self) -> Option<Slot> {
        self.group.as_ref().and_then(RaftGroup::leader)
    }

    /// Whether this host is the coordinator.
    pub(super) fn is_leader(&self) -> bool {
        self.group.as_ref().is_some_and(RaftGroup::is_leader)
    }

    /// For how long this view has had no coordinator, as far as this host knows.
    pub(super) fn leaderless_ms(&self, now: Ms) -> Ms {
        now.saturating_sub(self.leaderless_since)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use luna_format::cluster::{Record, SLOT_MEMBER};

    const TICK_MS: Ms = 100;

    /// Slots 0 and 1 are members, as incarnation 1.
    fn state(view_epoch: Epoch) -> Membership {
        let mut record = Record { index: view_epoch, view_epoch, ..Record::genesis() };
        record.slots.iter_mut().take(2).for_each(|s| (s.state, s.incarnation) = (SLOT_MEMBER, 1));
        Membership { record, chain: [0; 16] }
    }

    /// Passes all messages of `from` to `to`. Returns how many were held.
    fn deliver(from: (&mut Election, (Slot, Incarnation)), to: &mut Election, m: &Membership) -> usize {
        let raft = |(_, msg)| if let Msg::Raft { view, bytes } = msg { Some((view, bytes)) } else { None };
        let messages = from.0.run(0, TICK_MS).into_iter().filter_map(raft);
        messages.filter(|(view, bytes)| to.receive(*view, from.1, bytes.clone(), m)).count()
    }

    /// The record of a new view may arrive after the first messages of its members.
    #[test]
    fn a_message_that_arrives_before_its_view_counts() {
        let (old, new) = (state(4), state(5));
        let (mut a, mut b) = (Election::default(), Election::default());
        a.start(0, &[0, 1], &new, 0, TICK_MS);
        b.start(1, &[0, 1], &old, 0, TICK_MS);
        assert!(deliver((&mut a, (0, 1)), &mut b, &old) > 0);
        b.start(1, &[0, 1], &new, 0, TICK_MS);
        for _ in 0..5 {
            deliver((&mut b, (1, 1)), &mut a, &new);
            deliver((&mut a, (0, 1)), &mut b, &new);
        }
        assert!(a.is_leader() && b.leader() == Some(0));
    }

    #[test]
    fn an_earlier_incarnation_of_a_member_has_no_vote() {
        let m = state(5);
        let (mut a, mut b) = (Election::default(), Election::default());
        a.start(0, &[0, 1], &m, 0, TICK_MS);
        b.start(1, &[0, 1], &m, 0, TICK_MS);
        for _ in 0..5 {
            deliver((&mut a, (0, 1)), &mut b, &m);
            deliver((&mut b, (1, 0)), &mut a, &m);
        }
        assert_eq!((a.leader(), a.leaderless_ms(70)), (None, 70));
    }
}
