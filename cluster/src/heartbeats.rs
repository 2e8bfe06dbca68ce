//! Monitors the heartbeats of other hosts: what they announce, and for how long they have been silent. `suspicion` draws the conclusions.
//!
//! Invariants:
//! - Silence counts only up to the last *successful* read of the heartbeats. So a host that cannot read the LUN
//!   suspects no other host.
//! - Silence does not count while the heartbeats of this member fail, because the LUN may be write-protected for all hosts.
//! - Silence starts when a change was seen, which is never before it was written. So it is never overestimated.

mod suspicion;

use crate::links::Links;
use crate::types::{ClusterLayout, LinkState, Ms, Timing, Waiter};
use luna_format::cluster::{BEAT_JOINING, BEAT_LEAVING, BEAT_MEMBER, Beat, FENCED_AT_TARGET, FENCED_BY_WATCHDOG, RESTARTING, read_beat};
use luna_format::{Block, Incarnation, Slot, block};
use std::collections::BTreeMap;
use zerocopy::IntoBytes;

/// The time during which a wait was reported without interruption.
#[derive(Clone, Copy, Debug)]
struct Wait {
    since_ms: Ms,
    until_ms: Ms,
}

/// The last known heartbeat of one slot.
#[derive(Clone, Debug)]
pub(crate) struct SlotHeartbeat {
    pub(crate) beat: Option<Beat>,
    /// When this host last saw the heartbeat block change.
    pub(crate) changed_ms: Ms,
    /// When this host last saw a heartbeat of the slot's owner. Claims of other hosts on the slot do not count.
    pub(crate) owner_ms: Ms,
    /// Whether the block has changed between two reads. An unchanged block may be left over from a host that is gone.
    pub(crate) has_changed: bool,
}

/// A process that asked to join in a slot, or claimed it.
#[derive(Clone, Copy, Debug)]
struct JoinRequest {
    nonce: u64,
    /// When this host last read the heartbeats without finding it.
    absent_ms: Ms,
}

/// The process whose heartbeat has announced a fencing method.
#[derive(Clone, Copy, Debug)]
struct Announcer {
    incarnation: Incarnation,
    /// The nonce that its successors inherit, if it was restarting.
    successor_nonce: Option<u64>,
}

impl Announcer {
    fn of(beat: &Beat) -> Self {
        Self { incarnation: beat.incarnation, successor_nonce: (beat.flags & RESTARTING != 0).then_some(beat.nonce) }
    }

    /// A successor inherits the fencing method, and may die between its RESTART record and the first heartbeat of its new incarnation.
    fn speaks_for(self, incarnation: Incarnation, nonce: u64) -> bool {
        incarnation == self.incarnation || incarnation > self.incarnation && self.successor_nonce == Some(nonce)
    }
}

/// The time limits in a member's heartbeat.
#[derive(Clone, Copy, Debug)]
struct AnnouncedTiming {
    lease_ms: Ms,
    margin_ms: Ms,
    beat_ms: Ms,
}

/// Longest time between two reads of the heartbeats that counts as uninterrupted observation.
fn max_read_gap_ms(period_ms: Ms) -> Ms {
    4 * period_ms
}

