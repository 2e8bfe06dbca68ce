//! Copies the disks of a VM that is powered off. Holes are not read, and blocks of zeros are not written.
//!
//! Invariant: no image gets its final name until all are copied and the source disks have been verified as unchanged.

use super::{
    super::{
        part,
        target::{require_reserve, require_space},
    },
    define::Definition,
    disk::{self, Change, Disk},
    job::Job,
    libvirt,
    old_lun::{self, OldDatastore, OldLun},
    origin,
    output::OutputFiles,
    progress::{Migration, RECORD_EXTENSION, write_text},
    proxmox,
    vm::Inventory,
};
use crate::event::Event;
use anyhow::{Context, Result, bail, ensure};
use luna_client::paste;
use luna_client::progress::Progress;
use luna_client::rights::{PRIVATE_MODE, Rights};
use luna_client::temporary::Unfinished;
use luna_lun::AlignedBuf;
use luna_vmfs::{Location, Lun};
use parking_lot::Mutex;
use std::{
    fs::File,
    os::unix::fs::{FileExt, OpenOptionsExt},
    time::Instant,
};

/// The queue depth. A higher one would starve the VMs that use the same LUNs.
const THREADS: usize = 8;
const CHUNK_BYTES: u64 = 1 << 20;
const BLOCK_BYTES: usize = 4096;
/// How much is copied between two checks of the free space.
const SPACE_CHECK_INTERVAL_BYTES: u64 = 64 * CHUNK_BYTES;

/// A range that is copied with one read.
struct Chunk {
    /// The offset in the image.
    start: u64,
    bytes: u64,
    location: Location,
}

pub(super) fn run(job: &Job<'_>) -> Result<()> {
    let started = Instant::now();
    let luns = old_lun::open_all(&job.options.luns)?;
    let stores = old_lun::stores(&luns)?;
    require_no_migration(job, &stores)?;
    let vm = Inventory::on(&stores)?.choose(&job.options.vm)?;
    let disks = vm.ready_disks(&stores, &job.options.only)?;
    job.options.vmid.iter().try_for_each(|id| proxmox::require_free(&job.dir, *id))?;
    let files = OutputFiles::new(job, &vm, &disks)?;
    files.require_replaceable(job)?;
    let definition = Definition::new(job, &stores, &vm, &disks, &files, None)?;
    files.make_directory()?;
    let data_bytes = disks.iter().map(|(_, disk)| disk.data_bytes()).sum();
    files.images.iter().try_for_each(|image| part::remove_old(&image.raw))?;
    require_space(&vm.name, disks.iter().map(|(_, disk)| disk.needed_bytes()).sum(), &files.images[0].raw)?;
    files.report_notes();
    let bar = Progress::begin("Importing", data_bytes);
    let mut parts = Vec::new();
    for ((_, disk), image) in disks.iter().zip(&files.images) {
        let part = part::create(&image.raw)?;
        origin::write(&part.file, &image.source)?;
        copy(&luns, disk, &part, &bar).with_context(|| format!("cannot import {}", vm.name))?;
        parts.push(part);
    }
    drop(bar);
    // Reopen the datastores, because their system files may have grown during the copy.
    let now = old_lun::stores(&luns)?;
    for (_, disk) in &disks {
        if let Some(what) = disk::compare(&now, &disk.path, &disk.stamp).change.map(Change::into_text) {
            bail!("{what}; the copy of {} may be damaged, and was removed. Keep the VM powered off, and import it again", vm.name);
        }
    }
    // The copy may have taken hours, during which another import may have taken one of the names.
    let is_free = OutputFiles::new(job, &vm, &disks)?.has_same_names(&files);
    ensure!(is_free, "another VM has taken a name that was chosen for {}, so the copy was removed; import it again", vm.name);
    for ((part, image), (_, disk)) in parts.iter().zip(&files.images).zip(&disks) {
        let used = part::publish(part, &image.raw, job.options.force, &[Rights::of_caller(PRIVATE_MODE)])
            .with_context(|| format!("cannot import {}", vm.name))?;
        (job.report)(Event::DiskCopied { path: &image.raw, bytes: disk.bytes, allocated_bytes: used });
    }
    (job.report)(Event::VmCopied { vm: &vm.name, elapsed: started.elapsed() });
    write_text(&definition.path, &definition.text)?;
    definition.report_warnings();
    (job.report)(Event::VmDefined { command: &definition.run_command });
    Ok(())
}

