//! Rebuilds the lock tables after a change of members. The remaining hosts report their locks. What failed hosts may
//! hold stays blocked until they are recovered.
//!
//! 1. Every host drops the tables that it kept as a master. It saves what they say about *other* hosts in `old`.
//! 2. It repeats all its waiting requests. Then it sends to each new master: its own locks; from `old`, the locks of
//!    failed hosts and the value blocks.
//! 3. It sends a marker to the **collector**, which is the member in the lowest slot. The marker says how many
//!    `Records` messages each master gets.
//! 4. With the markers of all members, the collector tells each master how many messages to expect from each member,
//!    and what all members know about the past. A master that has all these messages is **open**: it computes what each
//!    failed host may hold of each name, starts to grant, and sends `Ready`.
//! 5. When all members are `Ready`, the collector sends `Settled`. Then `old` keeps only failed hosts, and `recent`
//!    only this view.
//!
//! So a view costs 4 messages per member, plus the records. The collector is not a single point of failure: a view
//! needs the markers of all members anyway, whichever host collects them.
//!
//! **What may a failed host d hold of name n?** The writing modes reported for d; or all writing modes, if its locks on
//! n are *unknown*. In both cases only modes that are compatible with what the members hold of n, because d held its
//! lock at the same time. CR and PR are dropped. Reports are never too small: a master stores a grant before it sends
//! it. The locks of d on n are unknown if
//! - (A) the master of n in d's last view is no longer a member (in the same incarnation), or
//! - (B) in some view since the last one that was complete on all hosts, the master of n was a host that is gone now.
//!   The remaining hosts record these *holes* at every change and send them in their markers, so new members know them
//!   too. If no sender of a marker has been in a complete view, d may hold anything.
//!
//! **Why this is enough.** Let E be the last view in which n's master g was open while d was a member or failed. Then g
//! knew what d holds. If g is still a member, it kept that in `old`, because it drops it only after a later view was
//! complete on all hosts. If g is gone, E is in `recent` of the remaining hosts, so (B) applies.
//!
//! The answer may be too cautious. Then a request waits until RECOVERED; it is never granted wrongly.

use std::collections::{BTreeMap, BTreeSet};

use super::holes::LostState;
use super::local_state::Local;
use super::master_state::{Master, Resource};
use super::rebuild_state::{Marker, Rebuild};
use super::{Core, Mutant, Output};
use crate::mode::ModeSet;
use crate::msg::{Body, History, Hole, Record};
use crate::name::{Name, merge};
use crate::view::{FailedHost, Member, View, master_of};

/// Records per message.
const MAX_RECORDS_PER_MESSAGE: usize = 128;

/// Combines what several hosts know. A host that has not been in a complete view knows nothing about the past.
fn merged<'a>(all: impl Iterator<Item = &'a History>) -> History {
    let mut holes = LostState::default();
    let mut recent: Option<BTreeSet<Vec<Member>>> = None;
    for (views, history) in all.filter_map(|history| Some((history.recent.as_ref()?, history))) {
        recent.get_or_insert_default().extend(views.iter().cloned());
        history.holes.iter().for_each(|(of, hole)| holes.add(of.clone(), hole.clone()));
    }
    History { recent, holes: holes.to_vec() }
}

impl Core {
    /// Starts the rebuild for a new view.
    pub(super) fn start_rebuild(&mut self, mut view: View, out: &mut Vec<Output>) {
        if self.view.as_ref().is_some_and(|current| current.epoch >= view.epoch) {
            self.counters.stale += 1;
            return;
        }
        if !view.members.contains(&self.me) {
            self.evicted = true;
            self.master = Master::default();
            self.local = Local::default();
            self.rebuild = Rebuild::default();
            self.early.clear();
            out.push(Output::Evicted);
            return;
        }
        self.counters.views += 1;
        self.view_since_ms = self.now_ms;
        view.dead.retain(|dead| !self.recovered.contains(&dead.member()));
        self.inbox.clear();
        if let Some(before) = self.view.take() {
            self.save_old_state(&before);
            if self.mutant(Mutant::DropsOldTables) {
                self.rebuild.old.clear();
            }
            if !self.mutant(Mutant::RecordsNoHoles) {
                self.rebuild.note_lost(&view);
            }
        }
        self.rebuild.drop_obsolete(&view, true);
        self.rebuild.markers.clear();
        self.rebuild.ready.clear();
        self.rebuild.received.clear();
        self.rebuild.expected = None;
        self.rebuild.is_settled = false;
        self.master = Master::default();
        self.view = Some(view);
        self.report_to_masters(out);
        self.process_early(out);
    }

