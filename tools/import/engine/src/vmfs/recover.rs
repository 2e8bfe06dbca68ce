//! Decides which file of a disk has the newest data after a switch that Luna did not see to its end.
//!
//! If `--finish` is killed between the rename of the overlay and the pivot, the VM can be resumed on the renamed overlay. If it is killed
//! after the pivot, the VM can be resumed on the copy. The file names are the same in both cases.
//!
//! Invariant: the copy becomes the VM's image only on evidence, and an overlay that may have newer data is never removed.

use super::{
    super::part,
    domain::{Domain, Use},
    job::Job,
    libvirt, overlay,
    progress::{MigratingDisk, Record, Stage},
    virsh,
};
use crate::options::VmAction;
use anyhow::{Context, Result, bail, ensure};
use luna_client::failure::one_line;
use luna_client::paste;
use luna_client::progress::warn;
use std::{
    fs::{File, Metadata},
    io::ErrorKind,
    os::unix::fs::MetadataExt,
    path::Path,
};

/// Settles all disks of a libvirt VM. `running` is its live definition on this host. Afterward, a switch is unconfirmed only if the VM
/// still runs here from the renamed overlay, with a block copy.
pub(super) fn settle(job: &Job<'_>, record: &Record, running: Option<&Domain>) -> Result<()> {
    let saved = virsh::saved(&record.name).ok();
    for disk in &record.disks {
        let live_use = running.map_or(Use::Neither, |domain| disk.use_in(domain));
        let saved_use = saved.as_ref().map_or(Use::Neither, |domain| disk.use_in(domain));
        match (disk.stage(None)?, live_use) {
            (Stage::Unconfirmed, Use::Raw) => disk.confirm_switch()?,
            (Stage::Unconfirmed | Stage::Raw, Use::Overlay) => disk.restore_overlay()?,
            (Stage::Unconfirmed, Use::Neither) => settle_stopped(job, record, disk, saved_use)?,
            (Stage::Overlay, Use::Raw) => accept_manual_pivot(job, record, disk)?,
            (Stage::Overlay, Use::Neither) if saved_use == Use::Raw => bail!(
                "libvirt's definition of {} uses {}, but Luna has not verified that this copy is complete. If 'virsh blockcopy --pivot' has \
                 succeeded, the copy has the newest data: start the VM, then run: {}. Otherwise, return to the overlay with: virsh define {}",
                record.name,
                disk.raw.display(),
                job.command("--finish --force"),
                paste::path(&libvirt::definition_path(&job.dir, &record.name))
            ),
            _ => {}
        }
    }
    Ok(())
}

/// `--force` has another meaning for `--start-now`, where it must not choose between two files.
fn is_forced(job: &Job<'_>) -> bool {
    job.options.force && job.options.action == VmAction::Finish
}

/// Handles a VM that runs from its copy although `--finish` has not switched it.
fn accept_manual_pivot(job: &Job<'_>, record: &Record, disk: &MigratingDisk) -> Result<()> {
    ensure!(
        is_forced(job),
        "{} runs from {}, but Luna has not verified that this copy is complete. Unless 'virsh blockcopy --pivot' has succeeded, stop the VM \
         immediately. If it has, run: {}",
        record.name,
        disk.raw.display(),
        job.command("--finish --force")
    );
    disk.retire_overlay()?;
    disk.confirm_switch()
}

/// A rename advances only the ctime, and a write advances the mtime as well.
fn is_written_since_rename(overlay: &Metadata) -> bool {
    (overlay.mtime(), overlay.mtime_nsec()) >= (overlay.ctime(), overlay.ctime_nsec())
}

/// Handles an unconfirmed switch of a VM that does not run on this host.
fn settle_stopped(job: &Job<'_>, record: &Record, disk: &MigratingDisk, saved_use: Use) -> Result<()> {
    let name = &record.name;
    let old_overlay = disk.old_overlay();
    let _locks = [lock_unused(record, &old_overlay)?, lock_unused(record, &disk.raw)?];
    let overlay_meta = old_overlay.metadata()?;
    let is_overlay_written = is_written_since_rename(&overlay_meta);
    let is_saved_as_raw = saved_use == Use::Raw;
    // libvirt updates its saved definition when it pivots.
    if is_saved_as_raw && !is_overlay_written {
        return disk.confirm_switch();
    }
    // If the VM ran on from the overlay, its copy may have been restarted. It can then have all writes of the VM, but lack data of the old disk.
    let may_be_resumed = is_overlay_written && !is_saved_as_raw;
    let containment = overlay::is_contained_in(&old_overlay, &disk.raw);
    let difference = match &containment {
        Ok(true) if !may_be_resumed => return disk.confirm_switch(),
        Ok(true) => "may differ".to_owned(),
        Ok(false) => "differ".to_owned(),
        Err(e) => format!("cannot be compared ({})", one_line(e)),
    };
    // Without a saved definition, a newer copy can also mean that the VM has run from it.
    let is_recopied = saved_use == Use::Overlay && matches!(containment, Ok(true));
    if may_be_resumed && (is_recopied || overlay_meta.modified()? > disk.raw.metadata()?.modified()?) {
        warn(format!("{name} was resumed after an interrupted --finish, so {} has its newest data", disk.overlay().display()));
        return disk.restore_overlay();
    }
    ensure!(
        is_forced(job),
        "an earlier --finish of {name} was interrupted, and {} and {} {difference}. Find out which of them the VM ran from last (\"Step 8 \
         fails\" in vmware.md). To continue from the copy, run: {}. To continue from the overlay, run: mv {} {} && {}",
        old_overlay.display(),
        disk.raw.display(),
        job.command("--finish --force"),
        paste::path(&old_overlay),
        paste::path(&disk.overlay()),
        job.command("--start-now")
    );
    let kept = disk.raw.with_extension(format!("kept-{}.qcow2", overlay_meta.ino()));
    match std::fs::hard_link(&old_overlay, &kept) {
        // An earlier run was killed at this point.
        Err(e) if e.kind() == ErrorKind::AlreadyExists => {}
        linked => linked.with_context(|| format!("cannot create {}", kept.display()))?,
    }
    warn(format!("the overlay may have newer data than {}, and is kept as {}", disk.raw.display(), kept.display()));
    disk.confirm_switch()
}

/// Fails if the VM uses `image` on any host. Stopping the VM, which is the usual advice, could separate the two files.
pub(super) fn lock_unused(record: &Record, image: &Path) -> Result<File> {
    ensure!(image.try_exists()?, "{} does not exist; restore it, and try again", image.display());
    part::lock_if_unused(image)?.with_context(|| {
        format!("{} is in use; run --finish on the host where {} runs, before you resume or stop it", image.display(), record.name)
    })
}
