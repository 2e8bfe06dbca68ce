//! Four lanes on block devices, as on a host with many cores. Two loop devices with direct I/O lead to the same file.

use super::restart::guests::run_under_qemu;
use super::restart::kit::restart;
use anyhow::{Context, ensure};
use luna_tests::io::{Aligned, direct, expect};
use luna_tests::posix::{Mode, file_lock};
use luna_tests::{Cluster, Result, Setup, luna_bin, run, wait_until};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const LIMIT: Duration = Duration::from_mins(2);
const WRITERS: u64 = 12;

fn on_block_devices(name: &str, time_limit: Duration, test: impl FnOnce(Cluster) -> Result) -> Result {
    let file = tempfile::NamedTempFile::new()?;
    file.as_file().set_len(2 << 30)?;
    let mut devices = Vec::new();
    let mut last_users = Vec::new();
    for _ in 0..2 {
        let made = run("losetup", &["--find", "--show", "--direct-io=on", &file.path().display().to_string()])?.ok("losetup")?;
        let device = made.out.trim().to_owned();
        // A device that is in use goes away with its last user, even if the test is killed.
        last_users.push(File::open(&device)?);
        run("losetup", &["--detach", &device])?.ok("losetup")?;
        devices.push(device);
    }
    run(&luna_bin().to_string_lossy(), &["mkfs", &devices[0], "--slots", "4", "--yes", "-f"])?.ok("mkfs")?;
    test(Cluster::with(name, Setup { hosts: 2, options: "lanes=4", devices, time_limit, ..Setup::default() })?)
}

fn counter(cluster: &Cluster, name: &str) -> Result<u64> {
    cluster.status(0)?["counters"][name].as_u64().with_context(|| format!("no counter {name}"))
}

/// Runs `body` while threads write and verify their own parts of `image` on host 0. Afterwards host 1 must have the same data.
fn under_load(cluster: &Cluster, lengths: &[usize], body: impl FnOnce() -> Result) -> Result {
    const PLACES: usize = 8;
    let image = direct(&cluster.path(0, "image"))?;
    image.set_len((WRITERS * PLACES as u64) << 20)?;
    let is_over = AtomicBool::new(false);
    let write = |writer: u64| -> Result {
        let len = lengths[writer as usize % lengths.len()];
        let offset = |round: u64| (round % PLACES as u64 * WRITERS + writer) << 20;
        let contents: Vec<Aligned> = (0..3).map(|number| Aligned::pattern(len, writer * 3 + number)).collect();
        let mut read = Aligned::pattern(len, u64::MAX);
        for round in 0.. {
            let content = contents[round as usize % 3].bytes();
            image.write_all_at(content, offset(round))?;
            image.read_exact_at(read.bytes_mut(), offset(round))?;
            ensure!(read.bytes() == content, "writer {writer} reads wrong data in round {round}");
            if is_over.load(Ordering::Relaxed) {
                return expect(&direct(&cluster.path(1, "image"))?, offset(round), len, writer * 3 + round % 3, "the other host");
            }
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let writers: Vec<_> = (0..WRITERS).map(|writer| scope.spawn(move || write(writer))).collect();
        let result = body();
        is_over.store(true, Ordering::Relaxed);
        writers.into_iter().try_for_each(|writer| writer.join().expect("no panic")).and(result)
    })
}

#[test]
fn a_backlog_opens_lanes_and_large_writes_are_not_copied() -> Result {
    on_block_devices("lanes", 2 * LIMIT, |cluster| {
        ensure!(counter(&cluster, "lanes")? == 4);
        under_load(&cluster, &[4096, 8192, 64 << 10, 1 << 20], || {
            for name in ["lane_openings", "uncopied_writes"] {
                wait_until(name, LIMIT, || counter(&cluster, name).is_ok_and(|count| count >= 100))?;
            }
            (0..10).try_for_each(|round| {
                let image = cluster.path(round % 2, "image").display().to_string();
                cluster.luna(&["snapshot", &image, "--name", &round.to_string()])?.ok("snapshot").map(drop)
            })
        })?;
        ensure!(counter(&cluster, "lane_waits")? == 0);
        cluster.finish()
    })
}

/// close(2) does not wait for the RELEASE that ends the locks of an open file, and another lane may get the next request.
#[test]
fn a_lock_request_never_overtakes_the_close_before_it() -> Result {
    on_block_devices("lanes-order", 2 * LIMIT, |cluster| {
        let path = cluster.path(0, "locked");
        under_load(&cluster, &[4096], || {
            let mut holder = direct(&path)?;
            for round in 0..2000 {
                holder = direct(&path).inspect(|_| drop(holder))?;
                ensure!(file_lock(&holder, Mode::Exclusive, (0, 1))?, "a closed file still has its lock in round {round}");
            }
            Ok(())
        })?;
        cluster.finish()
    })
}

fn restart_under_qemu(restarts: usize) -> Result {
    let time_limit = Duration::from_secs(300 + 3 * restarts as u64);
    on_block_devices("lanes-qemu", time_limit, |cluster| run_under_qemu(cluster, restarts, &|cluster, _| restart(cluster, 0).map(drop)))
}

#[test]
fn a_restart_drains_all_lanes() -> Result {
    restart_under_qemu(10)
}

#[test]
#[ignore = "takes several minutes: make test-release"]
fn four_lanes_survive_a_thousand_restarts() -> Result {
    restart_under_qemu(1000)
}
