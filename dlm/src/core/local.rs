//! The requester's part of the lock manager: the locks and requests of this host.
//!
//! Invariant: `granted` always covers the mode that the cache believes it holds. A grant is stored here before the cache
//! gets it; a release is stored here after the cache has downgraded. Otherwise a new master could be told too little
//! and grant the lock to another host.

use super::local_state::PendingOp;
use super::{Core, Mutant, Output};
use crate::mode::Mode;
use crate::msg::Body;
use crate::name::{Name, ValueBlock, merge};
use crate::posix::{Op, PosixResult, Space};

impl Core {
    pub(super) fn local_lock(&mut self, name: Name, mode: Mode, noqueue: bool, out: &mut Vec<Output>) {
        self.counters.requests += 1;
        let now_ms = self.now_ms;
        let lock = self.local.holds.entry(name).or_default();
        if lock.granted.covers(mode) && lock.request.is_none() {
            let mode = lock.granted;
            let value = lock.value;
            self.counters.grants += 1;
            out.push(Output::Granted { name, mode, value });
            return self.drop_if_unused(&name);
        }
        // Combines two requests for one name. The cache sends at most one at a time, but other callers may send more.
        let asked = lock.request.map_or(mode, |(before, _)| before.join(mode));
        if lock.request.is_none() {
            lock.requested_ms = now_ms;
        }
        lock.request = Some((asked, noqueue));
        let mode = asked.join(lock.granted);
        self.send_to_master(name, Body::Lock { name, mode, noqueue }, out);
    }

    pub(super) fn local_release(&mut self, name: Name, from: Mode, to: Mode, value: Option<ValueBlock>, out: &mut Vec<Output>) {
        self.counters.releases += 1;
        let accept_crossed = self.mutant(Mutant::AppliesCrossedReleases);
        if let Some(lock) = self.local.holds.get_mut(&name) {
            if let Some(value) = &value {
                merge(&mut lock.value, value);
            }
            if (lock.granted == from || accept_crossed) && from.covers(to) {
                lock.granted = to;
            } else {
                self.counters.crossed += 1;
            }
        }
        self.drop_if_unused(&name);
        // The master compares `from` as well. From a release that crossed a grant, it takes only the value block.
        self.send_to_master(name, Body::Release { name, from, to, value }, out);
    }

    pub(super) fn local_grant(&mut self, name: Name, mode: Mode, value: ValueBlock, out: &mut Vec<Output>) {
        self.counters.grants += 1;
        let lock = self.local.holds.entry(name).or_default();
        lock.granted = mode;
        lock.request = None;
        merge(&mut lock.value, &value);
        out.push(Output::Granted { name, mode, value: lock.value });
    }

    pub(super) fn local_deny(&mut self, name: Name, out: &mut Vec<Output>) {
        let Some((mode, _)) = self.local.holds.get_mut(&name).and_then(|lock| lock.request.take()) else { return };
        self.counters.denials += 1;
        out.push(Output::Denied { name, mode });
        self.drop_if_unused(&name);
    }

    pub(super) fn local_bast(&mut self, name: Name, wanted: Mode, polite: bool, out: &mut Vec<Output>) {
        self.counters.basts += 1;
        if !self.local.granted(&name).compatible(wanted) {
            out.push(Output::Bast { name, wanted, polite });
        }
    }

    /// Drops the entry of a name without lock and request.
    fn drop_if_unused(&mut self, name: &Name) {
        if self.local.holds.get(name).is_some_and(|lock| lock.granted == Mode::Nl && lock.request.is_none()) {
            self.local.holds.remove(name);
        }
    }

    pub(super) fn local_posix(&mut self, token: u64, name: Name, op: Op, out: &mut Vec<Output>) {
        self.counters.posix += 1;
        // Drop the range now, not when the reply arrives. The reply can be lost with a change of members, after which
        // another host may get the range.
        match op {
            Op::Unset { space, owner, start, end } => self.local.posix_held.remove_range(name, space, owner, start, end),
            // Waiting for an `flock` releases the old one.
            Op::Set { lock, wait: true } if lock.space == Space::Flock => {
                self.local.posix_held.remove_range(name, lock.space, lock.owner, lock.start, lock.end);
            }
            Op::Set { .. } | Op::Get(_) => {}
        }
        self.local.posix_ops.insert(token, PendingOp { name, op, cancelled: false });
        self.send_to_master(name, Body::Posix { token, name, op }, out);
    }

    pub(super) fn local_posix_cancel(&mut self, token: u64, out: &mut Vec<Output>) {
        if let Some(open) = self.local.posix_ops.get_mut(&token) {
            open.cancelled = true;
            let name = open.name;
            self.send_to_master(name, Body::PosixCancel { token, name }, out);
        }
    }

    pub(super) fn local_posix_done(&mut self, token: u64, result: PosixResult, out: &mut Vec<Output>) {
        let Some(PendingOp { name, op, .. }) = self.local.posix_ops.remove(&token) else { return };
        if let (Op::Set { lock, .. }, Ok(_)) = (op, result) {
            self.local.posix_held.adopt(name, lock);
        }
        out.push(Output::PosixDone { token, result });
    }
}
