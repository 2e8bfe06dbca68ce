//! Backups that outlast their daily retention: monthly ones, and the copies that a command makes after each backup.

use super::lab::{Lab, scribble};
use super::platform::Platform;
use crate::upgrade::previous_release;
use anyhow::{Context, ensure};
use luna_tests::{Result, luna_bin, tool, wait_until};
use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

fn expect_backups(lab: &Lab, expected: &[u32]) -> Result {
    let backups = lab.json("backup list SHARE")?;
    let numbers: Vec<u32> = backups.as_array().into_iter().flatten().filter_map(|row| row["backup"].as_str()?[..5].parse().ok()).collect();
    ensure!(numbers == expected, "found the backups {numbers:?} instead of {expected:?}");
    Ok(())
}

#[test]
fn monthly_backups_stay_until_prune_lowers_their_count() -> Result {
    let Some(previous) = previous_release() else { return Ok(()) };
    let lab = Lab::new("long-term-monthly", 1)?;
    let disk = lab.new_vm(100)?;
    lab.ok("protect VOLUME/images --backup SHARE --backup-keep 1 --backup-chain 1")?;
    lab.ok("protect VOLUME/images/100 --compress")?;
    lab.ok("protect VOLUME/images --backup-keep-monthly 3")?;
    let mut contents = Vec::new();
    for month in 0..5 {
        lab.day.set(31 * month);
        scribble(&disk, 0, 4096, month.cast_unsigned())?;
        contents.push(fs::read(&disk)?);
        lab.ok("protect VOLUME --run")?;
    }
    lab.ok("backup release SHARE --restores")?;
    Platform::new(&lab, "previous")?.run_by(&[&previous.to_string_lossy()], "backup prune SHARE")?.ok("the previous release")?;
    lab.ok("backup prune SHARE --keep-monthly 0 --dry-run")?;
    expect_backups(&lab, &[2, 3, 4, 5])?;
    lab.ok("backup restore SHARE 100 --at 2 --into VOLUME/test")?;
    ensure!(fs::read(lab.path("test/images/100/disk.raw"))? == contents[1]);

    ensure!(lab.ok("protect VOLUME/images --backup-keep-monthly 2 --now")?.out.contains("--keep-monthly 2"));
    expect_backups(&lab, &[2, 3, 4, 5, 6])?;
    lab.ok("backup prune SHARE --keep-monthly 2")?;
    expect_backups(&lab, &[3, 4, 5, 6])?;
    lab.ok("protect VOLUME --run")?;

    let oldest = lab.json("backup list SHARE")?[0].take();
    ensure!(oldest["retained_as"][0] == "monthly" && oldest["held"] == false, "{oldest}");
    fs::remove_file(oldest["files"][0]["export"].as_str().context("no export")?.replace(".0.disk.raw.qcow2", ".json"))?;
    lab.fails("protect VOLUME --run", "has lost 1 of its backups")?;

    fs::remove_dir_all(lab.path("images/100"))?;
    lab.ok("protect VOLUME --forget")?;
    lab.day.set(200);
    lab.ok("backup prune SHARE --removed-vms --keep-monthly 4")?;
    expect_backups(&lab, &[4, 6])?;
    ensure!(lab.json("backup prune SHARE --removed-vms --keep-monthly 0")?[0]["deleted"][1].is_string());
    lab.finish()
}

#[test]
fn a_command_that_fails_or_hangs_is_reported_and_repeated_without_a_new_backup() -> Result {
    let lab = Lab::new("long-term-command", 1)?;
    lab.new_vm(100)?;
    let script = lab.cluster.dir.join("after");
    let log = script.with_extension("log");
    let set_script = |text: &str| fs::write(&script, format!("#!/bin/sh\n{text}\n"));
    set_script("echo 'no route to the vault' >&2; exit 7")?;
    fs::set_permissions(&script, Permissions::from_mode(0o755))?;
    lab.fails(&format!("protect VOLUME/images --backup SHARE --after-backup {} --run", script.display()), "needs attention")?;
    lab.fails("protect VOLUME", "no route to the vault (exit status: 7)")?;
    ensure!(lab.json("status VOLUME")?["health"] == "DEGRADED");

    set_script("flock \"$0\" sleep 600 & wait")?;
    lab.fails("protect VOLUME/images --after-backup-timeout 2s --run", "killed after 2s")?;
    wait_until("its children have exited", Duration::from_secs(30), || File::open(&script).is_ok_and(|file| file.try_lock().is_ok()))?;

    set_script("echo \"$LUNA_VM\" >>\"$0.log\"; ls \"$LUNA_BACKUP_DIR\"/00001-*.json \"$LUNA_REPOSITORY\"/luna-volume.*")?;
    lab.without_share(|| lab.fails("protect VOLUME/images --after-backup-timeout 1h --run", "not mounted"))?;
    ensure!(!log.exists(), "the command has run without the share");
    for (option, runs) in [("--run", 1), ("--run", 1), ("--now", 2), ("--after-backup off --now", 2)] {
        lab.ok(&format!("protect VOLUME/images {option}"))?;
        ensure!(fs::read_to_string(&log)? == "images/100\n".repeat(runs), "{option}");
    }
    expect_backups(&lab, &[1, 2, 3])?;
    lab.finish()
}

