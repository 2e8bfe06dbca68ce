//! The target runs out of space, or the source is about to.

use super::policy::Policy;
use super::set::Set;
use super::sites::{A, B, BLOCK, FAILED, MIB, NEEDS_DECISION, PATIENCE, Sites, expect_exit, luna, number, text};
use anyhow::ensure;
use luna_tests::{Result, wait_until};
use rustix::fs::{FallocateFlags, fallocate, fstatvfs};
use std::{fs::File, time::Duration};

fn a_full_target_keeps_its_recovery_points_and_the_partial_one(sites: &Sites) -> Result {
    let mut set = Set::new(sites, "target", &[("vm.raw", MIB)])?;
    let target = text(set.replica_dir(B));
    set.send(A)?;
    set.age(B, Duration::from_mins(2))?;
    set.send(A)?;
    let before = set.list(B)?;
    luna(&["quota", &target, "--size", "16M"])?.ok("luna quota")?;
    set.resize(A, "vm.raw", 24 * MIB)?;
    set.write(A, "vm.raw", 0, 24 * MIB)?;
    for _ in 0..2 {
        expect_exit(&set.try_send(A, &[])?, FAILED, "full")?;
        ensure!(set.list(B)? == before, "the recovery points have changed from {before:?}");
    }
    luna(&["quota", &target, "--size", "200M"])?.ok("luna quota")?;
    let round = set.send(A)?;
    ensure!(round.sent_bytes < 20 * MIB, "24 MiB were resumed with {round:?}");
    Ok(())
}

/// Resizes `filler` so that `percent` of its volume are free, and a little more.
fn leave_free(filler: &File, percent: u64) -> Result {
    let space = fstatvfs(filler)?;
    let size = filler.metadata()?.len() + space.f_bavail * space.f_frsize - space.f_blocks * space.f_frsize * (10 * percent + 4) / 1000;
    filler.set_len(size)?;
    fallocate(filler, FallocateFlags::empty(), 0, size)?;
    let is_reached = || fstatvfs(filler).is_ok_and(|space| space.f_bavail * 100 / space.f_blocks == percent);
    wait_until(&format!("{percent} % are free"), PATIENCE, is_reached)
}

fn a_nearly_full_source_gives_up_its_recovery_points_and_compares_later(sites: &Sites) -> Result {
    let mut set = Set::new(sites, "source", &[("vm.raw", 4 * MIB)])?;
    set.send(A)?;
    let filler = File::create(set.path(A, "filler"))?;
    leave_free(&filler, 4)?;
    set.send(A)?;
    let policy = Policy::new(&set)?;
    policy.expect_round(&mut set, policy.run_if_due()?)?;
    leave_free(&filler, 1)?;
    expect_exit(&policy.run_if_due()?, FAILED, "only 1 %")?;
    ensure!(set.list(A)?.is_empty(), "the source has kept its recovery points");
    let delivered = set.verify(A)?[B].clone();
    set.write(A, "vm.raw", MIB, BLOCK)?;

    leave_free(&filler, 4)?;
    expect_exit(&policy.run_now()?, FAILED, "only 4 %")?;
    ensure!(set.list(B)? == delivered && set.list(A)?.is_empty(), "the policy has resumed below 5 %");
    leave_free(&filler, 7)?;
    let sent_bytes = policy.expect_round(&mut set, policy.run_if_due()?)?;
    ensure!(sent_bytes < 2 * MIB, "one of four MiB has changed, but {sent_bytes} bytes were sent");
    set.send(A)?;
    drop(filler);
    Ok(())
}

