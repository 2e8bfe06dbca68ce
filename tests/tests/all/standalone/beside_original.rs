//! Restoring an image from a read-only array snapshot, on a host on which the original volume is mounted.

use super::kit::{MountPoint, ReadOnlyDevice, checksum, ensure_refused, luna, small, snapshot, text};
use anyhow::{bail, ensure};
use luna_tests::{Cluster, Kind, Result, Server, io, luna_bin, run, tool};
use rustix::fs::{SeekFrom, XattrFlags};
use rustix::io::Errno;
use rustix::process::{Signal, kill_process};
use serde_json::json;
use std::fs::{self, File};
use std::net::TcpListener;
use std::os::unix::fs::{FileExt, MetadataExt};

const MIB: u64 = 1 << 20;
const IMAGE_BYTES: u64 = 32 * MIB;

/// Writes 1 MiB at each of these offsets, which are in MiB.
fn write_image(file: &File, offsets: &[u64], seed: u64) -> Result {
    for offset in offsets {
        file.write_all_at(io::Aligned::pattern(MIB as usize, seed + offset).bytes(), offset * MIB)?;
    }
    Ok(file.sync_all()?)
}

/// Takes a snapshot in which a synced file of each host exists only in the journal of that host. Returns it and the names of these files.
fn snapshot_with_dirty_journals(cluster: &Cluster) -> Result<(String, Vec<String>)> {
    // A host may write its metadata back just before the snapshot.
    for attempt in 0..10 {
        let mut names = Vec::new();
        for (n, host) in cluster.hosts.iter().enumerate() {
            let name = format!("{}/late-{attempt}", host.name);
            fs::write(cluster.path(n, &name), name.repeat(1000))?;
            File::open(cluster.path(n, &name))?.sync_all()?;
            File::open(cluster.path(n, &host.name))?.sync_all()?;
            names.push(name);
        }
        let copy = snapshot(cluster, "snapshot.img")?;
        // `luna dump` ignores the journals.
        let is_only_logged = |name: &String| luna(&["dump", &copy, "path", &format!("/{name}")]).is_ok_and(|dump| dump.code != 0);
        if names.iter().all(is_only_logged) {
            return Ok((copy, names));
        }
    }
    bail!("no snapshot needed a replay of all journals")
}

/// `expected` is a local copy of the image.
fn check_image_can_be_restored(cluster: &Cluster, mount: &MountPoint, expected: &str) -> Result {
    let image = mount.path("vm.raw");
    let file = File::open(&image)?;
    ensure!(rustix::fs::seek(&file, SeekFrom::Hole(0))? == MIB && rustix::fs::seek(&file, SeekFrom::Data(MIB))? == 8 * MIB, "wrong holes");
    file.sync_all()?;
    let mut owner = [0; 16];
    let len = rustix::fs::getxattr(&image, "user.owner", &mut owner[..])?;
    ensure!(&owner[..len] == b"web", "wrong extended attribute");

    let copied = text(cluster.path(0, "copied.raw"));
    tool("cp", &["--sparse=always", &image, &copied])?;
    ensure!(fs::metadata(&copied)?.blocks() * 512 < IMAGE_BYTES / 2, "the copy is not sparse");
    let converted = text(cluster.path(0, "converted.raw"));
    tool("qemu-img", &["convert", "-f", "raw", "-O", "raw", "-T", "none", &image, &converted])?;
    for restored in [&copied, &converted] {
        tool("cmp", &[expected, restored])?;
    }
    // The lock of the running VM on the original must not apply here, and the locks of two readers must not conflict.
    tool("qemu-io", &["-r", "-f", "raw", "-c", "read 0 1M", &image])?;
    tool("qemu-img", &["compare", "-f", "raw", "-F", "raw", &image, &image])?;
    io::expect(&File::open(mount.path("vm.raw@monday"))?, 0, MIB as usize, 100, "the snapshot of the image")?;
    io::expect(&File::open(mount.path("clone.raw"))?, 8 * MIB, MIB as usize, 108, "the clone")?;
    let usage = luna(&["du", "--json", &image])?.ok("luna du")?.out;
    ensure!(serde_json::from_str::<serde_json::Value>(&usage)?[0]["shared"] == MIB, "luna du says {usage}");
    let disks = luna(&["disks", &text(&mount.dir)])?.ok("luna disks")?.out;
    ensure!(disks.contains("vm.raw") && !disks.contains("host-"), "luna disks says {disks}");
    Ok(())
}