/// The first shell script below a heading of the manual, with a local directory as the other site.
fn recipe(lab: &Lab, heading: &str, mirror: &Path) -> Result<String> {
    let manual = fs::read_to_string(luna_tests::copied_machine::tree().join("docs/backup.md"))?;
    let script = manual.split_once(heading).and_then(|(_, section)| section.split_once("```sh\n")?.1.split_once("```"));
    let script = script.with_context(|| format!("the manual has no script below '{heading}'"))?.0;
    let script = script.replace("vault:/srv/luna", &mirror.to_string_lossy()).replace("/mnt/backup", &lab.expand("SHARE"));
    Ok(script.replace("luna protect /srv/vms", &format!("{} protect {}", luna_bin().display(), lab.expand("VOLUME"))))
}

#[test]
fn the_offsite_copy_outlasts_the_loss_of_the_share_and_replaces_it() -> Result {
    let lab = Lab::new("long-term-offsite", 1)?;
    let disk = lab.new_vm(100)?;
    lab.new_vm(101)?;
    let first_content = fs::read(&disk)?;
    let mirror = lab.cluster.dir.join("mirror");
    let script = lab.cluster.dir.join("copy-offsite");
    fs::write(&script, recipe(&lab, "### Keep an offsite copy", &mirror)?)?;
    fs::set_permissions(&script, Permissions::from_mode(0o755))?;
    let mirrored = || Result::Ok(lab.json(&format!("backup list {}", mirror.display()))?.as_array().map_or(0, Vec::len));
    let empty_share = || tool("find", &[&lab.expand("SHARE"), "-mindepth", "1", "-delete"]);
    lab.ok(&format!("protect VOLUME/images --backup SHARE --after-backup {} --run", script.display()))?;
    scribble(&disk, 0, 4096, 1)?;
    lab.ok("protect VOLUME --now")?;
    ensure!(mirrored()? == 4);

    empty_share()?;
    tool("sh", &["-ec", &recipe(&lab, "### Replace a lost share", &mirror)?])?;
    lab.ok("protect VOLUME --now")?;
    expect_backups(&lab, &[1, 2, 3, 1, 2, 3])?;
    ensure!(mirrored()? == 6);

    empty_share()?;
    lab.ok("backup init SHARE")?;
    // A VM that has lost nothing may have a command that mirrors the whole repository.
    lab.new_vm(102)?;
    lab.fails("protect VOLUME/images/102 --run", "lost backups of images/10")?;
    lab.fails("protect VOLUME --run", "it was not started, because the repository has lost backups")?;
    ensure!(mirrored()? == 6);
    lab.ok(&format!("backup restore {} 100 --at 1 --into VOLUME/test", mirror.display()))?;
    ensure!(fs::read(lab.path("test/images/100/disk.raw"))? == first_content);

    lab.ok("protect VOLUME/images --forget")?;
    lab.ok("protect VOLUME --run")?;
    ensure!(mirrored()? == 3);
    lab.finish()
}

#[test]
fn a_missing_export_and_a_new_directory_hold_the_command_back_too() -> Result {
    let lab = Lab::new("long-term-held", 1)?;
    lab.new_vm(100)?;
    let marker = lab.cluster.dir.join("has-run");
    let has_run = || fs::remove_file(&marker).is_ok();
    lab.ok(&format!("protect VOLUME/images --backup SHARE --after-backup >{} --run", marker.display()))?;
    ensure!(has_run());
    let other_share = lab.cluster.dir.join("other-share");
    fs::create_dir(&other_share)?;
    lab.ok(&format!("backup init {}", other_share.display()))?;
    fs::remove_file(lab.json("backup list SHARE")?[0]["files"][0]["export"].as_str().context("no export")?)?;
    for change in ["--run".to_owned(), format!("--backup {} --run", other_share.display())] {
        lab.fails(&format!("protect VOLUME/images {change}"), "it was not started")?;
        ensure!(!has_run(), "{change}");
        lab.ok("protect VOLUME/images --forget")?;
        lab.run("protect VOLUME --run")?;
        ensure!(has_run(), "{change}");
    }
    lab.finish()
}
