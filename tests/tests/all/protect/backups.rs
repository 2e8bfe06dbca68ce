//! `luna backup` by itself.

use super::lab::{DISK_BYTES, Lab, compare, scribble};
use anyhow::{Context, ensure};
use luna_tests::{Result, wait_until};
use serde_json::Value;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt, chown, symlink};
use std::path::PathBuf;
use std::time::Duration;

const RUN: &str = "backup run VOLUME/images --to SHARE";

fn backups(lab: &Lab) -> Result<Vec<Value>> {
    lab.json("backup list SHARE")?.as_array().cloned().context("no list")
}

fn export_of(backup: &Value) -> PathBuf {
    backup["files"][0]["export"].as_str().unwrap_or_default().into()
}

fn next_night(lab: &Lab, options: &str) -> Result<Value> {
    lab.day.update(|day| day + 1);
    Ok(lab.json(&format!("{RUN}{options}"))?[0].take())
}

#[test]
fn a_chain_follows_its_disk_and_not_its_name() -> Result {
    let lab = Lab::new("backup-chain", 2)?;
    let disk = lab.new_vm(100)?;
    lab.ok("snapshot VOLUME/images/100/disk.raw --name backup-before-upgrade")?;
    ensure!(next_night(&lab, " --keep 2")?["full"] == true);
    let renamed = disk.with_file_name("renamed.raw");
    fs::rename(&disk, &renamed)?;
    scribble(&renamed, 8192, 4096, 1)?;
    chown(lab.path("images/100"), Some(1000), None)?;
    chown(&renamed, Some(64055), Some(108))?;
    lab.host.set(1);
    let second = next_night(&lab, "")?;
    ensure!(second["full"] == false && second["written_bytes"].as_u64() < Some(DISK_BYTES / 16), "{second}");
    compare(&export_of(&backups(&lab)?[1]), &renamed)?;

    // Proxmox VE gives the ID of a destroyed VM to the next one.
    let old_content = fs::read(&renamed)?;
    fs::remove_file(&renamed)?;
    scribble(&renamed, 0, DISK_BYTES + 100, 2)?;
    ensure!(next_night(&lab, "")?["full"] == true);
    (0..3).try_for_each(|_| next_night(&lab, " --full --keep 1").map(drop))?;
    ensure!(backups(&lab)?.len() == 4, "two days and the chain of the old disk should stay: {:?}", backups(&lab)?);
    let restore_old = format!("backup restore SHARE images/100 --at {} --into", second["backup"].as_str().unwrap_or_default());
    lab.fails(&format!("{restore_old} VOLUME"), "exists with other content")?;
    lab.ok(&format!("{restore_old} VOLUME/old"))?;
    let restored = lab.path("old/images/100/renamed.raw");
    ensure!(fs::read(&restored)? == old_content && restored.metadata()?.uid() == 64055);
    ensure!(lab.path("old/images/100").metadata()?.uid() == 1000);
    (0..2).try_for_each(|_| lab.ok("backup restore SHARE VOLUME/images/100 --into VOLUME/new").map(drop))?;
    ensure!(fs::read(lab.path("new/images/100/renamed.raw"))? == fs::read(&renamed)?);
    ensure!(lab.path("images/100/disk.raw@backup-before-upgrade").exists(), "a snapshot of the administrator was deleted");
    lab.ok("backup prune SHARE --keep 1 --removed-disks")?;
    ensure!(backups(&lab)?.len() == 1);
    lab.finish()
}

#[test]
fn a_full_or_missing_share_neither_blocks_nor_displaces_good_backups() -> Result {
    let lab = Lab::new("backup-full", 1)?;
    let disk = lab.new_vm(100)?;
    (0..4).try_for_each(|_| next_night(&lab, " --full --keep 4").map(drop))?;
    lab.without_share(|| lab.fails(RUN, "not mounted"))?;
    ensure!(lab.json("status VOLUME")?["problems"][0]["kind"] == "job-failing");
    lab.limit_share(DISK_BYTES / 4)?;
    let rotated = next_night(&lab, " --full")?;
    ensure!(rotated["error"].is_null() && backups(&lab)?.len() == 4, "the oldest backup should have made room: {rotated}");

    scribble(&disk, 0, 8 * DISK_BYTES, 1)?;
    for _ in 0..6 {
        lab.day.update(|day| day + 10);
        lab.fails(RUN, "is full")?;
    }
    ensure!(backups(&lab)?.len() == 2, "half of the retention should stay");
    lab.limit_share(9 * DISK_BYTES)?;
    ensure!(next_night(&lab, "")?["full"] == false && backups(&lab)?.len() == 3);
    let continued = next_night(&lab, " --chain 2")?;
    ensure!(continued["full"] == false, "without room for a full backup, the chain should continue: {continued}");
    lab.ok("backup verify SHARE")?;
    ensure!(lab.json("status VOLUME")?["health"] == "OK");
    lab.day.update(|day| day + 2);
    ensure!(lab.ok("status VOLUME")?.out.contains("the last backup is"));
    lab.ok("protect VOLUME --forget")?;
    ensure!(lab.json("status VOLUME")?["health"] == "OK");
    lab.finish()
}

