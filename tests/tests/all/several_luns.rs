//! A volume over several LUNs: LUNs are added, replaced and removed while hosts write, fail, or lose a LUN.

use anyhow::{Context, ensure};
use luna_tests::{Cluster, Kind, Result, Server, Setup, io, load::HostPrograms, luna_bin, tool, wait_until};
use serde_json::Value;
use std::{
    collections::BTreeMap,
    fs::{self, File},
    os::unix::fs::{FileExt, MetadataExt},
    path::Path,
    process::Command,
    sync::Mutex,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

const GIB: u64 = 1 << 30;
const LIMIT: Duration = Duration::from_mins(5);

fn small() -> Setup {
    Setup { bytes: 2 * GIB, slots: 4, time_limit: Duration::from_secs(700), ..Setup::default() }
}

/// Serves another LUN.
pub(crate) fn lun(c: &Cluster, name: &str, bytes: u64, kind: Kind, delay: &str) -> Result<Server> {
    let file = c.dir.join(format!("{name}.img"));
    File::create(&file)?.set_len(bytes)?;
    Server::start(kind, &file, &c.dir.join(format!("{name}.sock")), &c.dir.join(format!("{name}.log")), delay)
}

/// Runs `luna volume` on host `n`.
pub(crate) fn volume(c: &Cluster, n: usize, command: &str, more: &[&str]) -> Result<Value> {
    let dir = c.hosts[n].dir.display().to_string();
    let out = c.luna(&[&["volume", command, &dir, "--json"], more].concat())?.ok("luna volume")?.out;
    serde_json::from_str(&out).with_context(|| format!("no JSON: {out}"))
}

fn refusal(c: &Cluster, command: &str, more: &[&str]) -> Result<String> {
    let out = c.luna(&[&["volume", command, &c.hosts[0].dir.display().to_string()], more].concat())?;
    ensure!(out.code != 0, "luna volume {command} {more:?} succeeded: {}", out.out);
    Ok(out.err)
}

fn size(dir: &Path) -> u64 {
    rustix::fs::statvfs(dir).map_or(0, |v| v.f_blocks * v.f_frsize)
}

/// A program that overwrites blocks of one file, and knows what each one must have.
#[derive(Default)]
struct Disk {
    /// By block: the last seed whose write was acknowledged, and the one after it, whose result is not known.
    blocks: Mutex<BTreeMap<u64, (u64, Option<u64>)>>,
}

const BLOCKS: u64 = 20_000;

impl Disk {
    /// Writes until `stop`, or until an error.
    fn write(&self, path: &Path, stop: &AtomicBool) {
        let (Ok(file), mut rng) = (io::direct(path), fastrand::Rng::new()) else { return };
        while !stop.load(Ordering::SeqCst) {
            let (block, seed) = (rng.u64(..BLOCKS), rng.u64(..));
            let Ok(mut blocks) = self.blocks.lock() else { return };
            let old = blocks.get(&block).map_or(0, |b| b.0);
            blocks.insert(block, (old, Some(seed)));
            drop(blocks);
            if file.write_all_at(io::Aligned::pattern(4096, seed).bytes(), block * 4096).is_err() {
                return;
            }
            self.blocks.lock().expect("no panic").insert(block, (seed, None));
        }
    }

    fn check(&self, path: &Path) -> Result {
        let file = io::direct(path)?;
        for (block, (seed, unknown)) in self.blocks.lock().expect("no panic").iter_mut() {
            let has = |seed: u64| io::expect(&file, block * 4096, 4096, seed, "a block");
            match unknown.take() {
                Some(new) if has(new).is_ok() => *seed = new,
                _ if *seed == 0 => {}
                _ => has(*seed).with_context(|| format!("block {block} of {}", path.display()))?,
            }
        }
        Ok(())
    }
}

/// The host that copies is killed ten times in one move to another LUN. Two other hosts write meanwhile.
#[test]
fn another_host_goes_on_when_the_one_that_copies_is_killed() -> Result {
    let mut c = Cluster::with("mover", small())?;
    let new = lun(&c, "new", 2 * GIB, Kind::Luna, "")?;
    let disks: Vec<Disk> = c.hosts.iter().map(|_| Disk::default()).collect();
    let path = |c: &Cluster, n: usize| c.path(n, format!("disk{n}"));
    for n in 0..3 {
        // overwrites of written blocks need no change of metadata, which only a sync makes durable
        fs::write(path(&c, n), vec![0; (BLOCKS * 4096) as usize])?;
        File::open(path(&c, n))?.sync_all()?;
    }
    // something to copy
    fs::write(c.path(0, "large"), vec![7; 600 << 20])?;
    File::open(c.path(0, "large"))?.sync_all()?;
    let state = volume(&c, 1, "replace", &["--background", "0", &new.lun])?;
    ensure!(state["moving"] == true, "{state}");
    for round in 0..10 {
        let stop = AtomicBool::new(false);
        let victim = std::thread::scope(|scope| -> Result<Option<usize>> {
            let rescue = c.rescue();
            for (n, disk) in disks.iter().enumerate() {
                let (path, stop) = (path(&c, n), &stop);
                scope.spawn(move || disk.write(&path, stop));
            }
            let mut victim = None;
            wait_until("a host copies", LIMIT, || {
                let copies = |n: &usize| volume(&c, *n, "status", &[]).is_ok_and(|s| s["copies_here"] == true);
                victim = (0..3).find(copies);
                victim.is_some() || volume(&c, 0, "status", &[]).is_ok_and(|s| s["moving"] == false)
            })?;
            std::thread::sleep(Duration::from_millis(fastrand::u64(..400)));
            if let Some(n) = victim {
                println!("round {round}: host {n} copies and is killed");
                c.signal(n, rustix::process::Signal::KILL)?;
            }
            std::thread::sleep(Duration::from_millis(300));
            stop.store(true, Ordering::SeqCst);
            rescue.disarm();
            Ok(victim)
        })?;
        if let Some(n) = victim {
            c.remove_mount(n)?;
            c.mount(n)?;
        }
        for (n, disk) in disks.iter().enumerate() {
            disk.check(&path(&c, n)).with_context(|| format!("round {round}"))?;
        }
    }
    wait_until("everything has moved", LIMIT, || volume(&c, 0, "status", &[]).is_ok_and(|s| s["moving"] == false))?;
    let state = volume(&c, 2, "status", &[])?;
    ensure!(state["luns"].as_array().is_some_and(|l| l.len() == 1 && l[0]["lun"] == new.lun), "{state}");
    // nothing may come from the old LUN any more
    if let Some(mut old) = c.server.take() {
        old.kill();
    }
    c.server = Some(new);
    for (n, disk) in disks.iter().enumerate() {
        for reader in 0..3 {
            disk.check(&c.path(reader, format!("disk{n}")))?;
        }
    }
    ensure!(fs::read(c.path(1, "large"))? == vec![7; 600 << 20], "the large file has changed");
    c.finish()
}

/// The host that adds or removes a LUN is killed after various times. Afterwards the command can be repeated, and no space is missing.
#[test]
fn a_host_is_killed_at_each_step_of_add_and_remove() -> Result {
    let c = Cluster::with("steps", small())?;
    let more = lun(&c, "more", 2 * GIB, Kind::Luna, "")?;
    let before = size(&c.hosts[0].dir);
    fs::write(c.path(0, "file"), vec![3; 100 << 20])?;
    let settled = |c: &Cluster| {
        wait_until("nothing moves", LIMIT, || {
            let is_new = |s: &Value| s["luns"].as_array().is_some_and(|l| l.iter().any(|l| l["state"] == "new"));
            volume(c, 0, "status", &[]).is_ok_and(|s| s["moving"] != true && !is_new(&s))
        })
    };
    for round in 0..12_u64 {
        let (command, args): (_, &[&str]) = if round % 2 == 0 { ("add", &[&more.lun]) } else { ("remove", &["--background", &more.lun]) };
        let has = |c: &Cluster| -> Result<bool> {
            Ok(volume(c, 0, "status", &[])?["luns"].as_array().is_some_and(|l| l.iter().any(|l| l["lun"] == more.lun)))
        };
        std::thread::scope(|scope| -> Result {
            let work = scope.spawn(|| volume(&c, 1, command, args));
            std::thread::sleep(Duration::from_millis(round / 2 * 60 + fastrand::u64(..60)));
            c.signal(1, rustix::process::Signal::KILL)?;
            println!("round {round}, {command}: {:?}", work.join().map(|r| r.map(drop).map_err(|e| e.to_string())));
            Ok(())
        })?;
        c.remove_mount(1)?;
        c.mount(1)?;
        settled(&c)?;
        if has(&c)? != (command == "add") {
            volume(&c, 2, command, args)?;
            settled(&c)?;
        } else if command == "add" {
            // the killed host may have been about to use the new space
            c.luna(&["grow", &c.hosts[2].dir.display().to_string()])?.ok("luna grow")?;
        }
        let (now, wanted) = (size(&c.hosts[0].dir), if command == "add" { before + 2 * GIB } else { before });
        ensure!(now + (64 << 20) > wanted && now <= wanted, "round {round}, {command}: {now} bytes of {wanted}");
        ensure!(fs::read(c.path(2, "file"))? == vec![3; 100 << 20], "round {round}: the file has changed");
    }
    c.finish()
}

/// The old array is slow, and the new one is away for some seconds.
#[test]
fn the_new_array_is_away_during_a_move() -> Result {
    let mut c = Cluster::with("away", Setup { delay: "1ms,2ms", ..small() })?;
    let mut new = lun(&c, "new", 2 * GIB, Kind::Luna, "")?;
    fs::write(c.path(0, "large"), vec![9; 300 << 20])?;
    let programs = HostPrograms::new(&c)?;
    let address = new.lun.clone();
    let new = programs.during(|| {
        volume(&c, 0, "replace", &["--background", "0", &address])?;
        programs.wait_for_progress(&[0, 1, 2], LIMIT)?;
        let (image, socket, log) = (c.dir.join("new.img"), c.dir.join("new.sock"), c.dir.join("new.log"));
        let next = Server::start_late(&image, &socket, &log, Duration::from_secs(5), "")?;
        new.kill();
        programs.wait_for_progress(&[0, 1, 2], LIMIT)?;
        Ok(next)
    })?;
    wait_until("everything has moved", LIMIT, || volume(&c, 0, "status", &[]).is_ok_and(|s| s["moving"] == false))?;
    programs.check()?;
    ensure!(fs::read(c.path(1, "large"))? == vec![9; 300 << 20], "the large file has changed");
    c.server = Some(new);
    c.finish()
}

/// One LUN of two loses power while everything moves to it. What was synced is there when the hosts have mounted again.
#[test]
fn one_of_two_luns_loses_power() -> Result {
    let mut c = Cluster::with("power", small())?;
    let new = lun(&c, "new", 2 * GIB, Kind::LunaVolatile, "")?;
    fs::write(c.path(0, "large"), vec![9; 300 << 20])?;
    File::open(c.path(0, "large"))?.sync_all()?;
    volume(&c, 0, "replace", &["--background", "0", &new.lun])?;
    for round in 0..4 {
        let programs = HostPrograms::new(&c)?;
        programs.during(|| {
            std::thread::sleep(Duration::from_millis(fastrand::u64(..1500)));
            println!("round {round}: {}", new.power_cut(round)?);
            // a host leaves when it finds out that its writes are lost; this would take longer for one that writes little
            (0..3).try_for_each(|n| c.signal(n, rustix::process::Signal::KILL))
        })?;
        for n in 0..3 {
            c.remove_mount(n)?;
        }
        for n in 0..3 {
            c.mount(n)?;
        }
        programs.check().with_context(|| format!("round {round}"))?;
        fs::rename(c.path(0, "d"), c.path(0, format!("d{round}")))?;
    }
    wait_until("everything has moved", LIMIT, || volume(&c, 0, "status", &[]).is_ok_and(|s| s["moving"] == false))?;
    ensure!(fs::read(c.path(1, "large"))? == vec![9; 300 << 20], "the large file has changed");
    c.server = Some(new);
    c.finish()
}

/// The second host is in a container that does not see the directory of the new LUN.
#[test]
fn a_volume_stays_as_it_is_if_a_host_does_not_see_the_new_lun() -> Result {
    let mut c = Cluster::with("unseen", Setup { hosts: 1, ..small() })?;
    let hidden = c.dir.join("hidden");
    fs::create_dir(&hidden)?;
    let new = lun(&c, "hidden/new", 2 * GIB, Kind::Luna, "")?;
    c.add_host()?;
    let mount = c.mount_command(1, "host-b");
    let mut contained = Command::new("unshare");
    contained.args(["--mount", "--propagation", "private", "sh", "-c"]);
    contained.arg(format!("{}; mount -t tmpfs none \"$0\" && exec \"$@\"", luna_tests::DROP_MOUNT_COPIES));
    contained.arg(&hidden).arg(mount.get_program()).args(mount.get_args());
    c.command(&mut contained)?.ok("mount in a container")?;
    let namespace = format!("--mount=/proc/{}/ns/mnt", c.daemon_pid(1)?);
    let dump = || Ok::<_, anyhow::Error>(c.luna(&["dump", &c.lun(), "superblock"])?.ok("dump")?.out);
    let before = dump()?;
    let refused = refusal(&c, "replace", &["0", &new.lun]);
    let after = dump()?;
    let (luna, dir) = (luna_bin().display().to_string(), c.hosts[1].dir.display().to_string());
    tool("nsenter", &[&namespace, &luna, "umount", &dir])?;
    let error = refused?;
    ensure!(error.contains("host-b does not see"), "{error}");
    ensure!(after == before, "the superblock has changed");
    c.luna(&["mkfs", "--yes", &new.lun])?.ok("the refused LUN is free for others")?;
    c.finish()
}

/// The addresses of two LUNs are exchanged, as those of block devices can be after the start of a machine.
#[test]
fn the_lun_that_leaves_is_the_one_at_the_given_address() -> Result {
    let mut c = Cluster::with("exchanged", Setup { hosts: 1, ..small() })?;
    let mut more = lun(&c, "more", 2 * GIB, Kind::Luna, "")?;
    volume(&c, 0, "add", &[&more.lun])?;
    fs::write(c.path(0, "large"), vec![9; 300 << 20])?;
    c.umount_all()?;
    more.kill();
    drop(c.server.take());
    let serve = |image: &str, socket: &str| Server::start(Kind::Luna, &c.dir.join(image), &c.dir.join(socket), &c.dir.join("new.log"), "");
    let (first, second) = (serve("lun.img", "more.sock")?, serve("more.img", "lun.sock")?);
    c.server = Some(second);
    let (address, rest) = (c.lun(), first.lun.clone());
    let mut mount = c.mount_command(0, "host-a");
    c.command(mount.arg("-o").arg(format!("lun={rest}")))?.ok("mount")?;
    let dir = c.hosts[0].dir.display().to_string();
    let plan = c.luna(&["volume", "remove", "--dry-run", &dir, &address])?.ok("dry run")?;
    ensure!(plan.out.contains(&format!("LUN 1 (2.0 GiB, {address} on this host) can be removed")), "{}", plan.out);
    let plan = volume(&c, 0, "remove", &["--dry-run", &address])?;
    ensure!(plan["chosen"]["number"] == 1 && plan["needed_bytes"].is_u64(), "{plan}");
    let state = volume(&c, 0, "remove", &[&address])?;
    ensure!(state["chosen"]["number"] == 1, "{state}");
    ensure!(state["luns"].as_array().is_some_and(|luns| luns.len() == 1 && luns[0]["lun"] == rest), "{state}");
    let told = || -> Result<Vec<String>> {
        let events: Value = serde_json::from_str(&c.luna(&["events", &dir, "--json"])?.ok("events")?.out)?;
        Ok(events["events"].as_array().into_iter().flatten().filter_map(|e| Some(e["kind"].as_str()?.to_owned())).collect())
    };
    let wanted = ["made", "joined", "lun-added", "grown", "left", "joined", "lun-leaves", "lun-left"];
    wait_until("the events tell what has happened", LIMIT, || told().is_ok_and(|told| told.len() >= wanted.len()))?;
    ensure!(told()? == wanted, "{:?}", told()?);
    drop(c.server.replace(first));
    ensure!(fs::read(c.path(0, "large"))? == vec![9; 300 << 20], "the file has changed");
    c.finish()
}

#[test]
fn unsuitable_luns_are_refused_and_nothing_changes() -> Result {
    let c = Cluster::with("refused", Setup { hosts: 2, ..small() })?;
    let dump = || Ok::<_, anyhow::Error>(c.luna(&["dump", &c.lun(), "superblock"])?.ok("dump")?.out);
    let before = dump()?;
    let unchanged = |command: &str, more: &[&str]| -> Result<String> {
        let error = refusal(&c, command, more)?;
        ensure!(dump()? == before, "the superblock has changed: luna volume {command} {more:?}");
        Ok(error)
    };
    ensure!(unchanged("add", &["/dev/typo"])?.contains("cannot find"), "no such device");
    let (tiny, other) = (lun(&c, "tiny", 8 << 20, Kind::Luna, "")?, lun(&c, "other", GIB, Kind::Luna, "")?);
    c.luna(&["mkfs", "--yes", &other.lun])?.ok("mkfs")?;
    ensure!(unchanged("add", &[&tiny.lun])?.contains("needs at least"), "too small");
    ensure!(unchanged("add", &[&other.lun])?.contains("--force"), "another volume");
    ensure!(unchanged("add", &[&c.lun()])?.contains("already part"), "its own LUN");
    ensure!(unchanged("remove", &["0"])?.contains("replace"), "the only LUN");
    ensure!(unchanged("replace", &["5", &other.lun])?.contains("status"), "no such LUN");
    // the same LUN under another name
    let alias = c.dir.join("alias.sock");
    std::os::unix::fs::symlink(c.dir.join("lun.sock"), &alias)?;
    let alias = format!("nbd+unix:///lun?socket={}", alias.display());
    ensure!(unchanged("add", &["--force", &alias])?.contains("already part"), "its own LUN under another name");
    ensure!(unchanged("replace", &["--force", "0", &other.lun])?.contains("too small"), "smaller than the old one");
    let dir = c.dir.join("other-volume");
    fs::create_dir(&dir)?;
    let dir = dir.display().to_string();
    c.luna(&["mount", &other.lun, &dir])?.ok("mount")?;
    ensure!(unchanged("add", &["--force", &other.lun])?.contains("hosts may use it"), "a volume in use");
    c.luna(&["umount", &dir])?.ok("umount")?;
    ensure!(unchanged("add", &["--force", &other.lun])?.contains("hosts may use it"), "a volume that was in use");
    c.luna(&["mkfs", "--force", "--yes", &other.lun])?.ok("mkfs")?;
    volume(&c, 0, "add", &["--force", &other.lun])?;
    ensure!(refusal(&c, "add", &[&other.lun])?.contains("already part"), "twice");
    fs::write(c.path(1, "large"), vec![1; 1900 << 20])?;
    ensure!(refusal(&c, "remove", &["0"])?.contains("have room for"), "no room");
    c.finish()
}

#[test]
fn one_lun_under_two_addresses_is_not_taken_twice() -> Result {
    let c = Cluster::with("twice", Setup { hosts: 1, ..small() })?;
    let more = lun(&c, "more", GIB, Kind::Luna, "")?;
    let alias = c.dir.join("alias.sock");
    std::os::unix::fs::symlink(c.dir.join("more.sock"), &alias)?;
    let alias = format!("nbd+unix:///lun?socket={}", alias.display());
    ensure!(refusal(&c, "add", &[&more.lun, &alias])?.contains("the same LUN"), "twice in one command");
    let before = volume(&c, 0, "status", &[])?;
    ensure!(before["luns"].as_array().is_some_and(|luns| luns.len() == 1), "{before}");
    c.luna(&["mkfs", "--yes", &more.lun])?.ok("the refused LUN is free for others")?;
    volume(&c, 0, "add", &["--force", &more.lun])?;
    c.finish()
}

/// Two volumes take one empty LUN at the same time.
#[test]
fn only_one_volume_gets_a_lun() -> Result {
    let c = Cluster::with("rivals", Setup { hosts: 1, ..small() })?;
    let (second, dir) = (lun(&c, "second", 2 * GIB, Kind::Luna, "")?, c.dir.join("second-volume"));
    c.luna(&["mkfs", "--yes", &second.lun])?.ok("mkfs")?;
    fs::create_dir(&dir)?;
    c.luna(&["mount", &second.lun, &dir.display().to_string()])?.ok("mount")?;
    for round in 0..4 {
        let wanted = lun(&c, &format!("wanted-{round}"), GIB, Kind::Luna, "")?;
        let add = |dir: &Path, delay: u64| {
            std::thread::sleep(Duration::from_millis(delay));
            c.luna(&["volume", "add", &dir.display().to_string(), &wanted.lun])
        };
        let (one, two) = std::thread::scope(|scope| {
            let one = scope.spawn(|| add(&c.hosts[0].dir, 0));
            (add(&dir, 7 * round), one.join().expect("no panic"))
        });
        let (one, two) = (one?, two?);
        ensure!(one.code != 0 || two.code != 0, "round {round}: both have it: {} {}", one.out, two.out);
        for (dir, out) in [(&dir, &one), (&c.hosts[0].dir, &two)].into_iter().filter(|(_, out)| out.code == 0) {
            fs::write(dir.join("a"), vec![1; 10 << 20])?;
            ensure!(out.out.contains(&wanted.lun), "{}", out.out);
            c.luna(&["volume", "remove", &dir.display().to_string(), &wanted.lun])?.ok("remove")?;
        }
    }
    c.luna(&["umount", &dir.display().to_string()])?.ok("umount")?;
    c.finish()
}

/// The commands that need one address of a volume with several LUNs, and those that say which LUN is away.
#[test]
fn a_status_names_the_lun_that_is_away() -> Result {
    let mut c = Cluster::with("named", Setup { hosts: 1, ..small() })?;
    let more = lun(&c, "more", GIB, Kind::Luna, "")?;
    let address = more.lun.clone();
    volume(&c, 0, "add", &[&address])?;
    let dir = c.hosts[0].dir.display().to_string();
    ensure!(c.luna(&["events", &dir])?.ok("events")?.out.contains("mounted the volume"), "no events");
    // its other LUN is not found, but its host is alive
    let (socket, hidden) = (c.dir.join("lun.sock"), c.dir.join("hidden.sock"));
    fs::rename(&socket, &hidden)?;
    let out = c.luna(&["mkfs", "--yes", "--force", "--force", &address])?;
    ensure!(out.code != 0 && out.err.contains("mounted right now by"), "mkfs on a part of a volume in use: {}", out.err);
    fs::rename(&hidden, &socket)?;
    drop(more);
    let text = |command: &[&str]| c.luna(&[command, &[&dir]].concat()).map_or_default(|out| out.out);
    let named = format!("{address} has completed no I/O");
    wait_until("the LUN is named", LIMIT, || text(&["volume", "status"]).contains(&named))?;
    let named = format!("{address} has been unreachable from this host");
    wait_until("the LUN is named when programs wait", LIMIT, || text(&["status"]).contains(&named))?;
    let out = c.luna(&["mkfs", "--yes", "--force", "--force", &c.lun()])?;
    ensure!(out.code != 0 && out.err.contains("host-a may be waiting"), "mkfs on a part of a volume that waits: {}", out.err);
    let _more = Server::start(Kind::Luna, &c.dir.join("more.img"), &c.dir.join("more.sock"), &c.dir.join("more.log"), "")?;
    wait_until("all is well", LIMIT, || text(&["status"]).starts_with("OK"))?;
    // on a busy machine, a heartbeat can take longer than the status accepts
    wait_until("no LUN is named any more", LIMIT, || {
        let said = text(&["volume", "status"]);
        !said.is_empty() && !said.contains("no I/O")
    })?;
    // a LUN whose volume is gone can be used again
    c.umount_all()?;
    c.server = None;
    let out = c.luna(&["mkfs", "--yes", "--force", &address])?;
    ensure!(out.code != 0 && out.err.contains("--force --force"), "{}", out.err);
    c.luna(&["mkfs", "--yes", "--force", "--force", &address])?.ok("mkfs over a part of a lost volume")?;
    Ok(())
}

/// An array can copy a LUN. The copy has the same identity, but old data.
#[test]
fn an_old_copy_of_a_lun_is_refused() -> Result {
    let c = Cluster::with("copy", Setup { hosts: 2, ..small() })?;
    let mut more = lun(&c, "more", GIB, Kind::Luna, "")?;
    volume(&c, 0, "add", &[&more.lun])?;
    fs::write(c.path(0, "a"), vec![1; 10 << 20])?;
    c.umount_all()?;
    let (image, copy) = (c.dir.join("more.img"), c.dir.join("copy.img"));
    fs::copy(&image, &copy)?;
    // it works with a copy of the present state, and from each LUN
    ensure!(c.luna(&["fsck", "-n", &more.lun])?.ok("fsck")?.out.contains("clean"), "from the second LUN");
    c.mount(0)?;
    fs::write(c.path(0, "b"), vec![2; 10 << 20])?;
    std::thread::sleep(Duration::from_secs(1));
    c.umount(0)?;
    more.kill();
    fs::rename(&image, c.dir.join("kept.img"))?;
    fs::rename(&copy, &image)?;
    let restart = || Server::start(Kind::Luna, &image, &c.dir.join("more.sock"), &c.dir.join("more.log"), "");
    let mut more = restart()?;
    let out = c.try_mount(0)?;
    ensure!(out.code != 0 && out.err.contains("older"), "mounted with an old copy: {}", out.err);
    more.kill();
    let out = c.try_mount(0)?;
    ensure!(out.code != 0 && out.err.contains("LUN 1"), "mounted without a LUN: {}", out.err);
    fs::rename(c.dir.join("kept.img"), &image)?;
    let _more = restart()?;
    c.mount(0)?;
    ensure!(fs::read(c.path(0, "b"))? == vec![2; 10 << 20], "the file has changed");
    c.finish()
}

#[test]
fn a_new_volume_over_several_luns() -> Result {
    let mut c = Cluster::without_volume("several", small())?;
    let (b, d) = (lun(&c, "b", 2 * GIB, Kind::Luna, "")?, lun(&c, "d", 3 * GIB, Kind::Luna, "")?);
    c.luna(&["mkfs", "--yes", "--stripe", "--slots", "4", &c.lun(), &b.lun, &d.lun])?.ok("mkfs")?;
    for n in 0..3 {
        c.add_host()?;
        c.mount(n)?;
    }
    ensure!(size(&c.hosts[0].dir) > 6 * GIB, "{} bytes", size(&c.hosts[0].dir));
    let programs = HostPrograms::new(&c)?;
    programs.during(|| programs.wait_for_progress(&[0, 1, 2], LIMIT))?;
    programs.check()?;
    volume(&c, 0, "remove", &[&d.lun])?;
    programs.check()?;
    c.finish()
}

/// While a chunk moves, guests write it twice. So data must move in small parts, also if it was written a moment ago.
#[test]
fn new_data_moves_in_small_parts() -> Result {
    let mut c = Cluster::with("parts", Setup { hosts: 1, ..small() })?;
    let new = lun(&c, "new", 2 * GIB, Kind::Luna, "")?;
    fs::write(c.path(0, "data"), vec![7; GIB as usize])?;
    volume(&c, 0, "replace", &["0", &new.lun])?;
    let version = volume(&c, 0, "status", &[])?["version"].as_u64().context("a version")?;
    ensure!(version > 20, "1 GiB moved with {version} maps");
    c.server = Some(new);
    c.finish()
}

/// A server that cannot say whether it has lost writes is restarted. What was copied there is copied again.
#[test]
fn the_new_server_is_restarted_during_a_move() -> Result {
    // Without this latency, a fast host finishes the move before the second restart, which then hits the only LUN.
    let mut c = Cluster::with("restarted", Setup { hosts: 1, delay: "2ms,0ms", ..small() })?;
    let mut new = lun(&c, "new", 2 * GIB, Kind::Nbdkit, "")?;
    fs::write(c.path(0, "data"), vec![7; 600 << 20])?;
    File::open(c.path(0, "data"))?.sync_all()?;
    let dir = c.hosts[0].dir.display().to_string();
    let refused = c.luna(&["volume", "replace", &dir, "0", &new.lun])?;
    ensure!(refused.code == 1 && refused.err.contains("cannot fence"), "{refused:?}");
    c.luna(&["tune", &dir, "fence=lease"])?.ok("tune")?;
    volume(&c, 0, "replace", &["--background", "0", &new.lun])?;
    for _ in 0..2 {
        wait_until("the host copies", LIMIT, || volume(&c, 0, "status", &[]).is_ok_and(|s| s["copies_here"] == true))?;
        std::thread::sleep(Duration::from_millis(300));
        // it removes the socket
        drop(new);
        // another LUN for a while; the copier must not write to it
        File::create(c.dir.join("other.img"))?.set_len(2 * GIB)?;
        let other = Server::start(Kind::Nbdkit, &c.dir.join("other.img"), &c.dir.join("new.sock"), &c.dir.join("new.log"), "")?;
        std::thread::sleep(Duration::from_secs(4));
        drop(other);
        ensure!(fs::metadata(c.dir.join("other.img"))?.blocks() == 0, "the copier has written to another LUN");
        new = Server::start(Kind::Nbdkit, &c.dir.join("new.img"), &c.dir.join("new.sock"), &c.dir.join("new.log"), "")?;
    }
    wait_until("everything has moved", LIMIT, || volume(&c, 0, "status", &[]).is_ok_and(|s| s["moving"] == false))?;
    ensure!(fs::read(c.path(0, "data"))? == vec![7; 600 << 20], "the file has changed");
    drop(c.server.take());
    c.luna(&["events", &c.hosts[0].dir.display().to_string()])?.ok("events without the old LUN")?;
    c.server = Some(new);
    c.finish()
}

/// Finds blocks of a file in the image of the LUN, by their content.
fn blocks_on_lun(image: &Path, wanted: &[Vec<u8>]) -> Result<Vec<u64>> {
    let (file, mut found, mut part) = (File::open(image)?, vec![None; wanted.len()], vec![0; 1 << 20]);
    for mib in 0..file.metadata()?.len() >> 20 {
        file.read_exact_at(&mut part, mib << 20)?;
        for (n, block) in part.chunks(4096).enumerate() {
            let same = wanted.iter().position(|w| w[..] == *block);
            same.iter().for_each(|i| found[*i] = Some((mib << 8) + n as u64));
        }
    }
    found.into_iter().map(|f| f.context("a block is not on the LUN")).collect()
}

/// Everything else moves, then the rest when it was written again. A bad block that no file uses does not matter.
#[test]
fn the_old_array_cannot_read_some_blocks() -> Result {
    let mut c = Cluster::with("badblocks", Setup { hosts: 2, kind: Kind::LunaVolatile, ..small() })?;
    let new = lun(&c, "new", 2 * GIB, Kind::Luna, "")?;
    let file = io::direct(&c.path(0, "data"))?;
    let pattern = |mib: u64| io::Aligned::pattern(1 << 20, mib + 1);
    (0..500).try_for_each(|mib| file.write_all_at(pattern(mib).bytes(), mib << 20))?;
    file.sync_all()?;
    let mibs = [3, 4, 180, 420, 77];
    let wanted: Vec<Vec<u8>> = mibs.iter().map(|mib| pattern(*mib).bytes()[40960..45056].to_vec()).collect();
    let bad = blocks_on_lun(&c.dir.join("lun.img"), &wanted)?;
    let free = |mib: u64| -> Result {
        let how = rustix::fs::FallocateFlags::PUNCH_HOLE | rustix::fs::FallocateFlags::KEEP_SIZE;
        rustix::fs::fallocate(&file, how, (mib << 20) + 40960, 4096)?;
        Ok(file.sync_all()?)
    };
    free(77)?;
    let server = c.server.take().context("a server")?;
    bad.iter().try_for_each(|block| server.damage(*block))?;

    volume(&c, 1, "replace", &["--background", "0", &new.lun])?;
    let old = |state: &Value| state["luns"].as_array().and_then(|l| l.iter().find(|l| l["number"] == 0)?["data_bytes"].as_u64());
    // only the host that copies knows the reason
    let is_stuck = |n| volume(&c, n, "status", &[]).is_ok_and(|s| s["trouble"].is_string() && old(&s).is_some_and(|b| b <= 16 << 20));
    wait_until("everything else has moved", LIMIT, || (0..2).any(is_stuck))?;
    // each attempt to go on must not cost records
    std::thread::sleep(Duration::from_secs(3));
    let before = volume(&c, 1, "status", &[])?;
    std::thread::sleep(Duration::from_secs(5));
    let after = volume(&c, 1, "status", &[])?;
    ensure!(before["version"] == after["version"], "{before} {after}");
    for mib in &mibs[..3] {
        file.write_all_at(pattern(*mib).bytes(), mib << 20)?;
    }
    free(420)?;
    wait_until("everything has moved", LIMIT, || volume(&c, 0, "status", &[]).is_ok_and(|s| s["moving"] == false))?;
    drop(server);
    c.server = Some(new);
    [77, 420].iter().try_for_each(|mib| file.write_all_at(pattern(*mib).bytes(), mib << 20))?;
    let other = io::direct(&c.path(1, "data"))?;
    (0..500).try_for_each(|mib| io::expect(&other, mib << 20, 1 << 20, mib + 1, "a part of the file"))?;
    drop((file, other));
    c.finish()
}
