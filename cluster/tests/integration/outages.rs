//! When a host that the storage can fence is evicted after it has lost all its links.

use crate::world::*;
use luna_cluster::*;
use luna_format::cluster::{DECIDE_ENTER, DECIDE_EVICT, DECIDE_JOIN};

/// The last of the four hosts has not mounted.
fn cluster() -> World {
    let mut world = up_of(3, 4, 8, Timing::default());
    world.fence = FenceMethod::Target;
    (0..3).for_each(|host| world.give(host, Input::NamedAtTarget));
    for host in 0..3 {
        report_link(&mut world, host, LinkState::Up);
    }
    world.run(world.now + 3000);
    world
}

fn report_link(world: &mut World, peer: usize, now: LinkState) {
    let (slot, _) = world.hosts[peer].joined.unwrap();
    (0..3).filter(|host| *host != peer).for_each(|host| world.give(host, Input::PeerLink { slot, now }));
}

/// The seconds until the next eviction, while `waiter` waits on its host.
fn evicted_after(world: &mut World, waiter: Option<(usize, Waiter)>) -> Option<Ms> {
    let start_ms = world.now;
    while world.now < start_ms + 200_000 {
        waiter.into_iter().for_each(|(host, waiter)| world.give(host, Input::Waits(waiter)));
        world.run(world.now + 250);
        if world.decisions().iter().any(|(kind, ..)| *kind == DECIDE_EVICT) {
            return Some((world.now - start_ms) / 1000);
        }
    }
    None
}

/// Each host takes a turn as the victim and as the waiter, so that the coordinator is among them.
#[test]
fn only_a_waiting_application_shortens_the_failover_time_to_the_lease() {
    for (waiter, expected) in [(None, 74..78), (Some(Waiter::Background), 74..78), (Some(Waiter::Application), 11..15)] {
        for victim in 0..3 {
            let mut world = cluster();
            world.cut_power(victim);
            let seconds = evicted_after(&mut world, waiter.map(|waiter| ((victim + 1) % 3, waiter))).unwrap();
            assert!(expected.contains(&seconds), "{waiter:?}: {seconds} s\n{}", world.tail());
        }
    }
}

#[test]
fn a_wait_that_has_ended_evicts_nobody() {
    let mut world = cluster();
    world.cut_power(2);
    world.run(world.now + 10_000);
    world.give(0, Input::Waits(Waiter::Application));
    assert!(evicted_after(&mut world, None) > Some(60), "{}", world.tail());
}

#[test]
fn a_reset_at_the_end_of_an_outage_is_no_sign_of_a_crash() {
    let mut world = cluster();
    world.vanish(2);
    world.run(world.now + 3500);
    report_link(&mut world, 2, LinkState::Reset);
    assert!(evicted_after(&mut world, None) > Some(60), "{}", world.tail());
}

#[test]
fn a_reset_shows_a_crash_only_together_with_a_closed_port() {
    for (is_closed, expected) in [(false, 74..78), (true, 0..2)] {
        let mut world = cluster();
        world.vanish(2);
        // Its last messages arrive before the reset.
        world.run(world.now + 5);
        report_link(&mut world, 2, LinkState::Reset);
        if is_closed {
            report_link(&mut world, 2, LinkState::Refused);
        }
        assert!(expected.contains(&evicted_after(&mut world, None).unwrap()), "{}", world.tail());
    }
}

#[test]
fn a_rebooted_host_is_not_waited_for() {
    for refuses_connections in [true, false] {
        let mut world = cluster();
        world.cut_power(2);
        world.run(world.now + 20_000);
        if refuses_connections {
            report_link(&mut world, 2, LinkState::Refused)
        } else {
            world.start(2)
        }
        assert!(evicted_after(&mut world, None).unwrap() < 6, "{}", world.tail());
    }
}

#[test]
fn a_firewall_that_has_always_refused_connections_proves_nothing() {
    let mut world = cluster();
    report_link(&mut world, 2, LinkState::Refused);
    world.cut.extend([(0, 2), (1, 2), (2, 0), (2, 1)]);
    world.run(world.now + 1000);
    for _ in 0..30 {
        report_link(&mut world, 2, LinkState::Refused);
        world.run(world.now + 1000);
    }
    world.vanish(2);
    report_link(&mut world, 2, LinkState::Refused);
    assert!(evicted_after(&mut world, None) > Some(60), "{}", world.tail());
}

