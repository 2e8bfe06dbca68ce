//! The cluster as the lock manager sees it: members, failed hosts that are not recovered yet, and the master of each
//! name.
//!
//! Invariant: every host computes the same master from the same members, without messages. The cluster core decides
//! membership.

use serde::{Deserialize, Serialize};

use crate::name::Name;

/// One incarnation of one host.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct Member {
    /// The slot on the LUN.
    pub slot: u16,
    /// Grows by one each time a host joins in this slot.
    pub incarnation: u64,
}

/// A failed host: evicted and not yet recovered.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FailedHost {
    /// The slot on the LUN.
    pub slot: u16,
    /// The incarnation that failed.
    pub incarnation: u64,
    /// The members of the last epoch in which this host was a member, including itself.
    pub last_view: Vec<Member>,
}

impl FailedHost {
    /// Slot and incarnation as one value.
    #[must_use]
    pub const fn member(&self) -> Member {
        Member { slot: self.slot, incarnation: self.incarnation }
    }
}

/// The members of one epoch. Pass a new view only when the members change: each view rebuilds the lock tables of all
/// masters. For a recovery alone use [`Input::Recovered`](crate::Input::Recovered).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct View {
    /// Only grows.
    pub epoch: u64,
    /// In any order; the same set on all hosts.
    pub members: Vec<Member>,
    /// Evicted hosts without a RECOVERED record.
    pub dead: Vec<FailedHost>,
}

/// Steele, Lea and Flood's 64-bit finalizer.
const fn mix(mut x: u64) -> u64 {
    x = x.wrapping_add(0x9e37_79b9_7f4a_7c15);
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

/// The master of `name` among `members`, by rendezvous hashing: a change of members moves only names of hosts that left
/// or joined.
#[must_use]
pub fn master_of(name: &Name, members: &[Member]) -> Option<Member> {
    let (low, high) = name.words();
    let key = mix(low ^ mix(high));
    members.iter().copied().max_by_key(|m| (mix(key ^ mix(u64::from(m.slot))), m.slot))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members(slots: &[u16]) -> Vec<Member> {
        slots.iter().map(|slot| Member { slot: *slot, incarnation: 1 }).collect()
    }

    fn name(i: u32) -> Name {
        let mut name = Name::default();
        name.0[4..8].copy_from_slice(&i.to_le_bytes());
        name
    }

    #[test]
    fn names_spread_evenly_and_move_only_if_necessary() {
        let (three, two) = (members(&[0, 1, 2]), members(&[2, 0]));
        let mut counts = [0_u32; 3];
        for i in 0..3000 {
            let master = master_of(&name(i), &three).expect("members are not empty");
            counts[usize::from(master.slot)] += 1;
            if master.slot != 1 {
                assert_eq!(master_of(&name(i), &two), Some(master), "a name of a survivor stays");
            }
        }
        assert!(counts.iter().all(|c| (800..1200).contains(c)), "{counts:?}");
        assert_eq!(master_of(&name(1), &[]), None);
    }

    /// During a rolling upgrade, hosts of two releases must choose the same master, or two masters grant the same lock.
    #[test]
    fn the_choice_of_a_master_never_changes() {
        let all = members(&(0..64).collect::<Vec<_>>());
        let name = |n: u8| Name(std::array::from_fn(|i| n * 16 + i as u8));
        let masters: Vec<u16> = (0..12).filter_map(|n| master_of(&name(n), &all)).map(|master| master.slot).collect();
        assert_eq!(masters, [13, 58, 56, 61, 52, 31, 16, 27, 4, 18, 14, 48]);
    }
}
