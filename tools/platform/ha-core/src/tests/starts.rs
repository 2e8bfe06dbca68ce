//! What the manual promises about the check before each start.

use super::cases::{condition, lose};
use super::world::{Lack, Phase, World};
use crate::*;

pub(super) const ALL: [fn(); 11] = [
    the_reserve_counts_only_hosts_that_can_start_the_vm,
    no_way_leads_back_to_a_base_image,
    an_overlay_that_was_added_offline_protects_its_base,
    an_edit_is_followed_and_can_be_undone,
    a_pivot_that_was_not_recorded_stops_the_service,
    a_restore_outdates_memory_and_firmware_even_without_ha,
    another_host_gets_the_firmware_state_whatever_its_clock,
    a_site_that_returns_waits_for_the_other_one,
    a_site_that_is_still_primary_starts_once_that_is_confirmed,
    a_reverted_lun_waits_for_a_command,
    a_vm_that_ends_after_a_lazy_unmount_stays_off,
];

fn refusal(world: &World, vm: usize) -> Refusal {
    match condition(world, vm) {
        Condition::Down(Err(Hindrance::Refused { refusal, .. })) => refusal,
        other => panic!("VM {vm} is {other:?}"),
    }
}

fn crash(world: &mut World, host: usize) {
    world.enter(host, 0, Phase::Ended(Ending::Interrupted(Cause::Crash)));
    world.pass(40);
}

fn stop(world: &mut World, host: usize) {
    world.enter(host, 0, Phase::Ended(Ending::Deliberate));
    world.pass(1);
}

/// The site loses its power, and its first service finds this doubt.
fn cold_start(doubt: Doubt, site: Site) -> World {
    let mut world = World::running(1, 1);
    world.power_off(0);
    world.evict(0);
    world.vms[0].site = site;
    world.record(0).doubt = Some(doubt);
    world.connect(0);
    world
}

fn the_reserve_counts_only_hosts_that_can_start_the_vm() {
    for lack in [Lack::Name, Lack::File, Lack::Network] {
        let mut world = World::running(3, 1);
        world.domain(1, 0).lack = Some(lack);
        world.pass(30);
        assert_eq!(world.cluster.evacuation("0")[0].hosts, Ok(vec!["2"]));
        lose(&mut world, 0);
        assert_eq!((world.runner(0), world.vms[0].attempts), (Some(2), 2));
        std::assert_matches!(world.cluster.evacuation("2")[0].hosts, Err(Hindrance::Refused { .. }));
    }
}

fn no_way_leads_back_to_a_base_image() {
    for is_overlay in [false, true] {
        let mut world = World::running(2, 1);
        world.pivot(0, 0, is_overlay);
        let last = world.pivot(0, 0, is_overlay);
        world.define(0, 0, 0);
        crash(&mut world, 0);
        assert_eq!(refusal(&world, 0), Refusal::LeftImage { image: "0".into(), successor: last.to_string() });
        world.define(1, 0, 0);
        assert!(!world.prepare(0, 0, Phase::Prepared) && !world.prepare(1, 0, Phase::Prepared));
        world.change(0, 0, Record::request_start);
        world.record(0).is_forced = true;
        world.pass(8);
        assert_eq!(world.runner(0), Some(0));
        assert_eq!(world.vms[0].history.left.get(&last.to_string()), Some(&"0".to_owned()));
    }
}

fn an_overlay_that_was_added_offline_protects_its_base() {
    let mut world = World::running(1, 1);
    stop(&mut world, 0);
    let overlay = world.new_version();
    world.bases.insert(overlay, 0);
    world.define(0, 0, overlay);
    assert!(world.prepare(0, 0, Phase::Prepared));
    world.pass(3);
    stop(&mut world, 0);
    world.define(0, 0, 0);
    assert!(!world.prepare(0, 0, Phase::Prepared));
}

fn an_edit_is_followed_and_can_be_undone() {
    let mut world = World::running(2, 1);
    let image = world.new_version();
    world.define(0, 0, image);
    world.pass(1);
    lose(&mut world, 0);
    assert_eq!(world.process(1, 0).map(|process| process.image), Some(image));
    stop(&mut world, 1);
    world.define(1, 0, 0);
    assert!(world.prepare(1, 0, Phase::Prepared));
}

