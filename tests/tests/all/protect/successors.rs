//! What becomes of the copies of a guest that has ended, has moved or was defined anew.

use super::lab::{Lab, scribble, text};
use super::platform::{Platform, create_images, disk};
use crate::upgrade::previous_release;
use anyhow::ensure;
use luna_tests::{Output, Result, luna_bin};
use std::fs;
use std::path::Path;

const IMAGE: &str = "images/106/vm-106-disk-0.raw";
const CONFIGURATION: &str = "etc/pve/qemu-server/106.conf";
const PLACEHOLDER: &str = "# qmclone temporary file\nlock: clone\n";

/// Runs a release whose clock begins at this time, in UTC.
fn run_by(host: &Platform<'_>, luna: &Path, time: &str, line: &str) -> Result<Output> {
    host.run_by(&["env", "TZ=UTC", "NO_FAKE_STAT=1", "DONT_FAKE_MONOTONIC=1", "faketime", "-m", time, &text(luna)], line)
}

fn at(host: &Platform<'_>, time: &str, line: &str) -> Result<Output> {
    run_by(host, &luna_bin(), time, line)?.ok(line)
}

fn replace_image(lab: &Lab) -> Result {
    let _ = fs::remove_file(lab.path(IMAGE));
    create_images(lab, &[IMAGE])
}

fn configure(host: &Platform<'_>, name: &str, uuid: &str) -> Result {
    host.write(CONFIGURATION, &format!("name: {name}\nscsi0: vms:106/vm-106-disk-0.raw\nsmbios1: uuid={uuid}\n"))
}

fn create(lab: &Lab, host: &Platform<'_>, name: &str) -> Result {
    replace_image(lab)?;
    configure(host, name, &format!("of-{name}"))
}

/// The numbers of the backups that the arguments select.
fn expect_backups(lab: &Lab, arguments: &str, expected: &[u32]) -> Result {
    let backups = lab.json(format!("backup list SHARE {arguments}").trim())?;
    let numbers: Vec<u32> = backups.as_array().into_iter().flatten().filter_map(|row| row["backup"].as_str()?[..5].parse().ok()).collect();
    ensure!(numbers == expected, "'{arguments}' has the backups {numbers:?} instead of {expected:?}");
    Ok(())
}

#[test]
fn an_ended_guest_keeps_its_backups_until_they_are_pruned() -> Result {
    let lab = Lab::new("successors-ended", 1)?;
    let host = Platform::new(&lab, "host")?;
    create(&lab, &host, "payroll")?;
    at(&host, "2021-01-05", "protect VOLUME/images --backup SHARE --backup-keep 2 --backup-chain 1 --backup-keep-yearly 2 --run")?;
    at(&host, "2021-01-06", "protect VOLUME --now")?;
    for number in 1..=6 {
        create(&lab, &host, &format!("test{number}"))?;
        at(&host, &format!("2021-02-0{number}"), "protect VOLUME --now")?;
    }
    expect_backups(&lab, "", &[1, 2, 3, 4, 5, 6, 7, 8])?;

    lab.fails("backup prune SHARE test1", "add --removed-vms")?;
    at(&host, "2021-02-06", "backup prune SHARE test1 --removed-vms --keep 1 --keep-yearly 0")?;
    expect_backups(&lab, "", &[1, 2, 4, 5, 6, 7, 8])?;
    at(&host, "2023-12-31", "backup prune SHARE images/106 --removed-vms")?;
    expect_backups(&lab, "", &[2, 4, 5, 6, 7, 8])?;
    at(&host, "2024-01-01", "backup prune SHARE images/106 --removed-vms")?;
    expect_backups(&lab, "", &[8])?;
    // The first command has left the retention of the last guest alone, and none has caused a loss.
    at(&host, "2024-01-01 02:00", "protect VOLUME --run")?;
    at(&host, "2024-01-02 02:00", "protect VOLUME --run")?;
    expect_backups(&lab, "", &[8, 9, 10])?;

    fs::remove_dir_all(lab.path("images/106"))?;
    fs::remove_file(host.root.join(CONFIGURATION))?;
    at(&host, "2024-01-03", "protect VOLUME --forget")?;
    at(&host, "2026-06-01", "backup prune SHARE --removed-vms")?;
    expect_backups(&lab, "", &[10])?;
    lab.finish()
}

