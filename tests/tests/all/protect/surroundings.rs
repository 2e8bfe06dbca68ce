//! `luna protect` beside what else happens to its files, its share and its volume.

use super::lab::{Lab, compare, scribble, text};
use anyhow::{Context, ensure};
use luna_tests::{Cluster, Result, Setup, net::Net, wait_until};
use std::fs::{self, File};
use std::path::PathBuf;
use std::time::Duration;

const PATIENCE: Duration = Duration::from_mins(1);
const RUN: &str = "protect VOLUME --run";
/// Makes a file a disk image whatever its name, and one whose writers the daemon reports.
const LARGE_BYTES: u64 = 16 << 20;

/// Sets a policy whose next daily backup is half a day away.
fn protect_with_backups(lab: &Lab, options: &str) -> Result {
    let time = luna_tests::tool("date", &["--utc", "--date=12 hours", "+%H:%M"])?;
    lab.ok(&format!("protect VOLUME/images --backup SHARE --backup-at {} {options}", time.trim())).map(drop)
}

fn backup_count(lab: &Lab) -> Result<usize> {
    Ok(lab.json("backup list SHARE")?.as_array().map_or(0, Vec::len))
}

fn newest_snapshot(lab: &Lab) -> Result<PathBuf> {
    let paths = lab.path("images/100").read_dir()?.flatten().map(|entry| entry.path());
    paths.filter(|path| text(path).contains("/disk.raw@")).max().context("no snapshot")
}

fn await_no_writer(lab: &Lab) -> Result {
    wait_until("no writer is reported", PATIENCE, || lab.ok("disks VOLUME").is_ok_and(|disks| !disks.out.contains("host-")))
}

#[test]
fn a_host_without_the_share_causes_no_further_backups() -> Result {
    let lab = Lab::new("protect-no-share", 1)?;
    lab.new_vm(100)?;
    protect_with_backups(&lab, "--run")?;
    lab.without_share(|| lab.fails(RUN, "not mounted"))?;
    lab.ok(RUN)?;
    lab.expect_states(&["100 protected"])?;
    ensure!(backup_count(&lab)? == 1);
    lab.finish()
}

#[test]
fn a_disk_that_is_named_like_a_snapshot_does_not_stay_pending() -> Result {
    let lab = Lab::new("protect-at-sign", 1)?;
    lab.new_vm(100)?;
    scribble(&lab.path("images/100/disk.raw@undeleted"), LARGE_BYTES, 4096, 1)?;
    await_no_writer(&lab)?;
    protect_with_backups(&lab, "--run")?;
    lab.expect_states(&["100 protected"])?;
    lab.finish()
}

#[test]
fn a_snapshot_that_is_a_backing_file_does_not_expire() -> Result {
    let lab = Lab::new("protect-backing", 1)?;
    let disk = lab.new_vm(100)?;
    let schedule = "snapshot VOLUME/images/100 --keep daily=1";
    lab.ok(schedule)?;
    fs::create_dir(lab.path("images/101"))?;
    lab.ok("protect VOLUME/images/101 --backup SHARE")?;
    // Only the policy sees the first overlay, and only the schedule the second one.
    for overlay in ["images/101/overlay.qcow2", "images/100/overlay.qcow2"] {
        lab.qemu_img(&format!("create -f qcow2 -F raw -b {} VOLUME/{overlay}", text(newest_snapshot(&lab)?)))?;
        lab.ok("protect VOLUME/images/101 --run")?;
        lab.day.update(|day| day + 1);
        lab.ok(schedule)?;
        compare(&disk, &lab.path(overlay))?;
    }
    lab.finish()
}

#[test]
fn the_report_names_the_snapshots_that_never_expire() -> Result {
    let lab = Lab::new("protect-orphans", 1)?;
    let disk = lab.new_vm(100)?;
    lab.ok("protect VOLUME/images --snapshots daily=1 --run")?;
    fs::remove_file(disk)?;
    lab.new_vm(100)?;
    let report = lab.ok(RUN)?.out;
    ensure!(report.contains("the snapshots of former disks (1)"), "{report}");
    lab.finish()
}

