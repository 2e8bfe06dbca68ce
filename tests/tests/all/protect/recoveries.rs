//! The recoveries of `docs/restore.md`: a file, a disk, a VM in place, and a whole volume.

use super::lab::{DISK_BYTES, Lab, scribble, text};
use anyhow::{Context, ensure};
use luna_tests::{Result, tool, wait_until};
use rustix::fs::{FallocateFlags, fallocate};
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::time::Duration;

const RUN: &str = "backup run VOLUME/images --to SHARE";

fn expect_equal(lab: &Lab, one: &str, other: &str) -> Result {
    tool("cmp", &[lab.expand(one), lab.expand(other)]).map(drop)
}

#[test]
fn the_word_restore_leads_to_the_restore_of_a_backup() -> Result {
    let lab = Lab::new("recover-by-word", 1)?;
    let disk = lab.new_vm(100)?;
    let content = fs::read(&disk)?;
    lab.ok(RUN)?;
    fs::remove_file(&disk)?;
    for (line, code) in
        [("replica failover SHARE", 1), ("replica list SHARE 100", 1), ("restore SHARE", 2), ("restore SHARE 100 --replace --register", 2)]
    {
        let output = lab.run(line)?;
        ensure!(output.code == code && output.err.contains("'luna vm restore "), "{line}: {output:?}");
    }
    ensure!(lab.json("vm restore SHARE 100 --dry-run")? == lab.json("backup restore SHARE 100 --dry-run")? && !disk.exists());
    lab.ok("vm restore SHARE 100")?;
    ensure!(fs::read(&disk)? == content);
    lab.finish()
}

#[test]
fn the_advice_for_a_deleted_disk_brings_it_back() -> Result {
    let lab = Lab::new("recover-by-advice", 1)?;
    let disk = lab.new_vm(100)?;
    let content = fs::read(&disk)?;
    lab.ok("protect VOLUME/images --backup SHARE --run")?;
    fs::remove_file(&disk)?;
    let report = lab.ok("status VOLUME")?.out;
    let words_after = |start: &str| report.split_once(start).and_then(|(_, rest)| rest.split([';', '\n']).next());
    let (Some(restore), Some(help)) = (words_after("restore its backup: luna "), words_after("\nmore      luna ")) else {
        anyhow::bail!("status names no way back: {report}");
    };
    ensure!(lab.ok(help)?.out.contains("vm-unprotected: A VM is not protected"), "{report}");
    lab.ok(restore)?;
    ensure!(fs::read(&disk)? == content);
    lab.finish()
}

#[test]
fn a_disk_or_a_vm_is_replaced_in_place_and_its_old_content_stays() -> Result {
    let lab = Lab::new("recover-in-place", 2)?;
    let first = lab.new_vm(100)?;
    let second = first.with_file_name("second.raw");
    scribble(&second, 0, 5000, 1)?;
    lab.ok(RUN)?;
    let good = [fs::read(&first)?, fs::read(&second)?];
    let inode = first.metadata()?.ino();
    scribble(&first, DISK_BYTES - 5000, 20_000, 2)?;
    let bad = fs::read(&first)?;
    fs::remove_file(&second)?;
    lab.fails("backup restore SHARE 100", "add --replace")?;
    lab.ok("backup restore SHARE second.raw")?;
    ensure!(fs::read(&first)? == bad && fs::read(&second)? == good[1]);

    scribble(&second, 0, 100, 3)?;
    let guest = File::options().write(true).open(lab.cluster.path(1, "images/100/second.raw"))?;
    lab.fails("backup restore SHARE 100 --replace", "is in use on")?;
    drop(guest);
    lab.ok("backup restore SHARE 100 --replace --dry-run")?;
    ensure!(fs::read(&first)? == bad, "a refused restore or a dry run has changed a disk");
    let report = lab.json("backup restore SHARE 100 --replace")?;
    ensure!(fs::read(report[0]["files"][0]["kept_as"].as_str().with_context(|| report.to_string())?)? == bad);
    ensure!([fs::read(&first)?, fs::read(&second)?] == good && first.metadata()?.ino() == inode);
    lab.ok("backup restore SHARE 100 --replace")?;
    ensure!(lab.path("images/100").read_dir()?.count() == 4, "only the disks and one snapshot of each should remain");
    lab.ok(RUN)?;
    lab.ok("backup restore SHARE VOLUME/images/100/disk.raw --into VOLUME/test")?;
    ensure!(fs::read(lab.path("test/images/100/disk.raw"))? == good[0] && !lab.path("test/images/100/second.raw").exists());
    lab.finish()
}

