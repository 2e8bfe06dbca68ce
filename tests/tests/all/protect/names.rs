//! No command takes the name of one VM for the path of another, and each refusal offers arguments that work.

use super::lab::{Lab, scribble, text};
use super::layouts::ALL_JOBS;
use super::platform::{Platform, create_images, disk};
use anyhow::{Context, ensure};
use luna_tests::{Result, luna_bin};
use std::fs;
use std::process::Command;

/// Defines a domain whose UUID follows from its disk, so that it survives a rename.
fn define(host: &Platform<'_>, name: &str, image: &str) -> Result {
    let uuid = image.replace('/', "-");
    let devices = disk("vda", "raw", &format!("VOLUME/{image}"));
    host.write(
        &format!("etc/libvirt/qemu/{name}.xml"),
        &format!("<domain><name>{name}</name><uuid>{uuid}</uuid><devices>{devices}</devices></domain>"),
    )
}

fn rename(host: &Platform<'_>, old: &str, new: &str, image: &str) -> Result {
    fs::remove_file(host.root.join(format!("etc/libvirt/qemu/{old}.xml")))?;
    define(host, new, image)
}

/// Returns the arguments that the refusal offers.
fn expect_refusal(lab: &Lab, line: &str) -> Result<Vec<String>> {
    let output = lab.run(line)?;
    ensure!(output.code == 1 && output.err.contains("several VMs are called"), "'{line}' was not refused: {output:?}");
    let offers = output.err.rsplit("specify ").next().unwrap_or_default().split(" or ");
    Ok(offers.filter_map(|offer| offer.split(' ').next()).map(String::from).collect())
}

/// For the commands that take paths in the file system.
fn expect_refusal_in(lab: &Lab, directory: &str, line: &str) -> Result {
    let mut command = Command::new(luna_bin());
    let output = lab.cluster.command(command.current_dir(lab.expand(directory)).args(line.split(' ').map(|word| lab.expand(word))))?;
    let has_offers = output.err.contains("./web (guest web-old,") && output.err.contains("./web.vm (guest web,");
    ensure!(output.code == 1 && has_offers, "'{line}' was not refused: {output:?}");
    Ok(())
}

/// The disks in the newest backups that the arguments select.
fn backed_up_disks(lab: &Lab, arguments: &[String]) -> Result<Vec<String>> {
    let mut disks = Vec::new();
    for argument in arguments {
        let vms = lab.json(&format!("backup restore SHARE {argument} --replace --dry-run"))?;
        let files = vms.as_array().into_iter().flatten().filter_map(|vm| vm["files"].as_array()).flatten();
        disks.extend(files.filter_map(|file| file["path"].as_str()?.rsplit('/').next()?.strip_suffix(".raw")).map(String::from));
    }
    disks.sort();
    Ok(disks)
}