fn check_changes_are_refused(mount: &MountPoint) -> Result {
    let dir = text(&mount.dir);
    let image = mount.path("vm.raw");
    let for_cluster: [&[&str]; 8] = [
        &["tune", &dir, "lease=30s"],
        &["trim", &dir],
        &["grow", &dir],
        &["attach", &image],
        &["volume", "status", &dir],
        &["fsck", "-y", &dir],
        &["status", &dir, "--forget", "host-b"],
        &["status", &dir, "--metrics"],
    ];
    for command in for_cluster {
        ensure_refused(&luna(command)?, &["standalone mount"])?;
    }
    for command in [&["snapshot", &image][..], &["rollback", &image, &mount.path("vm.raw@monday")], &["limit", &image, "--iops", "5"]] {
        ensure_refused(&luna(command)?, &["Read-only file system"])?;
    }
    // The daemon must refuse changes even if the kernel no longer does.
    for flag in ["remount,ro", "remount,rw"] {
        tool("mount", &["--internal-only", "-o", flag, &dir])?;
        let changes = [File::options().write(true).open(&image).map(drop), fs::remove_file(&image), fs::create_dir(mount.path("new"))];
        let is_refused = |change: &std::io::Result<()>| change.as_ref().is_err_and(|e| Errno::from_io_error(e) == Some(Errno::ROFS));
        ensure!(changes.iter().all(is_refused), "after {flag}: {changes:?}");
    }
    Ok(())
}

/// The daemon has the LUN open only for reading, and has no network socket.
fn check_descriptors(mount: &MountPoint, lun: &str) -> Result {
    let process = format!("/proc/{}", mount.daemon()?.as_raw_nonzero());
    let network = ["tcp", "tcp6"].map(|table| fs::read_to_string(format!("{process}/net/{table}")).unwrap_or_default()).concat();
    let mut opens = 0;
    for entry in fs::read_dir(format!("{process}/fd"))?.flatten() {
        let target = text(entry.path().read_link().unwrap_or_default());
        if target == lun {
            opens += 1;
            ensure!(entry.path().symlink_metadata()?.mode() & 0o200 == 0, "{lun} is open for writing");
        } else if let Some(inode) = target.strip_circumfix("socket:[", ']') {
            ensure!(!network.lines().any(|line| line.split_whitespace().nth(9) == Some(inode)), "the daemon has a TCP socket");
        }
    }
    ensure!(opens > 0, "{lun} is not open");
    Ok(())
}

/// Commands without a directory still mean the original. They run where the mounts of other tests are hidden.
fn check_other_commands(cluster: &Cluster, mount: &MountPoint) -> Result {
    let hide = r#"findmnt -rn -t fuse.luna,fuse.luna.standalone -o TARGET | tac | while read -r escaped; do
        printf -v target %b "$escaped"; [[ $target == "$1" || $target == "$2" ]] || umount -icnl "$target"; done; exec "${@:3}""#;
    let original = text(&cluster.hosts[0].dir);
    let restore = text(&mount.dir);
    let binary = text(luna_bin());
    let alone = |arguments: &[&str]| {
        let wrapper = ["--mount", "--propagation", "private", "bash", "-c", hide, "bash", &original, &restore, &binary];
        run("unshare", &[&wrapper[..], arguments].concat())
    };
    let disks = alone(&["disks"])?.ok("luna disks")?.out;
    ensure!(disks.contains("copied.raw"), "luna disks does not show the original: {disks}");
    let metrics = alone(&["status", "--metrics"])?.ok("luna status --metrics")?.out;
    let hosts: Vec<&str> = metrics.lines().filter(|line| line.starts_with("luna_hosts")).collect();
    ensure!(matches!(hosts[..], [line] if line.contains("} 2")), "wrong metrics: {hosts:?}");
    let status = alone(&["status"])?.ok("luna status")?.out;
    ensure!(status.contains("test, 2 hosts") && status.contains("OK: test, standalone mount"), "luna status says {status}");
    let doctor = alone(&["doctor"])?.out;
    ensure!(doctor.contains(&original) && !doctor.contains(&restore), "luna doctor says {doctor}");
    Ok(())
}

