//! Faults other than the failure of a single host: lost connections, restarted targets, several or all hosts at once.
//!
//! After each fault, all synced changes are there on every host, and `fsck -n` finds nothing. The longest delay of the surviving hosts
//! is printed.

use anyhow::{Context, anyhow, ensure};
use luna_tests::{
    Cluster, Host, Kind, Result, Server, Setup, io,
    load::{HostPrograms, SyncedSteps, longest_pause},
    wait_until,
};
use rustix::process::Signal;
use std::{
    fs,
    os::unix::fs::{FileExt, MetadataExt},
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant},
};

#[test]
fn two_of_three_at_once() -> Result {
    let c = Cluster::new("two")?;
    let programs = HostPrograms::new(&c)?;
    let begun = programs.during(|| {
        c.signal(1, Signal::KILL)?;
        c.signal(2, Signal::KILL)?;
        let begun = Instant::now();
        programs.wait_for_progress(&[0], Duration::from_secs(30))?;
        Ok(begun)
    })?;
    println!("two of three killed: the third went on after at most {} ms", begun.elapsed().as_millis());
    c.remount(1)?;
    c.remount(2)?;
    programs.check()?;
    c.finish()
}

#[test]
fn all_at_once_and_a_cold_mount() -> Result {
    let c = Cluster::new("all")?;
    let programs = HostPrograms::new(&c)?;
    programs.during(|| (0..3).try_for_each(|n| c.signal(n, Signal::KILL)))?;
    (0..3).try_for_each(|n| c.remount(n))?;
    programs.check()?;
    c.finish()
}

/// The target is stopped for a second, three times, under load. No host may be evicted, and no program may see an error.
#[test]
fn a_target_restarted_under_load() -> Result {
    let mut c = Cluster::new("restart")?;
    fs::create_dir(c.path(0, "d"))?;
    for round in 0..3 {
        // Before any program waits in a mount: see `Server::start_late`.
        c.target_away(Duration::from_secs(1))?;
        let stop = AtomicBool::new(false);
        std::thread::scope(|scope| -> Result {
            let rescue = c.rescue();
            let work = |host: &Host| {
                let (dir, stop, who) = (host.path("d"), &stop, format!("{}-{round}", host.name));
                let synced = SyncedSteps::default();
                scope.spawn(move || {
                    synced.try_work(&dir, &who, stop)?;
                    synced.check(&dir, &who)
                })
            };
            let workers: Vec<_> = c.hosts.iter().map(work).collect();
            // longer than the target is away, and until every host has finished a step after that
            std::thread::sleep(Duration::from_secs(2));
            let steps = |host: &Host| host.path("d").join(format!("{}-{round}-1", host.name)).exists();
            let progress = wait_until("all hosts make progress", Duration::from_mins(1), || c.hosts.iter().all(steps));
            stop.store(true, Ordering::SeqCst);
            for worker in workers {
                worker.join().map_err(|_| anyhow!("a worker panicked"))??;
            }
            rescue.disarm();
            progress.with_context(|| format!("round {round}"))
        })?;
        for n in 0..3 {
            let s = c.status(n)?;
            ensure!(s["state"] == "member" && s["members"].as_array().is_some_and(|m| m.len() == 3), "round {round}: {s}");
            for host in &c.hosts {
                ensure!(c.path(n, format!("d/{}-{round}-1", host.name)).exists(), "round {round}: host {n} does not see {}", host.name);
            }
        }
    }
    c.finish()
}

/// `luna serve` ends the writes of a broken connection, so the host may write its register again, and need not withdraw.
#[test]
fn a_connection_breaks_during_a_write_of_the_paxos_register() -> Result {
    let mut c = Cluster::without_volume("register", Setup { hosts: 1, ..Setup::default() })?;
    c.mkfs()?;
    let mut block = luna_format::Block::zeroed();
    fs::File::open(c.lun_file())?.read_exact_at(&mut block.0, 0)?;
    let (_, _, superblock) = luna_format::superblock::read(&block, 0)?;
    c.add_host()?;
    let cable = c.own_cable(0)?;
    c.mount(0)?;
    cable.break_at_write(superblock.px_start * luna_format::BLOCK_U64);
    c.luna(&["tune", &c.hosts[0].dir.display().to_string(), "failover=100s"])?.ok("luna tune")?;
    ensure!(!cable.waits_for_write(), "the register of slot 0 was not written");
    fs::write(c.path(0, "afterwards"), "x")?;
    c.finish()
}

