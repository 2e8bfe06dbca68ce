//! The file system below the server is full, as it can happen to every sparse LUN.

use anyhow::ensure;
use luna_tests::{Cluster, Kind, Result, Server, Setup, io, run, tool, wait_until};
use std::{
    fs::{self, File},
    io::{ErrorKind, Write},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::{Duration, Instant},
};

/// A small file system in memory.
pub(crate) struct SmallDisk(PathBuf);

impl SmallDisk {
    pub(crate) fn new(name: &str, size: &str) -> Result<Self> {
        let dir = tempfile::TempDir::with_prefix(format!("lt-{name}-"))?.keep();
        tool("mount", &["-t", "tmpfs", "-o", &format!("size={size}"), "luna-test", &dir.display().to_string()])?;
        Ok(Self(dir))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }

    /// Uses all space that is left.
    fn fill(&self) -> Result {
        let (mut file, chunk) = (File::create(self.0.join("filler"))?, vec![1; 64 << 10]);
        while file.write_all(&chunk).is_ok() {}
        while file.write_all(&chunk[..4096]).is_ok() {}
        Ok(())
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = run("umount", &["--lazy", &self.0.display().to_string()]);
        let _ = fs::remove_dir(&self.0);
    }
}

/// Writes a disk that was allocated, but has no space on the storage yet.
fn write_new(file: &Path) -> Result<std::process::Child> {
    let mut dd = Command::new("dd");
    dd.args(["if=/dev/zero", "bs=1M", "count=4", "oflag=direct", "conv=fsync,notrunc", "status=none"])
        .arg(format!("of={}", file.display()));
    Ok(dd.stdin(Stdio::null()).spawn()?)
}

/// Two hosts with a disk each, and one that is not written yet, on a LUN without space.
pub(crate) fn full_cluster(name: &str, options: &'static str) -> Result<(SmallDisk, Cluster)> {
    let disk = SmallDisk::new(name, "96m")?;
    let mut c = Cluster::without_volume(name, Setup { bytes: 512 << 20, options, ..Setup::default() })?;
    let lun = disk.0.join("lun");
    File::create(&lun)?.set_len(512 << 20)?;
    c.server = None;
    c.server = Some(Server::start(Kind::Luna, &lun, &c.dir.join("lun.sock"), &c.dir.join("serve.log"), "")?);
    c.mkfs()?;
    for n in 0..2 {
        c.add_host()?;
        c.mount(n)?;
        let file = io::direct(&c.path(n, format!("disk{n}")))?;
        file.write_all_at(io::Aligned::pattern(4 << 20, n as u64).bytes(), 0)?;
        file.sync_all()?;
        // the second half has no space on the storage yet
        tool("fallocate", &["-l", "8M", &c.path(n, format!("disk{n}")).display().to_string()])?;
        tool("fallocate", &["-l", "8M", &c.path(n, format!("new{n}")).display().to_string()])?;
        File::open(&c.hosts[n].dir)?.sync_all()?;
    }
    disk.fill()?;
    Ok((disk, c))
}

