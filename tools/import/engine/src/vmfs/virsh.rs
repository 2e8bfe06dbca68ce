//! Runs virsh to query and control a VM.

use super::domain::Domain;
use anyhow::{Context, Result, ensure};
use std::{
    os::unix::process::CommandExt,
    path::Path,
    process::{Command, Stdio},
};

/// Escapes text for XML in the same way as libvirt.
pub(super) fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('\'', "&apos;").replace('"', "&quot;")
}

/// Runs virsh and returns its output. It runs in its own process group, so that Ctrl-C does not interrupt it.
pub(super) fn run(words: &[&str]) -> Result<String> {
    let output = Command::new("virsh")
        .arg("--quiet")
        .args(words)
        .env("LC_ALL", "C.UTF-8")
        .env_remove("LANGUAGE")
        .stdin(Stdio::null())
        .process_group(0)
        .output();
    let output = output.context("cannot run virsh, which is part of libvirt")?;
    let errors = String::from_utf8_lossy(&output.stderr).replace("error: ", "");
    ensure!(output.status.success(), "virsh {}: {}", words[0], errors.trim().replace('\n', "; "));
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// The live definition of the VM, if it is running or paused on this host.
pub(super) fn running(name: &str) -> Result<Option<Domain>> {
    let is_there = run(&["list", "--name"])?.lines().any(|line| line.trim() == name);
    is_there.then(|| Domain::parse(&run(&["dumpxml", name])?)).transpose()
}

/// The persistent definition, which applies at the VM's next start.
pub(super) fn saved(name: &str) -> Result<Domain> {
    Domain::parse(&run(&["dumpxml", "--inactive", name])?)
}

pub(super) fn is_paused(name: &str) -> Result<bool> {
    Ok(run(&["domstate", name])?.trim() == "paused")
}

/// Whether the block copy of this overlay has caught up. QEMU updates the progress ten times per second.
pub(super) fn is_up_to_date(name: &str, overlay: &Path) -> Result<bool> {
    let job = run(&["blockjob", name, &overlay.display().to_string(), "--raw"])?;
    let number = |key: &str| job.split_whitespace().find_map(|word| word.strip_prefix(key)?.parse::<u64>().ok());
    let (done, all) = number("cur=").zip(number("end=")).context("a block copy has failed; start it again")?;
    Ok(done == all)
}
