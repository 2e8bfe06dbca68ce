//! Asks libvirt what a machine does with its disks, and gives it orders.

use super::domain::Domain;
use anyhow::{Context, Result, ensure};
use std::{
    os::unix::process::CommandExt,
    path::Path,
    process::{Command, Stdio},
};

/// Text in XML, as libvirt writes it.
pub(super) fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('\'', "&apos;").replace('"', "&quot;")
}

/// Returns the output. Ctrl-C does not reach the program.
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

/// The XML of the machine, if it runs on this host or is paused.
pub(super) fn running(name: &str) -> Result<Option<Domain>> {
    let is_there = run(&["list", "--name"])?.lines().any(|line| line.trim() == name);
    is_there.then(|| Domain::parse(&run(&["dumpxml", name])?)).transpose()
}

/// The XML for its next start.
pub(super) fn saved(name: &str) -> Result<Domain> {
    Domain::parse(&run(&["dumpxml", "--inactive", name])?)
}

pub(super) fn is_paused(name: &str) -> Result<bool> {
    Ok(run(&["domstate", name])?.trim() == "paused")
}

/// Whether the copy of this overlay has nothing left to do. QEMU counts that ten times a second.
pub(super) fn is_up_to_date(name: &str, overlay: &Path) -> Result<bool> {
    let job = run(&["blockjob", name, &overlay.display().to_string(), "--raw"])?;
    let number = |key: &str| job.split_whitespace().find_map(|word| word.strip_prefix(key)?.parse::<u64>().ok());
    let (done, all) = number("cur=").zip(number("end=")).context("a block copy has failed; start it again")?;
    Ok(done == all)
}
