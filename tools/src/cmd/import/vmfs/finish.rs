//! `--finish`: switches a running VM from its overlays to its copies, and removes the overlays and devices.
//!
//! QEMU flushes the destination of a block copy only when it pivots. The order is therefore: pause the VM, let the copy catch up, sync it,
//! rename the overlay, pivot, and resume. See `progress` for the invariant. The command can be killed at any step and repeated.

use super::{
    super::part,
    disk::{self, Change},
    domain::Use,
    job::Job,
    libvirt, old_lun,
    progress::{MigratingDisk, Migration, Record, Stage, sync_parent},
    proxmox, virsh,
};
use crate::size::human;
use anyhow::{Context, Result, bail, ensure};
use luna_lun::mapper::view;
use luna_node::{options::host_name, paste};
use std::{
    fs::File,
    os::unix::fs::MetadataExt,
    path::Path,
    time::{Duration, Instant},
};

/// After this delay, QEMU's job progress includes the last writes of a paused VM.
const PROGRESS_UPDATE_DELAY: Duration = Duration::from_millis(200);
/// How long the VM stays paused while its copies catch up.
const MAX_CATCH_UP_TIME: Duration = Duration::from_secs(10);

pub(super) fn run(job: &Job<'_>) -> Result<()> {
    let none = || format!("{} is already finished, or was not prepared with --start-now in {}", job.vm, job.dir.display());
    let found = Migration::find(job)?.with_context(none)?;
    let record = &found.record;
    match record.vmid {
        Some(id) => finish_proxmox(job, record, id)?,
        None => finish_libvirt(job, record)?,
    }
    // Remove the record first. While it exists, the renamed overlays are the proof of the switch.
    std::fs::remove_file(&found.path).with_context(|| format!("cannot remove {}", found.path.display()))?;
    sync_parent(&found.path)?;
    for disk in &record.disks {
        [disk.old_overlay(), disk.target()].iter().for_each(|path| drop(std::fs::remove_file(path)));
        if let Err(e) = view::remove(&disk.device) {
            eprintln!("luna: warning: cannot remove {}: {e}", disk.device_path().display());
        }
        if let (Ok(meta), None) = (disk.raw.metadata(), record.vmid) {
            println!("{}: {}, {} allocated", disk.raw.display(), human(meta.len()), human(meta.blocks() * 512));
        }
    }
    println!("{} no longer needs the old LUN", record.name);
    let others: Vec<_> = found.hosts.iter().filter(|host| **host != host_name()).map(String::as_str).collect();
    if !others.is_empty() {
        let devices: Vec<_> = record.disks.iter().map(|disk| paste::word(&disk.device)).collect();
        println!("on {}, unless rebooted since, run: dmsetup remove {}", others.join(" and "), devices.join(" "));
    }
    Ok(())
}

