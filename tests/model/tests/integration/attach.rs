//! Tests of the model of an attached disk: the invariants hold in each scenario; every mutant violates its invariants.

use luna_model::attach::Attach;
use luna_model::run::{self, Mutable};

#[test]
fn an_attached_disk_loses_nothing_and_never_hangs() {
    for (name, model) in Attach::small() {
        let found = run::explore(&model, 1);
        println!("attach, {name}: {found}");
        assert!(found.is_good() && found.states > 1000, "{name}: {found}");
    }
}

#[test]
fn every_mutant_of_attach_is_caught() {
    for row in Attach::mutants() {
        let model = (row.model)();
        for property in row.breaks {
            let path = run::shortest(&model, property);
            println!("attach, {}: {property} falls after {:?} steps", row.name, path.as_ref().map(Vec::len));
            assert!(path.is_some(), "{} survives: {property} holds without this rule", row.name);
        }
        let found = run::explore(&model.without_mutant(), 1);
        assert!(found.violated.is_empty(), "the scenario of {} fails with all rules too: {found}", row.name);
    }
}
