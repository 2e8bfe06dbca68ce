//! What applications and the kernel have is still valid after a restart.

use super::kit::{Image, LIMIT, log_of, restart, rival_gets_lock, two_hosts};
use anyhow::ensure;
use luna_tests::io::buffered;
use luna_tests::{Cluster, Kind, Result, Setup, wait_until};
use rustix::fs::{AtFlags, CWD, Mode, OFlags};
use std::fs::{self, File};
use std::io::Write;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use vmap::{Extent, Map, MapMut};

#[test]
fn locks_stay_until_their_file_is_closed_with_every_kind_of_server() -> Result {
    for kind in [Kind::Luna, Kind::StorageDaemon, Kind::Nbdkit] {
        let cluster = Cluster::with("rs-locks", Setup { kind, ..two_hosts() })?;
        let mut image = Image::create(&cluster)?;
        for host in [0, 1, 0] {
            restart(&cluster, host)?;
            image.check(&cluster)?;
        }
        drop(image);
        wait_until("the lock is free", LIMIT, || rival_gets_lock(&cluster.path(1, "image")).unwrap_or(false))?;
        let events = cluster.luna(&["events".as_ref(), cluster.hosts[1].dir.as_os_str()])?.out;
        ensure!(events.matches("host-a restarted its daemon with Luna ").count() == 2 && !events.contains("evicted"), "{events}");
        ensure!(!(log_of(&cluster, 0) + &log_of(&cluster, 1)).contains("malformed"), "a host has taken a successor for a stranger");
        cluster.finish()?;
    }
    Ok(())
}

#[test]
fn all_hosts_can_restart_together() -> Result {
    let cluster = Cluster::new("rs-all")?;
    let mut image = Image::create(&cluster)?;
    for _ in 0..3 {
        std::thread::scope(|scope| {
            let cluster = &cluster;
            let restarts = [0, 1, 2].map(|host| scope.spawn(move || restart(cluster, host)));
            restarts.into_iter().try_for_each(|restart| restart.join().expect("no panic").map(drop))
        })?;
        image.check(&cluster)?;
    }
    drop(image);
    cluster.finish()
}

#[test]
fn unlinked_files_live_until_they_are_closed() -> Result {
    let cluster = Cluster::with("rs-unlinked", two_hosts())?;
    let free_bytes = || rustix::fs::statvfs(&cluster.hosts[0].dir).map_or(0, |space| space.f_bfree * space.f_frsize);
    let mut files = Vec::new();
    for remover in [0, 1] {
        let file = buffered(&cluster.path(0, "doomed"))?;
        file.write_all_at(&vec![7; 8 << 20], 0)?;
        file.sync_all()?;
        fs::remove_file(cluster.path(remover, "doomed"))?;
        files.push(file);
    }
    let mut unnamed = File::from(rustix::fs::open(&cluster.hosts[0].dir, OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC, Mode::RUSR)?);
    unnamed.write_all(&[9; 10_000])?;
    let free_before = free_bytes();
    // Each new daemon sweeps its orphans.
    for host in [0, 1, 0] {
        restart(&cluster, host)?;
        ensure!(free_bytes().abs_diff(free_before) < 4 << 20, "df has changed");
    }
    for file in &files {
        let mut data = vec![0; 8 << 20];
        file.read_exact_at(&mut data, 0)?;
        ensure!(data == vec![7; 8 << 20]);
    }
    rustix::fs::linkat(CWD, format!("/proc/self/fd/{}", unnamed.as_raw_fd()), CWD, cluster.path(0, "named"), AtFlags::SYMLINK_FOLLOW)?;
    ensure!(fs::read(cluster.path(1, "named"))? == [9; 10_000]);
    drop((files, unnamed));
    wait_until("the space returns", LIMIT, || free_bytes() > free_before + (12 << 20))?;
    cluster.finish()
}

#[test]
fn cached_pages_stay_coherent() -> Result {
    let cluster = Cluster::with("rs-pages", two_hosts())?;
    for name in ["clean", "dirty"] {
        fs::write(cluster.path(0, name), [1; 8192])?;
    }
    let clean: Map = Map::with_options().len(Extent::Exact(8192)).map(&File::open(cluster.path(0, "clean"))?)?;
    let mut dirty: MapMut = MapMut::with_options().len(Extent::Exact(8192)).map(&buffered(&cluster.path(0, "dirty"))?)?;
    ensure!(clean[0] == 1);
    dirty[0] = 2;
    restart(&cluster, 0)?;
    dirty[1] = 3;
    ensure!(fs::read(cluster.path(1, "dirty"))?[..3] == [2, 3, 1], "the other host does not see the dirty page");
    buffered(&cluster.path(1, "clean"))?.write_all_at(&[4], 0)?;
    ensure!(std::hint::black_box(&clean)[0] == 4, "the cached page is stale");
    drop((clean, dirty));
    cluster.finish()
}

#[test]
fn names_appends_and_snapshots_continue_on_a_nearly_full_volume() -> Result {
    let cluster = Cluster::with("rs-busy", Setup { bytes: 1 << 30, ..two_hosts() })?;
    let space = rustix::fs::statvfs(&cluster.hosts[0].dir)?;
    let filler_bytes = space.f_bavail * space.f_frsize / 100 * 85;
    rustix::fs::fallocate(File::create(cluster.path(0, "filler"))?, rustix::fs::FallocateFlags::empty(), 0, filler_bytes)?;
    let mut logs = [0, 1].map(|host| File::options().create(true).append(true).open(cluster.path(host, "log")).expect("opens"));
    let mut expected = String::new();
    fs::write(cluster.path(0, "image"), vec![5; 1 << 20])?;
    std::thread::scope(|scope| {
        let restarts = scope.spawn(|| (0..8).try_for_each(|_| restart(&cluster, 0).map(drop)));
        for round in (0_usize..).take_while(|_| !restarts.is_finished()) {
            let line = format!("{round:1000}\n");
            logs[usize::from(round % 16 == 0)].write_all(line.as_bytes())?;
            expected += &line;
            fs::write(cluster.path(0, "new"), &line)?;
            fs::rename(cluster.path(0, "new"), cluster.path(0, "current"))?;
            ensure!(fs::read_to_string(cluster.path(1, "current"))? == line);
            if round % 4 == 0 {
                cluster.luna(&["snapshot", &cluster.path(0, "image").to_string_lossy(), "--name", "s"])?.ok("snapshot")?;
                fs::remove_file(cluster.path(0, "image@s"))?;
            }
        }
        restarts.join().expect("no panic")
    })?;
    ensure!(fs::read_to_string(cluster.path(1, "log"))? == expected, "an append was lost or repeated");
    drop(logs);
    cluster.finish()
}
