//! `--finish`: switches a running VM from its overlays to its copies, and removes the overlays and devices.
//!
//! QEMU flushes the destination of a block copy only when it pivots. The order is therefore: pause the VM, let the copy catch up, sync it,
//! rename the overlay, pivot, confirm the switch, and resume. See `progress` for the invariant. The command can be killed at any step and
//! repeated.

use super::{
    disk::{self, Change},
    domain::Use,
    job::Job,
    libvirt, old_lun,
    progress::{self, FINISHED_EXTENSION, MigratingDisk, Migration, RECORD_EXTENSION, Record, Stage},
    proxmox, recover, virsh,
};
use crate::event::Event;
use anyhow::{Context, Result, bail, ensure};
use luna_client::paste;
use luna_client::progress::warn;
use luna_lun::host::host_name;
use luna_sys::mapper::view;
use std::{
    os::unix::fs::MetadataExt,
    time::{Duration, Instant},
};

/// After this delay, QEMU's job progress includes the last writes of a paused VM.
const PROGRESS_UPDATE_DELAY: Duration = Duration::from_millis(200);
/// How long the VM stays paused while its copies catch up.
const MAX_CATCH_UP_TIME: Duration = Duration::from_secs(10);

pub(super) fn run(job: &Job<'_>) -> Result<()> {
    // A read of the old LUN can block while the VM is paused, so it identifies the VM only if the name does not.
    let luns = if Migration::is_clear_by_name(job)? { Vec::new() } else { old_lun::open_all(&job.options.luns).unwrap_or_default() };
    let stores = old_lun::stores(&luns).unwrap_or_default();
    let Some(mut found) = Migration::find(job, &stores, RECORD_EXTENSION)? else {
        let none = || format!("{} is already finished, or was not prepared with --start-now in {}", job.options.vm, job.dir.display());
        return clean_up(job, &Migration::find(job, &stores, FINISHED_EXTENSION)?.with_context(none)?);
    };
    match found.record.vmid {
        Some(id) => finish_proxmox(job, &found.record, id)?,
        None => finish_libvirt(job, &found.record)?,
    }
    // Retire the record first. While it is in force, the renamed overlays are the proof of the switch.
    let finished = found.path.with_extension(FINISHED_EXTENSION);
    progress::rename(&found.path, &finished)?;
    found.path = finished;
    clean_up(job, &found)
}

/// Removes what a finished migration no longer needs.
fn clean_up(job: &Job<'_>, found: &Migration) -> Result<()> {
    let record = &found.record;
    for disk in &record.disks {
        // If the switch is not confirmed, these files belong to a later migration.
        if disk.confirmation().exists() {
            [disk.old_overlay(), disk.target(), disk.confirmation()].iter().try_for_each(|path| progress::remove(path))?;
        }
        if let Err(e) = view::remove(&disk.device) {
            warn(format!("cannot remove {}: {e}", disk.device_path().display()));
        }
        if let (Ok(meta), None) = (disk.raw.metadata(), record.vmid) {
            (job.report)(Event::DiskCopied { path: &disk.raw, bytes: meta.len(), allocated_bytes: meta.blocks() * 512 });
        }
    }
    progress::remove(&found.path)?;
    (job.report)(Event::VmMigrated { vm: &record.name });
    let others: Vec<_> = found.hosts.iter().filter(|host| **host != host_name()).map(String::as_str).collect();
    if !others.is_empty() {
        let devices: Vec<_> = record.disks.iter().map(|disk| disk.device.as_str()).collect();
        (job.report)(Event::DevicesLeft { hosts: &others, devices: &devices });
    }
    Ok(())
}

/// Fails if these disks were opened or changed in VMware, unless `--force` is given.
fn require_unchanged<'a>(job: &Job<'_>, disks: impl Iterator<Item = &'a MigratingDisk>) -> Result<()> {
    let disks: Vec<_> = disks.collect();
    let changes = || {
        let luns = old_lun::open_all(&job.options.luns)?;
        let stores = old_lun::stores(&luns)?;
        let all = disks.iter().filter_map(|disk| disk::compare(&stores, &disk.path, &disk.stamp).change);
        anyhow::Ok(all.max_by_key(|change| matches!(change, Change::Changed(_))))
    };
    let found =
        if disks.is_empty() { None } else { changes().unwrap_or_else(|e| Some(Change::Unknown(luna_client::failure::one_line(&e)))) };
    match found {
        Some(change) if job.options.force => warn(format!("{}; check the file systems in the guest", change.into_text())),
        Some(Change::Changed(what)) => bail!("{what}; the copy may be damaged. See \"Start over\" in vmware.md; --force keeps this copy"),
        Some(Change::Opened(what)) => {
            bail!("{what}; if it was a backup, add --force. If the VM was started, the copy may be damaged (vmware.md)")
        }
        Some(Change::Unknown(why)) => {
            bail!("cannot check the old disks, so nothing was changed: {why}; try again, or skip this check with --force")
        }
        None => {}
    }
    Ok(())
}

fn finish_proxmox(job: &Job<'_>, record: &Record, id: u32) -> Result<()> {
    for disk in &record.disks {
        let overlay = disk.overlay();
        let copy = proxmox::copy_command(&job.dir, id, disk);
        ensure!(disk.stage(record.vmid)? == Stage::Raw, "{} still exists; move its data first: {copy}", overlay.display());
    }
    require_unchanged(job, record.disks.iter())?;
    let _ = std::fs::remove_file(proxmox::script(&job.dir, id));
    Ok(())
}

