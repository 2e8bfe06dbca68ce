//! `--start-now`: prepares a VM to run from the old LUN. Each disk becomes a read-only device, with a qcow2 overlay on the Luna volume.
//!
//! Invariants:
//! - A device's name contains the stamp of its disk, so an overlay never reads a different disk or a different state of it, except with
//!   `--force`.
//! - Repeating the command keeps all files, and creates only what this host lacks.

use super::{
    super::{part, target::require_space},
    define::{self, Definition},
    disk::{self, Change, Disk},
    domain::Use,
    hardware::Slot,
    job::Job,
    libvirt,
    old_lun::{self, OldDatastore, OldLun},
    origin,
    output::{Image, OutputFiles},
    overlay,
    progress::{self, FINISHED_EXTENSION, MigratingDisk, Migration, RECORD_EXTENSION, Record, Stage},
    proxmox, recover,
    text::safe_name,
    virsh,
    vm::Inventory,
};
use crate::event::Event;
use anyhow::{Context, Result, bail, ensure};
use luna_client::progress::warn;
use luna_client::temporary::Unfinished;
use luna_lun::host::host_name;
use luna_sys::mapper::view::{self, Stretch};
use luna_vmfs::Lun;
use std::{fs::File, io::Write, path::Path, time::Instant};

pub(super) fn run(job: &Job<'_>) -> Result<()> {
    let started = Instant::now();
    ensure!(
        libvirt::can_store(&job.dir),
        "libvirt and Proxmox VE cannot store the path {}, which has control characters or is not UTF-8; choose another directory, or copy \
         the VM without --start-now",
        job.dir.display()
    );
    let luns = old_lun::open_all(&job.options.luns)?;
    let stores = old_lun::stores(&luns)?;
    // The lock is held to the end, so that --finish cannot switch a disk while the definition is updated.
    let mut found = Migration::find(job, &stores, RECORD_EXTENSION)?;
    let begun;
    let record = match &mut found {
        Some(found) => {
            repeat(job, &luns, &stores, found)?;
            &found.record
        }
        None => {
            begun = begin(job, &luns, &stores)?;
            &begun
        }
    };
    let mut left = Vec::new();
    for disk in &record.disks {
        if disk.stage(record.vmid)? == Stage::Overlay {
            (job.report)(Event::OverlayReady { path: &disk.overlay(), bytes: disk.bytes, device: &disk.device_path() });
            left.push(disk);
        } else if record.vmid.is_some() {
            (job.report)(Event::OverlayGone { path: &disk.overlay() });
        } else {
            (job.report)(Event::AlreadyMigrated { path: &disk.raw });
        }
    }
    (job.report)(Event::VmReady { vm: &record.name, elapsed: started.elapsed() });
    let domain = record.vmid.map_or_else(|| virsh::running(&record.name).ok().flatten(), |_| None);
    let domain = domain.filter(|domain| record.disks.iter().all(|disk| disk.use_in(domain) != Use::Neither));
    if let Some(domain) = &domain {
        left.retain(|disk| disk.use_in(domain) == Use::Overlay);
        (job.report)(Event::VmRunning { vm: &record.name, copying: record.disks.len() - left.len(), disks: record.disks.len() });
    }
    let (run, copies) = match record.vmid {
        Some(id) => (proxmox::run_command(&job.dir, id), left.iter().map(|disk| proxmox::copy_command(&job.dir, id, disk)).collect()),
        None => {
            let definition = libvirt::update(&job.dir, record, job.report)?;
            (
                libvirt::run_command(&definition, &record.name),
                left.iter().map(|disk| libvirt::copy_command(&record.name, disk)).collect::<Vec<_>>(),
            )
        }
    };
    (job.report)(Event::NextSteps { run: domain.is_none().then_some(&run), copies: &copies, finish: &job.command("--finish") });
    Ok(())
}

/// Starts a new migration.
fn begin(job: &Job<'_>, luns: &[OldLun], stores: &[OldDatastore<'_>]) -> Result<Record> {
    let vm = Inventory::on(stores)?.choose(&job.options.vm)?;
    let disks = vm.ready_disks(stores, &job.options.only)?;
    let vmid = job.options.vmid;
    vmid.iter().try_for_each(|id| proxmox::require_free(&job.dir, *id))?;
    let files = OutputFiles::new(job, &vm, &disks)?;
    if vmid.is_none() {
        let nics = define::hardware(job, &vm).nics;
        libvirt::require_networks(&nics.into_iter().filter_map(|nic| nic.network).collect::<Vec<_>>())?;
    }
    let migrating = |((slot, disk), image): (&(Slot, Disk), &Image)| {
        let short: String = safe_name(slot.stem()).chars().filter(char::is_ascii).collect();
        let device = format!("vmfs-{short}-{:012x}", disk.stamp.content >> 16);
        MigratingDisk { path: disk.path.clone(), stamp: disk.stamp.clone(), bytes: disk.bytes, device, raw: image.raw.clone() }
    };
    let record = Record {
        name: files.name.clone(),
        words: vec![vm.name.clone(), job.options.vm.clone(), vm.path.clone(), vm.datastore_path(), vm.source()],
        source: Some(vm.source()),
        vmid,
        network: job.options.network.clone(),
        only: job.options.only.clone(),
        disks: disks.iter().zip(&files.images).map(migrating).collect(),
    };
    let definition = Definition::new(job, stores, &vm, &disks, &files, Some(&record))?;
    files.remove_leftovers(job)?;
    require_space(&vm.name, disks.iter().map(|(_, disk)| disk.needed_bytes()).sum(), &files.record)?;
    files.report_notes();
    let made = record.disks.iter().zip(&disks).try_for_each(|(migrating, (_, disk))| make_device(luns, migrating, disk));
    let made = made.and_then(|()| make_files(&files, &definition, &record));
    made.inspect_err(|_| record.disks.iter().for_each(|disk| drop(view::remove(&disk.device))))?;
    Ok(record)
}

