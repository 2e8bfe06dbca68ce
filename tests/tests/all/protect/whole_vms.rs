//! The facts that the planner gets from real volumes, on sites that have changed since the copy.

use super::lab::{Lab, compare, scribble, text};
use super::platform::{Platform, create_images, disk};
use anyhow::{Context, ensure};
use luna_tests::{Output, Result, luna_bin, tool};
use std::fs;

const NVRAM: &str = "var/lib/libvirt/qemu/nvram/web_VARS.fd";

fn raw(label: &str, name: &str) -> String {
    disk(label, "raw", &format!("VOLUME/images/{name}"))
}

fn ok(host: &Platform<'_>, line: &str) -> Result<Output> {
    host.run(line)?.ok(line)
}

fn refused(host: &Platform<'_>, line: &str, words: &str) -> Result {
    let output = host.run(line)?;
    ensure!(output.code == 1 && output.err.contains(words), "{line}: expected '{words}': {output:?}");
    Ok(())
}

fn read(host: &Platform<'_>, path: &str) -> Result<String> {
    Ok(fs::read_to_string(host.root.join(path))?)
}

/// Gives the two disks, the UEFI variables and the definition of `web` the content of a generation.
fn set_generation(lab: &Lab, host: &Platform<'_>, generation: u64) -> Result {
    ["os.raw", "data.raw"].iter().try_for_each(|name| scribble(&lab.path("images").join(name), 0, 4096, generation))?;
    host.write(NVRAM, &format!("generation {generation}"))?;
    host.define("web", &format!("<type>{generation}</type><nvram>/{NVRAM}</nvram>"), &[raw("vda", "os.raw"), raw("vdb", "data.raw")])
}

fn expect_generation(lab: &Lab, host: &Platform<'_>, generation: u64) -> Result {
    let expected = lab.cluster.dir.join("expected.raw");
    scribble(&expected, 0, 4096, generation)?;
    ["os.raw", "data.raw"].iter().try_for_each(|name| compare(&lab.path("images").join(name), &expected))?;
    let found = [read(host, NVRAM)?, read(host, "etc/libvirt/qemu/web.xml")?];
    ensure!(
        found[0] == format!("generation {generation}") && found[1].contains(&format!("<type>{generation}<")),
        "not {generation}: {found:?}"
    );
    Ok(())
}

fn undo_snapshot(output: &Output) -> Result<&str> {
    output.err.split([' ', ',']).find(|word| word.starts_with("before-")).with_context(|| format!("{output:?}"))
}

#[test]
fn a_rollback_and_a_restore_take_all_of_a_vm_back_and_can_be_undone() -> Result {
    let lab = Lab::new("vm-rollback", 1)?;
    let host = Platform::new(&lab, "host")?;
    set_generation(&lab, &host, 1)?;
    ok(&host, "protect VOLUME/images --snapshots daily=7 --backup SHARE --run")?;
    set_generation(&lab, &host, 2)?;
    ok(&host, "snapshot VOLUME/images/os.raw VOLUME/images/data.raw --name second")?;
    // Without its snapshot, the second generation would expire among these.
    for generation in 3..=12 {
        set_generation(&lab, &host, generation)?;
        ok(&host, "protect VOLUME/images --backup-keep 30")?;
    }
    set_generation(&lab, &host, 13)?;
    for (line, generation) in [("vm rollback VOLUME web --at second", 2), ("backup restore SHARE web --replace --register", 1)] {
        ok(&host, &format!("{line} --dry-run"))?;
        expect_generation(&lab, &host, 13)?;
        let output = ok(&host, line)?;
        expect_generation(&lab, &host, generation)?;
        ok(&host, &format!("vm rollback VOLUME web --at {}", undo_snapshot(&output)?))?;
        expect_generation(&lab, &host, 13)?;
    }
    [lab.path("images/os.raw"), host.root.join("etc/libvirt/qemu/web.xml"), host.root.join(NVRAM)].iter().try_for_each(fs::remove_file)?;
    ok(&host, "vm rollback VOLUME web")?;
    expect_generation(&lab, &host, 2)?;
    fs::remove_file(lab.path("images/data.raw@second"))?;
    refused(&host, "vm rollback VOLUME web --at second", "data.raw@second has been deleted")?;
    lab.finish()
}

