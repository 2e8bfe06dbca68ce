//! Tests of the model of snapshots and clones: random histories keep all invariants; every mutant violates one.

use luna_model::versions::{Mutant, run};

#[test]
fn random_histories_keep_the_invariants() {
    for seed in 0..500 {
        assert_eq!(run(seed, None), Ok(()), "seed {seed}");
    }
}

#[test]
fn every_mutant_is_caught() {
    for mutant in Mutant::ALL {
        let caught = (0..300).find_map(|seed| run(seed, Some(mutant)).err().map(|what| (seed, what)));
        println!("versions, {mutant:?}: {caught:?}");
        assert!(caught.is_some(), "{mutant:?} survives");
    }
}