/// The heartbeats of all slots.
#[derive(Clone, Debug, Default)]
pub(crate) struct HeartbeatMonitor {
    slots: BTreeMap<Slot, SlotHeartbeat>,
    /// When the last successful read was issued.
    read_ms: Ms,
    links: Links,
    /// This host has storage-enforced fencing: the target rejects the writes of a fenced host.
    can_fence: bool,
    /// The highest recent latency of this host's heartbeat I/O.
    max_latency_ms: Ms,
    /// Per slot, the newest incarnation whose heartbeat said that the storage target can fence it. A later claim on the
    /// slot does not change this.
    fenceable: BTreeMap<Slot, Announcer>,
    /// Per slot, the newest incarnation whose heartbeat said that it has a watchdog.
    with_watchdog: BTreeMap<Slot, Announcer>,
    /// Per slot, the last process that asked to join there or claimed it.
    join_requests: BTreeMap<Slot, JoinRequest>,
    /// Per slot, the nonce of the process that the log has last admitted.
    owner_nonces: BTreeMap<Slot, u64>,
    /// This mount could not take over the VMs of another host.
    pub(crate) is_read_only: bool,
    waits: BTreeMap<Waiter, Wait>,
    /// When the last read completed.
    read_done_ms: Ms,
    own_outage_end_ms: Option<Ms>,
    /// Since when the heartbeat writes of this member have been failing.
    pub(crate) unwritable_since_ms: Option<Ms>,
    /// Lease, margin and period from the last heartbeat of each slot's owner. A later claim on the slot does not change
    /// them.
    announced: BTreeMap<Slot, AnnouncedTiming>,
    /// When each slot's owner was last alive, as reported by the coordinator. No eviction rests on it alone.
    reported_alive_ms: BTreeMap<Slot, Ms>,
    /// When the last digest arrived. Counts only while reads and digests follow each other without a gap.
    digest_ms: Ms,
}

/// Longest plausible lease. Longer values in a heartbeat are ignored.
const MAX_LEASE_MS: Ms = 600_000;
/// A host that has learned nothing about the heartbeats for this many periods has had an outage itself.
const OUTAGE_BEATS: Ms = 15;

impl HeartbeatMonitor {
    /// Processes heartbeat blocks that were read. `issued` is when the read was submitted, `now` when it completed.
    /// Returns the slots whose identity changed (name, addresses, incarnation or state).
    pub(crate) fn update(&mut self, layout: &ClusterLayout, blocks: &[Block], issued: Ms, now: Ms, period_ms: Ms) -> Vec<Slot> {
        let mut changed = Vec::new();
        // Time without observation is not silence. Otherwise, after an outage of the LUN, all hosts would evict each
        // other.
        let known = self.read_ms.max(self.digest_ms);
        let unobserved = if self.read_ms == 0 { 0 } else { issued.saturating_sub(known).saturating_sub(max_read_gap_ms(period_ms)) };
        let excused_from_ms = self.unwritable_since_ms.map(|since_ms| self.read_ms.max(since_ms + max_read_gap_ms(period_ms)));
        let unobserved = unobserved.max(excused_from_ms.map_or(0, |from_ms| issued.saturating_sub(from_ms)));
        for x in self.slots.values_mut().filter(|_| unobserved > 0) {
            x.changed_ms = (x.changed_ms + unobserved).min(now);
            x.owner_ms = (x.owner_ms + unobserved).min(now);
        }
        if unobserved > 0 {
            self.links.forget_mute();
        }
        let last_healthy_ms = self.read_done_ms.max(self.digest_ms).min(self.unwritable_since_ms.unwrap_or(Ms::MAX));
        if self.read_done_ms > 0 && now > last_healthy_ms + OUTAGE_BEATS * period_ms {
            self.own_outage_end_ms = Some(now);
        }
        self.read_done_ms = now;
        let previous_read_ms = self.read_ms;
        self.read_ms = previous_read_ms.max(issued);
        for (s, b) in (0..layout.slots).zip(blocks) {
            // A wrong checksum counts as unchanged: the owner will write the block again.
            let Ok(beat) = read_beat(b, layout.volume, layout.beat(s), s) else { continue };
            if let Some(b) = beat.filter(|b| b.target_fence & FENCED_AT_TARGET > 0) {
                self.fenceable.insert(s, Announcer::of(&b));
            }
            if let Some(b) = beat.filter(|b| b.target_fence & FENCED_BY_WATCHDOG > 0) {
                self.with_watchdog.insert(s, Announcer::of(&b));
            }
            if let Some(b) =
                beat.filter(|b| b.state == BEAT_JOINING && self.join_requests.get(&s).is_none_or(|known| known.nonce != b.nonce))
            {
                self.join_requests.insert(s, JoinRequest { nonce: b.nonce, absent_ms: previous_read_ms });
            }
            if let Some(b) = beat.filter(|b| matches!(b.state, BEAT_MEMBER | BEAT_LEAVING)) {
                let timing = AnnouncedTiming { lease_ms: b.lease_ms.into(), margin_ms: b.margin_ms.into(), beat_ms: b.beat_ms.into() };
                self.announced.insert(s, timing);
            }
            match self.slots.get_mut(&s) {
                None => {
                    if beat.is_some() {
                        changed.push(s);
                    }
                    self.slots.insert(s, SlotHeartbeat { beat, changed_ms: now, owner_ms: now, has_changed: false });
                }
                Some(old) if old.beat != beat => {
                    let id = |b: &Option<Beat>| b.map(|b| (b.incarnation, b.name, b.addresses, b.state));
                    if id(&old.beat) != id(&beat) {
                        changed.push(s);
                    }
                    let claim = beat.is_some_and(|b| b.state == BEAT_JOINING);
                    let owner_ms = if claim { old.owner_ms } else { now };
                    if !claim {
                        self.links.heartbeat_seen(s, previous_read_ms, period_ms);
                    }
                    *old = SlotHeartbeat { beat, changed_ms: now, owner_ms, has_changed: true };
                }
                Some(_) => {}
            }
        }
        changed
    }

