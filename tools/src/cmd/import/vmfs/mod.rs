//! `luna import vmfs:LUN`: imports VMs from a VMFS datastore. The crate `luna-vmfs` locates their files on the LUNs.
//!
//! | file | purpose |
//! |---|---|
//! | `old_lun` | opens the LUNs |
//! | `settings` | parses `.vmx` files and VMDK descriptors |
//! | `vm`, `disk` | find the VMs and their disks, and anything that prevents an import |
//! | `list` | lists the VMs |
//! | `copy` | copies a VM offline |
//! | `start`, `finish` | run a VM from the old LUN while its data is copied, then switch it to the copy |
//! | `progress`, `overlay` | the files and the state of such an online migration |
//! | `recover` | finds the newest data after an interrupted switch |
//! | `output`, `origin` | name the new files, and protect those of other VMs |
//! | `define`, `hardware`, `libvirt`, `proxmox` | define an equivalent VM on the new hypervisor |
//! | `job`, `text` | the request for one VM; sanitizing names from a datastore |
//! | `virsh`, `domain` | run virsh, and parse its domain XML |
//!
//! Invariant: the old LUNs are never written. They are opened read-only, Luna sends them no SCSI commands of its own, and the devices that
//! it maps onto them reject writes.

mod copy;
mod define;
mod disk;
mod domain;
mod finish;
mod hardware;
mod job;
mod libvirt;
mod list;
mod old_lun;
mod origin;
mod output;
mod overlay;
mod progress;
mod proxmox;
mod recover;
mod settings;
mod start;
mod text;
mod virsh;
mod vm;

use super::{
    args::{ImportArgs, VmfsArgs},
    target::on_luna,
};
use crate::lun_check::require_lun_of;
use anyhow::{Context, Result, bail, ensure};
use job::Job;
use luna_node::paste;
use std::path::{Path, PathBuf};

pub(super) const PREFIX: &str = "vmfs:";

/// Runs the command. `luns` is the part of the source after [`PREFIX`].
pub(super) fn run(args: &ImportArgs, luns: &str) -> Result<()> {
    ensure!(args.format.is_none() && args.allow.is_empty(), "--format and --allow apply to disk images, not to a datastore");
    ensure!(!args.no_verify, "--no-verify applies to OVF packages, not to a datastore");
    let Some(vm) = &args.vmfs.vm else {
        ensure!(
            args.disk.is_none() && args.only.is_empty(),
            "specify a VM with --vm; 'luna import {}' lists them",
            paste::word(&args.source)
        );
        return list::run(&args.source, luns, args.vmfs.json);
    };
    let dir = args.disk.as_deref().context("the destination is missing; specify a directory on a Luna mount")?;
    if let Some(name) = args.vmfs.network.iter().find(|name| name.contains(char::is_control)) {
        bail!("{} is not the name of a bridge or a network; specify one with --network", paste::word(name));
    }
    let _lun = require_lun_of(dir, None)?;
    let job = Job { args, luns, vm, dir: directory(dir)? };
    match &args.vmfs {
        VmfsArgs { start_now: true, .. } => start::run(&job),
        VmfsArgs { finish: true, .. } => finish::run(&job),
        _ => copy::run(&job),
    }
}

fn directory(dir: &Path) -> Result<PathBuf> {
    ensure!(dir.is_dir(), "{} is not a directory; specify a directory on a Luna mount for the VM's images", dir.display());
    let dir = dir.canonicalize().with_context(|| format!("cannot write to {}", dir.display()))?;
    on_luna(dir.join("")).map(|_| dir)
}