fn expect_refusals_after_a_rename(name: &str, old_image: &str, new_image: &str) -> Result {
    let lab = Lab::new(name, 1)?.with_second_site()?;
    let host = Platform::new(&lab, "host")?;
    create_images(&lab, &[old_image, new_image])?;
    define(&host, "web", old_image)?;
    host.run(&format!("protect VOLUME {ALL_JOBS}"))?.ok("the policy")?;
    rename(&host, "web", "web-old", old_image)?;
    host.run("protect VOLUME --run")?;
    define(&host, "web", new_image)?;
    host.run("protect VOLUME --now")?.ok("the jobs")?;
    scribble(&lab.path(old_image), 0, 4096, 1)?;
    let content = fs::read(lab.path(old_image))?;

    for line in ["list SHARE web", "verify SHARE web", "hold SHARE web", "release SHARE web", "prune SHARE web --keep 1"] {
        for offer in expect_refusal(&lab, &format!("backup {line}"))? {
            lab.ok(&format!("backup {}", line.replace("web", &offer)))?;
        }
    }
    expect_refusal(&lab, "backup mount SHARE web VOLUME/view")?;
    let offers = expect_refusal(&lab, "backup restore SHARE web --replace")?;
    ensure!(backed_up_disks(&lab, &offers)? == ["new", "old"], "{offers:?}");
    ensure!(backed_up_disks(&lab, &["web-old".into()])? == ["old"] && fs::read(lab.path(old_image))? == content);

    expect_refusal(&lab, "replica list REMOTE/replica web")?;
    expect_refusal(&lab, "replica test REMOTE/replica web --into REMOTE/test")?;
    expect_refusal(&lab, "replica prune REMOTE/replica web --before now")?;
    if !old_image.contains('/') {
        ensure!(lab.ok("replica list REMOTE/replica/web")?.err.contains("stands for the guest web-old"));
        expect_refusal_in(&lab, "REMOTE/replica", "replica failover web")?;
        expect_refusal_in(&lab, "VOLUME", "replica handover web")?;
    }
    let offers = expect_refusal(&lab, "replica handover VOLUME web")?;
    ensure!(offers.len() == 2 && offers == expect_refusal(&lab, "replica failover REMOTE/replica web")?, "{offers:?}");
    for (count, offer) in (1..).zip(offers) {
        lab.ok(&format!("replica handover VOLUME {offer}"))?;
        lab.ok(&format!("replica failover REMOTE/replica {offer}"))?;
        let present =
            [old_image, new_image].into_iter().filter(|image| fs::exists(lab.expand(&format!("REMOTE/{image}"))).unwrap_or(false));
        ensure!(present.count() == count, "{offer} has not selected one further VM");
    }
    lab.finish()
}

#[test]
fn a_reused_name_in_a_flat_pool_selects_no_other_vm() -> Result {
    expect_refusals_after_a_rename("names-flat", "old.raw", "new.raw")
}

#[test]
fn a_reused_name_with_a_directory_for_each_vm_selects_no_other_vm() -> Result {
    expect_refusals_after_a_rename("names-directories", "images/web/old.raw", "images/web-new/new.raw")
}

#[test]
fn a_name_that_has_changed_hands_since_the_last_backup_selects_no_other_vm() -> Result {
    let lab = Lab::new("names-recent", 1)?;
    let host = Platform::new(&lab, "host")?;
    create_images(&lab, &["images/old.raw", "images/db.raw"])?;
    define(&host, "web", "images/old.raw")?;
    define(&host, "db", "images/db.raw")?;
    host.run("protect VOLUME/images --backup SHARE --run")?.ok("the policy")?;
    rename(&host, "web", "web-old", "images/old.raw")?;
    host.run("protect VOLUME/images --backup-keep 30")?.ok("saving the definitions")?;
    ensure!(lab.ok("backup restore SHARE web --replace --dry-run")?.err.contains("stands for the guest web-old"));

    create_images(&lab, &["images/new.raw"])?;
    define(&host, "web", "images/new.raw")?;
    host.run("protect VOLUME/images --backup-keep 30")?.ok("saving the definitions")?;
    let offers = expect_refusal(&lab, "backup restore SHARE web --replace")?;
    ensure!(backed_up_disks(&lab, &offers)? == ["old"], "{offers:?}");

    for line in ["protect web --exclude", "backup run web --to SHARE", "send web --to VOLUME/replica --via false"] {
        expect_refusal_in(&lab, "VOLUME/images", line)?;
    }
    ensure!(lab.ok("protect VOLUME/images/web --exclude")?.err.contains("stands for the guest web-old"));
    lab.finish()
}

/// The UEFI variables of each guest contain the name of its image.
fn expect_saved(lab: &Lab, name: &str, image: &str) -> Result {
    let definition = fs::read_to_string(lab.path(format!("{name}.xml")))?;
    ensure!(definition.contains(&format!("<name>{name}</name>")) && definition.contains(image), "{name}: {definition}");
    ensure!(fs::read_to_string(lab.path(format!("{name}.xml.nvram")))? == image && lab.path(format!("{name}.xml.luna-vm")).exists());
    Ok(())
}