/// Writes that need new space wait, on all hosts, and the status says why. Everything else goes on: overwrites, syncs, a recovery, a mount.
#[test]
fn only_writes_without_space_wait() -> Result {
    let (disk, mut c) = full_cluster("nospace", "")?;
    let mut writers = vec![write_new(&c.path(0, "new0"))?];
    wait_until("the status says that the LUN is full", Duration::from_secs(30), || {
        c.ask_status(0).is_ok_and(|status| status.full_luns == [c.lun()])
    })?;
    let said = c.luna(&["status", &c.hosts[0].dir.display().to_string()])?.out;
    ensure!(said.contains("DEGRADED") && said.contains("out of space for the LUN"), "the status does not say why: {said}");
    let log = fs::read_to_string(c.dir.join("serve.log"))?;
    ensure!(log.contains("the disk of this server is full"), "the server does not say why: {log}");
    // A new name may need space. If it waited, no program could use the directory.
    let made = fs::create_dir(c.path(0, "dir"));
    ensure!(made.as_ref().map_or_else(|e| e.kind() == ErrorKind::StorageFull, |()| true), "mkdir: {made:?}");
    // overwrites, with their journal records
    for n in 0..2 {
        let file = io::direct(&c.path(n, format!("disk{n}")))?;
        file.write_all_at(io::Aligned::pattern(4 << 20, 10 + n as u64).bytes(), 0)?;
        file.sync_all()?;
        fs::rename(c.path(n, format!("disk{n}")), c.path(n, format!("renamed{n}")))?;
        File::open(&c.hosts[n].dir)?.sync_all()?;
    }
    c.kill(1)?;
    wait_until("host 1 is recovered", Duration::from_secs(40), || c.members(0) == Some(1))?;
    io::expect(&io::direct(&c.path(0, "renamed1"))?, 0, 4 << 20, 11, "what the failed host has synced")?;
    c.mount(1)?;
    io::expect(&io::direct(&c.path(1, "renamed0"))?, 0, 4 << 20, 10, "on the host that came back")?;
    writers.push(write_new(&c.path(1, "new1"))?);
    std::thread::sleep(Duration::from_millis(300));
    ensure!(writers.iter_mut().all(|dd| dd.try_wait().is_ok_and(|ended| ended.is_none())), "a write without space has ended");
    fs::remove_file(disk.0.join("filler"))?;
    for dd in &mut writers {
        ensure!(dd.wait()?.success(), "a write got an error");
    }
    wait_until("the LUN has space again", Duration::from_secs(30), || c.ask_status(0).is_ok_and(|status| status.full_luns.is_empty()))?;
    for told in ["out of space for", "no longer waiting for space"] {
        let events = || c.luna(&["events", &c.hosts[0].dir.display().to_string()]);
        wait_until(told, Duration::from_mins(1), || events().is_ok_and(|said| said.out.matches(told).count() == 1))?;
    }
    c.finish()
}

/// A backup reads a disk through the page cache. Its pages cannot be filled while a write of the guest is in flight.
#[test]
fn a_reader_does_not_wait_for_writes_without_space() -> Result {
    let (disk, c) = full_cluster("nsread", "")?;
    let backup = File::open(c.path(0, "disk0"))?;
    let mut writer = write_second_half(&c.path(0, "disk0"))?;
    wait_until_full(&c, 0)?;
    let reader = std::thread::spawn(move || io::expect(&backup, 0, 64 << 10, 0, "the first half"));
    let ended = wait_until("the reader has its data", Duration::from_mins(1), || reader.is_finished());
    ensure!(writer.try_wait()?.is_none(), "a write without space has ended");
    fs::remove_file(disk.0.join("filler"))?;
    ensure!(writer.wait()?.success(), "a write got an error");
    ended.and(reader.join().expect("no panic"))?;
    c.finish()
}

fn wait_until_full(c: &Cluster, n: usize) -> Result {
    wait_until("the LUN is full", Duration::from_secs(30), || c.ask_status(n).is_ok_and(|status| status.full_luns == [c.lun()]))
}

/// The first file of a host goes to a part of the volume that no host has used. This part needs space for its metadata.
#[test]
fn the_first_write_of_a_host_waits_for_space() -> Result {
    let (disk, mut c) = full_cluster("nsfirst", "")?;
    // a mount needs space for its journal
    fs::remove_file(disk.0.join("filler"))?;
    let n = c.add_host()?;
    c.mount(n)?;
    disk.fill()?;
    let mut writer = write_new(&c.path(n, "new"))?;
    wait_until_full(&c, n)?;
    std::thread::sleep(Duration::from_secs(1));
    ensure!(writer.try_wait()?.is_none(), "a write without space has ended");
    fs::remove_file(disk.0.join("filler"))?;
    ensure!(writer.wait()?.success(), "a write got an error");
    c.finish()
}

/// Writes the second half of a disk, as a guest does: many requests at a time.
fn write_second_half(file: &Path) -> Result<std::process::Child> {
    let mut fio = Command::new("fio");
    fio.args(["--name=guest", "--ioengine=libaio", "--direct=1", "--rw=write", "--bs=1M", "--iodepth=8", "--offset=4M", "--size=3M"])
        .args(["--allow_file_create=0", "--fallocate=none"])
        .arg(format!("--filename={}", file.display()));
    Ok(fio.stdin(Stdio::null()).stdout(Stdio::null()).spawn()?)
}

