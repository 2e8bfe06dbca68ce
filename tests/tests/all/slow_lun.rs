//! LUNs with a latency of some milliseconds: programs on two hosts read correct data. LUNs that are unreachable for a short time, or
//! for longer than the lease: programs that need the LUN wait, cached data is still available, and an unmount ends.

use anyhow::{Context, ensure};
use luna_tests::{
    Cluster, Result, Setup,
    exerciser::{Plan, exercise},
    io,
    proxy::Proxy,
    tool, wait_until,
};
use rustix::process::{Pid, Signal, kill_process};
use std::{
    fs::{self, File},
    os::unix::fs::FileExt,
    path::Path,
    process::{Command, Stdio},
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    time::Duration,
};

/// One host with its own connection to the LUN. It has the file `known` in its cache.
fn alone(name: &str) -> Result<(Cluster, Proxy)> {
    let mut c = Cluster::with(name, Setup { hosts: 0, ..Setup::default() })?;
    let n = c.add_host()?;
    let cable = c.own_cable(n)?;
    c.mount(n)?;
    fs::write(c.path(0, "known"), "known")?;
    Ok((c, cable))
}

/// Two hosts use one file and one directory in turn. For a longer test, run the other tests with `LUNA_TEST_DELAY=1ms,5ms`.
#[test]
fn on_a_lun_that_takes_milliseconds() -> Result {
    let c = Cluster::with("slow", Setup { hosts: 2, bytes: 4 << 30, delay: "1ms,5ms", ..Setup::default() })?;
    fs::create_dir(c.path(0, "d"))?;
    let seed = fastrand::u64(..1_000_000);
    println!("seed {seed}");
    std::thread::scope(|scope| -> Result {
        let names = [0, 1].map(|n| {
            let (mine, theirs) = (c.path(n, "d"), c.path(1 - n, "d"));
            scope.spawn(move || -> Result {
                for k in 0..40 {
                    let name = format!("{n}-{k}");
                    fs::write(mine.join(&name), &name)?;
                    ensure!(fs::read_to_string(theirs.join(&name))? == name, "the other host reads a wrong content in {name}");
                    fs::rename(theirs.join(&name), theirs.join(format!("{n}-renamed")))?;
                    ensure!(!mine.join(&name).exists(), "{name} is still there");
                }
                Ok(())
            })
        });
        exercise(&Plan::whole(seed, 200), &[c.path(0, "f"), c.path(1, "f")])?;
        names.into_iter().try_for_each(|t| t.join().map_err(|_| anyhow::anyhow!("a thread panicked"))?)
    })?;
    for n in 0..2 {
        let counters = c.status(n)?["counters"].clone();
        ensure!(counters["lane_waits"] == 0, "a FUSE thread of host {n} had to wait: {counters}");
    }
    c.finish()
}

/// Waits until `known` was read once more, completely.
fn wait_for_read(looks: &AtomicU64, when: &str) -> Result {
    let before = looks.load(Ordering::SeqCst);
    wait_until(&format!("a cached file is read {when}"), Duration::from_secs(20), || looks.load(Ordering::SeqCst) > before + 1)
}

#[test]
fn cached_data_is_available_without_a_lun() -> Result {
    let (c, cable) = alone("caches")?;
    let file = io::direct(&c.path(0, "data"))?;
    file.write_all_at(io::Aligned::pattern(4096, 1).bytes(), 0)?;
    let (written, looks, stop) = (AtomicBool::new(false), AtomicU64::new(0), AtomicBool::new(false));
    std::thread::scope(|scope| -> Result {
        let rescue = c.rescue();
        let (written, looks, stop, file, known) = (&written, &looks, &stop, &file, c.path(0, "known"));
        scope.spawn(move || {
            while !stop.load(Ordering::SeqCst) && fs::metadata(&known).is_ok_and(|m| m.len() == 5) {
                looks.fetch_add(1, Ordering::SeqCst);
                std::thread::sleep(Duration::from_millis(20));
            }
        });
        wait_for_read(looks, "at first")?;
        cable.cut();
        scope.spawn(move || {
            let done = file.write_all_at(io::Aligned::pattern(4096, 2).bytes(), 0).and_then(|()| file.sync_all());
            written.store(done.is_ok(), Ordering::SeqCst);
        });
        // The write notices the lost connection. From then on, the host tries to connect again.
        std::thread::sleep(Duration::from_millis(500));
        wait_for_read(looks, "while the host connects again")?;
        wait_until("the lease is lost", Duration::from_secs(30), || c.is_in(0, "paused"))?;
        wait_for_read(looks, "without a lease")?;
        ensure!(!written.load(Ordering::SeqCst), "a write completed without a LUN");
        cable.heal();
        wait_until("the write completes", Duration::from_secs(40), || written.load(Ordering::SeqCst))?;
        stop.store(true, Ordering::SeqCst);
        rescue.disarm();
        Ok(())
    })?;
    io::expect(&file, 0, 4096, 2, "after the LUN came back")?;
    let status = c.status(0)?;
    ensure!(status["counters"]["lane_waits"] == 0, "a FUSE thread had to wait: {}", status["counters"]);
    drop(file);
    c.finish()
}

