//! `luna vm snapshot`, `clone` and `delete`, and what is said about the space of a VM and about a deleted one.

use super::lab::{Lab, compare, scribble};
use super::platform::{Platform, create_images, disk};
use anyhow::{Context, ensure};
use luna_tests::{Result, tool};
use serde_json::Value;
use std::fs::{self, File};

const MIB: u64 = 1 << 20;

fn refuses(host: &Platform<'_>, line: &str, words: &str) -> Result {
    let output = host.run(line)?;
    ensure!(output.code == 1 && output.err.contains(words), "{line}: expected '{words}': {output:?}");
    Ok(())
}

fn ok(host: &Platform<'_>, line: &str) -> Result<String> {
    Ok(host.run(line)?.ok(line)?.out)
}

fn visible_files(lab: &Lab) -> Result<String> {
    let images = lab.expand("VOLUME/images");
    let mut files = Vec::from_iter(tool("find", &[&images, "-mindepth", "1", "-printf", "%P\n"])?.lines().map(String::from));
    files.sort();
    Ok(files.join(" "))
}

fn define_web(lab: &Lab, host: &Platform<'_>) -> Result {
    create_images(lab, &["images/web.raw", "images/data.raw"])?;
    host.define("web", "", &[disk("vda", "raw", "VOLUME/images/web.raw"), disk("vdb", "raw", "VOLUME/images/data.raw")])
}

#[test]
fn a_vm_without_a_policy_is_snapshotted_rolled_back_cloned_and_deleted() -> Result {
    let lab = Lab::new("by-name", 1)?;
    let host = Platform::new(&lab, "host")?;
    define_web(&lab, &host)?;
    let before = visible_files(&lab)?;
    for line in ["vm snapshot VOLUME web", "vm clone VOLUME web copy", "vm delete VOLUME web"] {
        ok(&host, &format!("{line} --dry-run"))?;
    }
    refuses(&host, "vm delete VOLUME web", "add --yes")?;
    ensure!(visible_files(&lab)? == before);

    ok(&host, "vm snapshot VOLUME web --name first")?;
    refuses(&host, "vm snapshot VOLUME web --name first", "--delete first")?;
    ensure!(ok(&host, "vm snapshot VOLUME web --list")?.contains("first"));
    let warning = host.run("snapshot VOLUME/images/web.raw --name half")?.ok("half a snapshot")?.err;
    ensure!(warning.contains("data.raw") && warning.contains("luna vm snapshot"), "{warning}");
    refuses(&host, "vm clone VOLUME web copy --at half", "no snapshot of all its disks")?;
    ok(&host, "vm snapshot VOLUME web --delete half")?;

    scribble(&lab.path("images/data.raw"), 0, 4096, 1)?;
    ok(&host, "vm clone VOLUME web old --at first")?;
    ok(&host, "vm clone VOLUME web new1 new2")?;
    refuses(&host, "vm clone VOLUME web old", "choose another one")?;
    compare(&lab.path("images/old/data.raw"), &lab.path("images/data.raw@first"))?;
    compare(&lab.path("images/new2/data.raw"), &lab.path("images/data.raw"))?;
    ok(&host, "vm rollback VOLUME web --at first")?;
    compare(&lab.path("images/old/data.raw"), &lab.path("images/data.raw"))?;

    let guest = File::open(lab.path("images/new1/data.raw"))?;
    refuses(&host, "vm delete VOLUME new1 --yes", "data.raw")?;
    drop(guest);
    for name in ["web", "new1", "new2"] {
        ok(&host, &format!("vm delete VOLUME {name} --yes"))?;
    }
    ensure!(visible_files(&lab)? == "old old/data.raw old/web.raw", "{}", visible_files(&lab)?);
    ensure!(host.root.join("etc/libvirt/qemu").read_dir()?.count() == 1);
    lab.finish()
}

