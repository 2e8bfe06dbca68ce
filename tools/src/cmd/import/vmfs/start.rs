//! `--start-now`: prepares a VM to run from the old LUN. Each disk becomes a read-only device, with a qcow2 overlay on the Luna volume.
//!
//! Invariants:
//! - A device's name contains the stamp of its disk, so an overlay never reads a different disk or a different state of it, except with
//!   `--force`.
//! - Repeating the command keeps all files, and creates only what this host lacks.

use super::{
    super::{
        part,
        program::{qemu_img, reason},
        target::require_space,
    },
    disk::{self, Change, Disk},
    domain::Use,
    hardware::{Controller, Hardware, Slot},
    job::Job,
    libvirt,
    old_lun::{self, OldLun},
    progress::{self, MigratingDisk, Migration, OutputFiles, Record, Stage},
    proxmox,
    text::safe_name,
    virsh,
    vm::{Inventory, Vm},
};
use crate::{size::human, unfinished::Unfinished};
use anyhow::{Context, Result, bail, ensure};
use luna_lun::mapper::view::{self, Stretch};
use luna_node::{options::host_name, paste};
use luna_vmfs::Lun;
use std::{io::Write, path::Path, time::Instant};

pub(super) fn run(job: &Job<'_>) -> Result<()> {
    let started = Instant::now();
    let luns = old_lun::open_all(job.luns)?;
    let record = match Migration::find(job)? {
        Some(mut found) => {
            repeat(job, &luns, &mut found)?;
            found.record
        }
        None => begin(job, &luns)?,
    };
    let mut left = Vec::new();
    for disk in &record.disks {
        if disk.stage(record.vmid)? == Stage::Overlay {
            println!("{}: {}, reads {}", disk.overlay().display(), human(disk.bytes), disk.device_path().display());
            left.push(disk);
        } else {
            println!("{}: already migrated", disk.raw.display());
        }
    }
    println!("{}: ready after {:.1} s", record.name, started.elapsed().as_secs_f64());
    let domain = record.vmid.map_or_else(|| virsh::running(&record.name).ok().flatten(), |_| None);
    let domain = domain.filter(|domain| record.disks.iter().all(|disk| disk.use_in(domain) != Use::Neither));
    if let Some(domain) = &domain {
        left.retain(|disk| disk.use_in(domain) == Use::Overlay);
        println!(
            "{} runs on this host; a block copy has been started for {} of its {} disks",
            record.name,
            record.disks.len() - left.len(),
            record.disks.len()
        );
    }
    let (run, copies) = match record.vmid {
        Some(id) => (proxmox::run_command(&job.dir, id), left.iter().map(|disk| proxmox::copy_command(&job.dir, id, disk)).collect()),
        None => {
            let definition = libvirt::update(&job.dir, &record)?;
            (
                libvirt::run_command(&definition, &record.name),
                left.iter().map(|disk| libvirt::copy_command(&record.name, disk)).collect::<Vec<_>>(),
            )
        }
    };
    if domain.is_none() {
        println!("next, to run it:        {run}");
    }
    copies.iter().for_each(|copy| println!("then, to copy its data: {copy}"));
    println!("finally:                {}", job.command("--finish"));
    println!("keep the old VM powered off and do not touch its files: the new VM reads them");
    Ok(())
}