/// A program waits for its write when the volume is unmounted. The daemon must end without the LUN, and the program must get an error.
fn unmounted_without_a_lease(name: &str, flag: &str) -> Result {
    let (c, cable) = alone(name)?;
    let path = c.path(0, "data");
    fs::write(&path, vec![1; 8192])?;
    fs::File::open(&path)?.sync_all()?;
    let daemon = format!("/proc/{}", c.recorded_pid(0)?);
    cable.cut();
    wait_until("the lease is lost", Duration::from_secs(30), || c.is_in(0, "paused"))?;
    let mut writer = Command::new("dd");
    writer.args(["if=/dev/zero", "bs=4096", "count=1", "conv=notrunc", "oflag=direct"]).arg(format!("of={}", path.display()));
    let mut writer = writer.stdin(Stdio::null()).stderr(Stdio::null()).spawn()?;
    let stat = format!("/proc/{}/wchan", writer.id());
    let waits = || fs::read_to_string(&stat).is_ok_and(|w| w.contains("request_wait_answer") || w.contains("fuse"));
    wait_until("a program waits for its write", Duration::from_secs(20), waits)?;
    let dir = c.hosts[0].dir.display().to_string();
    // A forced unmount first ends the waiting program. Only then the mount point is free.
    wait_until("it is unmounted", Duration::from_secs(20), || tool("umount", &[flag, &dir]).is_ok() || !c.is_mounted(0))?;
    wait_until("the daemon ends", Duration::from_mins(1), || !Path::new(&daemon).exists())?;
    ensure!(!writer.wait()?.success(), "a write completed without a LUN");
    cable.heal();
    c.mount(0)?;
    ensure!(fs::read(&path)? == vec![1; 8192], "the old content after the next mount");
    c.finish()
}

#[test]
fn a_lazy_unmount_without_a_lease_ends() -> Result {
    unmounted_without_a_lease("lazy", "-l")
}

#[test]
fn a_forced_unmount_without_a_lease_ends() -> Result {
    unmounted_without_a_lease("force", "-f")
}

/// A daemon that leaves a volume takes long without its LUN. Meanwhile another volume is mounted on the same directory.
#[test]
fn a_daemon_that_leaves_does_not_unmount_the_next_volume() -> Result {
    let (c, cable) = alone("next")?;
    let (dir, other) = (c.hosts[0].dir.display().to_string(), c.lun_file().with_extension("other"));
    let other = other.display().to_string();
    fs::File::create(&other)?.set_len(1 << 30)?;
    c.luna(&["mkfs", "--yes", &other])?.ok("luna mkfs")?;
    let old = c.recorded_pid(0)?;
    cable.cut();
    tool("umount", &[&dir])?;
    c.luna(&["mount", &other, &dir, "--name", "next", "--listen", "127.0.0.1:0"])?.ok("luna mount")?;
    fs::write(c.path(0, "new"), "new")?;
    c.signal(0, Signal::TERM)?;
    let is_over = || !Path::new(&format!("/proc/{old}")).exists();
    wait_until("the old daemon ends", Duration::from_mins(1), is_over)?;
    ensure!(fs::read_to_string(c.path(0, "new"))? == "new", "the next volume was unmounted");
    c.luna(&["status", &dir])?.ok("luna status")?;
    c.luna(&["umount", &dir])?.ok("luna umount")?;
    cable.heal();
    c.mount(0)?;
    c.finish()
}

/// The same when the old volume is still in use, and its daemon gets SIGTERM.
#[test]
fn a_signal_to_an_old_daemon_does_not_unmount_the_next_volume() -> Result {
    let c = Cluster::with("bound", Setup { hosts: 1, ..Setup::default() })?;
    let (dir, other, bound) = (c.hosts[0].dir.display().to_string(), c.dir.join("other.img"), c.dir.join("bound"));
    let (other, bound) = (other.display().to_string(), bound.display().to_string());
    fs::File::create(&other)?.set_len(1 << 30)?;
    c.luna(&["mkfs", "--yes", &other])?.ok("luna mkfs")?;
    fs::create_dir(&bound)?;
    fs::create_dir(c.path(0, "d"))?;
    let old = c.recorded_pid(0)?;
    tool("mount", &["--bind", &format!("{dir}/d"), &bound])?;
    tool("umount", &["-l", &dir])?;
    c.luna(&["mount", &other, &dir, "--name", "next", "--listen", "127.0.0.1:0"])?.ok("luna mount")?;
    fs::write(c.path(0, "new"), "new")?;
    c.signal(0, Signal::TERM)?;
    std::thread::sleep(Duration::from_secs(1));
    ensure!(fs::read_to_string(c.path(0, "new"))? == "new", "the next volume was unmounted");
    tool("umount", &[&bound])?;
    wait_until("the old daemon ends", Duration::from_mins(1), || !Path::new(&format!("/proc/{old}")).exists())?;
    ensure!(fs::read_to_string(c.path(0, "new"))? == "new", "the next volume was unmounted at the end");
    c.luna(&["umount", &dir])?.ok("luna umount")?;
    c.mount(0)?;
    c.finish()
}