#[test]
fn a_clone_replaces_only_what_an_interrupted_one_has_left() -> Result {
    let lab = Lab::new("by-name-repeated", 1)?;
    let host = Platform::new(&lab, "host")?;
    define_web(&lab, &host)?;
    create_images(&lab, &["images/stranger/web.raw"])?;
    refuses(&host, "vm clone VOLUME web stranger", "has other files")?;

    let virsh = fs::read_to_string(host.root.join("virsh"))?;
    fs::write(host.root.join("virsh"), virsh.replace("\ndefine*)", "\ndefine*) kill -KILL $PPID; exit 1;"))?;
    ensure!(host.run("vm clone VOLUME web copy")?.code != 0 && lab.path("images/copy/web.raw").exists());
    fs::write(host.root.join("virsh"), virsh)?;
    scribble(&lab.path("images/web.raw"), 0, 4096, 1)?;
    ok(&host, "vm clone VOLUME web copy")?;
    compare(&lab.path("images/copy/web.raw"), &lab.path("images/web.raw"))?;
    ensure!(!visible_files(&lab)?.contains("luna-vm-clone"), "{}", visible_files(&lab)?);
    lab.finish()
}

#[test]
fn a_deletion_keeps_what_others_need_and_a_clone_needs_nothing_of_its_original() -> Result {
    let lab = Lab::new("by-name-shared", 1)?;
    let host = Platform::new(&lab, "host")?;
    create_images(&lab, &["images/base.raw", "images/common.raw", "images/own.raw"])?;
    lab.qemu_img("create -f qcow2 -F raw -b base.raw VOLUME/images/web.qcow2")?;
    let [common, own] = [disk("vdb", "raw", "VOLUME/images/common.raw"), disk("vdc", "raw", "VOLUME/images/own.raw")];
    host.define("web", "", &[disk("vda", "qcow2", "VOLUME/images/web.qcow2"), common.clone(), own])?;
    host.define("other", "", &[common])?;
    ok(&host, "vm snapshot VOLUME web --name golden")?;
    lab.qemu_img("create -f qcow2 -F raw -b own.raw@golden VOLUME/images/linked.qcow2")?;
    refuses(&host, "vm snapshot VOLUME web --delete golden", "an overlay builds on it")?;
    ok(&host, "vm clone VOLUME web copy")?;
    let plan: Value = serde_json::from_str(&ok(&host, "vm delete VOLUME web --yes --json")?)?;
    for (file, stays) in [("base.raw", true), ("common.raw", true), ("own.raw@golden", true), ("own.raw", false), ("web.qcow2", false)] {
        ensure!(lab.path("images").join(file).exists() == stays, "{file}: {plan}");
    }
    ensure!(fs::read_to_string(plan["definition"].as_str().context("no definition")?)?.contains("web.qcow2"));
    fs::rename(lab.path("images/base.raw"), lab.path("base.raw"))?;
    compare(&lab.path("images/copy/web.qcow2"), &lab.path("base.raw"))?;

    host.define("split", "", &[disk("vda", "raw", "VOLUME/base.raw"), disk("vdb", "raw", "/dev/sdz")])?;
    for line in ["vm snapshot VOLUME split", "vm clone VOLUME split half"] {
        refuses(&host, line, "its disk vdb is not on this volume")?;
        ok(&host, &format!("{line} --ignore-other-disks"))?;
    }
    ensure!(!fs::read_to_string(host.root.join("etc/libvirt/qemu/half.xml"))?.contains("sdz"));
    lab.finish()
}

