//! What the manual promises about times and placement.

use super::world::{FAILOVER_S, GIB, Phase, World};
use crate::*;

pub(super) const ALL: [fn(); 27] = [
    a_dead_host_loses_its_vms_after_twenty_seconds,
    a_path_failover_keeps_its_patience,
    a_host_whose_vms_nobody_can_take_keeps_its_patience,
    a_bystander_without_the_lun_blocks_no_restart,
    a_reinstalled_host_erases_no_record,
    a_vm_with_a_local_disk_comes_back_only_at_home,
    a_first_failover_and_a_blackout_count_against_no_vm,
    a_vm_with_a_device_is_saved_and_does_not_crash_its_host_for_ever,
    a_host_that_boots_after_a_shutdown_gets_its_own_vms,
    each_priority_gets_its_head_start,
    drained_vms_return_unless_they_were_moved_since,
    a_return_separates_a_group,
    a_vm_that_leaves_the_cluster_is_not_restarted,
    a_suspended_vm_is_killed_only_when_another_host_asks_for_its_disks,
    an_outage_within_the_long_limit_restarts_nothing,
    a_daemon_that_resumes_keeps_its_vms,
    each_host_gets_its_own_vms_after_a_blackout,
    the_next_host_stands_in_for_a_dead_service,
    failed_starts_move_on_and_slow_down,
    a_vm_that_has_cost_two_hosts_waits,
    priorities_decide_the_order_and_who_gets_memory,
    a_group_is_kept_apart_while_that_is_possible,
    only_allowed_hosts_with_all_volumes_qualify,
    an_overcommitted_host_restarts_its_own_vms_four_at_a_time,
    a_failed_start_elsewhere_keeps_the_saved_memory,
    autostart_on_a_former_home_does_not_revive_a_stopped_vm,
    an_excluded_vm_is_left_alone,
];

pub(super) fn lose(world: &mut World, host: usize) {
    world.power_off(host);
    world.pass(FAILOVER_S + 25);
}

pub(super) fn condition(world: &World, vm: usize) -> Condition<'_> {
    world.cluster.conditions(world.now_s as i64 * 1000)[vm.to_string().as_str()].clone()
}

fn an_outage_within_the_long_limit_restarts_nothing() {
    let mut world = World::running(2, 1);
    world.isolate(0);
    world.pass(71);
    assert_eq!(world.runner(0), None);
    world.connect(0);
    world.pass(1);
    assert_eq!((world.runner(0), world.vms[0].attempts), (Some(0), 1));
}

fn a_daemon_that_resumes_keeps_its_vms() {
    let mut world = World::running(2, 1);
    world.hosts[0].can_resume = true;
    world.pass(1);
    world.isolate(0);
    world.evict(0);
    world.pass(30);
    world.connect(0);
    world.pass(10);
    assert_eq!((world.runner(0), world.vms[0].attempts), (Some(0), 1));
}

fn each_host_gets_its_own_vms_after_a_blackout() {
    let mut world = World::running(3, 3);
    for host in 0..3 {
        world.power_off(host);
        world.evict(host);
    }
    world.connect(1);
    world.pass(150);
    world.connect(0);
    world.pass(10);
    assert_eq!([0, 1, 2].map(|vm| world.runner(vm)), [Some(0), Some(1), None]);
    world.pass(40);
    assert!(world.runner(2).is_some());
}

fn the_next_host_stands_in_for_a_dead_service() {
    let mut world = World::running(3, 1);
    world.kill_service(1);
    lose(&mut world, 0);
    assert_eq!(world.runner(0), Some(2));
}

fn failed_starts_move_on_and_slow_down() {
    let mut world = World::running(3, 1);
    world.domain(0, 0).fails_to_start = true;
    world.domain(1, 0).fails_to_start = true;
    world.enter(0, 0, Phase::Ended(Ending::Interrupted(Cause::Crash)));
    world.pass(20);
    assert_eq!((world.runner(0), world.vms[0].attempts), (Some(2), 4));
    world.domain(2, 0).fails_to_start = true;
    world.enter(2, 0, Phase::Ended(Ending::Interrupted(Cause::Crash)));
    world.pass((1 + 2 + 4 + 8 + 16 + 30 + 1) * 60);
    assert_eq!(world.vms[0].attempts, 10);
    std::assert_matches!(condition(&world, 0), Condition::Down(Err(Hindrance::BackingOff { failures: 9, .. })));
}

