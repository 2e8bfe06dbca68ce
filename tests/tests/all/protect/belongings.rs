//! What a guest has besides its disks and its definition is restored, or is named as left to do.

use super::lab::{Lab, scribble};
use super::layouts::ALL_JOBS;
use super::platform::{Platform, create_images, disk};
use anyhow::ensure;
use luna_tests::Result;
use std::fs;

const CONFIGURATION: &str = "etc/pve/qemu-server/100.conf";
const FIREWALL: &str = "etc/pve/firewall/100.fw";

#[test]
fn a_proxmox_guest_comes_back_with_its_firewall() -> Result {
    const RULES: &str = "[OPTIONS]\nenable: 1\n";
    let lab = Lab::new("belongings-firewall", 1)?.with_second_site()?;
    let host = Platform::new(&lab, "host")?;
    let other_site = Platform::new(&lab, "other")?;
    other_site.write("etc/pve/storage.cfg", "luna: vms\n\tpath REMOTE\n")?;
    fs::create_dir(other_site.root.join("etc/pve/qemu-server"))?;
    let rules = |host: &Platform<'_>| fs::read_to_string(host.root.join(FIREWALL)).unwrap_or_default();
    lab.new_vm(100)?;
    host.write(CONFIGURATION, "scsi0: vms:100/disk.raw\nnet0: virtio=BC:24:11:00:00:01,firewall=1\n")?;
    host.write(FIREWALL, RULES)?;
    host.protect(&format!("VOLUME/images {ALL_JOBS}"), &["images/100 protected"])?;
    for line in ["vm register VOLUME 100", "backup restore SHARE 100 --register"] {
        [CONFIGURATION, FIREWALL].iter().try_for_each(|file| fs::remove_file(host.root.join(file)))?;
        let output = host.run(line)?.ok(line)?;
        ensure!(rules(&host) == RULES && output.err.contains("permissions, pool, HA resource"), "{output:?}");
    }
    host.write(FIREWALL, "newer")?;
    ensure!(host.run("backup restore SHARE 100 --replace")?.err.contains("saved firewall rules") && rules(&host) == "newer");
    host.run("backup restore SHARE 100 --replace --register")?.ok("the restore")?;
    ensure!(rules(&host) == RULES);

    fs::remove_file(host.root.join(FIREWALL))?;
    host.run("backup run VOLUME/images --to SHARE")?.ok("the backup without rules")?;
    fs::remove_file(host.root.join(CONFIGURATION))?;
    let output = host.run("backup restore SHARE 100 --register")?.ok("the restore")?;
    ensure!(rules(&host).is_empty() && output.err.contains("no firewall rules were saved"), "{output:?}");

    other_site.run("replica failover REMOTE/replica 100 --register")?.ok("the failover")?;
    ensure!(rules(&other_site) == RULES);
    lab.finish()
}

#[test]
fn the_snapshots_of_the_platform_that_a_recovery_invalidates_are_named() -> Result {
    let lab = Lab::new("belongings-snapshots", 1)?;
    let host = Platform::new(&lab, "host")?;
    create_images(&lab, &["images/web/disk.raw", "images/100/disk.raw"])?;
    host.define("web", "", &[disk("vda", "raw", "VOLUME/images/web/disk.raw")])?;
    host.write(CONFIGURATION, "scsi0: vms:100/disk.raw\n")?;
    host.run("protect VOLUME/images --snapshots daily=2 --backup SHARE --run")?.ok("the policy")?;
    let now = std::time::UNIX_EPOCH.elapsed()?.as_secs();
    for (name, time) in [("earlier", now - 3600), ("later", now)] {
        let xml = format!("<domainsnapshot><creationTime>{time}</creationTime></domainsnapshot>");
        host.write(&format!("var/lib/libvirt/qemu/snapshot/web/{name}.xml"), &xml)?;
    }
    host.write("var/lib/libvirt/qemu/checkpoint/web/nightly.xml", "<domaincheckpoint/>")?;
    for line in ["vm rollback VOLUME web", "backup restore SHARE web --replace"] {
        scribble(&lab.path("images/web/disk.raw"), 0, 4096, 1)?;
        let warnings = host.run(line)?.ok(line)?.err;
        let commands = ["virsh snapshot-delete --metadata web later", "virsh checkpoint-delete --metadata web nightly"];
        ensure!(commands.iter().all(|command| warnings.contains(command)) && !warnings.contains("earlier"), "{line}: {warnings}");
    }
    host.write(CONFIGURATION, &format!("scsi0: vms:100/disk.raw\n[internal]\nsnaptime: {now}\n[own]\nsnaptime: {now}\n"))?;
    lab.ok("snapshot VOLUME/images/100/disk.raw --name own")?;
    scribble(&lab.path("images/100/disk.raw"), 0, 4096, 1)?;
    let warnings = host.run("backup restore SHARE 100 --replace")?.ok("the restore")?.err;
    ensure!(warnings.contains("qm delsnapshot 100 internal") && !warnings.contains("100 own"), "{warnings}");
    lab.finish()
}

#[test]
fn the_copy_of_a_named_base_is_refused_and_names_its_overlay() -> Result {
    let lab = Lab::new("belongings-overlay", 1)?.with_second_site()?;
    let host = Platform::new(&lab, "host")?;
    lab.new_vm(100)?;
    lab.qemu_img("create -f qcow2 -F raw -b disk.raw VOLUME/images/100/top.qcow2")?;
    host.define("web", "", &[disk("vda", "qcow2", "VOLUME/images/100/top.qcow2")])?;
    for command in ["backup run IMAGE --to SHARE", "send IMAGE --dir VOLUME/replica --to REMOTE/replica --via RECEIVER"] {
        let output = host.run(&command.replace("IMAGE", "VOLUME/images/100/disk.raw"))?;
        ensure!(
            output.code == 1 && output.err.contains("guest web writes to") && output.err.contains("top.qcow2, an overlay of"),
            "{output:?}"
        );
    }
    ensure!(!host.run("backup run VOLUME/images/100/top.qcow2 --to SHARE")?.ok("the overlay")?.err.contains("an overlay of"));
    lab.finish()
}

#[test]
fn a_restore_names_the_disks_that_another_volume_has() -> Result {
    let lab = Lab::new("belongings-volumes", 1)?.with_second_site()?;
    let host = Platform::new(&lab, "host")?;
    let image = lab.new_vm(100)?;
    scribble(lab.expand("REMOTE/data.raw").as_ref(), 0, 4096, 1)?;
    host.define("web", "", &[disk("vda", "raw", "VOLUME/images/100/disk.raw"), disk("vdb", "raw", "REMOTE/data.raw")])?;
    host.run("protect REMOTE --backup SHARE")?.ok("the other policy")?;
    host.protect("VOLUME/images --backup SHARE --run", &["images/100 unprotected"])?;
    host.run("protect VOLUME/images/100 --exclude --disk vdb")?.ok("the exclusion")?;
    lab.expect_states(&["100 protected"])?;
    fs::remove_file(image)?;
    let output = host.run("backup restore SHARE VOLUME/images/100")?.ok("the restore")?;
    ensure!(output.err.contains("the disk vdb of guest web is on another Luna volume; recover the VM there too"), "{output:?}");
    lab.finish()
}