#[test]
fn a_backed_up_vm_shows_its_space_and_its_deletion_ends_only_its_own_alarm() -> Result {
    let lab = Lab::new("by-name-space", 1)?;
    let host = Platform::new(&lab, "host")?;
    for name in ["lost", "web"] {
        scribble(&lab.path(format!("images/{name}.raw")), 0, 20 * MIB, 1)?;
        host.define(name, "", &[disk("vda", "raw", &format!("VOLUME/images/{name}.raw"))])?;
    }
    host.protect("VOLUME/images --backup SHARE --snapshots daily=2 --run", &["images/lost protected", "images/web protected"])?;
    let disks = lab.ok("disks VOLUME")?.out;
    ensure!(!disks.contains(".luna-protect"), "{disks}");
    let list = lab.json("vm list VOLUME")?;
    ensure!(list["vms"][1]["reclaimable"].as_u64().is_some_and(|bytes| (20 * MIB..21 * MIB).contains(&bytes)), "{list}");
    for line in ["disks VOLUME", "disks VOLUME/images/web.raw"] {
        let disks = lab.json(line)?["disks"].as_array().cloned().unwrap_or_default();
        // The backup also keeps a snapshot of the saved definition, and one of its description.
        let with_definition = disks.last().and_then(|web| web["reclaimable"].as_u64()).map(|bytes| bytes + 2 * 4096);
        ensure!(with_definition == list["vms"][1]["reclaimable"].as_u64(), "{disks:?} differs from {list}");
    }

    fs::remove_file(lab.path("images/lost.raw"))?;
    fs::remove_file(host.root.join("etc/libvirt/qemu/lost.xml"))?;
    ensure!(ok(&host, "vm delete VOLUME web --yes")?.contains("free     20."));
    ensure!(lab.ok("backup list SHARE")?.out.contains("web") && !visible_files(&lab)?.contains("web"));
    lab.expect_states(&["lost removed"])?;
    ensure!(lab.ok("vm list VOLUME lost")?.out.contains("protect."));
    ensure!(lab.ok("status VOLUME")?.out.contains(&lab.expand("luna vm rollback VOLUME VOLUME/images/lost")));
    let report = lab.run("protect VOLUME")?.out;
    let (_, command) = report.trim_end().rsplit_once("run: luna ").context(report.clone())?;
    lab.ok(command.lines().next().unwrap_or_default())?;
    lab.expect_states(&[])?;
    lab.finish()
}

#[test]
fn the_snapshot_of_the_newest_backup_is_offered_for_a_rollback() -> Result {
    let lab = Lab::new("by-name-backup", 1)?;
    let host = Platform::new(&lab, "host")?;
    define_web(&lab, &host)?;
    ok(&host, "protect VOLUME/images --backup SHARE --run")?;
    let (web, data) = (lab.path("images/web.raw"), lab.path("images/data.raw"));
    let saved = (fs::read(&web)?, fs::read(&data)?, web.metadata()?.permissions());
    scribble(&web, 0, 4096, 7)?;
    fs::remove_file(&data)?;
    host.define("web", "", &[disk("vda", "raw", "VOLUME/images/web.raw")])?;

    let advice = host.run("vm restore SHARE web --replace --dry-run")?.ok("a dry run")?.err;
    let command = advice.lines().find_map(|line| line.split_once("at once: luna ")).with_context(|| advice.clone())?.1;
    let name = command.rsplit(' ').next().unwrap_or_default();
    ensure!(ok(&host, "vm list VOLUME web")?.contains(name));
    refuses(&host, "vm rollback VOLUME web", "no snapshot")?;
    ok(&host, command)?;
    ensure!((fs::read(&web)?, fs::read(&data)?, web.metadata()?.permissions()) == saved);
    ensure!(fs::read_to_string(host.root.join("etc/libvirt/qemu/web.xml"))?.contains("data.raw"), "the definition has stayed");

    ok(&host, "protect VOLUME/images --now")?;
    let list = ok(&host, "vm list VOLUME web")?;
    ensure!(!list.contains(name) && list.contains("backup.00002-"), "{list}");
    refuses(&host, command, "no snapshot")?;
    lab.finish()
}

#[test]
fn a_guest_of_proxmox_ve_is_left_to_its_own_commands() -> Result {
    let lab = Lab::new("by-name-proxmox", 1)?;
    let host = Platform::new(&lab, "host")?;
    lab.new_vm(100)?;
    host.write("etc/pve/qemu-server/100.conf", "name: web\nscsi0: vms:100/disk.raw\n")?;
    host.protect("VOLUME/images --snapshots daily=1 --run", &["images/100 protected"])?;
    refuses(&host, "vm snapshot VOLUME web --name first", "qm snapshot 100 first")?;
    refuses(&host, "vm clone VOLUME 100 101", "qm clone 100")?;
    refuses(&host, "vm delete VOLUME web --yes", "qm destroy 100")?;
    lab.finish()
}