fn a_vm_that_has_cost_two_hosts_waits() {
    let mut world = World::running(4, 1);
    for host in 0..3 {
        assert_eq!(world.runner(0), Some(host));
        let is_suspect =
            matches!(world.cluster.failover(&host.to_string(), world.now_s as i64 * 1000)[0].hosts, Err(Hindrance::Suspect { .. }));
        assert_eq!(is_suspect, host == 2);
        lose(&mut world, host);
    }
    world.pass(900);
    assert_eq!(condition(&world, 0), Condition::Down(Err(Hindrance::Held(["1".into(), "2".into()].into()))));
    world.change(3, 0, Record::request_start);
    world.pass(6);
    assert_eq!(world.runner(0), Some(3));
}

fn priorities_decide_the_order_and_who_gets_memory() {
    let mut world = World::running(2, 6);
    world.hosts[1].memory_bytes = 5 * GIB;
    world.record(0).settings.priority = Priority::Low;
    world.record(4).settings.priority = Priority::High;
    world.pass(30);
    let shortage = Hindrance::NoMemory { host: "1".into(), free_bytes: 0 };
    assert_eq!(world.cluster.evacuation("0")[2], Placement { uuid: "0", hosts: Err(shortage.clone()) });
    lose(&mut world, 0);
    assert!(world.vms[4].launches_s[1] < world.vms[2].launches_s[1]);
    assert_eq!(condition(&world, 0), Condition::Down(Err(shortage)));
    world.change(1, 0, Record::request_start);
    world.record(0).is_forced = true;
    world.pass(6);
    assert_eq!((world.runner(0), world.record(0).is_forced), (Some(1), false));
}

fn a_group_is_kept_apart_while_that_is_possible() {
    let mut world = World::running(3, 2);
    world.hosts[2].memory_bytes = 2 * GIB;
    (0..2).for_each(|vm| world.record(vm).settings.apart = Some("db".into()));
    world.pass(30);
    lose(&mut world, 0);
    assert_eq!(world.runner(0), Some(2));
    lose(&mut world, 2);
    assert_eq!(world.runner(0), Some(1));
}

fn only_allowed_hosts_with_all_volumes_qualify() {
    let mut world = World::running(3, 1);
    world.record(0).settings.hosts = ["0".into(), "2".into()].into();
    assert_eq!(world.cluster.evacuation("0")[0].hosts, Ok(vec!["2"]));
    world.record(0).profile.volumes.insert("second".into());
    assert_eq!(world.cluster.evacuation("0")[0].hosts, Err(Hindrance::NoHost));
}

fn an_overcommitted_host_restarts_its_own_vms_four_at_a_time() {
    let mut world = World::running(1, 6);
    world.hosts[0].memory_bytes = 2 * GIB;
    world.power_off(0);
    world.connect(0);
    for expected in [4, 6] {
        world.pass(6);
        assert_eq!((0..6).filter_map(|vm| world.runner(vm)).count(), expected);
    }
}

fn a_failed_start_elsewhere_keeps_the_saved_memory() {
    let mut world = World::running(2, 1);
    world.domain(0, 0).saved_memory = Some(world.vms[0].disk);
    world.enter(0, 0, Phase::Ended(Ending::Deliberate));
    world.account(0, 0);
    world.domain(1, 0).definition = world.domain(0, 0).definition;
    world.domain(1, 0).fails_to_start = true;
    assert!(world.prepare(1, 0, Phase::Prepared));
    world.pass(5);
    assert!(world.domain(0, 0).saved_memory.is_some() && world.prepare(0, 0, Phase::Prepared));
}

