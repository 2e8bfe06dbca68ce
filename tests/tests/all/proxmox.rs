//! The storage plugin for Proxmox VE: its Perl tests, on a directory and on two real mounts. And those of the hook for libvirt.

use luna_tests::{Result, luna_bin, run_in};
use std::path::Path;

#[test]
fn perl_tests_of_the_plugin() -> Result {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../integrations/proxmox");
    let luna = format!("LUNA_BIN={}", luna_bin().display());
    run_in(&dir, "env", &[luna.as_str(), "prove", "-It/lib", "t"])?;
    Ok(())
}

#[test]
fn perl_tests_of_the_hook_for_libvirt() -> Result {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../integrations/libvirt");
    run_in(&dir, "prove", &["t"])?;
    Ok(())
}