#[test]
fn a_killed_rollback_is_reported_until_it_is_repeated() -> Result {
    let lab = Lab::new("vm-rollback-kills", 1)?;
    let host = Platform::new(&lab, "host")?;
    set_generation(&lab, &host, 1)?;
    ok(&host, "protect VOLUME/images --snapshots daily=7 --run")?;
    let mut torn_count = 0;
    for call in ["setxattr", "?rename,?renameat"] {
        for step in 1.. {
            set_generation(&lab, &host, 2)?;
            let inject = format!("inject={call}:signal=KILL:when={step}");
            let output = host.run_by(&["strace", "-o", "/dev/null", "-e", &inject, &text(luna_bin())], "vm rollback VOLUME web")?;
            if [1, 2].iter().all(|generation| expect_generation(&lab, &host, *generation).is_err()) {
                lab.fails("protect VOLUME", "its restore has not finished")?;
                refused(&host, "vm register VOLUME web", "its restore has not finished")?;
                torn_count += 1;
            }
            ok(&host, "vm rollback VOLUME web")?;
            expect_generation(&lab, &host, 1)?;
            if output.code == 0 {
                break;
            }
        }
    }
    ensure!(torn_count >= 3, "only {torn_count} kills have come between two steps");
    ok(&host, "protect VOLUME --now")?;
    lab.finish()
}

#[test]
fn another_host_knows_of_saved_memory_and_registers_only_what_root_has_saved() -> Result {
    let lab = Lab::new("vm-register", 2)?;
    let first = Platform::new(&lab, "first")?;
    set_generation(&lab, &first, 1)?;
    ok(&first, "protect VOLUME/images --snapshots daily=7 --backup SHARE --run")?;
    set_generation(&lab, &first, 2)?;
    first.write("var/lib/libvirt/qemu/save/web.save", "")?;
    ok(&first, "protect VOLUME --run")?;
    let name = lab.json("vm list VOLUME")?["vms"][0]["defined_on"][0].as_str().context("no host")?.to_owned();

    lab.host.set(1);
    let second = Platform::new(&lab, "second")?;
    refused(&second, "backup restore SHARE web --replace", &format!("saved memory on {name}"))?;
    refused(&second, "vm rollback VOLUME web", "run the command there")?;
    tool("chmod", &["777", &text(lab.path("images"))])?;
    fs::write(lab.path("images/web.xml.nvram"), "forged")?;
    let register = format!("vm register VOLUME --from {name} --ignore-saved-memory");
    let guest = fs::File::options().write(true).open(lab.cluster.path(0, "images/data.raw"))?;
    refused(&second, &register, "is running")?;
    drop(guest);
    ok(&second, &register)?;
    expect_generation(&lab, &second, 2)?;
    second.write(NVRAM, "newer")?;
    ok(&second, "vm register VOLUME web --ignore-saved-memory")?;
    ensure!(read(&second, NVRAM)? == "newer", "a repeated registration has set the variables back");
    lab.finish()
}

#[test]
fn a_disk_that_was_moved_or_lent_is_restored_only_for_its_own_guest() -> Result {
    let lab = Lab::new("vm-moved", 1)?;
    let host = Platform::new(&lab, "host")?;
    create_images(&lab, &["images/new.raw"])?;
    host.define("new", "", &[raw("vda", "new.raw")])?;
    set_generation(&lab, &host, 1)?;
    ok(&host, "protect VOLUME/images --backup SHARE --run")?;
    host.define("a-rescue", "", &[raw("vda", "os.raw")])?;
    ok(&host, "protect VOLUME --now")?;
    set_generation(&lab, &host, 2)?;
    let restore = "backup restore SHARE web --replace --register";
    refused(&host, restore, "also a disk of guest a-rescue")?;
    fs::remove_file(host.root.join("etc/libvirt/qemu/a-rescue.xml"))?;

    host.define("web", "", &[raw("vda", "os.raw")])?;
    host.define("new", "", &[raw("vda", "new.raw"), raw("vdb", "data.raw")])?;
    refused(&host, &format!("{restore} --force"), "belongs to another VM, guest new")?;
    host.define("new", "", &[raw("vda", "new.raw")])?;
    ok(&host, restore)?;
    expect_generation(&lab, &host, 1)?;
    lab.finish()
}