#[test]
fn damage_is_found_and_ends_its_chain() -> Result {
    let lab = Lab::new("backup-damage", 1)?;
    lab.new_vm(100)?;
    (0..2).try_for_each(|_| next_night(&lab, "").map(drop))?;
    scribble(&export_of(&backups(&lab)?[0]), 100_000, 1, 1)?;
    lab.fails("backup verify SHARE", "2 of 2 backups cannot be restored")?;
    lab.fails("backup restore SHARE --into VOLUME/test", "checksum is wrong")?;
    lab.ok("backup restore SHARE --into VOLUME/test --force")?;
    let third = next_night(&lab, "")?;
    ensure!(third["full"] == true, "{third}");

    let manifest = export_of(&backups(&lab)?[2]).with_file_name(format!("{}.json", third["backup"].as_str().unwrap_or_default()));
    fs::write(&manifest, fs::read_to_string(&manifest)?.replace("images/100/disk.raw", "../disk.raw"))?;
    lab.fails("backup restore SHARE --into VOLUME/other", "is invalid")?;
    lab.fails("backup prune SHARE --keep 1", "nothing is pruned")?;
    ensure!(next_night(&lab, "")?["error"].is_null());
    lab.ok("backup restore SHARE --into VOLUME/other")?;
    lab.finish()
}

#[test]
fn the_files_that_a_disk_needs_are_included_or_named() -> Result {
    let lab = Lab::new("backup-needs", 1)?;
    [100, 9000].into_iter().try_for_each(|id| lab.new_vm(id).map(drop))?;
    lab.ok("snapshot VOLUME/images/9000/disk.raw --name gold")?;
    lab.qemu_img("create -f qcow2 -F raw -b ../9000/disk.raw@gold VOLUME/images/9000/middle.qcow2")?;
    lab.qemu_img("create -f qcow2 -F qcow2 -b ../9000/middle.qcow2 VOLUME/images/100/top.qcow2")?;
    lab.qemu_img("convert -O vmdk -o subformat=monolithicFlat VOLUME/images/9000/disk.raw VOLUME/images/9000/base.vmdk")?;
    lab.qemu_img("create -f vmdk -F vmdk -b ../9000/base.vmdk VOLUME/images/100/child.vmdk")?;
    lab.qemu_img("create -f qcow2 -u -F raw -b /missing VOLUME/images/100/written-by-guest.raw 1M")?;
    fs::write(lab.path("images/100/vm-100-fleece-0.raw"), "auxiliary")?;
    fs::write(lab.path("images/100/empty"), "")?;
    (0..2).try_for_each(|_| lab.ok(RUN).map(drop))?;
    lab.ok("backup restore SHARE images/100 --into VOLUME/test")?;
    for disk in ["top.qcow2", "child.vmdk"] {
        compare(&lab.path("test/images/100").join(disk), &lab.path("images/9000/disk.raw"))?;
    }
    ensure!(!lab.path("test/images/100/vm-100-fleece-0.raw").exists() && !lab.path("test/images/9000/disk.raw").exists());

    lab.qemu_img("create -f qcow2 -o data_file=SHARE/outside.raw VOLUME/images/100/split.qcow2 1M")?;
    symlink(lab.path("images/9000/disk.raw"), lab.path("images/100/link.raw"))?;
    lab.qemu_img("create -f qcow2 -F raw -b ../9000/disk.raw VOLUME/images/100/maybe-raw.img")?;
    let results = lab.json(RUN)?;
    ensure!(results[0]["missing"].as_array().map(Vec::len) == Some(2) && results[1]["error"].is_null(), "{results}");
    lab.fails("backup restore SHARE --into VOLUME/test", "outside.raw")?;
    ensure!(lab.ok("status VOLUME")?.out.contains("link.raw"));
    lab.finish()
}

