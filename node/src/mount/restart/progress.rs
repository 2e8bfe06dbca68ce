//! Tells a successor that waits for its LUN from one that hangs. A rollback helps only the second, because it needs the same LUN.

use crate::cluster::host::Host;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

/// What a successor is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Activity {
    /// Nothing that leads to a lease.
    Idle,
    /// It has no lease, and its requests to the LUN are pending or failing.
    WaitsForLun,
    /// Its heartbeats protect the host from eviction.
    HasLease {
        /// How long the other hosts would wait if the heartbeats stopped.
        grace_ms: u64,
    },
}

/// Lets another thread watch [`resume`](super::resume()).
#[derive(Default)]
pub struct Progress {
    pub(super) is_opening_luns: AtomicBool,
    pub(super) host: OnceLock<Arc<Host>>,
}

impl Progress {
    /// Blocks if the membership core is deadlocked.
    pub fn activity(&self) -> Activity {
        let waits_if = |is_waiting| if is_waiting { Activity::WaitsForLun } else { Activity::Idle };
        let Some(host) = self.host.get() else { return waits_if(self.is_opening_luns.load(Ordering::Relaxed)) };
        let (grace_ms, is_waiting) = host.inspect(|core, _, _| (core.restart_grace_ms(), core.waits_for_lun()));
        if host.register().is_open() { Activity::HasLease { grace_ms } } else { waits_if(is_waiting) }
    }
}
