//! What `luna protect` says about a VM as it changes, and that `luna status` and the metrics agree.

use super::lab::{Lab, scribble};
use anyhow::{Context, ensure};
use luna_tests::Result;
use std::fs;
use std::os::unix::fs::chown;

const RUN: &str = "protect VOLUME --run";

fn expect_everywhere(lab: &Lab, states: &[&str]) -> Result {
    lab.expect_states(states)?;
    let bad = states.iter().filter(|state| state.ends_with(" unprotected") || state.ends_with(" removed")).count();
    let status = lab.json("status VOLUME")?;
    ensure!(status["problems"].as_array().map(Vec::len) == Some(bad), "{states:?}: {}", status["problems"]);
    let metrics = lab.ok("status VOLUME --metrics")?.out;
    let alerts =
        metrics.lines().filter(|line| line.starts_with("luna_vm_protection{") && (line.ends_with(" 2.0") || line.ends_with(" 3.0")));
    ensure!(alerts.count() == bad, "{states:?}: {metrics}");
    Ok(())
}

#[test]
fn a_vm_is_protected_only_while_its_copies_have_all_its_disks() -> Result {
    let lab = Lab::new("protect-states", 1)?;
    [100, 101].into_iter().try_for_each(|id| lab.new_vm(id).map(drop))?;
    expect_everywhere(&lab, &["100 unmanaged", "101 unmanaged"])?;
    lab.ok("protect VOLUME/images --snapshots daily=3 --backup SHARE")?;
    lab.ok("protect VOLUME/images/101 --exclude")?;
    expect_everywhere(&lab, &["100 unprotected", "101 excluded"])?;
    lab.ok(RUN)?;
    expect_everywhere(&lab, &["100 protected", "101 excluded"])?;
    lab.ok("protect VOLUME/images/101 --remove")?;
    lab.ok(RUN)?;

    let second_disk = lab.path("images/101/second.raw");
    scribble(&second_disk, 0, 4096, 1)?;
    expect_everywhere(&lab, &["101 unprotected", "100 protected"])?;
    lab.ok(RUN)?;
    fs::remove_file(second_disk)?;
    fs::remove_dir_all(lab.path("images/100"))?;
    lab.fails(RUN, "second.raw was deleted or moved away")?;
    expect_everywhere(&lab, &["101 unprotected", "100 removed"])?;
    lab.ok("protect VOLUME --forget")?;
    expect_everywhere(&lab, &["101 protected"])?;
    lab.ok("backup restore SHARE images/100 --into VOLUME/test")?;

    for day in [3, -3] {
        lab.day.set(day);
        expect_everywhere(&lab, &["101 unprotected"])?;
        lab.ok(RUN)?;
    }
    lab.without_share(|| lab.fails(RUN, "not mounted"))?;
    lab.ok(RUN)?;
    let newest = lab.json("backup list SHARE images/101")?.as_array().and_then(|all| all.last().cloned()).context("no backup")?;
    fs::remove_file(newest["files"][0]["export"].as_str().unwrap_or_default())?;
    lab.ok(RUN)?;
    lab.ok("backup restore SHARE images/101 --into VOLUME/test")?;
    lab.ok("protect VOLUME/images --remove")?;
    lab.day.set(30);
    expect_everywhere(&lab, &["101 unmanaged"])?;
    lab.finish()
}

#[test]
fn bad_policies_are_refused_and_only_those_of_root_count() -> Result {
    let lab = Lab::new("protect-refusals", 1)?;
    lab.new_vm(100)?;
    for (line, words) in [
        ("SHARE --snapshots daily=1", "not on a Luna mount"),
        ("VOLUME/typo --snapshots daily=1", "not a directory"),
        ("VOLUME/typo", "does not exist"),
        ("VOLUME/images --freeze", "would protect nothing"),
        ("VOLUME/images --backup VOLUME", "on the volume itself"),
        ("VOLUME/images --backup SHARE/typo", "not a directory"),
        ("VOLUME/images --every 1h", "add --replicate"),
        ("VOLUME/images --replicate /srv/replica", "--via"),
        ("VOLUME/images --replicate VOLUME/images --via RECEIVER", "holds VMs"),
        ("VOLUME/images --run", "has no policy"),
    ] {
        lab.fails(&format!("protect {line}"), words)?;
    }
    lab.ok("protect VOLUME/images --snapshots daily=1")?;
    chown(lab.path(".luna-protect/policies.json"), Some(1000), None)?;
    lab.fails(RUN, "must belong to root")?;
    ensure!(lab.ok("status VOLUME")?.out.contains("DEGRADED"));
    lab.finish()
}

