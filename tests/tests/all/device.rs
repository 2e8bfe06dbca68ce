//! Real block devices (loop devices) as LUNs, as an administrator uses them.
//!
//! Needs root and `losetup`. To simulate a disk on a SAN, the description of the loop
//! device in sysfs is hidden from the command: a device counts as shared unless it is known to belong to this machine only.

use anyhow::ensure;
use luna_tests::{Cluster, Output, Result, Setup, io, luna_bin, run, tool};
use std::{
    fs,
    io::{Read, Write},
    os::unix::fs::{MetadataExt, OpenOptionsExt, symlink},
    path::PathBuf,
};

/// A loop device with its file, a mount point and an empty directory.
struct Loop {
    dir: PathBuf,
    device: String,
}

impl Loop {
    fn new(name: &str) -> Result<Option<Self>> {
        let dir = tempfile::TempDir::with_prefix(format!("ld-{name}-"))?.keep();
        fs::create_dir_all(dir.join("mnt"))?;
        fs::create_dir_all(dir.join("empty"))?;
        let file = dir.join("file");
        fs::File::create(&file)?.set_len(1 << 30)?;
        let made = run("losetup", &["--find", "--show", "--direct-io=on", &file.display().to_string()]);
        match made.and_then(|out| out.ok("losetup")) {
            Ok(out) => Ok(Some(Self { dir, device: out.out.trim().into() })),
            Err(e) => {
                luna_prerequisite::missing(&format!("a loop device ({e})"), luna_prerequisite::RUN_AS_ROOT);
                fs::remove_dir_all(&dir)?;
                Ok(None)
            }
        }
    }

    fn mnt(&self) -> String {
        self.dir.join("mnt").display().to_string()
    }

    /// Runs `luna` with `args`. DEV and MNT stand for the device and the mount point.
    fn luna(&self, args: &str) -> Result<Output> {
        run(&luna_bin().display().to_string(), &self.words(args))
    }

    fn words(&self, args: &str) -> Vec<String> {
        args.split(' ').map(|w| w.replace("DEV", &self.device).replace("MNT", &self.mnt())).collect()
    }

    /// The first bytes of the device, read from its file.
    fn head(&self) -> Result<Vec<u8>> {
        let mut head = vec![0; 1 << 20];
        fs::File::open(self.dir.join("file"))?.read_exact(&mut head)?;
        Ok(head)
    }

    /// Runs a shell script with the block device descriptions in sysfs hidden. `luna` is the binary under test.
    fn on_a_san(&self, script: &str) -> Result<Output> {
        let hide = format!(
            "mount --bind '{}' /sys/dev/block && luna() {{ '{}' \"$@\"; }}",
            self.dir.join("empty").display(),
            luna_bin().display()
        );
        run("unshare", &["--mount", "sh", "-c", &format!("{hide} && {}", self.words(script).join(" "))])
    }
}

impl Drop for Loop {
    fn drop(&mut self) {
        let _ = run("umount", &["-q", "-l", &self.mnt()]);
        // Otherwise the read-only flag would still be set for the next user of the loop device.
        let _ = run("blockdev", &["--setrw", &self.device]);
        let _ = run("losetup", &["-d", &self.device]);
        let _ = fs::remove_dir_all(&self.dir);
    }
}

