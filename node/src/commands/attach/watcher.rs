//! The thread that watches the attached images. It never blocks: every job gets its own thread, because the I/O of one image may hang, and
//! another host may hold an image's lock for a long time.

use super::detach::detach;
use super::obstacles;
use super::threads::spawn;
use crate::disks::attached_disk::{AttachedDisk, BypassContext};
use crate::state::MountState;
use luna_format::Ino;
use rustix::fs::AtFlags;
use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// How often to check whether another host or a local process is waiting for an image.
const TICK: Duration = Duration::from_millis(10);
/// The interval between the checks of things that rarely change.
const SLOW_CHECK_TICKS: usize = 20;
/// The kernel's statistics are read for at most this many images per tick.
const MAX_POLLS_PER_TICK: usize = 16;

/// Watches the images until none is left and the LUN has been reclaimed.
pub(super) fn watch(mount: &Arc<MountState>) {
    let mut mount_point = None;
    let mut is_allowed = false;
    let is_detaching = Arc::new(AtomicBool::new(false));
    for tick in 0_usize.. {
        std::thread::sleep(TICK);
        let disks = mount.disks.all();
        if tick.is_multiple_of(SLOW_CHECK_TICKS) {
            is_allowed = obstacles::for_bypass(mount).is_none();
            let is_claimed = mount.disks.lender.as_ref().is_none_or(|lender| lender.reclaim());
            let mut table = mount.disks.table.lock();
            if table.disks.is_empty() && (is_claimed || table.is_closed) {
                table.is_watched = false;
                return;
            }
            drop(table);
            check_devices(mount, &disks, &is_detaching);
            super::idle::follow_deletions(mount);
        }
        let is_allowed_now = is_allowed && obstacles::quick_check(mount).is_none();
        let poll_ticks = disks.len().div_ceil(MAX_POLLS_PER_TICK).max(1);
        for (n, (_, disk)) in disks.iter().enumerate() {
            poll_image(mount, disk, is_allowed_now, (tick + n).is_multiple_of(poll_ticks));
        }
        if tick.is_multiple_of(poll_ticks) {
            // Keep the mount point busy. Otherwise an unmount, including the one at shutdown, could take it away from running guests.
            let is_open = disks.iter().any(|(_, disk)| disk.device.is_open());
            mount_point = if is_open { mount_point.or_else(|| open_mount_point(mount)) } else { None };
        }
    }
}

fn poll_image(mount: &Arc<MountState>, disk: &Arc<AttachedDisk>, is_allowed: bool, read_counters: bool) {
    if disk.needs_revoke(is_allowed) && !disk.is_revoking.swap(true, Ordering::AcqRel) {
        let thread_disk = Arc::clone(disk);
        let revoke = move || {
            thread_disk.revoke();
            thread_disk.is_revoking.store(false, Ordering::Release);
        };
        if !spawn("luna-disk", revoke) {
            disk.is_revoking.store(false, Ordering::Release);
        }
    }
    let Some(step) = disk.next_step(is_allowed, read_counters) else { return };
    let mount = Arc::clone(mount);
    let thread_disk = Arc::clone(disk);
    let work = move || {
        let is_allowed = &|| obstacles::for_bypass(&mount).is_none();
        let parts = mount.disks.lender.as_ref().zip(mount.reservation.as_deref());
        thread_disk.step(step, parts.map(|(lender, reservation)| BypassContext { lender, reservation, is_allowed }).as_ref());
    };
    if !spawn("luna-disk", work) {
        disk.skip_step();
    }
}

/// Reacts to an administrator who has removed or suspended a device, or lazily unmounted the file system.
fn check_devices(mount: &Arc<MountState>, disks: &[(Ino, Arc<AttachedDisk>)], is_detaching: &Arc<AtomicBool>) {
    for (ino, disk) in disks.iter().filter(|(_, disk)| disk.needs_repair()).cloned() {
        let mount = Arc::clone(mount);
        spawn("luna-disk", move || {
            if mount.fs().is_some_and(|fs| !disk.repair(fs)) {
                mount.disks.remove(ino, &disk);
            }
        });
    }
    let is_mounted = mount.disks.file_system.get().is_none_or(|device| luna_fs::fuse::is_in_mount_table(device));
    if !is_mounted && !is_detaching.swap(true, Ordering::AcqRel) {
        // After a lazy unmount, the file system lives on until no process and no attached image uses it.
        let mount = Arc::clone(mount);
        let thread_flag = Arc::clone(is_detaching);
        let detach_all = move || {
            let _ = detach(&mount, None);
            thread_flag.store(false, Ordering::Release);
        };
        if !spawn("luna-disk", detach_all) {
            is_detaching.store(false, Ordering::Release);
        }
    }
}

/// Opens the mount point without causing a FUSE request, which this process would have to answer itself.
fn open_mount_point(mount: &MountState) -> Option<File> {
    let file = File::options().read(true).custom_flags(libc::O_PATH | libc::O_DIRECTORY).open(&mount.options.dir).ok()?;
    let stat = rustix::fs::statx(&file, "", AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, rustix::fs::StatxFlags::empty()).ok()?;
    (mount.disks.file_system.get() == Some(&format!("{}:{}", stat.stx_dev_major, stat.stx_dev_minor))).then_some(file)
}
