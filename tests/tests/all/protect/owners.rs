//! A guest stays apart from a later one with its ID, its name or its path.

use super::lab::{Lab, scribble};
use super::layouts::ALL_JOBS;
use super::platform::{Platform, create_images, disk};
use crate::upgrade::previous_release;
use anyhow::{Context, ensure};
use luna_tests::Result;
use std::fs;

const IMAGE: &str = "images/105/vm-105-disk-0.raw";

#[derive(Clone, Copy, Debug)]
enum Kind {
    Vm,
    Container,
}

/// Destroys the guest 105, creates another one with that ID, and returns the content of its disk.
fn create(lab: &Lab, host: &Platform<'_>, kind: Kind, name: &str) -> Result<Vec<u8>> {
    for directory in [lab.path("images/105"), host.root.join("etc/pve/lxc"), host.root.join("etc/pve/qemu-server")] {
        let _ = fs::remove_dir_all(&directory);
        fs::create_dir(directory)?;
    }
    create_images(lab, &[IMAGE])?;
    let volume = "vms:105/vm-105-disk-0.raw";
    match kind {
        Kind::Vm => host.write("etc/pve/qemu-server/105.conf", &format!("name: {name}\nscsi0: {volume}\nsmbios1: uuid=of-{name}\n"))?,
        Kind::Container => host.write("etc/pve/lxc/105.conf", &format!("hostname: {name}\nrootfs: {volume}\n"))?,
    }
    Ok(fs::read(lab.path(IMAGE))?)
}

fn count_backups(lab: &Lab, vm: &str) -> Result<usize> {
    Ok(lab.json(&format!("backup list SHARE {vm}"))?.as_array().map_or(0, Vec::len))
}

#[test]
fn no_recovery_replaces_the_container_that_has_got_the_id() -> Result {
    let lab = Lab::new("owners-container", 1)?;
    let host = Platform::new(&lab, "host")?;
    for (kind, name) in [(Kind::Container, "wiki"), (Kind::Vm, "payroll")] {
        create(&lab, &host, kind, name)?;
        host.run("protect VOLUME/images --backup SHARE --now")?.ok("the backup")?;
        let content = create(&lab, &host, Kind::Container, "mail")?;
        for (options, refusal) in [("--replace --register", "another guest has the name or ID 105"), ("--replace", "belongs to another VM")]
        {
            let output = host.run(&format!("backup restore SHARE {name} {options}"))?;
            ensure!(output.code == 1 && output.err.contains(refusal) && fs::read(lab.path(IMAGE))? == content, "{kind:?}: {output:?}");
        }
        let output = host.run("backup restore SHARE vm-105-disk-0.raw --replace")?;
        ensure!(output.err.contains("belongs to another VM") && fs::read(lab.path(IMAGE))? == content, "one disk, {kind:?}: {output:?}");
    }
    lab.finish()
}

#[test]
fn a_container_stays_the_same_through_a_restore_and_a_rename() -> Result {
    let lab = Lab::new("owners-same", 1)?;
    let host = Platform::new(&lab, "host")?;
    let content = create(&lab, &host, Kind::Container, "wiki")?;
    host.run("protect VOLUME/images --backup SHARE --run")?.ok("the first backup")?;
    fs::remove_dir_all(lab.path("images/105"))?;
    host.run("backup restore SHARE wiki --replace --register")?.ok("the first restore")?;
    host.run("protect VOLUME --now")?.ok("the second backup")?;
    host.write("etc/pve/lxc/105.conf", "hostname: docs\nrootfs: vms:105/vm-105-disk-0.raw\n")?;
    scribble(&lab.path(IMAGE), 0, 4096, 1)?;
    host.run("backup restore SHARE 105 --at 1 --replace --register")?.ok("the second restore")?;
    ensure!(fs::read(lab.path(IMAGE))? == content);
    scribble(&lab.path(IMAGE), 0, 4096, 2)?;
    host.run("backup restore SHARE vm-105-disk-0.raw --at 1 --replace")?.ok("the restore of one disk")?;
    ensure!(fs::read(lab.path(IMAGE))? == content);
    lab.finish()
}

