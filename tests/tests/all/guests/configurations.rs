//! The configuration beside the disks of a guest.

use super::platform::{VM, VM_CONFIGURATION, domain, host, volume};
use anyhow::ensure;
use luna_guests::{Host, Interest, Request};
use luna_inventory::jobs::JobStore;
use luna_tests::Result;
use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::Path;
use std::time::UNIX_EPOCH;

const OTHER_DRIVES: &str = "scsi1: local:100/vm-100-disk-0.raw
scsi2: lvm:vm-100-disk-1,backup=0
scsihw: virtio-scsi-pci
virtio0: /dev/sdb
ide0: lvm:vm-100-cloudinit
ide2: local:iso/setup.iso,media=cdrom
unused0: lvm:vm-100-disk-2

[before]
sata0: lvm:vm-100-disk-3
";

fn save(host: &Host, directory: &Path) -> Result {
    let (store, _) = JobStore::holding(directory)?;
    let request = Request {
        store: &store,
        found: &[],
        only: None,
        skips_unchanged: false,
        is_for_copy: false,
        interest: &|_| Interest::Wanted,
        is_protected_elsewhere: &|_, _| None,
    };
    host.save_definitions(&request).into_iter().try_for_each(Err)
}

#[test]
fn a_proxmox_configuration_is_saved_and_names_the_disks_elsewhere() -> Result {
    let (cluster, directory) = volume("guest-pve")?;
    let node = host(&cluster, "node")?;
    let saved = directory.join("100.conf");
    let bare = Host { root: cluster.dir.join("none"), virsh: cluster.dir.join("none"), ..node.clone() };
    save(&bare, &directory)?;

    fs::write(node.root.join(VM_CONFIGURATION), VM)?;
    fs::write(&saved, "notes")?;
    ensure!(save(&node, &directory).is_err() && fs::read(&saved)? == b"notes");
    fs::rename(&saved, directory.join("notes"))?;
    symlink("notes", &saved)?;
    ensure!(save(&node, &directory).is_err() && fs::read(&saved)? == b"notes");
    fs::remove_file(&saved)?;
    save(&node, &directory)?;
    let first = saved.metadata()?;
    save(&node, &directory)?;
    ensure!(fs::read_to_string(&saved)? == VM && first.mode() & 0o777 == 0o600 && saved.metadata()?.ino() == first.ino());
    ensure!(node.disks_elsewhere(&directory).is_empty() && bare.disks_elsewhere(&directory).is_empty());

    fs::write(node.root.join(VM_CONFIGURATION), [VM, OTHER_DRIVES].concat())?;
    fs::write(
        node.root.join("etc/pve/lxc/101.conf"),
        "rootfs: vms:100/vm-100-disk-0.raw\nmp0: /home,mp=/home\nmp1: lvm:a,backup=1\nmp2: lvm:b\n",
    )?;
    save(&node, &directory)?;
    let elsewhere = node.disks_elsewhere(&directory);
    let labels = elsewhere.iter().map(|defect| defect.to_string().split(' ').nth(2).unwrap_or_default().to_owned());
    ensure!(labels.eq(["scsi1", "virtio0", "mp1"]), "{elsewhere:?}");
    for other in [&node, &bare] {
        ensure!(other.disks_elsewhere(&cluster.path(1, "images/100")) == elsewhere);
    }
    cluster.finish()
}

#[test]
fn a_stale_libvirt_definition_does_not_replace_the_current_one() -> Result {
    const DEFINITION: &str = "etc/libvirt/qemu/web.xml";
    let (cluster, directory) = volume("guest-libvirt")?;
    let current = host(&cluster, "current")?;
    let stale = host(&cluster, "stale")?;
    let nvram = current.root.join("web_VARS.fd");
    let xml = domain("web", &directory, &format!("<os><nvram>{}</nvram></os>", nvram.display()));
    fs::write(&nvram, "boot order")?;
    fs::write(current.root.join(DEFINITION), format!("<!-- generated -->\n{xml}"))?;
    fs::write(stale.root.join(DEFINITION), domain("web", &directory, ""))?;
    File::open(stale.root.join(DEFINITION))?.set_modified(UNIX_EPOCH)?;
    let save_on_both = || [&stale, &current, &stale].into_iter().try_for_each(|host| save(host, &directory));
    save_on_both()?;
    ensure!(fs::read_to_string(directory.join("web.xml"))? == xml && stale.disks_elsewhere(&directory).is_empty());

    // The host that runs the domain wins even with an older definition.
    fs::write(current.root.join("run/libvirt/qemu/web.xml"), format!("<domstatus>{xml}</domstatus>"))?;
    fs::write(stale.root.join(DEFINITION), domain("web", &directory, ""))?;
    save_on_both()?;
    ensure!(fs::read_to_string(directory.join("web.xml"))? == xml);

    // The domain is stopped and renamed, and its disk is copied to another storage.
    fs::remove_file(current.root.join("run/libvirt/qemu/web.xml"))?;
    fs::remove_file(current.root.join(DEFINITION))?;
    fs::write(current.root.join("etc/libvirt/qemu/www.xml"), domain("www", Path::new("/other"), ""))?;
    save_on_both()?;
    ensure!(!directory.join("web.xml").exists() && fs::read(directory.join("www.xml.nvram"))? == b"boot order");
    ensure!(stale.disks_elsewhere(&directory).len() == 1);
    cluster.finish()
}
