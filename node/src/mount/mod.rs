//! Mounts and unmounts a volume: starts and stops all parts of a host in the right order.
//!
//! Mounting: open the LUN, read the superblock, refuse a copy (`origin`), listen for other hosts, join the cluster (this may include the
//! recovery of failed hosts), open the LUN again under the client name of this slot, test fencing, open the journal, start the file system,
//! mount through FUSE. Unmounting is the reverse. The journal is closed clean before the LEAVE record is written.
//!
//! This file has the order. The steps are in `join`, `file_system` and `leave`; `notices` executes what the router reports meanwhile.
//! [`standalone`] is the other kind of mount, which joins no cluster.
//!
//! Invariants: before this host is a member, it writes only heartbeats, registers, records and replays. It does not mount a volume that is
//! being repaired: it checks the repair mark before it joins, and again when its own heartbeat is on the LUN, so that it or the repair
//! sees the other.

mod continuity;
mod file_system;
mod join;
mod leave;
mod level;
pub mod members;
mod membership;
pub mod memory;
mod mirroring;
mod notices;
mod origin;
mod overwritten;
mod readiness;
pub mod reclaim;
pub mod restart;
pub mod standalone;
mod threads;
pub mod writable;

use crate::cluster::host::{RouterInput, now_ms};
use crate::commands::attach;
use crate::commands::control::Control;
use crate::devices::claim::{self, ClusterContext};
use crate::devices::descriptors::Descriptors;
use crate::devices::luns::{self, HeldLuns, ReleaseOnDrop};
use crate::error::NodeError;
use crate::options::MountOptions;
use crate::state::MountState;
use crate::state::ending::Ending;
use crossbeam_channel::Receiver;
use file_system::{create_fs, mount_fs, start_mail};
use join::{join, listen, reconnect_with_name, start_cluster, store_fence_setting};
use leave::{leave, limit_unmount_time, stop_watchdog_when_idle};
use luna_cluster as cluster;
use luna_format::{BLOCK_U64, Incarnation, Slot, VolumeId};
use luna_fs::fuse::FuseMount;
use luna_lun::{Disk, LunSpec, OpenOptions, Reminder};
use reclaim::Interrupted;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use threads::{spawn, stop_threads};

/// How often the LUNs of the volume may change while this host joins.
const MAP_CHANGES: u32 = 100;
/// Time for the paths of a SAN to fail over. The usual time-outs of the kernel are up to one minute.
const FAILOVER: Duration = Duration::from_secs(75);

/// A mounted volume. Dropping it does not unmount; call [`Self::wait`].
pub struct MountedHost {
    mount: Arc<MountState>,
    fuse: Arc<FuseMount>,
    left: Receiver<()>,
    control: Control,
    luns: ReleaseOnDrop,
}

/// Mounts a volume. Returns when the directory is usable.
pub fn mount(options: MountOptions) -> Result<MountedHost, NodeError> {
    join_and_serve(options, None)
}

/// Like [`mount`], for a mount whose daemon has crashed or was evicted, and was reaped.
pub fn mount_again(mut options: MountOptions, interrupted: &Interrupted<'_>) -> Result<MountedHost, NodeError> {
    interrupted.prepare(&mut options)?;
    join_and_serve(options, Some(interrupted))
}

fn join_and_serve(mut options: MountOptions, interrupted: Option<&Interrupted<'_>>) -> Result<MountedHost, NodeError> {
    if let LunSpec::Path(path) = &mut options.lun {
        // The LUN is opened several times from here on. udev may let a symbolic link lead to a copy of it meanwhile.
        *path = path.canonicalize().map_err(luna_lun::explain_missing_path).map_err(NodeError::system("cannot find the LUN"))?;
    }
    for _ in 0..MAP_CHANGES {
        match mount_once(options.clone(), interrupted) {
            Err(NodeError::Join(cluster::Refusal::MapChanged)) => {}
            result => return result,
        }
    }
    Err(NodeError::Join(cluster::Refusal::MapChanged))
}