#[test]
fn each_name_selects_the_copies_of_its_own_guest() -> Result {
    let Some(previous) = previous_release() else { return Ok(()) };
    let lab = Lab::new("owners-names", 1)?.with_second_site()?;
    let host = Platform::new(&lab, "host")?;
    let payroll = create(&lab, &host, Kind::Vm, "payroll")?;
    host.run_by(&[&previous.to_string_lossy()], &format!("protect VOLUME/images {ALL_JOBS}"))?.ok("the earlier release")?;
    let shop = create(&lab, &host, Kind::Container, "shop")?;
    host.run("protect VOLUME --now")?.ok("the jobs")?;
    for (name, content) in [("payroll", &payroll), ("shop", &shop), ("105", &shop)] {
        lab.ok(&format!("backup restore SHARE {name} --into VOLUME/test-{name}"))?;
        lab.ok(&format!("replica test REMOTE/replica {name} --into REMOTE/test-{name}"))?;
        for site in ["VOLUME", "REMOTE"] {
            ensure!(fs::read(lab.expand(&format!("{site}/test-{name}/{IMAGE}")))? == *content, "{name} in {site}");
        }
    }
    ensure!([count_backups(&lab, "payroll")?, count_backups(&lab, "shop")?, count_backups(&lab, "105")?] == [1, 1, 2]);
    let points = lab.json("replica list REMOTE/replica 105")?;
    let first = points["recovery_points"][0]["name"].as_str().context("no recovery point")?;
    for (command, at) in
        [("backup restore SHARE NAME --into VOLUME/old", "1"), ("replica test REMOTE/replica NAME --into REMOTE/old", first)]
    {
        ensure!(lab.run(&format!("{} --at {at}", command.replace("NAME", "shop")))?.code == 1, "{command}");
        ensure!(lab.ok(&format!("{} --at {at}", command.replace("NAME", "105")))?.err.contains("earlier guest (payroll)"), "{command}");
    }
    lab.fails("backup prune SHARE payroll", "is an earlier guest of images/105")?;
    lab.fails("replica prune REMOTE/replica payroll --before now", "there is no replica")?;
    host.run_by(&[&previous.to_string_lossy()], "backup verify SHARE")?.ok("the earlier release")?;
    lab.finish()
}

#[test]
fn a_new_vm_does_not_continue_the_backups_of_a_forgotten_one() -> Result {
    let lab = Lab::new("owners-forgotten", 1)?;
    let host = Platform::new(&lab, "host")?;
    let create_both = |uuid: &str| {
        create_images(&lab, &["images/web/disk.raw", "images/plain/disk.raw"])?;
        let devices = disk("vda", "raw", "VOLUME/images/web/disk.raw");
        host.write("etc/libvirt/qemu/web.xml", &format!("<domain><name>web</name><uuid>{uuid}</uuid><devices>{devices}</devices></domain>"))
    };
    create_both("old")?;
    host.run("protect VOLUME/images --backup SHARE --backup-keep 2 --backup-chain 1 --run")?.ok("the policy")?;
    lab.day.set(1);
    lab.ok("protect VOLUME --now")?;
    ["web", "plain"].iter().try_for_each(|vm| fs::remove_dir_all(lab.path("images").join(vm)))?;
    lab.ok("protect VOLUME --forget")?;
    create_both("new")?;
    host.run("protect VOLUME/images --backup-keep 2")?.ok("saving the definitions")?;
    for day in 2..5 {
        lab.day.set(day);
        lab.ok("protect VOLUME --now")?;
    }
    for vm in ["web", "plain"] {
        let backups = lab.json(&format!("backup list SHARE {vm}"))?;
        let presences = Vec::from_iter(backups.as_array().into_iter().flatten().filter_map(|backup| backup["presence"].as_str()));
        ensure!(presences == ["forgotten", "forgotten", "current", "current"], "{vm}: {backups}");
    }
    ensure!(count_backups(&lab, "old")? == 2);
    lab.ok("backup prune SHARE --removed-vms --removed-disks")?;
    ensure!(count_backups(&lab, "web")? == 2 && count_backups(&lab, "plain")? == 2);
    lab.finish()
}

#[test]
fn the_vm_in_the_root_of_a_volume_is_listed_with_its_images() -> Result {
    let lab = Lab::new("owners-root", 1)?;
    create_images(&lab, &["template.raw"])?;
    lab.ok("protect VOLUME --backup SHARE --run")?;
    for line in ["protect VOLUME", "backup list SHARE", "vm list VOLUME"] {
        let table = lab.ok(line)?.out;
        ensure!(table.lines().any(|row| row.starts_with("(top directory) ") && row.contains("template.raw")), "{table}");
    }
    lab.finish()
}

#[test]
fn the_end_of_its_replication_names_the_vm_in_the_root_of_a_volume() -> Result {
    let lab = Lab::new("owners-root-ended", 1)?.with_second_site()?;
    create_images(&lab, &["template.raw"])?;
    lab.ok(&format!("protect VOLUME {ALL_JOBS}"))?;
    let notices = lab.ok("protect VOLUME --replicate off")?.err;
    ensure!(notices.contains("(top directory) is no longer replicated"), "{notices}");
    lab.finish()
}
