//! Tests of the restart model: the invariants hold, and every mutant violates its invariants.

use luna_model::restart::Restart;
use luna_model::run::{self, Mutable};

fn holds(model: Restart) {
    let found = run::explore(&model, 1);
    println!("{model:?}: {found}");
    assert!(found.is_good() && found.states > 1_000, "{model:?}: {found}");
}

#[test]
fn locks_survive_a_restart_a_rollback_and_a_host_failure() {
    Restart::small().into_iter().for_each(holds);
}

/// The other hosts note that a restarted master has lost its table, so the locks of a failed host stay blocked in any case.
#[test]
fn the_locks_are_safe_even_if_a_failed_host_awaits_its_recovery() {
    for model in Restart::small().into_iter().filter(|model| model.evictions > 0) {
        holds(Restart { waits_for_recovery: false, ..model });
    }
}

#[test]
fn every_mutant_is_caught() {
    for row in Restart::mutants() {
        let model = (row.model)();
        for property in row.breaks {
            let path = run::shortest(&model, property);
            println!("restart, {}: \"{property}\" fails after {:?} steps", row.name, path.as_ref().map(Vec::len));
            assert!(path.is_some(), "{} survives: \"{property}\" holds without this rule", row.name);
        }
    }
}
