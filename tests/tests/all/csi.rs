//! The calls of the CSI driver on real mounts. Each test runs one file of `tests/csi`.

use anyhow::ensure;
use luna_tests::{Result, copied_machine::tree, luna_bin};
use std::process::Command;

/// The script has its own time limit.
pub(crate) fn run_script(options: &[&str]) -> Result {
    let binary = luna_bin().canonicalize()?;
    let driver = std::env::var_os("LUNA_CSI_BIN").map_or_else(|| binary.with_file_name("luna-csi"), Into::into);
    if !driver.exists() {
        luna_prerequisite::missing("the CSI driver", "run 'make built'");
        return Ok(());
    }
    let output =
        Command::new(tree().join("tests/csi/run.sh")).args(options).env("LUNA_BIN", binary).env("LUNA_CSI_BIN", driver).output()?;
    let log = format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    println!("{log}");
    ensure!(output.status.success() && !log.contains("Ran 0 tests"), "tests/csi/run.sh {options:?}: {}", output.status);
    Ok(())
}

fn run_file(name: &str) -> Result {
    run_script(&["--pattern", name])
}

/// `test_node.py` has this test too, among many others.
#[test]
fn a_second_writer_is_refused_on_every_node() -> Result {
    run_script(&["-k", "test_the_replacement_of_a_pod_is_refused_on_every_node"])
}

#[test]
fn names_of_claims() -> Result {
    run_file("test_claims.py")
}

#[test]
fn controller_calls() -> Result {
    run_file("test_controller.py")
}

#[test]
fn node_calls() -> Result {
    run_file("test_node.py")
}

#[test]
fn migrations_of_vms() -> Result {
    run_file("test_migration.py")
}

#[test]
fn failures() -> Result {
    run_file("test_failures.py")
}

#[test]
fn calls_are_killed_at_every_step() -> Result {
    run_file("test_kills.py")
}

#[test]
fn claims_of_earlier_releases() -> Result {
    run_file("test_golden.py")
}
