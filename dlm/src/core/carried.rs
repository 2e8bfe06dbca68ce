//! The locks that a host keeps while it replaces its daemon.
//!
//! A restart begins a new view, in which no master grants anything before all members have reported their locks. The successor reports
//! the carried locks as its own, so no other host can get them in between. The masters forget all its other locks.
//!
//! Invariant: carried locks are a subset of the granted ones, and stay so until the successor can no longer be rolled back.

use super::Core;
use super::local_state::LocalLock;
use crate::mode::Mode;
use crate::name::{Name, ValueBlock};
use crate::posix::PosixLock;
use crate::view::Member;
use serde::{Deserialize, Serialize};

/// A granted lock.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub struct CarriedLock {
    /// The lock name.
    pub name: Name,
    /// The granted mode.
    pub mode: Mode,
    /// This host's copy of the value block.
    pub value: ValueBlock,
}

/// What a successor inherits. Its predecessor may leave out any lock that nothing depends on.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct CarriedLocks {
    /// The locks of the cache.
    pub locks: Vec<CarriedLock>,
    /// The byte ranges of applications, with the lock names of their files.
    pub ranges: Vec<(Name, PosixLock)>,
}

impl Core {
    /// All locks of this host. They are valid for a successor only if this core takes no further step.
    #[must_use]
    pub fn carried_locks(&self) -> CarriedLocks {
        let granted = self.local.holds.iter().filter(|(_, lock)| lock.granted != Mode::Nl);
        CarriedLocks {
            locks: granted.map(|(name, lock)| CarriedLock { name: *name, mode: lock.granted, value: lock.value }).collect(),
            ranges: self.local.posix_held.iter().flat_map(|(name, table)| table.held().iter().map(|lock| (*name, *lock))).collect(),
        }
    }

    /// Like [`Self::new`], for a successor. It may use the locks once [`Self::is_settled`] is true.
    #[must_use]
    pub fn with_locks(me: Member, carried: &CarriedLocks) -> Self {
        let mut core = Self::new(me);
        for lock in &carried.locks {
            core.local.holds.insert(lock.name, LocalLock { granted: lock.mode, value: lock.value, ..LocalLock::default() });
        }
        for (name, lock) in &carried.ranges {
            core.local.posix_held.adopt(*name, *lock);
        }
        core
    }

    /// Whether all masters of the current view know the locks of this host.
    #[must_use]
    pub const fn is_settled(&self) -> bool {
        self.rebuild.is_settled
    }
}