#[test]
fn guests_that_share_a_disk_come_back_from_backups_and_replicas() -> Result {
    let lab = Lab::new("vm-shared", 1)?.with_second_site()?;
    let host = Platform::new(&lab, "host")?;
    let images = ["images/a.raw", "images/b.raw", "images/shared.raw"];
    create_images(&lab, &images)?;
    let shared = raw("vdb", "shared.raw").replace("</disk>", "<shareable/></disk>");
    ["a", "b"].iter().try_for_each(|name| host.define(name, "", &[raw("vda", &format!("{name}.raw")), shared.clone()]))?;
    host.run("protect VOLUME/images --backup SHARE --replicate REMOTE/replica --via RECEIVER --run")?;
    for (seed, name) in (1..).zip(["a", "b"]) {
        scribble(&lab.path(images[2]), 0, 1 << 20, seed)?;
        ok(&host, &format!("protect VOLUME/images/{name} --now"))?;
    }
    create_images(&lab, &images)?;
    let newest = fs::read(lab.path(images[2]))?;
    for (name, other) in [("a", "guest b"), ("b", "guest a")] {
        ensure!(
            ok(&host, &format!("backup restore SHARE {name} --replace"))?.err.contains(other) && fs::read(lab.path(images[2]))? == newest
        );
    }
    ok(&host, "backup restore SHARE --into VOLUME/test")?;
    fs::remove_dir_all(lab.path("images"))?;
    ok(&host, "backup restore SHARE --into VOLUME --register")?;

    let remote = Platform::new(&lab, "remote")?;
    ok(&remote, "replica failover REMOTE/replica --register")?;
    ensure!(read(&remote, "etc/libvirt/qemu/b.xml")?.matches(&lab.expand("REMOTE/images/")).count() == 2);
    images.iter().try_for_each(|image| compare(&lab.path(image), lab.expand(&format!("REMOTE/{image}")).as_ref()))?;
    lab.finish()
}

#[test]
fn no_overlay_ends_up_on_the_base_of_another_day() -> Result {
    let lab = Lab::new("vm-overlay", 1)?.with_second_site()?;
    let host = Platform::new(&lab, "host")?;
    set_generation(&lab, &host, 1)?;
    lab.ok("snapshot VOLUME/images/os.raw --name first")?;
    std::os::unix::fs::symlink(lab.path("images"), host.root.join("pool"))?;
    lab.qemu_img(&host.expand("create -f qcow2 -F raw -b HOST/pool/os.raw VOLUME/images/os.upgrade"))?;
    host.define("web", "", &[disk("vda", "qcow2", "HOST/pool/os.upgrade")])?;
    ok(&host, "protect VOLUME/images --backup SHARE --replicate REMOTE/replica --via RECEIVER --run")?;
    scribble(&lab.path("images/os.raw"), 0, 4096, 2)?;
    refused(&host, "rollback VOLUME/images/os.raw first", "os.upgrade builds on")?;
    refused(&host, "backup restore SHARE os.raw --replace", "os.upgrade builds on")?;

    let remote = Platform::new(&lab, "remote")?;
    ok(&host, "backup restore SHARE web --as trial")?;
    create_images(&lab, &["images/db/db.raw"])?;
    refused(&host, "backup restore SHARE web --as db", "has other files")?;
    refused(&host, "backup restore SHARE web --as web --into VOLUME/second", "choose another one")?;
    ok(&remote, "replica test REMOTE/replica web --as trial --into REMOTE/trial")?;
    ok(&remote, "replica failover REMOTE/replica web --register")?;
    tool(&text(luna_bin()), &["backup", "mount", "SHARE", "web", "HOST/view"].map(|word| host.expand(word)))?;
    for directory in ["VOLUME/images/trial", "REMOTE/trial", "REMOTE/images", "HOST/view/images"] {
        compare(host.expand(&format!("{directory}/os.upgrade")).as_ref(), &lab.path("images/os.raw@first"))?;
    }
    tool("umount", &[host.expand("HOST/view")])?;
    remote.protect("REMOTE --snapshots daily=1 --run", &["images/web protected", "trial excluded"])?;
    lab.finish()
}

