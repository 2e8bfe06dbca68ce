//! One link to a peer: a reliable, ordered stream of messages over transports that may fail, and the rules for its connections.
//!
//! The link numbers messages, keeps each one until the peer has acknowledged it, and delivers received messages once and in order. It
//! decides when to connect, to acknowledge, to send again, to give up a connection, and to use the mailbox on the LUN. A transport (a TCP
//! connection, or the mailbox) may lose everything in flight and may be replaced at any time. A link belongs to one incarnation of the peer
//! and is dropped with it.
//!
//! No I/O and no clock: the owner of the link (`peers`, or the simulator) passes the time in milliseconds, sends the frames that the link
//! returns, and opens and closes the connections. `C` identifies a connection.
//!
//! Two faults look alike, because a connection exists and nothing is acknowledged. If not even the kernel of the other machine acknowledges,
//! it is off or cut off ([`Link::set_mute`]). If keepalives arrive, but the messages do not, the network loses long packets: then TCP is not
//! used for a while ([`Link::bar`]), and the mailboxes take over.

use std::collections::VecDeque;
use std::sync::Arc;

/// After this time without a connection, messages go through the LUN.
const MAIL_AFTER_MS: u64 = 300;
/// Delay between two attempts to connect.
const REDIAL_MS: u64 = 500;
/// A host that has sent nothing for this time sends an acknowledgement.
const KEEPALIVE_MS: u64 = 1000;
/// A connection is given up after this time without a frame from the peer: four keepalives are missing.
const SILENCE_MS: u64 = 4 * KEEPALIVE_MS;
/// If the oldest message is not acknowledged within this time although a connection exists, all unacknowledged messages are sent again.
const RESEND_MS: u64 = 2000;
/// After this number of repetitions without an acknowledgement, the connections are useless.
const MAX_RESENDS: u32 = 2;
/// For how long no connection is made after that: at first, and at most. The time doubles if the next connection is no better.
const BAR_MS: u64 = 30_000;
const MAX_BAR_MS: u64 = 16 * 60_000;
/// After this time without a frame, the owner looks whether the other machine still acknowledges what it gets.
const QUIET_MS: u64 = 2000;
/// After this time without a frame, a keepalive of the peer is missing.
const LATE_MS: u64 = KEEPALIVE_MS + 200;
/// After this number of received messages, the acknowledgement does not wait for the periodic work.
const MAX_ACK_DUE: u64 = 64;

/// A numbered message.
#[derive(Clone, Debug)]
pub struct Numbered {
    /// The number; the first message has 1.
    pub seq: u64,
    /// The content.
    pub payload: Arc<[u8]>,
}

/// A frame to send over a connection.
#[derive(Clone, Debug)]
pub enum LinkFrame {
    /// A message, and the number of the last message received.
    Data(Numbered, u64),
    /// Number of the last message received. Also sent as a keepalive.
    Ack(u64),
}

/// What [`Link::maintain`] requests for the newest connection.
#[derive(Debug, Default)]
pub struct Maintenance {
    /// Send these frames.
    pub frames: Vec<LinkFrame>,
    /// Then close all connections: the peer was silent for too long.
    pub gives_up: bool,
    /// A keepalive is missing. If the network has lost frames too, call [`Link::start_detour`].
    pub is_late: bool,
    /// Nothing has arrived for some time: call [`Link::set_mute`].
    pub is_quiet: bool,
    /// Keepalives arrive, but messages do not: close all connections and call [`Link::bar`].
    pub is_stalled: bool,
}

/// The oldest message that the peer has not acknowledged.
#[derive(Debug)]
struct Progress {
    oldest: Option<u64>,
    /// When it was last sent over a connection, and how often again.
    sent_at: u64,
    resends: u32,
}

/// Both directions of one link, and its connections.
#[derive(Debug)]
pub struct Link<C> {
    sent: u64,
    unacked: VecDeque<Numbered>,
    unacked_bytes: usize,
    received: u64,
    acked_to_peer: u64,
    /// Received messages that were known already.
    pub duplicates: u64,
    /// Received messages that were dropped because an earlier one was missing. The peer sends them again.
    pub gaps: u64,
    /// Oldest first. Messages are sent over the newest one.
    connections: Vec<C>,
    /// Since when there is no connection.
    down_since: u64,
    /// Time of the last frame received and sent.
    heard_at: u64,
    sent_at: u64,
    progress: Progress,
    dial_at: u64,
    is_dialing: bool,
    /// The machine of the peer acknowledges nothing.
    is_mute: bool,
    /// No connection is made before this time, and for how long the next time.
    barred_until: u64,
    bar_ms: u64,
}

/// What to do with a received message.
#[derive(Debug, PartialEq, Eq)]
pub enum Arrival {
    /// Deliver it: it is the next one.
    Deliver,
    /// Drop it: it was delivered already.
    Duplicate,
    /// Drop it: an earlier message is missing.
    Gap,
}

