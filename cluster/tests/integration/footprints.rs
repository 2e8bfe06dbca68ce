//! A footprint shows whether the LUN was reverted after its host has failed, in a simulated cluster.

use crate::world::*;
use luna_cluster::*;
use luna_format::Block;
use luna_format::cluster::DECIDE_RECOVERED;

fn footprint_of(world: &World, host: usize) -> Footprint {
    world.hosts[host].core.as_ref().unwrap().footprint().unwrap()
}

fn log(world: &World) -> Vec<Block> {
    let content = world.content();
    let addresses = world.layout.log_start..world.layout.log_start + world.layout.log_blocks;
    addresses.map(|address| content.get(&address).cloned().unwrap_or_else(Block::zeroed)).collect()
}

fn check(world: &World, footprint: &Footprint) -> Result<(), Discontinuity> {
    let heartbeat = world.content().remove(&world.layout.beat(footprint.slot)).unwrap_or_else(Block::zeroed);
    footprint.check_log(&world.layout, &log(world))?;
    footprint.check_heartbeat(&world.layout, &heartbeat, 0)
}

fn start_third_host(world: &mut World) {
    world.start(2);
    assert!(world.run_until(190_000, |world| world.hosts[2].joined.is_some()), "{}", world.tail());
}

fn with_two_members(seed: u64) -> World {
    let mut world = up_of(2, 3, 8, Timing::default());
    world.has_copies = true;
    world.run(world.now + 2000 + seed * 37);
    world
}

fn add_records(world: &mut World, count: u64) {
    for value in 0..count as u32 {
        world.give(0, Input::Set { key: "failover", value: 100_000 + 1000 * value });
        world.run(world.now + 1000);
    }
}

#[test]
fn a_footprint_outlasts_the_recovery_and_the_next_owner_of_the_slot() {
    for seed in 0..20 {
        let mut world = with_two_members(seed);
        world.faults.slow_percent = 5;
        world.faults.fail_percent = 5;
        world.run(world.now + 5000);
        world.faults = CALM;
        let footprint = footprint_of(&world, 1);
        let (slot, incarnation) = world.hosts[1].joined.unwrap();
        world.crash(1);
        assert_eq!((check(&world, &footprint), footprint.replayed_journal_end(&world.layout, &log(&world))), (Ok(()), None));
        assert!(world.run_until(120_000, |world| world.decisions().contains(&(DECIDE_RECOVERED, slot, incarnation))), "{}", world.tail());
        start_third_host(&mut world);
        assert_eq!(check(&world, &footprint), Ok(()), "{seed}\n{}", world.tail());
        assert_eq!(footprint.replayed_journal_end(&world.layout, &log(&world)), Some(100 + incarnation));
        let whole_ring = world.layout.log_blocks;
        add_records(&mut world, whole_ring);
        assert_eq!(check(&world, &footprint), Err(Discontinuity::RecordUnreadable));
    }
}

#[test]
fn the_heartbeat_reveals_a_revert_by_one_second() {
    for seed in 0..20 {
        let mut world = with_two_members(seed);
        let snapshot = world.content();
        world.run(world.now + 1000);
        let footprint = footprint_of(&world, 1);
        world.set_back(snapshot);
        assert_eq!(check(&world, &footprint), Err(Discontinuity::HeartbeatOlder), "{seed}");
    }
}

/// Host 1 hangs during the revert, and finds a longer log when it continues.
#[test]
fn other_records_do_not_hide_a_revert() {
    for seed in 0..20 {
        let mut world = with_two_members(seed);
        let snapshot = world.content();
        add_records(&mut world, 1);
        let footprint = footprint_of(&world, 1);
        world.stop(1, 200_000);
        world.crash(0);
        world.fork_from(snapshot);
        assert_eq!(check(&world, &footprint), Err(Discontinuity::RecordMissing));
        start_third_host(&mut world);
        assert_eq!(check(&world, &footprint), Err(Discontinuity::RecordMissing));
        world.runs_on = true;
        assert!(world.run_until(200_000, |world| world.hosts[1].evicted > 0), "{}", world.tail());
        let core = world.hosts[1].core.as_ref().unwrap();
        assert_eq!((core.stop_cause(), core.footprint()), (Some(StopCause::LunReverted), None), "{seed}\n{}", world.tail());
    }
}
