//! A restart that cannot be safe or quick is refused, and the old daemon continues.

use super::kit::{Image, LIMIT, expect_failure, restart, restart_with, script, signal, try_restart, two_hosts};
use crate::full_target::full_cluster;
use anyhow::{Context, ensure};
use luna_tests::io::direct;
use luna_tests::posix::{Mode, file_lock, file_lock_wait};
use luna_tests::{Cluster, Result, luna_bin, wait_until};
use rustix::process::Signal;
use std::fs;
use std::io::Write;
use std::path::Path;

fn expect_same_daemon(cluster: &Cluster) -> Result {
    ensure!(cluster.daemon_pid(0)? == cluster.recorded_pid(0)?, "the daemon was replaced");
    Ok(())
}

#[test]
fn an_unsuitable_program_is_refused() -> Result {
    let cluster = Cluster::with("rs-program", two_hosts())?;
    let mut image = Image::create(&cluster)?;
    expect_failure(&restart_with(&cluster, Path::new("/bin/true"))?, "not a version of Luna")?;
    expect_failure(&restart_with(&cluster, &cluster.path(0, "image"))?, "on the volume itself")?;
    for (key, message) in [("state_version", "cannot read the state"), ("feature_level", "feature level"), ("wire_version", "protocol")] {
        let program = script(&cluster, "other", &format!(r#"exec "$luna" "$1" "$(printf %s "$2" | sed 's/"{key}":/&9/')""#))?;
        expect_failure(&restart_with(&cluster, &program)?, message)?;
    }
    expect_same_daemon(&cluster)?;
    restart(&cluster, 0)?;
    image.check(&cluster)?;
    drop(image);
    cluster.finish()
}

#[test]
fn a_request_that_does_not_finish_ends_the_pause() -> Result {
    let (disk, cluster) = full_cluster("rs-drain", "")?;
    // The other host cannot release the lock of this file until the LUN has space for the appended data.
    let mut appended = fs::File::options().append(true).open(cluster.path(1, "new1"))?;
    appended.write_all(&[1; 1 << 20])?;
    let path = cluster.path(0, "new1");
    let stat = std::thread::spawn(|| fs::metadata(path));
    wait_until("stat waits", LIMIT, || cluster.ask_status(0).is_ok_and(|status| status.json["locks"]["waiting"].as_u64() > Some(0)))?;
    let refusal = restart_with(&cluster, &luna_bin());
    fs::remove_file(disk.path().join("filler"))?;
    expect_failure(&refusal?, "a request of an application did not finish")?;
    ensure!(stat.join().expect("no panic")?.len() == 9 << 20);
    expect_same_daemon(&cluster)?;
    drop(appended);
    cluster.finish()
}

#[test]
fn a_freeze_and_a_process_that_waits_for_a_lock_are_named() -> Result {
    let cluster = Cluster::with("rs-wait", two_hosts())?;
    let [first, second] = [0, 1].map(|host| cluster.hosts[host].dir.display().to_string());
    expect_failure(&cluster.luna(&["freeze", &second, "--", &luna_bin().to_string_lossy(), "restart", &first])?, "the volume is frozen")?;
    let holder = direct(&cluster.path(1, "file"))?;
    ensure!(file_lock(&holder, Mode::Exclusive, (0, 1))?);
    let file = direct(&cluster.path(0, "file"))?;
    let waiter = std::thread::spawn(move || file_lock_wait(&file, Mode::Exclusive, (0, 1)));
    wait_until("the waiter is named", LIMIT, || {
        restart_with(&cluster, &luna_bin()).is_ok_and(|out| out.err.contains("waiting for a file lock"))
    })?;
    drop(holder);
    waiter.join().expect("no panic")?;
    restart(&cluster, 0)?;
    cluster.finish()
}

#[test]
fn a_host_without_its_lun_or_its_membership_is_not_restarted() -> Result {
    let cluster = Cluster::with("rs-lost", two_hosts())?;
    cluster.evict_after_lease()?;
    let server = cluster.server.as_ref().context("no server")?.pid();
    signal(server, Signal::STOP)?;
    wait_until("the lease has expired", LIMIT, || cluster.is_in(0, "paused"))?;
    let output = try_restart(&cluster.hosts[0].dir, &luna_bin());
    signal(server, Signal::CONT)?;
    expect_failure(&output?, "the LUN is unreachable")?;
    cluster.signal(0, Signal::STOP)?;
    wait_until("the host is recovered", LIMIT, || cluster.members(1) == Some(1))?;
    cluster.signal(0, Signal::CONT)?;
    expect_failure(&try_restart(&cluster.hosts[0].dir, &luna_bin())?, "was not restarted")?;
    expect_same_daemon(&cluster)?;
    cluster.remove_mount(0)?;
    cluster.finish()
}