/// One host loses its connection to the target for two seconds: it waits and continues, and no host is evicted. Then it loses the
/// connection for longer than the lease: the others recover it, its programs get an error, and it can be unmounted and mounted again.
#[test]
fn one_host_loses_its_connection_to_the_target() -> Result {
    let mut c = Cluster::with("cable", Setup { hosts: 2, ..Setup::default() })?;
    c.add_host()?;
    let cable = c.own_cable(2)?;
    c.mount(2)?;
    let programs = HostPrograms::new(&c)?;
    let other = io::direct(&c.path(0, "other"))?;
    other.write_all_at(io::Aligned::pattern(4096, 1).bytes(), 0)?;
    let pausing = AtomicBool::new(false);
    let longest = std::thread::scope(|scope| {
        let writer = scope.spawn(|| longest_pause(&other, &pausing));
        let result = programs.during(|| {
            cable.cut();
            std::thread::sleep(Duration::from_secs(2));
            cable.heal();
            programs.wait_for_progress(&[2], Duration::from_secs(20))?;
            ensure!(c.members(0) == Some(3), "a host was evicted after two seconds");
            cable.cut();
            wait_until("the host without the LUN is evicted", Duration::from_secs(40), || c.members(0) == Some(2))?;
            programs.wait_for_progress(&[0], Duration::from_secs(20))?;
            cable.heal();
            wait_until("the host knows that it was evicted", Duration::from_secs(30), || c.is_in(2, "withdrawn"))
        });
        pausing.store(true, Ordering::SeqCst);
        result?;
        writer.join().map_err(|_| anyhow!("the writer panicked"))?.context("a write on a host that kept its connection")
    })?;
    println!("one host disconnected: longest unrelated write of another host {} ms", longest.as_millis());
    drop(other);
    c.umount(2)?;
    c.mount(2)?;
    programs.check()?;
    c.finish()
}

/// A host is stopped for longer than its network connections survive, but for less than the lease. The others wait for its locks, no
/// host is evicted, and its programs only see a delay.
#[test]
fn a_stop_shorter_than_the_lease() -> Result {
    let c = Cluster::new("stop")?;
    let programs = HostPrograms::new(&c)?;
    programs.during(|| {
        c.signal(2, Signal::STOP)?;
        std::thread::sleep(Duration::from_millis(6500));
        c.signal(2, Signal::CONT)?;
        programs.wait_for_progress(&[0, 1, 2], Duration::from_secs(30))
    })?;
    for n in 0..3 {
        let s = c.status(n)?;
        ensure!(s["epoch"] == c.status(0)?["epoch"] && s["members"].as_array().is_some_and(|m| m.len() == 3), "host {n}: {s}");
        ensure!(s["members"].as_array().is_some_and(|m| m.iter().all(|m| m["incarnation"] == 1)), "a host was evicted: {s}");
    }
    programs.check()?;
    c.finish()
}

/// The server comes back with another LUN at the same address. Nothing may be written to that one.
#[test]
fn another_lun_at_the_same_address_is_left_alone() -> Result {
    let mut c = Cluster::with("address", Setup { hosts: 1, ..Setup::default() })?;
    let (socket, log, other) = (c.dir.join("lun.sock"), c.dir.join("serve.log"), c.dir.join("other.img"));
    fs::File::create(&other)?.set_len(fs::metadata(c.lun_file())?.len())?;
    fs::write(c.path(0, "data"), vec![1; 1 << 20])?;
    let file = fs::File::options().write(true).open(c.path(0, "data"))?;
    file.sync_all()?;
    let right = Server::start_late(&c.lun_file(), &socket, &log, Duration::from_secs(6), "")?;
    c.server = None;
    let mut wrong = Server::start(Kind::Luna, &other, &socket, &log, "")?;
    std::thread::scope(|scope| -> Result {
        let rescue = c.rescue();
        let writer = scope.spawn(|| file.write_all_at(&vec![2; 1 << 20], 0).and_then(|()| file.sync_all()));
        std::thread::sleep(Duration::from_secs(4));
        ensure!(!writer.is_finished(), "a write ended without the LUN");
        wrong.kill();
        writer.join().map_err(|_| anyhow!("a thread panicked"))??;
        rescue.disarm();
        Ok(())
    })?;
    drop(file);
    ensure!(fs::metadata(&other)?.blocks() == 0, "the other LUN was written");
    c.server = Some(right);
    ensure!(fs::read(c.path(0, "data"))? == vec![2; 1 << 20], "the write is missing");
    c.finish()
}
