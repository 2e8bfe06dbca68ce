//! Reads the heartbeats of other hosts, and exchanges digests to avoid most of these reads.
//!
//! If all hosts read all heartbeats, the load grows with the square of the number of hosts. So the coordinator reads
//! them in each period and sends a [`Msg::Digest`]. The other hosts read only when the contents change, when a host is
//! silent, when they have a reason of their own, and at least once per lease.
//!
//! Safety does not depend on digests: silence counts only as far as this host itself has read. Without a coordinator
//! all hosts read. `heartbeats.rs` and `takeover.rs` decide what follows from silence.

use super::{Core, JOIN_REQUEST_MS, Op, Phase};
use crate::types::*;
use luna_format::cluster::*;
use luna_format::{Block, Incarnation, Slot};

impl Core {
    pub(super) fn read_beats(&mut self, out: &mut Vec<Output>) {
        let t = &self.cfg.timing;
        let every = match self.phase {
            Phase::Member if self.expects_beat() => t.poll_ms,
            Phase::Member if self.has_suspect() || self.awaits_successor() => t.beat_ms / 8,
            Phase::Member if self.needs_all_heartbeats() => t.beat_ms,
            Phase::Member => 2 * t.beat_ms,
            _ => (5 * t.poll_ms).min(t.beat_ms / 2),
        };
        self.next_beats_read = self.now + every.max(1);
        let start = self.cfg.layout.beat_start;
        let count = u64::from(self.cfg.layout.slots);
        self.read(Op::Beats { issued: self.now }, start, count, out);
    }

    /// Whether a host has just joined and will soon write its first heartbeat. Then this host reads often, to let it
    /// enter.
    fn expects_beat(&self) -> bool {
        let soon = |s: Slot| self.monitor.silent_ms(s) < 2 * self.cfg.timing.beat_ms;
        let new = |(s, i): (Slot, Incarnation)| self.monitor.beat_of(s, i).is_none() && soon(s);
        self.membership.in_state(&self.cfg.layout, SLOT_JOINED).any(new) && self.is_acting()
    }

    /// Whether this host needs to read all heartbeats regularly: it acts for the cluster, recovers a failed host, or
    /// has not read the heartbeat of a new member. Other hosts count silence later, never earlier.
    pub(super) fn needs_all_heartbeats(&self) -> bool {
        let unread = |(s, i): (Slot, Incarnation)| self.monitor.beat_of(s, i).is_none();
        self.is_acting()
            || self.membership.dead().iter().any(|d| self.is_recoverer(d.slot))
            || self.membership.in_state(&self.cfg.layout, SLOT_MEMBER).any(unread)
    }

    pub(super) fn beats_read(&mut self, blocks: &[Block], issued: Ms, out: &mut Vec<Output>) {
        if self.beats_read_ms.is_some_and(|newer| newer > issued) {
            // This read was stuck. Its old content would look like a change.
            return;
        }
        self.update_latency();
        // The silence of a slot counts from its first read. Otherwise a failed host with an unreadable heartbeat would look alive forever.
        let mut blocks = std::borrow::Cow::Borrowed(blocks);
        for slot in 0..blocks.len() {
            if blocks[slot].is_unreadable() && self.monitor.get(slot as Slot).is_none() {
                blocks.to_mut()[slot] = Block::zeroed();
            }
        }
        self.monitor.unwritable_since_ms = self.beats_fail_since.filter(|_| self.phase == Phase::Member);
        let changed = self.monitor.update(&self.cfg.layout, &blocks, issued, self.now, self.cfg.timing.beat_ms);
        self.beats_read_ms = Some(issued);
        let is_copy = |b: &Beat| b.nonce == self.cfg.nonce && self.own_beats.is_foreign(b);
        if (0..self.cfg.layout.slots).any(|s| self.monitor.beat(s).is_some_and(is_copy)) {
            return self.stop_as_clone(out);
        }
        if self.awaits_successor() {
            self.next_log_read = self.now;
        }
        self.log_silent_members(out);
        self.send_digest(out);
        let members = changed.iter().any(|s| {
            let i = self.membership.slot(*s).incarnation;
            self.membership.is_member(*s, i) && self.monitor.beat_of(*s, i).is_some()
        });
        if members && self.announced && self.phase == Phase::Member {
            out.push(Output::View(self.view()));
        }
    }

    /// Logs once per member that it has become silent on the LUN.
    fn log_silent_members(&mut self, out: &mut Vec<Output>) {
        let t = self.cfg.timing;
        self.reported_silent &= self.membership.member_bits();
        for (s, i) in self.membership.in_state(&self.cfg.layout, SLOT_MEMBER).filter(|x| Some(*x) != self.me) {
            let is_silent = self.monitor.is_silent(s, &t);
            let bit = 1 << s;
            if is_silent && self.reported_silent & bit == 0 {
                let name = self.name_of(s, i);
                let seconds = self.monitor.bounds(s, &t).away_ms.max(t.lease_ms) / 1000;
                let outlook = match (self.monitor.is_cut_off(s, &t), self.requests_eviction(s, i)) {
                    _ if self.monitor.suspicion(s, &t).is_some() => "it will be evicted".to_owned(),
                    (true, true) => {
                        format!("because it has on_evict set, it is evicted after {seconds} s if a writable host keeps the LUN")
                    }
                    (true, false) => format!("if another host needs its locks, it is evicted after {} s", t.away_ms.max(t.lease_ms) / 1000),
                    (false, _) => format!("it is evicted after {seconds} s, or as soon as another host waits for it"),
                };
                let text = format!("host {name} (slot {s}) writes no heartbeats; {outlook}");
                out.push(Output::Log(text));
            }
            self.reported_silent = self.reported_silent & !bit | if is_silent { bit } else { 0 };
        }
    }

