//! The LUN grows while hosts use it. `luna grow` adds the space on all hosts, without interruption.

use anyhow::{Context, ensure};
use luna_tests::{Cluster, Kind, Result, Setup, io, load::HostPrograms, luna_bin, run, wait_until};
use rustix::fs::statvfs;
use rustix::process::Signal;
use std::{
    fs::{self, File},
    os::unix::fs::FileExt,
    path::Path,
    time::Duration,
};

const GIB: u64 = 1 << 30;

fn size(dir: &Path) -> u64 {
    statvfs(dir).map_or(0, |v| v.f_blocks * v.f_frsize)
}

/// Three hosts create and sync files all the time. The last allocation group of the old size is incomplete.
#[test]
fn hosts_go_on_while_the_volume_grows() -> Result {
    let c = Cluster::with("grow", Setup { bytes: 4 * GIB + (300 << 20), ..Setup::default() })?;
    let before = size(&c.hosts[0].dir);
    let programs = HostPrograms::new(&c)?;
    programs.during(|| {
        for gib in [9, 30] {
            File::options().write(true).open(c.lun_file())?.set_len(gib * GIB)?;
            let out = c.luna(&["grow", &c.hosts[1].dir.display().to_string()])?.ok("luna grow")?;
            ensure!(out.out.contains("more than before"), "{}", out.out);
            for host in &c.hosts {
                ensure!(size(&host.dir) > (gib - 1) * GIB, "{} has {} of {gib} GiB", host.name, size(&host.dir));
            }
        }
        programs.wait_for_progress(&[0, 1, 2], Duration::from_secs(20))
    })?;
    // A file larger than the old LUN, written on one host and read on another.
    let large = io::direct(&c.path(0, "large"))?;
    rustix::fs::fallocate(&large, rustix::fs::FallocateFlags::empty(), 0, 2 * before)?;
    for at in (0..2 * before).step_by((GIB / 2) as usize) {
        large.write_all_at(io::Aligned::pattern(1 << 20, at).bytes(), at)?;
    }
    large.sync_all()?;
    let there = io::direct(&c.path(2, "large"))?;
    for at in (0..2 * before).step_by((GIB / 2) as usize) {
        io::expect(&there, at, 1 << 20, at, "a file on old and new blocks")?;
    }
    programs.check()?;
    drop((large, there));
    c.finish()
}

/// A LUN file without a server, used by two hosts on this machine.
#[test]
fn a_plain_file_grows() -> Result {
    let dir = tempfile::TempDir::with_prefix("lg-file-")?.keep();
    let (a, b, lun) = (dir.join("a"), dir.join("b"), dir.join("lun").display().to_string());
    let luna = |args: &[&str]| run(&luna_bin().display().to_string(), args)?.ok(args[0]);
    for d in [&a, &b] {
        fs::create_dir_all(d)?;
    }
    File::create(&lun)?.set_len(GIB)?;
    luna(&["mkfs", "--yes", &lun])?;
    for (d, name) in [(&a, "a"), (&b, "b")] {
        luna(&["mount", &lun, &d.display().to_string(), "--name", name])?;
    }
    let grown = (|| -> Result {
        fs::write(a.join("f"), "before")?;
        File::options().write(true).open(&lun)?.set_len(5 * GIB)?;
        let status = || Ok::<_, anyhow::Error>(luna(&["status", &b.display().to_string()])?.out);
        wait_until("the status shows the new size of the LUN", Duration::from_secs(30), || {
            status().is_ok_and(|s| s.contains("luna grow"))
        })?;
        luna(&["grow", &a.display().to_string()])?;
        ensure!(size(&a) > 4 * GIB && size(&b) > 4 * GIB, "{} and {} bytes", size(&a), size(&b));
        ensure!(!status()?.contains("luna grow"), "{}", status()?);
        ensure!(fs::read_to_string(b.join("f"))? == "before", "the content has changed");
        Ok(())
    })();
    for d in [&a, &b] {
        luna(&["umount", &d.display().to_string()])?;
    }
    grown?;
    luna(&["fsck", "-n", &lun])?;
    Ok(fs::remove_dir_all(dir)?)
}

