//! The work of an administrator: mount(8), status, recovery of a killed host, frequent mounts and unmounts.

use anyhow::{Context, ensure};
use luna_tests::{Cluster, Result, Setup, io, luna_bin, run, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use std::{
    fs,
    os::unix::fs::symlink,
    process::{Command, Stdio},
    time::Duration,
};
use vmap::{Extent, MapMut};

#[test]
fn the_helpers_of_mount_mkfs_and_fsck() -> Result {
    let mut c = Cluster::without_volume("helper", Setup { bytes: 1 << 30, ..Setup::default() })?;
    let bin = luna_bin();
    let link = |name: &str| -> Result<String> {
        let path = c.dir.join(name);
        symlink(&bin, &path)?;
        Ok(path.display().to_string())
    };
    let (mkfs, fsck, mount) = (link("mkfs.luna")?, link("fsck.luna")?, link("mount.luna")?);
    let lun = c.lun();
    run(&mkfs, &["-L", "helped", "-N", "4", &lun])?.ok("mkfs.luna")?;
    let n = c.add_host()?;
    let dir = c.hosts[n].dir.display().to_string();
    run(&mount, &[&lun, &dir, "-o", "rw,noauto,_netdev,noexec,nosymfollow,name=helped,listen=127.0.0.1:0", "-s", "-v"])?
        .ok("mount.luna")?;
    ensure!(c.is_mounted(n), "mount.luna returned 0, but nothing is mounted");
    fs::write(c.path(n, "f"), "x")?;
    let options = run("findmnt", &["-no", "VFS-OPTIONS", &dir])?.out;
    ensure!(options.contains("noexec") && options.contains("nosymfollow"), "the options are not applied: {options}");
    ensure!(run(&mount, &[&lun, &dir])?.code == 32, "mount(8)'s code for a failed mount is 32");
    ensure!(run(&mount, &[&lun])?.code == 1, "mount(8)'s code for wrong usage is 1");
    run("umount", &[&dir])?.ok("umount(8)")?;
    wait_until("the volume is free", Duration::from_secs(20), || run(&fsck, &["-n", &lun]).is_ok_and(|o| o.code == 0))?;
    ensure!(run(&fsck, &["-a", "-C0", &lun])?.code == 0, "fsck -a of a clean volume");
    c.discard();
    Ok(())
}

#[test]
fn status_for_people_and_programs() -> Result {
    let c = Cluster::new("status")?;
    let status = c.status(0)?;
    let members = status["members"].as_array().map_or(0, Vec::len);
    ensure!(members == 3, "three hosts, {members} members: {status}");
    ensure!(status["epoch"].as_u64().is_some_and(|e| e >= 3), "three joins make an epoch of at least 3: {status}");
    ensure!(status["space"]["total_bytes"].as_u64().is_some_and(|b| b > 8 << 30), "space: {status}");
    for target in [c.hosts[1].dir.display().to_string(), c.lun()] {
        let text = c.luna(&["status", &target])?.ok("status")?.out;
        for host in &c.hosts[..3] {
            ensure!(text.contains(&host.name), "{} is not in the status of {target}: {text}", host.name);
        }
    }
    // an agent with its own user can know nothing, and must not report a failure
    let (dir, bin) = (c.hosts[0].dir.display().to_string(), c.dir.join("luna").display().to_string());
    fs::copy(luna_bin(), &bin)?;
    for command in ["status", "disks", "tune", "umount"] {
        let out = run("runuser", &["-u", "daemon", "--", &bin, command, &dir])?;
        ensure!(out.code == 1 && out.out.is_empty() && out.err.contains("run this as root"), "luna {command}: {out:?}");
    }
    // for all mounts of this machine; those of other tests come and go, so the error may be another one
    for options in [&[][..], &["--json"], &["--metrics"]] {
        let out = run("runuser", &[&["-u", "daemon", "--", &bin, "status"], options].concat())?;
        ensure!(out.code == 1 && !out.out.contains("STOPPED") && !out.out.contains("luna_health"), "luna status {options:?}: {out:?}");
    }
    let out = run("runuser", &["-u", "daemon", "--", &bin, "events", &dir])?;
    ensure!(out.err.contains("may have left the volume") && out.err.contains("run this as root"), "luna events: {out:?}");
    c.umount(2)?;
    wait_until("a host that left is gone from the status", Duration::from_secs(20), || {
        c.status(0).is_ok_and(|s| s["members"].as_array().map_or(0, Vec::len) == 2)
    })?;
    c.finish()
}

/// A script may use the LUN for something else next.
#[test]
fn an_unmount_says_if_the_host_could_not_leave() -> Result {
    let c = Cluster::with("stays", Setup { hosts: 1, ..Setup::default() })?;
    let dir = c.hosts[0].dir.display().to_string();
    fs::write(c.path(0, "f"), "x")?;
    let server = Pid::from_raw(c.server.as_ref().context("a server")?.pid()).context("a process")?;
    kill_process(server, Signal::STOP)?;
    let out = std::thread::scope(|scope| {
        let unmount = scope.spawn(|| c.luna(&["umount", &dir]));
        let killed = wait_until("it is unmounted", Duration::from_secs(30), || !c.is_mounted(0)).and_then(|()| c.signal(0, Signal::KILL));
        kill_process(server, Signal::CONT)?;
        killed?;
        unmount.join().unwrap_or_else(|e| std::panic::resume_unwind(e))
    })?;
    ensure!(out.code == 3 && out.err.contains("could not leave the cluster") && out.err.lines().count() == 1, "{out:?}");
    // the message sends its reader there
    let state = || Ok::<_, anyhow::Error>(c.luna(&["status", &c.lun()])?.ok("status")?.out);
    let (before, name) = (state()?, &c.hosts[0].name);
    ensure!(
        before.starts_with("DEGRADED") && before.contains(&format!("{name} has stopped writing heartbeats without unmounting")),
        "{before}"
    );
    c.mount(0)?;
    c.umount(0)?;
    ensure!(state()?.starts_with("OK"), "{}", state()?);
    c.mount(0)?;
    c.finish()
}

#[test]
fn repeated_mounts_and_unmounts() -> Result {
    let c = Cluster::with("inout", Setup { slots: 3, ..Setup::default() })?;
    for round in 0..6 {
        let n = round % 3;
        fs::write(c.path(n, format!("f{round}")), round.to_string())?;
        c.umount(n)?;
        ensure!(c.path((n + 1) % 3, format!("f{round}")).exists(), "round {round}: the file of a host that left");
        c.mount(n)?;
        for seen in 0..=round {
            ensure!(fs::read_to_string(c.path(n, format!("f{seen}")))? == seen.to_string(), "round {round}: f{seen}");
        }
    }
    c.finish()
}

#[test]
fn a_killed_host_is_recovered() -> Result {
    let mut c = Cluster::new("killed")?;
    for n in 0..20 {
        let path = c.path(0, format!("f{n}"));
        fs::write(&path, n.to_string())?;
        // The fsync of the directory covers only the names: the journal may have been written between a create and its write.
        fs::File::open(&path)?.sync_all()?;
    }
    fs::File::open(&c.hosts[0].dir)?.sync_all()?;
    c.kill(0)?;
    // Unrelated work continues at once. Locks of the failed host are granted after its recovery.
    fs::write(c.path(1, "other"), "x")?;
    for n in 0..20 {
        let got = fs::read_to_string(c.path(2, format!("f{n}")))?;
        ensure!(got == n.to_string(), "f{n} holds '{got}' after the failure of its host");
    }
    fs::write(c.path(1, "f0"), "new")?;
    ensure!(fs::read_to_string(c.path(2, "f0"))? == "new", "a file of the failed host, written by another host");
    c.mount(0)?;
    ensure!(fs::read_to_string(c.path(0, "f0"))? == "new", "the failed host, after its new mount");
    c.finish()
}

#[test]
fn all_killed_and_mounted_again() -> Result {
    let mut c = Cluster::new("cold")?;
    for n in 0..3 {
        fs::create_dir(c.path(n, format!("d{n}")))?;
        for i in 0..10 {
            fs::write(c.path(n, format!("d{n}/f{i}")), i.to_string())?;
        }
        fs::File::open(c.path(n, format!("d{n}")))?.sync_all()?;
        fs::File::open(c.path(n, format!("d{n}/f9")))?.sync_all()?;
    }
    for n in 0..3 {
        c.kill(n)?;
    }
    let out = c.try_mount(1)?.ok("the first mount after all hosts failed")?;
    ensure!(
        out.err.contains("no response from host-a, host-b, host-c; waiting up to 75 s"),
        "the output does not explain the delay: {}",
        out.err
    );
    for n in 0..3 {
        let count = fs::read_dir(c.path(1, format!("d{n}")))?.count();
        ensure!(count == 10, "after the failure of all hosts, d{n} has {count} of 10 files");
    }
    c.finish()
}

/// The kernel has not sent these pages to the daemon yet.
#[test]
fn a_forced_unmount_keeps_what_was_written_to_a_mapping() -> Result {
    let c = Cluster::with("forcemap", Setup { hosts: 2, ..Setup::default() })?;
    // started first, because a new process would close the file, and that sends the pages
    let mut umount = Command::new("sh");
    umount.args(["-c", r#"read -r _; exec "$0" umount --force --lazy "$1""#]).args([luna_bin(), c.hosts[0].dir.clone()]);
    let mut umount = umount.stdin(Stdio::piped()).spawn()?;
    let file = io::buffered(&c.path(0, "mapped"))?;
    file.set_len(1 << 20)?;
    let mut map: MapMut = MapMut::with_options().len(Extent::Exact(1 << 20)).map(&file).map_err(std::io::Error::other)?;
    map[70_000..70_100].fill(5);
    drop(umount.stdin.take());
    ensure!(umount.wait()?.success(), "the unmount has failed");
    ensure!(fs::read(c.path(1, "mapped"))?[70_000..70_100] == [5; 100], "the page is lost");
    drop((map, file));
    c.finish()
}
