//! The Proxmox VE plugin decides by a few of Luna's messages. It may be older or newer than the binary, so these sentences must not change.

use anyhow::ensure;
use luna_tests::{Cluster, Result, Setup, copied_machine::tree};
use std::fs;

const DEVICES: &str = "proxmox/lib/PVE/Storage/Custom/Luna/Devices.pm";

/// The integration must contain `pattern`, and the command must fail with a message that matches it. Only `.*` is special.
fn check(cluster: &Cluster, integration: &str, pattern: &str, words: &[&str]) -> Result {
    ensure!(fs::read_to_string(tree().join("integrations").join(integration))?.contains(pattern), "{integration} lacks '{pattern}'");
    let out = cluster.luna(words)?;
    let matches = |line: &str| pattern.split(".*").try_fold(line, |rest, part| Some(rest.split_once(part)?.1)).is_some();
    ensure!(out.code != 0 && out.err.lines().any(matches), "{integration} expects '{pattern}' from {words:?}: {out:?}");
    Ok(())
}

#[test]
fn the_sentences_that_integrations_match_are_unchanged() -> Result {
    let cluster = Cluster::with("sentences", Setup { hosts: 1, ..Setup::default() })?;
    let image = cluster.path(0, "web.raw").display().to_string();
    let local = cluster.dir.join("local.raw").display().to_string();
    fs::write(&local, [0; 4096])?;
    check(&cluster, DEVICES, "cannot find .*No such file or directory", &["attach", "--show", &image])?;
    check(&cluster, DEVICES, "is not on a Luna mount", &["attach", "--show", &local])?;
    cluster.finish()
}
