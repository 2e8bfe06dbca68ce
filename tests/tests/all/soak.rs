//! The short form of the soak test: three hosts with disks and small files, a move, a lost connection, a restarted target, a full one, a host
//! that leaves, one that is killed during `luna defrag`, one without power. Everything is verified. `make soak HOURS=h` runs it for hours.

use anyhow::ensure;
use luna_tests::{Result, run, soak::soak_features};
use std::time::Duration;

#[test]
fn short_soak() -> Result {
    soak_with(&["--short"])
}

#[test]
fn short_soak_with_the_mount_options_of_setup() -> Result {
    soak_with(&["--short", "--resume"])
}

fn soak_with(options: &[&str]) -> Result {
    let out = run(env!("CARGO_BIN_EXE_luna-soak"), options)?;
    ensure!(out.code == 0, "it ended with {}: {}{}", out.code, out.out, out.err);
    ensure!(out.out.trim_end().ends_with("soak: held"), "no verdict: {}", out.out);
    println!("{}", out.out);
    Ok(())
}

#[test]
fn all_features_work_together_on_a_nearly_full_volume() -> Result {
    soak_features(1, Duration::ZERO).map(drop)
}
