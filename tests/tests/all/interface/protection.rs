//! `luna backup` and `luna protect`.

use super::list::Part;
use super::observer::Observer;
use crate::protect::lab::Lab;
use crate::protect::platform::{Platform, disk};
use luna_tests::Result;
use serde_json::Value;

#[test]
fn protection_is_as_listed() -> Result {
    let lab = Lab::new("if-protect", 1)?;
    let mut observer = Observer::new(&lab.cluster);
    observer.define("VMS", lab.path("images"));
    observer.define("REPOSITORY", lab.share.path());
    (100..105).try_for_each(|id| lab.new_vm(id).map(drop))?;
    for (command, arguments) in [
        ("backup run", "VOLUME/images/100 --to SHARE"),
        ("backup list", "SHARE"),
        ("backup verify", "SHARE"),
        ("backup restore", "SHARE --into VOLUME"),
        ("backup hold", "SHARE"),
        ("backup release", "SHARE"),
        ("backup prune", "SHARE"),
    ] {
        let succeeded = lab.json(&format!("{command} {arguments}"))?;
        observer.record_keys(command, &[succeeded]);
    }
    for line in ["luna backup verify REPOSITORY", "luna backup list MISSING", "luna protect VMS"] {
        observer.record_exit("protection", line, "")?;
    }
    let backups = "--backup-keep-weekly 1 --backup-keep-monthly 1 --backup-keep-yearly 1 --after-backup true --after-backup-timeout 1h";
    lab.run(&format!(
        "protect VOLUME/images/101 --snapshots daily=1 --backup SHARE --backup-keep 3 {backups} --replicate /replica --via false --run"
    ))?;
    lab.ok("protect VOLUME/images/102 --snapshots daily=1 --run")?;
    lab.ok("protect VOLUME/images/103 --backup SHARE --run")?;
    lab.ok("protect VOLUME/images/104 --exclude")?;
    std::fs::remove_file(lab.path("images/103/disk.raw"))?;
    observer.record_exit("protection", "luna protect VMS", "a VM is unprotected")?;
    let report = lab.json("protect VOLUME")?;
    observer.record_values("protect", &report["vms"], "state");
    observer.record_values("protect", &report["vms"][0]["jobs"], "kind");
    observer.record_keys("protect", &[report]);
    std::fs::remove_file(lab.path("images/102/disk.raw"))?;
    observer.record_keys("vm list", &[lab.json("vm list VOLUME")?, lab.json("vm list VOLUME 101")?]);
    for line in ["luna vm list VMS", "luna vm list MISSING"] {
        observer.record_exit("protection", line, "")?;
    }
    let status = lab.json("status VOLUME")?;
    observer.record_keys("protection in status", &[Value::from_iter([("protection", status["protection"].clone())])]);
    let host = Platform::new(&lab, "host")?;
    lab.new_vm(105)?;
    host.define("web", "", &[disk("vda", "raw", "VOLUME/images/105/disk.raw")])?;
    host.run("protect VOLUME/images/105 --snapshots daily=1 --run")?.ok("the policy")?;
    std::fs::write(lab.path("images/105/disk.raw"), "damage")?;
    for command in ["vm rollback", "vm register"] {
        std::fs::remove_file(host.root.join("etc/libvirt/qemu/web.xml"))?;
        observer.record_keys(command, &[serde_json::from_str(&host.run(&format!("{command} VOLUME web --json"))?.ok(command)?.out)?]);
    }
    for (command, rest) in [("vm snapshot", "web"), ("vm clone", "web copy"), ("vm delete", "copy --yes")] {
        observer.record_keys(command, &[serde_json::from_str(&host.run(&format!("{command} VOLUME {rest} --json"))?.ok(command)?.out)?]);
    }
    lab.finish()?;
    observer.check(Part::Protection)
}
