//! Wrong and damaged input. Each command must print one clear line, exit with status 1, write nothing, and leave no mount. It must not
//! hang.

use anyhow::ensure;
use luna_tests::{Cluster, Output, Result, Setup, io, tool};
use std::{
    fs::{self, File},
    os::unix::fs::FileExt,
    time::{Duration, SystemTime},
};

/// A small LUN without a volume and hosts.
fn small(name: &str) -> Result<Cluster> {
    Cluster::without_volume(name, Setup { bytes: 1 << 30, ..Setup::default() })
}

/// Checks a failed command: status 1, and one line that contains one of `words`.
fn clear(what: &str, out: &Output, words: &[&str]) -> Result {
    ensure!(out.code == 1, "{what}: status {}, stderr: {}", out.code, out.err);
    ensure!(out.err.trim().lines().count() == 1, "{what}: not one line: {}", out.err);
    let said = out.err.to_lowercase();
    ensure!(words.iter().any(|w| said.contains(w)), "{what}: none of {words:?} in: {said}");
    ensure!(out.took < Duration::from_mins(1), "{what}: took {:?}", out.took);
    Ok(())
}

fn overwrite(c: &Cluster, at: u64, bytes: &[u8]) -> Result {
    File::options().write(true).open(c.lun_file())?.write_all_at(bytes, at)?;
    Ok(())
}

/// A checksum of the LUN file, to detect writes.
fn cksum(c: &Cluster) -> Result<String> {
    tool("cksum", &[c.lun_file().display().to_string()])
}

/// Runs `action` and returns whether anything wrote to the LUN meanwhile. Unlike a checksum, this does not read the whole LUN.
fn writes_to_lun(c: &Cluster, action: impl FnOnce() -> Result) -> Result<bool> {
    let lun = File::open(c.lun_file())?;
    lun.set_modified(SystemTime::UNIX_EPOCH)?;
    action()?;
    Ok(lun.metadata()?.modified()? != SystemTime::UNIX_EPOCH)
}

#[test]
fn wrong_luns() -> Result {
    let mut c = small("wrong")?;
    let n = c.add_host()?;
    let dir = c.hosts[n].dir.display().to_string();
    clear("an empty LUN", &c.try_mount(n)?, &["not a luna", "no luna"])?;
    let gone = c.dir.join("nothing").display().to_string();
    for (lun, words) in [
        (gone.clone(), ["no such file", "not found"]),
        (format!("nbd+unix:///x?socket={gone}"), ["no such file", "connect"]),
        ("nbd://127.0.0.1:1/x".into(), ["refused", "connect"]),
        ("ftp://x/y".into(), ["is not a lun", "is no lun"]),
        (format!("{}nope", c.lun().replace("///lun", "///")), ["export", "socket"]),
    ] {
        clear(&lun, &c.luna(&["mount", &lun, &dir])?, &words)?;
    }
    clear("a directory that is not there", &c.luna(&["mount", &c.lun(), &gone])?, &["no such file"])?;
    let file = c.lun_file().display().to_string();
    clear("a file as mount point", &c.luna(&["mount", &c.lun(), &file])?, &["not a directory"])?;
    clear("unmounting what is not mounted", &c.luna(&["umount", &dir])?, &["not mounted"])?;
    for usage in [&["mount"][..], &["mkfs"], &["nonsense"], &["mkfs", &file, "--slots", "0"], &["serve", &file]] {
        let out = c.luna(usage)?;
        ensure!(out.code == 2, "luna {usage:?} ended with {}, wrong usage is 2", out.code);
    }
    ensure!(c.luna(&["fsck", "-n", "-y", &file])?.code == 16, "fsck(8)'s code for wrong usage is 16");
    c.discard();
    Ok(())
}

#[test]
fn a_wrong_name_gets_harmless_advice() -> Result {
    let mut cluster = Cluster::new("advice")?;
    let host = cluster.add_host()?;
    let missing = cluster.dir.join("nothing").display().to_string();
    let mount_point = cluster.hosts[host].dir.display().to_string();
    clear("formatting a missing LUN", &cluster.luna(&["mkfs", &missing])?, &["multipath -ll"])?;
    clear("mounting a missing LUN", &cluster.luna(&["mount", &missing, &mount_point])?, &["multipath -ll"])?;
    cluster.mount(host)?;
    let image = format!("{mount_point}/web.raw");
    std::fs::write(&image, "data")?;
    clear("a clone onto its source", &cluster.luna(&["clone", &image, &image])?, &["the source itself"])?;
    let snapshot = format!("{image}@monday");
    clear("a clone of a missing snapshot", &cluster.luna(&["clone", &snapshot, &format!("{image}2")])?, &["luna disks --snapshots"])?;
    clear("a snapshot of a missing image", &cluster.luna(&["snapshot", &format!("{image}2")])?, &["luna disks --snapshots"])?;
    cluster.finish()
}

