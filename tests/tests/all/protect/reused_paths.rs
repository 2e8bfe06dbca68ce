//! Prunings, recoveries and their messages after a guest was replaced, moved or defined anew.

use super::lab::{Lab, scribble, text};
use super::platform::{Platform, create_images, disk};
use anyhow::{Context, ensure};
use luna_tests::{Output, Result, luna_bin};
use rustix::fs::{IFlags, ioctl_setflags};
use std::fs::{self, File};

const ONLY_REMOVED: &str = "--removed-vms --keep 1 --keep-weekly 0 --keep-monthly 0 --keep-yearly 0";
const POLICY: &str = "protect VOLUME/images --backup SHARE --backup-chain 1 --backup-keep-yearly 7 --run";

/// Runs a command whose clock begins on this day of March 2021.
fn run_on(host: &Platform<'_>, day: u8, line: &str) -> Result<Output> {
    let time = format!("2021-03-{day:02} 12:00");
    host.run_by(&["env", "TZ=UTC", "NO_FAKE_STAT=1", "DONT_FAKE_MONOTONIC=1", "faketime", "-m", &time, &text(luna_bin())], line)
}

fn ok_on(host: &Platform<'_>, day: u8, line: &str) -> Result<Output> {
    run_on(host, day, line)?.ok(line)
}

fn replace_image(lab: &Lab, image: &str) -> Result {
    let _ = fs::remove_file(lab.path(image));
    create_images(lab, &[image])
}

fn create_proxmox_vm(lab: &Lab, host: &Platform<'_>, id: u32, name: &str, uuid: &str) -> Result {
    replace_image(lab, &format!("images/{id}/vm-{id}-disk-0.raw"))?;
    let configuration = format!("name: {name}\nscsi0: vms:{id}/vm-{id}-disk-0.raw\nsmbios1: uuid={uuid}\n");
    host.write(&format!("etc/pve/qemu-server/{id}.conf"), &configuration)
}

/// Defines the domain `web` with the disk `os.raw` in a directory of the volume.
fn define(host: &Platform<'_>, uuid: &str, directory: &str, memory: u32) -> Result {
    let devices = disk("vda", "raw", &format!("VOLUME/{directory}/os.raw"));
    let xml = format!("<domain><name>web</name><uuid>{uuid}</uuid><memory>{memory}</memory><devices>{devices}</devices></domain>");
    host.write("etc/libvirt/qemu/web.xml", &xml)
}

fn definition(host: &Platform<'_>) -> Result<String> {
    Ok(fs::read_to_string(host.root.join("etc/libvirt/qemu/web.xml"))?)
}

fn expect_backups(lab: &Lab, vm: &str, expected: &[u32]) -> Result {
    let backups = lab.json("backup list SHARE")?;
    let rows = backups.as_array().into_iter().flatten().filter(|row| row["vm"] == vm);
    let numbers: Vec<u32> = rows.filter_map(|row| row["backup"].as_str()?[..5].parse().ok()).collect();
    ensure!(numbers == expected, "{vm} has the backups {numbers:?} instead of {expected:?}");
    Ok(())
}

/// Backs up `images/web` on the first day, and moves it to `images/prod/web` on the second.
fn move_domain(lab: &Lab, host: &Platform<'_>) -> Result {
    create_images(lab, &["images/web/os.raw"])?;
    define(host, "same", "images/web", 64)?;
    ok_on(host, 1, "protect VOLUME/images --snapshots daily=7 --backup SHARE --run")?;
    fs::create_dir(lab.path("images/prod"))?;
    fs::rename(lab.path("images/web"), lab.path("images/prod/web"))?;
    define(host, "same", "images/prod/web", 128)?;
    run_on(host, 2, "protect VOLUME --run")?;
    ok_on(host, 2, "protect VOLUME --forget").map(drop)
}

#[test]
fn pruning_a_removed_domain_spares_its_namesake_at_the_same_path() -> Result {
    let lab = Lab::new("reused-namesake", 1)?;
    let host = Platform::new(&lab, "host")?;
    let policy = POLICY.replace("VOLUME/images", "VOLUME");
    for (day, uuid) in [(1, "old"), (2, "new")] {
        replace_image(&lab, "web/os.raw")?;
        define(&host, uuid, "web", 64)?;
        ok_on(&host, day, &policy)?;
    }
    ok_on(&host, 3, "protect VOLUME --run")?;
    // The later commands find no removed guest any more.
    for vm in ["web", "web", "./web", "VOLUME/web"] {
        let output = ok_on(&host, 3, &format!("backup prune SHARE {vm} {ONLY_REMOVED}"))?;
        expect_backups(&lab, "web", &[2, 3])?;
        ensure!(output.err.contains("its backups and its retention stay"), "{output:?}");
    }
    ok_on(&host, 4, "protect VOLUME --run")?;
    expect_backups(&lab, "web", &[2, 3, 4])?;
    ok_on(&host, 4, &format!("backup prune SHARE --volume VOLUME {ONLY_REMOVED}"))?;
    expect_backups(&lab, "web", &[4])?;
    lab.finish()
}