    pub(crate) fn get(&self, s: Slot) -> Option<&SlotHeartbeat> {
        self.slots.get(&s)
    }

    pub(crate) fn beat(&self, s: Slot) -> Option<&Beat> {
        self.slots.get(&s).and_then(|x| x.beat.as_ref())
    }

    /// When this host last read the heartbeats before the current join request or claim appeared in this slot.
    pub(crate) fn join_request_since(&self, s: Slot) -> Ms {
        self.join_requests.get(&s).map_or(0, |known| known.absent_ms)
    }

    /// The heartbeat of the slot, if it belongs to this incarnation.
    pub(crate) fn beat_of(&self, s: Slot, i: Incarnation) -> Option<&Beat> {
        self.beat(s).filter(|b| b.incarnation == i)
    }

    /// The heartbeat of the slot, unless another process has claimed it. Just after JOIN, this is still the owner's request to join.
    pub(crate) fn owner_beat(&self, s: Slot) -> Option<&Beat> {
        self.beat(s).filter(|beat| beat.state != BEAT_JOINING || self.owner_nonces.get(&s) == Some(&beat.nonce))
    }

    /// The time limits for the host in slot `s`: the longer ones of `t` and of those in its heartbeat. While a setting
    /// changes, some hosts use the old value and some the new one.
    pub(crate) fn bounds(&self, s: Slot, t: &Timing) -> Timing {
        let away_ms = if self.may_have_storage_fencing(s) || self.is_restarting(s) { t.away_ms.max(t.fenced_away_ms) } else { t.away_ms };
        let t = &Timing { away_ms, ..*t };
        let Some(peer) = self.announced.get(&s).copied().filter(|a| a.lease_ms <= MAX_LEASE_MS && a.margin_ms < a.lease_ms) else {
            return *t;
        };
        let acts = t.act_ms().max(peer.lease_ms - peer.margin_ms);
        let lease_ms = t.lease_ms.max(peer.lease_ms);
        Timing { lease_ms, margin_ms: lease_ms - acts.min(lease_ms), beat_ms: t.beat_ms.max(peer.beat_ms.min(peer.lease_ms / 2)), ..*t }
    }

    /// How long the heartbeat block of the slot has not changed, as far as this host has read it.
    pub(crate) fn silent_ms(&self, s: Slot) -> Ms {
        self.slots.get(&s).map_or(0, |x| self.read_ms.saturating_sub(x.changed_ms))
    }

