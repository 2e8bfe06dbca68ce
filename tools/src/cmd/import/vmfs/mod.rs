//! `luna import vmfs:LUN`: takes virtual machines from a datastore of VMware. The crate `luna-vmfs` says where their files are.
//!
//! | file | job |
//! |---|---|
//! | `old_lun` | opens the LUNs |
//! | `settings` | the text of `.vmx` and `.vmdk` files |
//! | `machine`, `disk` | finds the machines and their disks, and what prevents an import |
//! | `list` | prints them |
//! | `copy` | copies a machine that is off |
//! | `start`, `finish` | a machine runs from the old LUN while its data is copied; then it switches to the copy |
//! | `progress` | the files of such a machine, and how far it is |
//! | `hardware`, `libvirt`, `proxmox` | the same machine on the new hypervisor |
//! | `job`, `text` | the request for one VM; names from a datastore made safe to print |
//! | `virsh` | asks and tells libvirt |
//!
//! Invariant: the old LUNs are only read. They are opened read-only, get no SCSI command, and their devices refuse writes.

mod copy;
mod disk;
mod finish;
mod hardware;
mod job;
mod libvirt;
mod list;
mod machine;
mod old_lun;
mod progress;
mod proxmox;
mod settings;
mod start;
mod text;
mod virsh;

use super::{
    args::{ImportArgs, VmfsArgs},
    target::on_luna,
};
use crate::lun_check::require_lun_of;
use anyhow::{Context, Result, ensure};
use job::Job;
use luna_node::paste;
use std::path::{Path, PathBuf};

pub(super) const PREFIX: &str = "vmfs:";

/// Runs the command. `luns`: what follows [`PREFIX`].
pub(super) fn run(args: &ImportArgs, luns: &str) -> Result<()> {
    ensure!(args.format.is_none() && args.allow.is_empty(), "--format and --allow are for images, not for a datastore");
    let Some(vm) = &args.vmfs.vm else {
        ensure!(
            args.disk.is_none() && args.only.is_empty(),
            "name a machine with --vm; 'luna import {}' lists them",
            paste::word(&args.source)
        );
        return list::run(&args.source, luns, args.vmfs.json);
    };
    let dir = args.disk.as_deref().context("name the directory for the disks too, on a Luna mount")?;
    let _lun = require_lun_of(dir, None)?;
    let job = Job { args, luns, vm, dir: directory(dir)? };
    match &args.vmfs {
        VmfsArgs { start_now: true, .. } => start::run(&job),
        VmfsArgs { finish: true, .. } => finish::run(&job),
        _ => copy::run(&job),
    }
}

fn directory(dir: &Path) -> Result<PathBuf> {
    ensure!(dir.is_dir(), "{} is no directory; the disks of a machine need one, on a Luna mount", dir.display());
    let dir = dir.canonicalize().with_context(|| format!("cannot write to {}", dir.display()))?;
    ensure!(dir.to_str().is_some_and(|text| !text.contains(char::is_control)), "{dir:?} has characters that libvirt cannot keep");
    on_luna(dir.join("")).map(|_| dir)
}