#[test]
fn a_proxmox_guest_is_set_back_only_under_its_own_identity() -> Result {
    const PATH: &str = "etc/pve/qemu-server/100.conf";
    const VM: &str = "net0: virtio\nscsi0: vms:100/vm-100-disk-0.raw\nsmbios1: uuid=1-1\nvmgenid: 2-2-2\n";
    let lab = Lab::new("vm-proxmox", 1)?;
    let host = Platform::new(&lab, "host")?;
    let image = ["images/100/vm-100-disk-0.raw"];
    create_images(&lab, &image)?;
    host.write(PATH, VM)?;
    ok(&host, "protect VOLUME/images --snapshots daily=1 --backup SHARE --run")?;
    for line in ["backup restore SHARE 100 --replace", "vm rollback VOLUME 100"] {
        create_images(&lab, &image)?;
        host.write(PATH, &[VM, "lock: suspended\nvmstate: vms:100/vm-100-state-suspend.raw\n"].concat())?;
        refused(&host, line, "--delete vmstate")?;
        fs::remove_file(lab.path(image[0]))?;
        create_images(&lab, &image)?;
        host.write(PATH, &VM.replace("1-1", "3-3"))?;
        refused(&host, line, "another")?;
        host.write(PATH, &[VM, "[old]\nvmstate: kept\n"].concat())?;
        ok(&host, line)?;
        let installed = read(&host, PATH)?;
        ensure!(!installed.contains("2-2-2") && installed.ends_with("[old]\nvmstate: kept\n"), "{installed}");
    }
    refused(&host, "backup restore SHARE 100 --as web", "numeric ID")?;
    ok(&host, "backup restore SHARE 100 --as 900")?;
    ensure!(read(&host, "etc/pve/qemu-server/900.conf")?.starts_with("scsi0: vms:900/vm-900-disk-0.raw\n"));
    host.protect("VOLUME --run", &["images/100 protected", "images/900 protected"])?;
    lab.finish()
}

#[test]
fn a_snapshot_of_proxmox_ve_needs_only_the_disks_that_the_guest_uses() -> Result {
    const PATH: &str = "etc/pve/qemu-server/100.conf";
    const VM: &str = "scsi0: vms:100/vm-100-disk-1.raw\nsmbios1: uuid=1-1\nunused0: vms:100/vm-100-disk-0.raw\n";
    const ROLLBACK: &str = "vm rollback VOLUME 100 --at upgrade";
    let lab = Lab::new("vm-unused-disk", 1)?;
    let host = Platform::new(&lab, "host")?;
    let images = ["images/100/vm-100-disk-0.raw", "images/100/vm-100-disk-1.raw"];
    let [unused, used] = images.map(|image| lab.path(image));
    create_images(&lab, &images)?;
    host.write(PATH, VM)?;
    ok(&host, "protect VOLUME/images --snapshots daily=1 --run")?;
    // `qm snapshot` leaves out the unused disks.
    lab.ok("snapshot VOLUME/images/100/vm-100-disk-1.raw --name upgrade")?;
    create_images(&lab, &images)?;
    let unused_content = fs::read(&unused)?;

    // The saved definition does not have this change yet.
    host.write(PATH, &VM.replace("unused0", "scsi1"))?;
    refused(&host, ROLLBACK, "no snapshot of all its disks")?;
    host.write(PATH, VM)?;
    let warnings = ok(&host, ROLLBACK)?.err;
    ensure!(warnings.contains("vm-100-disk-0.raw is not in the snapshot"), "{warnings}");
    compare(&used, &used.with_extension("raw@upgrade"))?;
    ensure!(fs::read(&unused)? == unused_content);
    lab.finish()
}

