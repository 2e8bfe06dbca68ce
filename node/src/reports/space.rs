//! Keeps this host's knowledge of the volume's free space up to date without reading all allocation groups again and again.
//!
//! Every 20 s each host tells the others which allocation groups it has changed (`luna_fs::volume::take_news`). A host without changes sends
//! nothing. When more than 1/256 of the volume was allocated or freed, each host writes back its group headers at once, and tells the others
//! within 2 s: an administrator who looks at a full volume must not see old numbers. This costs a host at most one flush in 2 s.
//!
//! All group headers are read only by a host that has just joined, and by one member after another host has left or was recovered, because
//! the last changes of that host were not announced.

use crate::cluster::host::RouterInput;
use crate::state::MountState;
use crossbeam_channel::Sender;
use luna_dlm::Mode;
use luna_format::{Incarnation, Slot};
use luna_fs::metadata::lock_names;
use luna_fs::{Volume, volume};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// Interval of the announcements. Group headers are written back after 5 s, so statfs is up to 25 s behind for small changes.
const ROUND: Duration = Duration::from_secs(20);
/// So many times in a round, a host checks whether it has to tell the others before the end of the round.
const CHECKS_PER_ROUND: u32 = 10;
/// Interval for noting the members while the cluster changes.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A change of the free space by more than this part of the volume is large.
const LARGE_PART: u64 = 256;

/// The members, and the failed hosts whose journals are not replayed yet.
type Hosts = BTreeSet<(Slot, Incarnation)>;

/// Runs until the mount ends. Sends on `first_read` when all group headers were read for the first time.
pub(crate) fn run(mount: &MountState, first_read: &Sender<()>) {
    let mut before = None;
    let mut told = None;
    while !mount.is_stopping() {
        if let Some(v) = mount.volume() {
            round(mount, v, &mut before);
            told.get_or_insert(v.space());
        }
        if let Some(reaper) = mount.reaper()
            && let Some((me, _)) = mount.member_id.get()
        {
            let view = mount.host.inspect(|c, _, _| c.view());
            slots_without_owner(&view, *me, mount.sb.slots).into_iter().for_each(|slot| reaper.sweep(slot));
        }
        let _ = first_read.send(());
        for _ in 0..CHECKS_PER_ROUND {
            let check_at = Instant::now() + ROUND / CHECKS_PER_ROUND;
            while let Some(remaining) = check_at.checked_duration_since(Instant::now()) {
                if mount.is_stopping() {
                    return;
                }
                mount.host.changes.pause_at_most(POLL_INTERVAL, remaining);
                // a host may join, allocate and fail between two rounds
                if let Some(before) = &mut before {
                    before.extend(hosts(mount));
                }
            }
            if let Some(v) = mount.volume()
                && let Some(then) = &mut told
                && is_large_change(*then, v.space())
                && !mount.is_leaving()
            {
                *then = v.space();
                // if this fails, the host withdraws
                if v.write_back_headers().is_ok() {
                    tell_others(mount, v);
                }
            }
        }
    }
}

fn round(mount: &MountState, v: &Volume, before: &mut Option<Hosts>) {
    if before.is_none() {
        // wait for a lock: it is granted only when every member knows this host, so all later announcements reach it
        drop(v.locks.hold(&lock_names::space(), Mode::Cr));
    }
    let now = hosts(mount);
    if must_read_all(before.as_ref(), &now, mount.member_id.get().copied()) {
        volume::queue_all_news(v);
    } else if before.is_none() {
        volume::refresh_hints(v);
    }
    *before = Some(now);
    tell_others(mount, v);
}

fn tell_others(mount: &MountState, v: &Volume) {
    for news in volume::take_news(v) {
        mount.host.post(RouterInput::Broadcast(news));
    }
}

/// Compares numbers of all and of free blocks.
fn is_large_change((all, free): (u64, u64), now: (u64, u64)) -> bool {
    all != now.0 || free.abs_diff(now.1) > all / LARGE_PART
}

fn hosts(mount: &MountState) -> Hosts {
    mount.host.inspect(|_, _, view| {
        let members = view.iter().flat_map(|v| &v.members).map(|m| (m.slot, m.incarnation));
        members.chain(view.iter().flat_map(|v| &v.dead).map(|d| (d.slot, d.incarnation))).collect()
    })
}

/// Whether this host must read all groups and tell the others, because a host has left or was recovered since the last round. Only the
/// first host does it. If the first host has just joined (`before` is `None`), it always does it: a host may have left before.
fn must_read_all(before: Option<&Hosts>, now: &Hosts, me: Option<(Slot, Incarnation)>) -> bool {
    now.first().copied() == me && before.is_none_or(|b| !b.is_subset(now))
}

/// The slots without a member or failed host, if `me` is the first member; else none. The first member frees the orphans in these slots,
/// which another host still had open when the owner of the slot left. The orphans of failed hosts are freed after their recovery.
fn slots_without_owner(view: &luna_cluster::View, me: Slot, slots: u32) -> Vec<Slot> {
    if view.members.first().is_none_or(|m| m.slot != me) {
        return Vec::new();
    }
    let taken = |slot: &Slot| view.members.iter().any(|m| m.slot == *slot) || view.dead.iter().any(|d| d.slot == *slot);
    (0..slots as Slot).filter(|slot| !taken(slot)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_host_reads_all_groups_after_a_host_has_left() {
        let hosts = |list: &[(Slot, Incarnation)]| list.iter().copied().collect::<Hosts>();
        let (all, left) = (hosts(&[(0, 5), (1, 2), (2, 9)]), hosts(&[(0, 5), (2, 9)]));
        let readers = |before: Option<&Hosts>, now: &Hosts| now.iter().filter(|me| must_read_all(before, now, Some(**me))).count();
        assert_eq!(readers(Some(&all), &left), 1);
        assert_eq!(readers(Some(&all), &hosts(&[(0, 6), (1, 2), (2, 9)])), 1, "a host has returned with a new incarnation");
        assert_eq!(readers(Some(&all), &all), 0);
        assert_eq!(readers(Some(&left), &all), 0, "a host has joined");
        assert!(must_read_all(None, &all, Some((0, 5))), "a host may have left before this one joined");
        assert!(!must_read_all(None, &all, Some((2, 9))));
    }

    #[test]
    fn only_large_changes_are_told_at_once() {
        assert!(!is_large_change((25_600, 900), (25_600, 800)) && !is_large_change((25_600, 800), (25_600, 900)));
        assert!(is_large_change((25_600, 900), (25_600, 799)) && is_large_change((25_600, 799), (25_600, 900)));
        assert!(is_large_change((25_600, 900), (51_200, 900)), "the volume has grown");
    }

    #[test]
    fn the_first_member_cares_for_slots_without_an_owner() {
        let member = |slot| luna_cluster::Member { slot, incarnation: 1, name: String::new(), addresses: Vec::new(), link_key: [0; 32] };
        let dead = luna_cluster::FailedHost { slot: 4, incarnation: 1, died_epoch: 3, last_members: 0, fenced: true };
        let view = luna_cluster::View { epoch: 3, view_epoch: 3, members: vec![member(1), member(2)], dead: vec![dead] };
        assert_eq!(slots_without_owner(&view, 1, 7), [0, 3, 5, 6], "neither members nor failed hosts");
        assert!(slots_without_owner(&view, 2, 7).is_empty(), "only the first member does it");
    }
}