    /// Hash of the contents of all heartbeats, without the fields that change in every heartbeat. Hosts that read the
    /// same heartbeats compute the same hash. The fields from `sent_ms` on are left out, and adding them would change the hash between two releases.
    pub(crate) fn content_hash(&self) -> u32 {
        let of = |(s, x): (&Slot, &SlotHeartbeat)| {
            // Only the coordinator has to see hosts that ask to join.
            let b = x.beat.filter(|b| b.state != BEAT_JOINING)?;
            Some((*s, Beat { counter: 0, epoch_seen: 0, connectivity: 0, ..b }))
        };
        let known = std::mem::offset_of!(Beat, sent_ms);
        self.slots.iter().filter_map(of).fold(0, |sum, (s, b)| block::crc(block::crc(sum, &s.to_le_bytes()), &b.as_bytes()[..known]))
    }

    /// Milliseconds since the last heartbeat of each slot's owner.
    pub(crate) fn silence(&self, slots: Slot, now: Ms) -> Vec<u32> {
        (0..slots).map(|s| self.last_alive_ms(s).map_or(u32::MAX, |at| now.saturating_sub(at).try_into().unwrap_or(u32::MAX))).collect()
    }

    /// Processes the digest of the coordinator. Returns false if this host must read the heartbeats itself: a member of
    /// the bitmap `of` is silent, or there was a gap since the last read or digest. Time in such a gap is not silence,
    /// and the digest would hide the gap.
    pub(crate) fn apply_digest(&mut self, silent: &[u32], of: u64, now: Ms, period_ms: Ms) -> bool {
        let seen = |(s, silent): (Slot, &u32)| Some((s, now.checked_sub(u64::from(*silent))?));
        self.reported_alive_ms = (0..).zip(silent).filter_map(seen).collect();
        if now > self.read_ms.max(self.digest_ms) + max_read_gap_ms(period_ms) {
            return false;
        }
        self.digest_ms = now;
        let is_silent = |(s, silent): (u32, &u32)| of.checked_shr(s).unwrap_or(0) & 1 == 1 && u64::from(*silent) >= 3 * period_ms;
        !(0..).zip(silent).any(is_silent)
    }

    /// When the slot's owner was last alive, from the reads of this host or from a digest.
    pub(crate) fn last_alive_ms(&self, s: Slot) -> Option<Ms> {
        self.slots.get(&s).map(|x| x.owner_ms).max(self.reported_alive_ms.get(&s).copied())
    }

    /// How long the slot's owner has been silent, as far as this host or the coordinator has read. No eviction rests on it alone.
    pub(crate) fn known_silence_ms(&self, s: Slot) -> Ms {
        self.last_alive_ms(s).map_or(0, |at| self.read_ms.max(self.digest_ms).saturating_sub(at))
    }

    /// When the last successful read of the heartbeats was issued.
    pub(crate) fn read_ms(&self) -> Ms {
        self.read_ms
    }

    /// How long the slot's owner has been silent, as far as this host has read. Claims of other hosts on the slot do
    /// not count.
    pub(crate) fn owner_silent_ms(&self, s: Slot) -> Ms {
        self.slots.get(&s).map_or(0, |x| self.read_ms.saturating_sub(x.owner_ms))
    }

    /// The slot has a new owner: its silence starts now.
    pub(crate) fn note_new_owner(&mut self, s: Slot, nonce: u64, now: Ms) {
        self.owner_nonces.insert(s, nonce);
        self.links.forget(s);
        if let Some(x) = self.slots.get_mut(&s) {
            x.changed_ms = now;
            x.owner_ms = now;
            x.has_changed = false;
        }
    }

    /// The connection to slot `s` has changed.
    pub(crate) fn update_link(&mut self, s: Slot, state: LinkState, now: Ms) {
        self.links.update(s, state, now);
    }

    /// A reset that ends an outage shows only that the peer had given up the connection.
    pub(crate) fn excuse_late_reset(&mut self, s: Slot, now: Ms, period_ms: Ms) {
        if self.last_alive_ms(s).is_some_and(|at| now > at + max_read_gap_ms(period_ms) + period_ms) {
            self.links.excuse_reset(s);
        }
    }

    /// Discards the state of all connections.
    pub(crate) fn forget_links(&mut self) {
        self.links = Links::default();
    }

