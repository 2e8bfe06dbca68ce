//! Decides how often the mailbox of each peer is read. If all hosts read all mailboxes in every round, the load on the LUN would grow with the
//! square of their number.
//!
//! | the peer | its mailbox is read |
//! |---|---|
//! | is a *partner*: it has lately exchanged awaited messages with this host | in every round |
//! | is *busy*: it has done so with a third host | in every round if this host has a partner, and otherwise within a budget |
//! | is the coordinator, or takes part in an election with this host | within a budget of its own |
//! | is idle | within a budget |
//!
//! A busy peer is likely to turn to this host next, because locks are managed by all hosts.
//!
//! Invariant: every mailbox is read regularly without any announcement, so a lost announcement only delays a message.

use crate::links::exchange::Exchange;
use crate::links::wire::{Packet, decode_packet};
use luna_cluster::Msg;
use luna_format::Slot;
use std::collections::BTreeMap;

/// For how long a message affects the pace.
const MEMORY_MS: u64 = 5000;
/// The budgets for all idle peers together, for all busy ones, and for those in an election.
const IDLE_READS_PER_SECOND: u64 = 120;
const BUSY_READS_PER_SECOND: u64 = 40;
const ELECTION_READS_PER_SECOND: u64 = 20;
const MIN_IDLE_INTERVAL_MS: u64 = 50;
const MIN_COORDINATOR_INTERVAL_MS: u64 = 100;

/// What a message says about the messages that will follow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Traffic {
    /// An idle cluster sends it too.
    Periodic,
    /// The same, and only the coordinator sends it.
    Digest,
    /// It belongs to an election. Those involve all hosts, and an overloaded LUN causes more of them.
    Election,
    /// Something waits for it, or for its reply.
    Awaited,
}

impl Traffic {
    pub(super) fn of(payload: &[u8]) -> Self {
        match decode_packet(payload) {
            Some(Packet::Cluster(Msg::Digest { .. })) => Self::Digest,
            Some(Packet::Cluster(message)) if message.is_periodic() => Self::Periodic,
            Some(Packet::Cluster(Msg::Raft { .. })) => Self::Election,
            Some(Packet::Activity(bytes)) if Exchange::split(&bytes).is_some_and(|(exchange, _)| exchange.is_awaited()) => Self::Awaited,
            Some(Packet::Cluster(_) | Packet::Dlm(_)) => Self::Awaited,
            Some(Packet::Activity(_) | Packet::Space(_)) | None => Self::Periodic,
        }
    }
}

#[derive(Default)]
struct PeerPace {
    read_ms: Option<u64>,
    partner_until_ms: u64,
    busy_until_ms: u64,
    coordinator_until_ms: u64,
}

/// The recent traffic of the peers that have no connection.
#[derive(Default)]
pub(super) struct MailPace(BTreeMap<Slot, PeerPace>);

impl MailPace {
    pub(super) fn set_peers(&mut self, slots: impl Iterator<Item = Slot>) {
        self.0 = slots.map(|slot| (slot, self.0.remove(&slot).unwrap_or_default())).collect();
    }

    pub(super) fn note_received(&mut self, slot: Slot, traffic: Traffic, now_ms: u64) {
        let Some(peer) = self.0.get_mut(&slot) else { return };
        match traffic {
            Traffic::Awaited => peer.partner_until_ms = now_ms + MEMORY_MS,
            Traffic::Digest | Traffic::Election => peer.coordinator_until_ms = now_ms + MEMORY_MS,
            Traffic::Periodic => {}
        }
    }

    /// A reply of the same kind is to be expected, except to a digest.
    pub(super) fn note_sent(&mut self, slot: Slot, traffic: Traffic, now_ms: u64) {
        if traffic != Traffic::Digest {
            self.note_received(slot, traffic, now_ms);
        }
    }

    /// The peer has exchanged an awaited message with another host.
    pub(super) fn note_busy(&mut self, slot: Slot, now_ms: u64) {
        self.0.entry(slot).and_modify(|peer| peer.busy_until_ms = now_ms + MEMORY_MS);
    }

    pub(super) fn is_partner(&self, slot: Slot, now_ms: u64) -> bool {
        self.0.get(&slot).is_some_and(|peer| now_ms < peer.partner_until_ms)
    }

    /// The longest time between two reads of a mailbox.
    pub(super) fn idle_interval_ms(&self) -> u64 {
        (self.0.len() as u64 * 1000 / IDLE_READS_PER_SECOND).max(MIN_IDLE_INTERVAL_MS)
    }

    /// The peers whose mailboxes the caller must read now.
    pub(super) fn take_due(&mut self, now_ms: u64) -> Vec<Slot> {
        let idle_interval_ms = self.idle_interval_ms();
        let has_partner = self.0.values().any(|peer| now_ms < peer.partner_until_ms);
        let busy_peers = self.0.values().filter(|peer| now_ms < peer.busy_until_ms).count() as u64;
        let busy_interval_ms = if has_partner { 0 } else { busy_peers * 1000 / BUSY_READS_PER_SECOND };
        let electing_peers = self.0.values().filter(|peer| now_ms < peer.coordinator_until_ms).count() as u64;
        let coordinator_interval_ms = (electing_peers * 1000 / ELECTION_READS_PER_SECOND).max(MIN_COORDINATOR_INTERVAL_MS);
        let mut due = Vec::new();
        for (slot, peer) in &mut self.0 {
            let roles =
                [(peer.partner_until_ms, 0), (peer.busy_until_ms, busy_interval_ms), (peer.coordinator_until_ms, coordinator_interval_ms)];
            let intervals = roles.into_iter().filter_map(|(until_ms, interval_ms)| (now_ms < until_ms).then_some(interval_ms));
            let interval_ms = intervals.fold(idle_interval_ms, u64::min);
            if peer.read_ms.is_none_or(|read_ms| now_ms >= read_ms + interval_ms) {
                peer.read_ms = Some(now_ms);
                due.push(*slot);
            }
        }
        due
    }
}