/// A guest writes its disk, and another part of the guest trims it: that frees the space. Its reads go on. The same from another host.
#[test]
fn a_disk_makes_room_for_its_own_writes() -> Result {
    let (disk, c) = full_cluster("nstrim", "discard")?;
    for (n, other) in [(0, 0), (1, 0)] {
        let path = c.path(n, format!("disk{n}"));
        let mut writer = write_second_half(&path)?;
        wait_until_full(&c, n)?;
        std::thread::sleep(Duration::from_secs(1));
        ensure!(writer.try_wait()?.is_none(), "disk {n}: a write without space has ended");
        let theirs = c.path(other, format!("disk{n}")).display().to_string();
        let mut trim = Command::new("fallocate").args(["-p", "-o", "64K", "-l", "4032K", &theirs]).spawn()?;
        let begun = Instant::now();
        io::expect(&io::direct(&path)?, 0, 64 << 10, n as u64, "while the disk is trimmed")?;
        ensure!(begun.elapsed() < Duration::from_secs(5), "disk {n}: a read took {:?}", begun.elapsed());
        wait_until("the disk is trimmed", Duration::from_secs(20), || trim.try_wait().is_ok_and(|ended| ended.is_some()))?;
        ensure!(trim.wait()?.success(), "disk {n}: the trim failed");
        wait_until("the disk is written", Duration::from_secs(20), || writer.try_wait().is_ok_and(|ended| ended.is_some()))?;
        ensure!(writer.wait()?.success(), "disk {n}: a write got an error");
        disk.fill()?;
    }
    c.finish()
}

/// A deleted disk gives its space back to the storage. Writes that wait take it without more work.
#[test]
fn deleted_disks_make_room_for_writes_that_wait() -> Result {
    let (_disk, c) = full_cluster("nsroom", "discard")?;
    let mut writer = write_new(&c.path(0, "new0"))?;
    wait_until_full(&c, 0)?;
    ensure!(writer.try_wait()?.is_none(), "a write without space has ended");
    for n in 0..2 {
        fs::remove_file(c.path(1, format!("disk{n}")))?;
    }
    File::open(&c.hosts[1].dir)?.sync_all()?;
    ensure!(writer.wait()?.success(), "a write got an error");
    c.finish()
}

/// The hosts have mounted without `discard`, so a deleted disk gives nothing back by itself.
#[test]
fn a_trim_makes_room_for_writes_that_wait() -> Result {
    let (_disk, c) = full_cluster("nsgive", "")?;
    let mut writer = write_new(&c.path(0, "new0"))?;
    wait_until_full(&c, 0)?;
    fs::remove_file(c.path(1, "disk1"))?;
    File::open(&c.hosts[1].dir)?.sync_all()?;
    std::thread::sleep(Duration::from_secs(1));
    ensure!(writer.try_wait()?.is_none(), "a write without space has ended");
    let said = c.luna(&["status", &c.hosts[0].dir.display().to_string()])?.out;
    ensure!(said.contains("luna trim"), "the status does not say what to do: {said}");
    c.luna(&["trim", &c.hosts[1].dir.display().to_string()])?.ok("luna trim")?;
    wait_until("the write ends", Duration::from_secs(20), || writer.try_wait().is_ok_and(|ended| ended.is_some()))?;
    ensure!(writer.wait()?.success(), "a write got an error");
    c.finish()
}

/// Appends more than the storage can take, so that the last data waits in the daemon's buffer. Returns the content.
fn overfill(disk: &SmallDisk, path: &Path) -> Result<Vec<u8>> {
    let free = rustix::fs::statvfs(&disk.0)?;
    let data = vec![1; (free.f_bavail * free.f_bsize) as usize - (4 << 20)];
    let (stored, last) = data.split_at(data.len() - (64 << 10));
    // An append whose allocation has to wait is not buffered, so write(2) itself would wait for space.
    let file = File::create(path)?;
    rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::KEEP_SIZE, 0, data.len() as u64)?;
    file.write_all_at(stored, 0)?;
    file.sync_all()?;
    // A further write(2) could come after the daemon has found the storage full, so a single one goes beyond it.
    disk.fill()?;
    File::options().write(true).open(path)?.write_all_at(last, stored.len() as u64)?;
    Ok(data)
}

/// A copy fills the storage, and its last data waits for space. When the file is removed, other writes get its space.
#[test]
fn a_file_that_has_filled_the_lun_can_be_removed() -> Result {
    let (disk, c) = full_cluster("nscopy", "discard")?;
    fs::remove_file(disk.0.join("filler"))?;
    let big = c.path(0, "big");
    overfill(&disk, &big)?;
    wait_until_full(&c, 0)?;
    let mut writer = write_new(&c.path(1, "new1"))?;
    std::thread::sleep(Duration::from_secs(1));
    ensure!(writer.try_wait()?.is_none(), "a write without space has ended");
    fs::remove_file(&big)?;
    wait_until("the other write ends", Duration::from_secs(30), || writer.try_wait().is_ok_and(|ended| ended.is_some()))?;
    ensure!(writer.wait()?.success(), "the other write got an error");
    c.finish()
}