#[test]
fn a_mount_waits_for_a_silent_member_instead_of_having_it_evicted() {
    let mut world = cluster();
    world.cut_power(2);
    world.run(world.now + 2000);
    world.start(3);
    assert!(!world.run_until(65_000, |world| world.hosts[3].joined.is_some()), "{}", world.tail());
    assert!(world.run_until(15_000, |world| world.hosts[3].joined.is_some()), "{}", world.tail());
}

#[test]
fn a_mount_that_finds_no_host_waits_for_the_failover_time() {
    for (host, is_read_only) in [(0, false), (0, true), (3, false), (3, true)] {
        let mut world = cluster();
        (0..3).for_each(|host| world.vanish(host));
        world.start(host);
        if is_read_only {
            world.give(host, Input::ReadOnly);
        }
        assert!((75..80).contains(&evicted_after(&mut world, None).unwrap()), "{}", world.tail());
    }
}

#[test]
fn hosts_that_have_all_rebooted_do_not_wait_for_each_other() {
    let mut world = cluster();
    (0..3).for_each(|host| world.vanish(host));
    (0..3).for_each(|host| world.start(host));
    assert!(evicted_after(&mut world, None).unwrap() < 20, "{}", world.tail());
}

/// The fourth host mounts until the log has a record of this kind for it.
fn cluster_with_new_host(kind: u16) -> World {
    let mut world = cluster();
    let earlier = world.decisions().len();
    world.start(3);
    world.give(3, Input::FencingUntested(true));
    assert!(world.run_until(5000, |world| world.decisions()[earlier..].iter().any(|(found, ..)| *found == kind)), "{}", world.tail());
    world
}

fn cut_off_new_host(world: &mut World) {
    let (_, slot, _) = world.decisions().into_iter().rfind(|(kind, ..)| *kind == DECIDE_JOIN).unwrap();
    world.vanish(3);
    world.run(world.now + 100);
    (0..3).for_each(|host| world.give(host, Input::PeerLink { slot, now: LinkState::Mute }));
}

#[test]
fn a_host_gets_the_failover_time_before_it_has_tested_its_fencing() {
    for kind in [DECIDE_JOIN, DECIDE_ENTER] {
        for (reboots, expected) in [(false, 74..78), (true, 11..18)] {
            let mut world = cluster_with_new_host(kind);
            cut_off_new_host(&mut world);
            if reboots {
                world.start(3);
            }
            assert!(expected.contains(&evicted_after(&mut world, None).unwrap()), "{}", world.tail());
        }
    }
}

#[test]
fn a_host_gets_only_the_lease_once_it_knows_that_the_storage_cannot_fence() {
    let mut world = cluster_with_new_host(DECIDE_ENTER);
    world.give(3, Input::FencingUntested(false));
    world.run(world.now + 500);
    cut_off_new_host(&mut world);
    assert!(evicted_after(&mut world, None).unwrap() < 15, "{}", world.tail());
}

#[test]
fn a_mount_does_not_wait_for_hosts_whose_daemons_are_gone() {
    let mut world = cluster();
    (0..3).for_each(|host| world.vanish(host));
    world.start(3);
    world.run(world.now + 1000);
    (0..8).for_each(|slot| world.give(3, Input::PeerLink { slot, now: LinkState::Refused }));
    assert!(evicted_after(&mut world, None).unwrap() <= 16, "{}", world.tail());
}

#[test]
fn a_read_only_mount_evicts_only_hosts_that_block_it_and_answer_nobody() {
    let waiter = Some((0, Waiter::Application));
    for (has_network, waiter, expected) in [(true, waiter, None), (false, None, None), (false, waiter, Some(true))] {
        let mut world = cluster();
        world.give(0, Input::ReadOnly);
        if has_network {
            world.without_lun.extend([1, 2]);
        } else {
            (1..3).for_each(|host| world.cut_power(host));
        }
        assert_eq!(evicted_after(&mut world, waiter).map(|seconds| seconds >= 74), expected, "{}", world.tail());
    }
}
