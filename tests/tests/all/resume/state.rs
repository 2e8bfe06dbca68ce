//! What applications and administrators find after a new daemon has taken over.

use super::kit::{UNLIMITED, crash, hold_gap, output_of, resuming, survive, wait_for_recovery};
use crate::restart::kit::{HeldRestart, Image, LIMIT, expect_failure, log_of, restart, restart_with, two_hosts};
use crate::upgrade::previous_release;
use anyhow::ensure;
use luna_tests::io::direct;
use luna_tests::posix::{Mode, file_lock};
use luna_tests::{Result, Setup, luna_bin, wait_until};
use rustix::fs::OFlags;
use rustix::process::Signal;
use std::fs::{self, File, Permissions};
use std::io::Write;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::Path;
use std::time::Duration;

#[test]
fn names_attributes_locks_and_closed_files_survive() -> Result {
    let cluster = resuming("re-state", two_hosts(), &[UNLIMITED])?;
    let mut image = Image::create(&cluster)?;
    ensure!(file_lock(&image.file, Mode::Exclusive, (0, 30))? && file_lock(&image.file, Mode::Shared, (10, 10))?);
    fs::create_dir(cluster.path(0, "dir"))?;
    let dir = File::open(cluster.path(0, "dir"))?;
    let path = format!("/proc/self/fd/{}/file", dir.as_raw_fd());
    let changes: [&dyn Fn() -> std::io::Result<()>; 4] = [
        &|| fs::write(&path, vec![7; 300_000]),
        &|| File::options().append(true).open(&path)?.write_all(b"more"),
        &|| File::options().write(true).open(&path)?.set_len(5000),
        &|| fs::set_permissions(&path, Permissions::from_mode(0o600)),
    ];
    for change in changes {
        change()?;
        let describe = || Result::Ok((fs::read(&path)?, fs::metadata(&path)?.mode()));
        let before = describe()?;
        ensure!(crash(&cluster)?.lost_files.is_empty() && describe()? == before);
        image.check(&cluster)?;
    }
    let rival = direct(&cluster.path(1, "image"))?;
    let is_free = [9, 10, 19, 20].map(|byte| file_lock(&rival, Mode::Shared, (byte, 1)).ok());
    ensure!(is_free == [false, true, true, false].map(Some), "{is_free:?}");
    drop(image);
    wait_until("closing releases the locks", LIMIT, || file_lock(&rival, Mode::Exclusive, (0, 200)).unwrap_or(false))?;
    drop((dir, rival));
    cluster.finish()
}

/// The daemon pauses its FUSE threads to create the mirror, and again for each restart. QEMU locks every image that it opens.
#[test]
fn a_lock_request_waits_for_no_thread_that_is_or_was_paused() -> Result {
    let cluster = resuming("re-locks", two_hosts(), &[])?;
    let file = File::create(cluster.path(0, "locked"))?;
    let lock_and_unlock = || {
        ensure!(file_lock(&file, Mode::Exclusive, (0, 1))? && file_lock(&file, Mode::Unlock, (0, 1))?);
        Result::Ok(())
    };
    lock_and_unlock()?;
    std::thread::scope(|scope| {
        let restarts = scope.spawn(|| restart(&cluster, 0).and_then(|_| restart(&cluster, 0)));
        while !restarts.is_finished() {
            lock_and_unlock()?;
        }
        restarts.join().expect("the restarts do not panic")
    })?;
    cluster.record_serving_pid(0)?;
    let log = log_of(&cluster, 0);
    // On an overloaded host, a thread may also be starved.
    ensure!(!log.lines().any(|line| line.contains("a FUSE thread is stalled") && !line.contains("stall=Starved")), "{log}");
    drop(file);
    cluster.finish()
}

#[test]
fn a_lost_file_is_reported_until_it_is_closed_and_shows_no_old_pages() -> Result {
    let cluster = resuming("re-report", two_hosts(), &[])?;
    let output = |command: &str| output_of(&cluster, command);
    ensure!(output("doctor").contains("open files would survive"), "{}", output("doctor"));
    fs::write(cluster.path(1, "base.raw"), [1; 8192])?;
    let reader = File::open(cluster.path(0, "base.raw"))?;
    reader.read_exact_at(&mut [0; 8192], 0)?;
    let replace = || wait_for_recovery(&cluster).and_then(|()| Ok(fs::write(cluster.path(1, "base.raw"), [2; 8192])?));
    survive(&cluster, || hold_gap(&cluster, replace))?;
    wait_until("the event is there", LIMIT, || output("events").contains("could not resume base.raw"))?;
    ensure!(output("events").contains("resumed after a crash of the daemon; its I/O was paused for"));
    ensure!(output("status").contains("base.raw was not resumed (another host"), "{}", output("status"));
    ensure!(["status", "doctor"].iter().all(|command| output(command).contains("another crash within")));
    ensure!(reader.read_exact_at(&mut [0; 8192], 0).is_err() && fs::read(cluster.path(0, "base.raw"))? == [2; 8192]);
    drop(reader);
    wait_until("the problem is gone", LIMIT, || !output("status").contains("was not resumed"))?;
    cluster.finish()
}