/// The copy has ended with success, so only an unmount can tell that its last data is not stored.
#[test]
fn an_unmount_does_not_lose_data_that_waits_for_space() -> Result {
    let (disk, c) = full_cluster("nsleave", "")?;
    fs::remove_file(disk.0.join("filler"))?;
    let big = c.path(0, "big");
    let data = overfill(&disk, &big)?;
    // the other host knows it, too, and does not keep an administrator who looks for large disks
    (0..2).try_for_each(|n| wait_until_full(&c, n))?;
    for n in [0, 1] {
        let listed = c.luna(&["disks", &c.hosts[n].dir.display().to_string()])?.ok("luna disks")?;
        ensure!(listed.err.contains("only open images are listed"), "{}", listed.err);
    }
    let refused = c.luna(&["umount", &c.hosts[0].dir.display().to_string()])?;
    ensure!(refused.code == 1 && refused.err.contains("waiting for space on the full LUN") && c.is_mounted(0), "{}", refused.err);
    let lazy = c.luna(&["umount", "--lazy", &c.hosts[0].dir.display().to_string()])?;
    ensure!(lazy.code == 1 && c.is_mounted(0), "{}", lazy.err);
    let forced = c.luna(&["umount", "--force", &c.hosts[0].dir.display().to_string()])?;
    ensure!(forced.code == 4 && forced.err.contains("was lost"), "{}: {}", forced.code, forced.err);
    tool("mount", &["-o", "remount,size=300m", &disk.0.display().to_string()])?;
    c.mount(0)?;
    fs::write(&big, &data)?;
    c.umount(0)?;
    ensure!(fs::read(c.path(1, "big"))? == data, "the data is lost");
    c.finish()
}

/// The daemon cannot be asked, so the unmount has to find the waiting data by itself.
#[test]
fn an_unmount_without_the_control_socket_does_not_lose_data_that_waits_for_space() -> Result {
    let (disk, c) = full_cluster("nssocket", "")?;
    fs::remove_file(disk.0.join("filler"))?;
    let dir = c.hosts[0].dir.display().to_string();
    fs::create_dir(c.path(0, "vm"))?;
    let data = overfill(&disk, &c.path(0, "vm/big"))?;
    wait_until_full(&c, 0)?;
    fs::remove_file(crate::no_answer::socket_of(&dir)?)?;
    let expect_refusal = || {
        let refused = c.luna(&["umount", &dir])?;
        ensure!(refused.code == 1 && refused.err.contains("may have unwritten data") && c.is_mounted(0), "{}", refused.err);
        Ok(())
    };
    expect_refusal()?;
    // Whoever removes a bind mount later does not ask the daemon.
    let bound = format!("{dir}-bound");
    tool("mount", &["--mkdir", "--bind", &dir, &bound])?;
    let beside_bind_mount = expect_refusal();
    tool("umount", &["-i", &bound])?;
    beside_bind_mount?;
    tool("mount", &["-o", "remount,size=300m", &disk.0.display().to_string()])?;
    wait_until("the volume is unmounted", Duration::from_mins(1), || c.luna(&["umount", &dir]).is_ok_and(|ended| ended.code == 3))?;
    ensure!(fs::read(c.path(1, "vm/big"))? == data, "the data is lost");
    c.finish()
}