    /// From now on, hosts that the storage can fence are evicted sooner: it rejects their writes, so this is safe even if they still run.
    pub(crate) fn enable_storage_fencing(&mut self) {
        self.can_fence = true;
    }

    /// Records the latency of this host's heartbeat I/O.
    pub(crate) fn record_latency(&mut self, max_latency_ms: Ms) {
        self.max_latency_ms = max_latency_ms;
    }

    /// Another member has sent the heartbeat of slot `s`, because this host cannot read it. It is no sign of life.
    pub(crate) fn learn(&mut self, s: Slot, beat: Beat, now: Ms) {
        let unread = SlotHeartbeat { beat: None, changed_ms: now, owner_ms: now, has_changed: false };
        self.slots.entry(s).or_insert(unread).beat = Some(beat);
    }

    /// Whether the storage target can fence this incarnation, according to its heartbeat.
    pub(crate) fn named_at_target(&self, s: Slot, i: Incarnation, nonce: u64) -> bool {
        self.fenceable.get(&s).is_some_and(|announcer| announcer.speaks_for(i, nonce))
    }

    /// Whether the host of this incarnation has a watchdog, according to its heartbeat.
    pub(crate) fn has_watchdog(&self, s: Slot, i: Incarnation, nonce: u64) -> bool {
        self.with_watchdog.get(&s).is_some_and(|announcer| announcer.speaks_for(i, nonce))
    }

    /// Slots whose host answers this one on a TCP connection, as a bitmap.
    pub(crate) fn connectivity(&self) -> u64 {
        self.links.up()
    }

