//! What this host holds and has requested. `local.rs` changes it.

use std::collections::BTreeMap;

use crate::mode::Mode;
use crate::msg::{Body, Record};
use crate::name::{Name, ValueBlock};
use crate::posix::{Op, RangeTables};

/// The lock and the request of this host for one name.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LocalLock {
    pub(super) granted: Mode,
    pub(super) value: ValueBlock,
    /// The requested mode, and whether the request must not queue.
    pub(super) request: Option<(Mode, bool)>,
    pub(super) requested_ms: u64,
}

/// A byte-range operation without a reply.
#[derive(Clone, Copy, Debug)]
pub(super) struct PendingOp {
    pub(super) name: Name,
    pub(super) op: Op,
    pub(super) cancelled: bool,
}

/// The state of this host as a requester.
#[derive(Debug, Default)]
pub(super) struct Local {
    pub(super) holds: BTreeMap<Name, LocalLock>,
    pub(super) posix_ops: BTreeMap<u64, PendingOp>,
    /// Byte ranges that processes on this host hold.
    pub(super) posix_held: RangeTables,
}

impl Local {
    pub(super) fn granted(&self, name: &Name) -> Mode {
        self.holds.get(name).map_or(Mode::Nl, |lock| lock.granted)
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &Name> {
        self.holds.keys()
    }

    pub(super) fn requested_by(&self, time_ms: u64) -> Vec<Name> {
        self.holds.iter().filter(|(_, lock)| lock.request.is_some() && lock.requested_ms <= time_ms).map(|(name, _)| *name).collect()
    }

    pub(super) fn dump(&self, name: &Name) -> (Mode, Option<Mode>) {
        self.holds.get(name).map_or((Mode::Nl, None), |lock| (lock.granted, lock.request.map(|(mode, _)| mode)))
    }

    /// All locks of this host, for the new masters.
    pub(super) fn records(&self) -> Vec<(Name, Record)> {
        let held = self.holds.iter().filter(|(_, lock)| lock.granted != Mode::Nl);
        let held = held.map(|(name, lock)| (*name, Record::Held { name: *name, mode: lock.granted, value: lock.value }));
        let ranges = self.posix_held.iter().flat_map(|(name, table)| {
            table.held().iter().map(|lock| (*name, Record::PosixHeld { name: *name, lock: *lock })).collect::<Vec<_>>()
        });
        held.chain(ranges).collect()
    }

    /// All waiting requests of this host, to be sent again.
    pub(super) fn requests(&self) -> Vec<(Name, Body)> {
        let asked = |(name, lock): (&Name, &LocalLock)| {
            let (mode, noqueue) = lock.request?;
            Some((*name, Body::Lock { name: *name, mode: mode.join(lock.granted), noqueue }))
        };
        let mut all: Vec<_> = self.holds.iter().filter_map(asked).collect();
        for (token, open) in &self.posix_ops {
            all.push((open.name, Body::Posix { token: *token, name: open.name, op: open.op }));
            if open.cancelled {
                all.push((open.name, Body::PosixCancel { token: *token, name: open.name }));
            }
        }
        all
    }
}
