//! Progress: after the faults end, every wait for a lock ends.
//!
//! A wait also ends when its process ends or its host withdraws. Waits are not limited while there are faults.

use luna_dlm::{Mode, Name};
use std::collections::BTreeMap;

struct Wait {
    host: usize,
    name: Name,
    mode: Mode,
    since: u64,
}

/// The waits for locks.
#[derive(Default)]
pub(crate) struct Progress {
    waits: BTreeMap<u64, Wait>,
    pub(crate) longest_ms: u64,
    /// Finished waits (name, start, end), while [`crate::scale`] measures.
    pub(crate) finished: Option<Vec<(Name, u64, u64)>>,
}

impl Progress {
    /// A program on `host` starts to wait.
    pub(crate) fn began(&mut self, id: u64, host: usize, name: Name, mode: Mode, now: u64) {
        self.waits.insert(id, Wait { host, name, mode, since: now });
    }

    /// The wait ended: granted or refused.
    pub(crate) fn ended(&mut self, id: u64, now: u64) {
        if let Some(w) = self.waits.remove(&id) {
            self.longest_ms = self.longest_ms.max(now - w.since);
            if let Some(finished) = &mut self.finished {
                finished.push((w.name, w.since, now));
            }
        }
    }

    /// The host failed or was evicted: its waits end.
    pub(crate) fn remove_host(&mut self, host: usize) {
        self.waits.retain(|_, w| w.host != host);
    }

    /// Number of current waits of one host.
    pub(crate) fn waits_of(&self, host: usize) -> usize {
        self.waits.values().filter(|w| w.host == host).count()
    }

    /// Current waits: name and start.
    pub(crate) fn waiting(&self) -> impl Iterator<Item = (Name, u64)> {
        self.waits.values().map(|w| (w.name, w.since))
    }

    pub(crate) fn all_ended(&self) -> bool {
        self.waits.is_empty()
    }

    /// The first waits, for an error message.
    pub(crate) fn describe(&self) -> String {
        let line = |w: &Wait| format!("host {} waits for {} of {} since {} ms", w.host, w.mode, w.name, w.since);
        self.waits.values().take(6).map(line).collect::<Vec<_>>().join("; ")
    }
}