/// While the LUN is away, the kernel keeps a program that needs it. So commands end before that, and nothing happens later.
fn commands_end(c: &Cluster, away: &dyn Fn(bool) -> Result) -> Result {
    let (disk, dir) = (c.path(0, "known").display().to_string(), c.hosts[0].dir.display().to_string());
    let lease = c.status(0)?["settings"]["lease"].clone();
    away(true)?;
    wait_until("the daemon notices it", Duration::from_secs(30), || {
        c.status(0).is_ok_and(|status| status["silent_luns"].as_array().is_some_and(|all| !all.is_empty()))
    })?;
    for words in [&["snapshot", &disk][..], &["disks", &dir], &["tune", &dir, "lease=30s"], &["clone", &disk, &format!("{disk}2")]] {
        let out = c.luna(words)?;
        let is_right = out.code == 1 && out.err.lines().count() == 1 && out.err.contains("has not answered") && out.err.contains("--wait");
        ensure!(is_right && out.took < Duration::from_secs(10), "{words:?} ended with {} after {:?}: {}", out.code, out.took, out.err);
    }
    let mut waits = Command::new(luna_tests::luna_bin());
    let mut waits = waits.args(["snapshot", "--wait", "--name", "later", &disk]).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
    std::thread::sleep(Duration::from_millis(500));
    ensure!(waits.try_wait()?.is_none(), "--wait does not wait");
    away(false)?;
    ensure!(waits.wait()?.success(), "the snapshot that has waited");
    let names = fs::read_dir(&dir)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect::<Result<Vec<_>>>()?;
    ensure!(names.len() == 2 && names.contains(&"known@later".to_owned()), "refused commands had effects: {names:?}");
    ensure!(c.status(0)?["settings"]["lease"] == lease, "a refused setting was applied");
    Ok(())
}

#[test]
fn commands_end_without_a_lun() -> Result {
    let (c, cable) = alone("commands")?;
    let cut = |is_cut: bool| {
        if is_cut {
            cable.cut()
        } else {
            cable.heal()
        }
        Ok(())
    };
    commands_end(&c, &cut)?;
    c.finish()
}

/// Regression test: a write of this host that had waited for the LUN and was never sent ended its membership.
#[test]
fn a_lun_that_comes_and_goes_stops_no_host() -> Result {
    let (c, cable) = alone("flaps")?;
    let is = |state: &str| c.status(0).is_ok_and(|status| status["state"] == state);
    for _ in 0..4 {
        cable.cut();
        wait_until("its lease ends", Duration::from_mins(1), || is("paused"))?;
        cable.heal();
        wait_until("it has a lease again", Duration::from_mins(1), || is("member"))?;
        std::thread::sleep(Duration::from_secs(1));
    }
    fs::write(c.path(0, "new"), "new")?;
    File::open(c.path(0, "new"))?.sync_all()?;
    c.finish()
}

/// A server that keeps its connections and does not reply.
#[test]
fn commands_end_if_the_server_hangs() -> Result {
    let c = Cluster::with("hangs", Setup { hosts: 1, ..Setup::default() })?;
    fs::write(c.path(0, "known"), "known")?;
    let server = Pid::from_raw(c.server.as_ref().context("a server")?.pid()).context("a process")?;
    let stop = |is_stopped: bool| Ok(kill_process(server, if is_stopped { Signal::STOP } else { Signal::CONT })?);
    let done = commands_end(&c, &stop);
    stop(false)?;
    done.and_then(|()| c.finish())
}

/// The daemon does not know yet that the LUN is away, so the command begins.
#[test]
fn a_command_that_the_outage_meets_says_why_it_waits() -> Result {
    let c = Cluster::with("meets", Setup { hosts: 1, ..Setup::default() })?;
    fs::write(c.path(0, "disk"), vec![1; 8192])?;
    let (server, log) = (Pid::from_raw(c.server.as_ref().context("a server")?.pid()).context("a process")?, c.dir.join("said"));
    let mut snapshot = std::process::Command::new(luna_tests::luna_bin());
    snapshot.args(["snapshot", "--wait"]).arg(c.path(0, "disk")).stderr(fs::File::create(&log)?);
    kill_process(server, Signal::STOP)?;
    let mut snapshot = snapshot.spawn()?;
    let said =
        wait_until("it says so", Duration::from_secs(25), || fs::read_to_string(&log).is_ok_and(|text| text.contains("waiting for it")));
    kill_process(server, Signal::CONT)?;
    ensure!(snapshot.wait()?.success(), "{}", fs::read_to_string(&log)?);
    said.and_then(|()| c.finish())
}
