//! A VM is what its definition says, in the layout of each platform in `docs/use`.

use super::lab::{Lab, compare, scribble};
use super::platform::{Platform, create_images, disk, expect_backup, expect_vms};
use anyhow::ensure;
use luna_tests::Result;
use std::fs;
use std::os::unix::fs::symlink;

pub(super) const ALL_JOBS: &str = "--snapshots daily=2 --backup SHARE --replicate REMOTE/replica --via RECEIVER --run";
const LOCAL_JOBS: &str = "--snapshots daily=2 --backup SHARE --run";

#[test]
fn a_flat_libvirt_pool_has_a_vm_for_each_domain_of_each_host() -> Result {
    let lab = Lab::new("layout-libvirt", 2)?.with_second_site()?;
    let first = Platform::new(&lab, "first")?;
    let second = Platform::new(&lab, "second")?;
    create_images(&lab, &["web.raw", "data/web-data.raw", "db", "spare.raw"])?;
    first.write("nvram.fd", "boot order")?;
    first.write("tpm/tpm2-00.permall", "keys")?;
    let tpm = "<tpm><backend type='emulator'><source type='dir' path='HOST/tpm'/></backend></tpm>".to_owned();
    let devices = [disk("vda", "raw", "VOLUME/web.raw"), disk("vdb", "raw", "VOLUME/data/web-data.raw"), tpm];
    first.define("web", "<nvram>HOST/nvram.fd</nvram>", &devices)?;
    second.define("db", "", &[disk("vda", "raw", "VOLUME/db")])?;
    second.run("protect VOLUME --snapshots daily=2")?.ok("the policy")?;
    let vms = [" protected", "db.vm protected", "web protected"];
    let report = first.protect(&format!("VOLUME {ALL_JOBS}"), &vms)?;
    ensure!(report["vms"][0]["definition"].is_null() && report["vms"][2]["names"][0] == "web", "{report}");
    expect_backup(&lab, "web", "web.raw data/web-data.raw web.xml web.xml.nvram web.xml.tpm2-00.permall")?;
    expect_backup(&lab, "db.vm", "db db.xml")?;
    expect_backup(&lab, "", "spare.raw")?;
    lab.host.set(1);
    expect_vms(&lab.json("protect VOLUME")?, &vms)?;
    ensure!(lab.ok("protect VOLUME")?.out.contains("no definition"));

    // The other site has another mount point, and no platform that knows the guests.
    lab.ok("send VOLUME/web --dir VOLUME/replica/web --to REMOTE/replica/web --via RECEIVER --final")?;
    lab.ok("replica failover REMOTE/replica")?;
    expect_vms(&lab.json("protect REMOTE --snapshots daily=1 --run")?, &vms)?;
    ensure!(fs::read(lab.expand("REMOTE/web.xml.tpm2-00.permall"))? == b"keys");
    lab.finish()
}