/// Creates all files or none. The record is written last, and no start command is printed before it exists. After a SIGKILL, the next run
/// recognizes the files by their source.
fn make_files(files: &OutputFiles, definition: &Definition, record: &Record) -> Result<()> {
    files.make_directory()?;
    // An old record of this name must not make --finish remove the new files.
    progress::remove(&files.record.with_extension(FINISHED_EXTENSION))?;
    let mut made = Vec::new();
    let mut add = |path: &Path, fill: &dyn Fn(&File) -> Result<()>| {
        part::remove_old(path)?;
        let mut part = part::create(path)?;
        let filled = fill(&part.file).and_then(|()| Ok(part.file.sync_all()?)).and_then(|()| Ok(part.rename(path)?));
        made.push(part);
        filled.and_then(|()| progress::sync_parent(path)).with_context(|| format!("cannot create {}", path.display()))
    };
    for (disk, image) in record.disks.iter().zip(&files.images) {
        add(&disk.overlay(), &|file| {
            origin::write(file, &image.source).and_then(|()| overlay::create(file, &disk.device_path(), disk.bytes))
        })?;
        if record.vmid.is_none() {
            add(&disk.raw, &|file| origin::write(file, &image.source).and_then(|()| Ok(file.set_len(disk.bytes)?)))?;
        }
    }
    // Like the images, the definition is removed after a failure or a signal, and never replaces that of a concurrent import.
    if record.vmid.is_some() {
        progress::remove(&definition.path)?;
    }
    add(&definition.path, &|mut file| Ok(file.write_all(definition.text.as_bytes())?))?;
    add(&files.record, &|mut file| Ok(writeln!(file, "{}\n{}", serde_json::to_string(record)?, host_name())?))?;
    Unfinished::keep(made);
    definition.report_warnings();
    Ok(())
}

/// Recreates the devices of an existing migration, after a reboot or on another host.
fn repeat(job: &Job<'_>, luns: &[OldLun], stores: &[OldDatastore<'_>], found: &mut Migration) -> Result<()> {
    let record = &found.record;
    let options = job.options;
    ensure!(options.vmid.is_none_or(|id| record.vmid == Some(id)), "{} was prepared without --vmid, or with a different VMID", record.name);
    let is_same = |now: &[String], first: &[String]| now.is_empty() || now == first;
    ensure!(
        is_same(&options.only, &record.only),
        "{} was prepared with different disks; omit --only, or import additional disks to another directory",
        record.name
    );
    ensure!(
        is_same(&options.network, &record.network),
        "{} was prepared with different networks; omit --network, and change them in its .xml file before 'virsh define' (Proxmox VE: 'qm set')",
        record.name
    );
    if record.vmid.is_none() {
        recover::settle(job, record, virsh::running(&record.name).ok().flatten().as_ref())?;
    }
    for migrating in &record.disks {
        match migrating.stage(record.vmid)? {
            Stage::Overlay => {}
            Stage::Unconfirmed => {
                bail!("an earlier --finish of {} was interrupted; run it again: {}", record.name, job.command("--finish"))
            }
            Stage::Raw => continue,
        }
        let comparison = disk::compare(stores, &migrating.path, &migrating.stamp);
        let disk = match (comparison.change, comparison.disk) {
            (None, Some(disk)) => disk,
            (Some(Change::Opened(what)), Some(disk)) => {
                warn(format!("{what}; if the VM was started in VMware, the new VM may be damaged"));
                disk
            }
            (Some(Change::Changed(what)), Some(disk)) if options.force && disk.bytes == migrating.bytes => {
                warn(format!("{what}; the new VM now reads a mix of both states and may be damaged"));
                disk
            }
            (Some(Change::Changed(what)), Some(_)) => bail!(
                "{what}; {} would read a mix of both states. See \"Start over\" in vmware.md; --force prepares it anyway, so that you can rescue its files",
                record.name
            ),
            (change, _) => bail!("{}", change.map_or_default(Change::into_text)),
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