#[test]
fn qemu_reads_compressed_backups() -> Result {
    let lab = Lab::new("backup-compress", 1)?;
    let disk = lab.new_vm(100)?;
    let prose: String = (0..200_000).map(|line| format!("line {line} of a log\n")).collect();
    let mut rng = fastrand::Rng::with_seed(1);
    fs::write(&disk, &prose)?;
    for night in 0..4 {
        let written = next_night(&lab, " --compress --chain 3")?["written_bytes"].as_u64().context("no backup")?;
        ensure!(night > 0 || written < prose.len() as u64 / 3, "{written} bytes");
        let export = export_of(&backups(&lab)?[night]);
        lab.qemu_img(&format!("check {}", export.display()))?;
        compare(&export, &disk)?;
        for _ in 0..10 {
            let file = File::options().write(true).open(&disk)?;
            file.write_all_at(&prose.as_bytes()[..rng.usize(..100_000)], rng.u64(..6 << 20))?;
            file.write_all_at(&[0; 10_000], rng.u64(..6 << 20))?;
            scribble(&disk, rng.u64(..6 << 20), rng.u64(..200_000), rng.u64(..))?;
        }
    }
    lab.ok("backup verify SHARE")?;
    lab.finish()
}

#[test]
fn the_chains_of_the_former_script_can_be_restored() -> Result {
    let lab = Lab::new("backup-script", 1)?;
    let disk = lab.new_vm(100)?;
    let [first, second] = ["backup-2026-12-01-013000Z", "backup-2026-12-02-013000Z"];
    let image = "VOLUME/images/100/disk.raw";
    let chain = format!("SHARE/db/disk.raw/{first}");
    fs::create_dir_all(lab.expand(&chain))?;
    fs::create_dir_all(lab.expand("SHARE/db/disk.raw/backup-2026-12-03-013000Z"))?;
    lab.ok(&format!("snapshot {image} --name {first}"))?;
    scribble(&disk, 0, 5000, 1)?;
    lab.ok(&format!("snapshot {image} --name {second}"))?;
    lab.ok(&format!("export {image}@{first} {chain}/{first}.qcow2"))?;
    lab.ok(&format!("export {image}@{second} {chain}/{second}.qcow2 --since {image}@{first} --backing {chain}/{first}.qcow2"))?;
    [RUN, "backup prune SHARE --keep 1", "backup verify SHARE"].into_iter().try_for_each(|line| lab.ok(line).map(drop))?;
    lab.ok("backup restore SHARE db --into VOLUME/newest")?;
    compare(&lab.path("newest/disk.raw"), &disk)?;
    lab.ok("backup restore SHARE db --into VOLUME/first --at 2026-12-01T12:00")?;
    compare(&lab.path("first/disk.raw"), lab.expand(&format!("{image}@{first}")).as_ref())?;
    lab.finish()
}

#[test]
fn the_base_counts_toward_the_quota_and_yields_to_the_guest() -> Result {
    let lab = Lab::new("backup-quota", 1)?;
    let disk = lab.new_vm(100)?;
    let free_mib = || rustix::fs::statvfs(&disk).map(|space| (space.f_bavail * space.f_frsize) >> 20);
    lab.ok("quota VOLUME/images/100 --size 41M")?;
    scribble(&disk, 0, 20 << 20, 1)?;
    lab.ok(RUN)?;
    scribble(&disk, 0, 20 << 20, 2)?;
    wait_until("the quota is full", Duration::from_mins(1), || free_mib().is_ok_and(|free| free <= 1))?;
    lab.without_share(|| lab.fails(RUN, "not mounted"))?;
    wait_until("the base is freed", Duration::from_mins(1), || free_mib().is_ok_and(|free| free >= 19))?;
    ensure!(next_night(&lab, "")?["full"] == true);
    lab.finish()
}

#[test]
fn a_killed_run_and_a_wrong_clock_leave_no_trap() -> Result {
    let lab = Lab::new("backup-killed", 1)?;
    lab.new_vm(100)?;
    lab.limit_share(2 * DISK_BYTES)?;
    let name = format!("{}.json", next_night(&lab, "")?["backup"].as_str().unwrap_or_default());
    // This is what a run leaves if it is killed just before its manifest.
    fs::remove_file(export_of(&backups(&lab)?[0]).with_file_name(name))?;
    for day in [2, 36_500, 3] {
        lab.day.set(day);
        lab.ok(RUN)?;
    }
    // Once its date has passed, nothing tells which of two backups has the wrong one.
    lab.day.set(40_000);
    lab.fails("backup restore SHARE --into VOLUME/test --at 2100-01-01", "the clock was wrong")?;
    lab.finish()
}