impl<C> Link<C> {
    /// A link without connections and messages.
    pub fn new(now: u64) -> Self {
        Self {
            sent: 0,
            unacked: VecDeque::new(),
            unacked_bytes: 0,
            received: 0,
            acked_to_peer: 0,
            duplicates: 0,
            gaps: 0,
            connections: Vec::new(),
            down_since: now,
            heard_at: now,
            sent_at: now,
            progress: Progress { oldest: None, sent_at: now, resends: 0 },
            dial_at: now,
            is_dialing: false,
            is_mute: false,
            barred_until: 0,
            bar_ms: BAR_MS,
        }
    }

    /// Adds a message. Returns the frame for the newest connection; without a connection, the message is sent later.
    pub fn send(&mut self, now: u64, payload: Vec<u8>) -> Option<LinkFrame> {
        let n = self.number(payload);
        if self.connections.is_empty() {
            return None;
        }
        self.sent_at = now;
        Some(LinkFrame::Data(n, self.ack()))
    }

    /// Numbers a message and keeps it until it is acknowledged. There is no limit: a dropped message could block a lock forever, and a peer
    /// that acknowledges nothing is evicted, which ends this link.
    fn number(&mut self, payload: Vec<u8>) -> Numbered {
        self.sent += 1;
        self.unacked_bytes += payload.len();
        let n = Numbered { seq: self.sent, payload: payload.into() };
        self.unacked.push_back(n.clone());
        n
    }

    /// The peer has received all messages up to `ack`.
    pub fn acked(&mut self, ack: u64) {
        while let Some(n) = self.unacked.pop_front_if(|n| n.seq <= ack) {
            self.unacked_bytes -= n.payload.len();
        }
    }

    /// Handles the number of a received message.
    pub fn arrived(&mut self, seq: u64) -> Arrival {
        if seq <= self.received {
            self.duplicates += 1;
            Arrival::Duplicate
        } else if seq == self.received + 1 {
            self.received = seq;
            Arrival::Deliver
        } else {
            self.gaps += 1;
            Arrival::Gap
        }
    }

    /// The number to acknowledge. The caller must send it: it counts as sent from now on.
    pub fn ack(&mut self) -> u64 {
        self.acked_to_peer = self.received;
        self.received
    }

    /// Whether a connection or an acknowledgement is missing.
    pub fn has_urgent_work(&self) -> bool {
        self.connections.is_empty() || self.ack_due() > 0
    }

    /// How many received messages were not acknowledged to the peer yet.
    pub fn ack_due(&self) -> u64 {
        self.received - self.acked_to_peer
    }

    /// Number of the last message sent.
    pub fn sent(&self) -> u64 {
        self.sent
    }

    /// Number of the last message received.
    pub fn received(&self) -> u64 {
        self.received
    }

    /// Total size of the messages that the peer has not acknowledged.
    pub fn unacked_bytes(&self) -> usize {
        self.unacked_bytes
    }

    /// The messages that must be sent again over a new transport, oldest first.
    pub fn unacked(&self) -> impl Iterator<Item = &Numbered> {
        self.unacked.iter()
    }

    /// Number of the oldest message that the peer has not acknowledged.
    pub fn oldest_unacked(&self) -> Option<u64> {
        self.unacked.front().map(|n| n.seq)
    }

    /// All unacknowledged messages, to be sent again.
    fn unacked_frames(&mut self) -> Vec<LinkFrame> {
        let ack = self.ack();
        self.unacked.iter().map(|n| LinkFrame::Data(n.clone(), ack)).collect()
    }

    /// The connections, oldest first.
    pub fn connections(&self) -> &[C] {
        &self.connections
    }

    /// Adds a connection after its handshake. `received`: number of the last message that the peer has received. Returns the frames to send
    /// over this connection.
    pub fn attach(&mut self, now: u64, connection: C, received: u64) -> Vec<LinkFrame> {
        self.acked(received);
        self.heard_at = now;
        self.sent_at = now;
        self.connections.push(connection);
        if self.progress.oldest.is_some() && self.progress.oldest == self.oldest_unacked() {
            self.progress.sent_at = now;
            self.progress.resends += 1;
        }
        self.unacked_frames()
    }

    /// Removes the connections for which `has_ended` returns true. Returns true if none is left.
    pub fn detach(&mut self, now: u64, has_ended: impl Fn(&C) -> bool) -> bool {
        self.connections.retain(|c| !has_ended(c));
        let is_down = self.connections.is_empty();
        if is_down {
            self.down_since = now;
            self.dial_at = now;
            self.is_mute = false;
        }
        is_down
    }

    /// A frame of the peer has arrived over a connection.
    pub fn note_heard(&mut self, now: u64) {
        self.heard_at = now;
    }