#[test]
fn a_disk_that_was_still_being_filled_is_copied_again() -> Result {
    let lab = Lab::new("protect-filling", 2)?;
    let disk = lab.new_vm(100)?;
    let on_other_host = lab.cluster.path(1, "images/100/disk.raw");
    let import = File::options().write(true).open(&on_other_host)?;
    scribble(&on_other_host, LARGE_BYTES, 4096, 1)?;
    wait_until("the writer is reported", PATIENCE, || lab.ok("disks VOLUME").is_ok_and(|disks| disks.out.contains("host-b")))?;
    protect_with_backups(&lab, "--snapshots daily=2 --run")?;
    lab.ok(RUN)?;
    let first_snapshot = newest_snapshot(&lab)?;
    scribble(&on_other_host, 0, 4096, 2)?;
    drop(import);
    wait_until("the copies are outdated", PATIENCE, || lab.states().is_ok_and(|states| states == ["100 unprotected"]))?;
    lab.ok(RUN)?;
    ensure!(backup_count(&lab)? == 2);
    ensure!(first_snapshot.exists(), "the writer may have been a guest that was stopped for a rollback");
    lab.ok("backup restore SHARE images/100 --into VOLUME/test")?;
    compare(&disk, &lab.path("test/images/100/disk.raw"))?;
    compare(&disk, &newest_snapshot(&lab)?)?;
    lab.finish()
}

#[test]
fn a_disk_that_is_filled_after_its_first_copy_is_copied_again() -> Result {
    let lab = Lab::new("protect-filled-later", 1)?;
    let disk = lab.new_vm(100)?;
    protect_with_backups(&lab, "--snapshots daily=2 --run")?;
    scribble(&disk, 0, LARGE_BYTES, 1)?;
    await_no_writer(&lab)?;
    lab.expect_states(&["100 unprotected"])?;
    lab.ok(RUN)?;
    lab.ok(RUN)?;
    ensure!(backup_count(&lab)? == 2);
    compare(&disk, &newest_snapshot(&lab)?)?;
    lab.finish()
}

#[test]
fn deleting_the_replica_of_another_vm_is_never_advised() -> Result {
    let lab = Lab::new("protect-advice", 1)?.with_second_site()?;
    fs::create_dir_all(lab.path("other/100"))?;
    fs::copy(lab.new_vm(100)?, lab.path("other/100/disk.raw"))?;
    lab.ok("protect VOLUME/images --replicate REMOTE/replica --via RECEIVER --run")?;
    lab.fails("protect VOLUME/other --replicate REMOTE/replica --via RECEIVER --run", "other images")?;
    ensure!(!lab.ok("protect VOLUME/other --remove")?.err.contains("rm -r"));
    ensure!(lab.ok("protect VOLUME/images --remove")?.err.contains(&lab.expand("delete REMOTE/replica/100 at the other site")));
    lab.finish()
}

#[test]
fn a_linked_clone_is_protected_as_soon_as_its_template_has_arrived() -> Result {
    let lab = Lab::new("protect-template", 1)?.with_second_site()?;
    lab.new_vm(100)?;
    fs::create_dir(lab.path("images/101"))?;
    lab.qemu_img("create -f qcow2 -F raw -b ../100/disk.raw VOLUME/images/101/overlay.qcow2")?;
    lab.ok("protect VOLUME/images --replicate REMOTE/replica --via RECEIVER")?;
    lab.fails("protect VOLUME/images/101 --run", "in no set")?;
    lab.ok("protect VOLUME/images/100 --run")?;
    lab.expect_states(&["100 protected", "101 protected"])?;
    lab.finish()
}

#[test]
fn a_backup_that_is_known_to_be_damaged_protects_nothing() -> Result {
    let lab = Lab::new("protect-verify", 1)?;
    lab.new_vm(100)?;
    protect_with_backups(&lab, "--run")?;
    let backups = lab.json("backup list SHARE")?;
    scribble(backups[0]["files"][0]["export"].as_str().context("no export")?.as_ref(), 100_000, 8, 1)?;
    lab.fails("backup verify SHARE", "cannot be restored")?;
    lab.expect_states(&["100 unprotected"])?;
    lab.ok(RUN)?;
    ensure!(backup_count(&lab)? == 2);
    lab.finish()
}

