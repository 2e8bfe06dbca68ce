//! `luna protect` while definitions appear and change, and beside guests and shares that misbehave.

use super::lab::{Lab, scribble};
use super::layouts::ALL_JOBS;
use super::platform::{Platform, create_images, disk, expect_backup, expect_vms};
use anyhow::ensure;
use luna_tests::{Result, wait_until};
use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::time::Duration;

fn define(host: &Platform<'_>, name: &str) -> Result {
    host.define(name, "", &[disk("vda", "raw", &format!("VOLUME/images/{name}.raw"))])
}

#[test]
fn regrouping_a_directory_loses_no_history_and_raises_no_alarm() -> Result {
    let lab = Lab::new("defined-regroup", 1)?.with_second_site()?;
    let host = Platform::new(&lab, "host")?;
    create_images(&lab, &["images/a.raw", "images/b.raw"])?;
    lab.day.set(-1);
    lab.ok(&format!("protect VOLUME/images {ALL_JOBS}"))?;
    lab.day.set(0);
    define(&host, "a")?;
    host.protect("VOLUME --run", &["images protected", "images/a protected"])?;
    define(&host, "b")?;
    host.protect("VOLUME --run", &["images/a protected", "images/b protected"])?;
    let records = lab.path(".luna-protect").read_dir()?.flatten().filter(|entry| entry.file_name().to_string_lossy().ends_with(".job"));
    ensure!(records.count() == 6, "the jobs of the directory were not forgotten");
    let snapshots = lab.path("images/.luna-snapshots/a.raw.d").read_dir()?;
    ensure!(snapshots.count() == 2);
    expect_backup(&lab, "images", "images/b.raw")?;

    lab.day.set(2);
    lab.ok("protect VOLUME --run")?;
    for site in ["VOLUME", "REMOTE"] {
        let status = lab.json(&format!("status {site}"))?;
        ensure!(status["health"] == "OK", "{site}: {}", status["problems"]);
    }
    lab.ok("replica test REMOTE/replica/images --into REMOTE/earlier")?;
    lab.finish()
}

#[test]
fn backups_by_hand_follow_a_pool_that_gets_its_second_guest() -> Result {
    let lab = Lab::new("defined-by-hand", 1)?;
    let host = Platform::new(&lab, "host")?;
    for (name, sources) in [("a", &["images"][..]), ("b", &["images/a", "images/b"])] {
        create_images(&lab, &[&format!("images/{name}.raw")])?;
        define(&host, name)?;
        host.run("backup run VOLUME/images --to SHARE")?.ok("the backup")?;
        let jobs = lab.json("protect VOLUME")?["other_jobs"].take();
        ensure!(jobs.as_array().into_iter().flatten().map(|job| &job["source"]).eq(sources), "{jobs}");
    }
    fs::write(lab.path(".luna-protect/guests.json"), "damaged")?;
    lab.ok("backup run VOLUME/images --to SHARE")?;
    expect_backup(&lab, "images/a", "images/a.raw images/a.xml")?;

    fs::write(lab.path("images/.luna-restore-a"), "00001\n[\"a.raw\"]\n")?;
    fs::remove_file(lab.path("images/a.xml"))?;
    let output = host.run("backup run VOLUME/images/a --to SHARE")?;
    ensure!(output.code == 1 && !lab.path("images/a.xml").exists(), "a VM that is being restored was touched: {output:?}");
    lab.ok("backup run VOLUME/images/b --to SHARE")?;
    lab.finish()
}

#[test]
fn a_file_that_is_open_for_writing_is_copied_or_named() -> Result {
    let lab = Lab::new("defined-writers", 1)?;
    let host = Platform::new(&lab, "host")?;
    create_images(&lab, &["images/web/system.raw"])?;
    let disks = [disk("vda", "raw", "VOLUME/images/web/system.raw"), disk("vdb", "raw", "VOLUME/images/web/.data")];
    lab.ok("protect VOLUME/images --backup SHARE --run")?;
    host.define("web", "", &disks[..1])?;
    host.protect("VOLUME --run", &["images/web protected"])?;
    expect_backup(&lab, "images/web", "images/web/system.raw images/web/web.xml")?;

    scribble(&lab.path("images/web/.data"), 16 << 20, 1, 1)?;
    let writer = File::options().write(true).open(lab.path("images/web/.data"))?;
    wait_until("the file is named", Duration::from_secs(30), || lab.fails("protect VOLUME", ".data is open for writing").is_ok())?;
    host.start("web", &disks)?;
    host.protect("VOLUME --run", &["images/web protected"])?;

    // A host that has only the inactive definition does not take the hot-plugged disk away.
    let other = Platform::new(&lab, "other")?;
    other.define("web", "", &disks[..1])?;
    other.protect("VOLUME --now", &["images/web protected"])?;
    expect_backup(&lab, "images/web", "images/web/system.raw images/web/.data images/web/web.xml")?;
    drop(writer);
    lab.finish()
}

#[test]
fn a_share_that_hangs_is_never_touched() -> Result {
    let lab = Lab::new("defined-hanging", 1)?;
    let host = Platform::new(&lab, "host")?;
    [100, 101, 102].into_iter().try_for_each(|id| lab.new_vm(id).map(drop))?;
    lab.qemu_img(&host.expand("create -f qcow2 -u -F raw -b HOST/hanging/old.raw VOLUME/images/101/overlay.qcow2 1M"))?;
    symlink(host.root.join("hanging/linked.raw"), lab.path("images/102/link"))?;
    host.define("102", "", &[disk("vda", "raw", "VOLUME/images/102/link"), disk("vdb", "raw", "HOST/hanging/a/b.raw")])?;
    let vms = ["images/101 unprotected", "images/102 unprotected", "images/100 protected"];
    let report = host.protect("VOLUME/images --snapshots daily=1 --run", &vms)?;
    ensure!(report["vms"][1]["reasons"].to_string().matches("not on this volume").count() == 2, "{report}");
    lab.finish()
}

#[test]
fn a_guest_is_frozen_only_for_backups_and_its_long_error_is_cut_short() -> Result {
    let lab = Lab::new("defined-agent", 1)?;
    let host = Platform::new(&lab, "host")?;
    lab.new_vm(100)?;
    host.start("web", &[disk("vda", "raw", "VOLUME/images/100/disk.raw")])?;
    let output = host.run("protect VOLUME/images --snapshots daily=1 --freeze-backups --run")?.ok("the snapshot")?;
    ensure!(output.err.contains("Windows") && !host.root.join("agent.log").exists(), "{output:?}");
    let output = host.run("protect VOLUME/images --backup SHARE --run")?.ok("the backup")?;
    ensure!(output.out.len() + output.err.len() < 4096, "the output has the whole error");
    ensure!(output.out.contains("only crash-consistent") && output.out.contains("xxxx"), "{output:?}");
    expect_vms(&lab.json("protect VOLUME")?, &["images/100 protected"])?;
    lab.finish()
}
