//! The choice of seeds, and what a failure prints.

use super::{Runs, explore};
use std::process::Command;

#[test]
fn seeds_are_added_only_until_a_rare_case_occurs() {
    let mut runs = Runs::start(70, 3, |seed| seed);
    runs.expect_any("even seeds", |seed| seed % 2 == 0);
    assert_eq!(runs.results, [70, 71, 72]);
    runs.expect_any("seed 75", |seed| *seed == 75);
    assert_eq!(runs.results, [70, 71, 72, 73, 74, 75]);
}

#[test]
#[should_panic(expected = "too quiet: 1006 faults in 503 runs from LUNA_SEED=70")]
fn a_quiet_simulation_fails() {
    Runs::start(70, 3, |_| 2).expect_average("faults", 2.0, |faults| *faults);
}

/// Passes by itself. The next test gives it a seed to fail on.
#[test]
fn a_simulation_with_one_fault() {
    let faulty_seed = super::setting("FAULTY_SEED");
    explore(3, |seed| assert_ne!(Some(seed), faulty_seed));
}

#[test]
fn a_failure_prints_the_command_that_repeats_it() {
    let name = "tests::a_simulation_with_one_fault";
    let failure_with = |settings: &[(&str, &str)]| {
        let mut test = Command::new(std::env::current_exe().expect("this program"));
        test.args(["--exact", name, "--nocapture"]).env_remove("LUNA_SEED").env_remove("LUNA_SEEDS");
        let output = test.env("FAULTY_SEED", "902").envs(settings.iter().copied()).output().expect("a run");
        (!output.status.success()).then(|| String::from_utf8_lossy(&output.stderr).into_owned())
    };
    let errors = failure_with(&[("LUNA_SAMPLE", "900")]).expect("the third seed fails");
    assert!(errors.contains(&format!("LUNA_SEED=902 cargo test -p luna-seeds {name}\n")), "{errors}");
    assert!(failure_with(&[("LUNA_SAMPLE", "5"), ("LUNA_SEED", "902")]).is_some());
    assert!(failure_with(&[("LUNA_SAMPLE", "899")]).is_none());
    assert!(failure_with(&[("LUNA_SAMPLE", "899"), ("LUNA_SEEDS", "4")]).is_some());
}
