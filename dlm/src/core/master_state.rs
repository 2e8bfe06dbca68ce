//! The tables of a master: holders and queue of each name. `master.rs` changes them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::mode::{Mode, ModeSet};
use crate::name::{Name, ValueBlock};
use crate::posix::{Op, RangeTables, RequestId};
use crate::view::Member;

/// Slots with modes.
pub(super) type Slots = Vec<(u16, Mode)>;

/// One queued request.
#[derive(Clone, Debug)]
pub(super) struct Request {
    pub(super) slot: u16,
    pub(super) mode: Mode,
    pub(super) noqueue: bool,
    /// Holders that got a BAST for this request and have not changed their mode since.
    pub(super) notified: BTreeSet<u16>,
    /// Whether `frozen_waits` has counted this request.
    pub(super) counted: bool,
}

/// The state of one name.
#[derive(Clone, Debug, Default)]
pub(super) struct Resource {
    pub(super) granted: BTreeMap<u16, Mode>,
    pub(super) queue: VecDeque<Request>,
    pub(super) value: ValueBlock,
    /// Modes that each unrecovered failed host may hold. Before the master is open: only the reported modes.
    pub(super) dead: BTreeMap<Member, ModeSet>,
}

/// What to do next with a queue. The numbers are positions in it.
pub(super) enum Verdict {
    Grant(usize, Mode),
    Deny(usize),
    Wait(Option<usize>),
}

impl Resource {
    pub(super) fn is_unused(&self) -> bool {
        self.granted.is_empty() && self.queue.is_empty() && self.dead.is_empty()
    }

    pub(super) fn held_by(&self, slot: u16) -> Mode {
        self.granted.get(&slot).copied().unwrap_or_default()
    }

    /// The mode to grant: covers what the host already holds.
    pub(super) fn target_mode(&self, request: &Request) -> Mode {
        request.mode.join(self.held_by(request.slot))
    }

    pub(super) fn is_blocked_by_failed(&self, mode: Mode) -> bool {
        self.dead.values().any(|modes| !modes.all_compatible(mode))
    }

    /// Holders other than `slot` whose mode is incompatible with `mode`.
    pub(super) fn blockers(&self, slot: u16, mode: Mode) -> impl Iterator<Item = u16> {
        self.granted.iter().filter(move |(other, held)| **other != slot && !held.compatible(mode)).map(|(other, _)| *other)
    }

    /// Finds the first request that can be granted or must be denied, or the first that must wait for holders.
    pub(super) fn verdict(&self) -> Verdict {
        for (i, request) in self.queue.iter().enumerate() {
            let mode = self.target_mode(request);
            if self.is_blocked_by_failed(mode) {
                if request.noqueue {
                    return Verdict::Deny(i);
                }
                continue;
            }
            if self.blockers(request.slot, mode).next().is_none() {
                return Verdict::Grant(i, mode);
            }
            // Behind a waiting request, a `noqueue` request is denied. Those for PR queue anyway: only a pin
            // denies them.
            let refuse = (i + 1..self.queue.len()).find(|j| self.queue[*j].noqueue && self.queue[*j].mode != Mode::Pr);
            return refuse.map_or(Verdict::Wait(Some(i)), Verdict::Deny);
        }
        Verdict::Wait(None)
    }

    /// The holder changed its mode: it has handled all BASTs that it got before.
    pub(super) fn clear_notified(&mut self, slot: u16) {
        for request in &mut self.queue {
            request.notified.remove(&slot);
        }
    }

    pub(super) fn conflict(&self) -> Option<String> {
        let live: Vec<_> = self.granted.iter().collect();
        for (i, (a, held)) in live.iter().enumerate() {
            if let Some((b, other)) = live[i + 1..].iter().find(|(_, other)| !held.compatible(**other)) {
                return Some(format!("slot {a} holds {held} and slot {b} holds {other}"));
            }
        }
        None
    }

    /// Like `conflict`, but includes failed hosts. Valid only once the master is open.
    pub(super) fn conflict_with_failed(&self) -> Option<String> {
        let against = |(slot, mode): (&u16, &Mode)| {
            let (member, _) = self.dead.iter().find(|(_, modes)| !modes.all_compatible(*mode))?;
            Some(format!("slot {slot} holds {mode} against failed slot {} incarnation {}", member.slot, member.incarnation))
        };
        self.conflict().or_else(|| self.granted.iter().find_map(against))
    }
}

/// The state of this host as a master.
#[derive(Debug, Default)]
pub(super) struct Master {
    /// This master has all records of the epoch and may grant.
    pub(super) open: bool,
    /// All masters are open, so all repeated requests have arrived. Only now may unused names be dropped.
    pub(super) all_open: bool,
    pub(super) resources: BTreeMap<Name, Resource>,
    pub(super) posix: RangeTables,
    /// Byte-range operations that wait for the rebuild or for a recovery.
    pub(super) posix_waiting: VecDeque<(RequestId, Name, Op)>,
    /// Files on which failed hosts held byte ranges.
    pub(super) posix_dead: BTreeMap<Name, BTreeSet<Member>>,
}

impl Master {
    /// All masters are open: drop unused names.
    pub(super) fn on_all_members_open(&mut self) {
        self.all_open = true;
        self.resources.retain(|_, resource| !resource.is_unused());
    }

    pub(super) fn names(&self) -> impl ExactSizeIterator<Item = &Name> {
        self.resources.keys()
    }

    pub(super) fn conflict(&self, name: &Name) -> Option<String> {
        let resource = self.resources.get(name)?;
        if self.open { resource.conflict_with_failed() } else { resource.conflict() }
    }

    pub(super) fn dump(&self, name: &Name) -> (Slots, Slots, Vec<Member>) {
        self.resources.get(name).map_or_else(Default::default, |resource| {
            let holders = resource.granted.iter().map(|(slot, mode)| (*slot, *mode)).collect();
            let waiters = resource.queue.iter().map(|request| (request.slot, request.mode)).collect();
            (holders, waiters, resource.dead.keys().copied().collect())
        })
    }
}
