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
//! | `define`, `hardware`, `emulator`, `libvirt`, `proxmox` | define an equivalent VM on the new hypervisor |
//! | `job`, `text` | the request for one VM; sanitizing names from a datastore |
//! | `virsh`, `domain` | run virsh, and parse its domain XML |
//!
//! Invariant: the old LUNs are never written. They are opened read-only, Luna sends them no SCSI commands of its own, and the devices that
//! it maps onto them reject writes.

mod copy;
mod define;
mod disk;
mod domain;
mod emulator;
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
    options::{VmAction, VmOptions},
    target::on_luna,
};
use crate::event::Report;
use anyhow::{Context, Result, bail, ensure};
pub use emulator::Substitution;
use job::Job;
pub use job::PREFIX;
pub use list::{ListedDatastore, ListedDisk, ListedVm, Listing, list};
use luna_client::lun_check::require_lun_of;
use luna_client::paste;
use std::path::{Path, PathBuf};
pub use text::printable;

/// Imports one VM into `dir`, a directory on a Luna mount.
pub fn import(options: &VmOptions, dir: &Path, report: Report<'_>) -> Result<()> {
    if let Some(name) = options.network.iter().find(|name| name.contains(char::is_control)) {
        bail!("{} is not the name of a bridge or a network; specify one with --network", paste::word(name));
    }
    let _lun = require_lun_of(dir, None)?;
    let job = Job { options, report, dir: directory(dir)? };
    match options.action {
        VmAction::Start => start::run(&job),
        VmAction::Finish => finish::run(&job),
        VmAction::Copy => copy::run(&job),
    }
}

/// The descriptors of the disks that a `.vmx` file names, with the boot disk first.
pub(crate) fn disk_files(vmx: &[u8]) -> Vec<PathBuf> {
    hardware::slots(&settings::Settings::parse(vmx)).into_iter().map(|slot| slot.file.into()).collect()
}

/// All files that a `.vmx` file names for its devices, unless it says that the device is absent.
pub(crate) fn device_files(vmx: &[u8]) -> Vec<PathBuf> {
    let settings = settings::Settings::parse(vmx);
    let devices = settings.keys().filter_map(|key| key.strip_suffix(".filename"));
    let present = devices.filter(|device| settings.flag(&format!("{device}.present")) != Some(false));
    present.filter_map(|device| settings.get(&format!("{device}.filename"))).map(|file| file.replace('\\', "/").into()).collect()
}

fn directory(dir: &Path) -> Result<PathBuf> {
    ensure!(dir.is_dir(), "{} is not a directory; specify a directory on a Luna mount for the VM's images", dir.display());
    let dir = dir.canonicalize().with_context(|| format!("cannot write to {}", dir.display()))?;
    on_luna(dir.join("")).map(|_| dir)
}