#[test]
fn names_that_change_hands_between_two_rounds_are_saved_in_one() -> Result {
    let lab = Lab::new("names-one-round", 1)?.with_second_site()?;
    let host = Platform::new(&lab, "host")?;
    let run_round = |guests: &[(&str, &str)]| -> Result {
        for (name, image) in guests {
            let devices = disk("vda", "raw", &format!("VOLUME/{image}"));
            let parts = format!("<name>{name}</name><uuid>{image}</uuid><os><nvram>HOST/{image}.fd</nvram></os>");
            host.write(&format!("etc/libvirt/qemu/{name}.xml"), &format!("<domain>{parts}<devices>{devices}</devices></domain>"))?;
            host.write(&format!("{image}.fd"), image)?;
        }
        let output = host.run("protect VOLUME --replicate REMOTE/replica --via RECEIVER --now")?.ok("the jobs")?;
        ensure!(!output.err.contains("cannot save") && !output.err.contains("was replaced"), "{output:?}");
        guests.iter().try_for_each(|(name, image)| expect_saved(&lab, name, image))
    };
    create_images(&lab, &["first.raw", "second.raw"])?;
    run_round(&[("web", "first.raw"), ("db", "second.raw")])?;
    run_round(&[("db", "first.raw"), ("web", "second.raw")])?;
    create_images(&lab, &["third.raw"])?;
    run_round(&[("db", "first.raw"), ("web-old", "second.raw"), ("web", "third.raw")])?;
    ensure!(fs::read_dir(lab.path(""))?.flatten().all(|entry| !entry.file_name().to_string_lossy().contains("renamed")));

    expect_refusal(&lab, "replica failover REMOTE/replica web")?;
    lab.ok("replica failover REMOTE/replica ./web.vm")?;
    ensure!(fs::exists(lab.expand("REMOTE/third.raw"))?);
    let other = lab.ok("replica failover REMOTE/replica web-old")?;
    ensure!(!other.err.contains("delete it"), "it advises to delete the files of another VM: {other:?}");
    lab.finish()
}

#[test]
fn a_guest_whose_new_name_is_not_free_yet_can_be_restored() -> Result {
    let lab = Lab::new("names-interim", 1)?;
    let host = Platform::new(&lab, "host")?;
    create_images(&lab, &["oldest.raw", "old.raw"])?;
    define(&host, "web-old", "oldest.raw")?;
    define(&host, "web", "old.raw")?;
    host.run("protect VOLUME --backup SHARE --run")?.ok("the policy")?;
    create_images(&lab, &["new.raw"])?;
    define(&host, "web-old", "old.raw")?;
    define(&host, "web", "new.raw")?;
    ensure!(host.run("protect VOLUME --now")?.err.contains("another guest with that name"));
    let restored = host.run("backup restore SHARE ./web --replace")?.ok("the restore")?;
    ensure!(restored.out.contains("guest web-old already has the restored definition"), "{restored:?}");
    lab.finish()
}

#[test]
fn a_kill_during_a_swap_of_names_keeps_the_path_of_each_vm() -> Result {
    let lab = Lab::new("names-kills", 1)?;
    let host = Platform::new(&lab, "host")?;
    create_images(&lab, &["first.raw", "second.raw"])?;
    for step in 1.. {
        define(&host, "web", "first.raw")?;
        define(&host, "db", "second.raw")?;
        host.run("protect VOLUME --backup SHARE --run")?.ok("the policy")?;
        define(&host, "web", "second.raw")?;
        define(&host, "db", "first.raw")?;
        let inject = format!("inject=?unlink,unlinkat:signal=KILL:when={step}");
        let strace = ["strace", "-f", "-o", "/dev/null", "-e", &inject, &text(luna_bin())];
        let killed = host.run_by(&strace, "protect VOLUME --backup-keep 30")?;
        host.protect("VOLUME --now", &["db protected", "web protected"]).with_context(|| format!("after step {step}"))?;
        ensure!(fs::read_to_string(lab.path("web.xml"))?.contains("second.raw"), "after step {step}");
        if killed.code == 0 {
            ensure!(step > 8, "only {step} steps were tried");
            break;
        }
    }
    lab.finish()
}

