//! Ends the membership of this host: writes everything back, waits for LEAVE, and stops the watchdog.

use super::threads::TICK;
use crate::cluster::host::{RouterInput, now_ms};
use crate::state::MountState;
use crossbeam_channel::Receiver;
use luna_cluster as cluster;
use luna_fs::fuse::FuseMount;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Time limit for leaving the cluster. After it, the other hosts recover this one.
const LEAVE: Duration = Duration::from_secs(10);

/// Leaves the cluster: writes back all metadata, closes the journal and waits for the LEAVE record. If that fails, the other hosts recover
/// this one; returns why.
pub(super) fn leave(mount: &MountState, left: &Receiver<()>) -> Result<(), &'static str> {
    mount.departure.begin();
    // a copy to another LUN ends within one step
    let stopped = mount.layout_change.try_lock_for(LEAVE);
    // a late write of a copy could replace newer data, so this host must be fenced then
    let has_copied = stopped.is_some() && mount.migration.is_drained();
    let has_trimmed = mount.maintenance_io.try_lock_for(LEAVE).is_some();
    mount.host.post(RouterInput::Cluster(cluster::Input::LeaveRequested));
    let clean = match mount.running.get() {
        None => true,
        Some(r) => {
            r.reaper.stop();
            has_copied
                && has_trimmed
                && !r.fs.has_transfers()
                && !mount.disks.use_lun()
                && r.volume.check_active().is_ok()
                && r.volume.checkpoint().is_ok()
                && r.volume.journal.close().is_ok()
        }
    };
    if clean {
        mount.host.post(RouterInput::Cluster(cluster::Input::JournalClean));
        if left.recv_timeout(LEAVE).is_err() {
            tracing::warn!("could not write the LEAVE record in time; the other hosts will recover this host");
            return Err("the record of its departure could not be written to the LUN in time");
        }
        // also the end after an eviction
        let is_out = mount.running.get().is_none_or(|r| r.volume.check_active().is_ok());
        return if is_out { Ok(()) } else { Err("the other hosts had already evicted it") };
    }
    tracing::warn!("the journal is not clean, or writes are in flight; the other hosts will fence and recover this host");
    Err("not all of its changes are on the LUN, or the LUN may still complete one of its writes")
}

/// Closes the lease gate if the mount is detached and this host has had no lease for [`LEAVE`]. Otherwise the unmount, and programs with
/// requests in flight, could wait forever.
pub(super) fn limit_unmount_time(mount: &MountState, fuse: &FuseMount, over: &AtomicBool) {
    let mut closed_since = None;
    while !over.load(Ordering::Acquire) {
        if mount.host.gate().is_open() || fuse.is_attached() {
            closed_since = None;
        } else if now_ms() >= *closed_since.get_or_insert_with(now_ms) + LEAVE.as_millis() as u64 {
            mount.rule_out_resume("the volume was unmounted");
            return mount.host.gate().close_forever("unmounted without a lease; the other hosts or the next mount will recover this host");
        }
        mount.host.changes.pause(LEAVE / 40);
    }
}

/// Stops the watchdog when no request of this host is in flight. If requests do not end, the watchdog keeps running and resets the
/// machine.
pub(super) fn stop_watchdog_when_idle(mount: &MountState) {
    let volume = || mount.running.get().is_none_or(|r| r.volume.disk.is_drained() && r.volume.queue.is_drained());
    let until = now_ms() + mount.options.timing.pause_ms;
    while !(volume() && mount.migration.is_drained() && mount.cluster_disk.is_drained() && mount.host.inspect(|c, _, _| c.is_quiet())) {
        if now_ms() > until {
            return;
        }
        std::thread::sleep(TICK);
    }
    mount.luns.stop_watchdog();
}
