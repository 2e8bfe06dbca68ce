//! Tests of the models of `resume`: the invariants hold, and every mutant violates its invariants.

use luna_model::lost_locks::LostLocks;
use luna_model::resume::Resume;
use luna_model::run::{self, Mutable};

#[test]
fn open_files_survive_two_crashes_beside_a_rival() {
    let found = run::explore(&Resume::SMALL, 1);
    assert!(found.is_good() && found.states > 1_000, "{found}");
}

#[test]
fn no_handle_continues_on_a_reverted_lun_that_lacks_its_writes() {
    let found = run::explore(&Resume::REVERTED, 1);
    assert!(found.is_good() && found.states > 1_000, "{found}");
}

#[test]
fn every_rule_of_resuming_is_needed() {
    for row in Resume::mutants() {
        let missed = row.breaks.iter().find(|property| run::shortest(&(row.model)(), property).is_none());
        assert_eq!(missed, None, "{} survives", row.name);
    }
}

#[test]
fn no_application_works_beside_the_new_holder_of_its_lock() {
    let found = run::explore(&LostLocks(None), 1);
    assert!(found.is_good() && found.states > 500, "{found}");
}

#[test]
fn every_rule_about_lost_locks_is_needed() {
    for row in LostLocks::mutants() {
        let missed = row.breaks.iter().find(|property| run::shortest(&(row.model)(), property).is_none());
        assert_eq!(missed, None, "{} survives", row.name);
    }
}
