//! What the tests of `resume` share.
//!
//! Starting a process closes copies of all descriptors, which waits for the daemon. So a test with open files starts none during a gap.

use crate::restart::kit::{LIMIT, log_of, signal};
use anyhow::{Context, ensure};
use luna_control::resume::Resume;
use luna_tests::{Cluster, Result, Setup, wait_until};
use rustix::process::Signal;

/// Lifts the limits on how often a mount resumes.
pub(super) const UNLIMITED: &str = "LUNA_UNLIMITED_RESUMES";

/// A cluster whose host 0 has the option `resume`, and these variables in its environment.
pub(super) fn resuming(name: &str, setup: Setup, variables: &[&str]) -> Result<Cluster> {
    let cluster = Cluster::with(name, setup)?;
    mount_again(&cluster, "resume", variables)?;
    Ok(cluster)
}

pub(super) fn mount_again(cluster: &Cluster, options: &str, variables: &[&str]) -> Result {
    cluster.umount(0)?;
    let mut command = cluster.mount_command(0, &cluster.hosts[0].name);
    command.args(["-o", options]).envs(variables.iter().map(|name| (name, "1"))).env("LIBMOUNT_FSTAB", cluster.dir.join("fstab"));
    cluster.command(&mut command)?.ok("mount")?;
    wait_until("the mount knows its state", LIMIT, || {
        state(cluster).is_ok_and(|state| state.obstacle.is_none_or(|obstacle| !obstacle.contains("wait a moment")))
    })?;
    cluster.record_serving_pid(0)
}

pub(super) fn state(cluster: &Cluster) -> Result<Resume> {
    cluster.ask_status(0)?.fields.resume.context("status says nothing about resume")
}

/// Runs `interrupt`, and waits until host 0 has resumed from that.
pub(super) fn survive(cluster: &Cluster, interrupt: impl FnOnce() -> Result) -> Result<Resume> {
    let last_time = || state(cluster).map(|state| state.last.map(|last| last.at_ms));
    let before = last_time()?;
    interrupt()?;
    wait_until("the host has resumed", LIMIT, || last_time().is_ok_and(|time| time != before))?;
    cluster.record_serving_pid(0)?;
    state(cluster)
}

pub(super) fn crash(cluster: &Cluster) -> Result<Resume> {
    survive(cluster, || cluster.signal(0, Signal::KILL))
}

/// Kills the daemon of host 0, and keeps the next one from starting until `meanwhile` has run.
pub(super) fn hold_gap(cluster: &Cluster, meanwhile: impl FnOnce() -> Result) -> Result {
    let status = std::fs::read_to_string(format!("/proc/{}/status", cluster.recorded_pid(0)?))?;
    let supervisor = status.lines().find_map(|line| line.strip_prefix("PPid:")).context("no parent")?.trim().parse()?;
    signal(supervisor, Signal::STOP)?;
    let result = cluster.signal(0, Signal::KILL).and_then(|()| meanwhile());
    signal(supervisor, Signal::CONT).and(result)
}

pub(super) fn wait_for_recovery(cluster: &Cluster) -> Result {
    wait_until("host 0 is recovered", LIMIT, || cluster.ask_status(1).is_ok_and(|status| status.members.len() == 1))?;
    Ok(())
}

/// Waits until host 0 has given up for this reason, and removes its mount.
pub(super) fn expect_end(cluster: &Cluster, reason: &str) -> Result {
    wait_until(reason, LIMIT, || log_of(cluster, 0).lines().any(|line| line.contains("cannot be resumed") && line.contains(reason)))?;
    ensure!(std::fs::read_dir(&cluster.hosts[0].dir).is_err(), "the mount works");
    cluster.remove_mount(0)
}
