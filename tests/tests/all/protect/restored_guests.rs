//! Guests come back by their names and with their definitions, from backups and from replicas.

use super::lab::{Lab, compare, scribble};
use super::platform::{Platform, create_images, disk};
use anyhow::ensure;
use luna_tests::{Result, luna_bin, tool};
use std::fs::{self, File};

const CONFIGURATION: &str = "etc/pve/qemu-server/100.conf";
const BOOTABLE: &str = "name: web\nscsi0: vms:100/disk.raw\n";

#[test]
fn a_hibernated_proxmox_guest_is_registered_without_its_saved_memory() -> Result {
    const GENERATION: &str = "vmgenid: 11111111-2222-3333-4444-555555555555\n";
    let lab = Lab::new("guests-register", 1)?;
    let host = Platform::new(&lab, "host")?;
    lab.new_vm(100)?;
    let stale = "lock: suspended\nparent: old\nrunningcpu: kvm64\nvmstate: vms:100/vm-100-state-suspend.raw\n[old]\nmemory: 1\n";
    host.write(CONFIGURATION, &[BOOTABLE, GENERATION, stale].concat())?;
    host.protect("VOLUME/images --backup SHARE --run", &["images/100 protected"])?;
    let installed = || fs::read_to_string(host.root.join(CONFIGURATION));

    host.write(CONFIGURATION, &[BOOTABLE, "bios: ovmf\n"].concat())?;
    host.protect("VOLUME/images --run", &["images/100 protected"])?;
    fs::remove_file(lab.path("images/100/disk.raw"))?;
    let said = host.run("backup restore SHARE web --register")?.ok("restore")?.out;
    ensure!(said.contains("keeps its current definition") && installed()?.contains("ovmf"), "{said}");
    ensure!(fs::read_to_string(lab.path("images/100/.restored-100.conf"))? == [BOOTABLE, GENERATION].concat());

    fs::remove_file(host.root.join(CONFIGURATION))?;
    lab.fails("backup restore SHARE web --register --into VOLUME/test", "names the real disks")?;
    host.run("backup restore SHARE web --register")?.ok("restore")?;
    let installed = installed()?;
    ensure!(installed.strip_prefix(BOOTABLE).is_some_and(|rest| rest != GENERATION && rest.len() == GENERATION.len()), "{installed}");
    lab.finish()
}

#[test]
fn a_uid_stays_with_its_guest_and_is_not_given_to_a_copy() -> Result {
    const META: &str = "meta: ctime=1780000000";
    const IDENTITY: &str = ",rtime=1797000000123,uid=k3v7qzt2m5xw6hbd4nfa";
    let lab = Lab::new("guests-uid", 1)?;
    let host = Platform::new(&lab, "host")?;
    lab.new_vm(100)?;
    host.write(CONFIGURATION, &format!("{META}\n{BOOTABLE}"))?;
    host.protect("VOLUME/images --backup SHARE --run", &["images/100 protected"])?;

    // An upgrade of Proxmox VE gives each guest its uid.
    host.write(CONFIGURATION, &format!("memory: 1\n{META}{IDENTITY}\n{BOOTABLE}"))?;
    host.run("vm restore SHARE 100 --replace --register")?.ok("restore")?;
    let installed = fs::read_to_string(host.root.join(CONFIGURATION))?;
    ensure!(installed.contains(&format!("{META}{IDENTITY}\n")) && !installed.contains("memory"), "{installed}");

    host.protect("VOLUME/images --now", &["images/100 protected"])?;
    host.run("vm restore SHARE 100 --as 900")?.ok("restore")?;
    let copy = fs::read_to_string(host.root.join("etc/pve/qemu-server/900.conf"))?;
    ensure!(copy.contains("name: web") && !copy.contains("uid=k3"), "{copy}");
    lab.finish()
}

