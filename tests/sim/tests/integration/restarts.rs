//! Simulation of locks with planned restarts and rollbacks, among all other faults. `LUNA_SEEDS` selects more seeds.

use luna_seeds::explore;
use luna_sim::{Broken, Setup, run};

fn setup(seed: u64) -> Setup {
    Setup { restarts: true, faults_ms: 15_000, ..Setup::of(seed) }
}

#[test]
fn no_other_host_gets_a_carried_lock() {
    let mut runs = explore(20, |seed| run(&setup(seed)).unwrap_or_else(|violation| panic!("{}\n{violation}", violation.tail)));
    runs.expect_average("restarts", 2.0, |report| report.restarts);
    runs.expect_average("rollbacks", 0.5, |report| report.rollbacks);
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
