//! Keeps a mount with the option `resume` ready for a crash: follows its LUNs and the volume's settings, and updates the note in the mirror.

use super::mirroring;
use super::threads::spawn;
use crate::cluster::host::RouterInput;
use crate::commands::control::{Control, Socket};
use crate::error::NodeError;
use crate::state::MountState;
use crate::state::resumption::{NotedLun, REFUSED_FLUSH, Resumption};
use luna_cluster::Input;
use luna_control::resume::{ResumeMode, has_resend_fixes, kernel_advice};
use luna_format::cluster::{FENCE_WATCHDOG, RESUME_KEY};
use luna_fs::fuse::FuseMount;
use luna_fs::fuse::restart::SavedSession;
use luna_lun::LunSpec;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long the first such mount of a volume waits for its setting, so that a VM that starts next is covered.
const MAX_SETTING_WAIT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Each attempt to create the mirror may pause the VMs, so the delay between two doubles up to this.
const MAX_RETRY_DELAY: Duration = Duration::from_mins(1);

/// Call it before this host joins.
pub(super) fn watch_membership(mount: &Arc<MountState>) {
    let Some(supervision) = &mount.options.supervision else { return };
    mount.host.set_witness(Box::new(Arc::downgrade(mount)));
    if supervision.mirror.is_some() {
        mirroring::announce_limit(mount);
    }
}

/// Continues with the mirror of the previous daemon, if there is one. Call it before the first request is served.
pub(super) fn begin(mount: &Arc<MountState>) {
    let Some((supervision, fs)) = mount.options.supervision.as_ref().zip(mount.fs()) else { return };
    luna_sys::request_buffers::populate_in_advance();
    let _ = mount.disks.inherited_owner.set(supervision.device_owner);
    if let Some(mirror) = &supervision.mirror {
        mirroring::install(mount, fs, supervision, mirror);
    }
}

/// Makes the mount ready if that is possible, and starts the thread that keeps it so.
pub(super) fn follow(mount: &Arc<MountState>, fuse: &Arc<FuseMount>, control: &Control) -> Result<(), NodeError> {
    if mount.resume_status().is_none() {
        return Ok(());
    }
    let mut readiness = Readiness {
        mount: Arc::clone(mount),
        fuse: Arc::downgrade(fuse),
        control: Arc::downgrade(&control.socket),
        session: fuse.save_for_crash(),
        retry_at: Instant::now(),
        retry_delay: CHECK_INTERVAL,
    };
    let begun = Instant::now();
    while !readiness.check() && begun.elapsed() < MAX_SETTING_WAIT {
        std::thread::sleep(POLL_INTERVAL);
    }
    if let Some(obstacle) = mount.resume_status().filter(|status| !status.is_automatic).and_then(|status| status.obstacle) {
        (mount.options.report)(&format!("warning: the option 'resume' has no effect yet: {obstacle}"));
    }
    spawn("luna-readiness", move || {
        while !readiness.mount.stop.load(Ordering::Acquire) {
            readiness.check();
            std::thread::sleep(CHECK_INTERVAL);
        }
    })
}

fn present_luns(mount: &MountState) -> Vec<NotedLun> {
    mount.luns.save().into_iter().map(|lun| NotedLun::at(lun.address)).collect()
}

struct Readiness {
    mount: Arc<MountState>,
    fuse: Weak<FuseMount>,
    control: Weak<Socket>,
    /// `None` if the kernel cannot resend requests.
    session: Option<SavedSession>,
    retry_at: Instant,
    retry_delay: Duration,
}

impl Readiness {
    /// Returns `false` while it waits for something that should soon happen.
    fn check(&mut self) -> bool {
        let obstacle = find_obstacle(&self.mount, self.session.is_some());
        match (self.mount.resumption.get(), obstacle) {
            (Some(resumption), obstacle) => self.update_note(resumption, obstacle),
            (None, Some(obstacle)) => {
                self.explain(obstacle);
                true
            }
            (None, None) => self.create_mirror() && self.check(),
        }
    }