/// Starts a new migration.
fn begin(job: &Job<'_>, luns: &[OldLun]) -> Result<Record> {
    let stores = old_lun::stores(luns)?;
    let vm = Inventory::on(&stores)?.choose(job.vm)?;
    let disks = vm.ready_disks(&stores, &job.args.only)?;
    let names = OutputFiles::new(job, &vm, &disks)?;
    let vmid = job.args.vmfs.vmid;
    ensure!(
        !names.record.exists(),
        "{} belongs to another VM of this name, or is damaged; choose another directory",
        names.record.display()
    );
    vmid.iter().try_for_each(|id| proxmox::require_free(&job.dir, *id))?;
    if vmid.is_none() {
        let nics = hardware(job, &vm).nics;
        libvirt::require_networks(&nics.into_iter().filter_map(|nic| nic.network).collect::<Vec<_>>())?;
    }
    let migrating = |((slot, disk), raw): (&(Slot, Disk), &std::path::PathBuf)| {
        let short: String = safe_name(slot.stem()).chars().filter(char::is_ascii).collect();
        let device = format!("vmfs-{short}-{:012x}", disk.stamp.content >> 16);
        MigratingDisk { path: disk.path.clone(), stamp: disk.stamp.clone(), bytes: disk.bytes, device, raw: raw.clone() }
    };
    let words = vec![vm.name.clone(), job.vm.into(), vm.path.clone(), vm.datastore_path()];
    let network = job.args.vmfs.network.clone();
    let only = job.args.only.clone();
    let record =
        Record { name: vm.short_name(), words, vmid, network, only, disks: disks.iter().zip(&names.raws).map(migrating).collect() };
    for disk in &record.disks {
        for path in [&disk.raw, &disk.overlay()].into_iter().chain(&names.definition) {
            ensure!(
                path.symlink_metadata().is_err(),
                "{} exists. If the VM has run on Luna, this file holds its data; otherwise remove it, or choose another directory",
                path.display()
            );
        }
    }
    require_space(&vm.name, disks.iter().map(|(_, disk)| disk.needed_bytes()).sum(), &names.record)?;
    let made = record.disks.iter().zip(&disks).try_for_each(|(migrating, (_, disk))| make_device(luns, migrating, disk));
    let made = made.and_then(|()| make_files(job, &vm, &disks, &names, &record));
    made.inspect_err(|_| record.disks.iter().for_each(|disk| drop(view::remove(&disk.device))))?;
    Ok(record)
}

/// Creates all files or none. The record is written last, and no start command is printed before it exists.
fn make_files(job: &Job<'_>, vm: &Vm<'_>, disks: &[(Slot, Disk)], names: &OutputFiles, record: &Record) -> Result<()> {
    names.make_directory()?;
    let mut files = Vec::new();
    let mut add = |path: &Path, fill: &dyn Fn(&Unfinished) -> Result<()>| {
        part::remove_old(path)?;
        let mut part = part::create(path)?;
        let filled = fill(&part).and_then(|()| Ok(part.file.sync_all()?)).and_then(|()| Ok(part.rename(path)?));
        files.push(part);
        filled.and_then(|()| progress::sync_parent(path)).with_context(|| format!("cannot create {}", path.display()))
    };
    for disk in &record.disks {
        let _ = std::fs::remove_file(disk.old_overlay());
        add(&disk.overlay(), &|part| make_overlay(part, disk))?;
        if record.vmid.is_none() {
            add(&disk.raw, &|part| Ok(part.file.set_len(disk.bytes)?))?;
        }
    }
    define(job, vm, disks, names, Some(record))?;
    add(&names.record, &|part| Ok(writeln!(&part.file, "{}\n{}", serde_json::to_string(record)?, host_name())?))
        .inspect_err(|_| names.definition.iter().for_each(|path| drop(std::fs::remove_file(path))))?;
    Unfinished::keep(files);
    Ok(())
}

fn make_overlay(part: &Unfinished, disk: &MigratingDisk) -> Result<()> {
    // Create the overlay elsewhere, because QEMU's image locks would conflict with the whole-file lock of `part`.
    let scratch = crate::unfinished::Scratch::create()?;
    let file = scratch.path().join("overlay");
    let device = disk.device_path().display().to_string();
    let made =
        qemu_img(&["create", "-q", "-f", "qcow2", "-u", "-F", "raw", "-b", &device, &file.display().to_string(), &disk.bytes.to_string()])?;
    ensure!(made.status.success(), "{}", reason(&String::from_utf8_lossy(&made.stderr)));
    let mut content = std::fs::read(file)?;
    // QEMU writes whole blocks with O_DIRECT
    content.resize(content.len().next_multiple_of(old_lun::ALIGNMENT as usize), 0);
    Ok((&part.file).write_all(&content)?)
}

fn hardware(job: &Job<'_>, vm: &Vm<'_>) -> Hardware {
    let args = &job.args.vmfs;
    let usual = [if args.vmid.is_some() { "vmbr0" } else { "default" }.to_owned()];
    Hardware::of(&vm.settings, if args.network.is_empty() { &usual } else { &args.network })
}

