//! Lock exclusion: at any time, the locks that the lock caches of all hosts hold are compatible.
//!
//! A host holds a lock from its grant to its release. After a failure its locks still count: all modes until its EVICT record is on the
//! LUN, writing modes until its RECOVERED record is. A host that was fenced while it was stopped may still hold locks in its own view
//! when it continues. These do not count, because it cannot write any more (`data` checks that).

use super::{HostId, membership::Membership};
use luna_dlm::{Mode, Name};
use std::collections::{BTreeMap, BTreeSet};

/// The locks of all hosts, as reported by their lock caches.
#[derive(Default)]
pub(crate) struct Locks {
    held: BTreeMap<Name, BTreeMap<HostId, Mode>>,
    /// Incarnations that began with RESTART and have not used their locks yet.
    pub(crate) on_probation: BTreeSet<HostId>,
    pub(crate) grants: u64,
}

impl Locks {
    /// The lock cache of `who` got `mode`.
    pub(crate) fn granted(&mut self, name: Name, who: HostId, mode: Mode, members: &Membership) -> Result<(), String> {
        self.grants += 1;
        if members.cannot_write(who) || (!mode.writes() && !members.is_member(who)) {
            return Ok(());
        }
        let all = self.held.entry(name).or_default();
        if let Some((other, theirs)) = all.iter().find(|(w, m)| **w != who && !m.compatible(mode)) {
            return Err(format!("locks: {who:?} was granted {mode} of {name} while {other:?} holds {theirs}"));
        }
        all.insert(who, mode);
        Ok(())
    }

    /// Locks of one host.
    pub(crate) fn held_by(&self, who: HostId) -> impl Iterator<Item = (Name, Mode)> {
        self.held.iter().filter_map(move |(name, all)| Some((*name, *all.get(&who)?)))
    }

    /// Whether a host that is not in `but` holds the lock.
    pub(crate) fn is_held_by_others(&self, name: &Name, but: &[HostId]) -> bool {
        self.held.get(name).is_some_and(|all| all.keys().any(|w| !but.contains(w)))
    }

    /// The lock cache of `who` downgraded to `mode`.
    pub(crate) fn released(&mut self, name: Name, who: HostId, mode: Mode, members: &Membership) {
        let all = self.held.entry(name).or_default();
        let counts = if mode.writes() { !members.cannot_write(who) } else { members.is_member(who) };
        if mode == Mode::Nl || !counts {
            all.remove(&who);
        } else {
            all.insert(who, mode);
        }
    }

    /// The RESTART record of `who` is on the LUN.
    pub(crate) fn restarted(&mut self, who @ (slot, incarnation): HostId) {
        self.on_probation.insert(who);
        for holders in self.held.values_mut() {
            let carried = holders.remove(&(slot, incarnation - 1));
            holders.extend(carried.map(|mode| (who, mode)));
        }
    }

    /// The EVICT record of `who` is on the LUN.
    pub(crate) fn evicted(&mut self, who: HostId) {
        if self.on_probation.contains(&who) {
            return self.host_removed(who);
        }
        self.held.values_mut().for_each(|all| all.retain(|w, m| *w != who || m.writes()));
    }

    /// The RECOVERED or LEAVE record of `who` is on the LUN.
    pub(crate) fn host_removed(&mut self, who: HostId) {
        self.held.values_mut().for_each(|all| all.retain(|w, _| *w != who));
    }
}
