//! A host whose Proxmox VE and libvirt are files in the directory of a test.

use luna_guests::Host;
use luna_tests::{Cluster, Result, Setup, luna_bin};
use std::fs;
use std::path::{Path, PathBuf};

pub(super) const SOURCES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/all/guests");
pub(super) const IMAGE: &str = "vm-100-disk-0.raw";
pub(super) const VM_CONFIGURATION: &str = "etc/pve/qemu-server/100.conf";
pub(super) const VM: &str = "memory: 512\nscsi0: vms:100/vm-100-disk-0.raw,size=32M\n";

/// Two hosts, and the directory of the VM on the first one.
pub(super) fn volume(name: &str) -> Result<(Cluster, PathBuf)> {
    let cluster = Cluster::with(name, Setup { hosts: 2, slots: 2, bytes: 1 << 30, ..Setup::default() })?;
    let directory = cluster.path(0, "images/100");
    fs::create_dir_all(&directory)?;
    fs::write(directory.join(IMAGE), "")?;
    Ok((cluster, directory))
}

pub(super) fn host(cluster: &Cluster, name: &str) -> Result<Host> {
    let root = cluster.dir.join(name);
    for below in ["etc/pve/qemu-server", "etc/pve/lxc", "etc/libvirt/qemu", "run/libvirt/qemu", "run/qemu-server"] {
        fs::create_dir_all(root.join(below))?;
    }
    fs::write(root.join("etc/pve/storage.cfg"), format!("luna: vms\n\tpath {}\n\nlvm: lvm\n\tvgname a\n", cluster.path(0, "").display()))?;
    std::os::unix::fs::symlink(Path::new(SOURCES).join("virsh.py"), root.join("virsh"))?;
    Ok(Host { virsh: root.join("virsh"), luna: luna_bin().canonicalize()?, root, ..Host::default() })
}

/// A libvirt domain with the image in `directory`, as Luna's hook attaches it.
pub(super) fn domain(name: &str, directory: &Path, more: &str) -> String {
    let disk = format!("<disk type='block'><source dev='/dev/luna{}/{IMAGE}'/><target dev='vda'/></disk>", directory.display());
    let cdrom = "<disk device='cdrom'><source file='/iso/setup'/></disk>";
    format!("<domain><name>{name}</name><uuid>7</uuid>{more}<devices>{disk}{cdrom}</devices></domain>\n")
}
