//! Hosts that ask to be evicted when they are cut off from the LUN, in a simulated cluster in which no host waits for a lock.

use crate::world::*;
use luna_cluster::*;
use luna_format::cluster::DECIDE_EVICT;

const FAILOVER_MS: Ms = 75_000;

/// A cluster on a SAN, in which the first `requesting` hosts ask to be evicted.
fn cluster(hosts: usize, requesting: usize) -> World {
    let mut world = up(hosts, 4, Timing { away_ms: FAILOVER_MS, ..Timing::default() });
    world.fence = FenceMethod::Reservation;
    (0..requesting).for_each(|host| world.give(host, Input::EvictWhenCutOff));
    world.run(world.now + 3000);
    world
}

/// Takes the LUN from exactly these hosts for some time, and returns the slots that have been evicted so far.
fn evicted_after(world: &mut World, without_lun: &[usize], duration_ms: Ms) -> Vec<u16> {
    world.without_lun = without_lun.iter().copied().collect();
    world.run(world.now + duration_ms);
    world.decisions().into_iter().filter(|(kind, ..)| *kind == DECIDE_EVICT).map(|(_, slot, _)| slot).collect()
}

/// Each host takes a turn, so that the coordinator is among them.
#[test]
fn a_host_that_alone_loses_the_lun_is_evicted_after_the_failover_time() {
    for hosts in [2, 3] {
        for host in 0..hosts {
            let mut world = cluster(hosts, hosts);
            let (slot, _) = world.hosts[host].joined.unwrap();
            assert!(evicted_after(&mut world, &[host], FAILOVER_MS - 2000).is_empty(), "{}", world.tail());
            assert_eq!(evicted_after(&mut world, &[host], 15_000), [slot], "{}", world.tail());
        }
    }
}

#[test]
fn a_host_that_has_not_asked_stays_a_member() {
    let mut world = cluster(2, 1);
    assert!(evicted_after(&mut world, &[1], 3 * FAILOVER_MS).is_empty(), "{}", world.tail());
}

#[test]
fn a_common_outage_evicts_no_host_and_restarts_the_failover_time() {
    for host in 0..3 {
        let mut world = cluster(3, 3);
        let almost_ms = FAILOVER_MS - 5000;
        let steps: [(&[usize], Ms); 4] = [(&[host], almost_ms), (&[0, 1, 2], 3 * FAILOVER_MS), (&[host], almost_ms), (&[], FAILOVER_MS)];
        for (without_lun, duration_ms) in steps {
            assert!(evicted_after(&mut world, without_lun, duration_ms).is_empty(), "{}", world.tail());
        }
        assert!(world.is_healthy(), "{}", world.tail());
    }
}

#[test]
fn a_host_that_does_not_return_from_a_common_outage_is_evicted() {
    let mut world = cluster(2, 2);
    assert!(evicted_after(&mut world, &[0, 1], 2 * FAILOVER_MS).is_empty(), "{}", world.tail());
    assert_eq!(evicted_after(&mut world, &[0], FAILOVER_MS + 15_000).len(), 1, "{}", world.tail());
}

/// Each host takes a turn as the read-only one, so that the coordinator is among them.
#[test]
fn only_a_host_that_could_take_over_the_vms_evicts() {
    for read_only in 0..3 {
        let mut world = cluster(3, 3);
        world.give(read_only, Input::ReadOnly);
        let hypervisors = [(read_only + 1) % 3, (read_only + 2) % 3];
        // Real hosts connect to all others, but simulated ones only to those to which they send a message.
        for (host, peer) in (0..3).flat_map(|host| [(host, (host + 1) % 3), (host, (host + 2) % 3)]) {
            let (slot, _) = world.hosts[peer].joined.unwrap();
            world.give(host, Input::PeerLink { slot, now: LinkState::Up });
        }
        let (slot, _) = world.hosts[hypervisors[0]].joined.unwrap();
        assert!(evicted_after(&mut world, &hypervisors, 3 * FAILOVER_MS).is_empty(), "{}", world.tail());
        assert!(evicted_after(&mut world, &hypervisors[..1], FAILOVER_MS - 2000).is_empty(), "{}", world.tail());
        assert_eq!(evicted_after(&mut world, &hypervisors[..1], 15_000), [slot], "{}", world.tail());
    }
}