fn autostart_on_a_former_home_does_not_revive_a_stopped_vm() {
    let mut world = World::running(2, 1);
    lose(&mut world, 0);
    world.enter(1, 0, Phase::Ended(Ending::Deliberate));
    world.pass(1);
    world.connect(0);
    assert!(!world.prepare(0, 0, Phase::Prepared));
}

fn an_excluded_vm_is_left_alone() {
    let mut world = World::running(2, 1);
    world.record(0).settings.is_excluded = true;
    lose(&mut world, 0);
    assert_eq!(condition(&world, 0), Condition::Stopped);
    assert!(world.prepare(1, 0, Phase::Prepared));
}

fn a_vm_that_leaves_the_cluster_is_not_restarted() {
    let mut world = World::running(2, 1);
    world.enter(0, 0, Phase::Ended(Ending::Migrated));
    world.pass(30);
    assert_eq!(condition(&world, 0), Condition::Stopped);
}

fn a_suspended_vm_is_killed_only_when_another_host_asks_for_its_disks() {
    let treatments = [false, true].map(|is_replaced| treatment(&[Contact::Member, Contact::Isolated { is_replaced }], true, false));
    assert_eq!(treatments, [Treatment::Suspend, Treatment::Kill]);
}

fn with_quick_restart(hosts: usize) -> World {
    let mut world = World::running(hosts, 1);
    world.has_quick_restart = true;
    world
}

fn a_dead_host_loses_its_vms_after_twenty_seconds() {
    let mut world = with_quick_restart(2);
    world.isolate(0);
    world.pass(19);
    world.connect(0);
    world.pass(1);
    assert_eq!((world.runner(0), world.vms[0].attempts), (Some(0), 1));
    world.power_off(0);
    world.pass(26);
    assert_eq!(world.runner(0), Some(1));
}

fn survives_a_minute(mut world: World) {
    world.isolate(0);
    world.pass(60);
    world.connect(0);
    world.pass(1);
    assert_eq!((world.runner(0), world.vms[0].attempts), (Some(0), 1));
}

fn a_path_failover_keeps_its_patience() {
    let mut world = with_quick_restart(2);
    world.hosts[0].answers = true;
    survives_a_minute(world);
}

fn a_host_whose_vms_nobody_can_take_keeps_its_patience() {
    let mut world = with_quick_restart(2);
    world.record(0).settings.hosts = ["0".into()].into();
    survives_a_minute(world);
}

fn a_bystander_without_the_lun_blocks_no_restart() {
    let mut world = World::running(3, 1);
    world.hosts[2].answers = true;
    world.isolate(2);
    lose(&mut world, 0);
    assert_eq!(world.runner(0), Some(1));
}

fn a_reinstalled_host_erases_no_record() {
    let mut world = World::running(2, 1);
    world.enter(0, 0, Phase::Ended(Ending::Deliberate));
    world.pass(1);
    world.power_off(0);
    world.domain(0, 0).definition = None;
    world.connect(0);
    world.pass(5);
    world.change(1, 0, Record::request_start);
    world.pass(6);
    assert_eq!(world.runner(0), Some(0));
}

fn a_vm_with_a_local_disk_comes_back_only_at_home() {
    let mut world = World::running(2, 1);
    world.obstacle = Some(Obstacle::ForeignDisk("scratch".into()));
    world.pass(1);
    lose(&mut world, 0);
    assert_eq!(condition(&world, 0), Condition::Down(Err(Hindrance::NoHost)));
    world.connect(0);
    world.pass(8);
    assert_eq!(world.runner(0), Some(0));
}

fn a_vm_with_a_device_is_saved_and_does_not_crash_its_host_for_ever() {
    let mut world = World::running(2, 1);
    world.obstacle = Some(Obstacle::HostDevice);
    world.pass(1);
    let latest = world.new_version();
    world.domain(0, 0).firmware = latest;
    for expected in [Some(0), None] {
        world.pass(1);
        lose(&mut world, 0);
        world.connect(0);
        world.pass(8);
        assert_eq!((world.runner(0), world.vms[0].stored_firmware), (expected, latest));
    }
}

