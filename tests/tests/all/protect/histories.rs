//! How the commands of `luna backup` find a VM, its volume and its earlier backups.

use super::lab::{Lab, scribble};
use super::platform::{Platform, create_images, disk};
use anyhow::ensure;
use luna_tests::Result;
use rustix::process::Signal;
use std::fs;

fn held(lab: &Lab, vm: &str) -> Result<Vec<bool>> {
    Ok(lab.json(&format!("backup list SHARE {vm}"))?.as_array().into_iter().flatten().map(|backup| backup["held"] == true).collect())
}

#[test]
fn list_and_hold_see_the_backups_from_before_a_directory_was_divided() -> Result {
    let lab = Lab::new("histories-divided", 1)?;
    let host = Platform::new(&lab, "host")?;
    create_images(&lab, &["crm.raw", "web.raw", "template.raw"])?;
    lab.day.set(-2);
    lab.ok("protect VOLUME --backup SHARE --run")?;
    lab.day.set(0);
    ["crm", "web"].iter().try_for_each(|name| host.define(name, "", &[disk("vda", "raw", &format!("VOLUME/{name}.raw"))]))?;
    host.run("protect VOLUME --run")?.ok("the backups")?;
    ["crm", "web"].iter().try_for_each(|name| lab.ok(&format!("backup hold SHARE {name} --at yesterday")).map(drop))?;
    lab.ok("backup release SHARE web")?;
    ensure!(held(&lab, "crm")? == [true, false], "one VM has released the hold of another");
    lab.ok("backup release SHARE crm")?;
    ensure!(held(&lab, "crm")? == [false, false]);
    let table = lab.ok("backup list SHARE crm")?.out;
    ensure!(table.lines().any(|line| line.split_whitespace().take(2).eq(["crm", "crm"])), "{table}");

    let output = lab.ok("backup restore SHARE . --into VOLUME/test")?;
    ensure!(output.out.contains(".: restored") && !output.err.contains("crm.raw"), "{output:?}");
    lab.finish()
}

#[test]
fn at_takes_a_number_or_latest() -> Result {
    let lab = Lab::new("histories-at", 1)?.with_second_site()?;
    let disk = lab.new_vm(100)?;
    let first = fs::read(&disk)?;
    lab.ok("protect VOLUME/images --backup SHARE --replicate REMOTE/replica --via RECEIVER --run")?;
    scribble(&disk, 0, 4096, 1)?;
    let second = fs::read(&disk)?;
    lab.ok("protect VOLUME --now")?;
    for (at, expected) in [("1", &first), ("00002", &second), ("latest", &second)] {
        lab.ok(&format!("backup restore SHARE 100 --at {at} --into VOLUME/{at}"))?;
        ensure!(fs::read(lab.path(at).join("images/100/disk.raw"))? == *expected, "{at}");
    }
    lab.fails("backup restore SHARE 100 --at 3 --into VOLUME/3", "neither a backup")?;
    lab.ok("replica test REMOTE/replica --at latest --into REMOTE/test")?;
    ensure!(fs::read(lab.expand("REMOTE/test/images/100/disk.raw"))? == second);
    lab.finish()
}

#[test]
fn a_new_volume_inherits_the_history_but_no_command() -> Result {
    let mut lab = Lab::new("histories-volume", 1)?.with_second_site()?;
    lab.new_vm(100)?;
    lab.day.set(-2);
    lab.ok("protect VOLUME/images --backup SHARE --after-backup PASSWORD=secret --run")?;
    for path in lab.share.path().read_dir()?.flatten().map(|entry| entry.path()).filter(|path| path.extension() == Some("json".as_ref())) {
        let mut inventory: serde_json::Value = serde_json::from_slice(&fs::read(&path)?)?;
        ensure!(!inventory.to_string().contains("secret"), "{inventory}");
        inventory["policies"]["policies"][0]["backup"]["after_command"] = lab.expand("touch SHARE/ran").into();
        fs::write(path, inventory.to_string())?;
    }
    lab.remote.take().map(|new| std::mem::replace(&mut lab.cluster, new).finish()).transpose()?;
    lab.day.set(0);
    ensure!(lab.ok("backup restore SHARE --into VOLUME")?.err.contains("--after-backup"));
    lab.ok("protect VOLUME --run")?;
    ensure!(!lab.share.path().join("ran").exists(), "root has run a command from the share");

    lab.ok("backup hold SHARE --at yesterday")?;
    ensure!(matches!(held(&lab, "VOLUME/images/100")?[..], [true, false] | [false, true]));
    lab.ok("backup release SHARE")?;
    ensure!(held(&lab, "VOLUME/images/100")? == [false, false]);
    lab.finish()
}

#[test]
fn a_silent_or_dead_daemon_of_another_volume_stops_no_restore() -> Result {
    let lab = Lab::new("histories-other-mount", 1)?;
    let other = Lab::new("histories-failing", 1)?;
    let disk = lab.new_vm(100)?;
    lab.ok("backup run VOLUME/images --to SHARE")?;
    for signal in [Signal::STOP, Signal::KILL] {
        fs::remove_file(&disk)?;
        other.cluster.signal(0, signal)?;
        lab.ok("backup restore SHARE 100")?;
        ensure!(disk.exists());
    }
    other.cluster.remove_mount(0)?;
    lab.finish()
}
