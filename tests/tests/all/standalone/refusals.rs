//! What a standalone mount refuses to read: a LUN that is in use or has changed, a damaged volume, and LUNs of different moments.

use super::kit::{LUN_BYTES, MountPoint, checksum, copy, ensure_refused, luna, small, snapshot, text, while_stopped};
use anyhow::{Context, ensure};
use luna_format::{Block, superblock};
use luna_tests::{Cluster, Kind, Result, Server, io, tool, wait_until, wreck};
use rustix::io::Errno;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::time::Duration;

const FILE_BYTES: usize = 64 << 10;

fn write_file(cluster: &Cluster, seed: u64) -> Result {
    let file = io::direct(&cluster.path(0, "file"))?;
    file.write_all_at(io::Aligned::pattern(FILE_BYTES, seed).bytes(), 0)?;
    file.sync_all()?;
    Ok(File::open(&cluster.hosts[0].dir)?.sync_all()?)
}

/// Reads the file, runs `change`, and expects that the next read fails. The mapping is cached by then, so that read needs only data blocks.
fn check_change_is_noticed(mount: &MountPoint, seed: u64, change: impl FnOnce() -> Result) -> Result {
    let file = File::options().read(true).custom_flags(rustix::fs::OFlags::DIRECT.bits() as i32).open(mount.path("file"))?;
    io::expect(&file, 0, FILE_BYTES, seed, "before the change")?;
    change()?;
    let read = file.read_exact_at(io::Aligned::new(FILE_BYTES).bytes_mut(), 0);
    ensure!(read.as_ref().is_err_and(|e| Errno::from_io_error(e) == Some(Errno::IO)), "a read after the change returned {read:?}");
    let status = mount.status()?;
    let reason = status["reason"].as_str().unwrap_or_default();
    ensure!(status["health"] == "STOPPED" && reason.contains("was modified by host-a"), "{status}");
    drop(file);
    mount.umount()
}

#[test]
fn a_lun_that_is_in_use_or_changes_returns_no_data() -> Result {
    let cluster = Cluster::with("live", small(1))?;
    write_file(&cluster, 1)?;
    let mount = MountPoint::new(&cluster.dir)?;
    ensure_refused(&mount.try_mount(&cluster.lun(), "standalone")?, &["in use", "host-a", "-o ro"])?;

    let old = snapshot(&cluster, "old.img")?;
    mount.mount(&old, "standalone")?;
    check_change_is_noticed(&mount, 1, || {
        // The array refreshes the snapshot while it is mapped.
        write_file(&cluster, 2)?;
        let new = snapshot(&cluster, "new.img")?;
        tool("dd", &[&format!("if={new}"), &format!("of={old}"), "bs=1M", "conv=notrunc,sparse"]).map(drop)
    })?;

    cluster.umount(0)?;
    mount.mount(&cluster.lun(), "standalone")?;
    check_change_is_noticed(&mount, 2, || cluster.mount(0).and_then(|()| write_file(&cluster, 3)))?;
    drop(mount);
    cluster.finish()
}

/// Leaves the superblock as an interrupted repair does.
fn mark_as_under_repair(lun: &str) -> Result {
    let file = File::options().read(true).write(true).open(lun)?;
    let mut block = Block::zeroed();
    file.read_exact_at(&mut block.0, 0)?;
    let (id, version, mut sb) = superblock::read(&block, 0)?;
    sb.incompat |= superblock::INCOMPAT_REPAIR;
    Ok(file.write_all_at(&sb.seal(id, 0, version + 1).0, 0)?)
}

#[test]
fn a_damaged_journal_or_an_interrupted_repair_is_explained() -> Result {
    let cluster = Cluster::with("damaged", small(1))?;
    write_file(&cluster, 1)?;
    cluster.umount(0)?;
    let mount = MountPoint::new(&cluster.dir)?;
    for code in ["J01", "J02", "J03"] {
        let lun = snapshot(&cluster, "damaged.img")?;
        wreck(&lun, code)?;
        let before = checksum(&lun)?;
        ensure_refused(&mount.try_mount(&lun, "standalone")?, &["a journal is damaged", code, "writable copy", "luna fsck -y"])?;
        ensure!(checksum(&lun)? == before, "the refused mount has written");
    }
    let lun = snapshot(&cluster, "repair.img")?;
    mark_as_under_repair(&lun)?;
    ensure_refused(&mount.try_mount(&lun, "standalone")?, &["repair", "interrupted", "writable copy"])?;
    drop(mount);
    cluster.finish()
}

