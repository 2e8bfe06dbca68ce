//! Failures between the exit of the old daemon and the first request of the new one (`docs/internals/restart.md`).

use super::kit::{
    HeldRestart, Image, LIMIT, ROLLED_BACK, expect_failure, log_of, restart, restart_with, rival_gets_lock, successor, two_hosts,
};
use anyhow::ensure;
use luna_tests::copied_machine::tree;
use luna_tests::io::{direct, expect};
use luna_tests::{Cluster, Result, Setup, luna_bin, tool, wait_until};
use rustix::process::Signal;
use std::fs::{self, File};
use std::time::Duration;

const LOST: &str = "this host has lost the volume";

/// Checks that host 0 has ended as after a crash, without losing the acknowledged write.
fn expect_crash(cluster: Cluster, mut image: Image) -> Result {
    ensure!(image.check_data().is_err(), "the old handle still works");
    wait_until("the lock is free", LIMIT, || rival_gets_lock(&cluster.path(1, "image")).unwrap_or(false))?;
    expect(&direct(&cluster.path(1, "image"))?, 0, 4096, 0, "the image")?;
    drop(image);
    cluster.remount(0)?;
    cluster.finish()
}

#[test]
fn the_old_version_resumes_if_the_new_one_exits_or_hangs() -> Result {
    let cluster = Cluster::with("rs-back", two_hosts())?;
    // An upgrade removes the file of the running version.
    let old = cluster.dir.join("luna-old");
    fs::copy(luna_bin(), &old)?;
    cluster.umount(0)?;
    cluster.mount_by(0, &old)?;
    fs::remove_file(&old)?;
    let mut image = Image::create(&cluster)?;
    // The real daemon starts here, but waits for a message that `dd` has taken.
    let deadlocks = r#"dd bs=1M count=1 of=/dev/null status=none; exec "$luna" "$@""#;
    for (body, cause) in [("exit 3", "exit status: 3"), ("exec sleep 600", "does not respond"), (deadlocks, "does not respond")] {
        let output = restart_with(&cluster, &successor(&cluster, body)?)?;
        expect_failure(&output, ROLLED_BACK)?;
        expect_failure(&output, cause)?;
        ensure!(fs::read_link(format!("/proc/{}/exe", cluster.daemon_pid(0)?))?.to_string_lossy().contains("luna-old"));
        image.check(&cluster)?;
    }
    drop(image);
    cluster.finish()
}

