//! Simulation of locks: seeds have no violations, the same seed gives the same run, and disabled rules are noticed.
//!
//! More seeds: `cargo run --release -p luna-sim -- --seeds 1000`, or `LUNA_SEEDS` for this test.
#![allow(clippy::unwrap_used)] // a test may

use luna_seeds::explore;
use luna_sim::{Broken, Report, Setup, run};

fn expect_no_violation(setup: Setup) -> Report {
    run(&setup).unwrap_or_else(|v| panic!("{}\n{v}", v.tail))
}

/// Number of seeds that notice a disabled rule, and the first violation.
fn count_violations(broken: Broken, seeds: u64, faults_ms: u64) -> (u64, String) {
    let all = (1..=seeds).filter_map(|seed| run(&Setup { broken: Some(broken), faults_ms, ..Setup::of(seed) }).err());
    let lines: Vec<String> = all.map(|v| v.to_string()).collect();
    (lines.len() as u64, lines.first().cloned().unwrap_or_default())
}

#[test]
fn random_lives() {
    let mut runs = explore(35, |seed| expect_no_violation(Setup { faults_ms: 15_000, ..Setup::of(seed) }));
    runs.expect_average("grants", 100.0, |report| report.grants);
    runs.expect_average("evictions", 0.5, |report| report.evictions);
}

#[test]
fn the_same_seed_gives_the_same_run() {
    let setup = |seed| Setup { faults_ms: 10_000, ..Setup::of(seed) };
    for seed in [3, 11, 42] {
        assert_eq!(expect_no_violation(setup(seed)), expect_no_violation(setup(seed)));
    }
    assert_ne!(expect_no_violation(setup(3)).trace, expect_no_violation(setup(4)).trace);
}

#[test]
fn dropped_early_lock_messages_are_noticed() {
    let (n, first) = count_violations(Broken::DropsEarlyLockMessages, 6, 15_000);
    assert!(n >= 3 && first.contains("progress"), "{n}: {first}");
}

#[test]
fn messages_delivered_twice_are_noticed() {
    let (n, first) = count_violations(Broken::DeliversTwice, 6, 15_000);
    assert!(n >= 3, "{n}: {first}");
}

#[test]
fn ignored_downgrade_requests_are_noticed() {
    let (n, first) = count_violations(Broken::IgnoresBasts, 3, 15_000);
    assert!(n == 3 && first.contains("progress"), "{n}: {first}");
}

#[test]
fn writes_without_a_lease_are_noticed() {
    let violation = |seed| run(&Setup { broken: Some(Broken::WritesThroughAShutGate), ..Setup::of(seed) }).err();
    let found: Vec<String> = (1..=150).filter_map(violation).take(2).map(|violation| violation.what).collect();
    assert!(found.len() == 2 && found.iter().all(|what| !what.contains("progress")), "{found:?}");
}

/// Few seeds notice it. Restarts make that more likely, because a new incarnation then follows the old one directly.
#[test]
#[ignore = "searches hundreds of seeds: make test-release"]
fn the_handshake_that_acknowledged_for_an_older_incarnation_is_noticed() {
    let setup = |seed| Setup { hosts: 4, restarts: true, broken: Some(Broken::AcksForAnOlderIncarnation), ..Setup::of(seed) };
    let met = (1..=600).find_map(|seed| run(&setup(seed)).err().map(|v| (seed, v)));
    let (seed, v) = met.expect("find new seeds: luna-sim --world locks --hosts 4 --restarts --broken AcksForAnOlderIncarnation");
    assert!(v.what.contains("progress"), "{v}");
    expect_no_violation(Setup { broken: None, ..setup(seed) });
}
