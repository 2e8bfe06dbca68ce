//! A restart need not wait until a silent host can no longer resume: whenever that host returns, one instance has the disk.

use super::world::{LEASE_S, World};

pub(super) const ALL: [fn(); 4] = [
    a_dead_host_that_could_resume_loses_its_vms_as_soon_as_any_other,
    a_crashed_daemon_gets_the_time_to_rejoin,
    the_records_alone_settle_a_return_at_any_step,
    the_images_settle_it_if_the_returning_host_has_no_service,
];

/// Even the limit of `resume=auto` is over by then.
const LAST_RETURN_S: u64 = 40;
/// A round, a claim, and one step of a start.
const STEPS_PER_SECOND: u64 = 3;

fn with_defaults() -> World {
    let mut world = World::running(2, 1);
    world.has_quick_restart = true;
    world.hosts[0].can_resume = true;
    world.pass(31);
    world
}

fn a_dead_host_that_could_resume_loses_its_vms_as_soon_as_any_other() {
    for is_awaited_by_application in [false, true] {
        let mut world = with_defaults();
        world.power_off(0);
        world.pass(LEASE_S);
        if is_awaited_by_application {
            world.evict(0);
        }
        world.pass(19 - LEASE_S);
        assert_eq!(world.phase(1, 0), None, "a host that only hangs keeps its VMs for 20 s");
        world.pass(7);
        assert_eq!(world.runner(0), Some(1));
    }
}

fn a_crashed_daemon_gets_the_time_to_rejoin() {
    // A round of the other host's service can wait for a lock of the daemon until that is fenced.
    for blocked_s in [0, 16] {
        let mut world = with_defaults();
        world.isolate(0);
        world.pass(1);
        world.evict(0);
        (0..blocked_s).for_each(|_| world.tick());
        world.pass(29 - blocked_s);
        world.connect(0);
        world.pass(10);
        assert_eq!((world.runner(0), world.vms[0].attempts), (Some(0), 1), "with a service that was blocked for {blocked_s} s");
    }
}

/// Lets host 0 return after each step that host 1 takes. `check` sees every state from then on.
fn return_at_every_step(prepare: fn(&mut World), check: fn(&World)) {
    let mut outcomes = [0; 2];
    for return_step in 0..LAST_RETURN_S * STEPS_PER_SECOND {
        let mut world = with_defaults();
        prepare(&mut world);
        world.isolate(0);
        for step in 0..return_step {
            match step % STEPS_PER_SECOND {
                0 => {
                    world.tick();
                    world.serve(1);
                }
                1 => world.claim(1),
                _ => world.advance(1, 0),
            }
        }
        world.connect(0);
        if world.hosts[0].never_suspends {
            world.kill_service(0);
        }
        for _ in 0..20 {
            check(&world);
            world.pass(1);
        }
        let runner = world.runner(0).unwrap_or_else(|| panic!("the VM stays down after a return at step {return_step}"));
        assert_eq!(world.writers(0), [runner], "after a return at step {return_step}");
        assert!(world.vms[0].launches_s.len() <= 2);
        outcomes[runner] += 1;
    }
    assert!(outcomes.iter().all(|count| *count > 0), "the returns do not straddle the restart: {outcomes:?}");
}

fn the_records_alone_settle_a_return_at_any_step() {
    return_at_every_step(|_| {}, |world| _ = world.runner(0));
}

fn has_one_writer(world: &World) {
    assert!(world.writers(0).len() <= 1, "two instances write to the disk");
}

fn the_images_settle_it_if_the_returning_host_has_no_service() {
    let prepare = |world: &mut World| {
        world.hosts[0].never_suspends = true;
        world.guards_images = true;
    };
    return_at_every_step(prepare, has_one_writer);
}

#[test]
#[should_panic(expected = "two instances write to the disk")]
fn with_neither_a_service_nor_guarded_images_two_instances_write() {
    return_at_every_step(|world| world.hosts[0].never_suspends = true, has_one_writer);
}