fn mount_once(mut options: MountOptions, interrupted: Option<&Interrupted<'_>>) -> Result<MountedHost, NodeError> {
    let report = options.report;
    let name = options.source.clone();
    let reminder = Reminder::new(move || report(&format!("waiting for {name}: no reply; check its paths")));
    let volume = luns::find(&options)?;
    // The caller has checked the first LUN, before the search for the others could fail.
    volume.specs.iter().flatten().filter(|spec| **spec != options.lun).try_for_each(|spec| writable::require_writable(spec, report))?;
    let first = volume.span(&mut |_, spec| luns::open(&options, spec, OpenOptions::default()))?;
    let (volume_id, sb) = luna_label::superblock::read_superblock_to_write(&*first)?;
    drop(reminder);
    interrupted.map_or(Ok(()), |interrupted| interrupted.require_volume(&first, volume_id, &sb))?;
    let provenance = origin::examine(&options, &volume, &first, volume_id, &sb);
    let found = claim::scan_members(&*first, volume_id, &sb, &options.name)?;
    // A copy that now has another use must not get the advice to resignature it.
    overwritten::reject(&options, &first, volume_id, &sb, &found)?;
    let provenance = provenance?;
    let nonce = fastrand::u64(1..);
    let at = ClusterContext { layout: cluster::ClusterLayout::of(volume_id, &sb), nonce };
    let held = ReleaseOnDrop(HeldLuns::take(&options, (&volume, sb.lun_id), (&*first, &found), at, (&[], &mut Descriptors::default()))?);
    provenance.require_fencing(&options, &held.0)?;
    crate::disks::table::remove_stale_devices(volume_id);
    if held.0.has_reservation() {
        options.timing.away_ms = FAILOVER.as_millis() as u64;
    }
    let unnamed = held.0.span(volume.map.as_ref(), &mut |lun| lun.open_unnamed(&options))?;
    reject_if_under_repair(&options, &*unnamed)?;
    let want = sb.total_blocks * BLOCK_U64;
    let have = unnamed.geometry().size_bytes;
    if want > have {
        return Err(NodeError::TooSmall { want, have });
    }
    let listener = listen(&options, volume_id, &found.former_ports)?;
    let (mount, joined, left) = start_cluster(options, (volume_id, sb, nonce), Arc::clone(&unnamed), listener, &held.0)?;
    mount.host.post(RouterInput::Cluster(cluster::Input::Doubts(provenance.doubts())));
    let may_fence = held.0.has_reservation() || !held.0.has_shared_disk();
    mount.host.post(RouterInput::Cluster(cluster::Input::FencingUntested(may_fence)));
    mount.host.post(RouterInput::Cluster(cluster::Input::Start));
    let (slot, incarnation) = match join(&mount, &joined, &found.settings) {
        Ok(member_id) => member_id,
        Err(e) => {
            stop_threads(&mount);
            stop_watchdog_when_idle(&mount);
            return Err(e);
        }
    };
    // check again: this host's heartbeat and JOIN are on the LUN now, so either a repair sees them, or this host sees its mark
    let started = reject_if_under_repair(&mount.options, &*unnamed)
        .and_then(|()| reject_if_replaced(&*unnamed, mount.volume_id))
        .and_then(|()| reconnect_with_name(&mount, &unnamed, (slot, incarnation)))
        .inspect(|(data, _)| provenance.record(data))
        .and_then(|(data, beats)| {
            level::raise(&mount)?;
            let fs = create_fs(&mount, &data, &beats, (slot, incarnation), None)?;
            start_mail(&mount, &beats, (slot, incarnation))?;
            let (fuse, control) = interrupted.map_or_else(|| mount_fs(&mount, &fs), |interrupted| interrupted.take_over(&mount, &fs))?;
            store_fence_setting(&mount, &found.settings);
            let fuse = Arc::new(fuse);
            readiness::follow(&mount, &fuse, &control).map(|()| (fuse, control))
        });
    match started {
        Ok((fuse, control)) => {
            start_protection(&mount);
            Ok(MountedHost { mount, fuse, left, control, luns: held })
        }
        Err(e) => {
            // Leaving begins no writer epoch.
            mount.rule_out_resume("the previous daemon has left the cluster");
            let _ = leave(&mount, &left);
            stop_threads(&mount);
            mount.fencer.target.leave(slot, incarnation);
            stop_watchdog_when_idle(&mount);
            Err(e)
        }
    }
}

/// Starts `luns::protect`, and waits briefly for its first pass, so that even a short mount protects the volume.
fn start_protection(mount: &Arc<MountState>) {
    let (first_pass, has_ended) = crossbeam_channel::bounded(0);
    let state = Arc::clone(mount);
    match spawn("luna-protect", move || luna_dlm::in_background(|| crate::luns::protect::follow(&state, first_pass))) {
        Ok(()) => has_ended.recv_timeout(crate::luns::protect::MAX_UPDATE_TIME).unwrap_or_default(),
        Err(error) => tracing::warn!(%error, "the protective MBR and the backups of the superblock will not be updated"),
    }
}