#[test]
fn a_guest_keeps_the_history_that_it_had_as_part_of_a_directory() -> Result {
    let lab = Lab::new("guests-history", 1)?.with_second_site()?;
    let host = Platform::new(&lab, "host")?;
    create_images(&lab, &["images/web.raw", "images/db.raw"])?;
    let old_content = fs::read(lab.path("images/web.raw"))?;
    lab.day.set(-1);
    lab.ok("protect VOLUME/images --backup SHARE --replicate REMOTE/replica --via RECEIVER --run")?;
    lab.day.set(0);
    scribble(&lab.path("images/web.raw"), 0, 4096, 1)?;
    ["web", "db"].iter().try_for_each(|name| host.define(name, "", &[disk("vda", "raw", &format!("VOLUME/images/{name}.raw"))]))?;
    host.protect("VOLUME/images --run", &["images/db protected", "images/web protected"])?;
    lab.ok("backup restore SHARE web --at yesterday --into VOLUME/old")?;
    ensure!(fs::read(lab.path("old/images/web.raw"))? == old_content && lab.path("old/images").read_dir()?.count() == 1);
    lab.ok("backup restore SHARE --into VOLUME/all")?;
    lab.ok("replica failover REMOTE/replica")?;
    for copy in ["VOLUME/all/images/web.raw", "REMOTE/images/web.raw"] {
        compare(lab.expand(copy).as_ref(), &lab.path("images/web.raw"))?;
    }
    lab.finish()
}

#[test]
fn a_planned_failover_moves_all_vms_or_none_and_brings_them_back() -> Result {
    let lab = Lab::new("guests-handover", 1)?.with_second_site()?;
    let host = Platform::new(&lab, "host")?;
    let other_host = Platform::new(&lab, "other")?;
    other_host.write("etc/pve/storage.cfg", "luna: vms\n\tpath REMOTE\n")?;
    fs::create_dir(other_host.root.join("etc/pve/qemu-server"))?;
    let image = lab.new_vm(100)?;
    lab.new_vm(900)?;
    lab.qemu_img("create -f qcow2 -F raw -b ../900/disk.raw VOLUME/images/100/overlay.qcow2")?;
    host.write(CONFIGURATION, BOOTABLE)?;
    host.run("protect VOLUME/images --replicate REMOTE/replica --via RECEIVER --run")?.ok("the policy")?;
    lab.ok("replica test REMOTE/replica --into REMOTE/test")?;
    lab.ok("replica test REMOTE/replica 900 --into REMOTE/test")?;
    fs::remove_dir_all(lab.expand("REMOTE/test"))?;
    lab.ok("replica test REMOTE/replica web --into REMOTE/test")?;
    compare(lab.expand("REMOTE/test/images/100/overlay.qcow2").as_ref(), &lab.path("images/900/disk.raw"))?;

    let guest = File::options().write(true).open(&image)?;
    lab.fails("replica handover VOLUME/images", "nothing was handed over")?;
    lab.expect_states(&["100 protected", "900 protected"])?;
    scribble(&image, 0, 4096, 1)?;
    drop(guest);
    lab.day.set(1);
    (0..2).try_for_each(|_| lab.ok("replica handover VOLUME/images").map(drop))?;
    lab.expect_states(&["100 standby", "900 standby"])?;
    for (option, remaining) in [(" --dry-run", 2), ("", 1)] {
        ensure!(lab.json(&format!("replica prune REMOTE/replica 100 --before 2999-01-01 --yes{option}"))?["deleted"][0].is_string());
        ensure!(lab.json("replica list REMOTE/replica 100")?["recovery_points"].as_array().map(Vec::len) == Some(remaining));
    }
    // The overlay brings its template along, and is registered only afterwards.
    lab.ok("replica failover REMOTE/replica web")?;
    let failover = other_host.run("replica failover REMOTE/replica --replace --register")?.ok("failover")?;
    ensure!(
        !failover.err.contains("not replicated") && fs::read_to_string(other_host.root.join(CONFIGURATION))? == BOOTABLE,
        "{failover:?}"
    );
    let moved = lab.expand("REMOTE/images/100/disk.raw");
    compare(moved.as_ref(), &image)?;

    scribble(moved.as_ref(), 0, 4096, 2)?;
    lab.ok("protect REMOTE/images --replicate VOLUME/replica --via RECEIVER")?;
    lab.ok("replica handover REMOTE/replica")?;
    lab.ok("replica failover VOLUME/replica --replace")?;
    compare(moved.as_ref(), &image)?;
    lab.ok("protect VOLUME --run")?;
    lab.expect_states(&["100 protected", "900 protected"])?;
    lab.finish()
}