/// The growing host is killed. The next `luna grow` continues, on any host.
#[test]
fn a_host_dies_while_it_grows_the_volume() -> Result {
    let mut c = Cluster::with("grow-dies", Setup { bytes: 2 * GIB, ..Setup::default() })?;
    for (round, late) in [0, 30, 80, 150, 300].into_iter().enumerate() {
        File::options().write(true).open(c.lun_file())?.set_len((4 + 2 * round as u64) * GIB)?;
        let dir = c.hosts[0].dir.display().to_string();
        let grow = std::thread::spawn(move || run(&luna_bin().display().to_string(), &["grow", &dir]));
        std::thread::sleep(Duration::from_millis(late));
        c.kill(0)?;
        let _ = grow.join();
        c.luna(&["grow", &c.hosts[1].dir.display().to_string()])?.ok("luna grow on another host")?;
        let want = (3 + 2 * round as u64) * GIB;
        ensure!(c.hosts[1..].iter().all(|h| size(&h.dir) > want), "round {round}: {} bytes", size(&c.hosts[2].dir));
        c.mount(0)?;
        ensure!(size(&c.hosts[0].dir) > want, "round {round}: the returned host has {} bytes", size(&c.hosts[0].dir));
    }
    c.finish()
}

/// A stopped host delays the growth until it is evicted. Meanwhile the command is interrupted and started again.
#[test]
fn a_host_stands_still_while_the_volume_grows() -> Result {
    let c = Cluster::with("grow-stop", Setup { bytes: 2 * GIB + (300 << 20), ..Setup::default() })?;
    File::options().write(true).open(c.lun_file())?.set_len(8 * GIB)?;
    c.signal(2, Signal::STOP)?;
    let dir = c.hosts[0].dir.display().to_string();
    let mut first = std::process::Command::new(luna_bin()).args(["grow", &dir]).spawn()?;
    std::thread::sleep(Duration::from_secs(2));
    first.kill()?;
    first.wait()?;
    let again = c.luna(&["grow", &dir])?;
    ensure!(again.code == 1 && again.err.contains("already growing"), "{}{}", again.out, again.err);
    let all = |c: &Cluster| c.hosts[..2].iter().all(|h| size(&h.dir) > 7 * GIB);
    wait_until("the others have the space", Duration::from_mins(1), || all(&c))?;
    c.signal(2, Signal::CONT)?;
    c.finish()
}

/// A server that keeps the old size until it is restarted, like most servers.
#[test]
fn a_server_that_does_not_see_the_new_size() -> Result {
    let mut c = Cluster::with("grow-qemu", Setup { bytes: 2 * GIB, kind: Kind::QemuNbd, hosts: 2, ..Setup::default() })?;
    File::options().write(true).open(c.lun_file())?.set_len(6 * GIB)?;
    let grow = |c: &Cluster| c.luna(&["grow", &c.hosts[0].dir.display().to_string()]);
    ensure!(grow(&c)?.ok("luna grow")?.out.contains("already"), "the server must still report the old size");
    fs::write(c.path(0, "f"), "old")?;
    c.target_away(Duration::from_millis(200))?;
    wait_until("the server is back", Duration::from_mins(1), || fs::read_to_string(c.path(1, "f")).is_ok_and(|t| t == "old"))?;
    let out = grow(&c)?.ok("luna grow")?;
    ensure!(out.out.contains("more than before"), "{}", out.out);
    let text = c.luna(&["status", &c.lun()])?.ok("luna status").context("status of the LUN")?;
    ensure!(!text.out.contains("luna grow"), "{}", text.out);
    c.finish()
}