#[test]
fn a_disk_of_a_san_is_not_mounted_on_the_lease_alone() -> Result {
    let Some(l) = Loop::new("san")? else { return Ok(()) };
    l.luna("mkfs DEV --yes")?.ok("mkfs")?;
    // A loop device belongs to one machine, so no fencing method must be selected.
    l.luna("mount DEV MNT")?.ok("a loop device")?;
    fs::write(l.dir.join("mnt/file"), "x")?;
    l.luna("umount MNT")?.ok("umount")?;

    let out = l.on_a_san("luna mount DEV MNT")?;
    ensure!(out.code == 1 && out.err.trim().lines().count() == 1, "status {}: {}", out.code, out.err);
    for word in [&l.device, "newer data", "fence_cmd=PROGRAM", "fence=lease"] {
        ensure!(out.err.contains(word), "no {word} in: {}", out.err);
    }
    let record = l.luna("status DEV --json")?.ok("status")?.out;
    ensure!(record.contains("\"members\":[]"), "the refused host joined: {record}");

    l.on_a_san("luna mount DEV MNT -o fence=lease && cat MNT/file && luna umount MNT")?.ok("with fence=lease")?;
    l.on_a_san("luna mount DEV MNT -o fence_cmd=/bin/true && cat MNT/file && luna umount MNT")?.ok("with fence_cmd")?;
    tool("cmp", &[l.device.clone(), l.dir.join("file").display().to_string()])?;
    l.luna("fsck -n DEV")?.ok("fsck")?;
    Ok(())
}

/// Checks that a command failed with one line that contains all `words`, and that the device was not changed.
fn refused(l: &Loop, what: &str, out: &Output, words: &[&str], before: &[u8]) -> Result {
    ensure!(![0, 2].contains(&out.code) && out.err.trim().lines().count() == 1, "{what}: status {}: {}", out.code, out.err);
    ensure!(words.iter().all(|w| out.err.contains(w)), "{what}: not all of {words:?} in: {}", out.err);
    ensure!(l.head()? == before, "{what} wrote to the device before it was refused");
    Ok(())
}

#[test]
fn a_disk_in_use_is_left_alone() -> Result {
    let Some(l) = Loop::new("inuse")? else { return Ok(()) };
    tool("mkfs.ext4", &["-q", &l.device])?;
    tool("mount", &[l.device.clone(), l.mnt()])?;
    fs::write(l.dir.join("mnt/file"), "x")?;
    tool("sync", &["-f", &l.mnt()])?;
    let before = l.head()?;
    refused(&l, "mkfs over a mounted ext4", &l.luna("mkfs DEV --yes --force --force")?, &[&l.device, "in use on this host"], &before)?;
    tool("umount", &[l.mnt()])?;
    tool("e2fsck", &["-f", "-n", &l.device])?;

    l.luna("mkfs DEV --yes --force")?.ok("mkfs")?;
    let before = l.head()?;
    let claim = fs::OpenOptions::new().read(true).custom_flags(libc::O_EXCL).open(&l.device)?;
    for writer in ["mkfs DEV --yes --force --force", "fsck -y DEV"] {
        refused(&l, writer, &l.luna(writer)?, &[&l.device, "in use on this host"], &before)?;
    }
    for reader in ["fsck -n DEV", "fsck -p DEV", "status DEV", "dump DEV superblock"] {
        l.luna(reader)?.ok(reader)?;
    }
    drop(claim);
    Ok(())
}

#[test]
fn one_path_of_a_multipath_device_is_refused() -> Result {
    let Some(l) = Loop::new("leg")? else { return Ok(()) };
    // For one path of a multipath device, sysfs lists a map of dm-multipath as holder.
    let (leg, map) = (l.dir.join("sda"), l.dir.join("sda/holders/dm-0/dm"));
    fs::create_dir_all(&map)?;
    fs::write(map.join("uuid"), "mpath-3600\n")?;
    fs::write(map.join("name"), "mpatha\n")?;
    let number = fs::metadata(&l.device)?.rdev();
    symlink(&leg, l.dir.join(format!("empty/{}:{}", rustix::fs::major(number), rustix::fs::minor(number))))?;
    let before = l.head()?;
    for writer in ["luna mkfs DEV --yes --force", "luna fsck -y DEV", "luna mount DEV MNT -o fence=lease"] {
        refused(&l, writer, &l.on_a_san(writer)?, &["one path of", "/dev/mapper/mpatha"], &before)?;
    }
    Ok(())
}

