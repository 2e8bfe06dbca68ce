//! Busy hosts keep their leases, a killed process is noticed at once, and a machine without power is replaced after a few seconds.
//!
//! More seeds: `cargo run --release -p luna-sim -- --world power --seeds 1000`.

use luna_seeds::explore;
use luna_sim::Broken;
use luna_sim::power::run;

#[test]
fn busy_hosts_stay_and_a_machine_without_power_is_replaced() {
    let mut runs = explore(2, |seed| run(seed, None).unwrap_or_else(|v| panic!("{}\n{v}", v.tail)));
    runs.expect_any("slow LUNs", |cut| cut.is_slow);
    runs.expect_any("fast LUNs", |cut| !cut.is_slow);
}

/// The hosts must ask whether the kernel of a silent host still answers.
#[test]
fn the_eviction_of_a_busy_host_is_noticed() {
    let found = (1..=8).find_map(|seed| run(seed, Some(Broken::TakesBusyForDead)).err());
    assert!(found.is_some_and(|v| v.to_string().contains("a host was evicted that was only busy")));
}
