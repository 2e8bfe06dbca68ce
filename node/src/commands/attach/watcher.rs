//! The thread that watches the attached images. It never blocks: every job gets its own thread, because the I/O of one image may hang, and
//! another host may hold an image's lock for a long time.

use super::detach::detach;
use super::obstacles::{self, Obstacles};
use super::threads::spawn;
use crate::disks::attached_disk::{AttachedDisk, BypassContext};
use crate::disks::doorbell::Doorbell;
use crate::state::MountState;
use luna_format::Ino;
use rustix::fs::AtFlags;
use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Waker;
use std::time::{Duration, Instant};

/// The interval between two rounds while images use the loop path, and after the doorbell has rung.
const BUSY_TICK: Duration = Duration::from_millis(10);
/// The interval while images have only direct I/O, which is reported to the file system.
const DIRECT_TICK: Duration = Duration::from_millis(100);
/// The interval at rest. Whatever makes others wait rings the doorbell.
const IDLE_TICK: Duration = Duration::from_secs(1);
/// How long rounds stay frequent. The cause of a ring may become visible only a moment later, as with the close of a device.
const BUSY_TIME: Duration = Duration::from_millis(200);
/// The minimum interval between the checks of things that rarely change.
const SLOW_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// The kernel is asked about at most this many images per [`BUSY_TICK`], on average.
const MAX_POLLS_PER_TICK: usize = 16;

/// Watches the images until none is left and the LUNs have been reclaimed.
pub(super) fn watch(mount: &Arc<MountState>, doorbell: &Arc<Doorbell>) {
    let waker = Waker::from(Arc::clone(doorbell));
    let is_detaching = Arc::new(AtomicBool::new(false));
    let mut obstacles = Obstacles::default();
    let mut has_direct_io = false;
    let mut next_slow_check = Instant::now();
    let mut next_poll = Instant::now();
    let mut busy_until = Instant::now() + BUSY_TIME;
    loop {
        let disks = mount.disks.all();
        let now = Instant::now();
        if now >= next_slow_check {
            next_slow_check = now + SLOW_CHECK_INTERVAL;
            obstacles = Obstacles::find(mount);
            if try_to_stop(mount) {
                return;
            }
            check_devices(mount, &disks, &is_detaching);
            super::idle::follow_deletions(mount);
        }
        let has_stopped = obstacles::has_stopped(mount).is_some();
        let is_frozen = mount.freezes.is_active();
        for (_, disk) in &disks {
            let may_be_direct = !has_stopped && obstacles.for_image(disk).is_none() && disk.may_be_direct();
            let is_busy = revoke_if_due(disk, may_be_direct) || may_be_direct && disk.has_used_loop_path();
            if is_busy {
                busy_until = now + BUSY_TIME;
            }
            // A step waits for the guest's writes, and holds up its reads meanwhile.
            if !is_frozen {
                start_step_if_due(mount, disk, may_be_direct, &waker);
            }
        }
        if now >= next_poll {
            next_poll = now + BUSY_TICK * (disks.len() / MAX_POLLS_PER_TICK) as u32;
            has_direct_io = disks.iter().filter(|(_, disk)| disk.report_io()).count() > 0;
            // Keep the mount point busy. Otherwise an unmount, including the one at shutdown, could take it away from running guests.
            let is_open = disks.iter().any(|(_, disk)| disk.device.may_be_open());
            mount.disks.keep_busy(is_open, || open_mount_point(mount));
        }
        drop(disks);
        let quiet_tick = if has_direct_io { DIRECT_TICK } else { IDLE_TICK };
        if doorbell.wait(if now < busy_until { BUSY_TICK } else { quiet_tick }) {
            busy_until = Instant::now() + BUSY_TIME;
        }
    }
}

/// Reclaims the LUNs. Returns whether the watcher is no longer needed, and then records that it has stopped.
fn try_to_stop(mount: &MountState) -> bool {
    let lenders = mount.luns.all().into_iter().filter_map(|lun| lun.lender.clone());
    let are_claimed = lenders.filter(|lender| !lender.reclaim()).count() == 0;
    let mut table = mount.disks.table.lock();
    table.is_watched = !(table.disks.is_empty() && (are_claimed || table.is_closed));
    !table.is_watched
}

/// Returns whether somebody is waiting for the end of the image's direct mapping.
fn revoke_if_due(disk: &Arc<AttachedDisk>, may_be_direct: bool) -> bool {
    if disk.is_revoking.load(Ordering::Acquire) {
        return true;
    }
    if !disk.needs_revoke(may_be_direct) {
        return false;
    }
    disk.is_revoking.store(true, Ordering::Release);
    let thread_disk = Arc::clone(disk);
    let revoke = move || {
        thread_disk.revoke();
        thread_disk.is_revoking.store(false, Ordering::Release);
    };
    // A revocation must not depend on free memory. It waits only for the LUN, so this thread can do it as a last resort.
    if !spawn("luna-disk", revoke.clone()) {
        revoke();
    }
    true
}

fn start_step_if_due(mount: &Arc<MountState>, disk: &Arc<AttachedDisk>, may_be_direct: bool, waker: &Waker) {
    let Some(volume) = mount.data.get().cloned() else { return };
    let Some(step) = disk.next_step(may_be_direct) else { return };
    let mount = Arc::clone(mount);
    let thread_disk = Arc::clone(disk);
    let waker = waker.clone();
    let work = move || {
        let is_allowed = &|| Obstacles::find(&mount).for_image(&thread_disk).is_none();
        thread_disk.step(step, &BypassContext { volume: &volume, luns: &mount.luns, waker: &waker, is_allowed });
        // Somebody may have begun to wait for the new mapping before the watcher could see it.
        waker.wake_by_ref();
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