/// Fails if these disks were opened or changed in VMware, unless `--force` is given.
fn require_unchanged<'a>(job: &Job<'_>, disks: impl Iterator<Item = &'a MigratingDisk>) -> Result<()> {
    let disks: Vec<_> = disks.collect();
    let changes = || {
        let luns = old_lun::open_all(job.luns)?;
        let stores = old_lun::stores(&luns)?;
        let all = disks.iter().filter_map(|disk| disk::compare(&stores, &disk.path, &disk.stamp).change);
        anyhow::Ok(all.max_by_key(|change| matches!(change, Change::Changed(_))))
    };
    let found = if disks.is_empty() { None } else { changes().unwrap_or_else(|e| Some(Change::Unknown(crate::failure::one_line(&e)))) };
    match found {
        Some(change) if job.args.force => eprintln!("luna: warning: {}; check the file systems in the guest", change.into_text()),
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
    let mut waiting = Vec::new();
    let mut unchecked = Vec::new();
    for disk in &record.disks {
        let stage = disk.stage(None)?;
        let copy = libvirt::copy_command(name, disk);
        let overlay = disk.overlay();
        let raw = disk.raw.display();
        match (domain.as_ref().map(|domain| disk.use_in(domain)), stage) {
            (Some(Use::Copied), _) => waiting.push(disk),
            (Some(Use::Copying), _) => {
                bail!("{raw} is not complete yet; 'virsh blockjob {name} {}' shows the progress", paste::path(&overlay))
            }
            (Some(Use::Overlay), _) => {
                // An earlier run may have been killed between the rename and the pivot, and the block copy may have stopped since.
                rename_if(stage == Stage::Raw, &disk.old_overlay(), &overlay)?;
                bail!("no copy to {raw} is running; start it, and wait for it to complete: {copy}");
            }
            (Some(Use::Raw), Stage::Overlay) => {
                let unseen = format!("{name} runs from {raw}, but Luna has not verified that this copy is complete");
                ensure!(
                    job.args.force,
                    "{unseen}. If 'virsh blockcopy --pivot' has succeeded, add --force; if not, stop the VM immediately"
                );
                rename_if(true, &overlay, &disk.old_overlay())?;
            }
            (None | Some(Use::Neither), Stage::Overlay) => {
                bail!(
                    "{name} does not run from {} on this host; use the host where it runs, or start it and copy its data",
                    overlay.display()
                )
            }
            (None | Some(Use::Neither), Stage::Raw) => drop(part::require_unused(&disk.old_overlay())?),
            (Some(Use::Raw), Stage::Raw) => {}
        }
        unchecked.extend((stage == Stage::Overlay).then_some(disk));
    }
    require_unchanged(job, unchecked.into_iter())?;
    if !waiting.is_empty() {
        switch(name, &waiting)?;
    }
    let definition = libvirt::update(&job.dir, record)?;
    if virsh::saved(name).is_ok_and(|saved| record.disks.iter().any(|disk| disk.use_in(&saved) == Use::Overlay)) {
        eprintln!(
            "luna: warning: the saved definition still refers to the overlay; before the next start, run: virsh define {}",
            paste::path(&definition)
        );
    }
    if domain.is_some() && virsh::is_paused(name)? {
        println!("{name} is paused; 'virsh resume {name}' resumes it");
    }
    Ok(())
}

fn rename_if(is_needed: bool, from: &Path, to: &Path) -> Result<()> {
    if is_needed {
        std::fs::rename(from, to).with_context(|| format!("cannot rename {}", from.display()))?;
        sync_parent(to)?;
    }
    Ok(())
}

fn sync(disk: &MigratingDisk) -> Result<()> {
    File::open(&disk.raw).and_then(|file| file.sync_all()).with_context(|| format!("cannot write {}", disk.raw.display()))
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
fn switch(name: &str, disks: &[&MigratingDisk]) -> Result<()> {
    // Flush most of the data while the VM is still running, to shorten the pause.
    disks.iter().try_for_each(|disk| sync(disk))?;
    // Ignore signals from here on. Otherwise an administrator might resume the VM on an overlay that is already marked as switched.
    crate::signals::disarm(crate::signals::ending_signals().chain([libc::SIGTSTP]))?;
    let was_paused = virsh::is_paused(name)?;
    let started = Instant::now();
    virsh::run(&["suspend", name])?;
    let switch_one = |disk: &&MigratingDisk| {
        rename_if(disk.stage(None)? == Stage::Overlay, &disk.overlay(), &disk.old_overlay())?;
        virsh::run(&["blockjob", name, &disk.overlay().display().to_string(), "--pivot"]).map(drop)
    };
    let switched = (|| {
        catch_up(name, disks)?;
        let is_mirroring = virsh::running(name)?.is_some_and(|domain| disks.iter().all(|disk| disk.use_in(&domain) == Use::Copied));
        ensure!(is_mirroring, "a block copy has failed; start it again");
        disks.iter().try_for_each(|disk| sync(disk))?;
        disks.iter().try_for_each(switch_one)
    })();
    let domain = virsh::running(name)?;
    let mut all_switched = true;
    for disk in disks {
        match domain.as_ref().map_or(Use::Neither, |domain| disk.use_in(domain)) {
            Use::Raw => continue,
            // The VM has stopped, and both files are identical.
            Use::Neither => {}
            _ => rename_if(disk.stage(None)? == Stage::Raw, &disk.old_overlay(), &disk.overlay())?,
        }
        all_switched = false;
    }
    if !was_paused && domain.is_some() {
        virsh::run(&["resume", name])?;
    }
    switched.with_context(|| format!("cannot switch {name} to its copy"))?;
    ensure!(all_switched, "{name} has not switched to its copy; try again");
    println!("{name}: switched to its copy, with a pause of {:.1} s", started.elapsed().as_secs_f64());
    Ok(())
}
