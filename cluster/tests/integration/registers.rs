//! Damaged Paxos registers and withheld writes to them, in a simulated cluster. More seeds: `LUNA_SEEDS=3000`.

use crate::world::*;
use luna_cluster::*;

/// Regression: one damaged block, of a slot that no host had ever used, stopped all evictions, mounts and unmounts.
#[test]
fn a_damaged_register_without_an_owner_does_no_harm() {
    let mut w = up_of(3, 4, 4, quick());
    w.leave(2);
    assert!(w.run_until(2000, |w| w.hosts[2].left == 1), "{}", w.tail());
    (2..4).for_each(|slot| w.damage_register(slot));
    w.crash(1);
    assert!(w.run_until(6000, World::is_healthy), "{}", w.tail());
    // They take the slots, and need the registers.
    (1..4).for_each(|i| w.start(i));
    assert!(w.run_until(6000, |w| w.is_healthy() && w.hosts.iter().all(|h| h.joined.is_some())), "{}", w.tail());
    (0..3).for_each(|i| w.crash(i));
    assert!(w.run_until(9000, World::is_healthy), "{}", w.tail());
    w.leave(3);
    assert!(w.run_until(2000, |w| w.hosts[3].left == 1), "{}", w.tail());
    // Without members, a host that claims a slot avoids damaged registers.
    let last = w.newest().slots.iter().position(|s| s.incarnation > 0 && s.host_id == [4; 16]).unwrap();
    w.damage_register(last as u16);
    w.start(3);
    assert!(w.run_until(3000, World::is_healthy), "{}", w.tail());
}

/// Another host can decide the JOIN of a host whose own register write is still queued. That write is dropped, and the mount must continue.
#[test]
fn a_withheld_register_write_does_not_fail_a_concurrent_mount() {
    let mut withheld = 0;
    for seed in 1..=300 {
        let mut world = World::new(seed, 4, 8, quick());
        world.queues_register_writes = true;
        world.faults = Faults { slow_percent: 10, ..CALM };
        (0..4).for_each(|host| world.start(host));
        let have_joined = world.run_until(30_000, |world| world.is_healthy() && world.hosts.iter().all(|host| host.joined.is_some()));
        assert!(have_joined, "seed {seed}\n{}", world.tail());
        withheld += world.trace.iter().filter(|line| line.contains("withholds")).count();
    }
    assert!(withheld > 0, "no seed has caused the race");
}

#[test]
fn a_member_repairs_its_own_register() {
    let mut w = up(3, 8, Timing::default());
    w.run(w.now + 1000);
    (0..3).for_each(|slot| w.damage_register(slot));
    assert!(w.run_until(13_000, |w| (0..3).all(|slot| w.has_register(slot))), "{}", w.tail());
    w.crash(0);
    assert!(w.run_until(20_000, World::is_healthy), "{}", w.tail());
}

/// The register was damaged just before its owner failed. What the owner may have decided alone is known only when the storage rejects its
/// writes for good. With a reservation, a host that the log still lists may register again.
#[test]
fn the_damaged_register_of_a_failed_host_needs_an_exact_fence() {
    for (fence, is_recovered) in [(FenceMethod::Target, true), (FenceMethod::Reservation, false), (FenceMethod::Lease, false)] {
        let mut w = up(3, 8, Timing::default());
        w.fence = fence;
        w.damage_register(w.hosts[1].joined.unwrap().0);
        w.crash(1);
        assert_eq!(w.run_until(40_000, World::is_healthy), is_recovered, "{fence:?}\n{}", w.tail());
        let reported = w.cores().iter().filter_map(|c| c.blocking_register(w.now)).collect::<Vec<_>>();
        assert_eq!(reported.is_empty(), is_recovered, "{fence:?}: {reported:?}");
    }
}

/// A member is silent for slightly longer than its lease, while registers cannot be read. So the others cannot evict it, and begin to switch it
/// off, because they need to know what it has decided.
#[test]
fn a_member_that_is_back_is_not_switched_off() {
    let mut w = up(3, 8, quick());
    let lease = w.timing.lease_ms;
    (w.program_ms, w.damage_percent) = (Some(3 * lease), 100);
    w.damage_register(w.hosts[2].joined.unwrap().0);
    w.stop(2, lease + 3 * w.timing.beat_ms);
    assert!(w.run_until(2 * lease, |w| !w.programs.is_empty()), "{}", w.tail());
    w.run(w.now + 10 * lease);
    assert!(w.programs.is_empty() && !w.trace.iter().any(|line| line.contains("Ok(Command)")), "{}", w.tail());
}

/// Registers are damaged soon after they were written, while hosts claim slots, join, stop and fail. The world checks that no two records have
/// one index. If the target can fence, the hosts also repair all registers.
fn random(seed: u64, queues_register_writes: bool) {
    let mut w = World::new(seed, 4, if seed.is_multiple_of(3) { 4 } else { 6 }, quick());
    w.queues_register_writes = queues_register_writes;
    w.fence = [FenceMethod::Target, FenceMethod::Reservation, FenceMethod::Lease][w.rng.below(3) as usize];
    w.faults = Faults { slow_percent: w.rng.below(30), restart: true, ..CALM };
    for _ in 0..12 {
        w.damage_percent = w.rng.below(60);
        let all_fail = w.rng.chance(40);
        for i in 0..4 {
            match w.rng.below(8) {
                _ if all_fail => w.crash(i),
                0 | 1 => w.crash(i),
                2 => {
                    let ms = w.rng.below(3000);
                    w.stop(i, ms);
                }
                _ => {}
            }
        }
        let pause = if all_fail { w.timing.wait_ms() } else { w.rng.below(100) };
        w.run(w.now + pause);
        for i in 0..4 {
            if w.hosts[i].core.is_none() && w.rng.chance(70) {
                w.start(i);
            }
        }
        let pause = w.rng.below(3000);
        w.run(w.now + pause);
    }
    w.damage_percent = 0;
    w.faults = Faults { restart: true, ..CALM };
    (0..4).filter(|i| w.hosts[*i].core.is_none()).collect::<Vec<_>>().into_iter().for_each(|i| w.start(i));
    let heals = w.run_until(30_000, World::is_healthy);
    assert!(heals || w.fence != FenceMethod::Target, "seed {seed} does not heal\n{}", w.tail());
}

/// Regression test: two hosts claimed slots at the same time, after all others had failed. One of them left out the damaged register of the
/// other one, and both chose a record.
#[test]
fn damaged_registers_never_cause_two_records_with_one_index() {
    let with_both_settings = |seed| {
        random(seed, false);
        random(seed, true);
    };
    // One of these has found the fault.
    (1..=150).for_each(with_both_settings);
    luna_seeds::explore(20, with_both_settings);
}
