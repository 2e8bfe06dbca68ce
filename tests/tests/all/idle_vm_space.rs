//! A snapshot is deleted through one host while another has its image open and does no I/O, as after QEMU has paused a VM.

use luna_tests::io::{Aligned, direct, expect};
use luna_tests::{Cluster, Result, Setup, wait_until};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::time::Duration;

const IMAGE_BYTES: usize = 32 << 20;
const TIMEOUT: Duration = Duration::from_mins(1);

/// Host 0 has an image with a snapshot, and they share no blocks. Host 1 is not mounted yet.
fn cluster_with_snapshot(name: &str) -> Result<Cluster> {
    let mut cluster = Cluster::with(name, Setup { hosts: 1, ..Setup::default() })?;
    cluster.add_host()?;
    cluster.luna(&["tune", &cluster.hosts[0].dir.to_string_lossy(), "undelete=off"])?.ok("tune")?;
    let path = cluster.path(0, "vm.raw");
    let image = direct(&path)?;
    image.write_all_at(Aligned::pattern(IMAGE_BYTES, 1).bytes(), 0)?;
    cluster.luna(&["snapshot", &path.to_string_lossy(), "--name", "old"])?.ok("snapshot")?;
    image.write_all_at(Aligned::pattern(IMAGE_BYTES, 2).bytes(), 0)?;
    image.sync_all()?;
    Ok(cluster)
}

fn free_bytes(cluster: &Cluster, host: usize) -> u64 {
    rustix::fs::statvfs(&cluster.hosts[host].dir).map_or(0, |space| space.f_bfree * space.f_frsize)
}

fn backlog_files(cluster: &Cluster, host: usize) -> Option<u64> {
    Some(cluster.ask_status(host).ok()?.counters.as_ref()?.files.as_ref()?.freeing_backlog_files)
}

/// The deleting host unmounts, so it cannot be the one that frees the space.
#[test]
fn the_host_of_a_paused_vm_is_told_to_free_the_space() -> Result {
    let cluster = cluster_with_snapshot("idle-vm")?;
    cluster.mount(1)?;
    let image = direct(&cluster.path(0, "vm.raw"))?;
    let wanted_bytes = free_bytes(&cluster, 0) + IMAGE_BYTES as u64 * 3 / 4;
    let is_freed = || free_bytes(&cluster, 0) >= wanted_bytes;
    fs::remove_file(cluster.path(1, "vm.raw@old"))?;
    wait_until("the sweep is left to the other host", TIMEOUT, || backlog_files(&cluster, 1) == Some(1) || is_freed())?;
    cluster.umount(1)?;
    wait_until("the space is free", TIMEOUT, is_freed)?;
    expect(&image, 0, IMAGE_BYTES, 2, "the image")?;
    drop(image);
    cluster.finish()
}

#[test]
fn a_sweep_that_a_read_only_mount_cannot_do_is_shown_and_taken_back() -> Result {
    let cluster = cluster_with_snapshot("idle-ro")?;
    cluster.command(cluster.mount_command(1, "reader").args(["-o", "ro"]))?.ok("mount")?;
    let image = File::open(cluster.path(1, "vm.raw"))?;
    let wanted_bytes = free_bytes(&cluster, 0) + IMAGE_BYTES as u64 * 3 / 4;
    fs::remove_file(cluster.path(0, "vm.raw@old"))?;
    wait_until("the status shows the sweep", TIMEOUT, || backlog_files(&cluster, 0) == Some(1))?;
    wait_until("the space is free", TIMEOUT, || free_bytes(&cluster, 0) >= wanted_bytes && backlog_files(&cluster, 0) == Some(0))?;
    expect(&image, 0, IMAGE_BYTES, 2, "the image")?;
    drop(image);
    cluster.finish()
}
