//! `luna backup restore` beside the other jobs, and the choice of its backup.

use super::lab::{DISK_BYTES, Lab, scribble, text};
use crate::full_target::SmallDisk;
use anyhow::{Context, ensure};
use luna_tests::{Result, tool};
use std::fs;
use std::path::PathBuf;

/// Makes a full backup that supersedes all earlier ones, and returns its name.
fn next_night(lab: &Lab) -> Result<String> {
    lab.day.update(|day| day + 1);
    lab.new_vm(100)?;
    let report = lab.json("backup run VOLUME/images --to SHARE --full --keep 1")?;
    report[0]["backup"].as_str().map(String::from).with_context(|| report.to_string())
}

fn expect_held(lab: &Lab, expected: &[bool]) -> Result {
    let list = lab.json("backup list SHARE")?;
    ensure!(list.as_array().into_iter().flatten().map(|backup| backup["held"] == true).eq(expected.iter().copied()), "{list}");
    Ok(())
}

#[test]
fn an_interrupted_restore_keeps_its_backup_and_continues_with_it() -> Result {
    let lab = Lab::new("restore-repeat", 1)?;
    scribble(&lab.new_vm(100)?.with_file_name("second.raw"), 0, DISK_BYTES, 1)?;
    let chosen = next_night(&lab)?;
    let target = SmallDisk::new("restore-target", "1536K")?;
    let restore = format!("backup restore SHARE 100 --into {}", text(target.path()));
    lab.fails(&restore, "second.raw")?;
    next_night(&lab)?;
    lab.ok("backup release SHARE")?;
    lab.fails(&format!("{restore} --at 2999-01-01"), "--at now means")?;
    expect_held(&lab, &[true, false])?;

    tool("cp", &["-r", &text(target.path().join("images/100")), &text(lab.path("images/101"))])?;
    lab.fails("backup run VOLUME/images/101 --to SHARE", "its restore has not finished")?;
    fs::remove_dir_all(lab.path("images/101"))?;

    tool("mount", &["-o", "remount,size=8M", &text(target.path())])?;
    let report = lab.json(&restore)?;
    ensure!(report[0]["backup"] == chosen && report[0]["error"].is_null(), "{report}");
    ensure!(target.path().join("images/100").read_dir()?.count() == 2, "the mark has stayed");
    next_night(&lab)?;
    expect_held(&lab, &[false])?;
    lab.finish()
}

#[test]
fn a_held_backup_outlives_its_retention_and_is_found_by_its_day() -> Result {
    let lab = Lab::new("restore-hold", 1)?;
    let first = next_night(&lab)?;
    lab.ok("backup hold SHARE")?;
    next_night(&lab)?;
    let day = format!("{}-{}-{}", &first[6..10], &first[10..12], &first[12..14]);
    let report = lab.json(&format!("backup restore SHARE --at {day} --into VOLUME/test"))?;
    ensure!(report[0]["backup"] == first, "{report}");
    next_night(&lab)?;
    expect_held(&lab, &[true, false])?;
    lab.ok("backup release SHARE 100")?;
    next_night(&lab)?;
    expect_held(&lab, &[false])?;
    lab.finish()
}

#[test]
fn a_hidden_tree_is_restored_but_the_share_decides_nothing_outside_it() -> Result {
    let lab = Lab::new("restore-share", 1)?;
    lab.new_vm(100)?;
    fs::rename(lab.path("images"), lab.path(".vms"))?;
    let name = lab.json("backup run VOLUME/.vms --to SHARE")?[0]["backup"].as_str().context("no backup")?.to_owned();
    lab.ok("backup restore SHARE --into VOLUME/test")?;

    let export = PathBuf::from(lab.json("backup list SHARE")?[0]["files"][0]["export"].as_str().context("no export")?);
    let manifest = export.with_file_name(format!("{name}.json"));
    fs::write(&manifest, fs::read_to_string(&manifest)?.replace(".vms/100/disk.raw", ".luna-protect/policies.json"))?;
    lab.fails("backup restore SHARE --into VOLUME", "among Luna's own files")?;

    fs::remove_file(export.with_file_name(".lock"))?;
    std::os::unix::fs::symlink(lab.path("outside"), export.with_file_name(".lock"))?;
    lab.fails("backup run VOLUME/.vms --to SHARE", ".lock")?;
    ensure!(!lab.path("outside").exists());
    lab.finish()
}