    /// The acknowledgement to send at once, if many messages were received since the last one.
    pub fn urgent_ack(&mut self) -> Option<LinkFrame> {
        (self.ack_due() >= MAX_ACK_DUE).then(|| LinkFrame::Ack(self.ack()))
    }

    /// Whether the machine of the peer acknowledges nothing at the moment. Returns whether this has changed.
    pub fn set_mute(&mut self, is_mute: bool) -> bool {
        std::mem::replace(&mut self.is_mute, is_mute) != is_mute
    }

    /// Makes no connection for a while. The owner must have closed all.
    pub fn bar(&mut self, now: u64) {
        if now > self.barred_until + self.bar_ms {
            // the last connection was good for longer than it was barred
            self.bar_ms = BAR_MS;
        }
        self.barred_until = now + self.bar_ms;
        self.bar_ms = (2 * self.bar_ms).min(MAX_BAR_MS);
        self.progress.resends = 0;
    }

    /// Whether the connections to this peer lose messages, so none is made at the moment.
    pub fn is_barred(&self, now: u64) -> bool {
        now < self.barred_until
    }

    /// Periodic work for the newest connection: acknowledgements, keepalives, repeated messages, the end of a silent connection.
    pub fn maintain(&mut self, now: u64) -> Maintenance {
        let mut due = Maintenance::default();
        if self.connections.is_empty() {
            return due;
        }
        if self.ack_due() > 0 || now.saturating_sub(self.sent_at) > KEEPALIVE_MS {
            due.frames.push(LinkFrame::Ack(self.ack()));
            self.sent_at = now;
        }
        let oldest = self.oldest_unacked();
        if oldest != self.progress.oldest {
            self.progress = Progress { oldest, sent_at: now, resends: 0 };
        } else if oldest.is_some() && now.saturating_sub(self.progress.sent_at) > RESEND_MS {
            due.is_stalled = self.progress.resends >= MAX_RESENDS;
            self.progress.sent_at = now;
            self.progress.resends += 1;
            due.frames.extend(self.unacked_frames());
        }
        let silent = now.saturating_sub(self.heard_at);
        due.is_late = silent > LATE_MS;
        due.is_quiet = silent > QUIET_MS;
        due.gives_up = silent > SILENCE_MS;
        due
    }

    /// Whether the owner must connect to the peer now. After true, it must call [`Self::dial_ended`] when the attempt has ended.
    pub fn start_dial(&mut self, now: u64) -> bool {
        self.connections.is_empty() && self.begin_dial(now)
    }

    /// Like [`Self::start_dial`], but beside a connection whose network may have failed: another address may still lead to the peer.
    ///
    /// Not if new connections have lost the same message: each would restart the time after which the link counts as stalled.
    pub fn start_detour(&mut self, now: u64) -> bool {
        self.progress.resends < MAX_RESENDS && self.begin_dial(now)
    }

    fn begin_dial(&mut self, now: u64) -> bool {
        let starts = !self.is_dialing && self.dial_at <= now && !self.is_barred(now);
        self.is_dialing |= starts;
        starts
    }

    /// An attempt to connect has ended, with or without a connection.
    pub fn dial_ended(&mut self, now: u64) {
        self.is_dialing = false;
        self.dial_at = now + REDIAL_MS;
    }

    /// For how long there was no connection; 0: there is one.
    pub fn down_ms(&self, now: u64) -> u64 {
        if self.connections.is_empty() { now.saturating_sub(self.down_since).max(1) } else { 0 }
    }

    /// Whether messages go through the mailboxes on the LUN.
    pub fn needs_mailbox(&self, now: u64) -> bool {
        self.connections.is_empty() && now.saturating_sub(self.down_since) > MAIL_AFTER_MS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A long message blocks each connection in both directions, but handshakes pass.
    #[test]
    fn detours_do_not_hide_a_network_that_loses_messages() {
        let mut link = Link::new(0);
        link.attach(0, (), 0);
        link.send(0, vec![0; 2000]);
        let stalls = |now: u64| {
            let due = link.maintain(now);
            if due.is_late && link.start_detour(now) {
                link.attach(now, (), 0);
                link.dial_ended(now);
            }
            due.is_stalled
        };
        assert!((0..8000).step_by(20).any(stalls));
    }

    /// Two links over a transport that loses and repeats messages and is replaced.
    #[test]
    fn everything_arrives_once_and_in_order() {
        for seed in 0..200 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let (mut a, mut b) = (Link::<()>::new(0), Link::<()>::new(0));
            let mut got = Vec::new();
            let mut wire: VecDeque<Numbered> = VecDeque::new();
            for step in 0u32..2000 {
                match rng.u8(0..10) {
                    0..4 if step < 1500 => wire.push_back(a.number(step.to_le_bytes().to_vec())),
                    4 => wire.clear(),
                    5 => wire = a.unacked().cloned().collect(),
                    6 => a.acked(b.ack()),
                    _ => {
                        if let Some(n) = wire.pop_front()
                            && b.arrived(n.seq) == Arrival::Deliver
                        {
                            got.push(n.payload.to_vec());
                        }
                    }
                }
            }
            for n in a.unacked() {
                if b.arrived(n.seq) == Arrival::Deliver {
                    got.push(n.payload.to_vec());
                }
            }
            a.acked(b.ack());
            assert_eq!(a.oldest_unacked(), None, "seed {seed}");
            assert_eq!(got.len() as u64, a.sent, "seed {seed}");
            assert!(
                got.windows(2).all(|w| u32::from_le_bytes(w[0][..].try_into().unwrap()) < u32::from_le_bytes(w[1][..].try_into().unwrap())),
                "seed {seed}"
            );
        }
    }