#[test]
fn the_luns_of_a_snapshot_are_never_mixed_with_those_of_the_original() -> Result {
    let cluster = Cluster::with("mixed", small(1))?;
    let second_file = cluster.dir.join("second.img");
    File::create(&second_file)?.set_len(LUN_BYTES)?;
    let second = Server::start(Kind::Luna, &second_file, &cluster.dir.join("second.sock"), &cluster.dir.join("second.log"), "")?;
    luna(&["volume", "add", &text(&cluster.hosts[0].dir), &second.lun])?.ok("luna volume add")?;
    // More than the first LUN has left, so that the next file lies on the second one.
    tool("fallocate", &["--length", "140M", &text(cluster.path(0, "filler"))])?;
    write_file(&cluster, 1)?;
    let servers = [cluster.server.as_ref().context("no server")?.pid(), second.pid()];
    let copy_both = || Ok([copy(cluster.lun_file(), cluster.dir.join("copy0"))?, copy(&second_file, cluster.dir.join("copy1"))?]);
    let [copy0, copy1] = while_stopped(&servers, copy_both)?;
    write_file(&cluster, 2)?;

    let mount = MountPoint::new(&cluster.dir)?;
    for copy in [&copy0, &copy1] {
        ensure_refused(&mount.try_mount(copy, "standalone")?, &["2 LUNs", "-o lun="])?;
    }
    // Which message it is depends on how far the heartbeats have advanced.
    ensure_refused(&mount.try_mount(&copy0, &format!("standalone,lun={}", second.lun))?, &["snapshot"])?;
    ensure_refused(&mount.try_mount(&cluster.lun(), &format!("standalone,lun={copy1}"))?, &["snapshot"])?;
    let notice = mount.mount(&copy1, &format!("standalone,lun={copy0}"))?.err;
    ensure!(notice.is_empty(), "the mount says: {notice}");
    ensure!(mount.status()?["volume"]["luns"] == serde_json::json!([copy0, copy1]), "wrong LUNs");
    // Only the LUN with the data is replaced, by the original.
    check_change_is_noticed(&mount, 1, || {
        tool("dd", &[&format!("if={}", second_file.display()), &format!("of={copy1}"), "bs=1M", "conv=notrunc,sparse"]).map(drop)
    })?;

    cluster.umount(0)?;
    ensure_refused(&mount.try_mount(&copy0, &format!("standalone,lun={}", second.lun))?, &["older", "the same snapshot"])?;
    drop(mount);
    cluster.finish()
}

#[test]
fn luns_that_were_captured_one_after_the_other_get_a_warning() -> Result {
    let cluster = Cluster::with("apart", small(1))?;
    let second_file = cluster.dir.join("second.img");
    File::create(&second_file)?.set_len(LUN_BYTES)?;
    let second = Server::start(Kind::Luna, &second_file, &cluster.dir.join("second.sock"), &cluster.dir.join("second.log"), "")?;
    luna(&["volume", "add", &text(&cluster.hosts[0].dir), &second.lun])?.ok("luna volume add")?;
    fs::write(cluster.path(0, "file"), "content")?;
    let counter = || -> Result<u64> {
        let mut bytes = [0; 8];
        File::open(&second_file)?.read_exact_at(&mut bytes, 8 * 4096 + 152)?;
        Ok(u64::from_le_bytes(bytes))
    };
    let wait_for_beats = |count| {
        let until = counter()? + count;
        wait_until("more heartbeats", Duration::from_mins(1), || counter().is_ok_and(|now| now >= until))
    };
    wait_for_beats(1)?;
    let copy1 = while_stopped(&[second.pid()], || copy(&second_file, cluster.dir.join("copy1")))?;
    wait_for_beats(5)?;
    let copy0 = snapshot(&cluster, "copy0")?;
    let mount = MountPoint::new(&cluster.dir)?;
    let notice = mount.mount(&copy0, &format!("standalone,lun={copy1}"))?.err;
    ensure!(notice.contains("s apart"), "the mount says: {notice}");
    mount.umount()?;
    drop(mount);
    cluster.finish()
}