#[test]
fn a_name_an_id_or_a_path_prunes_only_the_removed_guests() -> Result {
    let lab = Lab::new("reused-ids", 1)?;
    let host = Platform::new(&lab, "host")?;
    for (day, names) in [(1, ["payroll", "mail"]), (2, ["test", "other"]), (3, ["shop", "mail"])] {
        for (id, name) in [106, 107].into_iter().zip(names) {
            create_proxmox_vm(&lab, &host, id, name, &format!("{id}-{day}"))?;
        }
        ok_on(&host, day, POLICY)?;
    }
    ok_on(&host, 4, "protect VOLUME --run")?;
    for vm in ["106", "./images/106", "VOLUME/images/106"] {
        let output = ok_on(&host, 4, &format!("backup prune SHARE {vm} {ONLY_REMOVED} --dry-run"))?;
        ensure!(output.out.contains("2 deleted") && output.out.contains("(earlier guest payroll)"), "{vm}: {output:?}");
    }
    lab.fails("backup prune SHARE 106 --keep 1", "a name or an ID only with --removed-vms")?;
    for vm in ["106", "mail", "shop"] {
        ok_on(&host, 4, &format!("backup prune SHARE {vm} {ONLY_REMOVED}"))?;
    }
    ok_on(&host, 5, "protect VOLUME --run")?;
    expect_backups(&lab, "images/106", &[3, 4, 5])?;
    expect_backups(&lab, "images/107", &[2, 3, 4, 5])?;
    lab.finish()
}

#[test]
fn a_snapshot_keeps_its_definition_when_its_vm_is_moved() -> Result {
    let lab = Lab::new("reused-moved-snapshot", 1)?;
    let host = Platform::new(&lab, "host")?;
    move_domain(&lab, &host)?;
    let image = lab.path("images/prod/web/os.raw");
    let content = fs::read(&image)?;
    scribble(&image, 0, 4096, 1)?;
    let output = ok_on(&host, 3, "vm rollback VOLUME web --at 2021-03-01")?;
    let xml = definition(&host)?;
    ensure!(xml.contains("<memory>64<") && xml.contains("images/prod/web/os.raw") && !output.err.contains("warning"), "{xml}: {output:?}");
    ensure!(fs::read(&image)? == content && !lab.path("images/web").exists());

    lab.ok("snapshot VOLUME/images/prod/web/os.raw --name plain")?;
    fs::rename(lab.path("images/prod/web/os.raw@plain"), lab.path("images/prod/web/os.raw@renamed"))?;
    let output = ok_on(&host, 3, "vm rollback VOLUME web --at renamed")?;
    ensure!(output.err.contains("has only the disks") && !output.out.contains("restored definition"), "{output:?}");
    lab.finish()
}

#[test]
fn a_moved_vm_is_not_deleted_and_its_restore_can_be_undone() -> Result {
    let lab = Lab::new("reused-moved-undo", 1)?;
    let host = Platform::new(&lab, "host")?;
    move_domain(&lab, &host)?;
    let list = lab.ok("backup list SHARE")?;
    ensure!(list.out.contains("(VM moved to images/prod/web)") && !list.out.contains("deleted"), "{list:?}");
    ok_on(&host, 3, &format!("backup prune SHARE web {ONLY_REMOVED}"))?;
    expect_backups(&lab, "images/web", &[1])?;

    let output = ok_on(&host, 3, "vm restore SHARE web --at 2021-03-01 --replace --register")?;
    let snapshot = output.err.split([' ', ',']).find(|word| word.starts_with("before-")).context("no snapshot is named")?;
    ok_on(&host, 3, "protect VOLUME --run")?;
    ensure!(run_on(&host, 3, "vm rollback VOLUME web")?.err.contains("several VMs are called web"));
    ok_on(&host, 3, &format!("vm rollback VOLUME web --at {snapshot}"))?;
    ensure!(definition(&host)?.contains("images/prod/web/os.raw"));
    lab.finish()
}