#[test]
fn a_clone_begins_its_own_history_and_its_first_half_stands_for_no_month() -> Result {
    let lab = Lab::new("successors-clone", 1)?.with_second_site()?;
    let host = Platform::new(&lab, "host")?;
    create(&lab, &host, "payroll")?;
    let payroll = fs::read(lab.path(IMAGE))?;
    let policy = "--backup SHARE --backup-keep 1 --backup-chain 1 --backup-keep-monthly 6 --replicate REMOTE/replica --via RECEIVER";
    at(&host, "2021-02-01", &format!("protect VOLUME/images {policy} --run"))?;
    // A directory storage leaves the saved definition of payroll beside the new image.
    host.write(CONFIGURATION, PLACEHOLDER)?;
    replace_image(&lab)?;
    at(&host, "2021-03-31 23:58", "protect VOLUME --run")?;
    lab.ok("replica test REMOTE/replica payroll --into REMOTE/test")?;
    ensure!(fs::read(lab.expand(&format!("REMOTE/test/{IMAGE}")))? == payroll);
    configure(&host, "shop", "of-shop")?;
    at(&host, "2021-03-31 23:59", "protect VOLUME --run")?;
    expect_backups(&lab, "payroll", &[1])?;
    expect_backups(&lab, "shop", &[2, 3])?;
    ensure!(lab.ok("backup restore SHARE shop --at 2 --into VOLUME/test")?.err.contains("may have been incomplete"));

    host.write(CONFIGURATION, PLACEHOLDER)?;
    replace_image(&lab)?;
    at(&host, "2021-04-30 23:58", "protect VOLUME --run")?;
    configure(&host, "mail", "of-mail")?;
    at(&host, "2021-05-01 00:02", "protect VOLUME --run")?;
    expect_backups(&lab, "mail", &[5])?;
    configure(&host, "post", "of-mail")?;
    at(&host, "2021-05-01 00:05", "protect VOLUME --now")?;
    ensure!(lab.ok("backup restore SHARE mail --into VOLUME/renamed")?.err.contains("former name of the guest post"));
    lab.finish()
}

#[test]
fn a_domain_that_was_defined_anew_or_moved_returns_to_its_earlier_copies() -> Result {
    let lab = Lab::new("successors-anew", 1)?;
    let host = Platform::new(&lab, "host")?;
    let define = |uuid: &str, directory: &str| {
        let devices = disk("vda", "raw", &format!("VOLUME/images/{directory}/os.raw"));
        host.write("etc/libvirt/qemu/web.xml", &format!("<domain><name>web</name><uuid>{uuid}</uuid><devices>{devices}</devices></domain>"))
    };
    let image = lab.path("images/web/os.raw");
    create_images(&lab, &["images/web/os.raw"])?;
    let content = fs::read(&image)?;
    define("first", "web")?;
    at(&host, "2021-03-01 12:00", "protect VOLUME/images --snapshots daily=7 --backup SHARE --run")?;
    for (uuid, line) in [("second", "vm rollback VOLUME web"), ("third", "vm restore SHARE web --at 1 --replace --register")] {
        define(uuid, "web")?;
        scribble(&image, 0, 4096, 1)?;
        host.run(line)?.ok(line)?;
        ensure!(fs::read(&image)? == content && fs::read_to_string(host.root.join("etc/libvirt/qemu/web.xml"))?.contains(uuid), "{line}");
        at(&host, "2021-03-01 13:00", "protect VOLUME --now")?;
    }

    fs::create_dir(lab.path("images/prod"))?;
    fs::rename(lab.path("images/web"), lab.path("images/prod/web"))?;
    define("third", "prod/web")?;
    scribble(&lab.path("images/prod/web/os.raw"), 0, 4096, 2)?;
    let later_content = fs::read(lab.path("images/prod/web/os.raw"))?;
    run_by(&host, &luna_bin(), "2021-03-02 12:00", "protect VOLUME --run")?;
    expect_backups(&lab, "web", &[1, 2, 3, 1])?;
    lab.ok("backup restore SHARE --into VOLUME/all")?;
    ensure!(!lab.path("all/images/web").exists(), "one guest was restored twice");
    host.run("vm restore SHARE web --at 2021-03-01 --replace --register")?.ok("the restore from before the move")?;
    ensure!(fs::read(&image)? == content);
    let output = run_by(&host, &luna_bin(), "2021-03-03 12:00", "protect VOLUME --run")?;
    ensure!(!output.err.contains("cannot save"), "{output:?}");
    lab.ok("backup restore SHARE web --at 2021-03-02 --into VOLUME/between")?;
    ensure!(fs::read(lab.path("between/images/prod/web/os.raw"))? == later_content);
    lab.finish()
}