fn is_suspect(world: &World) -> bool {
    let placements = world.cluster.failover(&world.runner(0).unwrap().to_string(), world.now_s as i64 * 1000);
    matches!(placements[0].hosts, Err(Hindrance::Suspect { .. }))
}

fn a_first_failover_and_a_blackout_count_against_no_vm() {
    let mut world = World::running(3, 1);
    world.enter(0, 0, Phase::Ended(Ending::Deliberate));
    world.pass(1);
    world.prepare(0, 0, Phase::Prepared);
    world.pass(3);
    lose(&mut world, 0);
    assert!(!is_suspect(&world));
    for host in [0, 1, 2] {
        (0..3).for_each(|host| world.power_off(host));
        (0..3).for_each(|host| world.evict(host));
        let now_ms = world.now_s as i64 * 1000;
        assert!(world.record(0).is_on_probation(now_ms));
        world.record(0).end_probation();
        world.connect(host);
        world.pass(190);
        assert_eq!((world.runner(0), world.record(0).failures.lost_hosts.len()), (Some(host), 0));
    }
}

fn a_host_that_boots_after_a_shutdown_gets_its_own_vms() {
    let mut world = World::running(2, 1);
    world.enter(0, 0, Phase::Ended(Ending::Interrupted(Cause::HostShutdown)));
    world.account(0, 0);
    (0..2).for_each(|host| world.power_off(host));
    (0..2).for_each(|host| world.connect(host));
    world.kill_service(0);
    world.pass(8);
    world.connect(0);
    world.pass(8);
    assert_eq!(world.runner(0), Some(0));
}

fn each_priority_gets_its_head_start() {
    let mut world = World::running(2, 6);
    world.priority_delay_ms = 90_000;
    world.record(0).settings.priority = Priority::Low;
    world.record(4).settings.priority = Priority::High;
    lose(&mut world, 0);
    world.pass(200);
    let [high_s, normal_s, low_s] = [4, 2, 0].map(|vm| world.vms[vm].launches_s[1]);
    assert!((90..100).contains(&(normal_s - high_s)) && (90..100).contains(&(low_s - normal_s)));
}

fn migrate(world: &mut World, vm: usize, destination: usize) {
    let source = world.runner(vm).unwrap();
    world.prepare(destination, vm, Phase::Incoming { source, is_persistent: true });
    world.pass(4);
}

fn drain(world: &mut World, vm: usize, destination: usize) {
    world.record(vm).plan_move(&destination.to_string(), Move::Drain);
    migrate(world, vm, destination);
}

fn returns<'a>(world: &'a World, host: &str) -> Vec<&'a str> {
    world.cluster.returns(host).into_iter().map(|vm| vm.uuid).collect()
}

fn drained_vms_return_unless_they_were_moved_since() {
    let mut world = World::running(4, 1);
    drain(&mut world, 0, 1);
    // This return is interrupted.
    world.record(0).plan_move("0", Move::Other);
    drain(&mut world, 0, 2);
    assert_eq!([returns(&world, "0"), returns(&world, "1"), returns(&world, "3")], [vec!["0"], vec!["0"], vec![]]);
    lose(&mut world, 2);
    assert_eq!((world.runner(0), returns(&world, "0")), (Some(0), vec![]));
    assert!(returns(&world, "1").is_empty(), "it is where it began");
    drain(&mut world, 0, 1);
    migrate(&mut world, 0, 3);
    migrate(&mut world, 0, 1);
    assert!(returns(&world, "0").is_empty());
}

fn a_return_separates_a_group() {
    let mut world = World::running(3, 2);
    (0..2).for_each(|vm| world.record(vm).settings.apart = Some("db".into()));
    migrate(&mut world, 1, 0);
    assert_eq!(returns(&world, "1"), ["0", "1"]);
    migrate(&mut world, 0, 1);
    assert!(returns(&world, "1").is_empty());
    drain(&mut world, 1, 2);
    migrate(&mut world, 0, 0);
    assert!(returns(&world, "0").is_empty(), "it would join its sibling");
}
