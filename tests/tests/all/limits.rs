//! Limits of disks (`luna limit`), on two real mounts. Times have only lower bounds. Where a limit must not apply, so many requests follow
//! that the time limit of the test would end first.

use anyhow::ensure;
use luna_tests::{Cluster, Result, Setup, io};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

const BLOCKS: u64 = 256;

/// Reads and writes single blocks by turns, one at a time.
fn use_disk(disk: &File, count: u64) -> Result<Duration> {
    let (begun, mut block) = (Instant::now(), io::Aligned::pattern(4096, 7));
    for n in 0..count {
        let at = n * 37 % BLOCKS * 4096;
        if n % 2 == 0 { disk.read_exact_at(block.bytes_mut(), at)? } else { disk.write_all_at(block.bytes(), at)? }
    }
    Ok(begun.elapsed())
}

fn limit(c: &Cluster, host: usize, disk: &str, options: &[&str]) -> Result<String> {
    let disk = c.path(host, disk).display().to_string();
    Ok(c.luna(&[&["limit", &disk][..], options].concat())?.ok("limit")?.out.trim().to_owned())
}

#[test]
fn a_limit_applies_on_every_host_and_stays_with_the_file() -> Result {
    let c = Cluster::with("limits", Setup { hosts: 2, bytes: 4 << 30, ..Setup::default() })?;
    fs::write(c.path(0, "disk"), vec![1; (BLOCKS * 4096) as usize])?;
    ensure!(limit(&c, 0, "disk", &["--json"])? == r#"{"iops":null,"mibs":null}"#, "a new disk has a limit");
    let disk = io::direct(&c.path(1, "disk"))?;
    let free = use_disk(&disk, 300)?;

    // the disk stays open on the other host
    ensure!(limit(&c, 0, "disk", &["--iops", "100"])?.ends_with("disk: 100 IOPS"), "the command does not show the limit");
    let limited = use_disk(&disk, 300)?;
    ensure!(limited > Duration::from_secs(2), "300 requests at 100 a second took {limited:?}; without a limit {free:?}");
    drop(disk);

    for host in 0..2 {
        c.umount(host)?;
        c.mount(host)?;
    }
    ensure!(limit(&c, 1, "disk", &["--json"])? == r#"{"iops":100,"mibs":null}"#, "the limit is lost");
    let again = use_disk(&io::direct(&c.path(0, "disk"))?, 300)?;
    ensure!(again > Duration::from_secs(2), "after the next mount, 300 requests took {again:?}");

    // at one request a second, the rest of the test would take hours
    limit(&c, 0, "disk", &["--iops", "1"])?;
    let disk = io::direct(&c.path(1, "disk"))?;
    use_disk(&disk, 2)?;
    ensure!(limit(&c, 0, "disk", &["--iops", "none"])?.ends_with("disk: no limit"), "the command does not show that the limit is gone");
    use_disk(&disk, 20_000)?;
    drop(disk);
    c.finish()
}

#[test]
fn bytes_are_limited_with_and_without_the_page_cache() -> Result {
    let c = Cluster::with("limitmib", Setup { hosts: 2, bytes: 4 << 30, ..Setup::default() })?;
    let content = io::Aligned::pattern(12 << 20, 3);
    fs::write(c.path(0, "disk"), content.bytes())?;
    limit(&c, 1, "disk", &["--mibs", "4"])?;

    let begun = Instant::now();
    ensure!(fs::read(c.path(0, "disk"))? == content.bytes(), "the page cache has other data");
    let cached = begun.elapsed();
    let (begun, mut chunk) = (Instant::now(), io::Aligned::new(1 << 20));
    let disk = io::direct(&c.path(1, "disk"))?;
    for n in 0..12 {
        disk.read_exact_at(chunk.bytes_mut(), n << 20)?;
    }
    let direct = begun.elapsed();
    let begun = Instant::now();
    fs::write(c.path(0, "disk"), content.bytes())?;
    let written = begun.elapsed();
    for (what, time) in [("through the page cache", cached), ("with O_DIRECT", direct), ("appended", written)] {
        ensure!(time > Duration::from_millis(1500), "12 MiB at 4 MiB a second took {time:?} {what}");
    }
    drop(disk);
    c.finish()
}

#[test]
fn a_limit_needs_a_disk_on_a_mount_and_is_not_copied_by_snapshots() -> Result {
    let c = Cluster::with("limitcmd", Setup { hosts: 1, bytes: 4 << 30, ..Setup::default() })?;
    let (dir, local) = (c.hosts[0].dir.display().to_string(), c.dir.join("local").display().to_string());
    fs::write(&local, "x")?;
    for (file, reason) in [(&local, "is not on a Luna mount"), (&dir, "is not a regular file"), (&format!("{dir}/missing"), "cannot find")]
    {
        let out = c.luna(&["limit", file, "--iops", "5"])?;
        ensure!(out.code == 1 && out.err.contains(reason) && out.err.lines().count() == 1, "{file}: {}", out.err);
    }
    fs::write(c.path(0, "disk"), vec![1; 1 << 20])?;
    limit(&c, 0, "disk", &["--iops", "70000", "--mibs", "900"])?;
    let disk = c.path(0, "disk").display().to_string();
    fs::write(c.path(0, "free"), "x")?;
    let out = c.luna(&["limit", &format!("{dir}/free"), "--iops", "0"])?.ok("limit")?;
    ensure!(out.err.contains("0 removes the limit"), "{out:?}");
    c.luna(&["snapshot", &disk, "--name", "s"])?.ok("snapshot")?;
    c.luna(&["clone", &disk, &format!("{dir}/clone")])?.ok("clone")?;
    for other in ["disk@s", "clone"] {
        ensure!(limit(&c, 0, other, &[])?.ends_with("no limit"), "{other} has the limit of its disk");
    }
    limit(&c, 0, "disk@s", &["--mibs", "100"])?;
    c.luna(&["rollback", &disk, &format!("{disk}@s")])?.ok("rollback")?;
    ensure!(limit(&c, 0, "disk", &["--mibs", "800"])?.ends_with("70000 IOPS, 800 MiB/s"), "a rollback has changed the limit");
    c.finish()
}