#[test]
fn the_backing_file_of_other_vms_is_replaced_only_by_its_own_name() -> Result {
    let lab = Lab::new("recover-backing", 1)?;
    let template = lab.new_vm(900)?;
    fs::create_dir(lab.path("images/100"))?;
    lab.qemu_img("create -f qcow2 -F raw -b ../900/disk.raw VOLUME/images/100/top.qcow2")?;
    lab.ok("backup run VOLUME/images/100 --to SHARE")?;
    scribble(&template, 0, 4096, 1)?;
    lab.fails("backup restore SHARE 100 --replace", "other VMs may build on it")?;
    lab.fails("backup restore SHARE images/900/disk.raw --replace", "top.qcow2 builds on")?;
    lab.ok("backup restore SHARE images/900/disk.raw --replace --force")?;
    lab.ok("backup restore SHARE 100")?;
    lab.finish()
}

#[test]
fn a_file_is_fetched_from_a_mounted_backup() -> Result {
    let lab = Lab::new("recover-view", 1)?;
    let disk = text(lab.new_vm(100)?);
    tool("mkfs.ext4", &["-qF", &disk, "8M"])?;
    lab.qemu_img("create -f qcow2 -F raw -b disk.raw VOLUME/images/100/top.qcow2")?;
    lab.ok(&format!("{RUN} --compress"))?;
    tool("debugfs", &["-w", "-R", "write /etc/passwd wanted", &disk])?;
    lab.ok(RUN)?;
    lab.fails("backup mount SHARE 100 VOLUME/images", "not empty")?;
    let view = text(lab.cluster.dir.join("view"));
    // faketime would wait for the background process.
    lab.cluster.luna(&["backup", "mount", &lab.expand("SHARE"), "100", &view])?.ok("backup mount")?;
    let is_held = || lab.json("backup list SHARE").is_ok_and(|list| list[1]["held"] == true);
    let examine = || {
        ensure!(is_held() && fs::read_dir(format!("{view}/images/100"))?.count() == 2);
        ensure!(File::options().write(true).open(format!("{view}/images/100/disk.raw")).is_err());
        lab.qemu_img(&format!("compare {view}/images/100/top.qcow2 {disk}"))?;
        tool("debugfs", &["-R", &lab.expand("dump wanted VOLUME/fetched"), &format!("{view}/images/100/disk.raw")])?;
        expect_equal(&lab, "VOLUME/fetched", "/etc/passwd")
    };
    examine().and(tool("umount", &[&view]))?;
    wait_until("the end of the hold", Duration::from_mins(1), || !is_held())?;
    lab.finish()
}

#[test]
fn clones_come_back_as_clones_and_the_space_is_checked_first() -> Result {
    let lab = Lab::new("recover-clones", 1)?.with_second_site()?;
    scribble(&lab.new_vm(900)?, 0, 8 << 20, 1)?;
    let mut rng = fastrand::Rng::with_seed(1);
    for (id, size) in [(100, 7_000_001), (101, 8 << 20), (102, 20_000_000)] {
        let clone = lab.new_vm(id)?;
        fs::remove_file(&clone)?;
        lab.ok(&format!("clone VOLUME/images/900/disk.raw {}", text(&clone)))?;
        let file = File::options().write(true).open(&clone)?;
        file.set_len(size)?;
        fallocate(&file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, (id - 100) << 21, 2_200_000)?;
        for _ in 0..5 {
            file.write_all_at(&[0; 10_000], rng.u64(..size))?;
            scribble(&clone, rng.u64(..size), rng.u64(..50_000), rng.u64(..))?;
        }
    }
    lab.ok(&format!("{RUN} --compress"))?;
    for directory in ["REMOTE/all", "REMOTE/singly"] {
        fs::create_dir(lab.expand(directory))?;
        lab.ok(&format!("quota {directory} --size 6M"))?;
        lab.fails(&format!("backup restore SHARE --into {directory}"), "the restore needs about")?;
        ensure!(fs::read_dir(lab.expand(directory))?.count() == 0);
        lab.ok(&format!("quota {directory} --size 13M"))?;
    }
    lab.ok("backup restore SHARE --into REMOTE/all")?;
    for id in [900, 100, 101, 102] {
        lab.ok(&format!("backup restore SHARE {id} --into REMOTE/singly"))?;
    }
    for directory in ["REMOTE/all/images", "REMOTE/singly/images"] {
        tool("diff", &["-r", &lab.expand("VOLUME/images"), &lab.expand(directory)])?;
    }
    scribble(lab.json("backup list SHARE 900")?[0]["files"][0]["export"].as_str().context("no export")?.as_ref(), 100_000, 8, 1)?;
    fs::create_dir(lab.expand("REMOTE/orphans"))?;
    lab.ok("quota REMOTE/orphans --size 15M")?;
    lab.fails("backup restore SHARE --into REMOTE/orphans", "failed for 1 of 4 VMs")?;
    lab.finish()
}

