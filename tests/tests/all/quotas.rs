//! Quotas of directory trees (`luna quota`), on real mounts.

use anyhow::ensure;
use luna_tests::{Cluster, Result, Setup, io};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

const MIB: usize = 1 << 20;

fn quota(c: &Cluster, host: usize, dir: &str, options: &[&str]) -> Result<String> {
    let dir = c.path(host, dir).display().to_string();
    Ok(c.luna(&[&["quota", &dir][..], options].concat())?.ok("quota")?.out.trim().to_owned())
}

/// Writes until the file system is full. Returns the number of MiB.
fn fill(file: &Path, most: u64) -> Result<u64> {
    let (file, data) = (io::direct(file)?, io::Aligned::pattern(MIB, 3));
    for n in 0..most {
        match file.write_all_at(data.bytes(), n * MIB as u64) {
            Ok(()) => {}
            Err(e) if e.raw_os_error() == Some(libc::ENOSPC) => return Ok(n),
            Err(e) => return Err(e.into()),
        }
    }
    Ok(most)
}

/// Size and free space in MiB, as `df` shows them.
fn df(dir: &Path) -> Result<(u64, u64)> {
    let s = rustix::fs::statvfs(dir)?;
    Ok(((s.f_blocks * s.f_frsize) >> 20, (s.f_bavail * s.f_frsize) >> 20))
}

#[test]
fn a_quota_holds_on_all_hosts_and_after_one_has_failed() -> Result {
    let mut c = Cluster::with("quotas", Setup { hosts: 3, bytes: 8 << 30, ..Setup::default() })?;
    fs::create_dir_all(c.path(0, "tenant/deep/er"))?;
    for n in 0..30 {
        fs::write(c.path(n % 3, format!("tenant/deep/er/{n}")), vec![n as u8; MIB])?;
    }
    std::os::unix::fs::symlink("deep", c.path(0, "tenant/link"))?;
    let shown = quota(&c, 1, "tenant", &["--size", "200M", "--files", "100"])?;
    ensure!(shown.ends_with("30.0 MiB of 200.0 MiB, 34 of 100 files"), "{shown}");
    ensure!(df(&c.path(2, "tenant/deep"))? == (200, 170), "df shows {:?}", df(&c.path(2, "tenant/deep"))?);
    ensure!(df(&c.path(2, ""))?.0 > 4000, "df shows the quota for the whole volume");

    let files = [0, 1, 2].map(|n| c.path(n, format!("tenant/disk{n}")));
    let all: u64 = std::thread::scope(|s| -> Result<u64> {
        let each: Vec<_> = files.iter().map(|f| s.spawn(|| fill(f, 1000))).collect();
        let each: Vec<_> = each.into_iter().map(|t| t.join().expect("fill")).collect::<Result<_>>()?;
        Ok(each.iter().sum())
    })?;
    ensure!((165..=170).contains(&all), "{all} MiB were written, 170 were free");
    ensure!(fill(&c.path(1, "other"), 50)? == 50, "the quota limits other files");
    c.kill(2)?;
    // all of them: how the hosts shared the space is chance, and one disk may have got next to nothing
    for n in 0..3 {
        fs::remove_file(c.path(0, format!("tenant/disk{n}")))?;
    }
    // the space is free when no host has a disk open any more, and that is known when the failed host was recovered
    let end = Instant::now() + Duration::from_mins(1);
    loop {
        let free = fill(&c.path(1, "tenant/again"), 1000)?;
        if free >= 165 {
            break;
        }
        ensure!(Instant::now() < end, "removed disks still count: {free} of 170 MiB are free");
        std::thread::sleep(Duration::from_millis(200));
    }

    let json: serde_json::Value = serde_json::from_str(&quota(&c, 0, "", &["--json"])?)?;
    let one = &json[0];
    ensure!(
        one["size"] == 200 << 20 && one["is_complete"] == true && one["used_size"].as_u64().is_some_and(|used| used <= 200 << 20),
        "{json}"
    );
    quota(&c, 0, "tenant", &["--remove"])?;
    ensure!(fill(&c.path(1, "tenant/more"), 300)? == 300, "the quota is still there");
    ensure!(quota(&c, 0, "tenant", &[])?.starts_with("no quota applies"), "the quota is still shown");
    c.finish()
}

#[test]
fn directories_do_not_carry_their_files_past_a_limit() -> Result {
    let c = Cluster::with("quotamoves", Setup { hosts: 1, bytes: 4 << 30, ..Setup::default() })?;
    for dir in ["small", "outside/below"] {
        fs::create_dir_all(c.path(0, dir))?;
    }
    fs::write(c.path(0, "outside/below/disk"), vec![1; 20 * MIB])?;
    quota(&c, 0, "small", &["--size", "10M"])?;
    let moved = |from: &str, to: &str| fs::rename(c.path(0, from), c.path(0, to)).map_err(|e| e.raw_os_error());
    ensure!(moved("outside", "small/outside") == Err(Some(libc::EXDEV)), "a directory was moved into a quota");
    ensure!(moved("outside/below/disk", "small/disk") == Err(Some(libc::ENOSPC)), "a large file was moved into a small quota");
    quota(&c, 0, "small", &["--size", "50M"])?;
    moved("outside/below/disk", "small/disk").map_err(|e| anyhow::anyhow!("moving a file failed: {e:?}"))?;
    let shown = quota(&c, 0, "small", &[])?;
    ensure!(shown.ends_with("small: 20.0 MiB of 50.0 MiB, 2 files"), "{shown}");
    // buffered appends fail at write(2) or at the latest at fsync(2), and nothing is lost silently
    let mut log = File::create(c.path(0, "small/log"))?;
    let ended = std::io::copy(&mut std::io::repeat(7), &mut log).expect_err("the quota is reached");
    ensure!(ended.raw_os_error() == Some(libc::ENOSPC), "{ended}");
    log.sync_all()?;
    ensure!(log.metadata()?.len() > 25 * MIB as u64, "{} bytes were written", log.metadata()?.len());
    drop(log);
    for (dir, options, reason) in [("", &["--size", "1G"][..], "root of the volume"), ("outside", &["--remove"], "no quota of its own")] {
        let out = c.luna(&[&["quota", &c.path(0, dir).display().to_string()], options].concat())?;
        ensure!(out.code == 1 && out.err.contains(reason) && out.err.lines().count() == 1, "{}", out.err);
    }
    c.finish()
}
