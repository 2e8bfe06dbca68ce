//! A host is killed, or is stopped and continues later: the target must reject its writes, and the others must continue.
//!
//! Times are printed, not checked, because they depend on the load of the machine.

use anyhow::ensure;
use luna_format::cluster::{Beat, read_beat, seal_beat};
use luna_format::{BLOCK_U64, Block};
use luna_tests::{
    Cluster, Kind, Result, Server, Setup, io,
    load::{SyncedSteps, kill_while_writing},
    run, tool, wait_until,
};
use rustix::process::Signal;
use std::{
    fs,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    time::Duration,
};

/// Kills a host (kill -9) during writes, renames, allocations and removals. The others continue in the same directory, and no synced
/// change is lost.
fn killed_while_writing(name: &str, kind: Kind) -> Result {
    let c = Cluster::with(name, Setup { kind, ..Setup::default() })?;
    fs::create_dir(c.path(0, "d"))?;
    let (synced, other) = (SyncedSteps::new(), io::direct(&c.path(0, "other"))?);
    other.write_all_at(io::Aligned::pattern(4096, 1).bytes(), 0)?;
    let delays = kill_while_writing(&c, None, "c", &synced, &other)?;
    println!(
        "{name}: first write in the victim's directory after {} ms; longest unrelated write {} ms",
        delays.first.as_millis(),
        delays.longest.as_millis()
    );
    synced.check(&c.path(1, "d"), "c")?;
    drop(other);
    c.remount(2)?;
    synced.check(&c.path(2, "d"), "c")?;
    c.finish()
}

#[test]
fn killed_while_writing_at_a_target_that_fences() -> Result {
    let c = Cluster::new("rung")?;
    for n in 0..3 {
        ensure!(c.status(n)?["rung"]["name"] == "target", "the status must show that `luna serve` fences: {}", c.status(n)?["rung"]);
    }
    c.finish()?;
    killed_while_writing("kt", Kind::Luna)
}

/// There, every incarnation has its own export. The export of the failed host is deleted.
#[test]
fn killed_while_writing_at_a_storage_daemon() -> Result {
    let c = Cluster::with("qrung", Setup { kind: Kind::StorageDaemon, hosts: 2, ..Setup::default() })?;
    ensure!(c.status(1)?["rung"]["name"] == "target", "the status must show the fencing method: {}", c.status(1)?["rung"]);
    c.finish()?;
    killed_while_writing("kq", Kind::StorageDaemon)
}

#[test]
fn killed_while_writing_at_a_target_without_fencing() -> Result {
    killed_while_writing("kl", Kind::Nbdkit)
}

/// A file system of 1 MiB.
struct SmallDisk(PathBuf);

impl SmallDisk {
    fn new(dir: &Path) -> Result<Self> {
        fs::create_dir_all(dir)?;
        tool("mount", &["-t", "tmpfs", "-o", "size=1m", "luna-test", &dir.display().to_string()])?;
        Ok(Self(dir.into()))
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = run("umount", &["--lazy", &self.0.display().to_string()]);
    }
}

/// The disk of the server is full, which is usual for a sparse LUN. It must store fences all the same, also after a restart.
#[test]
fn a_server_on_a_full_disk_stores_fences() -> Result {
    let dir = tempfile::TempDir::with_prefix("lt-fullfence-")?.keep();
    let small = SmallDisk::new(&dir.join("small"))?;
    let disk = small.0.join("disk");
    fs::File::create(&disk)?.set_len(512 << 10)?;
    let start = || Server::start(Kind::LunaVolatile, &disk, &dir.join("sock"), &dir.join("log"), "");
    let server = start()?;
    ensure!(fs::write(small.0.join("other"), vec![1u8; 2 << 20]).is_err(), "the disk is not full");
    for host in ["host-a", "host-b"] {
        server.control(&format!("fence {host} 1"))?;
    }
    drop(server);
    let server = start()?;
    server.control("fence host-c 1")?;
    let stored = fs::read_to_string(small.0.join("disk.fence"))?;
    ensure!(stored == "host-a 2\nhost-b 2\nhost-c 2\n", "stored: {stored}");
    drop((server, small));
    fs::remove_dir_all(&dir)?;
    Ok(())
}

#[test]
fn a_fenced_host_writes_nothing() -> Result {
    stop_and_continue("zombie", Kind::Luna)
}

#[test]
fn a_fenced_host_writes_nothing_at_a_storage_daemon() -> Result {
    stop_and_continue("zombieq", Kind::StorageDaemon)
}

