//! `luna-proxmox-selftest`: against a stand-in for Proxmox VE, and on a real cluster if there is one. And the removal of its package.

use anyhow::{Context, ensure};
use luna_tests::{Result, copied_machine::tree, run_in};
use std::process::Command;

#[test]
fn perl_tests_of_the_selftest() -> Result {
    let output = run_in(&tree().join("integrations/proxmox/selftest"), "prove", &["--verbose", "t"])?;
    // `prove` counts a skipped test as passed
    for line in output.lines().filter(|line| line.contains("skipped:")) {
        luna_prerequisite::missing(&format!("what this Perl test lacks ({})", line.trim()), luna_prerequisite::RUN_SETUP);
    }
    Ok(())
}

/// Runs the self-test that is installed on the first node.
#[test]
#[ignore = "needs a Proxmox VE cluster in LUNA_PVE: make test-proxmox"]
fn a_real_cluster_passes() -> Result {
    let nodes = std::env::var("LUNA_PVE").context("LUNA_PVE is not set; run 'make test-proxmox LUNA_PVE=node1,node2'")?;
    let (first, other) = nodes.split_once(',').context("LUNA_PVE must name two nodes, as in node1,node2")?;
    let storage = std::env::var("LUNA_PVE_STORAGE").unwrap_or_else(|_| "vms".into());
    let mut remote = vec!["luna-proxmox-selftest".to_owned(), storage, "--yes".into(), "--other".into(), other.into()];
    if let Ok(template) = std::env::var("LUNA_PVE_TEMPLATE") {
        remote.extend(["--template".into(), template]);
    }
    // ssh hands the words to a shell
    let quoted = remote.iter().map(|word| format!("'{}'", word.replace('\'', r"'\''")));
    let output = Command::new("ssh").args(["-o", "BatchMode=yes", "-l", "root", "--", first]).args(quoted).output()?;
    let tap = String::from_utf8_lossy(&output.stdout);
    ensure!(output.status.success() && tap.contains("\nok 12 "), "{tap}{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}