    /// Whether the process with this nonce has written a heartbeat as a member. Then it will never use a claim again.
    pub(crate) fn has_joined(&self, nonce: u64) -> bool {
        let member = |b: &Beat| b.nonce == nonce && matches!(b.state, BEAT_MEMBER | BEAT_LEAVING);
        self.slots.values().any(|x| x.beat.as_ref().is_some_and(member))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use luna_format::cluster::{QUICK_EVICT, seal_beat};
    use zerocopy::FromZeros;

    #[test]
    fn the_highest_slot_has_its_bit() {
        let mut w = HeartbeatMonitor::default();
        (0..luna_format::MAX_SLOTS).for_each(|s| w.update_link(s, LinkState::Up, 1));
        assert_eq!(w.connectivity(), u64::MAX);
        w.update_link(luna_format::MAX_SLOTS - 1, LinkState::Reset, 2);
        assert_eq!(w.connectivity(), u64::MAX >> 1);
    }

    #[test]
    fn a_successor_without_a_heartbeat_is_fenced_like_its_predecessor() {
        let layout = ClusterLayout { volume: [7; 16], slots: 1, beat_start: 8, px_start: 0, log_start: 0, log_blocks: 0 };
        let target_fence = FENCED_AT_TARGET | FENCED_BY_WATCHDOG;
        for (flags, incarnation, nonce, expected) in
            [(0, 5, 9, true), (0, 6, 9, false), (RESTARTING, 6, 9, true), (RESTARTING, 6, 8, false), (RESTARTING, 4, 9, false)]
        {
            let beat = Beat { incarnation: 5, nonce: 9, state: BEAT_MEMBER, target_fence, flags, ..Beat::new_zeroed() };
            let mut monitor = HeartbeatMonitor::default();
            monitor.update(&layout, &[seal_beat(&beat, layout.volume, layout.beat(0), 0)], 1, 1, 500);
            let found = [monitor.named_at_target(0, incarnation, nonce), monitor.has_watchdog(0, incarnation, nonce)];
            assert_eq!(found, [expected; 2], "flags {flags}, incarnation {incarnation}, nonce {nonce}");
        }
    }

    /// A SAN can take up to a minute to replace a failed path.
    #[test]
    fn a_connected_host_may_be_silent_on_the_lun_for_longer() {
        let t = Timing { away_ms: 75_000, ..Timing::default() };
        let mut w = HeartbeatMonitor::default();
        w.slots.insert(3, SlotHeartbeat { beat: None, changed_ms: 0, owner_ms: 0, has_changed: false });
        w.update_link(3, LinkState::Up, 0);
        w.read_ms = 10 * t.away_ms;
        assert_eq!(w.suspicion(3, &t), None, "no host waits for its locks");
        w.note_wait(Waiter::Background, t.away_ms - 1);
        w.read_ms = t.away_ms - 1;
        assert_eq!(w.suspicion(3, &t), None);
        w.read_ms = t.away_ms;
        assert!(w.suspicion(3, &t).is_some() && w.is_overdue(3, &t));
        w.read_ms = t.lease_ms;
        assert!(w.suspicion(3, &t).is_none() && w.is_silent(3, &t), "other hosts do its work meanwhile");
        w.update_link(3, LinkState::GivenUp, t.lease_ms);
        assert!(w.suspicion(3, &t).is_none(), "a short interruption of the connection");
        w.read_ms = 2 * t.lease_ms;
        assert!(w.suspicion(3, &t).is_some(), "neither LUN nor connection");
    }

    /// After an outage of the LUN, all hosts would be called silent by all others.
    #[test]
    fn a_host_is_silent_only_as_far_as_another_one_has_read() {
        let mut w = HeartbeatMonitor { read_ms: 5000, ..HeartbeatMonitor::default() };
        w.slots.insert(3, SlotHeartbeat { beat: None, changed_ms: 4900, owner_ms: 4900, has_changed: true });
        assert_eq!((w.known_silence_ms(3), w.known_silence_ms(4)), (100, 0));
        w.read_ms = 12_000;
        assert_eq!(w.known_silence_ms(3), 7100);
        // the coordinator has seen it
        w.apply_digest(&[0, 0, 0, 200], 1 << 3, 12_100, 400);
        assert_eq!(w.known_silence_ms(3), 200);
    }

    /// A stopped process does not answer, so the other hosts close its connections. It still has the whole lease to
    /// continue.
    #[test]
    fn a_connection_closed_after_a_timeout_causes_no_suspicion() {
        let t = Timing::default();
        for (is, after) in [(LinkState::GivenUp, t.lease_ms), (LinkState::Reset, 2 * t.beat_ms + t.beat_ms / 2)] {
            let mut w = HeartbeatMonitor::default();
            w.slots.insert(3, SlotHeartbeat { beat: None, changed_ms: 0, owner_ms: 0, has_changed: false });
            w.update_link(3, LinkState::Up, 0);
            w.update_link(3, is, 1);
            assert_eq!(w.connectivity(), 0);
            w.read_ms = after - 1;
            assert_eq!(w.suspicion(3, &t), None, "{is:?}");
            w.read_ms = after;
            assert!(w.suspicion(3, &t).is_some(), "{is:?}");
        }
    }

    /// The silence after which the unresponsive host in slot 3 is suspected. `peer_links` is the connectivity bitmap of the other members.
    fn noticed_after(has_storage_fencing: bool, peer_links: u64, slow_ms: u32) -> Ms {
        let t = Timing { fenced_away_ms: 0, ..Timing::default() };
        let layout = ClusterLayout { volume: [7; 16], slots: 4, beat_start: 8, px_start: 0, log_start: 0, log_blocks: 0 };
        let mut w = HeartbeatMonitor::default();
        if has_storage_fencing {
            w.enable_storage_fencing();
        }
        w.update_link(3, LinkState::Up, 0);
        w.update_link(3, LinkState::Mute, 1000);
        let is_noticed = |n: &Ms| {
            let beat = |s: Slot| {
                // slot 3 is silent after its second heartbeat
                let (counter, connectivity) = if s == 3 { ((*n).min(1), 0) } else { (*n, peer_links) };
                let beat = Beat {
                    counter,
                    connectivity,
                    slow_ms,
                    flags: QUICK_EVICT,
                    state: BEAT_MEMBER,
                    target_fence: FENCED_AT_TARGET,
                    ..Beat::new_zeroed()
                };
                seal_beat(&beat, layout.volume, layout.beat(s), s)
            };
            let now = 1000 + n * 100;
            w.update(&layout, &(0..layout.slots).map(beat).collect::<Vec<_>>(), now, now, t.beat_ms);
            w.suspicion(3, &t).is_some()
        };
        (0..).find(is_noticed).map_or(0, |n| n * 100 - 100)
    }

    /// Its heartbeats end, and no machine gets a reply from it. A host that is only busy still replies, because its kernel does.
    #[test]
    fn with_quick_evict_a_host_without_power_is_noticed_before_its_lease_ends() {
        let lease = Timing::default().lease_ms;
        assert_eq!(noticed_after(true, 0, 1), 3000);
        assert_eq!(noticed_after(true, 0, 0), lease, "its heartbeat does not say how slow it is");
        assert_eq!(noticed_after(true, 1 << 3, 1), lease, "it answers another member: only the path between two hosts is cut");
        assert_eq!(noticed_after(false, 0, 1), lease, "it could still write");
        assert_eq!(noticed_after(true, 0, 1024), 4100, "heartbeats on this LUN are slow");
    }

    /// One power supply fails for two hosts, and with it a path of this one, so its heartbeats are slow. The last heartbeat of each failed host
    /// says that it reaches the other one.
    #[test]
    fn two_hosts_that_fail_together_do_not_vouch_for_each_other() {
        let t = Timing { away_ms: 75_000, ..Timing::default() };
        let mut w = HeartbeatMonitor { max_latency_ms: 20_000, read_ms: t.lease_ms, ..HeartbeatMonitor::default() };
        for (s, other) in [(2, 3), (3, 2)] {
            let beat = Beat { state: BEAT_MEMBER, connectivity: 1 << other, slow_ms: 32_768, ..Beat::new_zeroed() };
            w.slots.insert(s, SlotHeartbeat { beat: Some(beat), changed_ms: 0, owner_ms: 0, has_changed: true });
        }
        assert!(w.suspicion(2, &t).is_some() && w.suspicion(3, &t).is_some());
    }

    /// A killed process is detected sooner if its machine refuses connections. But a firewall can also refuse them, for
    /// a host that is alive.
    #[test]
    fn refused_connections_and_missing_heartbeats_mean_a_failed_process() {
        let t = Timing::default();
        let layout = ClusterLayout { volume: [7; 16], slots: 4, beat_start: 8, px_start: 0, log_start: 0, log_blocks: 0 };
        let beats = |counter: u64| -> Vec<Block> {
            let beat = Beat { counter, incarnation: 1, state: BEAT_MEMBER, ..Beat::new_zeroed() };
            (0..layout.slots).map(|s| seal_beat(&beat, layout.volume, layout.beat(s), s)).collect()
        };
        let mut w = HeartbeatMonitor::default();
        let read = |w: &mut HeartbeatMonitor, counter, at| drop(w.update(&layout, &beats(counter), at, at, t.beat_ms));
        w.update_link(3, LinkState::Refused, 1);
        read(&mut w, 1, 1000);
        assert!(!w.has_link_failure(|_| true), "it was never connected");
        w.update_link(3, LinkState::Up, 1000);
        w.update_link(3, LinkState::Reset, 1100);
        w.update_link(3, LinkState::Refused, 1101);
        read(&mut w, 2, 1150);
        read(&mut w, 2, 1150 + t.beat_ms * 2 - 1);
        assert_eq!(w.suspicion(3, &t), None);
        read(&mut w, 2, 1150 + t.beat_ms * 2);
        assert!(w.suspicion(3, &t).is_some());
        read(&mut w, 3, 1200 + t.beat_ms * 2);
        assert!(w.has_link_failure(|_| true), "it may have been in flight");
        read(&mut w, 4, 1200 + t.beat_ms * 3);
        w.update_link(3, LinkState::Refused, 1300 + t.beat_ms * 3);
        read(&mut w, 4, 1200 + t.beat_ms * 7);
        assert_eq!(w.suspicion(3, &t), None, "its heartbeat continues");
    }
}
