//! A file that is unlinked while it is open on another host exists until its last close. Then its space is freed.

use anyhow::{Context, ensure};
use luna_tests::{Cluster, Result, Setup, io, wait_until};
use rustix::fs::statvfs;
use std::{
    fs,
    os::unix::fs::{FileExt, MetadataExt},
    time::Duration,
};

#[test]
fn unlinked_on_another_host() -> Result {
    // The volume is small because other hosts see a change of less than 1/256 of it only after half a minute.
    let c = Cluster::with("unlink", Setup { bytes: 2 << 30, slots: 4, ..Setup::default() })?;
    let free = |n: usize| statvfs(&c.hosts[n].dir).map(|v| v.f_bavail * v.f_frsize);
    // A host counts the free space in the background after its mount.
    let has_counted = || statvfs(&c.hosts[1].dir).is_ok_and(|v| v.f_bfree * v.f_frsize + (8 << 20) > v.f_blocks * v.f_frsize);
    wait_until("host 1 has counted", Duration::from_mins(1), has_counted)?;
    let before = free(1)?;
    let f = io::direct(&c.path(0, "f"))?;
    let chunk = io::Aligned::pattern(1 << 20, 3);
    for n in 0..64 {
        f.write_all_at(chunk.bytes(), n << 20)?;
    }
    f.sync_all()?;
    wait_until("host 1 sees the space used", Duration::from_mins(1), || free(1).is_ok_and(|now| now + (32 << 20) < before))?;
    fs::remove_file(c.path(1, "f"))?;
    ensure!(!c.path(0, "f").exists() && !c.path(2, "f").exists(), "the name is still there");
    // The open file has all its data, and can be written.
    ensure!(f.metadata()?.nlink() == 0, "an unlinked file has {} links", f.metadata()?.nlink());
    io::expect(&f, 63 << 20, 1 << 20, 3, "an unlinked file")?;
    f.write_all_at(io::Aligned::pattern(1 << 20, 4).bytes(), 0)?;
    io::expect(&f, 0, 1 << 20, 4, "an unlinked file, written")?;
    // A new file with the same name is a different file.
    fs::write(c.path(2, "f"), "new")?;
    io::expect(&f, 0, 1 << 20, 4, "an unlinked file beside a new one of the same name")?;
    ensure!(fs::read_to_string(c.path(0, "f"))? == "new", "the new file of the same name");
    drop(f);
    wait_until("the space is freed", Duration::from_mins(1), || free(1).is_ok_and(|now| now + (8 << 20) > before))?;
    c.finish()
}

#[test]
fn replaced_by_rename_while_open() -> Result {
    let c = Cluster::new("replaced")?;
    fs::write(c.path(0, "f"), "old")?;
    let open = fs::File::open(c.path(0, "f"))?;
    fs::write(c.path(1, "g"), "new")?;
    fs::rename(c.path(1, "g"), c.path(1, "f"))?;
    let mut text = [0; 3];
    open.read_exact_at(&mut text, 0)?;
    ensure!(&text == b"old", "the replaced file changed under its reader");
    ensure!(fs::read_to_string(c.path(0, "f"))? == "new", "the name still leads to the replaced file");
    drop(open);
    c.finish()
}

/// Number of unlinked files that have not been freed yet. `fsck -n` counts them, but does not report them as damage.
fn orphans(c: &Cluster) -> Result<u64> {
    let out = c.luna(&["fsck", "-n", "--json", &c.lun()])?.ok("fsck")?.out;
    let summary: serde_json::Value = serde_json::from_str(&out)?;
    summary["orphans"].as_u64().with_context(|| format!("no number of orphans in {out}"))
}

#[test]
fn open_and_unlinked_at_unmount_is_freed() -> Result {
    let c = Cluster::with("orphan", Setup { bytes: 1 << 30, slots: 4, ..Setup::default() })?;
    let path = c.path(0, "f");
    fs::write(&path, vec![7; 8 << 20])?;
    let holder = fs::File::open(&path)?;
    fs::remove_file(c.path(1, "f"))?;
    // Only a lazy unmount succeeds while a file is open. The host leaves the cluster at the last close.
    c.luna(&["umount", "--lazy", &c.hosts[0].dir.display().to_string()])?.ok("umount --lazy")?;
    ensure!(!c.is_mounted(0), "the mount is still attached");
    ensure!(orphans(&c)? == 1, "the open file is not listed as an orphan");
    let mut last = [0];
    holder.read_exact_at(&mut last, (8 << 20) - 1)?;
    ensure!(last == [7], "the open file lost its data at the unmount");
    drop(holder);
    wait_until("host 0 has left", Duration::from_mins(1), || c.members(1) == Some(2))?;
    ensure!(fs::read_dir(&c.hosts[1].dir)?.next().is_none(), "names left");
    // A mount frees the orphans of its slot. Otherwise the test would wait up to half a minute for the periodic search.
    c.umount(1)?;
    c.mount(1)?;
    wait_until("the file is freed", Duration::from_mins(1), || orphans(&c).is_ok_and(|count| count == 0))?;
    // fsck -n in finish() finds leaked blocks.
    c.finish()
}

/// The host that removed the name has left. The host that had the file open closes it and leaves at once. A third host must free the
/// space.
#[test]
fn space_comes_back_when_both_hosts_have_left() -> Result {
    let c = Cluster::new("left")?;
    let free = || statvfs(&c.hosts[2].dir).map_or(0, |v| v.f_bavail * v.f_frsize);
    // A host counts the free space after its mount, and later updates the changes of other hosts from time to time.
    wait_until("the third host has counted", Duration::from_mins(1), || free() > 15 << 30)?;
    let before = free();
    let f = io::direct(&c.path(1, "f"))?;
    for n in 0..64 {
        f.write_all_at(io::Aligned::pattern(1 << 20, 3).bytes(), n << 20)?;
    }
    f.sync_all()?;
    wait_until("the third host sees the space used", Duration::from_mins(1), || free() + (32 << 20) < before)?;
    fs::remove_file(c.path(0, "f"))?;
    c.umount(0)?;
    drop(f);
    c.umount(1)?;
    wait_until("the space is freed", Duration::from_mins(1), || free() + (8 << 20) > before)?;
    c.finish()
}
