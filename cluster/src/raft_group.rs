//! The raft group of one view: elects the coordinator. Its log is in memory only, and holds nothing but raft's own entries;
//! the voters are the members of the view.
//!
//! Raft makes recovery fast, but safety does not depend on it: everything irreversible needs a chosen record on the
//! LUN.
//!
//! The group is deterministic: each member has a fixed election timeout (`min = n, max = n + 1`), so raft's random
//! source has no effect. A raft id is the slot plus 1.

use crate::types::Msg;
use luna_format::{COUNT_MAX, Epoch, Slot};
use protobuf::Message as _;
use raft::eraftpb::{ConfState, Message, MessageType};
use raft::storage::MemStorage;
use raft::{Config, RawNode, StateRole};

/// Maximum size of a message in this group; an entry has only a few bytes. Protects the decoder, which recurses over
/// nested unknown fields.
const MAX_MESSAGE: usize = 4096;

impl Msg {
    /// Whether this message is repeated all the time, and nothing waits for it. That includes pre-votes, which go on for many seconds in a
    /// large group, until a majority has given up the last leader.
    pub fn is_periodic(&self) -> bool {
        use MessageType::*;
        match self {
            Self::Digest { .. } => true,
            Self::Raft { bytes, .. } if bytes.len() <= MAX_MESSAGE => Message::parse_from_bytes(bytes).is_ok_and(|message| {
                matches!(message.get_msg_type(), MsgHeartbeat | MsgHeartbeatResponse | MsgRequestPreVote | MsgRequestPreVoteResponse)
            }),
            _ => false,
        }
    }
}

/// The raft group of one view.
pub(crate) struct RaftGroup {
    view: Epoch,
    me: u64,
    node: RawNode<MemStorage>,
    voters: Vec<u64>,
}

impl RaftGroup {
    /// The group for `view` with the slots `members`, which include `me`. `None` if raft rejects the configuration.
    pub(crate) fn new(view: Epoch, me: Slot, members: &[Slot]) -> Option<Self> {
        let voters: Vec<u64> = members.iter().map(|s| u64::from(*s) + 1).collect();
        let id = u64::from(me) + 1;
        let rank = voters.iter().position(|v| *v == id)?;
        let ticks = 10 + 3 * rank;
        let config = Config {
            id,
            election_tick: ticks,
            heartbeat_tick: 2,
            min_election_tick: ticks,
            max_election_tick: ticks + 1,
            check_quorum: true,
            pre_vote: true,
            ..Config::default()
        };
        let storage = MemStorage::new_with_conf_state(ConfState::from((voters.clone(), vec![])));
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let mut node = RawNode::new(&config, storage, &logger).ok()?;
        if rank == 0 {
            // The lowest slot starts an election immediately. The others only do so after their timeout.
            node.campaign().ok()?;
        }
        Some(Self { view, me: id, node, voters })
    }

    pub(crate) fn view(&self) -> Epoch {
        self.view
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }

    /// The slot of the leader, if one is known.
    pub(crate) fn leader(&self) -> Option<Slot> {
        self.node.raft.leader_id.checked_sub(1).map(|s| s as Slot)
    }

    pub(crate) fn tick(&mut self) {
        self.node.tick();
    }

    /// Processes a raft message from the member in slot `from`.
    pub(crate) fn receive(&mut self, from: Slot, bytes: &[u8]) {
        if bytes.len() > MAX_MESSAGE {
            return;
        }
        let Ok(m) = Message::parse_from_bytes(bytes) else { return };
        let sender = u64::from(from) + 1;
        if m.from != sender || m.to != self.me || !self.voters.contains(&sender) || !self.is_valid(&m) {
            return;
        }
        // An error means that raft cannot use the message now. Treat it as lost.
        let _ = self.node.step(m);
    }

