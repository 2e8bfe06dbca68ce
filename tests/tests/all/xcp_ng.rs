//! The storage repository driver for XCP-ng, with stand-ins for its storage manager, and on a real mount (`integrations/xcp-ng/t`).

use anyhow::ensure;
use luna_tests::{Result, copied_machine::tree, luna_bin, run};

#[test]
fn the_driver_uses_only_a_synchronous_mount_of_its_volume() -> Result {
    let binary = format!("LUNA_BIN={}", luna_bin().canonicalize()?.display());
    let output = run("env", &[binary, tree().join("integrations/xcp-ng/t/run.sh").display().to_string()])?;
    ensure!(output.code == 0 && output.err.ends_with("\nOK\n") && !output.err.contains("Ran 0 tests"), "{}{}", output.out, output.err);
    Ok(())
}
