//! A host on a copy of the LUN powers no host of the original off, and hosts without paths do not make the original look like a copy.
//!
//! More seeds: `cargo run --release -p luna-sim -- --world copies --seeds 1000`.

use luna_sim::Broken;
use luna_sim::copies::{Visits, run};

const SEEDS: u64 = 8;

#[test]
fn copies_are_refused_or_harmless() {
    let runs: Vec<Visits> = (1..=SEEDS).map(|seed| run(seed, None).unwrap_or_else(|v| panic!("{}\n{v}", v.tail))).collect();
    let counts: [fn(&Visits) -> u32; 4] = [|run| run.proved, |run| run.suspected, |run| run.spared, |run| run.without_paths];
    assert!(counts.iter().all(|count| runs.iter().map(count).sum::<u32>() > 0), "a case has not occurred: {runs:?}");
}

#[test]
fn the_disabled_rules_are_noticed() {
    for (broken, violation) in [(Broken::PowersOffFromACopy, "powers off"), (Broken::TakesLostPathsForACopy, "taken for a copy")] {
        let found = (1..=SEEDS).find_map(|seed| run(seed, Some(broken)).err());
        assert!(found.as_ref().is_some_and(|v| v.what.contains(violation)), "{broken:?}: {found:?}");
    }
}