    /// Processes a digest: the coordinator has read the heartbeats, so this host can read less often. It reads soon if
    /// the contents have changed or a host is silent, and always if no digest arrives for a few periods.
    pub(super) fn receive_digest(&mut self, from: Option<(Slot, Incarnation)>, news: u32, silent: &[u32]) {
        let is_leader = from.is_some_and(|(s, i)| self.membership.is_member(s, i) && self.coordinator() == Some(s));
        if !is_leader || self.phase != Phase::Member || !self.announced {
            return;
        }
        let t = self.cfg.timing;
        let is_healthy = self.monitor.apply_digest(silent, self.membership.member_bits(), self.now, t.beat_ms);
        if self.monitor.content_hash() != news {
            self.read_beats_soon(t.beat_ms / 2);
        } else if !is_healthy {
            self.read_beats_soon(t.beat_ms);
        } else if !self.needs_all_heartbeats() && !self.has_suspect() && !self.monitor.is_reported(Waiter::Background, self.now) {
            let latest = self.beats_read_ms.unwrap_or(0) + t.lease_ms;
            self.next_beats_read = self.next_beats_read.max((self.now + 2 * t.beat_ms).min(latest));
        }
    }

    /// Sends a digest to the other members, if this host is the coordinator.
    fn send_digest(&mut self, out: &mut Vec<Output>) {
        if !self.is_coordinator() || !self.announced || self.phase != Phase::Member {
            return;
        }
        let news = self.monitor.content_hash();
        // A coordinator that suspects a member reads more often than the others need digests.
        if self.last_digest_hash == news && self.now < self.last_digest_ms + self.cfg.timing.beat_ms {
            return;
        }
        self.last_digest_ms = self.now;
        self.last_digest_hash = news;
        let digest = Msg::Digest { news, silent: self.monitor.silence(self.cfg.layout.slots, self.now) };
        self.send_to_members(&digest, out);
    }

    /// Asks another member for heartbeats that this host cannot read, because it has lost the LUN. Without them it would accept no
    /// connection from a host that has just entered, and all locks would wait for the messages between the two.
    pub(super) fn ask_for_heartbeats(&mut self, out: &mut Vec<Output>) {
        if !self.announced || self.now < self.next_ask {
            return;
        }
        self.next_ask = self.now + JOIN_REQUEST_MS;
        let members: Vec<_> = self.membership.in_state(&self.cfg.layout, SLOT_MEMBER).filter(|x| Some(*x) != self.me).collect();
        let (read, unread): (Vec<_>, Vec<_>) = members.into_iter().partition(|(s, i)| self.monitor.beat_of(*s, *i).is_some());
        if unread.is_empty() {
            self.unread_since = None;
        } else if self.now >= *self.unread_since.get_or_insert(self.now) + self.cfg.timing.beat_ms {
            let any = self.random(read.len() as u64) as usize;
            if let Some((to, _)) = read.get(any) {
                out.extend(unread.iter().map(|(slot, _)| Output::Send { to: *to, msg: Msg::AskHeartbeat { slot: *slot } }));
            }
        }
    }

    /// Another member has asked for a heartbeat.
    pub(super) fn send_heartbeat(&self, from: Option<(Slot, Incarnation)>, slot: Slot, out: &mut Vec<Output>) {
        let layout = self.cfg.layout;
        let Some((to, _)) = from.filter(|(s, i)| self.membership.is_member(*s, *i) && slot < layout.slots) else { return };
        if let Some(beat) = self.monitor.beat_of(slot, self.membership.slot(slot).incarnation) {
            let block = seal_beat(beat, layout.volume, layout.beat(slot), slot).0.to_vec();
            out.push(Output::Send { to, msg: Msg::Heartbeat { slot, block } });
        }
    }

    /// A heartbeat that this host cannot read. Only a member may send it: it could also have written it to the LUN.
    pub(super) fn receive_heartbeat(&mut self, from: Option<(Slot, Incarnation)>, slot: Slot, block: &[u8], out: &mut Vec<Output>) {
        let layout = self.cfg.layout;
        let is_missing = slot < layout.slots && self.monitor.beat_of(slot, self.membership.slot(slot).incarnation).is_none();
        if !is_missing || !self.announced || !from.is_some_and(|(s, i)| self.membership.is_member(s, i)) {
            return;
        }
        let beat = Block::from_slice(block).and_then(|b| read_beat(&b, layout.volume, layout.beat(slot), slot).ok().flatten());
        if let Some(beat) = beat.filter(|b| b.incarnation == self.membership.slot(slot).incarnation) {
            self.monitor.learn(slot, beat, self.now);
            out.push(Output::View(self.view()));
        }
    }

    /// Reads the heartbeats as soon as the newest read is older than `age_ms`.
    pub(super) fn read_beats_soon(&mut self, age_ms: Ms) {
        let at = self.beats_read_ms.unwrap_or(0) + age_ms;
        self.next_beats_read = self.next_beats_read.min(at.max(self.now));
    }

    /// Whether a member may have failed, according to its connection, and this host may have to evict it: because it
    /// acts for the cluster, or because the member is the coordinator. Non-members do not count: their connection may stay
    /// reset forever.
    pub(super) fn has_suspect(&self) -> bool {
        let acts = self.is_acting();
        let leader = self.coordinator();
        self.monitor.has_link_failure(|s| self.membership.slot(s).state == SLOT_MEMBER && (acts || leader.is_none_or(|l| l == s)))
    }
}
