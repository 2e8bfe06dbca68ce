//! Tolerable faults cost no host its VMs.
//!
//! More seeds: `cargo run --release -p luna-sim -- --world availability --seeds 1000`.

use luna_seeds::explore;
use luna_sim::Broken;
use luna_sim::availability::{FILES_EVERY, run};

#[test]
fn tolerable_faults_only_pause_guests() {
    let mut runs = explore(FILES_EVERY, |seed| run(seed, None, false).unwrap_or_else(|v| panic!("{}\n{v}", v.tail)));
    runs.expect_any("restarts", |report| report.restarts > 0);
    runs.expect_any("snapshots beside a LUN move", |report| report.files.versions > 0 && report.files.copies > 0);
}

/// A mount on a flapping link, a reset during a hang, a successor that connects before its record is read, an outage just after a join,
/// and a lock release after an unmount has closed the journal.
#[test]
fn seeds_that_have_found_needless_evictions_pass() {
    for seed in [129, 168, 229, 249, 903, 960] {
        run(seed, None, false).unwrap_or_else(|violation| panic!("{}\n{violation}", violation.tail));
    }
}

#[test]
fn an_eviction_that_helps_nobody_is_noticed() {
    let found = (1..FILES_EVERY).find_map(|seed| run(seed, Some(Broken::EvictsForNobody), false).err());
    assert!(found.is_some_and(|violation| violation.what.contains("evicted")));
}
