//! Detaches images whose device no process has open, when the attachment is in the way: of a rollback (`commands::image_users`), or of
//! freeing a deleted image.
//!
//! Invariant: an open device is never removed. The kernel checks that during the removal, so the checks here only save work.

use super::threads::{for_each, spawn};
use crate::disks::attached_disk::AttachedDisk;
use crate::disks::error::AttachError;
use crate::state::MountState;
use luna_format::Ino;
use luna_fs::mount::Fs;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// `luna attach --lock` announces a VM, whose QEMU opens the device a moment later. For this long, the attachment counts as in use.
const START_TIME: Duration = Duration::from_mins(1);

/// An attached image whose inode another host may have changed.
struct Suspect {
    ino: Ino,
    disk: Arc<AttachedDisk>,
    /// See [`Fs::open_lock_contests`].
    contests: u64,
}

/// Detaches the image if it is attached and its device is not open. Returns whether it did. `why` is for the log.
pub(crate) fn detach_if_idle(mount: &MountState, fs: &Arc<Fs>, ino: Ino, why: &str) -> bool {
    let disk = mount.disks.get(ino);
    let is_starting = |disk: &AttachedDisk| disk.write_lock.locked_for().is_some_and(|time| time < START_TIME);
    disk.is_some_and(|disk| !is_starting(&disk) && detach_disk_if_idle(mount, fs, ino, &disk, why))
}

fn detach_disk_if_idle(mount: &MountState, fs: &Arc<Fs>, ino: Ino, disk: &Arc<AttachedDisk>, why: &str) -> bool {
    if disk.device.is_open() {
        return false;
    }
    match disk.detach(fs) {
        Ok(()) => {
            mount.disks.remove(ino, disk);
            tracing::info!(path = disk.path, why, "removed an idle attachment");
            true
        }
        Err(AttachError::InUse { .. }) => false,
        Err(error) => {
            tracing::warn!(path = disk.path, why, %error, "cannot remove an idle attachment");
            false
        }
    }
}

/// Detaches the idle images that were deleted on any host, and frees what deleted snapshots have left to attached images. The watcher calls
/// this about once a second. It never blocks, and sends no message unless a host has asked for the open lock of an image.
pub(super) fn follow_deletions(mount: &Arc<MountState>) {
    let Some(fs) = mount.fs().filter(|fs| fs.volume.check_active().is_ok()) else { return };
    let state = &mount.inquiries;
    let disks = mount.disks.all();
    let mut reviewed = state.reviewed_contests.lock();
    reviewed.retain(|ino, _| disks.iter().any(|(attached, _)| attached == ino));
    let suspects: Vec<Suspect> = disks
        .into_iter()
        .map(|(ino, disk)| Suspect { ino, disk, contests: fs.open_lock_contests(ino) })
        .filter(|s| reviewed.get(&s.ino) != Some(&s.contests) || fs.is_known_orphan(s.ino) && !s.disk.device.is_open())
        .collect();
    drop(reviewed);
    if suspects.is_empty() || state.is_reviewing.swap(true, Ordering::AcqRel) {
        return;
    }
    let thread_mount = Arc::clone(mount);
    let fs = Arc::clone(fs);
    let review_all = move || {
        for error in for_each(&suspects, |suspect| review(&thread_mount, &fs, suspect)) {
            tracing::debug!(%error, "cannot check whether an attached image was deleted; trying again later");
        }
        thread_mount.inquiries.is_reviewing.store(false, Ordering::Release);
    };
    if !spawn("luna-disk", review_all) {
        state.is_reviewing.store(false, Ordering::Release);
    }
}

fn review(mount: &MountState, fs: &Arc<Fs>, suspect: &Suspect) -> Result<(), AttachError> {
    let is_deleted = fs.review_open_file(suspect.ino)?;
    mount.inquiries.reviewed_contests.lock().insert(suspect.ino, suspect.contests);
    if is_deleted {
        detach_disk_if_idle(mount, fs, suspect.ino, &suspect.disk, "the image was deleted");
    }
    Ok(())
}
