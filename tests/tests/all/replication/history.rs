//! The last good copy survives departed disks, wrong clocks, full targets and lost state.

use super::set::Set;
use super::sites::{A, B, BLOCK, FAILED, MIB, NEEDS_DECISION, Sites, expect_exit, last_json, luna, receiver, string, text};
use anyhow::ensure;
use luna_tests::{Output, Result, luna_bin, run};
use std::fs;

const FAKETIME: [&str; 4] = ["NO_FAKE_STAT=1", "DONT_FAKE_MONOTONIC=1", "faketime", "-f"];

/// Sends while the clocks of both sites are off by this many days.
fn try_send_on(set: &Set, day: i32, options: &[&str]) -> Result<Output> {
    let shifted = vec![format!("{day:+}d"), text(luna_bin())];
    run("env", &[FAKETIME.map(text).to_vec(), shifted, set.send_args(A, &receiver(""), options)].concat())
}

fn send_on(set: &Set, day: i32, options: &[&str]) -> Result<String> {
    string(&last_json(&try_send_on(set, day, options)?.ok("luna send")?)?["recovery_point"])
}

fn a_departed_disk_is_kept_and_reported_until_that_is_acknowledged(sites: &Sites) -> Result {
    let mut set = Set::new(sites, "departed", &[("data.raw", BLOCK), ("system.raw", BLOCK), ("vm.conf", 10)])?;
    send_on(&set, -9, &["--keep", "1"])?;
    set.expect_health("late")?;
    let last = send_on(&set, -9, &[])?;
    set.remove(A, "data.raw")?;
    for day in [-9, -2, -1, 0] {
        send_on(&set, day, &[])?;
    }
    set.expect_health("disk-departed")?;
    let newest = set.newest(B)?;
    set.try_replica("prune", B, &["--before", &newest])?.ok("luna replica prune")?;
    ensure!(set.point_names(B)? == [last, newest], "{:?}", set.list(B)?);
    let last = send_on(&set, 0, &["--acknowledge"])?;
    set.expect_health("ok")?;

    set.remove(A, "system.raw")?;
    for day in 0..3 {
        send_on(&set, day, &["--acknowledge"])?;
    }
    set.expect_health("incomplete")?;
    expect_exit(&set.try_restore(B, &[])?, NEEDS_DECISION, &format!("--at {last}"))?;
    let forced = luna(&["replica", "failover", &text(set.replica_dir(B)), "--force"])?.ok("luna replica failover")?;
    ensure!(forced.out.contains("no disk") && !forced.out.contains("Start the VM"), "{forced:?}");
    Ok(())
}

fn a_wrong_clock_is_reported_and_does_not_pass_off_new_data_as_old(sites: &Sites) -> Result {
    let set = Set::new(sites, "clock", &[("vm.raw", BLOCK)])?;
    let old = send_on(&set, -1, &[])?;
    let time = set.list(B)?[0].time.clone();
    luna(&set.send_args(A, &format!("{} -2d {}", FAKETIME.join(" "), receiver("")), &[]))?.ok("luna send")?;
    set.expect_health_at(A, "wrong-clock")?;
    expect_exit(&set.try_replica("test", B, &["--at", &time, "--into", &text(set.path(B, "clock-test"))])?, 0, &old)?;
    send_on(&set, 1, &[])?;
    set.expect_health("wrong-clock")?;
    send_on(&set, 0, &[])?;
    set.expect_health("ok")
}

fn a_lost_state_file_costs_neither_the_history_nor_the_failover(sites: &Sites) -> Result {
    let mut set = Set::new(sites, "state", &[("vm.raw", BLOCK)])?;
    let points = (-9..0).map(|day| send_on(&set, day, &["--keep", "30"])).collect::<Result<Vec<_>>>()?;
    for name in ["set.json", "status.json"] {
        fs::remove_file(set.replica_dir(B).join(name))?;
    }
    set.send(A)?;
    fs::write(set.replica_dir(B).join("set.json"), "")?;
    ensure!(set.point_names(B)?.starts_with(&points), "{:?}", set.list(B)?);
    expect_exit(&set.try_restore(B, &[])?, NEEDS_DECISION, "--force")?;
    set.restore(B, &["--force"])?;
    fs::remove_file(set.replica_dir(B).join("set.json.damaged"))?;
    set.send(B).map(drop)
}

fn a_full_target_expires_by_the_calendar(sites: &Sites) -> Result {
    let mut set = Set::new(sites, "calendar", &[("vm.raw", 2 * MIB)])?;
    for day in -93..-90 {
        send_on(&set, day, &[])?;
        set.write(A, "vm.raw", 0, 2 * MIB)?;
    }
    luna(&["quota", &text(set.replica_dir(B)), "--size", "7M"])?.ok("luna quota")?;
    expect_exit(&try_send_on(&set, -90, &[])?, FAILED, "No space left")?;
    send_on(&set, 0, &[])?;

    set.remove(A, "vm.raw")?;
    expect_exit(&try_send_on(&set, 0, &[])?, FAILED, "no image")?;
    set.expect_health_at(A, "disk-departed")
}

#[test]
fn the_last_good_copy_survives() -> Result {
    let sites = Sites::new("history", 1)?;
    sites.run(a_departed_disk_is_kept_and_reported_until_that_is_acknowledged)?;
    sites.run(a_wrong_clock_is_reported_and_does_not_pass_off_new_data_as_old)?;
    sites.run(a_lost_state_file_costs_neither_the_history_nor_the_failover)?;
    sites.run(a_full_target_expires_by_the_calendar)?;
    sites.finish()
}