#[test]
fn the_manual_moves_a_vm_to_another_volume_without_multiplying_it() -> Result {
    let lab = Lab::new("guests-move", 1)?.with_second_site()?;
    let image = lab.new_vm(100)?;
    lab.ok("protect VOLUME/images --snapshots daily=3 --run")?;
    let page = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/snapshots.md"))?;
    for (index, line) in page.lines().filter(|line| line.contains("/srv/fast/moving")).enumerate() {
        if line.contains("--final") {
            scribble(&image, 0, 4096, index as u64)?;
        }
        let line =
            line.replace("luna ", &format!("{} ", luna_bin().display())).replace("/srv/vms", "VOLUME").replace("/srv/fast", "REMOTE");
        tool("sh", &["-c", &lab.expand(&line)])?;
    }
    compare(lab.expand("REMOTE/images/100/disk.raw").as_ref(), &image)?;
    ensure!(fs::read_dir(lab.expand("REMOTE/images/100"))?.count() == 1 && lab.json("status REMOTE")?["health"] == "OK");
    lab.finish()
}

#[test]
fn guests_of_a_directory_that_has_failed_over_stay_on_standby() -> Result {
    let lab = Lab::new("guests-standby", 1)?.with_second_site()?;
    let host = Platform::new(&lab, "host")?;
    create_images(&lab, &["images/web.raw", "images/db.raw"])?;
    lab.ok("protect VOLUME/images --replicate REMOTE/replica --via RECEIVER --run")?;
    lab.ok("replica failover REMOTE/replica")?;
    lab.ok("protect VOLUME --now")?;
    ["web", "db"].iter().try_for_each(|name| host.define(name, "", &[disk("vda", "raw", &format!("VOLUME/images/{name}.raw"))]))?;
    host.protect("VOLUME/images --run", &["images/db standby", "images/web standby"])?;
    lab.finish()
}

#[test]
fn a_regrouped_disk_keeps_its_last_replica_until_its_own_set_has_one() -> Result {
    let lab = Lab::new("guests-window", 1)?.with_second_site()?;
    let host = Platform::new(&lab, "host")?;
    create_images(&lab, &["images/web.raw", "images/spare.raw"])?;
    lab.ok("protect VOLUME/images --replicate REMOTE/replica --via RECEIVER --run")?;
    host.define("web", "", &[disk("vda", "raw", "VOLUME/images/web.raw")])?;
    let obstacle = lab.expand("REMOTE/replica/web");
    fs::write(&obstacle, "")?;
    host.run("protect VOLUME --run")?;
    let pruned = lab.json("replica prune REMOTE/replica/images --before 2999-01-01 --yes")?;
    ensure!(pruned["spared"][0].is_string(), "{pruned}");
    fs::remove_file(obstacle)?;
    fs::create_dir(lab.path("images/web"))?;
    host.run("protect VOLUME --run")?;
    host.protect("VOLUME --now", &["images protected", "images/web protected"])?;
    ensure!(lab.json("status REMOTE")?["health"] == "OK");
    lab.finish()
}

#[test]
fn a_repeated_failover_still_skips_a_regrouped_set() -> Result {
    let lab = Lab::new("guests-repeated", 1)?.with_second_site()?;
    let host = Platform::new(&lab, "host")?;
    create_images(&lab, &["images/web.raw", "images/db.raw"])?;
    lab.ok("protect VOLUME/images --replicate REMOTE/replica --via RECEIVER --run")?;
    for name in ["web", "db"] {
        host.define(name, "", &[disk("vda", "raw", &format!("VOLUME/images/{name}.raw"))])?;
    }
    host.run("protect VOLUME --now")?.ok("the jobs")?;
    lab.ok("replica failover REMOTE/replica web")?;
    let rest = lab.ok("replica failover REMOTE/replica")?;
    ensure!(rest.err.contains("its disks now belong to other VMs"), "{rest:?}");
    let repeated = lab.run("replica failover REMOTE/replica --replace")?;
    ensure!(repeated.err.contains("already the primary site of all sets"), "{repeated:?}");
    lab.finish()
}
