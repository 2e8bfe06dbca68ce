//! Gives a mount its mirror. That happens only once the option `resume` can work, so that no other host pays for it.
//!
//! Invariants:
//! - A new mirror is filled while no request and no command is in progress, so it lacks no handle, lock or attached image.
//! - As in a restart, nothing waits without a time limit while requests are paused.

use super::threads::poll_within;
use crate::cluster::host::{RouterInput, Witness};
use crate::commands::control::Socket;
use crate::options::Supervision;
use crate::state::MountState;
use crate::state::resumption::{Limit, Resumption};
use luna_cluster::{Footprint, Input, StopCause};
use luna_fs::file::Mirror;
use luna_fs::fuse::{FuseMount, resend};
use luna_fs::mount::Fs;
use std::sync::{Arc, Weak};
use std::time::Duration;

const MAX_STEP_TIME: Duration = Duration::from_secs(2);

/// Why a mount has no mirror yet. It is tried again.
#[derive(Debug, thiserror::Error)]
pub(super) enum Delay {
    #[error("{0} is in progress; wait a moment")]
    Busy(&'static str),
    #[error("its mount point leads elsewhere now; unmount the volume and mount it again")]
    Detached,
    #[error("its state cannot be created ({0}); check the free memory of this host")]
    System(#[from] std::io::Error),
    #[error("buffered data cannot be written ({0}); check the LUN")]
    FileSystem(#[from] luna_fs::FsError),
}

impl Witness for Weak<MountState> {
    fn note_footprint(&self, footprint: Footprint) {
        if let Some(resumption) = self.upgrade().as_ref().and_then(|mount| mount.resumption.get()) {
            resumption.update(|note| note.footprint = Some(footprint));
        }
    }

    fn note_loss(&self, cause: StopCause, reason: &str) {
        let Some(mount) = self.upgrade() else { return };
        mount.loss.get_or_init(|| (cause, reason.to_owned()));
        mount.exit_if_resumable();
    }
}

/// Lets the other hosts warn that the VMs of this one may return after a failure.
pub(super) fn announce_limit(mount: &MountState) {
    let seconds = mount.options.resume_limit().as_secs().try_into().unwrap_or(u32::MAX);
    mount.host.post(RouterInput::Cluster(Input::ResumesWithin(seconds)));
}

/// From now on, this process exits rather than report the loss of the volume, if its note says that it is ready.
pub(super) fn install(mount: &Arc<MountState>, fs: &Fs, supervision: &Supervision, mirror: &Arc<Mirror>) {
    let resumption = mount.resumption.get_or_init(|| Resumption::new(Arc::clone(mirror), Arc::clone(&supervision.supervisor)));
    resumption.update(|note| {
        note.supervisor_pid = Some(std::os::unix::process::parent_id());
        note.heartbeat_ms = note.heartbeat_ms.max(mount.host.last_heartbeat_ms());
        note.limit =
            Some(Limit { ms: mount.options.resume_limit().as_millis() as u64, is_explicit: mount.options.resume_within.is_some() });
    });
    announce_limit(mount);
    let witness = Arc::downgrade(mount);
    // The note must name this daemon's journal before the ring counts its batches.
    mount.host.inspect(|core, _, _| core.footprint().into_iter().for_each(|footprint| witness.note_footprint(footprint)));
    mount.exit_if_resumable();
    fs.use_mirror(Arc::clone(mirror));
    // Every other cause is stated before a request can fail for it.
    resend::before_reporting_loss(Box::new(move |reason| witness.note_loss(StopCause::IoFailed, reason)));
}

/// Creates the mirror of a mount that serves requests. The changes from before it are not durable yet.
pub(super) fn create(mount: &Arc<MountState>, supervision: &Supervision, fuse: &FuseMount, control: &Socket) -> Result<(), Delay> {
    let fs = mount.fs().filter(|_| fuse.is_on_mount_point()).ok_or(Delay::Detached)?;
    // A restart holds this too, and only one pause may exist at a time.
    let _layout = mount.layout_change.try_lock_for(MAX_STEP_TIME).ok_or(Delay::Busy("a restart or a change of the volume's LUNs"))?;
    let memory = Mirror::create()?;
    let mirror = Arc::new(Mirror::open(&memory)?);
    let _commands = poll_within(MAX_STEP_TIME, || control.pause_if_idle()).ok_or(Delay::Busy("a luna command on this host"))?;
    let paused = fuse.pause(fs)?;
    poll_within(MAX_STEP_TIME, || paused.has_only_lock_waiters().then_some(())).ok_or(Delay::Busy("a slow request of an application"))?;
    let thread_fs = Arc::clone(fs);
    luna_sys::threads::finish_within("luna-pause", MAX_STEP_TIME, move || thread_fs.write_buffers())?
        .ok_or(Delay::Busy("writing buffered data"))??;
    supervision.supervisor.keep(memory, fuse.connection()?, control.listener.try_clone()?, mount.disks.owner())?;
    install(mount, fs, supervision, &mirror);
    // A lock that a waiter gets from here on enters the mirror by itself.
    let locks = mount.host.inspect(|_, locks, _| locks.map(luna_dlm::Core::carried_locks)).unwrap_or_default();
    paused.fill_mirror(&locks.ranges);
    Ok(())
}
