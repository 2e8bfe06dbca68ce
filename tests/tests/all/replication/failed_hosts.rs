//! A host or the target's LUN fails during a transfer, and another host continues from the last checkpoint.

use super::link::{DONE, Fault, send_and_cut, send_through};
use super::set::Set;
use super::sites::{A, B, BLOCK, FAILED, KIB, MIB, PATIENCE, Sites, expect_exit, luna, receiver, setup, text};
use anyhow::{Context, ensure};
use luna_tests::{Kind, Result, Setup, wait_until};
use std::time::Duration;

fn another_source_host_continues_the_transfer(sites: &Sites) -> Result {
    let mut set = Set::new(sites, "source", &[("vm.raw", 6 * MIB)])?;
    let transfer = send_through(&set, A, &[], |frame| {
        frame.carries(4 * MIB + MIB / 2).then(|| sites.kill_daemon(A, 0).map(|()| Fault::Cut(0))).transpose()
    })?;
    expect_exit(&transfer.sender, FAILED, "")?;
    set.hosts[A] = 1;
    let interrupted = set.newest(A)?;
    let round = set.send(A)?;
    ensure!(round.sent_bytes < 3 * MIB, "6 MiB were resumed after 4 MiB with {round:?}");
    ensure!(set.point_names(B)?.first() == Some(&interrupted), "{interrupted} was dropped");
    sites.clusters[A].remount(0)?;
    Ok(())
}

#[test]
#[ignore = "waits for a periodic checkpoint: make test-release"]
fn another_target_host_continues_from_the_periodic_checkpoint() -> Result {
    let sites = Sites::new("target-host", 2)?;
    let mut set = Set::new(&sites, "vm", &[("vm.raw", 16 * MIB)])?;
    let checkpoint = set.replica_dir(B).join(".part/.checkpoint.json");
    let transfer = send_through(&set, A, &[], |frame| {
        if frame.carries(8 * MIB + MIB / 2) {
            // A checkpoint is due every 10 seconds.
            std::thread::sleep(Duration::from_secs(11));
        }
        if frame.carries(14 * MIB + MIB / 2) {
            wait_until("the receiver stores a checkpoint", PATIENCE, || checkpoint.exists())?;
            sites.kill_daemon(B, 0)?;
        }
        Ok(None)
    })?;
    expect_exit(&transfer.sender, FAILED, "")?;
    set.hosts[B] = 1;
    ensure!(set.list(B)?.is_empty(), "half of a recovery point is listed");
    let round = set.send(A)?;
    ensure!(round.sent_bytes < 10 * MIB, "16 MiB were resumed after 8 MiB with {round:?}");
    sites.clusters[B].remount(0)?;
    sites.finish()
}

/// Cuts the power of site B: its LUN loses unflushed writes, and its host fails.
fn cut_power(sites: &Sites, seed: u64) -> Result {
    sites.clusters[B].server.as_ref().context("no server")?.power_cut(seed)?;
    sites.kill_daemon(B, 0)
}

fn checkpoints_and_confirmed_recovery_points_survive_a_power_cut(sites: &Sites) -> Result {
    let target = &sites.clusters[B];
    let mut set = Set::new(sites, "power", &[("vm.raw", 12 * MIB)])?;
    // The idle host has no unflushed writes, so it stays a member and recovers the other one.
    expect_exit(&send_and_cut(&set, A, 6 * MIB + MIB / 2)?.sender, FAILED, "")?;
    let transfer = send_through(&set, A, &[], |frame| {
        frame.carries(3 * MIB + MIB / 2).then(|| cut_power(sites, 1).map(|()| Fault::Cut(0))).transpose()
    })?;
    expect_exit(&transfer.sender, FAILED, "")?;
    target.remount(0)?;
    let round = set.send(A)?;
    ensure!(round.sent_bytes < 8 * MIB, "12 MiB were resumed after 6 MiB with {round:?}");

    set.write_each(A, "vm.raw", &[0, MIB, 5 * MIB], 64 * KIB)?;
    send_through(&set, A, &[], |frame| (frame.kind == DONE).then(|| cut_power(sites, 2)).transpose().map(|_| None))?;
    target.remount(0)?;
    set.verify(A)?;
    ensure!(set.points[&set.newest(B)?] == set.images[A], "a confirmed recovery point was lost");
    set.send(A)?;
    Ok(())
}

#[test]
fn replication_continues_after_a_host_has_failed() -> Result {
    let sites = Sites::with("hosts", [setup(2), Setup { kind: Kind::LunaVolatile, ..setup(2) }])?;
    sites.run(another_source_host_continues_the_transfer)?;
    sites.run(checkpoints_and_confirmed_recovery_points_survive_a_power_cut)?;
    sites.finish()
}

#[test]
fn the_next_target_is_tried_after_a_failure() -> Result {
    let sites = Sites::with("next-target", [setup(1), setup(2)])?;
    let mut set = Set::new(&sites, "vm", &[("vm.raw", 64 * KIB)])?;
    let send = set.send_args(A, &receiver(""), &["--to", &text(set.replica_dir_on(B, 1))]);
    let output = luna(&send)?;
    ensure!(output.out.lines().count() == 1, "the first target has failed: {output:?}");
    set.expect_round(A, output)?;

    sites.kill_daemon(B, 0)?;
    set.hosts[B] = 1;
    set.write(A, "vm.raw", 0, BLOCK)?;
    let output = luna(&send)?;
    ensure!(output.out.lines().count() == 2, "expected a failure and a delivery: {output:?}");
    set.expect_round(A, output)?;
    sites.clusters[B].remount(0)?;
    sites.finish()
}