#[test]
fn a_container_fails_back_with_a_new_mac_address_and_host_name() -> Result {
    let lab = Lab::new("successors-failback", 1)?.with_second_site()?;
    let here = Platform::new(&lab, "here")?;
    let there = Platform::new(&lab, "there")?;
    there.write("etc/pve/storage.cfg", "luna: vms\n\tpath REMOTE\n")?;
    fs::create_dir(there.root.join("etc/pve/lxc"))?;
    let configure = |host: &Platform<'_>, name: &str, address: &str| {
        let network = format!("net0: name=eth0,hwaddr=BC:24:11:00:00:{address}");
        host.write("etc/pve/lxc/106.conf", &format!("hostname: {name}\n{network}\nrootfs: vms:106/vm-106-disk-0.raw\n"))
    };
    create_images(&lab, &[IMAGE])?;
    configure(&here, "wiki", "01")?;
    here.run("protect VOLUME/images --replicate REMOTE/replica --via RECEIVER --run")?.ok("the replication")?;
    here.run("replica handover VOLUME")?.ok("the handover")?;
    there.run("replica failover REMOTE/replica --register")?.ok("the failover")?;
    configure(&there, "wiki-dr", "02")?;
    scribble(lab.expand(&format!("REMOTE/{IMAGE}")).as_ref(), 0, 4096, 1)?;
    there.run("protect REMOTE/images --replicate VOLUME/replica --via RECEIVER --run")?.ok("the replication back")?;
    there.run("replica handover REMOTE")?.ok("the second handover")?;
    here.run("replica failover VOLUME/replica --replace --register")?.ok("the failback")?;
    ensure!(fs::read(lab.path(IMAGE))? == fs::read(lab.expand(&format!("REMOTE/{IMAGE}")))?);
    lab.finish()
}

fn define(host: &Platform<'_>, name: &str, uuid: &str, image: &str) -> Result {
    let devices = disk("vda", "raw", &format!("VOLUME/{image}"));
    let xml = format!("<domain><name>{name}</name><uuid>{uuid}</uuid><devices>{devices}</devices></domain>");
    host.write(&format!("etc/libvirt/qemu/{name}.xml"), &xml)
}

#[test]
fn a_backup_without_a_definition_replaces_no_disk_of_a_neighbor() -> Result {
    let lab = Lab::new("successors-pool", 1)?;
    let host = Platform::new(&lab, "host")?;
    create_images(&lab, &["pool/base.raw", "pool/other.raw", "pool/web.raw", "pool/mail.raw"])?;
    let first_content = fs::read(lab.path("pool/web.raw"))?;
    for (day, names) in [(1, &["base", "other"][..]), (2, &["mail"]), (3, &["web"])] {
        names.iter().try_for_each(|name| define(&host, name, &format!("of-{name}"), &format!("pool/{name}.raw")))?;
        at(&host, &format!("2021-03-0{day} 12:00"), "protect VOLUME --backup SHARE --now")?;
    }
    ["pool/web.raw", "pool/mail.raw"].into_iter().try_for_each(|image| scribble(&lab.path(image), 0, 4096, 1).map(drop))?;
    let mail = fs::read(lab.path("pool/mail.raw"))?;
    host.run("vm restore SHARE web --at 2021-03-01 --replace")?.ok("the restore")?;
    ensure!(fs::read(lab.path("pool/web.raw"))? == first_content && fs::read(lab.path("pool/mail.raw"))? == mail);
    lab.finish()
}

