//! What a copy has besides plain disks, and what it says about the rest.

use super::lab::{Lab, scribble};
use super::layouts::ALL_JOBS;
use super::platform::{Platform, create_images, disk, expect_backup};
use anyhow::{Context, ensure};
use luna_tests::Result;
use serde_json::{Map, Value};
use std::fs;

fn cdrom(path: &str) -> String {
    disk("hdc", "raw", path).replace("device='disk'", "device='cdrom'")
}

fn count_snapshots(lab: &Lab, directory: &str, image: &str) -> Result<usize> {
    let entries = lab.path(directory).read_dir()?.flatten();
    Ok(entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(&format!("{image}@"))).count())
}

#[test]
fn the_restore_of_one_disk_fails_if_any_file_below_it_is_missing() -> Result {
    let lab = Lab::new("contents-defect", 1)?;
    lab.new_vm(100)?;
    lab.qemu_img("create -f qcow2 -u -F raw -b /elsewhere/base.raw VOLUME/middle.qcow2 1M")?;
    lab.qemu_img("create -f qcow2 -u -F qcow2 -b ../../middle.qcow2 VOLUME/images/100/top.qcow2 1M")?;
    lab.fails("backup run VOLUME/images --to SHARE", "incomplete")?;
    lab.fails("backup restore SHARE top.qcow2 --into VOLUME/a", "incomplete")?;
    lab.ok("backup restore SHARE disk.raw --into VOLUME/b")?;

    // Earlier releases have stored only the sentences.
    let backup = lab.json("backup list SHARE")?[0].take();
    let manifest = backup["files"][0]["export"].as_str().context("no export")?.replace(".0.disk.raw.qcow2", ".json");
    let mut content: Map<String, Value> = serde_json::from_slice(&fs::read(&manifest)?)?;
    content.remove("affected").context("no such key")?;
    fs::write(manifest, serde_json::to_vec(&content)?)?;
    lab.fails("backup restore SHARE top.qcow2 --into VOLUME/c", "incomplete")?;
    lab.finish()
}

#[test]
fn small_media_come_back_and_a_shared_one_stops_no_restore() -> Result {
    let lab = Lab::new("contents-media", 1)?.with_second_site()?;
    let host = Platform::new(&lab, "host")?;
    create_images(&lab, &["images/a.raw", "images/b.raw", "images/seed.iso", "iso/tools.iso"])?;
    for (name, medium) in [("a", "VOLUME/images/seed.iso"), ("b", "HOST/hanging/install.iso")] {
        host.define(name, "", &[disk("vda", "raw", &format!("VOLUME/images/{name}.raw")), cdrom(medium), cdrom("VOLUME/iso/tools.iso")])?;
    }
    let report = host.protect(&format!("VOLUME/images {ALL_JOBS}"), &["images/a protected", "images/b protected"])?;
    expect_backup(&lab, "images/a", "images/a.raw images/a.xml images/seed.iso iso/tools.iso")?;
    ensure!(report["vms"][1]["notes"].to_string().contains("install.iso"), "{report}");
    lab.ok("replica test REMOTE/replica --into REMOTE/test")?;
    ensure!(fs::read(lab.expand("REMOTE/test/images/seed.iso"))? == fs::read(lab.path("images/seed.iso"))?);

    scribble(&lab.path("iso/tools.iso"), 0, 4096, 1)?;
    let newer = fs::read(lab.path("iso/tools.iso"))?;
    host.protect("VOLUME/images/b --now", &["images/b protected"])?;
    fs::remove_file(lab.path("images/seed.iso"))?;
    lab.ok("backup restore SHARE a --replace")?;
    ensure!(lab.path("images/seed.iso").exists() && fs::read(lab.path("iso/tools.iso"))? == newer);
    ensure!(lab.ok("backup restore SHARE --into VOLUME/all")?.err.contains("install.iso"));
    ensure!(fs::read(lab.path("all/iso/tools.iso"))? == newer);
    lab.finish()
}

