//! Simulation of locks with planned restarts and rollbacks, among all other faults. `LUNA_SEEDS` selects more seeds.

use luna_sim::{Broken, Setup, run};

fn setup(seed: u64) -> Setup {
    Setup { restarts: true, faults_ms: 15_000, ..Setup::of(seed) }
}

#[test]
fn no_other_host_gets_a_carried_lock() {
    let seeds = std::env::var("LUNA_SEEDS").ok().and_then(|seeds| seeds.parse().ok()).unwrap_or(80);
    let mut restarts = 0;
    let mut rollbacks = 0;
    for seed in 1..=seeds {
        let report = run(&setup(seed)).unwrap_or_else(|violation| panic!("{}\n{violation}", violation.tail));
        restarts += report.restarts;
        rollbacks += report.rollbacks;
    }
    println!("{restarts} restarts, {rollbacks} rollbacks");
    assert!(restarts > 2 * seeds && rollbacks > seeds / 2);
}

#[test]
fn each_condition_of_a_restart_is_needed() {
    for broken in [Broken::CarriesNoLocks, Broken::RestartsWithWritesInFlight, Broken::ResumesBeforeSettled, Broken::RollsBackAfterCommit] {
        let is_unsafe = |seed: &u64| match std::panic::catch_unwind(|| run(&Setup { broken: Some(broken), ..setup(*seed) })) {
            Ok(result) => result.is_err_and(|violation| violation.what.starts_with("locks:") || violation.what.starts_with("data:")),
            Err(panic) => panic.downcast_ref::<String>().is_some_and(|text| text.contains("lock manager invariant")),
        };
        let seed = (1..=1000).find(is_unsafe).unwrap_or_else(|| panic!("no seed notices {broken:?}"));
        println!("{broken:?}: seed {seed}");
    }
}