#[test]
fn a_new_volume_gets_the_current_vms_their_settings_and_their_history() -> Result {
    let mut lab = Lab::new("recover-volume", 1)?.with_second_site()?;
    (100..104).try_for_each(|id| lab.new_vm(id).map(drop))?;
    lab.ok("quota VOLUME/images/100 --size 1G")?;
    lab.ok("limit VOLUME/images/100/disk.raw --iops 5000")?;
    tool("chattr", &["+i", &lab.expand("VOLUME/images/101/disk.raw")])?;
    lab.day.set(-1);
    lab.ok("protect VOLUME/images --backup SHARE --backup-keep 3 --run")?;
    [102, 103].into_iter().try_for_each(|id| fs::remove_dir_all(lab.path(format!("images/{id}"))))?;
    lab.ok("protect VOLUME/images/102 --forget")?;
    lab.ok("protect VOLUME/images --replicate /elsewhere --via false")?;
    lab.day.set(0);
    lab.ok("backup restore SHARE")?;
    ensure!(lab.path("images/103").exists() && !lab.path("images/102").exists(), "only the unconfirmed loss should be undone");
    let original = fs::read(lab.path("images/100/disk.raw"))?;
    let lost = lab.json("backup list SHARE")?[0]["volume"].as_str().context("no volume")?.to_owned();
    let spare = lab.remote.take().context("no second volume")?;
    std::mem::replace(&mut lab.cluster, spare).finish()?;

    // The most urgent VM comes first, and runs while the others follow.
    lab.ok("backup restore SHARE 100 --into VOLUME")?;
    scribble(&lab.path("images/100/disk.raw"), 0, 4096, 1)?;
    let warnings = lab.ok("backup restore SHARE --into VOLUME")?.err;
    ensure!(warnings.contains("images/102, images/103") && warnings.contains("replication to /elsewhere is off"), "{warnings}");
    ensure!(lab.json("quota VOLUME/images/100")?[0]["size"] == 1 << 30 && lab.path("images").read_dir()?.count() == 2);
    ensure!(lab.ok("limit VOLUME/images/100/disk.raw")?.out.contains("5000"));
    ensure!(fs::remove_file(lab.path("images/101/disk.raw")).is_err(), "the template is no longer immutable");

    lab.ok("protect VOLUME/images/100 --run")?;
    lab.ok("backup restore SHARE --into VOLUME/newest")?;
    tool("diff", &["-r", &lab.expand("VOLUME/images"), &lab.expand("VOLUME/newest/images")])?;
    fs::remove_dir_all(lab.path("newest"))?;
    lab.ok("backup restore SHARE 100 --at yesterday --replace")?;
    ensure!(fs::read(lab.path("images/100/disk.raw"))? == original);
    for (day, remaining) in [(0, 4), (5, 2)] {
        lab.day.set(day);
        lab.ok(&format!("backup prune SHARE --volume {lost} --removed-vms"))?;
        let list = lab.json(&format!("backup list SHARE --volume {lost}"))?;
        ensure!(list.as_array().map(Vec::len) == Some(remaining), "{list}");
    }
    lab.finish()
}

#[test]
fn a_rehearsal_does_not_take_the_place_of_its_original() -> Result {
    let lab = Lab::new("recover-rehearsal", 1)?.with_second_site()?;
    lab.new_vm(100)?;
    lab.ok("protect VOLUME/images --backup SHARE --run")?;
    lab.ok("backup restore SHARE --into REMOTE")?;
    lab.fails("protect REMOTE --run", "has no policy")?;
    scribble(lab.expand("REMOTE/images/100/disk.raw").as_ref(), 0, 4096, 1)?;
    lab.fails("backup restore SHARE 100 --into REMOTE --replace", "comes from another volume")?;
    lab.ok("backup run REMOTE/images --to SHARE")?;
    lab.fails(&format!("backup restore SHARE --into {}/test", text(&lab.cluster.dir)), "several volumes")?;
    lab.finish()
}