fn finish_libvirt(job: &Job<'_>, record: &Record) -> Result<()> {
    let name = &record.name;
    let domain = virsh::running(&record.name)?;
    // A disk that was pivoted by hand is about to count as switched, although its source was never checked.
    let is_pivoted =
        |disk: &&MigratingDisk| domain.as_ref().is_some_and(|domain| disk.use_in(domain) == Use::Raw) && disk.overlay().exists();
    if job.options.force {
        require_unchanged(job, record.disks.iter().filter(is_pivoted))?;
    }
    recover::settle(job, record, domain.as_ref())?;
    let mut waiting = Vec::new();
    for disk in &record.disks {
        let copy = libvirt::copy_command(name, disk);
        let overlay = disk.overlay();
        let raw = disk.raw.display();
        match (domain.as_ref().map_or(Use::Neither, |domain| disk.use_in(domain)), disk.stage(None)?) {
            (Use::Copied, _) => waiting.push(disk),
            (Use::Copying, _) => {
                bail!("{raw} is not complete yet; 'virsh blockjob {name} {}' shows the progress", paste::path(&overlay))
            }
            (Use::Overlay, _) => bail!("no copy to {raw} is running; start it, and wait for it to complete: {copy}"),
            (Use::Neither, Stage::Overlay) => bail!(
                "{name} does not run from {} on this host; use the host where it runs. If it is stopped, continue with: {}",
                overlay.display(),
                job.command("--start-now")
            ),
            (Use::Neither, _) => drop(recover::lock_unused(record, &disk.old_overlay())?),
            (Use::Raw, _) => {}
        }
    }
    require_unchanged(job, waiting.iter().copied())?;
    if !waiting.is_empty() {
        switch(job, name, &waiting)?;
    }
    let definition = libvirt::update(&job.dir, record, job.report)?;
    if virsh::saved(name).is_ok_and(|saved| record.disks.iter().any(|disk| disk.use_in(&saved) == Use::Overlay)) {
        warn(format!(
            "the saved definition still refers to the overlay; before the next start, run: virsh define {}",
            paste::path(&definition)
        ));
    }
    if domain.is_some() && virsh::is_paused(name)? {
        (job.report)(Event::VmPaused { vm: name });
    }
    Ok(())
}

/// Waits until the copies contain the last writes of the VM, which has just been paused.
fn catch_up(name: &str, disks: &[&MigratingDisk]) -> Result<()> {
    let started = Instant::now();
    std::thread::sleep(PROGRESS_UPDATE_DELAY);
    for disk in disks {
        while !virsh::is_up_to_date(name, &disk.overlay())? {
            ensure!(started.elapsed() < MAX_CATCH_UP_TIME, "{} is far behind; try again when the VM writes less", disk.raw.display());
            std::thread::sleep(PROGRESS_UPDATE_DELAY / 4);
        }
    }
    Ok(())
}

/// Switches these disks to their completed copies. If it is uncertain which file the VM uses, the VM stays paused.
fn switch(job: &Job<'_>, name: &str, disks: &[&MigratingDisk]) -> Result<()> {
    // Flush most of the data while the VM is still running, to shorten the pause.
    disks.iter().try_for_each(|disk| disk.sync_copy())?;
    // Ignore signals from here on. Otherwise an administrator might resume the VM on an overlay that is already marked as switched.
    luna_client::signals::disarm(luna_client::signals::ending_signals().chain([libc::SIGTSTP]))?;
    let was_paused = virsh::is_paused(name)?;
    let started = Instant::now();
    virsh::run(&["suspend", name])?;
    let switch_one = |disk: &&MigratingDisk| {
        if disk.stage(None)? == Stage::Overlay {
            disk.retire_overlay()?;
        }
        virsh::run(&["blockjob", name, &disk.overlay().display().to_string(), "--pivot"]).map(drop)
    };
    let switched = (|| {
        catch_up(name, disks)?;
        let is_mirroring = virsh::running(name)?.is_some_and(|domain| disks.iter().all(|disk| disk.use_in(&domain) == Use::Copied));
        ensure!(is_mirroring, "a block copy has failed; start it again");
        disks.iter().try_for_each(|disk| disk.sync_copy())?;
        disks.iter().try_for_each(switch_one)
    })();
    let domain = virsh::running(name)?;
    let mut all_switched = true;
    let mut confirmed = Ok(());
    for disk in disks {
        let live_use = domain.as_ref().map_or(Use::Neither, |domain| disk.use_in(domain));
        all_switched &= live_use == Use::Raw;
        match (live_use, disk.stage(None)?) {
            // A missing note is no reason to keep the VM paused: the next run sees which file it uses.
            (Use::Raw, Stage::Unconfirmed) => confirmed = confirmed.and(disk.confirm_switch()),
            // If the VM has stopped, the next run compares the files.
            (Use::Raw | Use::Neither, _) | (_, Stage::Overlay) => {}
            _ => disk.restore_overlay()?,
        }
    }
    if !was_paused && domain.is_some() {
        virsh::run(&["resume", name])?;
    }
    switched.and(confirmed).with_context(|| format!("cannot switch {name} to its copy"))?;
    ensure!(all_switched, "{name} has not switched to its copy; try again");
    (job.report)(Event::VmSwitched { vm: name, pause: started.elapsed() });
    Ok(())
}