fn a_replicated_image_stays_in_its_quota(sites: &Sites) -> Result {
    let mut set = Set::new(sites, "tenant", &[("vm.raw", 4 * MIB)])?;
    let tenant = text(set.image_dir(A));
    luna(&["quota", &tenant, "--size", "8M"])?.ok("luna quota")?;
    set.send(A)?;
    let quotas: serde_json::Value = serde_json::from_str(&luna(&["quota", &tenant, "--json"])?.ok("luna quota")?.out)?;
    ensure!(number(&quotas[0]["used_size"])? >= 4 * MIB, "the recovery point has taken the image out of its quota: {quotas}");
    luna(&["quota", &tenant, "--remove"])?.ok("removing a quota that a recovery point counts toward")?;

    luna(&["quota", &tenant, "--size", "4200K"])?.ok("luna quota")?;
    // The data counts toward the new quota only some time after a round has replaced the older recovery point.
    let policy = Policy::new(&set)?;
    wait_until("the policy pauses", PATIENCE, || policy.run_now().is_ok_and(|output| output.err.contains("% of the quota of")))?;
    ensure!(set.list(A)?.is_empty(), "the source has kept its recovery points");
    Ok(())
}

fn a_primary_site_without_its_own_recovery_point_is_not_rolled_back(sites: &Sites) -> Result {
    let mut set = Set::new(sites, "stale", &[("vm.raw", 4 * MIB)])?;
    set.send(A)?;
    set.restore(B, &[])?;
    set.write(B, "vm.raw", 0, BLOCK)?;
    let filler = File::create(set.path(B, "filler"))?;
    leave_free(&filler, 1)?;
    set.try_send(B, &[])?.ok("luna send")?;
    filler.set_len(0)?;
    expect_exit(&luna(&set.replica_args("failover", B, &["--replace"]))?, NEEDS_DECISION, "has sent newer data")
}

fn the_receiver_warns_and_then_leaves_the_last_space_to_vms(sites: &Sites) -> Result {
    let mut set = Set::new(sites, "floor", &[("vm.raw", BLOCK)])?;
    let filler = File::create(set.path(B, "filler"))?;
    leave_free(&filler, 8)?;
    set.send(A)?;
    set.expect_health("low-space")?;
    leave_free(&filler, 3)?;
    set.write(A, "vm.raw", 0, BLOCK)?;
    expect_exit(&set.try_send(A, &[])?, FAILED, "luna replica prune")?;
    leave_free(&filler, 50)?;
    set.send(A)?;
    filler.set_len(0)?;
    wait_until("the space returns", PATIENCE, || fstatvfs(&filler).is_ok_and(|space| space.f_bavail * 10 > space.f_blocks * 8))
}

#[test]
fn a_full_volume_pauses_replication() -> Result {
    let sites = Sites::new("full", 1)?;
    sites.run(the_receiver_warns_and_then_leaves_the_last_space_to_vms)?;
    sites.run(a_full_target_keeps_its_recovery_points_and_the_partial_one)?;
    sites.run(a_replicated_image_stays_in_its_quota)?;
    sites.run(a_nearly_full_source_gives_up_its_recovery_points_and_compares_later)?;
    sites.run(a_primary_site_without_its_own_recovery_point_is_not_rolled_back)?;
    sites.finish()
}

#[test]
fn the_source_gives_up_its_snapshots_although_the_target_is_full() -> Result {
    let sites = Sites::new("replica-both-full", 1)?;
    let mut set = Set::new(&sites, "waiting", &[("vm.raw", MIB)])?;
    set.send(A)?;
    luna(&["quota", &text(set.replica_dir(B)), "--size", "4M"])?.ok("luna quota")?;
    set.resize(A, "vm.raw", 8 * MIB)?;
    set.write(A, "vm.raw", 0, 8 * MIB)?;
    let policy = Policy::new(&set)?;
    expect_exit(&policy.run_if_due()?, FAILED, "No space left")?;
    leave_free(&File::create(set.path(A, "filler"))?, 1)?;
    expect_exit(&policy.run_if_due()?, FAILED, "only 1 %")?;
    ensure!(set.list(A)?.is_empty(), "the source has kept its recovery points");
    drop(set);
    sites.finish()
}
