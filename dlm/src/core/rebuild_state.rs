//! What a host keeps for the rebuild of the lock tables. `rebuild.rs` describes the steps.

use std::collections::{BTreeMap, BTreeSet};

use super::holes::LostState;
use crate::mode::ModeSet;
use crate::msg::{History, Hole};
use crate::name::{Name, ValueBlock};
use crate::view::{FailedHost, Member, View};

/// Views without a complete one in between. Above this number, a host behaves as if it knew no earlier view.
const MAX_RECENT_VIEWS: usize = 64;

/// What this host knew about other hosts when it was the master of a name.
#[derive(Debug, Default)]
pub(super) struct SavedResource {
    pub(super) holds: BTreeMap<Member, ModeSet>,
    pub(super) posix: BTreeSet<Member>,
    pub(super) value: ValueBlock,
}

/// Number of `Records` messages to each slot, and what the sender knows about the past.
pub(super) type Marker = (Vec<(u16, u32)>, History);

/// The state of the rebuild.
#[derive(Debug, Default)]
pub(super) struct Rebuild {
    /// Only on the collector: the marker of each member.
    pub(super) markers: BTreeMap<u16, Marker>,
    /// Only on the collector: members that are open.
    pub(super) ready: BTreeSet<u16>,
    /// Number of `Records` messages of this view per sender: received, and expected. The collector sends the expected
    /// numbers.
    pub(super) received: BTreeMap<u16, u32>,
    pub(super) expected: Option<BTreeMap<u16, u32>>,
    pub(super) old: BTreeMap<Name, SavedResource>,
    pub(super) recent: Option<BTreeSet<Vec<Member>>>,
    pub(super) holes: LostState,
    /// All masters of this view are open.
    pub(super) is_settled: bool,
}

impl Rebuild {
    pub(super) fn history(&self) -> History {
        History { recent: self.recent.clone(), holes: self.holes.to_vec() }
    }

    /// Records a hole for the hosts of recent views that are no longer members. A host that fails now may hold locks
    /// whose masters failed before it, so all views since the last complete one count.
    pub(super) fn note_lost(&mut self, view: &View) {
        let recent = self.recent.iter().flatten().flatten().copied();
        let lost: BTreeSet<Member> = recent.filter(|m| !view.members.contains(m)).collect();
        if let Some(views) = self.recent.as_ref().filter(|_| !lost.is_empty()).cloned() {
            self.holes.add(view.dead.iter().map(FailedHost::member).collect(), Hole::Mastered { views, lost });
        }
        if let Some(recent) = &mut self.recent {
            recent.insert(view.members.clone());
            if recent.len() > MAX_RECENT_VIEWS {
                self.recent = None;
            }
        }
    }

    /// Drops what is known about recovered hosts; with `keep_members` false also what is known about members.
    pub(super) fn drop_obsolete(&mut self, view: &View, keep_members: bool) {
        let dead = |m: &Member| view.dead.iter().any(|d| d.member() == *m);
        let keep = |m: &Member| dead(m) || (keep_members && view.members.contains(m));
        self.holes.retain_failed(dead);
        self.old.retain(|_, old| {
            old.holds.retain(|member, _| keep(member));
            old.posix.retain(keep);
            keep_members || !old.holds.is_empty() || !old.posix.is_empty()
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mode::Mode;

    /// Otherwise the next master would grant a lock of the failed host before its journal is replayed.
    #[test]
    fn both_kinds_of_locks_of_a_failed_host_are_remembered_until_it_is_recovered() {
        let alive = Member { slot: 0, incarnation: 1 };
        let failed = Member { slot: 1, incarnation: 1 };
        let lock_of = |member| SavedResource { holds: BTreeMap::from([(member, ModeSet::only(Mode::Ex))]), ..SavedResource::default() };
        let range_of = |member| SavedResource { posix: BTreeSet::from([member]), ..SavedResource::default() };
        let entries = [lock_of(failed), range_of(failed), lock_of(alive), range_of(alive)];
        let mut rebuild = Rebuild { old: (0..).map(|n| Name([n; 16])).zip(entries).collect(), ..Rebuild::default() };
        let dead = vec![FailedHost { slot: 1, incarnation: 1, last_view: vec![alive, failed] }];
        let view = View { epoch: 2, members: vec![alive], dead };
        let mut names_left = |view: &View, keep_members| {
            rebuild.drop_obsolete(view, keep_members);
            rebuild.old.keys().map(|name| name.0[0]).collect::<Vec<_>>()
        };
        assert_eq!(names_left(&view, true), [0, 1, 2, 3]);
        assert_eq!(names_left(&view, false), [0, 1]);
        assert_eq!(names_left(&View { dead: Vec::new(), ..view }, false), [0; 0]);
    }
}
