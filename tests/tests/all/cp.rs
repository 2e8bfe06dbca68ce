//! GNU `cp` of a disk image creates a clone, unless that would harm the source.

use anyhow::{Context, ensure};
use luna_tests::{Cluster, Result, Setup, io, tool, wait_until};
use rustix::fs::{FallocateFlags, fallocate};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fs, thread};

const MIB: u64 = 1 << 20;

/// The space of a file according to `luna du`.
#[derive(Debug)]
struct Space {
    exclusive: u64,
    shared: u64,
}

/// Runs `cp image NAME` on a host, and returns the space of the copy.
fn cp(c: &Cluster, host: usize, name: &str) -> Result<Space> {
    let copy = c.path(host, name);
    tool("cp", &[&c.path(host, "image"), &copy])?;
    let report: serde_json::Value = serde_json::from_str(&c.luna(&["du", "--json", &copy.display().to_string()])?.ok("luna du")?.out)?;
    let bytes = |key: &str| report[0][key].as_u64().with_context(|| format!("no '{key}' in {report}"));
    Ok(Space { exclusive: bytes("exclusive")?, shared: bytes("shared")? })
}

/// The kernel tells the daemon about a close in the background.
fn wait_for_close(c: &Cluster) -> Result {
    let mount = c.hosts[0].dir.display().to_string();
    let is_closed = || c.luna(&["disks", "--json", &mount]).is_ok_and(|out| out.code == 0 && !out.out.contains("host-a"));
    wait_until("the image has no writer", Duration::from_secs(60), is_closed)
}

/// The kernel asks for at most 4 GiB at a time, so this copy takes several calls.
#[test]
fn cp_shares_the_blocks() -> Result {
    const SIZE: u64 = 5 << 30;
    // the third range crosses the end of the first call
    const WRITTEN: [u64; 4] = [0, 1 << 30, (4 << 30) - MIB / 2, SIZE - MIB];
    let c = Cluster::with("cp", Setup { hosts: 2, bytes: 8 << 30, ..Setup::default() })?;
    let content = |offset: u64| io::Aligned::pattern(MIB as usize, offset / 4096 + 1);
    let image = io::direct(&c.path(0, "image"))?;
    fallocate(&image, FallocateFlags::empty(), 0, SIZE)?;
    WRITTEN.iter().try_for_each(|offset| image.write_all_at(content(*offset).bytes(), *offset))?;
    drop(image);
    wait_for_close(&c)?;
    let change_time = || fs::metadata(c.path(1, "image")).map(|metadata| (metadata.ctime(), metadata.ctime_nsec()));
    let changed_before = change_time()?;

    let spaces = thread::scope(|scope| -> Result<[Space; 2]> {
        let remote = scope.spawn(|| cp(&c, 1, "b"));
        Ok([cp(&c, 0, "a")?, remote.join().expect("cp runs")?])
    })?;
    for space in spaces {
        ensure!(space.exclusive < MIB && space.shared >= 4 * MIB, "the copy is not a clone: {space:?}");
    }
    ensure!(change_time()? == changed_before, "cp has changed the ctime of its source");

    io::direct(&c.path(0, "image"))?.write_all_at(content(4096).bytes(), WRITTEN[1])?;
    for (host, name) in [(0, "b"), (1, "a")] {
        let copy = fs::File::open(c.path(host, name))?;
        ensure!(copy.metadata()?.len() == SIZE, "{name} has {} bytes", copy.metadata()?.len());
        let mut found = vec![0; MIB as usize];
        for offset in WRITTEN {
            copy.read_exact_at(&mut found, offset)?;
            ensure!(found == content(offset).bytes(), "{name} has other data at {offset}");
        }
        copy.read_exact_at(&mut found, 2 << 30)?;
        ensure!(luna_format::block::is_zero(&found), "{name} has data in a range that was never written");
    }
    c.finish()
}

/// A clone would turn all further writes of a running VM into copy-on-write.
#[test]
fn cp_copies_the_data_of_an_image_that_is_being_written() -> Result {
    let c = Cluster::with("cp-busy", Setup { hosts: 2, bytes: 2 << 30, ..Setup::default() })?;
    let content = io::Aligned::pattern(16 * MIB as usize, 1);
    let image = io::direct(&c.path(0, "image"))?;
    image.write_all_at(content.bytes(), 0)?;
    let stop = AtomicBool::new(false);
    thread::scope(|scope| -> Result {
        scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) && image.write_all_at(&content.bytes()[..4096], 0).is_ok() {
                thread::sleep(Duration::from_millis(5));
            }
        });
        let checked = (|| -> Result {
            let local = cp(&c, 0, "local")?;
            ensure!(local.shared == 0 && local.exclusive >= 16 * MIB, "cloned on the host of the writer: {local:?}");
            // Other hosts notice a writer only after its host has pinned the lock, which it checks once a second.
            let is_copied = || fs::remove_file(c.path(1, "remote")).is_ok() && cp(&c, 1, "remote").is_ok_and(|space| space.shared == 0);
            fs::write(c.path(1, "remote"), "")?;
            wait_until("another host copies the data", Duration::from_secs(60), is_copied)
        })();
        stop.store(true, Ordering::Relaxed);
        checked
    })?;
    for name in ["local", "remote"] {
        ensure!(fs::read(c.path(1, name))? == content.bytes(), "{name} has other data");
    }
    drop(image);
    c.finish()
}

#[test]
fn cp_copies_the_data_of_small_files_and_into_another_quota() -> Result {
    let c = Cluster::with("cp-quota", Setup { hosts: 1, bytes: 2 << 30, ..Setup::default() })?;
    fs::create_dir(c.path(0, "tenant"))?;
    c.luna(&["quota", &c.path(0, "tenant").display().to_string(), "--size", "1G"])?.ok("luna quota")?;
    for (size, copy, is_clone) in [(15 * MIB, "small", false), (16 * MIB, "tenant/copy", false), (16 * MIB, "copy", true)] {
        fs::write(c.path(0, "image"), io::Aligned::pattern(size as usize, 1).bytes())?;
        wait_for_close(&c)?;
        let space = cp(&c, 0, copy)?;
        ensure!((space.shared > 0) == is_clone, "{copy}: {space:?}");
    }
    c.finish()
}