#[test]
fn a_restore_knows_the_names_that_are_not_saved_yet() -> Result {
    let lab = Lab::new("names-unsaved", 1)?;
    let host = Platform::new(&lab, "host")?;
    create_images(&lab, &["old.raw", "db.raw"])?;
    define(&host, "web", "old.raw")?;
    define(&host, "db", "db.raw")?;
    host.run("protect VOLUME --backup SHARE --run")?.ok("the policy")?;
    let expect_refused = |name: &str| -> Result {
        for line in ["restore SHARE NAME --replace", "prune SHARE NAME --keep 1", "release SHARE NAME"] {
            let output = host.run(&format!("backup {}", line.replace("NAME", name)))?;
            ensure!(output.code == 1 && output.err.contains("several VMs are called"), "{line}: {output:?}");
        }
        Ok(())
    };
    define(&host, "web", "db.raw")?;
    define(&host, "db", "old.raw")?;
    expect_refused("db")?;
    create_images(&lab, &["new.raw"])?;
    define(&host, "web", "new.raw")?;
    expect_refused("web")?;

    // A guest that was defined anew with the same disk is the same VM.
    let devices = disk("vda", "raw", "VOLUME/db.raw");
    host.write("etc/libvirt/qemu/db.xml", &format!("<domain><name>db</name><uuid>new</uuid><devices>{devices}</devices></domain>"))?;
    host.run("backup restore SHARE db --replace")?.ok("the restore")?;
    // It is not, if it has only taken over a disk of a guest that still exists.
    host.write("etc/libvirt/qemu/db-old.xml", "<domain><name>db-old</name><uuid>db.raw</uuid></domain>")?;
    expect_refused("db")?;
    lab.finish()
}

#[test]
fn the_replica_of_a_vm_without_a_definition_is_found_by_its_path() -> Result {
    let lab = Lab::new("names-undefined", 1)?.with_second_site()?;
    create_images(&lab, &["images/shop/web/disk.raw"])?;
    lab.ok(&format!("protect VOLUME/images {ALL_JOBS}"))?;
    lab.ok("replica failover REMOTE/replica ./images/shop/web")?;
    ensure!(fs::exists(lab.expand("REMOTE/images/shop/web/disk.raw"))?);
    lab.finish()
}

#[test]
fn the_name_of_a_proxmox_guest_does_not_select_its_id_on_another_volume() -> Result {
    let lab = Lab::new("names-volumes", 1)?.with_second_site()?;
    let host = Platform::new(&lab, "host")?;
    for (site, storage, name) in [("VOLUME", "vms", "db"), ("REMOTE", "slow", "web")] {
        fs::create_dir_all(lab.expand(&format!("{site}/images/100")))?;
        scribble(lab.expand(&format!("{site}/images/100/{name}.raw")).as_ref(), 0, 4096, 1)?;
        host.write("etc/pve/qemu-server/100.conf", &format!("name: {name}\nscsi0: {storage}:100/{name}.raw\n"))?;
        host.run(&format!("backup run {site}/images --to SHARE"))?.ok("the backup")?;
    }
    ensure!(lab.json("backup list SHARE 100")?.as_array().map(Vec::len) == Some(2));
    ensure!(backed_up_disks(&lab, &["web".into()])? == ["web"]);
    lab.remote.as_ref().map(|remote| remote.umount_all()).transpose()?;
    lab.ok("backup restore SHARE web --into VOLUME/test")?;
    ensure!(lab.path("test/images/100/web.raw").exists() && !lab.path("test/images/100/db.raw").exists());
    lab.finish()
}
