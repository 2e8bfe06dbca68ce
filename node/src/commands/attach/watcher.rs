//! The thread that watches the attached disks. It waits for nothing: each chunk of work gets a thread, because the requests of one disk may hang,
//! and another host may use its file for long.

use super::detach::detach;
use super::obstacles;
use super::threads::spawn;
use crate::disks::attached_disk::{AttachedDisk, Kernel};
use crate::state::MountState;
use luna_format::Ino;
use rustix::fs::AtFlags;
use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Interval for checking whether another host or a program waits for a file.
const TICK: Duration = Duration::from_millis(10);
/// Ticks between checks of what changes seldom.
const SELDOM: usize = 20;
/// The kernel is asked about so many disks in a tick.
const AT_ONCE: usize = 16;

/// Watches the disks until there are none, and the LUN is claimed again.
pub(super) fn watch(mount: &Arc<MountState>) {
    let (mut mount_point, mut is_allowed, is_ending) = (None, false, Arc::new(AtomicBool::new(false)));
    for tick in 0_usize.. {
        std::thread::sleep(TICK);
        let disks = mount.disks.all();
        if tick.is_multiple_of(SELDOM) {
            is_allowed = obstacles::for_shortcuts(mount).is_none();
            let is_claimed = mount.disks.lender.as_ref().is_none_or(|lender| lender.claim_again());
            let mut table = mount.disks.table.lock();
            if table.disks.is_empty() && (is_claimed || table.is_closed) {
                table.is_watched = false;
                return;
            }
            drop(table);
            check_devices(mount, &disks, &is_ending);
        }
        let (is_allowed, turns) = (is_allowed && obstacles::for_now(mount).is_none(), disks.len().div_ceil(AT_ONCE).max(1));
        for (n, (_, disk)) in disks.iter().enumerate() {
            look_at(mount, disk, is_allowed, (tick + n).is_multiple_of(turns));
        }
        if tick.is_multiple_of(turns) {
            // otherwise an unmount, also that of a shutdown, could take the mount point from running guests
            let is_open = disks.iter().any(|(_, disk)| disk.device.is_open());
            mount_point = if is_open { mount_point.or_else(|| open_mount_point(mount)) } else { None };
        }
    }
}

fn look_at(mount: &Arc<MountState>, disk: &Arc<AttachedDisk>, is_allowed: bool, counts: bool) {
    if disk.is_wanted(is_allowed) && !disk.is_taking.swap(true, Ordering::AcqRel) {
        let theirs = Arc::clone(disk);
        let take_back = move || {
            theirs.take_back();
            theirs.is_taking.store(false, Ordering::Release);
        };
        if !spawn("luna-disk", take_back) {
            disk.is_taking.store(false, Ordering::Release);
        }
    }
    let Some(step) = disk.next_step(is_allowed, counts) else { return };
    let (mount, theirs) = (Arc::clone(mount), Arc::clone(disk));
    let work = move || {
        let is_allowed = &|| obstacles::for_shortcuts(&mount).is_none();
        let parts = mount.disks.lender.as_ref().zip(mount.reservation.as_deref());
        theirs.step(step, parts.map(|(lender, reservation)| Kernel { lender, reservation, is_allowed }).as_ref());
    };
    if !spawn("luna-disk", work) {
        disk.skip_step();
    }
}

/// Follows what an administrator has done to the devices and to the mount.
fn check_devices(mount: &Arc<MountState>, disks: &[(Ino, Arc<AttachedDisk>)], is_ending: &Arc<AtomicBool>) {
    for (ino, disk) in disks.iter().filter(|(_, disk)| disk.was_disturbed()).cloned() {
        let mount = Arc::clone(mount);
        spawn("luna-disk", move || {
            if mount.fs().is_some_and(|fs| !disk.mend(fs)) {
                mount.disks.remove(ino, &disk);
            }
        });
    }
    let is_mounted = mount.disks.file_system.get().is_none_or(|device| luna_fs::fuse::is_in_mount_table(device));
    if !is_mounted && !is_ending.swap(true, Ordering::AcqRel) {
        // the file system ends when no program uses it, and no disk
        let (mount, theirs) = (Arc::clone(mount), Arc::clone(is_ending));
        let end = move || {
            let _ = detach(&mount, None);
            theirs.store(false, Ordering::Release);
        };
        if !spawn("luna-disk", end) {
            is_ending.store(false, Ordering::Release);
        }
    }
}

/// Opens the mount point without a request to its file system: this process would have to answer it.
fn open_mount_point(mount: &MountState) -> Option<File> {
    let file = File::options().read(true).custom_flags(libc::O_PATH | libc::O_DIRECTORY).open(&mount.options.dir).ok()?;
    let known = rustix::fs::statx(&file, "", AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, rustix::fs::StatxFlags::empty()).ok()?;
    (mount.disks.file_system.get() == Some(&format!("{}:{}", known.stx_dev_major, known.stx_dev_minor))).then_some(file)
}