/// A host is stopped beyond its lease and continues. Its writes in flight do not reach the disk, its programs get an error, and it can
/// be mounted again.
fn stop_and_continue(name: &str, kind: Kind) -> Result {
    let mut c = Cluster::with(name, Setup { kind, ..Setup::default() })?;
    c.evict_after_lease()?;
    for n in 0..3 {
        io::direct(&c.path(n, "f"))?.write_all_at(io::Aligned::pattern(65536, n as u64).bytes(), 0)?;
    }
    let (stop, failed) = (AtomicBool::new(false), AtomicBool::new(false));
    std::thread::scope(|scope| -> Result {
        let rescue = c.rescue();
        let victim = io::direct(&c.path(2, "f"))?;
        let (stop, failed) = (&stop, &failed);
        for thread in 0..4u64 {
            let victim = victim.try_clone()?;
            scope.spawn(move || {
                let block = io::Aligned::pattern(4096, 99);
                while !stop.load(Ordering::SeqCst) {
                    if victim.write_all_at(block.bytes(), thread * 4096).is_err() {
                        failed.store(true, Ordering::SeqCst);
                        return;
                    }
                }
            });
        }
        std::thread::sleep(Duration::from_millis(300));
        c.signal(2, Signal::STOP)?;
        let evicted = wait_until("the stopped host is evicted", Duration::from_mins(1), || c.members(0) == Some(2));
        // The other hosts have the locks of the file now.
        let ours = io::direct(&c.path(0, "f")).and_then(|f| Ok(f.write_all_at(io::Aligned::pattern(65536, 7).bytes(), 0)?));
        c.signal(2, Signal::CONT)?;
        evicted?;
        ours?;
        let heard = wait_until("its programs get an error", Duration::from_secs(30), || failed.load(Ordering::SeqCst));
        stop.store(true, Ordering::SeqCst);
        heard?;
        rescue.disarm();
        Ok(())
    })?;
    io::expect(&io::direct(&c.path(1, "f"))?, 0, 65536, 7, "a write of a fenced host reached the disk")?;
    c.kill(2)?;
    c.mount(2)?;
    io::expect(&io::direct(&c.path(2, "f"))?, 0, 65536, 7, "after the new mount of the host")?;
    c.finish()
}

/// The target is stopped for longer than the lease. Programs wait, continue when the target is back, and lose nothing.
#[test]
fn a_lease_lost_with_the_target_comes_back_with_it() -> Result {
    let mut c = Cluster::with("away", Setup { hosts: 2, ..Setup::default() })?;
    let files = [io::direct(&c.path(0, "a"))?, io::direct(&c.path(1, "b"))?];
    for file in &files {
        file.write_all_at(io::Aligned::pattern(4096, 1).bytes(), 0)?;
        file.sync_all()?;
    }
    // Longer than the lease of 12 s with its margin of 4 s.
    c.target_away(Duration::from_secs(14))?;
    let written = AtomicU64::new(0);
    std::thread::scope(|scope| -> Result {
        let rescue = c.rescue();
        for file in &files {
            let written = &written;
            scope.spawn(move || {
                if file.write_all_at(io::Aligned::pattern(4096, 2).bytes(), 0).is_ok() && file.sync_all().is_ok() {
                    written.fetch_add(1, Ordering::SeqCst);
                }
            });
        }
        std::thread::sleep(Duration::from_secs(11));
        for n in 0..2 {
            let state = c.ask_status(n)?.fields.state;
            ensure!(state.as_str() == "paused", "host {n} without a lease is {state}");
        }
        ensure!(written.load(Ordering::SeqCst) == 0, "a write completed without a target");
        wait_until("both hosts continue", Duration::from_secs(40), || written.load(Ordering::SeqCst) == 2)?;
        rescue.disarm();
        Ok(())
    })?;
    for (n, file) in files.iter().enumerate() {
        io::expect(file, 0, 4096, 2, "after the pause")?;
        ensure!(c.status(n)?["state"] == "member", "host {n} is a member again: {}", c.status(n)?["state"]);
    }
    drop(files);
    c.finish()
}

/// The lease is the only fencing method. When an evicted host continues and reads its eviction, it reports that none of its requests is
/// in flight. So the others need not wait for its lease.
#[test]
fn a_host_that_reads_its_eviction_reports_that_it_is_drained() -> Result {
    let c = Cluster::with("drained", Setup { kind: Kind::Nbdkit, hosts: 2, ..Setup::default() })?;
    fs::write(c.path(1, "f"), "promised")?;
    fs::File::open(c.path(1, "f"))?.sync_all()?;
    c.signal(1, Signal::STOP)?;
    let evicted = wait_until("the stopped host is evicted", Duration::from_secs(30), || c.members_in(0, "member") == 1);
    c.signal(1, Signal::CONT)?;
    evicted?;
    ensure!(fs::read_to_string(c.path(0, "f"))? == "promised");
    let log = fs::read_to_string(c.dir.join("host-a.log"))?;
    ensure!(log.contains("FENCED slot 1 incarnation 1 by slot 0: Acknowledged"), "the others waited: {log}");
    c.umount(1)?;
    c.mount(1)?;
    ensure!(fs::read_to_string(c.path(1, "f"))? == "promised");
    c.finish()
}