    /// Saves in `old` what this host knew as a master.
    fn save_old_state(&mut self, before: &View) {
        let member = |slot: u16| before.members.iter().copied().find(|m| m.slot == slot && *m != self.me);
        for (name, resource) in &self.master.resources {
            let old = self.rebuild.old.entry(*name).or_default();
            merge(&mut old.value, &resource.value);
            let live = resource.granted.iter().filter_map(|(slot, mode)| Some((member(*slot)?, ModeSet::only(*mode))));
            for (who, modes) in live.chain(resource.dead.iter().map(|(who, modes)| (*who, *modes))) {
                let known = old.holds.entry(who).or_default();
                *known = known.union(modes);
            }
        }
        for (name, table) in self.master.posix.iter() {
            let owners = table.held().iter().filter_map(|lock| member(lock.owner.slot));
            self.rebuild.old.entry(*name).or_default().posix.extend(owners);
        }
        for (name, members) in &self.master.posix_dead {
            self.rebuild.old.entry(*name).or_default().posix.extend(members);
        }
    }

    /// Sends the requests, the records and the marker, in this order. Messages arrive in order, so a master that has all
    /// records has all requests.
    fn report_to_masters(&mut self, out: &mut Vec<Output>) {
        let Some(view) = &self.view else { return };
        let mut records = self.local.records();
        for (name, old) in &self.rebuild.old {
            for dead in view.dead.iter().map(FailedHost::member) {
                if let Some(modes) = old.holds.get(&dead).map(|modes| modes.intersect(ModeSet::WRITING)).filter(|modes| !modes.is_empty()) {
                    records.push((*name, Record::Dead { name: *name, member: dead, modes }));
                }
                if old.posix.contains(&dead) {
                    records.push((*name, Record::PosixDead { name: *name, member: dead }));
                }
            }
            if old.value != [0; 4] {
                records.push((*name, Record::Value { name: *name, value: old.value }));
            }
        }
        let mut by_master: BTreeMap<u16, Vec<Record>> = BTreeMap::new();
        for (name, record) in records {
            if let Some(master) = master_of(&name, &view.members) {
                by_master.entry(master.slot).or_default().push(record);
            }
        }
        let requests = self.local.requests();
        // A master that gets only requests gets an empty `Records` message after them.
        for master in requests.iter().filter_map(|(name, _)| master_of(name, &view.members)) {
            by_master.entry(master.slot).or_default();
        }
        for (name, body) in requests {
            self.send_to_master(name, body, out);
        }
        let mut sent = Vec::new();
        for (slot, records) in by_master {
            sent.push((slot, records.len().div_ceil(MAX_RECORDS_PER_MESSAGE).max(1) as u32));
            if records.is_empty() {
                self.send(slot, Body::Records(records), out);
                continue;
            }
            for batch in records.chunks(MAX_RECORDS_PER_MESSAGE) {
                self.send(slot, Body::Records(batch.to_vec()), out);
            }
        }
        if let Some(collector) = self.collector() {
            self.send(collector, Body::Marker { sent, history: self.rebuild.history() }, out);
        }
    }

    /// Processes messages that arrived before their view.
    fn process_early(&mut self, out: &mut Vec<Output>) {
        // Process this host's own messages first, since no remote message has to precede them.
        self.drain_inbox(out);
        let early = std::mem::take(&mut self.early);
        for (from, msgs) in early {
            for msg in msgs {
                self.receive(from, msg, out);
                self.drain_inbox(out);
            }
        }
    }