/// Fails if the VM is between `--start-now` and `--finish`. The message has the commands for "Start over" in vmware.md, because only the
/// record shows which files and devices belong to the VM.
fn require_no_migration(job: &Job<'_>, stores: &[OldDatastore<'_>]) -> Result<()> {
    let Some(found) = Migration::find(job, stores, RECORD_EXTENSION)? else { return Ok(()) };
    let record = &found.record;
    let (vm, definition) = match record.vmid {
        Some(id) => (format!("VM {id}"), proxmox::script(&job.dir, id)),
        None => (format!("the domain {}", record.name), libvirt::definition_path(&job.dir, &record.name)),
    };
    let files: Vec<_> = record.disk_files()?.iter().chain([&definition, &found.path]).map(|file| paste::path(file)).collect();
    let devices: Vec<_> = record.disks.iter().map(|disk| paste::word(&disk.device)).collect();
    bail!(
        "{} was started from the old LUN and may have newer data; continue with: {}. To discard everything that it has written on Luna and \
         start over, stop and remove {vm}, then run: rm -f {}; dmsetup remove {}",
        record.name,
        job.command("--start-now"),
        files.join(" "),
        devices.join(" ")
    )
}

fn chunks(disk: &Disk) -> impl Iterator<Item = Chunk> {
    let starts = disk.extents.iter().scan(0, |end, extent| Some(std::mem::replace(end, *end + extent.bytes)));
    let written = starts.zip(&disk.extents).filter_map(|(start, extent)| Some((start, extent.bytes, extent.location?)));
    written.flat_map(|(start, bytes, location)| {
        (0..bytes).step_by(CHUNK_BYTES as usize).map(move |done| Chunk {
            start: start + done,
            bytes: CHUNK_BYTES.min(bytes - done),
            location: Location { at: location.at + done, ..location },
        })
    })
}

fn copy(luns: &[OldLun], disk: &Disk, part: &Unfinished, bar: &Progress) -> Result<()> {
    // Round up to whole blocks, so that the last O_DIRECT write is aligned too.
    part.file.set_len(disk.bytes.next_multiple_of(BLOCK_BYTES as u64))?;
    let new = File::options().write(true).custom_flags(libc::O_DIRECT).open(part.path())?;
    let left = Mutex::new(Some(chunks(disk).zip(0..)));
    let work = || {
        let mut buffer = AlignedBuf::empty();
        let next = || left.lock().as_mut()?.next();
        while let Some((chunk, n)) = next() {
            let checked = if n % (SPACE_CHECK_INTERVAL_BYTES / CHUNK_BYTES) == 0 {
                require_reserve(part.path(), SPACE_CHECK_INTERVAL_BYTES)
            } else {
                Ok(())
            };
            checked.and_then(|()| copy_chunk(luns, &chunk, &mut buffer, &new)).inspect_err(|_| *left.lock() = None)?;
            bar.advance(chunk.bytes);
        }
        anyhow::Ok(())
    };
    std::thread::scope(|scope| {
        let threads = (0..THREADS).map(|_| std::thread::Builder::new().spawn_scoped(scope, work)).collect::<Result<Vec<_>, _>>()?;
        threads.into_iter().try_for_each(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })?;
    Ok(part.file.set_len(disk.bytes)?)
}

fn copy_chunk(luns: &[OldLun], chunk: &Chunk, buffer: &mut AlignedBuf, new: &File) -> Result<()> {
    let Chunk { start, bytes, location } = *chunk;
    let lun = &luns[location.lun];
    let data = lun
        .read_aligned(buffer, location.at, bytes as usize)
        .with_context(|| format!("cannot read {} at byte {}", lun.name(), location.at))?;
    let padded = (!data.len().is_multiple_of(BLOCK_BYTES)).then(|| AlignedBuf::padded_copy(data));
    let data = padded.as_ref().map_or(data, AlignedBuf::bytes);
    let is_zero = data.chunks(BLOCK_BYTES).map(|block| block == [0; BLOCK_BYTES]).collect::<Vec<_>>();
    let mut at = 0;
    for same in is_zero.chunk_by(|a, b| a == b) {
        if !same[0] {
            new.write_all_at(&data[at..][..same.len() * BLOCK_BYTES], start + at as u64)?;
        }
        at += same.len() * BLOCK_BYTES;
    }
    Ok(())
}
