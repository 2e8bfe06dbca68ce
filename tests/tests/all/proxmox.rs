//! The storage plugin for Proxmox VE: its Perl tests, on a directory and on two real mounts. And those of the hook for libvirt.

use luna_tests::{Result, luna_bin, run_in};
use std::path::Path;

/// Runs the Perl tests of an integration. `prove` counts a skipped test as passed, so its output is searched for those.
fn prove(integration: &str) -> Result {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../integrations").join(integration);
    let luna = format!("LUNA_BIN={}", luna_bin().canonicalize()?.display());
    let output = run_in(&dir, "env", &[luna.as_str(), "prove", "--verbose", "-It/lib", "t"])?;
    for line in output.lines().filter(|line| line.to_lowercase().contains("# skip") || line.contains("skipped:")) {
        luna_prerequisite::missing(&format!("what this Perl test lacks ({})", line.trim()), luna_prerequisite::RUN_SETUP);
    }
    Ok(())
}

#[test]
fn perl_tests_of_the_plugin() -> Result {
    prove("proxmox")
}

#[test]
fn perl_tests_of_the_hook_for_libvirt() -> Result {
    prove("libvirt")
}