#[test]
fn the_firmware_history_of_an_earlier_version_moves_into_the_store() -> Result {
    let lab = Lab::new("vm-earlier-store", 1)?;
    let host = Platform::new(&lab, "host")?;
    set_generation(&lab, &host, 1)?;
    let earlier = lab.path(format!(".luna-protect/firmware/web.{}", luna_inventory::jobs::short_hash(&["images/web.xml"])));
    fs::create_dir_all(&earlier)?;
    fs::write(earlier.join("nvram.0123456789abcdef"), "the real keys")?;
    let index = r#"{"nvram":[{"file":"nvram.0123456789abcdef","origin":{"host":"lost","instance":"1-1"},"replacement":null}]}"#;
    fs::write(earlier.join("index.json"), index)?;
    let report = ok(&host, "protect VOLUME/images --snapshots daily=1 --run")?.out;
    let moved = lab.path(".luna-protect/guests/uuid-web/nvram.0123456789abcdef");
    ensure!(report.contains(&text(&moved)) && fs::read_to_string(moved)? == "the real keys", "{report}");
    lab.finish()
}

#[test]
fn a_handover_waits_for_the_last_firmware_state_of_the_host_that_ran_the_guest() -> Result {
    let lab = Lab::new("vm-handover", 2)?.with_second_site()?;
    let host = Platform::new(&lab, "host")?;
    set_generation(&lab, &host, 1)?;
    host.start("web", &[])?;
    ok(&host, "protect VOLUME/images --replicate REMOTE/replica --via RECEIVER --run")?;
    set_generation(&lab, &host, 2)?;
    host.stop("web")?;
    lab.host.set(1);
    lab.fails("replica handover VOLUME", "has not saved its firmware state")?;
    lab.host.set(0);
    ok(&host, "replica handover VOLUME")?;
    let remote = Platform::new(&lab, "remote")?;
    ok(&remote, "replica failover REMOTE/replica --register")?;
    ensure!(read(&remote, NVRAM)? == "generation 2");
    lab.finish()
}

#[test]
fn a_failover_takes_the_newer_set_of_a_guest_that_has_moved() -> Result {
    let lab = Lab::new("vm-two-sets", 1)?.with_second_site()?;
    let host = Platform::new(&lab, "host")?;
    create_images(&lab, &["images/slow/os.raw"])?;
    host.define("web", "", &[raw("vda", "slow/os.raw")])?;
    ok(&host, "protect VOLUME/images --replicate REMOTE/replica --via RECEIVER --run")?;
    fs::rename(lab.path("images/slow"), lab.path("images/fast"))?;
    host.define("web", "", &[raw("vda", "fast/os.raw")])?;
    host.run("protect VOLUME --run")?;
    let remote = Platform::new(&lab, "remote")?;
    for line in ["replica failover REMOTE/replica --register", "replica failover REMOTE/replica --register --replace"] {
        ensure!(ok(&remote, line)?.err.contains("has a newer copy") && read(&remote, "etc/libvirt/qemu/web.xml")?.contains("fast/os.raw"));
    }
    lab.finish()
}

#[test]
fn the_outdated_firmware_state_of_a_host_displaces_neither_a_restored_nor_a_kept_one() -> Result {
    let lab = Lab::new("vm-two-hosts", 2)?;
    let first = Platform::new(&lab, "first")?;
    set_generation(&lab, &first, 1)?;
    ok(&first, "protect VOLUME/images --snapshots daily=7 --backup SHARE --run")?;
    first.write(NVRAM, "not saved yet")?;
    lab.host.set(1);
    let second = Platform::new(&lab, "second")?;
    ok(&second, "backup restore SHARE web --replace --register")?;
    lab.host.set(0);
    ok(&first, "protect VOLUME --run")?;
    ok(&first, "vm register VOLUME web")?;
    expect_generation(&lab, &first, 1)?;

    lab.host.set(1);
    second.write(NVRAM, "newest")?;
    ok(&second, "protect VOLUME --run")?;
    lab.host.set(0);
    first.write("etc/libvirt/qemu/web.xml", &read(&first, "etc/libvirt/qemu/web.xml")?)?;
    create_images(&lab, &["images/os.raw"])?;
    let output = ok(&first, "vm rollback VOLUME web")?;
    ok(&first, &format!("vm rollback VOLUME web --at {}", undo_snapshot(&output)?))?;
    ensure!(read(&first, NVRAM)? == "newest");
    lab.finish()
}

