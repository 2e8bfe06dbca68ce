//! `luna vm list` and `luna disks VM`, asked on another host than the one that has the domains. The guests stay paused.

use super::site::{sh, with_sites};
use anyhow::ensure;
use luna_tests::judge::Judge;
use luna_tests::machine::Machine;
use luna_tests::{Result, wait_until};
use serde_json::{Value, json};
use std::time::Duration;

/// `old` is deleted, and `web` has a detached disk. Its other neighbors look unused too, but are not.
const HISTORY: &str = "cd /srv/vms
mkdir undefined
truncate -s 20M web/{detached,template}.raw web/{installer.iso,seed.img} undefined/disk.raw
virsh attach-disk db /srv/vms/web/seed.img hdc --type cdrom --config
dd if=/dev/urandom of=old-1.raw bs=1M count=8 conv=notrunc,fsync status=none
luna snapshot web/template.raw --name base
rm web/template.raw
qemu-img create -q -f qcow2 -F raw -b ../web/template.raw@base undefined/clone.qcow2
virsh start --paused web
luna protect /srv/vms --snapshots daily=7 --run
luna snapshot web/data.raw old-1.raw --name manual
virsh undefine old --nvram
rm old-?.raw
luna undelete /srv/vms --purge
luna protect /srv/vms --forget";

/// One key of each element of an array in the output.
fn column(host: &Machine, command: &str, array: &str, key: &str) -> Result<Value> {
    let output: Value = serde_json::from_str(&host.sh(&format!("luna {command} --json"))?.ok(command)?.out)?;
    Ok(output[array].as_array().into_iter().flatten().map(|element| element[key].clone()).collect())
}

#[test]
fn vms_are_listed_with_their_hosts_disks_and_leftovers() -> Result {
    with_sites(&[2], |machines| {
        let host = &machines.all[0];
        let other = &machines.all[1];
        Judge { host, domain: "web" }.create(["/srv/vms/web/system.raw", "/srv/vms/web/data.raw"])?;
        Judge { host, domain: "old" }.create(["/srv/vms/old-1.raw", "/srv/vms/old-2.raw"])?;
        Judge { host, domain: "db" }.create(["/srv/vms/db-1.raw", "/srv/vms/db-2.raw"])?;
        sh(host, HISTORY)?;
        let has_host = || column(other, "vm list", "vms", "hosts").is_ok_and(|hosts| hosts[2] == json!(["hosta"]));
        wait_until("the host of the running guest", Duration::from_mins(1), has_host)?;
        sh(other, "luna vm list /srv/vms; luna vm list /srv/vms web")?;
        for (command, array, key, expected) in [
            ("vm list /srv/vms", "vms", "names", json!([["db"], [], ["web"]])),
            ("vm list /srv/vms", "vms", "hosts", json!([[], [], ["hosta"]])),
            ("vm list /srv/vms", "vms", "defined_on", json!([["hosta"], [], ["hosta"]])),
            ("vm list /srv/vms", "unused", "image", json!(["old-1.raw", "old-2.raw", "web/detached.raw"])),
            ("vm list /srv/vms", "unused", "deleted", json!([true, true, false])),
            ("vm list /srv/vms/web", "unused", "image", json!(["web/detached.raw"])),
            ("vm list /srv/vms /srv/vms/web", "vms", "state", json!(["protected"])),
            ("vm list /srv/vms web", "snapshots", "disks", json!([["web/system.raw", "web/data.raw"], ["web/data.raw"]])),
            ("disks db", "disks", "file", json!(["db-1.raw", "db-2.raw"])),
            ("disks db --snapshots", "snapshots", "image", json!(["db-1.raw", "db-2.raw"])),
            ("disks /srv/vms/undefined", "disks", "file", json!(["undefined/disk.raw"])),
        ] {
            let found = column(other, command, array, key)?;
            ensure!(found == expected, "luna {command}: {key} is {found} instead of {expected}");
        }
        // The deleted image holds these blocks until the daemon has freed it.
        let is_counted = || column(other, "vm list", "unused", "reclaimable").is_ok_and(|freed| freed[0].as_u64() >= Some(8 << 20));
        wait_until("the blocks that two snapshots share", Duration::from_mins(1), is_counted)?;
        ensure!(!sh(other, "luna vm list 3</srv/vms/web/detached.raw")?.contains("detached"), "an open image is called unused");
        for command in ["luna vm list /srv/vms mail", "luna disks mail"] {
            ensure!(other.sh(command)?.code == 1, "{command} has not failed");
        }

        sh(host, "virsh snapshot-create-as db --name small --disk-only; virsh start --paused db; luna protect /srv/vms --run")?;
        ensure!(column(other, "vm list /srv/vms db", "vms", "hosts")? == json!([["hosta"]]), "a guest on small overlays has no host");
        Ok(())
    })
}
