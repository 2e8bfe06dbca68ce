//! Detaches images, on request and after the unmount.

use super::threads::for_each;
use crate::disks::error::AttachError;
use crate::state::MountState;
use luna_control::disks::Detached;
use luna_format::Ino;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long to wait for the images to be detached after the unmount.
const DETACH_TIMEOUT: Duration = Duration::from_secs(20);

/// Executes `detach INODE`, or `detach all` if `which` is `None`. `detach all` changes nothing if any of the devices is known to be open.
pub(crate) fn detach(mount: &MountState, which: Option<Ino>) -> Result<Detached, AttachError> {
    let Some(fs) = mount.fs() else { return Err(AttachError::NotMember) };
    let mut chosen = mount.disks.all();
    chosen.retain(|(ino, _)| which.is_none_or(|which| *ino == which));
    if chosen.is_empty() && which.is_some() {
        return Err(AttachError::NotAttached);
    }
    if which.is_none()
        && let Some((_, open)) = chosen.iter().find(|(_, disk)| disk.device.is_open())
    {
        return Err(open.in_use());
    }
    let errors = for_each(&chosen, |(ino, disk)| disk.detach(fs).map(|()| mount.disks.remove(*ino, disk)));
    if errors.is_empty() { Ok(Detached { detached: chosen.len() as u64 }) } else { Err(AttachError::Several(errors)) }
}

/// Forcibly detaches all images after the unmount. An image that still has I/O in flight stays in the table.
pub(crate) fn end_all(mount: &Arc<MountState>) {
    {
        // Wait for an `attach` in progress, and refuse later ones.
        let _change = mount.disks.changes.lock();
        mount.disks.table.lock().is_closed = true;
    }
    let thread_mount = Arc::clone(mount);
    let disks = mount.disks.all();
    let begun = Instant::now();
    let detach_all = move || {
        let Some(fs) = thread_mount.fs() else { return };
        for error in for_each(&disks, |(ino, disk)| disk.force_detach(fs).map(|()| thread_mount.disks.remove(*ino, disk))) {
            tracing::warn!(%error, "cannot detach an image");
        }
    };
    // Detaching blocks for as long as all paths are down, so it runs on a thread that can be abandoned.
    let is_running = !mount.disks.all().is_empty() && super::threads::spawn("luna-disk", detach_all);
    while is_running && !mount.disks.all().is_empty() && begun.elapsed() < DETACH_TIMEOUT {
        std::thread::sleep(Duration::from_millis(5));
    }
}
