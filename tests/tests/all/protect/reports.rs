//! What the report says about exclusions, hosts without the service, test copies and deleted disks.

use super::lab::{Lab, scribble};
use super::layouts::ALL_JOBS;
use super::platform::{Platform, create_images, disk, expect_backup};
use anyhow::ensure;
use luna_tests::Result;
use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::chown;
use std::process::Command;

#[test]
fn an_exclusion_ends_when_another_guest_gets_the_id() -> Result {
    let lab = Lab::new("reports-reused-id", 1)?;
    let host = Platform::new(&lab, "host")?;
    let create_all = |generation: &str| {
        (100..103).try_for_each(|id| {
            let _ = fs::remove_dir_all(lab.path(format!("images/{id}")));
            create_images(&lab, &[&format!("images/{id}/a.raw"), &format!("images/{id}/b.raw")])?;
            let configuration = format!("scsi0: vms:{id}/a.raw\nscsi1: vms:{id}/b.raw\nsmbios1: uuid={generation}-{id}\n");
            host.write(&format!("etc/pve/qemu-server/{id}.conf"), &configuration)
        })
    };
    create_all("first")?;
    for change in [" --backup SHARE", "/100 --exclude", "/101 --exclude --disk scsi1", "/102/b.raw --exclude"] {
        host.run(&format!("protect VOLUME/images{change}"))?.ok(change)?;
    }
    // The same guests with new files, as after a restore.
    create_all("first")?;
    host.protect("VOLUME --run", &["images/101 protected", "images/102 protected", "images/100 excluded"])?;
    (101..103).try_for_each(|id| expect_backup(&lab, &format!("images/{id}"), &format!("images/{id}/a.raw images/{id}/{id}.conf")))?;
    create_all("second")?;
    host.protect("VOLUME --run", &["images/100 protected", "images/101 protected", "images/102 protected"])?;
    for id in 100..103 {
        expect_backup(&lab, &format!("images/{id}"), &format!("images/{id}/a.raw images/{id}/b.raw images/{id}/{id}.conf"))?;
    }
    lab.finish()
}

#[test]
fn an_exclusion_does_not_pass_to_a_new_domain_with_the_same_name() -> Result {
    let lab = Lab::new("reports-reused-name", 1)?;
    let host = Platform::new(&lab, "host")?;
    create_images(&lab, &["images/a.raw", "images/b.raw"])?;
    ["a", "b"].iter().try_for_each(|name| host.start(name, &[disk("vda", "raw", &format!("VOLUME/images/{name}.raw"))]))?;
    host.run("protect VOLUME/images --backup SHARE")?.ok("the policy")?;
    // This host does not know the domain.
    lab.ok("protect VOLUME/images/a --exclude")?;
    let change_uuid = |old, new| host.write("live/a.xml", &fs::read_to_string(host.root.join("live/a.xml"))?.replace(old, new));
    // On its own disk, it is still the same guest.
    change_uuid("uuid-a", "uuid-anew")?;
    host.protect("VOLUME --run", &["images/b protected", "images/a excluded"])?;
    fs::remove_file(lab.path("images/a.raw"))?;
    create_images(&lab, &["images/a.raw"])?;
    change_uuid("uuid-anew", "uuid-other")?;
    host.protect("VOLUME --run", &["images/a protected", "images/b protected"])?;
    lab.finish()
}

#[test]
fn a_domain_is_unprotected_on_a_host_that_runs_no_jobs() -> Result {
    let lab = Lab::new("reports-no-service", 2)?;
    let host = Platform::new(&lab, "host")?;
    scribble(&lab.new_vm(100)?, 16 << 20, 1, 1)?;
    host.define("db", "", &[disk("vda", "raw", "VOLUME/images/100/disk.raw")])?;
    host.protect("VOLUME/images --backup SHARE --run", &["images/100 protected"])?;
    let writer = File::options().write(true).open(lab.cluster.path(1, "images/100/disk.raw"))?;
    lab.fails("protect VOLUME --run", "where no service saves")?;
    drop(writer);
    let mut reader = File::open(lab.cluster.path(1, "images/100/disk.raw"))?;
    reader.read_exact(&mut [0; 512])?;
    lab.ok("protect VOLUME --run")?;
    // A paused guest has its disk open only for reading.
    let mut guest =
        Command::new("qemu-system-x86_64").args(["-name", "db", "-S", "-nodefaults", "-display", "none"]).stdin(reader).spawn()?;
    let verdict = lab.fails("protect VOLUME --run", "where no service saves");
    lab.host.set(1);
    let attended = lab.ok("protect VOLUME --run");
    guest.kill()?;
    guest.wait()?;
    verdict.and(attended)?;
    lab.finish()
}

