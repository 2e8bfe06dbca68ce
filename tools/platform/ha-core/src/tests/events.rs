//! Interleaves the steps of the hosts with what users do and with failures, and then lets the cluster settle.

use super::world::{LEASE_S, Lack, Phase, Vm, World};
use crate::*;
use fastrand::Rng;

const STEPS: usize = 3000;

fn act_as_user(world: &mut World, rng: &mut Rng, host: usize, vm: usize) {
    let is_idle = world.phase(host, vm).is_none();
    let is_running = world.runner(vm) == Some(host) && world.phase(host, vm) == Some(Phase::Running);
    // `virsh migrate` has returned, and the service has given the VM its definition.
    let has_settled = is_running && world.record(vm).is_current_on(&host.to_string());
    let is_migrating = (0..world.hosts.len()).any(|other| matches!(world.phase(other, vm), Some(Phase::Incoming { .. })));
    let is_stopped = world.vms[vm].must_stay_off && (0..world.hosts.len()).all(|other| world.phase(other, vm).is_none());
    match rng.u8(..14) {
        0 | 1 if is_idle && world.domain(host, vm).definition.is_some() => _ = world.prepare(host, vm, Phase::Prepared),
        2 if has_settled => {
            world.domain(host, vm).saved_memory = rng.bool().then_some(world.vms[vm].disk);
            world.enter(host, vm, Phase::Ended(Ending::Deliberate));
            world.vms[vm].must_run = false;
            if rng.bool() {
                world.account(host, vm);
                world.vms[vm].must_stay_off = true;
            }
        }
        3 | 4 if has_settled && !is_migrating => {
            let destination = rng.usize(..world.hosts.len());
            if world.is_connected(destination) && world.phase(destination, vm).is_none() {
                world.prepare(destination, vm, Phase::Incoming { source: host, is_persistent: rng.bool() });
            }
        }
        5 if has_settled => {
            let definition = world.domain(host, vm).definition;
            world.define(host, vm, world.image_of(definition));
        }
        6 if is_running => world.domain(host, vm).firmware = world.new_version(),
        7 if is_idle => _ = world.domain(host, vm).definition.get_or_insert(0),
        8 if is_idle && world.domain(host, vm).definition <= Some(0) => {
            world.domain(host, vm).definition = Some(world.vms[vm].stored_definition)
        }
        9 if rng.bool() => {
            world.change(host, vm, Record::request_start);
            world.vms[vm].must_stay_off = false;
        }
        10 if has_settled && !is_migrating => _ = world.pivot(host, vm, rng.bool()),
        // Configuration management applies the original XML again, or the user chooses a new image for the next boot.
        11 if has_settled && !is_migrating && rng.u8(..4) == 0 => {
            let image = if rng.bool() { 0 } else { world.new_version() };
            world.define(host, vm, image);
        }
        12 if is_stopped && !world.has_wrong_clocks => world.restore(vm),
        // The user follows the advice of a refusal.
        13 if is_idle => world.domain(host, vm).saved_memory = None,
        _ => {}
    }
}

fn fail(world: &mut World, rng: &mut Rng, host: usize, vm: usize) {
    match rng.u8(..8) {
        0 => world.power_off(host),
        1 | 2 => world.isolate(host),
        3 => world.kill_service(host),
        4 if rng.bool() => {
            world.domain(host, vm).lack = *rng.choice(&[None, None, Some(Lack::Name), Some(Lack::File), Some(Lack::Network)]).unwrap()
        }
        4 => world.domain(host, vm).fails_to_start = rng.u8(..3) == 0,
        5 if world.runner(vm) == Some(host) => world.enter(host, vm, Phase::Ended(Ending::Interrupted(Cause::HostShutdown))),
        _ if world.runner(vm) == Some(host) => world.enter(host, vm, Phase::Ended(Ending::Interrupted(Cause::Crash))),
        _ => {}
    }
}

pub(super) fn simulate(seed: u64, is_traced: bool) {
    let mut rng = Rng::with_seed(seed);
    let hosts = rng.usize(2..=4);
    let vms = rng.usize(1..=3);
    let mut world = World::running(hosts, vms);
    world.is_traced = is_traced;
    world.hosts.iter_mut().for_each(|host| host.can_resume = rng.bool());
    world.has_quick_restart = rng.bool();
    world.has_wrong_clocks = rng.bool();
    // A managed save from before HA was enabled.
    world.domain(1, 0).saved_memory = Some(0);
    world.domain(1, 0).definition = world.domain(0, 0).definition;
    for _ in 0..STEPS {
        let host = rng.usize(..hosts);
        let vm = rng.usize(..vms);
        let is_evictable = world.hosts[host].silent_since_s.is_some_and(|since_s| world.now_s - since_s >= LEASE_S);
        match rng.u8(..100) {
            0..25 => world.advance(host, vm),
            25..40 => world.serve(host),
            40..50 => world.claim(host),
            50..70 if world.is_connected(host) => act_as_user(&mut world, &mut rng, host, vm),
            70..73 => fail(&mut world, &mut rng, host, vm),
            73..75 => world.connect(host),
            75..85 if is_evictable => world.evict(host),
            85.. => (0..rng.u8(1..5)).for_each(|_| world.tick()),
            _ => {}
        }
        (0..vms).for_each(|vm| _ = world.runner(vm));
    }
    for host in 0..hosts {
        world.hosts[host].domains.values_mut().for_each(|domain| (domain.fails_to_start, domain.lack) = (false, None));
        if host == 0 || world.hosts[host].is_on {
            world.connect(host);
        }
    }
    world.pass(90);
    world.now_s += 1800;
    world.pass(60);
    for (uuid, condition) in world.cluster.conditions(world.now_s as i64 * 1000) {
        let vm: usize = uuid.parse().unwrap();
        let runner = world.runner(vm).map(|host| host.to_string());
        let is_true = match &condition {
            Condition::Running(host) => runner.as_deref() == Some(host),
            Condition::Stopped => runner.is_none() && !world.vms[vm].must_run,
            Condition::Down(Err(Hindrance::Held(_))) => runner.is_none(),
            Condition::Down(Err(Hindrance::Refused { host, refusal })) => {
                let host = host.parse().unwrap();
                let Vm { left_images, disk, .. } = &world.vms[vm];
                match refusal {
                    Refusal::LeftImage { .. } => left_images.contains(&world.image_of(world.next_definition(host, vm))),
                    Refusal::ChangedDisk(_) => world.hosts[host].domains[&vm].saved_memory != Some(*disk),
                    _ => false,
                }
            }
            _ => false,
        };
        assert!(is_true, "VM {vm} ends as {condition:?}, and runs on {runner:?}");
    }
}
