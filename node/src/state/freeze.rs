//! The state of `commands::freeze`: this host's part in a freeze, and the replies to the freezes that it leads.

use luna_control::status;
use luna_format::Slot;
use luna_fs::mount::HeldWrites;
use luna_lun::span::WriteBarrier;
use parking_lot::{Condvar, Mutex};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

/// The membership log is a ring of about a thousand records. Hourly freezes must not push the failures of hosts out of it.
const MAX_EVENTS_PER_DAY: usize = 4;
const DAY: Duration = Duration::from_hours(24);

/// The steps of a freeze, in their order. The order of the variants is part of the wire format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Step {
    /// Only asks for a reply.
    Probe,
    /// The host takes part in this freeze, and refuses others.
    Reserve,
    /// The host makes its caches durable while writers keep running.
    Flush,
    /// New writes wait, and those in progress finish. The time limit starts.
    Drain,
    /// The host writes back its metadata, and then nothing more.
    Seal,
    /// The host resumes. Success means that it had not done so earlier.
    Thaw,
}

/// What the initiator of a freeze has heard.
#[derive(Debug, Default)]
pub(crate) struct Replies {
    pub(crate) answered: BTreeSet<(Slot, Step)>,
    /// The first error of any host.
    pub(crate) failure: Option<String>,
}

/// This host's part in one freeze.
pub(crate) struct Participation {
    pub(crate) id: u64,
    pub(crate) initiator_name: String,
    pub(crate) limit: Duration,
    pub(crate) progress: Mutex<Progress>,
    /// Wakes the thread that thaws.
    pub(crate) thaw_requested: Condvar,
}

#[derive(Default)]
pub(crate) struct Progress {
    /// When writers began to wait.
    pub(crate) frozen_at: Option<Instant>,
    pub(crate) writes: Option<HeldWrites>,
    pub(crate) barrier: Option<WriteBarrier>,
    /// The host is thawing or has thawed, so no step may block anything again.
    pub(crate) is_ending: bool,
}

/// Limits the events of one kind.
#[derive(Debug, Default)]
pub(crate) struct EventBudget {
    recorded: VecDeque<Instant>,
    omitted: u32,
}

impl EventBudget {
    /// If an event may be recorded now, returns how many were omitted since the last one.
    pub(crate) fn admit(&mut self, now: Instant) -> Option<u32> {
        self.recorded.retain(|at| now.duration_since(*at) < DAY);
        if self.recorded.len() == MAX_EVENTS_PER_DAY {
            self.omitted = self.omitted.saturating_add(1);
            return None;
        }
        self.recorded.push_back(now);
        Some(std::mem::take(&mut self.omitted))
    }
}

#[derive(Default)]
pub(crate) struct Freezes {
    pub(crate) current: Mutex<Option<Arc<Participation>>>,
    /// By the ID of each freeze or sync that this host has initiated and not finished.
    pub(crate) replies: Mutex<BTreeMap<u64, Replies>>,
    pub(crate) reply_arrived: Condvar,
    /// Set before the unmount looks at `current`.
    pub(crate) is_unmounting: AtomicBool,
    /// By the kind of event.
    pub(crate) event_budgets: Mutex<BTreeMap<u16, EventBudget>>,
}

impl Freezes {
    /// Whether this host takes part in a freeze, even one that is still being prepared.
    pub(crate) fn is_active(&self) -> bool {
        self.current.lock().is_some()
    }

    /// Waits until this host takes part in no freeze.
    pub(crate) fn wait_until_inactive(&self) {
        while self.is_active() {
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// The entry in `luna status`, while writers wait.
    pub(crate) fn status(&self) -> Option<status::Freeze> {
        let current = self.current.lock().clone()?;
        let frozen_at = current.progress.lock().frozen_at?;
        Some(status::Freeze {
            by: current.initiator_name.clone(),
            ms: frozen_at.elapsed().as_millis() as u64,
            limit_ms: current.limit.as_millis() as u64,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hourly_freezes_leave_few_events_which_count_the_others() {
        let start = Instant::now();
        let mut budget = EventBudget::default();
        let events: Vec<u32> = (0..49).filter_map(|hour| budget.admit(start + Duration::from_secs(hour * 3600))).collect();
        assert_eq!(events, [0, 0, 0, 0, 20, 0, 0, 0, 20]);
    }
}
