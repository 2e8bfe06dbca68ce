//! The commands of `docs/first-cluster.md` on two complete Debian hosts, followed by a restore, a migration, reboots and a power cut.

use anyhow::ensure;
use luna_tests::{Result, copied_machine::tree, luna_bin};
use std::process::Command;

/// The script prints directly, so that a run which exceeds its time limit still shows how far it came.
#[test]
fn the_manual_leads_from_a_lun_to_protected_vms() -> Result {
    if Command::new("mmdebstrap").arg("--version").output().is_err() {
        luna_prerequisite::missing("mmdebstrap", luna_prerequisite::RUN_SETUP);
        return Ok(());
    }
    let script = tree().join("tests/first-day/run.sh");
    let status = Command::new(script).arg("containers").env("LUNA_BIN", luna_bin().canonicalize()?).status()?;
    ensure!(status.success(), "tests/first-day/run.sh containers: {status}");
    Ok(())
}
