//! Holes: locks of failed hosts that are unknown because their master is gone too.
//!
//! One change of members adds one hole for all failed hosts together: *all names whose master was one of `lost` in one of `views`*. During
//! a series of failures, each new hole contains the previous one, which is dropped. So 32 failures leave one hole with 32 views. With one
//! hole per failure and view, the markers of each remaining host would take 19 MB after 16 failures among 32 hosts.
//!
//! Invariant: a hole is dropped only if another one contains it, for at least the same failed hosts. Otherwise a lock
//! that a failed host holds could be granted. `rebuild` decides when a hole exists.

use std::collections::BTreeSet;

use crate::msg::Hole;
use crate::name::Name;
use crate::view::{Member, master_of};

/// A list of holes, each with the failed hosts that it concerns.
#[derive(Debug, Default)]
pub(super) struct LostState(Vec<(BTreeSet<Member>, Hole)>);

impl LostState {
    /// Adds a hole, unless another one contains it. Drops the holes that it contains.
    pub(super) fn add(&mut self, dead: BTreeSet<Member>, hole: Hole) {
        if dead.is_empty() || self.0.iter().any(|(of, known)| of.is_superset(&dead) && contains(known, &hole)) {
            return;
        }
        self.0.retain(|(of, known)| !(dead.is_superset(of) && contains(&hole, known)));
        self.0.push((dead, hole));
    }

    /// Keeps only holes about the failed hosts for which `dead` returns true.
    pub(super) fn retain_failed(&mut self, dead: impl Fn(&Member) -> bool) {
        self.0.iter_mut().for_each(|(of, _)| of.retain(&dead));
        self.0.retain(|(of, _)| !of.is_empty());
    }

    /// The failed hosts whose locks on `name` are unknown.
    pub(super) fn unknown_holders(&self, name: &Name) -> BTreeSet<Member> {
        let hit = |hole: &Hole| match hole {
            Hole::Everything => true,
            Hole::Mastered { views, lost } => views.iter().any(|view| master_of(name, view).is_some_and(|m| lost.contains(&m))),
        };
        self.0.iter().filter(|(_, hole)| hit(hole)).flat_map(|(of, _)| of.iter().copied()).collect()
    }

    /// A copy for a marker.
    pub(super) fn to_vec(&self) -> Vec<(BTreeSet<Member>, Hole)> {
        self.0.clone()
    }
}

/// Whether `a` contains every name of `b`.
fn contains(a: &Hole, b: &Hole) -> bool {
    match (a, b) {
        (Hole::Everything, _) => true,
        (Hole::Mastered { .. }, Hole::Everything) => false,
        (Hole::Mastered { views: va, lost: la }, Hole::Mastered { views: vb, lost: lb }) => va.is_superset(vb) && la.is_superset(lb),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members(slots: std::ops::Range<u16>) -> Vec<Member> {
        slots.map(|slot| Member { slot, incarnation: 1 }).collect()
    }

    fn mastered(views: &[Vec<Member>], lost: std::ops::Range<u16>) -> Hole {
        Hole::Mastered { views: views.iter().cloned().collect(), lost: members(lost).into_iter().collect() }
    }

    #[test]
    fn thirty_two_failures_in_a_row_leave_one_equivalent_hole() {
        let (mut merged, mut views) = (LostState::default(), vec![members(0..64)]);
        let mut each = Vec::new();
        for dead in 1..=32 {
            let hole = (members(0..dead).into_iter().collect::<BTreeSet<_>>(), mastered(&views, 0..dead));
            merged.add(hole.0.clone(), hole.1.clone());
            each.push(hole);
            views.push(members(dead..64));
        }
        assert_eq!(merged.0.len(), 1);
        let apart = LostState(each);
        for n in 0..200_u8 {
            let name = Name([n; 16]);
            assert_eq!(merged.unknown_holders(&name), apart.unknown_holders(&name));
        }
    }

    #[test]
    fn separate_holes_stay_until_their_hosts_are_recovered() {
        let mut holes = LostState::default();
        holes.add(members(0..2).into_iter().collect(), mastered(&[members(0..8)], 0..2));
        holes.add(members(1..3).into_iter().collect(), mastered(&[members(0..4)], 0..3));
        assert_eq!(holes.0.len(), 2);
        holes.retain_failed(|m| m.slot == 2);
        assert_eq!(holes.to_vec(), [(members(2..3).into_iter().collect(), mastered(&[members(0..4)], 0..3))]);
        holes.add(members(2..3).into_iter().collect(), Hole::Everything);
        assert_eq!(holes.to_vec(), [(members(2..3).into_iter().collect(), Hole::Everything)]);
    }
}
