//! A host on a copy of the LUN powers no host of the original off, and hosts without paths do not make the original look like a copy.
//!
//! More seeds: `cargo run --release -p luna-sim -- --world copies --seeds 1000`.

use luna_seeds::explore;
use luna_sim::Broken;
use luna_sim::copies::run;

const MAX_MUTANT_SEEDS: u64 = 8;

#[test]
fn copies_are_refused_or_harmless() {
    let mut runs = explore(2, |seed| run(seed, None).unwrap_or_else(|v| panic!("{}\n{v}", v.tail)));
    runs.expect_any("proven copies", |visits| visits.proved > 0);
    runs.expect_any("suspected copies", |visits| visits.suspected > 0);
    runs.expect_any("spared hosts", |visits| visits.spared > 0);
    runs.expect_any("hosts without paths", |visits| visits.without_paths > 0);
}

#[test]
fn the_disabled_rules_are_noticed() {
    for (broken, violation) in [(Broken::PowersOffFromACopy, "powers off"), (Broken::TakesLostPathsForACopy, "taken for a copy")] {
        let found = (1..=MAX_MUTANT_SEEDS).find_map(|seed| run(seed, Some(broken)).err());
        assert!(found.as_ref().is_some_and(|v| v.what.contains(violation)), "{broken:?}: {found:?}");
    }
}
