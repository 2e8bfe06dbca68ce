//! Tests of the reservation model: the invariants hold for members and for other programs; every mutant violates its
//! invariant.

use luna_model::reserve::Reserve;
use luna_model::run::{self, Mutable};

#[test]
fn a_reservation_fences() {
    for is_member in [true, false] {
        let found = run::explore(&Reserve { is_member, ..Reserve::small() }, 1);
        println!("reserve, member {is_member}: {found}");
        assert!(found.is_good() && found.states > 1000, "{found}");
    }
}

#[test]
fn every_mutant_is_caught() {
    for row in Reserve::mutants() {
        let model = (row.model)();
        for property in row.breaks {
            let path = run::shortest(&model, property);
            println!("reserve, {}: {property} falls after {:?} steps", row.name, path.as_ref().map(Vec::len));
            assert!(path.is_some(), "{} survives: {property} holds without this rule", row.name);
        }
    }
}