#[test]
fn a_mount_point_on_other_storage_is_missed_only_if_proxmox_would_back_it_up() -> Result {
    let lab = Lab::new("contents-container", 1)?;
    let host = Platform::new(&lab, "host")?;
    create_images(&lab, &["images/101/root.raw", "images/101/data.raw"])?;
    for (option, state) in [("", "images/101 protected"), (",backup=1", "images/101 unprotected")] {
        host.write("etc/pve/lxc/101.conf", &format!("rootfs: vms:101/root.raw\nmp0: vms:101/data.raw,mp=/a\nmp1: lvm:b,mp=/b{option}\n"))?;
        host.protect("VOLUME/images --backup SHARE --now", &[state])?;
        expect_backup(&lab, "images/101", "images/101/root.raw images/101/data.raw images/101/101.conf")?;
    }
    lab.finish()
}

#[test]
fn a_varstore_is_saved_and_a_tpm_on_the_volume_gets_a_note() -> Result {
    let lab = Lab::new("contents-varstore", 1)?;
    let host = Platform::new(&lab, "host")?;
    create_images(&lab, &["images/a/a.raw", "tpm/state"])?;
    host.write("vars.json", "{}")?;
    let tpm = "<tpm><backend type='emulator'><source type='file' path='VOLUME/tpm/state'/></backend></tpm>";
    host.define("a", "<varstore path='HOST/vars.json'/>", &[disk("vda", "raw", "VOLUME/images/a/a.raw"), tpm.into()])?;
    let report = host.protect("VOLUME/images --backup SHARE --run", &["images/a protected"])?;
    expect_backup(&lab, "images/a", "images/a/a.raw images/a/a.xml images/a/a.xml.nvram tpm/state")?;
    ensure!(report["vms"][0]["notes"].to_string().contains("live migration"), "{report}");
    lab.finish()
}

#[test]
fn a_small_overlay_is_a_disk_without_an_extension_or_a_definition() -> Result {
    let lab = Lab::new("contents-overlay", 1)?;
    lab.new_vm(100)?;
    fs::create_dir(lab.path("images/apart"))?;
    for overlay in ["100/disk.snap1", "apart/overlay"] {
        lab.qemu_img(&format!("create -f qcow2 -F raw -b VOLUME/images/100/disk.raw VOLUME/images/{overlay}"))?;
    }
    lab.ok("protect VOLUME/images --snapshots daily=1 --backup SHARE --run")?;
    expect_backup(&lab, "images/apart", "images/apart/overlay")?;
    lab.ok("snapshot VOLUME/images --name timer --keep daily=1")?;
    ensure!(count_snapshots(&lab, "images/100", "disk.snap1")? == 2);
    lab.finish()
}

#[test]
fn a_committed_overlay_is_no_lost_disk_and_its_snapshots_expire_with_its_base() -> Result {
    let lab = Lab::new("contents-commit", 1)?.with_second_site()?;
    let host = Platform::new(&lab, "host")?;
    lab.new_vm(100)?;
    lab.qemu_img("create -f qcow2 -F raw -b disk.raw VOLUME/images/100/disk.snap1")?;
    host.start("web", &[disk("vda", "qcow2", "VOLUME/images/100/disk.snap1")])?;
    let jobs = "--snapshots daily=2 --backup SHARE --replicate REMOTE/replica --via RECEIVER";
    host.protect(&format!("VOLUME/images {jobs} --run"), &["images/100 protected"])?;
    fs::remove_file(lab.path("images/100/disk.snap1"))?;
    host.start("web", &[disk("vda", "raw", "VOLUME/images/100/disk.raw")])?;
    host.protect("VOLUME/images --run", &["images/100 protected"])?;
    let status = lab.json("status VOLUME")?;
    ensure!(status["health"] == "OK", "{}", status["problems"]);
    for (day, expected) in [(1, 1), (2, 0)] {
        lab.day.set(day);
        lab.ok("protect VOLUME --run")?;
        ensure!(count_snapshots(&lab, "images/100", "disk.snap1")? == expected, "day {day}");
    }
    lab.finish()
}
