//! Tests of the model of chunks that move between LUNs: the invariants hold for each kind of change; every mutant violates its invariant.

use luna_model::chunks::Chunks;
use luna_model::run::{self, Mutable};

#[test]
fn no_change_of_the_map_loses_a_write() {
    for (name, model) in [("moved", Chunks::moved()), ("mirrored", Chunks::mirrored()), ("out and back", Chunks::out_and_back())] {
        let found = run::explore(&model, 1);
        println!("chunks, {name}: {found}");
        assert!(found.is_good() && found.states > 200, "{name}: {found}");
    }
}

#[test]
fn every_mutant_is_caught() {
    for row in Chunks::mutants() {
        let model = (row.model)();
        for property in row.breaks {
            let path = run::shortest(&model, property);
            println!("chunks, {}: {property} falls after {:?} steps", row.name, path.as_ref().map(Vec::len));
            assert!(path.is_some(), "{} survives: {property} holds without this rule", row.name);
        }
    }
}
