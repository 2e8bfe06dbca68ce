//! Runs virsh to query and control a VM.

use super::domain::Domain;
use anyhow::{Context, Result};
pub(super) use luna_guests::domains::escape;
pub(super) use luna_guests::virsh_of_user as run;
use std::path::Path;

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