    fn explain(&self, obstacle: String) {
        if self.mount.resume_obstacle.lock().replace(obstacle.clone()).as_ref() != Some(&obstacle) {
            self.mount.options.supervision.iter().for_each(|supervision| supervision.supervisor.explain(&obstacle));
        }
    }

    fn create_mirror(&mut self) -> bool {
        let Some(supervision) = self.mount.options.supervision.as_ref().filter(|_| Instant::now() >= self.retry_at) else { return false };
        let Some((fuse, control)) = self.fuse.upgrade().zip(self.control.upgrade()) else { return false };
        let Err(delay) = mirroring::create(&self.mount, supervision, &fuse, &control) else { return true };
        self.explain(delay.to_string());
        self.retry_at = Instant::now() + self.retry_delay;
        self.retry_delay = (2 * self.retry_delay).min(MAX_RETRY_DELAY);
        false
    }

    /// Returns `false` while it waits for the volume's setting.
    fn update_note(&self, resumption: &Resumption, obstacle: Option<String>) -> bool {
        let mount = &self.mount;
        let Some(volume) = mount.volume() else { return false };
        // Only a setting from before this host's eviction makes its rivals leave their marks.
        let since = mount.host.inspect(|core, _, _| core.writer_epoch().map(|_| core.resumable_since()));
        let awaits_setting = obstacle.is_none() && since.is_none();
        if awaits_setting {
            mount.host.post(RouterInput::Cluster(Input::Set { key: RESUME_KEY, value: 1 }));
        }
        let noted = resumption.read(|note| note.luns.clone());
        let luns = present_luns(mount);
        // A flush succeeds only if the previous instance of a server has lost none of this host's writes.
        let may_note_luns = noted == luns || volume.disk.flush().is_ok();
        // A new mirror lacks the changes from before it.
        let is_complete = resumption.read(|note| note.session.is_some()) || volume.sync_all().is_ok();
        let unmirrored_inodes = resumption.mirror.unmirrored_inodes() as u64;
        resumption.update(|note| {
            // A LUN may have been added during the flush.
            if may_note_luns && note.luns == noted {
                note.luns = luns;
                note.session = self.session.clone().filter(|_| is_complete);
            }
            note.volume = mount.volume_id;
            note.obstacle = obstacle;
            note.resumable_since = since.unwrap_or(note.resumable_since);
            note.heartbeat_ms = note.heartbeat_ms.max(mount.host.last_heartbeat_ms());
            note.unmirrored_inodes = unmirrored_inodes;
        });
        !awaits_setting
    }
}

fn find_obstacle(mount: &MountState, can_resend: bool) -> Option<String> {
    let settings = mount.host.inspect(|core, _, _| *core.settings());
    let luns = present_luns(mount);
    if mount.options.read_only {
        return Some("the mount is read-only; unmount the volume and mount it read-write".into());
    }
    let kernel = luna_sys::kernel::release();
    if !can_resend {
        return Some(format!("this kernel cannot resend FUSE requests; {}", kernel_advice(&kernel)));
    }
    if mount.options.resume == ResumeMode::Auto && mount.resumption.get().is_none() && !has_resend_fixes(&kernel) {
        return Some(format!("Linux {kernel} is not known to resend FUSE requests safely; {}", kernel_advice(&kernel)));
    }
    if let Some(lun) = luns.iter().find(|lun| lun.instance.is_none() && !matches!(lun.address.parse(), Ok(LunSpec::Path(_)))) {
        return Some(format!("the NBD server of {} cannot prove that it has kept its write cache; switch to 'luna serve'", lun.address));
    }
    if luna_lun::has_refused_flush() {
        return Some(REFUSED_FLUSH.into());
    }
    if mount.options.fence_cmd.is_some() || settings.fence == FENCE_WATCHDOG {
        return Some("fence_cmd and fence=watchdog power off a host whose daemon has failed; fence with reservations alone".into());
    }
    None
}