#[test]
fn a_restore_needs_no_locks_on_the_share() -> Result {
    let lab = Lab::new("restore-locks", 1)?;
    lab.new_vm(100)?;
    (0..2).try_for_each(|_| lab.ok("backup run VOLUME/images --to SHARE").map(drop))?;
    let list = lab.json("backup list SHARE")?;
    let mut locked = Vec::new();
    for backup in [&list[0], &list[1]] {
        let export = fs::File::options().write(true).open(backup["files"][0]["export"].as_str().context("no export")?)?;
        ensure!(luna_tests::posix::file_lock(&export, luna_tests::posix::Mode::Exclusive, (0, 0))?);
        locked.push(export);
    }
    (0..2).try_for_each(|_| lab.ok("backup restore SHARE --into VOLUME/test").map(drop))?;
    lab.finish()
}

/// A VM whose second disk can be compressed, with two backups. Returns the full export of that disk.
fn back_up_two_disks(lab: &Lab) -> Result<PathBuf> {
    let second = lab.new_vm(100)?.with_file_name("second.raw");
    let mut rng = fastrand::Rng::with_seed(1);
    fs::write(&second, String::from_iter((0..24 << 20).map(|_| rng.digit(8))))?;
    lab.ok("backup run VOLUME/images --to SHARE")?;
    scribble(&second, 1 << 20, 4096, 2)?;
    lab.ok("backup run VOLUME/images --to SHARE")?;
    Ok(tool("find", &[&text(lab.share.path()), "-name", "00001-*second*"])?.trim().into())
}

#[test]
fn a_restore_reads_its_backup_once() -> Result {
    let lab = Lab::new("restore-once", 1)?;
    let export = back_up_two_disks(&lab)?;
    let log = text(lab.cluster.dir.join("reads"));
    let tracing = ["-ff", "-o", &log, "-e", "trace=read,pread64", "-P", &text(&export), &text(luna_tests::luna_bin())];
    let restore = ["backup", "restore", &text(lab.share.path()), "--into", &text(lab.cluster.dir.join("restored"))];
    lab.cluster.command(std::process::Command::new("strace").args(tracing).args(restore))?.ok("the restore")?;
    let calls = tool("sh", &["-c", "cat \"$0\".*", &log])?;
    let read_bytes: u64 = calls.lines().filter_map(|call| call.rsplit_once(" = ")?.1.parse::<u64>().ok()).sum();
    let stored_bytes = export.metadata()?.len();
    ensure!((stored_bytes..stored_bytes / 10 * 11).contains(&read_bytes), "it has read {read_bytes} of {stored_bytes} bytes");
    ensure!(fs::read(lab.cluster.dir.join("restored/images/100/second.raw"))? == fs::read(lab.path("images/100/second.raw"))?);
    lab.finish()
}

#[test]
fn damage_in_the_last_disk_restores_nothing_and_if_accepted_costs_only_its_cluster() -> Result {
    let lab = Lab::new("restore-damage", 1)?;
    let export = back_up_two_disks(&lab)?;
    // The first compressed cluster follows that of the header.
    std::os::unix::fs::FileExt::write_all_at(&fs::File::options().write(true).open(&export)?, b"damage", 65_536)?;
    lab.fails("backup restore SHARE --into VOLUME/test", "its checksum is wrong; choose another backup")?;
    ensure!(!lab.path("test/images").exists());
    ensure!(lab.run("backup list SHARE")?.out.contains("has failed its verification"));
    ensure!(lab.run("protect VOLUME")?.out.contains("its checksum is wrong"));
    ensure!(lab.ok("backup restore SHARE --into VOLUME/test --ignore-checksums")?.err.contains("restored as zeros"));
    let mut expected = fs::read(lab.path("images/100/second.raw"))?;
    expected[..65_536].fill(0);
    ensure!(fs::read(lab.path("test/images/100/second.raw"))? == expected);
    lab.finish()
}