/// Writes the VM's definition, and returns the command that starts it. With a `record`, the VM runs from overlays.
pub(super) fn define(job: &Job<'_>, vm: &Vm<'_>, disks: &[(Slot, Disk)], names: &OutputFiles, record: Option<&Record>) -> Result<String> {
    let args = &job.args.vmfs;
    let name = vm.short_name();
    let hardware = hardware(job, vm);
    hardware.warnings(&vm.settings).iter().for_each(|warning| eprintln!("luna: warning: {name}: {warning}"));
    let slots: Vec<_> = disks.iter().map(|(slot, _)| slot).collect();
    let Some(path) = &names.definition else {
        let id = args.vmid.unwrap_or_default();
        let files: Vec<_> = record.map_or_else(|| names.raws.clone(), |record| record.disks.iter().map(MigratingDisk::overlay).collect());
        let script = proxmox::definition(&proxmox::storage(&job.dir)?, id, &name, &hardware, &slots, &files)?;
        progress::write_text(&proxmox::script(&job.dir, id), &script)?;
        return Ok(proxmox::run_command(&job.dir, id));
    };
    let sources = record.map_or_else(
        || names.raws.iter().map(|raw| libvirt::raw_source(raw)).collect(),
        |record| record.disks.iter().map(libvirt::overlay_source).collect::<Vec<_>>(),
    );
    progress::write_text(path, &libvirt::definition(&name, &vm.name, &hardware, &slots, &sources))?;
    if hardware.is_uefi && slots[0].controller != Controller::Sata {
        eprintln!("luna: warning: {name}: its first disk uses SATA, because most distributions' UEFI firmware cannot boot from PVSCSI");
    }
    if let (None, Err(e)) = (record, libvirt::require_networks(&args.network)) {
        eprintln!("luna: warning: {e}, or change it in {}", paste::path(path));
    }
    if !libvirt::has_kvm() {
        eprintln!("luna: warning: this host has no /dev/kvm, so {} emulates the CPU, which is slow", paste::path(path));
    }
    Ok(libvirt::run_command(path, &name))
}

/// Recreates the devices of an existing migration, after a reboot or on another host.
fn repeat(job: &Job<'_>, luns: &[OldLun], found: &mut Migration) -> Result<()> {
    let record = &found.record;
    let args = job.args;
    let stores = old_lun::stores(luns)?;
    ensure!(
        args.vmfs.vmid.is_none_or(|id| record.vmid == Some(id)),
        "{} was prepared without --vmid, or with a different VMID",
        record.name
    );
    let is_same = |now: &[String], first: &[String]| now.is_empty() || now == first;
    ensure!(
        is_same(&args.only, &record.only),
        "{} was prepared with different disks; omit --only, or import additional disks to another directory",
        record.name
    );
    ensure!(
        is_same(&args.vmfs.network, &record.network),
        "{} was prepared with different networks; omit --network, and change them in its .xml file before 'virsh define' (Proxmox VE: 'qm set')",
        record.name
    );
    for migrating in &record.disks {
        if migrating.stage(record.vmid)? == Stage::Raw {
            continue;
        }
        let comparison = disk::compare(&stores, &migrating.path, &migrating.stamp);
        let disk = match (comparison.change, comparison.disk) {
            (None, Some(disk)) => disk,
            (Some(Change::Opened(what)), Some(disk)) => {
                eprintln!("luna: warning: {what}; if the VM was started in VMware, the new VM may be damaged");
                disk
            }
            (Some(Change::Changed(what)), Some(disk)) if args.force && disk.bytes == migrating.bytes => {
                eprintln!("luna: warning: {what}; the new VM now reads a mix of both states and may be damaged");
                disk
            }
            (Some(Change::Changed(what)), Some(_)) => bail!(
                "{what}; {} would read a mix of both states. See \"Start over\" in vmware.md; --force prepares it anyway, so that you can rescue its files",
                record.name
            ),
            (change, _) => bail!("{}", change.map(Change::into_text).unwrap_or_default()),
        };
        make_device(luns, migrating, &disk)?;
    }
    found.add_host(&host_name())
}

fn make_device(luns: &[OldLun], migrating: &MigratingDisk, disk: &Disk) -> Result<()> {
    let stretch = |extent: &luna_vmfs::Extent| {
        let below = extent.location.map(|location| {
            let lun = &luns[location.lun];
            let name = luns[location.lun].name();
            let hint =
                || format!("{name} is a file, but --start-now needs a block device; create one with 'losetup --read-only --direct-io=on --find --show'");
            lun.device.with_context(hint).map(|device| (device, location.at / 512))
        });
        Ok(Stretch { sectors: extent.bytes / 512, below: below.transpose()? })
    };
    let stretches = disk.extents.iter().map(stretch).collect::<Result<Vec<_>>>()?;
    ensure!(rustix::process::geteuid().is_root(), "--start-now creates block devices, so it must run as root");
    view::make(&migrating.device, &stretches).map_err(|e| anyhow::anyhow!("{e}; without --start-now, the VM is copied offline"))
}
