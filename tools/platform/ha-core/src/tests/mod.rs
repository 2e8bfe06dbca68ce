//! Simulates clusters with the real decisions, and shows that each rule is needed.

mod cases;
mod events;
mod facts;
mod resuming;
mod starts;
mod world;

use crate::rules::{ALL, OMITTED};
use std::panic::catch_unwind;

const MAX_MUTANT_SEEDS: u64 = 400;

fn passes(seed: u64) -> bool {
    catch_unwind(|| events::simulate(seed, false)).is_ok()
}

#[test]
fn random_starts_stops_migrations_and_failures_keep_the_invariants() {
    luna_seeds::explore(100, |seed| {
        if !passes(seed) {
            events::simulate(seed, true);
            panic!("the simulation is not deterministic");
        }
    });
}

#[test]
fn each_case_ends_as_the_manual_says() {
    cases::ALL.iter().chain(&starts::ALL).chain(&resuming::ALL).for_each(|case| case());
}

#[test]
fn every_mutant_is_found() {
    let mut survivors = Vec::new();
    for rule in ALL {
        OMITTED.set(Some(*rule));
        println!("without {rule:?}:");
        let passes_cases = cases::ALL.iter().chain(&starts::ALL).chain(&resuming::ALL).all(|case| catch_unwind(case).is_ok());
        if passes_cases && (0..MAX_MUTANT_SEEDS).all(passes) {
            survivors.push(rule);
        }
    }
    assert!(survivors.is_empty(), "{survivors:?}");
}

#[test]
fn sixty_four_idle_services_with_a_thousand_vms_write_only_their_presence() {
    let mut world = world::World::running(64, 1000);
    let before = world.writes;
    world.pass(120);
    assert_eq!(world.writes, world::Writes { presence: before.presence + 64 * 4, ..before });
    world.power_off(0);
    world.pass(90);
    assert!((0..1000).all(|vm| world.runner(vm).is_some()));
    assert_eq!(world.writes.records - before.records, 16 * 3, "a claim, an admission and a start for each VM of that host");
}