#[test]
fn a_restore_is_unfinished_until_the_platform_has_taken_the_definition() -> Result {
    let lab = Lab::new("vm-failed-step", 1)?;
    let host = Platform::new(&lab, "host")?;
    set_generation(&lab, &host, 1)?;
    ok(&host, "protect VOLUME/images --backup SHARE --run")?;
    set_generation(&lab, &host, 2)?;
    let virsh = read(&host, "virsh")?;
    host.write("virsh", &virsh.replace("define*) cp", "define*) false"))?;
    let restore = "backup restore SHARE web --replace --register";
    refused(&host, restore, "not ready to start")?;
    lab.fails("protect VOLUME", "its restore has not finished")?;
    host.write("virsh", &virsh)?;
    ok(&host, restore)?;
    expect_generation(&lab, &host, 1)?;
    ok(&host, "protect VOLUME --now")?;
    lab.finish()
}

#[test]
fn an_overlay_that_the_service_has_not_seen_is_neither_dropped_nor_called_unused() -> Result {
    let lab = Lab::new("vm-new-overlay", 1)?.with_second_site()?;
    let host = Platform::new(&lab, "host")?;
    set_generation(&lab, &host, 1)?;
    ok(&host, "protect VOLUME/images --backup SHARE --run")?;
    lab.qemu_img("create -f qcow2 -F raw -b VOLUME/images/os.raw VOLUME/images/top.qcow2")?;
    let other = Platform::new(&lab, "other")?;
    refused(&other, "vm register VOLUME web", "may have newer data")?;
    ensure!(lab.json("vm list VOLUME")?["unused"][0].is_null());

    host.define("web", "", &[disk("vda", "qcow2", "VOLUME/images/top.qcow2")])?;
    host.run("protect VOLUME --now")?;
    // The second run finds the header that the first has changed.
    (0..2).try_for_each(|_| ok(&other, "backup restore SHARE web --into REMOTE --register").map(drop))?;
    lab.ok("snapshot VOLUME/images/top.qcow2 --name first")?;
    create_images(&lab, &["images/os.raw"])?;
    refused(&host, "rollback VOLUME/images/top.qcow2 first", "has been modified")?;
    lab.finish()
}

#[test]
fn a_new_guest_on_the_base_of_a_former_namesake_gets_its_own_definition_saved() -> Result {
    let lab = Lab::new("vm-recreated", 1)?;
    let host = Platform::new(&lab, "host")?;
    set_generation(&lab, &host, 1)?;
    lab.qemu_img("create -f qcow2 -F raw -b os.raw VOLUME/images/top.qcow2")?;
    host.define("web", "", &[disk("vda", "qcow2", "VOLUME/images/top.qcow2")])?;
    ok(&host, "protect VOLUME/images --snapshots daily=1 --run")?;
    set_generation(&lab, &host, 2)?;
    host.write("etc/libvirt/qemu/web.xml", &read(&host, "etc/libvirt/qemu/web.xml")?.replace("uuid-web", "uuid-new"))?;
    host.run("protect VOLUME --now")?;
    ensure!(fs::read_to_string(lab.path("images/web.xml"))?.contains("uuid-new"));
    lab.finish()
}

#[test]
fn the_repeat_of_a_killed_restore_of_deleted_disks_brings_their_firmware_state() -> Result {
    let lab = Lab::new("vm-restore-kills", 1)?;
    let host = Platform::new(&lab, "host")?;
    set_generation(&lab, &host, 1)?;
    ok(&host, "protect VOLUME/images --backup SHARE --run")?;
    let disks = ["images/os.raw", "images/data.raw"].map(|disk| lab.path(disk));
    let mut torn_count = 0;
    for step in 1.. {
        host.write(NVRAM, "newer")?;
        disks.iter().try_for_each(fs::remove_file)?;
        let inject = format!("inject=?rename,?renameat:signal=KILL:when={step}");
        let output = host.run_by(&["strace", "-o", "/dev/null", "-e", &inject, &text(luna_bin())], "backup restore SHARE web")?;
        torn_count += usize::from(disks.iter().all(|disk| disk.exists()) && read(&host, NVRAM)? == "newer");
        ok(&host, "backup restore SHARE web")?;
        expect_generation(&lab, &host, 1)?;
        if output.code == 0 {
            break;
        }
    }
    ensure!(torn_count > 0, "no kill has come between the disks and the firmware state");
    lab.finish()
}