#[test]
fn the_manual_backups_of_a_deleted_vm_can_be_forgotten_before_they_are_late() -> Result {
    let lab = Lab::new("reports-manual", 1)?;
    create_images(&lab, &["images/old/os.raw", "images/older/os.raw", "images/web/os.raw"])?;
    lab.ok("backup run VOLUME/images/old VOLUME/images/older VOLUME/images/web --to SHARE")?;
    fs::remove_file(lab.path("images/old/os.raw"))?;
    fs::remove_dir_all(lab.path("images/older"))?;
    lab.ok("protect VOLUME --forget")?;
    let jobs = lab.json("protect VOLUME")?["other_jobs"].to_string();
    ensure!(jobs.contains("images/web") && !jobs.contains("images/old"), "{jobs}");
    lab.finish()
}

#[test]
fn a_manual_job_is_not_forgotten_while_one_of_its_images_exists() -> Result {
    let lab = Lab::new("reports-manual-images", 1)?;
    create_images(&lab, &["images/os.raw", "images/data.raw"])?;
    lab.ok("backup run VOLUME/images/os.raw VOLUME/images/data.raw --to SHARE")?;
    fs::remove_file(lab.path("images/os.raw"))?;
    lab.ok("protect VOLUME --forget")?;
    let jobs = lab.json("protect VOLUME")?["other_jobs"].to_string();
    ensure!(jobs.contains("images/os.raw"), "{jobs}");
    lab.finish()
}

#[test]
fn a_change_of_the_policies_waits_for_another_one() -> Result {
    let lab = Lab::new("reports-busy-policies", 1)?;
    create_images(&lab, &["images/web/os.raw"])?;
    lab.ok("protect VOLUME --snapshots daily=1")?;
    let lock = File::open(lab.path(".luna-protect/policies.lock"))?;
    lock.lock()?;
    let holder = std::thread::spawn(move || {
        std::thread::sleep(std::time::Duration::from_secs(2));
        drop(lock);
    });
    lab.ok("protect VOLUME/images/web --exclude")?;
    ensure!(holder.join().is_ok());
    lab.finish()
}

#[test]
fn forgetting_a_vm_names_the_snapshots_that_keep_its_space() -> Result {
    let lab = Lab::new("reports-leftovers", 1)?;
    let host = Platform::new(&lab, "host")?;
    for name in ["old", "web"] {
        scribble(&lab.path(format!("images/{name}.raw")), 0, 4 << 20, 1)?;
        host.define(name, "", &[disk("vda", "raw", &format!("VOLUME/images/{name}.raw"))])?;
    }
    host.protect("VOLUME/images --snapshots daily=7 --run", &["images/old protected", "images/web protected"])?;
    fs::remove_file(lab.path("images/old.raw"))?;
    for line in ["protect VOLUME/images/old --forget", "protect VOLUME"] {
        let report = lab.ok(line)?.out;
        ensure!(report.contains("images/old.raw is gone, but its snapshots (1) hold 4.0 MiB"), "{line}: {report}");
    }
    ensure!(!lab.ok("protect VOLUME/images/web")?.out.contains("old.raw"));
    lab.finish()
}

#[test]
fn one_confirmation_covers_the_jobs_that_have_not_missed_a_disk_yet() -> Result {
    let lab = Lab::new("reports-forget", 1)?.with_second_site()?;
    create_images(&lab, &["images/100/a.raw", "images/100/b.raw"])?;
    lab.ok(&format!("protect VOLUME/images {ALL_JOBS}"))?;
    fs::remove_file(lab.path("images/100/b.raw"))?;
    lab.ok("protect-job snapshot VOLUME/images/100 --run")?;
    lab.ok("protect VOLUME --forget")?;
    lab.ok("protect VOLUME --now")?;
    let status = lab.json("status VOLUME")?;
    ensure!(status["health"] == "OK", "{}", status["problems"]);
    lab.finish()
}

#[test]
fn a_test_copy_is_left_alone_by_the_policies_above_it() -> Result {
    let lab = Lab::new("reports-test-copy", 1)?;
    let host = Platform::new(&lab, "host")?;
    create_images(&lab, &["images/test/a/a.raw", "images/test/b/b.raw", "images/real/os.raw"])?;
    let mark = lab.path("images/test/.luna-test-copy");
    File::create(&mark)?;
    host.define("real", "", &[disk("vda", "raw", "VOLUME/images/test/b/b.raw"), disk("vdb", "raw", "VOLUME/images/real/os.raw")])?;
    let report = host.protect("VOLUME/images --backup SHARE --run", &["images/real protected", "images/test/a excluded"])?;
    ensure!(report["vms"][1]["notes"].to_string().contains(".luna-test-copy"), "{report}");
    ensure!(lab.json("backup list SHARE")?[1].is_null() && lab.path("images/test/a").read_dir()?.count() == 1);
    chown(&mark, Some(1000), None)?;
    lab.expect_states(&["test/a unprotected", "real protected"])?;
    chown(&mark, Some(0), None)?;
    create_images(&lab, &["images/test/kept/os.raw"])?;
    host.define("kept", "", &[disk("vda", "raw", "VOLUME/images/test/kept/os.raw")])?;
    host.protect("VOLUME/images --run", &["images/real protected", "images/test/kept protected", "images/test/a excluded"])?;
    host.protect("VOLUME/images/test --backup SHARE --run", &["images/test/a protected", "images/test/kept protected"])?;
    lab.finish()
}