#[test]
fn a_volume_whose_replication_sets_cannot_be_listed_is_not_ok() -> Result {
    let lab = Lab::new("protect-register", 1)?;
    fs::write(lab.path(".luna-replication"), "not a directory")?;
    ensure!(lab.json("status VOLUME")?["problems"][0]["kind"] == "replication-unreadable");
    lab.finish()
}

#[test]
fn extra_snapshots_displace_no_other_and_expire_with_their_period() -> Result {
    let lab = Lab::new("protect-extra", 1)?;
    let disks = [lab.new_vm(100)?, lab.path("images/100/second.raw")];
    fs::copy(&disks[0], &disks[1])?;
    let snapshots_per_disk = || lab.path("images/100").read_dir().map(|entries| entries.count() / disks.len() - 1);
    lab.ok("protect VOLUME/images --snapshots daily=2 --run")?;
    for disk in &disks {
        scribble(disk, 0, LARGE_BYTES, 1)?;
        await_no_writer(&lab)?;
        lab.ok(RUN)?;
    }
    ensure!(snapshots_per_disk()? == 3);
    for day in [2, 4] {
        lab.day.set(day);
        lab.ok(RUN)?;
    }
    ensure!(snapshots_per_disk()? == 2);
    lab.finish()
}

#[test]
fn now_takes_a_snapshot_of_an_overwritten_disk() -> Result {
    let lab = Lab::new("protect-now", 1)?;
    let disk = lab.new_vm(100)?;
    lab.ok("protect VOLUME/images --snapshots daily=2 --run")?;
    let first_snapshot = newest_snapshot(&lab)?;
    scribble(&disk, 0, 4096, 1)?;
    lab.ok("protect VOLUME --now")?;
    compare(&disk, &newest_snapshot(&lab)?)?;
    ensure!(first_snapshot.exists(), "the snapshot from before the overwrite was displaced");
    lab.finish()
}

#[test]
fn damage_is_remembered_if_the_share_cannot_be_written() -> Result {
    let lab = Lab::new("protect-read-only", 1)?;
    let remount = |mode: &str| luna_tests::tool("mount", &["-o", &format!("remount,{mode}"), &text(lab.share.path())]);
    lab.new_vm(100)?;
    protect_with_backups(&lab, "--run")?;
    lab.day.set(1);
    lab.ok("backup run VOLUME/images --to SHARE --full")?;
    let backups = lab.json("backup list SHARE")?;
    scribble(backups[1]["files"][0]["export"].as_str().context("no export")?.as_ref(), 100_000, 8, 1)?;
    remount("ro")?;
    lab.fails("backup verify SHARE", "cannot be restored")?;
    lab.fails(RUN, "unprotected")?;
    remount("rw")?;
    lab.ok("backup prune SHARE --keep 1")?;
    ensure!(backup_count(&lab)? == 2, "the last intact backup was deleted");
    lab.ok(RUN)?;
    lab.ok("backup restore SHARE --into VOLUME/test")?;
    lab.finish()
}

/// Creates VM 101 on the newest snapshot of VM 100.
fn overlay_on_snapshot(lab: &Lab) -> Result<PathBuf> {
    fs::create_dir(lab.path("images/101"))?;
    lab.qemu_img(&format!("create -f qcow2 -F raw -b {} VOLUME/images/101/overlay.qcow2", text(newest_snapshot(lab)?)))?;
    Ok(lab.path("images/101/overlay.qcow2"))
}

#[test]
fn a_schedule_looks_at_all_overlays_before_it_prunes() -> Result {
    let lab = Lab::new("protect-later-overlay", 1)?;
    let disk = lab.new_vm(100)?;
    lab.ok("snapshot VOLUME/images --keep daily=1")?;
    let overlay = overlay_on_snapshot(&lab)?;
    lab.day.set(1);
    lab.ok("snapshot VOLUME/images --keep daily=1")?;
    compare(&disk, &overlay)?;
    lab.finish()
}

#[test]
fn a_policy_looks_at_all_overlays_before_it_prunes() -> Result {
    let lab = Lab::new("protect-new-overlay", 1)?;
    let disk = lab.new_vm(100)?;
    lab.ok("protect VOLUME/images --snapshots daily=2 --run")?;
    for line in ["protect VOLUME/images --snapshots daily=1 --shorten", RUN] {
        let overlay = overlay_on_snapshot(&lab)?;
        lab.day.update(|day| day + 1);
        lab.ok(line)?;
        compare(&disk, &overlay)?;
        fs::remove_dir_all(lab.path("images/101"))?;
    }
    lab.finish()
}