fn reject_if_under_repair(o: &MountOptions, disk: &dyn Disk) -> Result<(), NodeError> {
    if luna_label::superblock::is_marked(disk)? {
        return Err(NodeError::UnderRepair { lun: o.source.clone() });
    }
    Ok(())
}

/// `luna mkfs`, or another volume, may have taken the LUN since this host has read what is on it.
fn reject_if_replaced(disk: &dyn Disk, volume: VolumeId) -> Result<(), NodeError> {
    let is_same = luna_label::superblock::read_superblock(disk)?.0 == volume;
    if is_same { Ok(()) } else { Err(NodeError::Refused("this LUN was reformatted during the mount; mount it again".into())) }
}

impl MountedHost {
    /// Waits until the directory is unmounted, then leaves the cluster.
    pub fn wait(self) -> Result<(), NodeError> {
        let Self { mount, fuse, left, control, luns: _luns } = self;
        let done = Arc::new(AtomicBool::new(false));
        let s = Arc::clone(&mount);
        let f = Arc::clone(&fuse);
        let over = Arc::clone(&done);
        spawn("luna-patience", move || limit_unmount_time(&s, &f, &over))?;
        // Whatever ended the session: what this host has in memory must still reach the LUN.
        let ended = fuse.join().map_err(NodeError::system("a FUSE thread failed"));
        mount.rule_out_resume("the volume was unmounted");
        mount.ending.set(ended.as_ref().map_or_else(|error| Ending::Lost(error.to_string()), |()| Ending::Unmounted));
        // another mount may have its device number from here on
        drop(control);
        crate::commands::freeze::wait_before_unmount(&mount);
        let started = now_ms();
        attach::end_all(&mount);
        crate::reports::history::flush_rollbacks(&mount);
        if let Some(r) = mount.running.get()
            && let Err(e) = r.fs.shutdown()
        {
            tracing::error!(error = %e, "write-back failed during unmount");
        }
        crate::reports::deletions::flush(&mount);
        mount.departure.tell(leave(&mount, &left), mount.fs().map_or(0, |fs| fs.lost_bytes()));
        done.store(true, Ordering::Release);
        stop_threads(&mount);
        // another copy of this host would lose its connections
        let is_copied = mount.host.inspect(|c, _, _| c.is_copied());
        if let Some((slot, incarnation)) = mount.member_id.get().filter(|_| !is_copied) {
            mount.fencer.target.leave(*slot, *incarnation);
        }
        stop_watchdog_when_idle(&mount);
        // after 'umount -f' of a volume in use, it is still there
        fuse.end();
        tracing::info!(ms = now_ms() - started, "left the volume");
        ended
    }

    /// Calls `listener` once, when the volume is unmounted or this host has lost it. For a loss, `listener` must not block.
    ///
    /// The listener is expected to stop the VMs, so this host also asks to be evicted if it alone loses the LUN.
    pub fn on_ending(&self, listener: impl FnOnce(Ending) + Send + 'static) {
        self.mount.ending.listen(Box::new(listener));
        self.mount.host.post(RouterInput::Cluster(cluster::Input::EvictWhenCutOff));
    }

    /// The owner in the IDs of this mount's attached devices; see [`luna_sys::mapper::stale`].
    pub fn device_owner(&self) -> luna_sys::mapper::Number {
        self.mount.disks.owner()
    }

    /// Has the supervisor keep this mount's inherited mirror and its connections.
    pub fn pass_to_supervisor(&self, mirror: &std::fs::File) -> std::io::Result<()> {
        let Some(supervision) = &self.mount.options.supervision else { return Ok(()) };
        let control = self.control.socket.listener.try_clone()?;
        supervision.supervisor.keep(mirror.try_clone()?, self.fuse.connection()?, control, self.device_owner())
    }

    /// The file system, to unmount it.
    pub fn file_system(&self) -> Arc<FuseMount> {
        Arc::clone(&self.fuse)
    }

    /// The LUN, without symbolic links.
    pub fn lun(&self) -> &LunSpec {
        &self.mount.options.lun
    }

    /// Slot and incarnation of this host.
    pub fn member_id(&self) -> Option<(Slot, Incarnation)> {
        self.mount.member_id.get().copied()
    }
}