/// The new LUN becomes full while the volume moves to it. Each host can still leave, and the move ends when there is space.
#[test]
fn a_move_to_a_full_lun_holds_no_host() -> Result {
    let disk = SmallDisk::new("nsmove", "300m")?;
    let mut c = Cluster::with("nsmove", Setup { bytes: 2 << 30, hosts: 2, slots: 4, ..Setup::default() })?;
    let data = vec![7; 500 << 20];
    fs::write(c.path(0, "large"), &data)?;
    File::open(c.path(0, "large"))?.sync_all()?;
    let lun = disk.0.join("new");
    File::create(&lun)?.set_len(2 << 30)?;
    let new = Server::start(Kind::Luna, &lun, &c.dir.join("new.sock"), &c.dir.join("new.log"), "")?;
    let volume = |n: usize, words: &[&str]| -> Result<serde_json::Value> {
        let dir = c.hosts[n].dir.display().to_string();
        let out = c.luna(&[&["volume", words[0], &dir, "--json"], &words[1..]].concat())?.ok("luna volume")?.out;
        Ok(serde_json::from_str(&out)?)
    };
    volume(0, &["replace", "--background", "0", &new.lun])?;
    let limit = Duration::from_mins(1);
    wait_until("the new LUN is full", limit, || rustix::fs::statvfs(&disk.0).is_ok_and(|s| s.f_bavail == 0))?;
    let copies = |n: &usize| volume(*n, &["status"]).is_ok_and(|s| s["copies_here"] == true || s["trouble"].is_string());
    let first = (0..2).find(copies).unwrap_or(0);
    c.umount(first)?;
    let other = 1 - first;
    wait_until("the other host says what is wrong", limit, || {
        let trouble = volume(other, &["status"]).map_or_default(|s| s["trouble"].to_string());
        trouble.contains(&new.lun) && trouble.contains("no space left")
    })?;
    tool("mount", &["-o", "remount,size=2g", &disk.0.display().to_string()])?;
    wait_until("everything has moved", 2 * limit, || volume(other, &["status"]).is_ok_and(|s| s["moving"] == false))?;
    ensure!(fs::read(c.path(other, "large"))? == data, "the file has changed");
    c.server = Some(new);
    c.finish()
}

/// A new LUN has no space at all. The command says so, and does not keep the host.
#[test]
fn a_full_lun_is_not_added() -> Result {
    let disk = SmallDisk::new("nsadd", "8m")?;
    let c = Cluster::with("nsadd", Setup { bytes: 2 << 30, hosts: 1, slots: 4, ..Setup::default() })?;
    let lun = disk.0.join("new");
    File::create(&lun)?.set_len(2 << 30)?;
    let new = Server::start(Kind::Luna, &lun, &c.dir.join("new.sock"), &c.dir.join("new.log"), "")?;
    disk.fill()?;
    let added = c.luna(&["volume", "add", &c.hosts[0].dir.display().to_string(), &new.lun])?;
    ensure!(added.code != 0 && added.err.contains("No space left"), "{}{}", added.out, added.err);
    c.finish()
}

/// A host is unmounted by force while writes wait for space. It ends them and leaves in order, so the others need not fence it.
#[test]
fn a_forced_unmount_ends_writes_that_wait_for_space() -> Result {
    let (disk, c) = full_cluster("nsforce", "")?;
    let mut writer = write_new(&c.path(0, "new0"))?;
    wait_until_full(&c, 0)?;
    std::thread::sleep(Duration::from_secs(1));
    ensure!(writer.try_wait()?.is_none(), "a write without space has ended");
    c.luna(&["umount", "--force", "--lazy", &c.hosts[0].dir.display().to_string()])?.ok("umount")?;
    writer.wait()?;
    let log = c.dir.join(format!("{}.log", c.hosts[0].name));
    wait_until("the host is gone", Duration::from_mins(1), || fs::read_to_string(&log).is_ok_and(|log| log.contains("left the volume")))?;
    let log = fs::read_to_string(&log)?;
    ensure!(!log.contains("writes are in flight"), "the host has not left in order: {log}");
    fs::remove_file(disk.0.join("filler"))?;
    c.finish()
}

/// `cp` lets the daemon copy. The source is open for writing, so the copy cannot share its blocks.
#[test]
fn a_copy_that_waits_for_space_can_be_removed() -> Result {
    let (disk, c) = full_cluster("nscp", "")?;
    let guest = io::direct(&c.path(0, "disk0"))?;
    let mut copy = Command::new("cp").args([c.path(0, "disk0"), c.path(0, "new0")]).spawn()?;
    wait_until_full(&c, 0)?;
    ensure!(copy.try_wait()?.is_none(), "a copy without space has ended");
    let mut removal = Command::new("rm").arg(c.path(1, "new0")).spawn()?;
    wait_until("the removal ends", Duration::from_secs(20), || removal.try_wait().is_ok_and(|ended| ended.is_some()))?;
    fs::remove_file(disk.0.join("filler"))?;
    ensure!(removal.wait()?.success() && copy.wait()?.success(), "a program got an error");
    drop(guest);
    c.finish()
}