#[test]
fn a_backing_file_that_was_immutable_does_not_expire() -> Result {
    let lab = Lab::new("protect-held-backing", 1)?;
    let disk = lab.new_vm(100)?;
    lab.ok("snapshot VOLUME/images/100 --keep daily=1")?;
    let snapshot = text(newest_snapshot(&lab)?);
    luna_tests::tool("chattr", &["+i", &snapshot])?;
    let overlay = overlay_on_snapshot(&lab)?;
    lab.ok("snapshot VOLUME/images/101 --keep daily=1")?;
    luna_tests::tool("chattr", &["-i", &snapshot])?;
    for day in [1, 2] {
        lab.day.set(day);
        lab.ok("snapshot VOLUME/images/100 --keep daily=1")?;
        compare(&disk, &overlay)?;
    }
    lab.finish()
}

#[test]
fn a_backup_by_hand_records_the_first_writer_too() -> Result {
    let lab = Lab::new("protect-by-hand", 1)?;
    let disk = lab.new_vm(100)?;
    let import = File::options().write(true).open(&disk)?;
    scribble(&disk, 0, LARGE_BYTES, 1)?;
    wait_until("the writer is reported", PATIENCE, || lab.ok("disks VOLUME").is_ok_and(|disks| disks.out.contains("host-a")))?;
    protect_with_backups(&lab, "--no-compress")?;
    (0..2).try_for_each(|_| lab.ok("backup run VOLUME/images --to SHARE").map(drop))?;
    scribble(&disk, 0, 4096, 2)?;
    drop(import);
    await_no_writer(&lab)?;
    lab.ok(RUN)?;
    lab.ok("backup restore SHARE --into VOLUME/test")?;
    compare(&disk, &lab.path("test/images/100/disk.raw"))?;
    lab.finish()
}

#[test]
fn the_copies_of_a_run_that_left_no_record_are_not_trusted() -> Result {
    let lab = Lab::new("protect-no-record", 1)?.with_second_site()?;
    let disk = lab.new_vm(100)?;
    lab.ok("protect VOLUME/images --snapshots daily=2 --replicate REMOTE/replica --via RECEIVER --run")?;
    // This is what the workers leave if they are killed just after their copies.
    let files = lab.path(".luna-protect").read_dir()?.flatten().map(|entry| text(entry.path()));
    files.filter(|file| file.ends_with(".job")).try_for_each(fs::remove_file)?;
    scribble(&disk, 0, 4096, 1)?;
    lab.ok(RUN)?;
    lab.ok("replica test REMOTE/replica/100 --into REMOTE/test")?;
    compare(&disk, lab.expand("REMOTE/test/disk.raw").as_ref())?;
    compare(&disk, &newest_snapshot(&lab)?)?;
    lab.finish()
}

#[test]
fn a_writer_is_not_forgotten_while_the_network_to_its_host_is_down() -> Result {
    let net = Net::new(2)?;
    let setup = Setup { hosts: 2, namespaces: net.namespaces.clone(), listen: "10.77.0.{}:7700", ..Setup::default() };
    let lab = Lab::on("protect-cut", Cluster::with("protect-cut", setup)?)?;
    let await_writer =
        || wait_until("the writer is reported", PATIENCE, || lab.ok("disks VOLUME").is_ok_and(|disks| disks.out.contains("host-b")));
    let disk = lab.new_vm(100)?;
    let on_other_host = lab.cluster.path(1, "images/100/disk.raw");
    let import = File::options().write(true).open(&on_other_host)?;
    scribble(&on_other_host, 0, LARGE_BYTES, 1)?;
    await_writer()?;
    lab.ok("protect VOLUME/images --snapshots daily=2 --run")?;
    net.cut(1)?;
    await_no_writer(&lab)?;
    lab.ok(RUN)?;
    net.heal(1)?;
    await_writer()?;
    lab.expect_states(&["100 protected"])?;
    scribble(&on_other_host, 0, 4096, 2)?;
    drop(import);
    await_no_writer(&lab)?;
    lab.ok(RUN)?;
    compare(&disk, &newest_snapshot(&lab)?)?;
    lab.finish()
}