#[test]
fn opennebula_has_symbolic_links_to_overlays_without_an_extension() -> Result {
    let lab = Lab::new("layout-opennebula", 1)?.with_second_site()?;
    let host = Platform::new(&lab, "host")?;
    create_images(&lab, &["101/9c1f0a"])?;
    for name in ["disk.0", "disk.1"] {
        let layers = format!("100/5/{name}.snap");
        fs::create_dir_all(lab.path(&layers))?;
        symlink(".", lab.path(format!("{layers}/{name}.snap")))?;
        lab.qemu_img(&format!("create -f qcow2 -F raw -b VOLUME/101/9c1f0a VOLUME/{layers}/0"))?;
    }
    symlink("disk.0.snap/0", lab.path("100/5/disk.0"))?;
    symlink("disk.1.snap/0", lab.path("100/5/disk.1"))?;
    host.start("one-5", &[disk("vda", "qcow2", "VOLUME/100/5/disk.0"), disk("vdb", "qcow2", "VOLUME/100/5/disk.1")])?;
    let vms = ["100/5 protected", "101 protected"];
    host.protect(&format!("VOLUME {ALL_JOBS}"), &vms)?;

    // A snapshot of the stopped VM, which libvirt does not know then.
    host.stop("one-5")?;
    lab.qemu_img("create -f qcow2 -F qcow2 -b disk.0.snap/0 VOLUME/100/5/disk.0.snap/1")?;
    fs::remove_file(lab.path("100/5/disk.0"))?;
    symlink("disk.0.snap/1", lab.path("100/5/disk.0"))?;
    host.protect("VOLUME --run", &vms)?;
    expect_backup(&lab, "100/5", "100/5/disk.0.snap/0 100/5/disk.0.snap/1 100/5/disk.1.snap/0 100/5/one-5.xml 101/9c1f0a")?;
    lab.ok("replica failover REMOTE/replica")?;
    for layer in ["100/5/disk.0.snap/0", "100/5/disk.0.snap/1", "100/5/disk.1.snap/0"] {
        ensure!(fs::read(lab.path(layer))? == fs::read(lab.expand(&format!("REMOTE/{layer}")))?, "{layer} differs");
    }
    lab.ok("backup restore SHARE one-5 --into VOLUME/test")?;
    for copy in ["REMOTE/100/5/disk.0", "VOLUME/test/100/5/disk.0"] {
        compare(lab.expand(copy).as_ref(), &lab.path("100/5/disk.0"))?;
    }
    lab.finish()
}

#[test]
fn cloudstack_has_transient_domains_beside_their_template() -> Result {
    let lab = Lab::new("layout-cloudstack", 1)?;
    let host = Platform::new(&lab, "host")?;
    create_images(&lab, &["images/KVMHA/hb-hosta"])?;
    lab.qemu_img("create -f qcow2 VOLUME/images/template 1M")?;
    for number in [1, 2] {
        lab.qemu_img(&format!("create -f qcow2 -F qcow2 -b VOLUME/images/template VOLUME/images/root-{number}"))?;
        host.start(&format!("i-2-{number}-VM"), &[disk("vda", "qcow2", &format!("VOLUME/images/root-{number}"))])?;
    }
    let vms = ["images protected", "images/i-2-1-VM protected", "images/i-2-2-VM protected"];
    host.protect(&format!("VOLUME/images {LOCAL_JOBS}"), &vms)?;
    host.stop("i-2-1-VM")?;
    host.protect("VOLUME/images/i-2-1-VM --now", &vms[1..2])?;
    expect_backup(&lab, "images/i-2-1-VM", "images/root-1 images/template images/i-2-1-VM.xml")?;

    fs::remove_file(lab.path("images/root-1"))?;
    host.protect("VOLUME --run", &["images/i-2-1-VM removed", vms[0], vms[2]])?;
    host.protect("VOLUME --forget", &[vms[0], vms[2]])?;
    lab.finish()
}

#[test]
fn ovirt_has_a_directory_for_each_disk_behind_a_link_on_the_host() -> Result {
    let lab = Lab::new("layout-ovirt", 1)?;
    let host = Platform::new(&lab, "host")?;
    create_images(&lab, &["images/a/base", "images/a/base.meta", "images/b/data", "images/b/data.meta"])?;
    lab.qemu_img("create -f qcow2 -F raw -b base VOLUME/images/a/top")?;
    symlink(lab.path(""), host.root.join("domain"))?;
    host.start("web", &[disk("sda", "qcow2", "HOST/domain/images/a/top"), disk("sdb", "raw", "HOST/domain/images/b/data")])?;
    host.protect(&format!("VOLUME/images {LOCAL_JOBS}"), &["images/a protected"])?;
    expect_backup(&lab, "images/a", "images/a/top images/a/base images/a/base.meta images/a/web.xml images/b/data images/b/data.meta")?;

    // A test copy has the description of its original, but must not claim its disks.
    lab.ok("backup restore SHARE images/a --into VOLUME/images/test")?;
    compare(&lab.path("images/test/images/a/top"), &lab.path("images/a/top"))?;
    host.protect("VOLUME --run", &["images/a protected", "images/test/images/a excluded"])?;

    lab.ok("protect VOLUME/images/b --backup SHARE")?;
    lab.fails("protect VOLUME/images --backup off --run", "images/b/data asks for a backup")?;
    lab.finish()
}