fn a_pivot_that_was_not_recorded_stops_the_service() {
    let mut world = World::running(2, 1);
    world.vms[0].is_store_full = true;
    world.pivot(0, 0, true);
    world.pass(30);
    lose(&mut world, 0);
    assert_eq!(refusal(&world, 0), Refusal::UnexplainedDrive("vda".into()));
}

fn a_restore_outdates_memory_and_firmware_even_without_ha() {
    let mut world = World::running(1, 1);
    world.domain(0, 0).saved_memory = Some(world.vms[0].disk);
    stop(&mut world, 0);
    let verdict = |world: &World| check(None, "0", Starter::User, &world.facts(0, 0, world.next_definition(0, 0)));
    assert_eq!(verdict(&world), Ok(Firmware::Own));
    world.restore(0);
    assert_eq!(verdict(&world), Err(Refusal::ChangedDisk("0".into())));
    world.domain(0, 0).saved_memory = None;
    assert_eq!(verdict(&world), Ok(Firmware::Latest));
}

fn another_host_gets_the_firmware_state_whatever_its_clock() {
    let mut world = World::running(2, 1);
    world.has_wrong_clocks = true;
    let latest = world.new_version();
    world.domain(0, 0).firmware = latest;
    world.pass(30);
    lose(&mut world, 0);
    assert_eq!((world.runner(0), world.domain(1, 0).firmware), (Some(1), latest));
}

fn a_site_that_returns_waits_for_the_other_one() {
    let doubt = Doubt::ColdStart { confirmed_ms: 5, was_site_unknown: false };
    let mut world = cold_start(doubt, Site::Primary { confirmed_ms: 5 });
    world.vms[0].is_superseded = true;
    world.pass(300);
    assert_eq!(refusal(&world, 0), Refusal::Doubt(doubt));
    let facts = world.facts(0, 0, world.next_definition(0, 0));
    let verdicts = [Starter::Autostart, Starter::User].map(|starter| check(Some(world.record(0)), "0", starter, &facts));
    assert_eq!(verdicts, [Err(Refusal::Doubt(doubt)), Ok(Firmware::Own)]);
    world.vms[0].site = Site::Standby("set".into());
    world.change(0, 0, Record::request_start);
    world.pass(10);
    assert_eq!(refusal(&world, 0), Refusal::Standby("set".into()));
    assert!(!world.prepare(0, 0, Phase::Prepared));
}

fn a_site_that_is_still_primary_starts_once_that_is_confirmed() {
    for site in [Site::Primary { confirmed_ms: 6 }, Site::Only] {
        let mut world = cold_start(Doubt::ColdStart { confirmed_ms: 5, was_site_unknown: true }, Site::Unknown);
        world.pass(60);
        assert_eq!(world.runner(0), None);
        world.vms[0].site = site;
        world.pass(8);
        assert_eq!((world.runner(0), world.record(0).doubt), (Some(0), None));
    }
}

fn a_reverted_lun_waits_for_a_command() {
    let mut world = cold_start(Doubt::Reverted, Site::Only);
    world.vms[0].is_superseded = true;
    world.pass(300);
    world.vms[0].is_superseded = false;
    world.change(0, 0, Record::request_start);
    world.pass(8);
    assert_eq!(world.runner(0), Some(0));
}

fn a_vm_that_ends_after_a_lazy_unmount_stays_off() {
    let mut world = World::running(2, 1);
    world.isolate(0);
    world.enter(0, 0, Phase::Ended(Ending::Deliberate));
    world.vms[0].must_stay_off = true;
    world.evict(0);
    world.record(0).doubt = Some(Doubt::Unmounted);
    world.pass(60);
    assert_eq!(refusal(&world, 0), Refusal::Doubt(Doubt::Unmounted));
    world.connect(0);
    world.pass(1);
    assert_eq!(condition(&world, 0), Condition::Stopped);
}