#[test]
fn a_deletion_takes_no_vm_by_a_guess_and_nothing_that_a_kept_file_builds_on() -> Result {
    let lab = Lab::new("by-name-guesses", 1)?;
    let host = Platform::new(&lab, "host")?;
    create_images(&lab, &["images/test/disk.raw", "images/web/base.raw", "images/web/media.raw"])?;
    host.define("prod", "", &[disk("vda", "raw", "VOLUME/images/test/disk.raw")])?;
    ok(&host, "vm snapshot VOLUME prod --name golden")?;
    refuses(&host, "vm delete VOLUME test --yes", "if you mean prod")?;
    refuses(&host, "vm delete VOLUME/images/web prod --yes", "prod")?;

    lab.qemu_img("create -f qcow2 -F raw -b base.raw VOLUME/images/web/top.qcow2")?;
    host.define("web", "", &[disk("vda", "qcow2", "VOLUME/images/web/top.qcow2"), disk("vdb", "raw", "VOLUME/images/web/media.raw")])?;
    ok(&host, "vm snapshot VOLUME web --name golden")?;
    lab.qemu_img("create -f qcow2 -F qcow2 -b web/top.qcow2@golden VOLUME/images/linked.qcow2")?;
    let medium = disk("hdc", "raw", "VOLUME/images/web/media.raw").replace("'disk'", "'cdrom'");
    host.define(
        "reader",
        "",
        &[medium, disk("vda", "raw", "VOLUME/images/test/disk.raw@golden").replace("</disk>", "<readonly/></disk>")],
    )?;
    refuses(&host, "vm snapshot VOLUME prod --delete golden", "the VM reader uses it")?;

    let virsh = fs::read_to_string(host.root.join("virsh"))?;
    fs::write(host.root.join("virsh"), virsh.replace("undefine*)", "undefine*) exit 1;"))?;
    refuses(&host, "vm delete VOLUME web --yes", "virsh has failed")?;
    fs::write(host.root.join("virsh"), virsh)?;
    ok(&host, "vm delete VOLUME web --yes")?;
    compare(&lab.path("images/linked.qcow2"), &lab.path("images/web/base.raw"))?;
    ensure!(lab.path("images/web/media.raw").exists() && !lab.path("images/web/top.qcow2").exists());

    // The VM is removed by hand, and a VM of another host gets its path.
    fs::remove_file(host.root.join("etc/libvirt/qemu/prod.xml"))?;
    fs::remove_file(lab.path("images/test/disk.raw"))?;
    create_images(&lab, &["images/test/disk.raw"])?;
    ensure!(ok(&host, "vm delete VOLUME prod --yes")?.contains("not known to be the file") && lab.path("images/test/disk.raw").exists());
    lab.finish()
}