/// The LUN is a file, so no write outlives its process.
#[test]
fn a_successor_can_be_killed_at_any_step() -> Result {
    let dir = tempfile::tempdir()?;
    let lun = dir.path().join("lun").display().to_string();
    File::create(&lun)?.set_len(1 << 30)?;
    tool(&luna_bin().to_string_lossy(), &["mkfs", "--yes", &lun])?;
    let cluster = Cluster::with("rs-kill", Setup { devices: vec![lun; 2], ..two_hosts() })?;
    let mut image = Image::create(&cluster)?;
    let pause = Duration::from_millis(restart(&cluster, 0)?);
    let relay = tree().join("tests/tests/all/restart/relay.py");
    for delay in (1..=12).map(|step| pause * step / 12).chain([LIMIT]) {
        let body = format!(r#"exec /usr/bin/python3 '{}' {} "$luna" "$@""#, relay.display(), delay.as_secs_f64());
        expect_failure(&restart_with(&cluster, &successor(&cluster, &body)?)?, ROLLED_BACK)?;
        image.check(&cluster)?;
    }
    ensure!(log_of(&cluster, 0).contains("RESTART slot 0 incarnation 16 "), "no successor has got as far as its record");
    drop(image);
    cluster.finish()
}

#[test]
fn another_host_waits_for_the_successor_and_is_then_refused() -> Result {
    let cluster = Cluster::with("rs-rival", two_hosts())?;
    let mut image = Image::create(&cluster)?;
    let held = HeldRestart::begin(&cluster)?;
    let path = cluster.path(1, "image");
    let rival = std::thread::spawn(move || rival_gets_lock(&path));
    // A crashed host would be evicted within this time.
    std::thread::sleep(Duration::from_secs(2));
    ensure!(!rival.is_finished());
    held.finish()?.ok("restart")?;
    ensure!(!rival.join().expect("no panic")?, "another host has got the lock");
    image.check(&cluster)?;
    drop(image);
    cluster.finish()
}

#[test]
fn an_evicted_host_never_resumes() -> Result {
    let cluster = Cluster::with("rs-evict", two_hosts())?;
    cluster.evict_after_lease()?;
    let image = Image::create(&cluster)?;
    let held = HeldRestart::begin(&cluster)?;
    wait_until("the host is recovered", LIMIT, || cluster.members(1) == Some(1))?;
    let output = held.finish()?;
    expect_failure(&output, LOST)?;
    expect_failure(&output, "evicted")?;
    expect_crash(cluster, image)
}

#[test]
fn the_successor_recovers_a_host_that_hangs_meanwhile() -> Result {
    let mut cluster = Cluster::with("rs-peer", two_hosts())?;
    let mut image = Image::create(&cluster)?;
    let held = HeldRestart::begin(&cluster)?;
    cluster.signal(1, Signal::STOP)?;
    held.finish()?.ok("restart")?;
    image.check_data()?;
    cluster.kill(1)?;
    cluster.mount(1)?;
    image.check(&cluster)?;
    drop(image);
    cluster.finish()
}

#[test]
fn applications_wait_while_the_lun_is_unreachable() -> Result {
    let mut cluster = Cluster::with("rs-lun", Setup { hosts: 0, ..two_hosts() })?;
    cluster.add_host()?;
    let cable = cluster.own_cable(0)?;
    cluster.mount(0)?;
    let mut image = Image::create(&cluster)?;
    let held = HeldRestart::begin(&cluster)?;
    cable.cut();
    held.release();
    let writer = std::thread::spawn(move || image.check_data());
    wait_until("the rollback waits", LIMIT, || log_of(&cluster, 0).contains("waits for the LUN"))?;
    ensure!(!writer.is_finished());
    cable.heal();
    expect_failure(&held.finish()?, ROLLED_BACK)?;
    writer.join().expect("no panic")?;
    cluster.finish()
}

/// Changes one of the files that the supervisor keeps for the successor.
fn resize_saved_file(cluster: &Cluster, name: &str) -> Result {
    for entry in fs::read_dir(format!("/proc/{}/fd", cluster.recorded_pid(0)?))?.flatten() {
        if entry.path().read_link().is_ok_and(|target| target.to_string_lossy().contains(name)) {
            return Ok(File::options().write(true).open(entry.path())?.set_len(1)?);
        }
    }
    anyhow::bail!("the supervisor has no file {name}")
}

#[test]
fn damaged_state_or_a_write_in_doubt_ends_like_a_crash() -> Result {
    for (file, cause) in [("luna-state", "cannot read the saved state"), ("luna-write-mark", "may still execute a write")] {
        let cluster = Cluster::with("rs-doubt", two_hosts())?;
        let image = Image::create(&cluster)?;
        let held = HeldRestart::begin(&cluster)?;
        resize_saved_file(&cluster, file)?;
        let output = held.finish()?;
        expect_failure(&output, LOST)?;
        expect_failure(&output, cause)?;
        expect_crash(cluster, image)?;
    }
    Ok(())
}

#[test]
fn the_death_of_the_supervisor_ends_like_a_crash() -> Result {
    let cluster = Cluster::with("rs-super", two_hosts())?;
    let image = Image::create(&cluster)?;
    let held = HeldRestart::begin(&cluster)?;
    cluster.signal(0, Signal::KILL)?;
    expect_failure(&held.finish()?, "has exited")?;
    expect_crash(cluster, image)
}
