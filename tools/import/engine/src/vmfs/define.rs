//! Defines an imported VM for libvirt or Proxmox VE.
//!
//! Invariant: the definition is generated before any data is copied, so a VM that the new hypervisor cannot run is refused immediately.

use super::{
    disk::Disk,
    emulator::Emulator,
    hardware::{Controller, Hardware, Slot},
    job::Job,
    libvirt,
    old_lun::OldDatastore,
    output::OutputFiles,
    progress::{MigratingDisk, Record},
    proxmox,
    vm::Vm,
};
use anyhow::Result;
use luna_client::paste;
use luna_client::progress::warn;
use std::path::PathBuf;

/// A domain XML file, or a script that calls `qm create`.
pub(super) struct Definition {
    pub(super) path: PathBuf,
    pub(super) text: String,
    /// The command that starts the VM.
    pub(super) run_command: String,
    warnings: Vec<String>,
    emulator: Emulator,
}

pub(super) fn hardware(job: &Job<'_>, vm: &Vm<'_>) -> Hardware {
    let options = job.options;
    let usual = [if options.vmid.is_some() { "vmbr0" } else { "default" }.to_owned()];
    Hardware::of(&vm.settings, if options.network.is_empty() { &usual } else { &options.network })
}

impl Definition {
    /// Generates the definition. With a `record`, the VM runs from overlays.
    pub(super) fn new(
        job: &Job<'_>,
        stores: &[OldDatastore<'_>],
        vm: &Vm<'_>,
        disks: &[(Slot, Disk)],
        files: &OutputFiles,
        record: Option<&Record>,
    ) -> Result<Self> {
        let options = job.options;
        let name = &files.name;
        let mut hardware = hardware(job, vm);
        let mut warnings: Vec<_> = hardware.warnings(&vm.settings).iter().map(|warning| format!("{name}: {warning}")).collect();
        let mut slots = Vec::new();
        for (slot, disk) in disks {
            slots.push(Slot { serial: vm.serial_of(stores, disk)?, ..slot.clone() });
        }
        let emulator = Emulator::of_this_host();
        warnings.extend(emulator.fit(&mut slots, &mut hardware.nics).iter().map(|substitution| format!("{name}: {substitution}")));
        let raws = files.images.iter().map(|image| image.raw.clone());
        if let Some(id) = options.vmid {
            let images: Vec<_> = record.map_or_else(|| raws.collect(), |record| record.disks.iter().map(MigratingDisk::overlay).collect());
            let text = proxmox::definition(&proxmox::storage(&job.dir)?, id, name, &hardware, &slots, &images)?;
            return Ok(Self {
                path: proxmox::script(&job.dir, id),
                text,
                run_command: proxmox::run_command(&job.dir, id),
                warnings,
                emulator,
            });
        }
        let path = libvirt::definition_path(&job.dir, name);
        let sources: Vec<_> = match record {
            Some(record) => record.disks.iter().map(libvirt::overlay_source).collect(),
            None => raws.map(|raw| libvirt::raw_source(&raw)).collect(),
        };
        if hardware.is_uefi && slots[0].controller != Controller::Sata {
            warnings.push(format!("{name}: its first disk uses SATA, because most distributions' UEFI firmware cannot boot from PVSCSI"));
        }
        if let (None, Err(e)) = (record, libvirt::require_networks(&options.network)) {
            warnings.push(format!("{e}, or change it in {}", paste::path(&path)));
        }
        if !libvirt::has_kvm() {
            warnings.push(format!("this host has no /dev/kvm, so {} emulates the CPU, which is slow", paste::path(&path)));
        }
        if !libvirt::can_store(&job.dir) {
            warnings.push(format!(
                "libvirt cannot store the name of this directory; rename it or create a symbolic link to it, and put that path in place of {} \
                 in {name}.xml",
                libvirt::PLACEHOLDER_DIR
            ));
        }
        let text = libvirt::definition(name, &vm.name, &hardware, &slots, &sources);
        Ok(Self { run_command: libvirt::run_command(&path, name), path, text, warnings, emulator })
    }

    pub(super) fn report_warnings(&self) {
        self.emulator.warn_if_unknown();
        self.warnings.iter().for_each(warn);
    }
}
