//! Unreadable blocks at the end of the membership log, in a simulated cluster.

use crate::world::*;
use luna_cluster::*;
use luna_format::Block;
use luna_format::cluster::DECIDE_EVICT;

fn is_active(world: &World, host: usize) -> bool {
    world.hosts[host].core.as_ref().is_some_and(|core| matches!(core.lease_state(), LeaseState::Active { .. }))
}

#[test]
fn members_rewrite_them_even_after_their_leases_have_expired() {
    for (hosts, outage_ms) in [(1, 0), (3, 0), (3, 20_000)] {
        for ahead in [0..1, 1..2, 4..5, 0..5] {
            let mut world = up(hosts, 4, Timing::default());
            world.without_lun.extend(0..hosts);
            world.run(world.now + outage_ms);
            let bad: Vec<u64> = ahead.map(|ahead| world.layout.log(world.newest().index + ahead)).collect();
            bad.iter().for_each(|address| world.put(*address, Block::unreadable()));
            world.without_lun.clear();
            world.run(world.now + 20_000);
            assert!((0..hosts).all(|host| is_active(&world, host) && world.hosts[host].evicted == 0), "{bad:?}\n{}", world.tail());
            assert!(!world.content().values().any(Block::is_unreadable), "{bad:?}\n{}", world.tail());
        }
    }
}

#[test]
fn an_unreadable_eviction_renews_no_lease() {
    for more_records in 0..3 {
        let mut world = up(2, 4, quick());
        world.stop(1, 30_000);
        assert!(world.run_until(20_000, |world| world.newest().decision.kind == DECIDE_EVICT));
        let eviction = world.newest().index;
        assert!(world.run_until(9000, |world| world.newest().index >= eviction + more_records));
        world.cut.extend([(0, 1), (1, 0)]);
        world.vanish(0);
        world.run(world.now + 1000);
        (eviction..=world.newest().index).for_each(|index| world.put(world.layout.log(index), Block::unreadable()));
        let woken = |world: &World| world.hosts[1].core.as_ref().and_then(Core::register_until).is_some_and(|until| until > world.now);
        assert!(!world.run_until(40_000, woken), "{}", world.tail());
    }
}

#[test]
fn a_mount_restores_the_newest_record_from_the_registers() {
    let mut world = up(2, 4, quick());
    (0..2).for_each(|host| world.leave(host));
    assert!(world.run_until(5000, |world| world.hosts.iter().all(|host| host.left == 1)));
    world.put(world.layout.log(world.newest().index), Block::unreadable());
    world.start(0);
    assert!(world.run_until(20_000, |world| is_active(world, 0)), "{}", world.tail());
    assert!(!world.content().values().any(Block::is_unreadable));
}

#[test]
fn a_mount_does_not_replace_a_join_whose_register_is_unreadable_too() {
    for slots in [1, 4] {
        let mut world = up_of(1, 2, slots, quick());
        let (slot, _) = world.hosts[0].joined.unwrap();
        world.vanish(0);
        world.run(world.now + 1000);
        (1..=world.newest().index).for_each(|index| world.put(world.layout.log(index), Block::unreadable()));
        world.put(world.layout.px(slot), Block::unreadable());
        for attempt in 0..2 {
            world.start(1);
            assert!(!world.run_until(30_000, |world| is_active(world, 1)), "attempt {attempt}\n{}", world.tail());
            world.vanish(1);
        }
    }
}