#[test]
fn a_deletion_sees_hidden_and_recent_overlays_and_names_the_disks_that_it_leaves() -> Result {
    let lab = Lab::new("by-name-overlays", 1)?;
    let host = Platform::new(&lab, "host")?;
    create_images(&lab, &["images/web/a.raw", "images/web/b.raw", "images/web/c.raw", "images/web/detached.raw"])?;
    let mut disks = Vec::from_iter(["a", "b", "c"].map(|name| disk(&format!("vd{name}"), "raw", &format!("VOLUME/images/web/{name}.raw"))));
    host.define("web", "", &disks)?;
    ok(&host, "vm snapshot VOLUME web --name golden")?;
    // With so many headers, the jobs of a volume share their search for overlays.
    fs::create_dir(lab.path(".staging"))?;
    (0..200).try_for_each(|number| fs::write(lab.path(format!(".staging/{number}.qcow2")), ""))?;
    ok(&host, "vm snapshot VOLUME web --delete golden --dry-run")?;
    lab.qemu_img("create -f qcow2 -F raw -b web/c.raw@golden VOLUME/images/recent.qcow2")?;
    refuses(&host, "vm snapshot VOLUME web --delete golden", "an overlay builds on it")?;

    lab.qemu_img("create -f qcow2 -F raw -b ../images/web/a.raw VOLUME/.staging/hidden.qcow2")?;
    lab.qemu_img("create -f qcow2 -F raw -b web/b.raw VOLUME/images/former.qcow2")?;
    lab.ok("snapshot VOLUME/images/former.qcow2 --name kept")?;
    fs::remove_file(lab.path("images/former.qcow2"))?;
    disks.push(disk("vdd", "raw", "/srv/elsewhere/d.raw"));
    host.define("web", "", &disks)?;
    let summary = ok(&host, "vm delete VOLUME web --yes")?;
    for line in ["/srv/elsewhere/d.raw, because it is not on this volume", "detached.raw, because it is not a disk"] {
        ensure!(summary.contains(line), "{summary}");
    }
    ensure!(summary.matches("not on this volume").count() == 1, "{summary}");
    let is_left = ["a.raw", "b.raw", "c.raw", "c.raw@golden"].map(|name| lab.path(format!("images/web/{name}")).exists());
    ensure!(is_left == [true, true, false, true], "{summary}");
    lab.finish()
}

#[test]
fn a_vm_that_has_moved_to_a_volume_without_a_policy_stays_a_problem_there() -> Result {
    let lab = Lab::new("by-name-moved", 1)?.with_second_site()?;
    let host = Platform::new(&lab, "host")?;
    create_images(&lab, &["images/db.raw", "images/web.raw", "images/scratch.raw"])?;
    create_images(&lab, &["images/100/vm-100-disk-0.raw"])?;
    let configure = |storage: &str| {
        host.write("etc/pve/nodes/first/qemu-server/100.conf", &format!("smbios1: uuid=a\nscsi0: {storage}:100/vm-100-disk-0.raw\n"))
    };
    configure("vms")?;
    for name in ["db", "scratch", "web"] {
        host.define(name, "", &[disk("vda", "raw", &format!("VOLUME/images/{name}.raw"))])?;
    }
    ok(&host, "protect VOLUME/images --snapshots daily=1 --run")?;
    ok(&host, "protect VOLUME/images/scratch --exclude")?;
    for name in ["db", "scratch", "web"] {
        tool("mv", &[lab.expand(&format!("VOLUME/images/{name}.raw")), lab.expand("REMOTE")])?;
        host.define(name, "", &[disk("vda", "raw", &format!("REMOTE/{name}.raw"))])?;
    }
    fs::create_dir_all(lab.expand("REMOTE/images/100"))?;
    tool("mv", &[lab.expand("VOLUME/images/100/vm-100-disk-0.raw"), lab.expand("REMOTE/images/100")])?;
    fs::remove_dir_all(lab.path("images/100"))?;
    configure("slow")?;
    host.run("protect VOLUME/images --run")?;
    ok(&host, "protect VOLUME --forget")?;

    let moved = || -> Result<Vec<bool>> {
        let status = lab.ok("status REMOTE")?.out;
        Ok(["100", "db", "scratch", "web"].map(|name| status.contains(&format!("{name} was protected on"))).to_vec())
    };
    ensure!(moved()? == [true, true, false, true], "{}", lab.ok("status REMOTE")?.out);
    lab.fails("protect REMOTE", &lab.expand("luna protect REMOTE/db.raw --exclude"))?;
    ok(&host, "protect REMOTE/db.raw --exclude")?;
    ensure!(moved()? == [true, false, false, true]);
    ok(&host, "protect REMOTE --snapshots daily=1 --run")?;
    ensure!(moved()? == [false; 4]);
    lab.finish()
}