#[test]
fn foreign_file_systems() -> Result {
    let mut c = small("foreign")?;
    let n = c.add_host()?;
    let file = c.lun_file().display().to_string();
    tool("mkfs.ext4", &["-q", "-F", &file])?;
    let before = cksum(&c)?;
    clear("mounting ext4", &c.try_mount(n)?, &["ext", "not a luna"])?;
    clear("mkfs over ext4", &c.luna(&["mkfs", &c.lun(), "--yes"])?, &["ext2/3/4"])?;
    ensure!(c.luna(&["fsck", "-n", &c.lun()])?.code == 8, "fsck of ext4 is an operational error");
    ensure!(cksum(&c)? == before, "the foreign file system was changed");
    c.luna(&["mkfs", &c.lun(), "--yes", "--force"])?.ok("mkfs --force")?;
    clear("mkfs over a Luna volume", &c.luna(&["mkfs", &c.lun(), "--yes"])?, &["luna volume"])?;
    c.mount(n)?;
    // `--force` is not sufficient for a volume that is in use.
    clear("mkfs under a mounted host", &c.luna(&["mkfs", &c.lun(), "--yes", "--force"])?, &["mounted right now by host-a"])?;
    fs::write(c.path(n, "still"), "here")?;
    c.finish()
}

#[test]
fn damaged_superblocks() -> Result {
    let mut c = small("damaged")?;
    c.mkfs()?;
    let n = c.add_host()?;
    c.mount(n)?;
    fs::write(c.path(n, "f"), "x")?;
    c.umount(n)?;
    let whole = {
        let mut block = vec![0; 4096];
        File::open(c.lun_file())?.read_exact_at(&mut block, 0)?;
        block
    };
    // One superblock copy is lost: the others are sufficient.
    overwrite(&c, 0, &[0; 4096])?;
    c.mount(n)?;
    ensure!(fs::read_to_string(c.path(n, "f"))? == "x", "content after a lost superblock copy");
    c.umount(n)?;
    // All copies are lost: one clear line.
    let dump = c.luna(&["dump", &c.lun(), "superblock", "--json"])?.ok("dump")?;
    let dump: serde_json::Value = serde_json::from_str(&dump.out)?;
    let copies = dump["copies"].as_str().unwrap_or_default().to_owned();
    for at in copies.split(", ") {
        overwrite(&c, at.parse::<u64>()? * 4096, &[0x55; 4096])?;
    }
    clear("no copy left", &c.try_mount(n)?, &["superblock", "not a luna"])?;
    // Damage inside a block is found by its checksum.
    let mut torn = whole.clone();
    torn[200] ^= 1;
    overwrite(&c, 0, &torn)?;
    clear("a torn copy", &c.try_mount(n)?, &["superblock", "checksum"])?;
    overwrite(&c, 0, &whole)?;
    c.mount(n)?;
    ensure!(fs::read_to_string(c.path(n, "f"))? == "x", "content after the superblock came back");
    c.umount(n)?;
    c.discard();
    Ok(())
}

#[test]
fn a_version_from_the_future() -> Result {
    let mut c = small("future")?;
    ensure!(writes_to_lun(&c, || c.mkfs())?, "the test does not detect the writes of mkfs");
    let n = c.add_host()?;
    let (volume, version, mut sb) = {
        let mut block = luna_format::Block::zeroed();
        File::open(c.lun_file())?.read_exact_at(&mut block.0, 0)?;
        luna_format::superblock::read(&block, 0)?
    };
    sb.format_version = 99;
    for copy in sb.copies() {
        overwrite(&c, copy * 4096, &sb.seal(volume, copy, version + 1).0)?;
    }
    let mount = || clear("format version 99", &c.try_mount(n)?, &["newer", "version", "99"]);
    ensure!(!writes_to_lun(&c, mount)?, "mount wrote to a volume with a newer format version");
    sb.format_version = 1;
    sb.incompat = 1 << 40;
    for copy in sb.copies() {
        overwrite(&c, copy * 4096, &sb.seal(volume, copy, version + 2).0)?;
    }
    let mount = || clear("an unknown feature", &c.try_mount(n)?, &["feature", "newer"]);
    ensure!(!writes_to_lun(&c, mount)?, "mount wrote to a volume with an unknown feature");
    // Its hosts may be running, and this program could not know that.
    let mkfs = || clear("mkfs over it", &c.luna(&["mkfs", "--force", "--yes", &c.lun()])?, &["newer", "nothing was written"]);
    ensure!(!writes_to_lun(&c, mkfs)?, "mkfs wrote to a volume with an unknown feature");
    c.discard();
    Ok(())
}