#[test]
fn an_image_is_restored_while_the_original_is_in_use() -> Result {
    let cluster = Cluster::with("restore", small(2))?;
    let path = text(cluster.path(0, "vm.raw"));
    let vm = io::direct(path.as_ref())?;
    vm.set_len(IMAGE_BYTES)?;
    write_image(&vm, &[0, 8], 100)?;
    rustix::fs::setxattr(&path, "user.owner", b"web", XattrFlags::empty())?;
    luna(&["snapshot", &path, "--name", "monday"])?.ok("luna snapshot")?;
    luna(&["clone", &format!("{path}@monday"), &text(cluster.path(0, "clone.raw"))])?.ok("luna clone")?;
    write_image(&vm, &[0, 20], 200)?;
    let expected = text(cluster.dir.join("expected.raw"));
    tool("cp", &[&path, &expected])?;
    rustix::fs::flock(&vm, rustix::fs::FlockOperation::LockExclusive)?;
    for (n, host) in cluster.hosts.iter().enumerate() {
        fs::create_dir(cluster.path(n, &host.name))?;
    }
    let (copy, late_files) = snapshot_with_dirty_journals(&cluster)?;
    write_image(&vm, &[0, 8, 20], 300)?;
    let before = checksum(&copy)?;

    // The options of the original must have no effect: the port is taken, and the program would leave a trace.
    let taken = TcpListener::bind("127.0.0.1:0")?;
    let port = taken.local_addr()?;
    let trace = cluster.dir.join("fenced");
    let fence = cluster.dir.join("fence");
    fs::write(&fence, format!("#!/bin/sh\ntouch {}\n", trace.display()))?;
    tool("chmod", &["+x", &text(&fence)])?;
    let options = format!("listen={port},metrics={port},fence_cmd={}", fence.display());
    let device = ReadOnlyDevice::new(&copy)?;
    let mount = MountPoint::new(&cluster.dir)?;
    ensure_refused(&mount.try_mount(&device.0, &options)?, &["is read-only", "-o ro"])?;
    let notice = mount.mount(&device.0, &format!("ro,{options}"))?.err;
    ensure!(notice.contains("is read-only, so this is a standalone mount"), "the fallback says: {notice}");
    let status = mount.status()?;
    ensure!(status["state"] == "standalone" && status["standalone"]["replayed_hosts"] == json!(["host-a", "host-b"]), "{status}");
    ensure!(status["volume"]["id"] == cluster.status(0)?["volume"]["id"] && status["space"]["free_bytes"] != 0, "{status}");
    for name in &late_files {
        ensure!(fs::read_to_string(mount.path(name))? == name.repeat(1000), "{name} has the wrong content");
    }
    check_image_can_be_restored(&cluster, &mount, &expected)?;
    check_other_commands(&cluster, &mount)?;
    mount.umount()?;

    // Here, nothing but Luna itself prevents a write.
    mount.mount(&copy, &format!("standalone,{options}"))?;
    check_descriptors(&mount, &copy)?;
    check_changes_are_refused(&mount)?;
    tool("cmp", &[&expected, &mount.path("vm.raw")])?;
    mount.umount()?;
    ensure!(checksum(&copy)? == before, "the snapshot has changed");
    ensure!(!trace.exists(), "fence_cmd has run");
    ensure!(cluster.members_in(0, "member") == 2, "the original has lost a member");
    io::expect(&vm, 0, MIB as usize, 300, "the original image")?;
    drop((vm, mount, device));
    cluster.finish()
}

#[test]
fn read_only_files_and_exports_fall_back_and_fstab_works() -> Result {
    let cluster = Cluster::with("fallback", small(1))?;
    fs::write(cluster.path(0, "file"), "content")?;
    cluster.umount(0)?;
    let copy = snapshot(&cluster, "snapshot.img")?;
    let mount = MountPoint::new(&cluster.dir)?;
    let server = Server::start(Kind::LunaReadOnly, copy.as_ref(), &cluster.dir.join("ro.sock"), &cluster.dir.join("ro.log"), "")?;
    ensure_refused(&mount.try_mount(&server.lun, "rw")?, &["is read-only", "-o ro"])?;
    ensure!(mount.mount(&server.lun, "ro")?.err.contains("standalone"), "the fallback is silent");
    ensure!(fs::read_to_string(mount.path("file"))? == "content", "wrong content");
    // Neither a snapshot that is gone nor a daemon that has died may hold up the unmount.
    drop(server);
    mount.umount()?;
    mount.mount(&copy, "standalone")?;
    kill_process(mount.daemon()?, Signal::KILL)?;
    mount.umount()?;

    // mount(8) looks for its helpers only in /sbin, so they are laid over it in a private namespace.
    let script = r#"set -e; cd "$1"; mkdir sbin; ln -s "$2" sbin/mount.luna
        printf '#!/bin/sh\ntouch %s/helper-ran; exec %s umount "$1"\n' "$1" "$2" >sbin/umount.fuse.luna; chmod +x sbin/umount.fuse.luna
        mount -t overlay -o "lowerdir=$1/sbin:/sbin/" overlay /sbin/
        mount --bind -o ro snapshot.img snapshot.img
        trap 'umount -qil restore || true' EXIT
        for option in ro standalone; do
            echo "$1/snapshot.img $1/restore luna $option,_netdev,log=$1/restore.log 0 0" >fstab
            mount --fstab fstab --all; mount --fstab fstab --all
            findmnt -no FSTYPE restore; cat restore/file; echo
            umount restore; rm helper-ran
        done"#;
    let script = format!("{}; {script}", luna_tests::DROP_MOUNT_COPIES);
    let binary = text(luna_bin().canonicalize()?);
    let said = tool("unshare", &["--mount", "--propagation", "private", "bash", "-c", &script, "bash", &text(&cluster.dir), &binary])?;
    ensure!(said == "fuse.luna.standalone\ncontent\n".repeat(2), "with fstab: {said}");
    drop(mount);
    cluster.finish()
}