    /// Numbers of the messages in `frames`; 0 stands for an acknowledgement.
    fn numbers(frames: &[LinkFrame]) -> Vec<u64> {
        frames.iter().map(|f| if let LinkFrame::Data(n, _) = f { n.seq } else { 0 }).collect()
    }

    #[test]
    fn a_silent_peer_is_kept_alive_sent_to_again_and_given_up() {
        let mut link = Link::new(0);
        assert!(link.send(0, vec![1]).is_none(), "no connection");
        assert_eq!(numbers(&link.attach(0, 'a', 0)), [1]);
        std::assert_matches!(link.send(0, vec![2]), Some(LinkFrame::Data(Numbered { seq: 2, .. }, 0)));
        let due: Vec<(u64, Vec<u64>, bool)> = (0..=4500)
            .step_by(500)
            .map(|now| (now, link.maintain(now)))
            .map(|(now, due)| (now, numbers(&due.frames), due.gives_up))
            .filter(|(_, frames, gives_up)| !frames.is_empty() || *gives_up)
            .collect();
        assert_eq!(due, [(1500, vec![0], false), (2500, vec![1, 2], false), (3000, vec![0], false), (4500, vec![0], true)]);
        link.note_heard(4500);
        assert!(!link.maintain(4500).gives_up);
    }

    #[test]
    fn a_link_without_connections_dials_and_then_uses_the_mailbox() {
        let mut link = Link::new(0);
        assert!(link.start_dial(0) && !link.start_dial(1000), "one attempt at a time");
        link.dial_ended(1000);
        assert!(!link.start_dial(1499) && link.start_dial(1500));
        link.attach(1600, 'a', 0);
        link.attach(1700, 'b', 0);
        link.dial_ended(1700);
        assert!(!link.detach(2000, |c| *c == 'b') && !link.needs_mailbox(9000) && !link.start_dial(9000));
        assert!(link.detach(9000, |c| *c == 'a') && link.start_dial(9000), "the next attempt is at once");
        assert!(!link.needs_mailbox(9300) && link.needs_mailbox(9301));
    }

    /// The network loses each long packet. The handshake and keepalives are short, so the peer looks well.
    #[test]
    fn a_connection_that_delivers_no_message_is_replaced_by_the_mailbox() {
        let (mut link, mut now) = (Link::new(0), 0);
        link.send(0, vec![1]);
        let mut bars = Vec::new();
        while bars.len() < 3 {
            now += 20;
            if link.connections().is_empty() && link.start_dial(now) {
                link.dial_ended(now);
                link.attach(now, (), 0);
            }
            link.note_heard(now);
            let due = link.maintain(now);
            assert!(!due.gives_up && !due.is_quiet);
            if due.is_stalled {
                link.detach(now, |()| true);
                link.bar(now);
                assert!(link.needs_mailbox(now + 400) && !link.start_dial(now + 1000));
                bars.push(now);
            } else if now % 4000 == 0 {
                // the kernel gives the connection up; the next one exists at once
                link.detach(now, |()| true);
            }
        }
        assert!(bars[0] < 8000 && (30_000..40_000).contains(&(bars[1] - bars[0])), "{bars:?}");
        assert!((60_000..70_000).contains(&(bars[2] - bars[1])), "the next attempt comes later: {bars:?}");
        link.acked(1);
        now += 61_000 + 61_000;
        link.attach(now, (), 1);
        assert!((0..20_000).step_by(20).all(|ms| !link.maintain(now + ms).is_stalled), "there is nothing to acknowledge");
    }

    #[test]
    fn many_received_messages_are_acknowledged_at_once() {
        let mut link = Link::<()>::new(0);
        let urgent: Vec<u64> = (1..=130).filter(|seq| link.arrived(*seq) == Arrival::Deliver && link.urgent_ack().is_some()).collect();
        assert_eq!(urgent, [64, 128]);
    }
}
