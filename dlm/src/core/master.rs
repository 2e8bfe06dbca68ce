//! The master's part of the lock manager: holders and queue of each name, and what failed hosts may hold.
//!
//! Invariant: the holders of a name are compatible with each other, and with everything that an unrecovered failed host
//! may hold. The master grants and denies nothing before the rebuild of the epoch is complete (`open`); before that it
//! does not know all holders. The rules are at the top of `core/mod.rs`.

use std::collections::BTreeSet;

use super::master_state::{Request, Resource, Verdict};
use super::{Core, Mutant, Output};
use crate::mode::Mode;
use crate::msg::Body;
use crate::name::{Name, ValueBlock, merge};
use crate::posix::{Op, PosixError, PosixResult, RequestId};

impl Core {
    /// The state of a name. A new entry includes what failed hosts may hold.
    fn resource(&mut self, name: Name) -> &mut Resource {
        if self.master.open && !self.master.resources.contains_key(&name) {
            let dead = self.possible_modes(&name, &Resource::default());
            self.master.resources.insert(name, Resource { dead, ..Resource::default() });
        }
        self.touched.insert(name);
        self.master.resources.entry(name).or_default()
    }

    pub(super) fn master_lock(&mut self, from: u16, name: Name, mode: Mode, noqueue: bool, out: &mut Vec<Output>) {
        if self.current_master(&name) != Some(self.me) {
            self.counters.refused += 1;
            return;
        }
        let resource = self.resource(name);
        if let Some(request) = resource.queue.iter_mut().find(|request| request.slot == from) {
            request.mode = mode;
            request.noqueue = noqueue;
            request.notified.clear();
        } else {
            resource.queue.push_back(Request { slot: from, mode, noqueue, notified: BTreeSet::new(), counted: false });
        }
        self.process(name, out);
    }

    pub(super) fn master_release(&mut self, from: u16, name: Name, change: (Mode, Mode), value: Option<ValueBlock>, out: &mut Vec<Output>) {
        self.touched.insert(name);
        let accept_crossed = self.mutant(Mutant::AppliesCrossedReleases);
        let Some(resource) = self.master.resources.get_mut(&name) else { return };
        if let Some(value) = &value {
            merge(&mut resource.value, value);
        }
        let (was, to) = change;
        if was == to {
            // Only a value block. The holder got a BAST, and its answer follows.
            return;
        }
        if (resource.held_by(from) != was && !accept_crossed) || !was.covers(to) {
            self.counters.crossed += 1;
            return;
        }
        if to == Mode::Nl {
            resource.granted.remove(&from);
        } else {
            resource.granted.insert(from, to);
        }
        resource.clear_notified(from);
        self.process(name, out);
    }

    pub(super) fn master_busy(&mut self, from: u16, name: Name, wanted: Mode, out: &mut Vec<Output>) {
        let Some(resource) = self.master.resources.get_mut(&name) else { return };
        let notified = |r: &Request| r.noqueue && r.notified.contains(&from) && r.mode.join(resource.held_by(r.slot)) == wanted;
        if let Some(i) = resource.queue.iter().position(notified)
            && let Some(request) = resource.queue.remove(i)
        {
            self.send(request.slot, Body::Deny { name }, out);
            self.process(name, out);
        }
    }

    /// Grants, denies and sends BASTs until the queue cannot advance.
    pub(super) fn process(&mut self, name: Name, out: &mut Vec<Output>) {
        if !self.master.open {
            return;
        }
        self.touched.insert(name);
        while let Some(resource) = self.master.resources.get_mut(&name) {
            match resource.verdict() {
                Verdict::Grant(i, mode) => {
                    let Some(request) = resource.queue.remove(i) else { return };
                    resource.granted.insert(request.slot, mode);
                    resource.clear_notified(request.slot);
                    let value = resource.value;
                    self.send(request.slot, Body::Grant { name, mode, value }, out);
                }
                Verdict::Deny(i) => {
                    let Some(request) = resource.queue.remove(i) else { return };
                    self.send(request.slot, Body::Deny { name }, out);
                }
                Verdict::Wait(first) => return self.send_basts(name, first, out),
            }
        }
    }