/// A host found damage and was unmounted. The short check at boot must not report a clean volume.
#[test]
fn damage_found_by_a_host_is_recorded() -> Result {
    use std::os::unix::fs::MetadataExt;
    let mut c = small("damage")?;
    c.mkfs()?;
    let n = c.add_host()?;
    c.mount(n)?;
    fs::write(c.path(n, "f"), "x")?;
    let ino = fs::metadata(c.path(n, "f"))?.ino();
    c.umount(n)?;
    let short = |c: &Cluster| c.luna(&["fsck", "-p", &c.lun()]);
    ensure!(short(&c)?.code == 0, "an undamaged volume");
    overwrite(&c, ino * 4096, &[0; 4096])?;
    ensure!(short(&c)?.code == 0, "no host has found the damage yet");
    c.mount(n)?;
    ensure!(fs::read(c.path(n, "f")).is_err_and(|e| e.raw_os_error() == Some(5)), "the damaged inode must give EIO");
    ensure!(c.status(n)?["damage"] == true, "the status does not report the damage");
    c.umount(n)?;
    let out = short(&c)?;
    ensure!(out.code == 4 && out.err.contains("encountered damaged metadata"), "{}: {}{}", out.code, out.out, out.err);
    c.luna(&["fsck", "-y", &c.lun()])?;
    let out = short(&c)?;
    ensure!(out.code == 0 && !out.err.contains("damaged"), "{}: {}{}", out.code, out.out, out.err);
    c.discard();
    Ok(())
}

#[test]
fn slots_full_and_names_taken() -> Result {
    let mut c = Cluster::with("full", Setup { slots: 2, hosts: 2, bytes: 1 << 30, ..Setup::default() })?;
    let third = c.add_host()?;
    clear("a third host on two slots", &c.try_mount(third)?, &["slot"])?;
    // There is a free slot again after one host has left.
    c.umount(0)?;
    c.mount(third)?;
    fs::write(c.path(third, "f"), "x")?;
    ensure!(fs::read_to_string(c.path(1, "f"))? == "x", "the file of the new host");
    c.umount(third)?;
    // Another host with the same name.
    let out = c.command(&mut c.mount_command(third, "host-b"))?;
    clear("a name that is taken", &out, &["host-b", "name"])?;
    ensure!(fs::read_to_string(c.path(1, "f"))? == "x", "the host with this name continues");
    fs::write(c.path(1, "g"), "y")?;
    c.finish()
}

#[test]
fn a_lun_that_shrank_or_is_too_small() -> Result {
    let mut c = small("shrunk")?;
    c.mkfs()?;
    let n = c.add_host()?;
    c.server = None;
    File::options().write(true).open(c.lun_file())?.set_len(512 << 20)?;
    c.start_server()?;
    clear("half a LUN", &c.try_mount(n)?, &["small", "size", "bytes"])?;
    clear("mkfs over it", &c.luna(&["mkfs", "--force", "--yes", &c.lun()])?, &["bytes", "nothing was written"])?;
    let tiny = c.dir.join("tiny");
    File::create(&tiny)?.set_len(1 << 20)?;
    clear("a tiny LUN", &c.luna(&["mkfs", &tiny.display().to_string(), "--yes"])?, &["small", "few"])?;
    c.discard();
    Ok(())
}

#[test]
fn mounted_twice_and_in_use() -> Result {
    let mut c = Cluster::with("twice", Setup { hosts: 1, bytes: 1 << 30, ..Setup::default() })?;
    clear("the same directory twice", &c.try_mount(0)?, &["already"])?;
    let f = io::buffered(&c.path(0, "f"))?;
    let out = c.luna(&["umount", &c.hosts[0].dir.display().to_string()])?;
    clear("in use", &out, &["in use", "busy"])?;
    drop(f);
    c.umount(0)?;
    let again = c.add_host()?;
    c.mount(again)?;
    ensure!(c.path(again, "f").exists(), "the file after mounting again");
    c.finish()
}