#[test]
fn restarts_and_crashes_follow_each_other_and_an_evicted_restart_resumes() -> Result {
    let cluster = resuming("re-restart", two_hosts(), &[UNLIMITED])?;
    let mut image = Image::create(&cluster)?;
    for _ in 0..2 {
        restart(&cluster, 0)?;
        cluster.record_serving_pid(0)?;
        image.check(&cluster)?;
        crash(&cluster)?;
        image.check(&cluster)?;
    }
    cluster.evict_after_lease()?;
    let state = survive(&cluster, || {
        let held = HeldRestart::begin(&cluster)?;
        wait_for_recovery(&cluster)?;
        expect_failure(&held.finish()?, "has joined again")
    })?;
    ensure!(state.last.is_some_and(|last| last.cause == "a failed restart"));
    image.check(&cluster)?;
    drop(image);
    cluster.finish()
}

/// Each daemon resumes from a mirror that the other release has filled, and each release recovers the other one.
///
/// A restart also replaces the supervisor, and that of a release resumes only the first crash in ten minutes. So each round has a new mount.
fn crash_between_restarts(earlier: &Path) -> Result {
    let current = luna_bin();
    let programs = [earlier, &current, earlier, &current];
    for first_crash in [0, 2] {
        let cluster = resuming("re-releases", two_hosts(), &[UNLIMITED])?;
        cluster.umount(1)?;
        cluster.mount_by(1, earlier)?;
        let mut image = Image::create(&cluster)?;
        for (step, program) in programs.iter().enumerate().take(first_crash + 2) {
            restart_with(&cluster, program)?.ok("restart")?;
            cluster.record_serving_pid(0)?;
            image.check(&cluster)?;
            if step >= first_crash {
                ensure!(crash(&cluster)?.lost_files.is_empty());
                image.check(&cluster)?;
            }
        }
        drop(image);
        cluster.finish()?;
    }
    Ok(())
}

#[test]
fn open_files_survive_crashes_between_upgrades_and_downgrades() -> Result {
    previous_release().map_or(Ok(()), |previous| crash_between_restarts(&previous))
}

#[test]
fn the_reported_pause_includes_a_hang_before_the_crash() -> Result {
    let cluster = resuming("re-hang", two_hosts(), &[])?;
    let state = survive(&cluster, || {
        cluster.signal(0, Signal::STOP)?;
        std::thread::sleep(Duration::from_secs(5));
        cluster.signal(0, Signal::KILL)
    })?;
    ensure!(state.last.as_ref().is_some_and(|last| last.pause_ms >= 5000), "{state:?}");
    cluster.finish()
}

#[test]
fn the_only_host_recovers_itself() -> Result {
    let cluster = resuming("re-alone", Setup { hosts: 1, ..two_hosts() }, &[])?;
    let mut image = Image::create(&cluster)?;
    image.check_data()?;
    crash(&cluster)?;
    image.check_data()?;
    drop(image);
    cluster.finish()
}

/// A bind mount refers to its file in the same way.
#[test]
fn a_path_handle_survives_unless_its_file_was_replaced() -> Result {
    let cluster = resuming("re-path", two_hosts(), &[])?;
    let open = |name: &str| {
        fs::write(cluster.path(0, name), "old")?;
        Result::Ok(rustix::fs::open(cluster.path(0, name), OFlags::PATH | OFlags::CLOEXEC, rustix::fs::Mode::empty())?)
    };
    let handles = [open("kept")?, open("changed")?, open("replaced")?];
    let read_all = || handles.each_ref().map(|handle| fs::read_to_string(format!("/proc/self/fd/{}", handle.as_raw_fd())).ok());
    ensure!(read_all().iter().all(Option::is_some));
    let change = || {
        wait_for_recovery(&cluster)?;
        fs::remove_file(cluster.path(1, "replaced"))?;
        Ok(["changed", "replaced"].iter().try_for_each(|name| fs::write(cluster.path(1, name), "newer"))?)
    };
    survive(&cluster, || hold_gap(&cluster, change))?;
    wait_until("the handles show the present files", LIMIT, || read_all() == [Some("old".into()), Some("newer".into()), None])?;
    drop(handles);
    cluster.finish()
}