    /// Nothing can be granted: sends BASTs to the holders that block the first request, or drops an unused name.
    fn send_basts(&mut self, name: Name, first: Option<usize>, out: &mut Vec<Output>) {
        let Some(resource) = self.master.resources.get_mut(&name) else { return };
        if resource.is_unused() {
            if self.master.all_open {
                self.master.resources.remove(&name);
            }
            return;
        }
        let waits = first.unwrap_or(resource.queue.len());
        for request in resource.queue.iter_mut().take(waits).filter(|request| !request.counted) {
            request.counted = true;
            self.counters.frozen_waits += 1;
        }
        let Some(first) = first else { return };
        let slot = resource.queue[first].slot;
        let polite = resource.queue[first].noqueue;
        let wanted = resource.target_mode(&resource.queue[first]);
        let blockers: Vec<u16> = resource.blockers(slot, wanted).collect();
        let notified = &mut resource.queue[first].notified;
        let fresh: Vec<u16> = blockers.into_iter().filter(|slot| notified.insert(*slot)).collect();
        for slot in fresh {
            self.send(slot, Body::Bast { name, wanted, polite }, out);
        }
    }

    fn is_posix_blocked(&self, name: &Name) -> bool {
        if self.mutant(Mutant::IgnoresFailedHosts) {
            return false;
        }
        let Some(view) = &self.view else { return true };
        if view.dead.is_empty() {
            return false;
        }
        let known = self.master.posix_dead.get(name);
        let unknown = self.unknown_holders(name);
        view.dead.iter().any(|dead| known.is_some_and(|known| known.contains(&dead.member())) || unknown.contains(&dead.member()))
    }

    pub(super) fn master_posix(&mut self, key: RequestId, name: Name, op: Op, out: &mut Vec<Output>) {
        let owner = match op {
            Op::Set { lock, .. } | Op::Get(lock) => lock.owner,
            Op::Unset { owner, .. } => owner,
        };
        if owner.slot != key.0 || self.current_master(&name) != Some(self.me) {
            self.counters.refused += 1;
            return self.answer(vec![(key, Err(PosixError::Invalid))], out);
        }
        let may_proceed = self.master.open && (matches!(op, Op::Unset { .. }) || !self.is_posix_blocked(&name));
        if !may_proceed {
            self.counters.frozen_waits += u64::from(self.master.open);
            self.master.posix_waiting.push_back((key, name, op));
            return;
        }
        let mut answers = Vec::new();
        self.master.posix.op(key, name, op, &mut answers);
        self.answer(answers, out);
    }

    pub(super) fn master_posix_cancel(&mut self, key: RequestId, name: Name, out: &mut Vec<Output>) {
        let mut answers = Vec::new();
        let before = self.master.posix_waiting.len();
        self.master.posix_waiting.retain(|(other, _, _)| *other != key);
        if self.master.posix_waiting.len() < before {
            answers.push((key, Err(PosixError::Interrupted)));
        }
        self.master.posix.cancel(key, &name, &mut answers);
        self.answer(answers, out);
    }

    /// Retries the byte-range operations that waited for the rebuild or for a recovery, in order.
    pub(super) fn retry_posix(&mut self, out: &mut Vec<Output>) {
        for (key, name, op) in std::mem::take(&mut self.master.posix_waiting) {
            self.master_posix(key, name, op, out);
        }
    }

    fn answer(&mut self, answers: Vec<(RequestId, PosixResult)>, out: &mut Vec<Output>) {
        for ((slot, token), result) in answers {
            self.send(slot, Body::PosixDone { token, result }, out);
        }
    }
}
