//! A volume notices what happens to its repository: a wrong directory at its path, lost backups, and damaged ones.

use super::lab::{Lab, scribble, text};
use anyhow::{Context, ensure};
use luna_tests::{Result, tool};
use std::fs;
use std::path::PathBuf;

const RUN: &str = "protect VOLUME --run";

fn next_night(lab: &Lab) -> Result<String> {
    lab.day.update(|day| day + 1);
    Ok(lab.ok(RUN)?.out)
}

fn oldest_export(lab: &Lab) -> Result<PathBuf> {
    Ok(lab.json("backup list SHARE")?[0]["files"][0]["export"].as_str().context("no backup")?.into())
}

#[test]
fn a_repository_below_the_mount_point_gets_no_backups() -> Result {
    let lab = Lab::new("repository-id", 1)?;
    lab.new_vm(100)?;
    lab.ok("protect VOLUME/images --backup SHARE")?;
    tool("mount", &["-t", "tmpfs", "none", &text(lab.share.path())])?;
    let on_share = lab.ok("backup init SHARE").and_then(|_| lab.ok(RUN));
    tool("umount", &[text(lab.share.path())])?;
    on_share?;
    lab.fails("protect VOLUME --now", "is not the repository that this volume has used")?;
    ensure!(lab.share.path().read_dir()?.count() == 1, "something was written to the mount point");
    lab.ok("backup init SHARE")?;
    lab.fails(RUN, "has lost 1 of its backups")?;
    lab.finish()
}

#[test]
fn lost_backups_are_reported_until_that_is_confirmed_but_pruned_ones_are_not() -> Result {
    let lab = Lab::new("repository-history", 1)?;
    lab.new_vm(100)?;
    lab.ok("protect VOLUME/images --backup SHARE --backup-chain 1")?;
    (0..4).try_for_each(|_| next_night(&lab).map(drop))?;
    lab.ok("backup prune SHARE --keep 3")?;
    next_night(&lab)?;
    let export = oldest_export(&lab)?;
    fs::rename(&export, lab.expand("SHARE/aside"))?;
    lab.fails(RUN, "has lost 1 of its backups")?;
    fs::rename(lab.expand("SHARE/aside"), &export)?;
    lab.ok(RUN)?;

    fs::remove_dir_all(export.parent().context("no set")?)?;
    lab.day.update(|day| day + 1);
    lab.fails("protect VOLUME", "nothing has checked")?;
    (0..2).try_for_each(|_| lab.fails(RUN, "has lost 3 of its backups"))?;
    ensure!(lab.json("status VOLUME")?["health"] == "DEGRADED");
    lab.ok("protect VOLUME --forget")?;
    next_night(&lab)?;
    lab.finish()
}

#[test]
fn the_daily_verification_finds_damage_and_keeps_to_its_budget() -> Result {
    let lab = Lab::new("repository-scrub", 1)?;
    lab.new_vm(100)?;
    lab.ok("protect VOLUME/images --backup SHARE --backup-verify off --run")?;
    scribble(&oldest_export(&lab)?, 100_000, 8, 1)?;
    ensure!(lab.json("backup list SHARE")?[0]["verified_ms"].is_null());
    lab.fails("protect VOLUME/images --backup-verify 1h --run", "checksum is wrong")?;
    ensure!(lab.ok(RUN)?.out.contains("damage in 1 of its backups"));

    // Today's last export has taken 90 minutes more than the budget allowed.
    let mut entries = lab.path(".luna-protect").read_dir()?.flatten().map(|entry| entry.path());
    let path = entries.find(|path| text(path).contains("/scrub-") && path.extension().is_none()).context("no account")?;
    drop(entries);
    let mut account: serde_json::Value = serde_json::from_slice(&fs::read(&path)?)?;
    account["spent"]["secs"] = 9000.into();
    fs::write(&path, account.to_string())?;
    for is_verified in [false, true] {
        next_night(&lab)?;
        let list = lab.json("backup list SHARE")?;
        ensure!(list[1]["full"] == true && list[1]["verified_ms"].is_i64() == is_verified, "{list}");
    }
    lab.finish()
}