#[test]
fn a_stopped_snapshot_timer_is_reported() -> Result {
    let lab = Lab::new("protect-timer", 1)?;
    lab.new_vm(100)?;
    lab.ok("snapshot VOLUME/images --keep hourly=24")?;
    ensure!(lab.json("status VOLUME")?["health"] == "OK");
    lab.day.set(10);
    ensure!(lab.ok("status VOLUME")?.out.contains("the last scheduled snapshot is 10 d old"));
    lab.finish()
}

#[test]
fn only_shorten_cuts_the_history_of_snapshots() -> Result {
    let lab = Lab::new("protect-counts", 1)?;
    lab.new_vm(100)?;
    let snapshots = || lab.path("images/100").read_dir().map(|entries| entries.count() - 1);
    lab.ok("protect VOLUME/images --snapshots daily=1")?;
    lab.ok("protect VOLUME/images/100 --snapshots daily=5")?;
    for line in [RUN, RUN, "protect VOLUME/images/100 --remove", RUN] {
        lab.day.update(|day| day + 1);
        lab.ok(line)?;
    }
    ensure!(snapshots()? == 3, "{} snapshots", snapshots()?);
    lab.ok("protect VOLUME/images --snapshots daily=3")?;
    ensure!(lab.ok("protect VOLUME/images --snapshots daily=2 --run")?.err.contains("add --shorten") && snapshots()? == 3);
    lab.ok("protect VOLUME/images --snapshots daily=2 --shorten")?;
    ensure!(snapshots()? == 2, "{} snapshots", snapshots()?);
    lab.finish()
}

#[test]
fn a_lower_policy_inherits_what_it_has_not_set() -> Result {
    let lab = Lab::new("protect-inherit", 1)?;
    lab.new_vm(100)?;
    lab.ok("protect VOLUME/images --snapshots hourly=2,daily=14")?;
    for (line, counts, has_backup) in [
        ("/100 --snapshots hourly=4", "hourly=4,daily=14", false),
        (" --snapshots hourly=8,daily=30 --backup SHARE", "hourly=4,daily=30", true),
        ("/100 --snapshots hourly=1 --shorten --backup off", "hourly=1", false),
        (" --snapshots weekly=4 --backup SHARE", "hourly=1", false),
    ] {
        lab.ok(&format!("protect VOLUME/images{line}"))?;
        let policy = lab.json("protect VOLUME/images/100")?["policies"][0].take();
        ensure!(policy["snapshots"] == counts && policy["backup"].is_object() == has_backup, "{line}: {policy}");
    }
    lab.finish()
}

#[test]
fn the_policies_of_both_sites_follow_a_failover_and_a_failback() -> Result {
    let lab = Lab::new("protect-failover", 1)?.with_second_site()?;
    let disk = lab.new_vm(100)?;
    lab.ok("protect VOLUME/images --snapshots daily=2 --replicate REMOTE/replica --via RECEIVER --run")?;
    lab.ok("send VOLUME/images/100 --dir VOLUME/replica/twice --to REMOTE/replica/twice --via RECEIVER")?;
    lab.ok("send VOLUME/.luna-protect/policies.json --dir VOLUME/replica/own --to REMOTE/replica/own --via RECEIVER")?;
    let refusal = lab.run("replica failover REMOTE/replica --force")?;
    ensure!(refusal.out.contains("has the same images") && refusal.out.contains("Luna's own files"), "{refusal:?}");
    ["twice", "own"].iter().try_for_each(|set| fs::remove_dir_all(lab.expand(&format!("REMOTE/replica/{set}"))))?;

    lab.ok("replica failover REMOTE/replica")?;
    let moved = lab.expand("REMOTE/images/100/disk.raw");
    scribble(moved.as_ref(), 0, 4096, 1)?;
    ensure!(lab.run("replica failover REMOTE/replica --replace")?.code == 3, "a second failover would roll the VM back");
    lab.ok("protect REMOTE/images --replicate VOLUME/replica --via RECEIVER --run")?;
    // Only the first run learns of the failover by being refused.
    for _ in 0..2 {
        let report = lab.ok("protect VOLUME --now")?.out;
        ensure!(report.contains("standby: it has failed over"), "{report}");
    }
    lab.expect_states(&["100 standby"])?;
    lab.ok("send REMOTE/images/100 --dir REMOTE/replica/100 --to VOLUME/replica/100 --via RECEIVER --final")?;
    lab.ok("replica failover VOLUME/replica/100 --replace")?;
    lab.ok(RUN)?;
    lab.expect_states(&["100 protected"])?;
    ensure!(fs::read(disk)? == fs::read(moved)?);
    lab.finish()
}
