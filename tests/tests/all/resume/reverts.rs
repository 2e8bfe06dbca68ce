//! The array reverts the LUN to a snapshot. A VM that continued would read older data without any error.

use super::kit::{UNLIMITED, crash, expect_end, hold_gap, mount_again, resuming, state, survive};
use crate::restart::kit::{LIMIT, signal, two_hosts};
use anyhow::{Context, ensure};
use luna_tests::io::{Aligned, direct, expect};
use luna_tests::{Cluster, Kind, Result, Server, Setup, tool, wait_until};
use rustix::process::Signal;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

const BLOCK: usize = 4096;

/// Copies in place, so that the server keeps its instance token.
fn copy_while_server_stands(server: &Server, from: &Path, to: &Path) -> Result {
    signal(server.pid(), Signal::STOP)?;
    let copied = tool("cp", &[Path::new("--sparse=always"), from, to]);
    signal(server.pid(), Signal::CONT).and(copied.map(drop))
}

fn snapshot_lun(cluster: &Cluster) -> Result {
    copy_while_server_stands(cluster.server.as_ref().context("a server")?, &cluster.lun_file(), &cluster.dir.join("snapshot"))
}

fn revert_lun(cluster: &Cluster) -> Result {
    copy_while_server_stands(cluster.server.as_ref().context("a server")?, &cluster.dir.join("snapshot"), &cluster.lun_file())
}

/// Writes and flushes so many blocks, one by one.
fn write(cluster: &Cluster, host: usize, name: &str, blocks: u64, seed: u64) -> Result {
    let file = direct(&cluster.path(host, name))?;
    for block in 0..blocks {
        file.write_all_at(Aligned::pattern(BLOCK, seed).bytes(), block * BLOCK as u64)?;
        file.sync_data()?;
    }
    Ok(())
}

fn small_lun() -> Setup {
    Setup { bytes: 256 << 20, slots: 4, ..two_hosts() }
}

#[test]
fn a_daemon_that_finds_a_revert_fails_its_files() -> Result {
    let cluster = resuming("re-revert", small_lun(), &[])?;
    write(&cluster, 0, "vm.raw", 1, 1)?;
    cluster.umount(1)?;
    snapshot_lun(&cluster)?;
    cluster.mount(1)?;
    cluster.umount(1)?;
    revert_lun(&cluster)?;
    wait_until("the host has withdrawn", LIMIT, || cluster.is_in(0, "withdrawn"))?;
    let obstacle = state(&cluster)?.obstacle.unwrap_or_default();
    ensure!(obstacle.contains("older content"), "{obstacle}");
    expect_end(&cluster, "older content")?;
    cluster.discard();
    Ok(())
}

#[test]
fn a_revert_in_the_gap_is_found_in_the_log_before_anything_is_written() -> Result {
    let cluster = resuming("re-revert-log", small_lun(), &[])?;
    snapshot_lun(&cluster)?;
    cluster.umount(1)?;
    // Host 0 reads that record with its next heartbeat at the latest.
    wait_until("host 1 has left", LIMIT, || cluster.members(0) == Some(1))?;
    hold_gap(&cluster, || revert_lun(&cluster))?;
    expect_end(&cluster, "the membership log lacks a record")?;
    tool("cmp", &[cluster.lun_file(), cluster.dir.join("snapshot")])?;
    cluster.discard();
    Ok(())
}

#[test]
fn a_revert_of_mere_overwrites_is_found_in_the_heartbeat() -> Result {
    let cluster = resuming("re-revert-beat", Setup { hosts: 1, ..small_lun() }, &[])?;
    write(&cluster, 0, "vm.raw", 4, 1)?;
    snapshot_lun(&cluster)?;
    write(&cluster, 0, "vm.raw", 4, 2)?;
    std::thread::sleep(Duration::from_secs(3));
    hold_gap(&cluster, || revert_lun(&cluster))?;
    expect_end(&cluster, "lacks the last heartbeats")?;
    cluster.discard();
    Ok(())
}

#[test]
fn a_revert_of_only_the_second_lun_is_found() -> Result {
    let mut cluster = Cluster::without_volume("re-revert-2nd", small_lun())?;
    let file = cluster.dir.join("second.img");
    let snapshot = cluster.dir.join("snapshot");
    let server = crate::several_luns::lun(&cluster, "second", 256 << 20, Kind::Luna, "")?;
    cluster.luna(&["mkfs", "--yes", "--stripe", "--slots", "4", &cluster.lun(), &server.lun])?.ok("mkfs")?;
    for host in 0..2 {
        cluster.add_host()?;
        cluster.mount(host)?;
    }
    mount_again(&cluster, "resume", &[UNLIMITED])?;
    crash(&cluster)?;
    // No membership record may follow the snapshot, or the mount itself would notice the older LUN.
    std::thread::sleep(Duration::from_secs(2));
    copy_while_server_stands(&server, &file, &snapshot)?;
    std::thread::sleep(Duration::from_secs(3));
    hold_gap(&cluster, || copy_while_server_stands(&server, &snapshot, &file))?;
    expect_end(&cluster, "lacks the last heartbeats")?;
    cluster.discard();
    Ok(())
}

/// Host 1 recovers host 0. Host 2 gets the only free slot, overwrites its heartbeat, and writes more batches than its journal ever had.
fn let_another_host_take_the_slot(cluster: &Cluster, slot: u64) -> Result {
    cluster.mount(1)?;
    write(cluster, 1, "other.raw", 1, 1)?;
    wait_until("host 0 is recovered", LIMIT, || cluster.members(1) == Some(1))?;
    cluster.mount(2)?;
    ensure!(cluster.status(2)?["slot"] == slot, "host 2 has taken another slot");
    write(cluster, 2, "other.raw", 200, 1)?;
    cluster.umount(1)
}

fn with_flushed_writes_after_a_snapshot(name: &str) -> Result<(Cluster, u64)> {
    let mut cluster = resuming(name, Setup { slots: 2, ..small_lun() }, &[])?;
    cluster.add_host()?;
    cluster.umount(1)?;
    wait_until("host 1 has left", LIMIT, || cluster.members(0) == Some(1))?;
    snapshot_lun(&cluster)?;
    write(&cluster, 0, "vm.raw", 20, 1)?;
    let slot = cluster.status(0)?["slot"].as_u64().context("no slot")?;
    Ok((cluster, slot))
}

#[test]
fn a_new_owner_of_the_slot_does_not_hide_a_revert() -> Result {
    let (cluster, slot) = with_flushed_writes_after_a_snapshot("re-revert-slot")?;
    hold_gap(&cluster, || revert_lun(&cluster).and_then(|()| let_another_host_take_the_slot(&cluster, slot)))?;
    expect_end(&cluster, "the journal lacks changes")?;
    cluster.finish()
}

#[test]
fn a_new_owner_of_the_slot_is_not_taken_for_a_revert() -> Result {
    let (cluster, slot) = with_flushed_writes_after_a_snapshot("re-same-slot")?;
    survive(&cluster, || hold_gap(&cluster, || let_another_host_take_the_slot(&cluster, slot)))?;
    expect(&direct(&cluster.path(0, "vm.raw"))?, 19 * BLOCK as u64, BLOCK, 1, "the last write")?;
    cluster.finish()
}
