//! `luna doctor` and `luna setup` on real mounts. Unit tests of the command have the findings of each check.

use anyhow::{Context, ensure};
use luna_tests::copied_machine::Shared;
use luna_tests::{Cluster, Result, Setup, wait_until};
use rustix::process::Signal;
use serde_json::Value;
use std::time::Duration;

/// The results of all checks that concern the mount of host `n`. Other tests may have mounts on this machine that are not well.
fn doctor(c: &Cluster, n: usize) -> Result<Vec<Value>> {
    let dir = c.hosts[n].dir.display().to_string();
    let out = c.luna(&["doctor", &dir, "--json"])?;
    let all: Vec<Value> = serde_json::from_str(&out.out).with_context(|| format!("{out:?}"))?;
    let is_bad = all.iter().any(|f| f["state"] == "bad");
    ensure!(out.code == i32::from(is_bad), "exit status {} for {}", out.code, out.out);
    Ok(all.into_iter().filter(|f| f["subject"] == dir.as_str()).collect())
}

#[test]
fn a_mount_that_is_well_is_called_well_and_a_dead_one_is_found() -> Result {
    let mut c = Cluster::with("doctor", Setup { hosts: 1, ..Setup::default() })?;
    let n = c.add_host()?;
    let mounted = c.try_mount(n)?.ok("mount")?;
    ensure!(mounted.err.is_empty(), "a mount without findings is not silent: {}", mounted.err);
    let all = doctor(&c, n)?;
    let (about_messages, found): (Vec<&Value>, Vec<&Value>) =
        all.iter().filter(|f| f["state"] != "ok").partition(|f| f["check"] == "notify");
    ensure!(all.len() > 8 && found.len() == 1 && !about_messages.is_empty(), "findings on a new mount without services: {all:?}");
    let line = format!("{} {} luna ", c.lun(), c.hosts[n].dir.display());
    let suggests_line = found[0]["do"].as_str().is_some_and(|advice| advice.contains(&line));
    ensure!(found[0]["check"] == "boot-mount" && found[0]["state"] == "warn" && suggests_line, "a mount without an fstab line: {found:?}");

    c.signal(0, Signal::KILL)?;
    let is_dead = |f: &Value| f["check"] == "dead-mounts" && f["do"].as_str().is_some_and(|d| d.contains("luna umount"));
    wait_until("the dead mount is found", Duration::from_secs(20), || doctor(&c, 0).is_ok_and(|all| all.iter().any(is_dead)))?;
    c.remount(0)?;
    c.finish()
}

#[test]
fn an_unreachable_lun_does_not_block_the_command() -> Result {
    let mut c = Cluster::with("doctor-outage", Setup { hosts: 1, ..Setup::default() })?;
    c.luna(&["tune", &c.hosts[0].dir.display().to_string(), "lease=60s"])?.ok("tune")?;
    let n = c.add_host()?;
    let cable = c.own_cable(n)?;
    c.mount(n)?;
    // The other host has these directories in its cache, so listing them needs the LUN.
    std::fs::create_dir_all(c.path(0, "images/100"))?;
    cable.cut();
    // With a request that waits for the LUN, the command would return only after the repair below.
    let all = doctor(&c, n);
    let is_still_member = c.is_in(n, "member");
    cable.heal();
    let all = all?;
    ensure!(is_still_member, "the command returned only after the host had lost its lease: {all:?}");
    ensure!(all.iter().any(|f| f["state"] != "ok" && f["check"] != "boot-mount"), "no finding about the outage: {all:?}");
    // The abandoned search keeps the mount busy until the LUN has answered it.
    wait_until("the host is unmounted", Duration::from_mins(1), || c.umount(n).is_ok())?;
    c.finish()
}

#[test]
fn proxmox_uses_a_volume_without_the_plugin() -> Result {
    let shared = Shared::new("proxmox")?;
    shared.make_packages("", "1-1")?;
    let output = shared.run("proxmox.sh")?;
    ensure!(output.code == 0 && output.out.ends_with("passed\n"), "{}{}", output.out, output.err);
    Ok(())
}

#[test]
fn setup_closes_the_gaps_of_a_mount_in_use_and_reports_conflicts() -> Result {
    let shared = Shared::new("setup")?;
    shared.make_packages("", "1-1")?;
    let output = shared.run("setup.sh")?;
    ensure!(output.code == 0 && output.out.ends_with("passed\n"), "{}{}", output.out, output.err);
    Ok(())
}