/// A virtual machine was copied with its memory, and the copy writes the heartbeat of the original. One of them must stop, and its programs get
/// errors. Regression test: neither noticed the other.
#[test]
fn a_host_stops_when_its_copy_writes_heartbeats() -> Result {
    let c = Cluster::with("copied", Setup { hosts: 2, ..Setup::default() })?;
    fs::write(c.path(1, "f"), "promised")?;
    fs::File::open(c.path(1, "f"))?.sync_all()?;
    let lun = fs::File::options().read(true).write(true).open(c.lun_file())?;
    let mut block = Block::zeroed();
    lun.read_exact_at(&mut block.0, 0)?;
    let (volume, _, sb) = luna_format::superblock::read(&block, 0)?;
    let at = sb.beat_start + 1;
    wait_until("the host stops", Duration::from_secs(20), || {
        // between the read and the write of the host, this one is lost
        let written = lun.read_exact_at(&mut block.0, at * BLOCK_U64).is_ok_and(|()| {
            let beat = read_beat(&block, volume, at, 1).ok().flatten();
            beat.is_some_and(|b| {
                lun.write_all_at(&seal_beat(&Beat { sent_ms: b.sent_ms + 300, ..b }, volume, at, 1).0, at * BLOCK_U64).is_ok()
            })
        });
        written && c.is_in(1, "withdrawn")
    })?;
    let status = c.luna(&["status", &c.hosts[1].dir.display().to_string()])?.out;
    ensure!(status.contains("another copy of this host"), "the status does not say why: {status}");
    ensure!(fs::write(c.path(1, "g"), "x").is_err(), "its programs continue");
    ensure!(fs::read_to_string(c.path(0, "f"))? == "promised");
    c.umount(1)?;
    c.mount(1)?;
    c.finish()
}

/// No fencing method works, because the program of the administrator fails. Locks of the failed host stay blocked, everything else
/// continues, and the log shows the problem. An operator confirmation ends it.
#[test]
fn without_a_fence_only_locks_of_the_failed_host_are_blocked() -> Result {
    let c = Cluster::with("nofence", Setup { kind: Kind::Nbdkit, options: "fence_cmd=/bin/false", hosts: 2, ..Setup::default() })?;
    fs::create_dir(c.path(1, "d"))?;
    fs::write(c.path(1, "d/f"), "promised")?;
    fs::File::open(c.path(1, "d/f"))?.sync_all()?;
    let mine = io::direct(&c.path(0, "mine"))?;
    mine.write_all_at(io::Aligned::pattern(4096, 1).bytes(), 0)?;
    let dir = c.hosts[0].dir.display().to_string();
    let early = c.luna(&["confirm-dead", &dir, "1", "--yes"])?;
    ensure!(early.code != 0 && early.err.contains("no host is waiting to be fenced"), "{early:?}");
    c.signal(1, Signal::KILL)?;
    let (found, blocked) = (AtomicBool::new(false), c.path(0, "d/f"));
    std::thread::scope(|scope| -> Result {
        let rescue = c.rescue();
        let found = &found;
        scope.spawn(move || found.store(fs::read_to_string(blocked).is_ok_and(|t| t == "promised"), Ordering::SeqCst));
        wait_until("the host is evicted", Duration::from_secs(20), || c.members_in(0, "evicted") > 0)?;
        for n in 0..20 {
            mine.write_all_at(io::Aligned::pattern(4096, n).bytes(), 0)?;
            mine.sync_all()?;
            std::thread::sleep(Duration::from_millis(50));
        }
        ensure!(!found.load(Ordering::SeqCst), "a lock of the failed host was granted without a fence");
        let log = fs::read_to_string(c.dir.join("host-a.log"))?;
        ensure!(log.contains("its locks stay blocked"), "the log does not show the problem: {log}");
        let advice = c.luna(&["status", &dir])?;
        ensure!(advice.out.contains(&format!("luna confirm-dead {dir} 1 --yes")), "the status does not say what to do: {advice:?}");
        let said = c.luna(&["confirm-dead", &dir, "1", "--yes"])?;
        ensure!(said.code == 0 && said.out.contains("counts as fenced"), "{said:?}");
        wait_until("the lock is granted after the operator confirmation", Duration::from_secs(20), || found.load(Ordering::SeqCst))?;
        rescue.disarm();
        Ok(())
    })?;
    drop(mine);
    c.remount(1)?;
    c.finish()
}