    pub(super) fn receive_records(&mut self, from: u16, records: Vec<Record>, out: &mut Vec<Output>) {
        if self.master.open {
            // More messages than announced: the sender is faulty.
            self.counters.refused += 1;
            return;
        }
        *self.rebuild.received.entry(from).or_default() += 1;
        for record in records {
            // A member reports only names of the receiving master. Other records would never be removed.
            if self.current_master(record.name()) != Some(self.me) || !record.is_from(from) {
                self.counters.refused += 1;
                continue;
            }
            match record {
                Record::Held { name, mode, value } => {
                    let resource = self.master.resources.entry(name).or_default();
                    resource.granted.insert(from, mode);
                    merge(&mut resource.value, &value);
                    self.touched.insert(name);
                }
                Record::Dead { name, member, modes } => {
                    let known = self.master.resources.entry(name).or_default().dead.entry(member).or_default();
                    *known = known.union(modes);
                }
                Record::Value { name, value } => merge(&mut self.master.resources.entry(name).or_default().value, &value),
                Record::PosixHeld { name, lock } => self.master.posix.adopt(name, lock),
                Record::PosixDead { name, member } => {
                    self.master.posix_dead.entry(name).or_default().insert(member);
                }
            }
        }
        self.open_if_complete(out);
    }

    /// The slot of the member that collects the markers.
    fn collector(&self) -> Option<u16> {
        self.view.as_ref()?.members.iter().map(|m| m.slot).min()
    }

    /// On the collector: another member has sent all its records.
    pub(super) fn receive_marker(&mut self, from: u16, marker: Marker, out: &mut Vec<Output>) {
        if self.collector() != Some(self.me.slot) || self.rebuild.markers.contains_key(&from) {
            self.counters.refused += 1;
            return;
        }
        self.rebuild.markers.insert(from, marker);
        let Some(view) = &self.view else { return };
        let members: Vec<u16> = view.members.iter().map(|m| m.slot).collect();
        let is_early = self.mutant(Mutant::GrantsBeforeAllMarkers) && self.rebuild.markers.len() == 1;
        if !is_early && !members.iter().all(|slot| self.rebuild.markers.contains_key(slot)) {
            return;
        }
        let mut expected: BTreeMap<u16, Vec<(u16, u32)>> = BTreeMap::new();
        for (from, (sent, _)) in &self.rebuild.markers {
            for (to, messages) in sent {
                expected.entry(*to).or_default().push((*from, *messages));
            }
        }
        let history = merged(self.rebuild.markers.values().map(|(_, history)| history));
        for slot in members {
            let records = expected.remove(&slot).unwrap_or_default();
            self.send(slot, Body::Open { records, history: history.clone() }, out);
        }
    }

    /// The collector has the markers of all members.
    pub(super) fn receive_open(&mut self, from: u16, records: &[(u16, u32)], history: History, out: &mut Vec<Output>) {
        if self.collector() != Some(from) || self.rebuild.expected.is_some() {
            self.counters.refused += 1;
            return;
        }
        self.rebuild.expected = Some(records.iter().copied().collect());
        self.adopt_history(history);
        self.open_if_complete(out);
    }

    fn open_if_complete(&mut self, out: &mut Vec<Output>) {
        let received = |(from, expected): (&u16, &u32)| self.rebuild.received.get(from).copied().unwrap_or(0) >= *expected;
        let is_complete = |expected: &BTreeMap<u16, u32>| self.mutant(Mutant::GrantsBeforeAllRecords) || expected.iter().all(received);
        if !self.master.open && self.rebuild.expected.as_ref().is_some_and(is_complete) {
            self.open_master(out);
        }
    }

    /// All records are here: compute what failed hosts may hold, then start to grant.
    fn open_master(&mut self, out: &mut Vec<Output>) {
        let Some(collector) = self.collector() else { return };
        self.master.open = true;
        let names: Vec<Name> = self.master.resources.keys().copied().collect();
        for name in &names {
            if let Some(resource) = self.master.resources.get(name) {
                let dead = self.possible_modes(name, resource);
                if let Some(resource) = self.master.resources.get_mut(name) {
                    resource.dead = dead;
                }
            }
        }
        self.send(collector, Body::Ready, out);
        for name in names {
            self.process(name, out);
        }
        self.retry_posix(out);
    }

