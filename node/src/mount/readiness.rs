//! Keeps a mount with the option `resume` ready for a crash: follows its LUNs and the volume's settings, and updates the note in the mirror.

use super::threads::spawn;
use crate::cluster::host::{RouterInput, Witness};
use crate::error::NodeError;
use crate::state::MountState;
use crate::state::resumption::{NotedLun, REFUSED_FLUSH, Resumption};
use luna_cluster::{Footprint, Input, StopCause};
use luna_control::paste;
use luna_format::cluster::{FENCE_WATCHDOG, RESUME_KEY, RESUME_LEVEL};
use luna_fs::fuse::{FuseMount, resend};
use luna_lun::LunSpec;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long the first such mount of a volume waits for its setting, so that a VM that starts next is covered.
const MAX_SETTING_WAIT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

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

/// Call it before this host joins.
pub(super) fn watch_membership(mount: &Arc<MountState>) {
    if mount.options.supervision.is_some() {
        mount.host.set_witness(Box::new(Arc::downgrade(mount)));
    }
}

/// From now on, this process exits rather than report the loss of the volume. Call it before the first request is served.
pub(super) fn begin(mount: &Arc<MountState>) {
    let Some((supervision, fs)) = mount.options.supervision.as_ref().zip(mount.fs()) else { return };
    luna_sys::request_buffers::populate_in_advance();
    let _ = mount.disks.inherited_owner.set(supervision.device_owner);
    let _ = mount.resumption.set(Resumption::new(supervision.clone()));
    let witness = Arc::downgrade(mount);
    // The note must name this daemon's journal before the ring counts its batches.
    mount.host.inspect(|core, _, _| core.footprint().into_iter().for_each(|footprint| witness.note_footprint(footprint)));
    mount.exit_if_resumable();
    fs.use_mirror(Arc::clone(&supervision.mirror));
    // Every other cause is stated before a request can fail for it.
    resend::before_reporting_loss(Box::new(move |reason| witness.note_loss(StopCause::IoFailed, reason)));
}

/// Writes the note, and starts the thread that keeps it current.
pub(super) fn follow(mount: &Arc<MountState>, fuse: &FuseMount) -> Result<(), NodeError> {
    let Some(resumption) = mount.resumption.get() else { return Ok(()) };
    resumption.update(|note| {
        note.volume = mount.volume_id;
        note.session = fuse.save_for_crash();
    });
    let begun = Instant::now();
    while !check(mount, resumption) && begun.elapsed() < MAX_SETTING_WAIT {
        std::thread::sleep(POLL_INTERVAL);
    }
    if let Some(obstacle) = resumption.status().obstacle {
        (mount.options.report)(&format!("warning: the option 'resume' has no effect yet: {obstacle}"));
    }
    let mount = Arc::clone(mount);
    spawn("luna-readiness", move || {
        while let Some(resumption) = mount.resumption.get().filter(|_| !mount.stop.load(Ordering::Acquire)) {
            check(&mount, resumption);
            std::thread::sleep(CHECK_INTERVAL);
        }
    })
}

pub(super) fn present_luns(mount: &MountState) -> Vec<NotedLun> {
    mount.luns.save().into_iter().map(|lun| NotedLun { instance: luna_lun::server_instance(&lun.address), address: lun.address }).collect()
}

/// Returns `false` while it waits for the volume's setting.
fn check(mount: &MountState, resumption: &Resumption) -> bool {
    let luns = present_luns(mount);
    let obstacle = find_obstacle(mount, resumption, &luns);
    // Only a setting from before this host's eviction makes its rivals leave their marks.
    let since = mount.host.inspect(|core, _, _| core.writer_epoch().map(|_| core.resumable_since()));
    let awaits_setting = obstacle.is_none() && since.is_none();
    if awaits_setting {
        mount.host.post(RouterInput::Cluster(Input::Set { key: RESUME_KEY, value: 1 }));
    }
    // A flush succeeds only if the previous instance of a server has lost none of this host's writes.
    let is_flushed = || mount.volume().is_some_and(|volume| volume.disk.flush().is_ok());
    if resumption.read(|note| note.luns != luns) && is_flushed() {
        resumption.update(|note| note.luns = luns);
    }
    resumption.update(|note| {
        note.obstacle = obstacle;
        note.resumable_since = since.unwrap_or(note.resumable_since);
        note.heartbeat_ms = mount.host.last_heartbeat_ms();
    });
    !awaits_setting
}

fn find_obstacle(mount: &MountState, resumption: &Resumption, luns: &[NotedLun]) -> Option<String> {
    let (settings, members) = mount.host.inspect(|core, _, _| (*core.settings(), core.member_reports()));
    if resumption.read(|note| note.session.is_none()) {
        return Some("this kernel cannot resend FUSE requests; boot Linux 6.9 or later".into());
    }
    if let Some(lun) = luns.iter().find(|lun| lun.instance.is_none() && !matches!(lun.address.parse(), Ok(LunSpec::Path(_)))) {
        return Some(format!("the NBD server of {} cannot prove that it has kept its write cache; use 'luna serve'", lun.address));
    }
    if luna_lun::has_refused_flush() {
        return Some(REFUSED_FLUSH.into());
    }
    if mount.options.fence_cmd.is_some() || settings.fence == FENCE_WATCHDOG {
        return Some("fence_cmd and fence=watchdog power off a host whose daemon has failed; fence with reservations alone".into());
    }
    let raise = format!("run: luna tune {} level={RESUME_LEVEL}", paste::word(&mount.options.dir.to_string_lossy()));
    (settings.level < RESUME_LEVEL).then(|| match members.iter().find(|(.., level)| *level < RESUME_LEVEL) {
        Some((host, ..)) => format!("{host} runs an earlier release; upgrade all hosts, then {raise}"),
        None => format!("the volume has feature level {}; {raise}", settings.level.max(1)),
    })
}