/// Unlike NBD, a block device gets its I/O through the kernel's AIO.
#[test]
fn concurrent_writes_reach_the_device() -> Result {
    let Some(lun) = Loop::new("aio")? else { return Ok(()) };
    let fio = |pass: &str| {
        let job = "--name=job --filename=MNT/disk --size=8m --rw=randwrite --ioengine=libaio --iodepth=16 --direct=1 --verify=crc32c";
        tool("fio", &lun.words(&format!("{job} --verify_state_save=0 {pass}")))
    };
    lun.luna("mkfs --yes --slots 2 DEV")?.ok("mkfs")?;
    for pass in ["--do_verify=0 --end_fsync=1", "--verify_only"] {
        lun.luna("mount DEV MNT --name a --listen 127.0.0.1:0 -o sync")?.ok("mount")?;
        fio(pass)?;
        lun.luna("umount MNT")?.ok("umount")?;
    }
    lun.luna("fsck -n DEV")?.ok("fsck").map(drop)
}

#[test]
fn a_read_only_device_is_refused_at_once() -> Result {
    let Some(l) = Loop::new("ro")? else { return Ok(()) };
    l.luna("mkfs DEV --yes")?.ok("mkfs")?;
    let before = l.head()?;
    tool("blockdev", &["--setro", &l.device])?;
    for writer in ["mount DEV MNT", "mkfs DEV --yes --force", "fsck -y DEV"] {
        refused(&l, writer, &l.luna(writer)?, &[&l.device, "read-only"], &before)?;
    }
    l.luna("fsck -n DEV")?.ok("fsck -n")?;
    Ok(())
}

/// The kernel of another machine may hold writes to such a file for minutes. A Luna mount stands for any file system over FUSE here.
#[test]
fn a_file_on_a_network_file_system_is_not_mounted_on_the_lease_alone() -> Result {
    let c = Cluster::with("netfs", Setup { hosts: 1, ..Setup::default() })?;
    let (file, mnt) = (c.path(0, "inner.img"), c.dir.join("inner"));
    fs::File::create(&file)?.set_len(1 << 30)?;
    fs::create_dir(&mnt)?;
    let (file, mnt) = (file.display().to_string(), mnt.display().to_string());
    c.luna(&["mkfs", &file, "--yes"])?.ok("mkfs")?;
    let refused = c.luna(&["mount", &file, &mnt])?;
    ensure!(refused.code != 0 && refused.err.trim().lines().count() == 1, "{}: {}", refused.code, refused.err);
    ensure!(["network file system", "luna serve", "fence=lease"].iter().all(|word| refused.err.contains(word)), "{}", refused.err);
    c.luna(&["mount", &file, &mnt, "-o", "fence=lease"])?.ok("mount with an option")?;
    c.luna(&["umount", &mnt])?.ok("umount")?;
    c.finish()
}

/// As for a raw device mapping. `stat` says that a block device has 0 bytes.
#[test]
fn a_vmdk_whose_extent_is_a_device_is_imported() -> Result {
    let Some(l) = Loop::new("extent")? else { return Ok(()) };
    let c = Cluster::with("extent", Setup { hosts: 1, ..Setup::default() })?;
    let content = io::Aligned::pattern(1 << 20, 1);
    fs::File::options().write(true).open(&l.device)?.write_all(content.bytes())?;
    let text = format!(
        "# Disk DescriptorFile\nversion=1\nCID=1\nparentCID=ffffffff\ncreateType=\"monolithicFlat\"\nRW 2048 FLAT \"{}\" 0\n",
        l.device
    );
    let [source, disk] = [c.dir.join("web.vmdk"), c.path(0, "web.raw")].map(|path| path.display().to_string());
    fs::write(&source, text)?;
    l.luna(&format!("import {source} {disk} --allow DEV"))?.ok("import")?;
    ensure!(fs::read(&disk)? == content.bytes(), "the disk has another content");
    c.finish()
}