#[test]
fn a_backup_without_a_definition_replaces_no_disk_of_a_later_guest() -> Result {
    let lab = Lab::new("successors-undefined", 1)?;
    let host = Platform::new(&lab, "host")?;
    host.write(CONFIGURATION, PLACEHOLDER)?;
    replace_image(&lab)?;
    at(&host, "2021-03-01 12:00", "protect VOLUME/images --backup SHARE --run")?;
    configure(&host, "payroll", "of-payroll")?;
    at(&host, "2021-03-02 13:00", "protect VOLUME --now")?;
    create(&lab, &host, "shop")?;
    scribble(&lab.path(IMAGE), 0, 4096, 9)?;
    let output = host.run("vm restore SHARE payroll --at 2021-03-01 --replace")?;
    ensure!(output.code == 1 && output.err.contains("belongs to another VM"), "{output:?}");
    lab.finish()
}

#[test]
fn only_the_backups_with_a_disk_that_was_being_filled_stand_for_no_year() -> Result {
    const POLICY: &str = "protect VOLUME/images --backup SHARE --backup-keep 1 --backup-chain 1 --backup-keep-yearly 7 --now";
    const SECOND_IMAGE: &str = "images/106/vm-106-disk-1.raw";
    let lab = Lab::new("successors-filled", 1)?;
    let host = Platform::new(&lab, "host")?;
    create(&lab, &host, "web")?;
    scribble(&lab.path(IMAGE), 0, 20 << 20, 1)?;
    at(&host, "2021-12-31 12:00", POLICY)?;
    fs::File::create(lab.path(SECOND_IMAGE))?.set_len(32 << 20)?;
    let two_disks = fs::read_to_string(host.root.join(CONFIGURATION))? + "scsi1: vms:106/vm-106-disk-1.raw\n";
    host.write(CONFIGURATION, &two_disks)?;
    at(&host, "2022-01-01 00:10", POLICY)?;
    scribble(&lab.path(SECOND_IMAGE), 0, 20 << 20, 2)?;
    at(&host, "2022-01-01 00:20", POLICY)?;

    // Proxmox VE restores the VM over itself.
    host.write(CONFIGURATION, "lock: create\n")?;
    replace_image(&lab)?;
    run_by(&host, &luna_bin(), "2022-01-03 10:00", POLICY)?;
    host.write(CONFIGURATION, &two_disks)?;
    for time in ["2022-01-03 10:10", "2022-01-06", "2022-01-09"] {
        run_by(&host, &luna_bin(), time, POLICY)?;
    }
    // The third one is the last backup of the disk that was replaced.
    expect_backups(&lab, "", &[1, 3, 6, 7])?;
    lab.finish()
}

#[test]
fn a_new_definition_that_the_previous_release_has_saved_continues_its_guest() -> Result {
    let Some(previous) = previous_release() else { return Ok(()) };
    let lab = Lab::new("successors-mixed", 1)?;
    let host = Platform::new(&lab, "host")?;
    create_images(&lab, &["web/os.raw"])?;
    for (day, luna, uuid) in [(1, luna_bin(), "first"), (2, previous, "second"), (3, luna_bin(), "second")] {
        define(&host, "web", uuid, "web/os.raw")?;
        run_by(&host, &luna, &format!("2021-03-0{day} 12:00"), "protect VOLUME --backup SHARE --now")?.ok("the backup")?;
    }
    ensure!(!lab.ok("backup list SHARE")?.out.contains("VM deleted"));
    host.run("vm restore SHARE web --at 1 --replace --register")?.ok("the restore")?;
    lab.finish()
}