    /// Whether raft can process the message. Raft trusts its group: it panics on a commit index without entries, on
    /// entries out of order, on unexpected snapshots and on empty proposals. A faulty member must not stop the others.
    fn is_valid(&self, m: &Message) -> bool {
        use MessageType::*;
        let last = self.node.raft.raft_log.last_index();
        let small = [m.term, m.log_term, m.index, m.commit, m.reject_hint, m.commit_term].into_iter().all(|n| n <= COUNT_MAX);
        let in_order = (m.index + 1..).zip(m.get_entries()).all(|(index, e)| e.index == index && e.term <= m.term);
        small
            && match m.get_msg_type() {
                MsgAppend => in_order,
                MsgHeartbeat => m.commit <= last,
                MsgAppendResponse => m.index <= last || m.reject,
                MsgRequestVote | MsgRequestVoteResponse | MsgRequestPreVote | MsgRequestPreVoteResponse | MsgHeartbeatResponse => true,
                // This group never compacts its log, transfers leadership or forwards proposals.
                _ => false,
            }
    }

    /// Processes all pending raft work. Returns the messages to send.
    pub(crate) fn take_ready(&mut self) -> Vec<(Slot, Msg)> {
        let mut out = Vec::new();
        while self.node.has_ready() {
            let mut ready = self.node.ready();
            self.collect(ready.take_messages(), &mut out);
            // The log is in memory only. This append cannot fail, because raft created the entries in order.
            if !ready.entries().is_empty() {
                let _ = self.node.raft.raft_log.store.wl().append(ready.entries());
            }
            if let Some(hs) = ready.hs() {
                self.node.raft.raft_log.store.wl().set_hardstate(hs.clone());
            }
            self.collect(ready.take_persisted_messages(), &mut out);
            let mut light = self.node.advance(ready);
            if let Some(commit) = light.commit_index() {
                self.node.raft.raft_log.store.wl().mut_hard_state().set_commit(commit);
            }
            self.collect(light.take_messages(), &mut out);
            self.node.advance_apply();
        }
        out
    }

    fn collect(&self, messages: Vec<Message>, out: &mut Vec<(Slot, Msg)>) {
        for m in messages {
            if let (Some(to), Ok(bytes)) = (m.to.checked_sub(1), m.write_to_bytes()) {
                out.push((to as Slot, Msg::Raft { view: self.view, bytes }));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use raft::eraftpb::Entry;

    /// Each of these messages stopped the process: a commit index without entries, replies for entries that do not
    /// exist, entries out of order, a snapshot, an empty proposal, the highest possible term, and endless nesting.
    #[test]
    fn a_faulty_member_does_not_stop_the_others() {
        let say = |kind, change: fn(&mut Message)| {
            let mut c = RaftGroup::new(4, 0, &[0, 1, 2]).expect("a group");
            let mut m = Message::default();
            m.set_msg_type(kind);
            (m.from, m.to, m.term) = (2, 1, 5);
            change(&mut m);
            c.receive(1, &m.write_to_bytes().expect("encodes"));
            (0..200).for_each(|_| {
                c.tick();
                c.take_ready();
            });
        };
        say(MessageType::MsgHeartbeat, |m| m.commit = 100);
        say(MessageType::MsgAppendResponse, |m| m.index = 100);
        say(MessageType::MsgAppend, |m| (m.index, m.commit) = (0, 100));
        say(MessageType::MsgAppend, |m| {
            for index in [3, 9] {
                m.entries.push(Entry { index, term: 5, ..Entry::default() });
            }
        });
        say(MessageType::MsgSnapshot, |m| m.mut_snapshot().mut_metadata().index = 100);
        say(MessageType::MsgPropose, |_| ());
        say(MessageType::MsgReadIndex, |_| ());
        say(MessageType::MsgRequestVote, |m| m.term = u64::MAX);
        RaftGroup::new(4, 0, &[0, 1]).expect("a group").receive(1, &[0xfb; 1 << 20]);
    }
}