    /// Adopts what all members know about the past, as far as it concerns failed hosts.
    fn adopt_history(&mut self, history: History) {
        let Some(view) = &self.view else { return };
        let dead: BTreeSet<Member> = view.dead.iter().map(FailedHost::member).collect();
        let mut holes = LostState::default();
        if history.recent.is_none() {
            holes.add(dead.clone(), Hole::Everything);
        }
        for (of, hole) in history.holes {
            holes.add(&of & &dead, hole);
        }
        // If no member knows the earlier views, `recent` stays `None` until this view is complete: locks that members
        // got earlier may not be reported yet. Otherwise it contains this view, from `note_lost`.
        self.rebuild.recent = history.recent;
        self.rebuild.holes = holes;
    }

    /// On the collector: another master is open.
    pub(super) fn receive_ready(&mut self, from: u16, out: &mut Vec<Output>) {
        if self.collector() != Some(self.me.slot) || !self.rebuild.ready.insert(from) {
            self.counters.refused += 1;
            return;
        }
        let Some(view) = &self.view else { return };
        let members: Vec<u16> = view.members.iter().map(|m| m.slot).collect();
        if members.iter().all(|slot| self.rebuild.ready.contains(slot)) {
            members.into_iter().for_each(|slot| self.send(slot, Body::Settled, out));
        }
    }

    /// All masters are open: drop what was kept for them.
    pub(super) fn receive_settled(&mut self, from: u16) {
        let Some(view) = self.view.as_ref().filter(|_| self.master.open && self.collector() == Some(from)) else {
            self.counters.refused += 1;
            return;
        };
        self.rebuild.recent = Some(BTreeSet::from([view.members.clone()]));
        self.rebuild.drop_obsolete(view, false);
        self.rebuild.is_settled = true;
        self.master.on_all_members_open();
    }

    /// The failed hosts whose locks on `name` are unknown.
    pub(super) fn unknown_holders(&self, name: &Name) -> BTreeSet<Member> {
        let Some(view) = &self.view else { return BTreeSet::new() };
        let mut unknown = self.rebuild.holes.unknown_holders(name);
        for dead in &view.dead {
            let alive = master_of(name, &dead.last_view).is_some_and(|master| view.members.contains(&master));
            if !alive && self.mutant(Mutant::IgnoresLostMasters) {
                unknown.remove(&dead.member());
            } else if !alive {
                unknown.insert(dead.member());
            }
        }
        unknown
    }

    /// The modes that each failed host may hold of `name`, from the reports and from what the members hold.
    pub(super) fn possible_modes(&self, name: &Name, resource: &Resource) -> BTreeMap<Member, ModeSet> {
        let Some(view) = self.view.as_ref().filter(|_| !self.mutant(Mutant::IgnoresFailedHosts)) else { return BTreeMap::new() };
        if view.dead.is_empty() {
            return BTreeMap::new();
        }
        let unknown = self.unknown_holders(name);
        let compatible = resource.granted.values().fold(ModeSet::WRITING, |modes, held| modes.intersect(ModeSet::compatible_with(*held)));
        let of = |dead: &FailedHost| {
            let reported = resource.dead.get(&dead.member()).copied().unwrap_or_default();
            let modes = if unknown.contains(&dead.member()) { ModeSet::WRITING } else { reported };
            (dead.member(), modes.intersect(compatible))
        };
        view.dead.iter().map(of).filter(|(_, modes)| !modes.is_empty()).collect()
    }

    /// A failed host is recovered: its locks no longer block anything.
    pub(super) fn on_recovered(&mut self, member: Member, out: &mut Vec<Output>) {
        self.recovered.insert(member);
        let Some(view) = &mut self.view else { return };
        view.dead.retain(|dead| dead.member() != member);
        let view = view.clone();
        self.rebuild.drop_obsolete(&view, true);
        let mut names = Vec::new();
        for (name, resource) in &mut self.master.resources {
            if resource.dead.remove(&member).is_some() {
                names.push(*name);
            }
        }
        self.master.posix_dead.retain(|_, dead| {
            dead.remove(&member);
            !dead.is_empty()
        });
        if self.master.open {
            names.into_iter().for_each(|name| self.process(name, out));
            self.retry_posix(out);
        }
    }
}