#[test]
fn the_saved_definition_keeps_the_uuid_of_a_domain_that_was_defined_anew() -> Result {
    let lab = Lab::new("reused-anew", 1)?;
    let host = Platform::new(&lab, "host")?;
    create_images(&lab, &["images/web/os.raw"])?;
    for uuid in ["first", "second"] {
        define(&host, uuid, "images/web", 64)?;
        host.run("protect VOLUME/images --backup SHARE --now")?.ok("the backup")?;
    }
    scribble(&lab.path("images/web/os.raw"), 0, 4096, 1)?;
    host.run("vm restore SHARE web --at 1 --replace --register")?.ok("the restore")?;
    host.run("protect VOLUME --now")?.ok("the next backup")?;
    for file in ["images/web/web.xml", "images/web/web.xml.luna-vm"] {
        let saved = fs::read_to_string(lab.path(file))?;
        ensure!(saved.contains("second") && !saved.contains("first"), "{saved}");
    }
    lab.finish()
}

#[test]
fn a_refused_restore_names_the_guest_in_the_way() -> Result {
    let lab = Lab::new("reused-refusal", 1)?;
    let host = Platform::new(&lab, "host")?;
    for (day, name) in [(1, "payroll"), (2, "shop")] {
        create_proxmox_vm(&lab, &host, 106, name, name)?;
        ok_on(&host, day, POLICY)?;
    }
    let line = "vm restore SHARE 106 --at 1 --replace --register";
    let output = run_on(&host, 3, line)?;
    ensure!(output.err.contains("106 (it is called shop); restore this one as a new VM with --as ID, or"), "{output:?}");
    ensure!(output.err.contains("another guest (shop) has had the path images/106 since its first backup at 2021-03-02"), "{output:?}");
    fs::remove_file(host.root.join("etc/pve/qemu-server/106.conf"))?;
    let output = ok_on(&host, 3, line)?;
    ensure!(!output.err.contains("whose other disks"), "{output:?}");
    lab.finish()
}

#[test]
fn the_disk_of_an_undefined_successor_is_reported_as_such() -> Result {
    let lab = Lab::new("reused-undefined", 1)?;
    let host = Platform::new(&lab, "host")?;
    for (day, uuid) in [(1, "old"), (2, "new")] {
        replace_image(&lab, "images/web/os.raw")?;
        define(&host, uuid, "images/web", 64)?;
        ok_on(&host, day, POLICY)?;
    }
    fs::remove_file(host.root.join("etc/libvirt/qemu/web.xml"))?;
    let output = ok_on(&host, 3, "vm restore SHARE images/web --at 1 --replace --register")?;
    ensure!(output.err.contains("was last a disk of another guest (web)") && !output.err.contains("whose other disks"), "{output:?}");
    lab.finish()
}

#[test]
fn the_exclusion_of_an_empty_directory_is_confirmed() -> Result {
    let lab = Lab::new("reused-exclusion", 1)?;
    fs::create_dir(lab.path("test"))?;
    lab.ok("protect VOLUME --backup SHARE")?;
    let output = lab.ok("protect VOLUME/test --exclude")?;
    ensure!(output.out.contains("this path is excluded"), "{output:?}");
    lab.finish()
}

#[test]
fn a_restore_onto_a_bare_mount_point_says_that_the_volume_is_not_mounted() -> Result {
    let lab = Lab::new("reused-unmounted", 1)?;
    let host = Platform::new(&lab, "host")?;
    create_images(&lab, &["images/web/os.raw"])?;
    lab.ok("protect VOLUME/images --backup SHARE --run")?;
    host.write("fstab", "LABEL=vms HOST/vms luna defaults 0 0\n")?;
    fs::create_dir(host.root.join("vms"))?;
    let table = host.expand("LIBMOUNT_FSTAB=HOST/fstab");
    let restore = || host.run_by(&["env", &table, &text(luna_bin())], "vm restore SHARE --into HOST/vms");
    let mount_point = File::open(host.root.join("vms"))?;
    let flags = rustix::fs::ioctl_getflags(&mount_point)?;
    ioctl_setflags(&mount_point, flags | IFlags::IMMUTABLE)?;
    let refused = restore();
    ioctl_setflags(&mount_point, flags)?;
    let refused = refused?;
    ensure!(refused.code == 1 && refused.err.contains("is not mounted; mount it first") && !refused.err.contains("chattr"), "{refused:?}");
    let output = restore()?;
    ensure!(output.code == 1 && host.root.join("vms").read_dir()?.count() == 0, "{output:?}");
    lab.finish()
}