#[test]
fn kubevirt_has_raw_disks_whatever_their_guests_write() -> Result {
    let lab = Lab::new("layout-kubevirt", 1)?;
    let host = Platform::new(&lab, "host")?;
    create_images(&lab, &["images/vm1/disk.img", "images/web/raw.qcow2", "secret.raw"])?;
    host.define("web", "", &[disk("vda", "raw", "VOLUME/images/web/raw.qcow2")])?;
    for image in ["vm1/disk.img", "web/raw.qcow2"] {
        lab.qemu_img(&format!("create -f qcow2 -F raw -b VOLUME/secret.raw VOLUME/images/{image}"))?;
    }
    let report = host.protect(&format!("VOLUME/images {LOCAL_JOBS}"), &["images/vm1 protected", "images/web protected"])?;
    ensure!(report["vms"][0]["notes"].to_string().contains("taken as raw"), "{report}");
    expect_backup(&lab, "images/vm1", "images/vm1/disk.img")?;
    expect_backup(&lab, "images/web", "images/web/raw.qcow2 images/web/web.xml")?;
    lab.finish()
}

#[test]
fn a_proxmox_storage_has_archives_and_guests_of_other_nodes_with_disks_elsewhere() -> Result {
    const CONFIGURATION: &str = "name: web\nscsi0: vms:100/vm-100-state-db.raw\nscsi1: vms:100/scratch.raw,backup=0
scsi2: slow:100/vm-100-disk-0.raw\nscsi3: lvm:vm-100-disk-0\n";
    let lab = Lab::new("layout-proxmox", 1)?.with_second_site()?;
    let host = Platform::new(&lab, "host")?;
    let media = ["dump/vzdump-qemu-100.vma.zst", "template/iso/setup.iso"];
    let on_other_volume = lab.expand("REMOTE/images/100/vm-100-disk-0.raw");
    create_images(&lab, &["images/100/vm-100-state-db.raw", "images/100/scratch.raw", "images/100/unused.raw", &on_other_volume])?;
    create_images(&lab, &media)?;
    media.iter().try_for_each(|medium| scribble(&lab.path(medium), 16 << 20, 1, 1))?;
    host.write("etc/pve/nodes/pve2/qemu-server/100.conf", CONFIGURATION)?;
    let report = host.protect(&format!("VOLUME {LOCAL_JOBS}"), &["images/100 unprotected"])?;
    ensure!(report["vms"][0]["reasons"].as_array().map(Vec::len) == Some(2), "{report}");
    expect_backup(&lab, "images/100", "images/100/vm-100-state-db.raw images/100/unused.raw images/100/100.conf")?;

    lab.ok("protect REMOTE --snapshots daily=1 --backup SHARE")?;
    lab.fails("protect VOLUME/images/100 --exclude --disk scsi9", "its disks are scsi0, scsi1")?;
    lab.ok("protect VOLUME/images/100 --exclude --disk scsi3")?;
    lab.ok("protect VOLUME/images/100/unused.raw --exclude")?;
    let report = host.protect("VOLUME --run", &["images/100 unprotected"])?;
    ensure!(report["vms"][0]["reasons"].to_string().contains("scsi2 is on another Luna volume"), "{report}");
    lab.ok("protect VOLUME/images/100 --exclude --disk scsi2")?;
    let report = host.protect("VOLUME --now", &["images/100 protected"])?;
    ensure!(report["vms"][0]["notes"].as_array().map(Vec::len) == Some(4), "{report}");
    expect_backup(&lab, "images/100", "images/100/vm-100-state-db.raw images/100/100.conf")?;
    host.protect("VOLUME/images/100 --remove --disk scsi3", &["images/100 unprotected"])?;
    lab.finish()
}
