//! The life cycle of one attached image: creates its device, runs the steps that `pace` chooses on its `route`, and detaches it.
//!
//! The direct mapping is revoked, and the guest continues on the loop path, in these cases:
//! - Another host, or a process on this host, needs a lock stronger than CW on the image.
//! - This host registers with the LUN again. No write may pass between the registration and the membership check.
//! - The volume's map changes, or one of the mount's obstacles to FUSE bypass appears.
//! - This host was evicted or has withdrawn. The loop path then fails all I/O.
//!
//! If the daemon is killed, its cleanup process makes the device fail all I/O. On a SAN, so does the next [`Claim`](luna_lun::Claim) of the LUN
//! on this host.
//!
//! Invariant: [`AttachedDisk::uses_lun`] becomes true before any table refers to the LUN, and stays true until none does.

pub(crate) mod saved;

use crate::devices::luns::HeldLuns;
use crate::disks::device_name::Identity;
use crate::disks::error::AttachError;
use crate::disks::guest_device::GuestDevice;
use crate::disks::loop_path::LoopPath;
use crate::disks::lun_access;
use crate::disks::pace::{Outcome, Pacer, Sample, Step};
use crate::disks::route::{Bypass, Permit, Route, StepError};
use crate::disks::write_lock::LockSlot;
use luna_control::status;
use luna_fs::file::{AttachedFile, OpenFile};
use luna_fs::mount::Fs;
use luna_lun::span::Span;
use luna_sys::mapper::{self, Device, MappedDevice, MapperError, Table, stale};
use parking_lot::{Mutex, MutexGuard};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::task::Waker;
use std::time::{Duration, Instant};

/// How long a command waits for a running step.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);
/// The delay before a failed device-mapper operation is retried.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Removal is retried because udev and LVM open devices briefly.
const MAX_REMOVE_ATTEMPTS: u32 = 4;

/// Why an image with a QoS limit gets no direct mapping.
pub(crate) const HAS_LIMIT: &str = "the image has a limit ('luna limit'), which only the daemon can enforce";
const IS_SYNCHRONOUS: &str = "the mount option 'sync' needs every write to pass the daemon; attach the image without --bypass-writes";
/// Why an image has no direct mapping after [`Outcome::Stalled`].
const STALLED: &str = "some of its I/O was taking over a second; FUSE bypass will be tried again";
/// Why an image with [`Bypass::Nothing`] gets no direct mapping.
pub(crate) const NO_DM_DELAY: &str = "the kernel lacks the module dm-delay; install it, then detach the image and attach it again";
/// Why an image on a bare loop device gets none.
pub(crate) const NO_MAPPER: &str = "the kernel has no device-mapper (module dm_mod)";

/// The parts of the mount that a direct mapping needs.
pub(crate) struct BypassContext<'a> {
    pub(crate) volume: &'a Span,
    pub(crate) luns: &'a HeldLuns,
    /// Wakes the watcher thread.
    pub(crate) waker: &'a Waker,
    /// Whether the mount allows direct mappings. It is called after [`AttachedDisk::uses_lun`] has become true.
    pub(crate) is_allowed: &'a dyn Fn() -> bool,
}

/// The resources of an attached image. They are locked for the duration of a step.
struct Resources {
    /// Keeps the image open. `None` once the image is detached.
    file: Option<Arc<OpenFile>>,
    loop_path: Option<LoopPath>,
}

/// A disk image that is available as a block device.
pub(crate) struct AttachedDisk {
    /// The image's path relative to the mount point, as the user gave it.
    pub(crate) path: String,
    pub(crate) device: GuestDevice,
    /// The device's logical block size, which is fixed for its life.
    pub(crate) sector_bytes: u32,
    route: Route,
    resources: Mutex<Resources>,
    pacer: Mutex<Pacer>,
    attached_at: Instant,
    sectors: AtomicU64,
    /// The error message of the last step, for `luna status`.
    last_error: Mutex<Option<String>>,
    uses_lun: AtomicBool,
    /// Since when others have been waiting for [`Self::revoke`].
    wanted_since: Mutex<Option<Instant>>,
    /// A thread is running [`Self::revoke`].
    pub(crate) is_revoking: AtomicBool,
    pub(crate) write_lock: LockSlot,
}

impl AttachedDisk {
    /// Creates the guest's device, initially on the loop path. Takes `file` only on success.
    pub(crate) fn create(
        path: &str,
        identity: &Identity,
        loop_path: LoopPath,
        file: &mut Option<Arc<OpenFile>>,
        attached: AttachedFile,
        bypass_writes: bool,
    ) -> Result<Self, AttachError> {
        let (device, bypass) = GuestDevice::create(identity, loop_path.segment, bypass_writes)?;
        // A bare device could never be removed while this process has it open.
        let loop_path = if device.is_bare() { LoopPath::unopened(loop_path.segment) } else { loop_path };
        Ok(Self::with_devices(path, device, bypass, loop_path, file.take(), attached))
    }

    /// Whether overwrites bypass the file system too, which rules out discard. This is fixed for the life of the device.
    pub(crate) fn bypasses_writes(&self) -> bool {
        matches!(&self.device, GuestDevice::Mapped { base, .. } if !base.has_discard)
    }

    fn with_devices(
        path: &str,
        device: GuestDevice,
        bypass: Bypass,
        loop_path: LoopPath,
        file: Option<Arc<OpenFile>>,
        attached: AttachedFile,
    ) -> Self {
        let (name, id, loop_segment) = match &device {
            GuestDevice::Mapped { top, base } => {
                (top.name().to_owned(), top.id().unwrap_or_default().to_owned(), base.segment(loop_path.segment.sectors))
            }
            GuestDevice::Bare(bare) => (bare.name.clone(), String::new(), loop_path.segment),
        };
        // Names are never reused, because another process may still have a device of an older mapping open.
        let serial = AtomicU64::new(luna_lun::boottime_ms() << 10);
        let create = move |role: &str, table: &Table| {
            let suffix = format!("{:x}-{role}", serial.fetch_add(1, SeqCst));
            MappedDevice::create(&format!("{name}.{suffix}"), &format!("{id}-{suffix}"), table).map(|new| Arc::new(new) as Arc<dyn Device>)
        };
        Self {
            path: path.to_owned(),
            route: Route::new(attached, bypass, device.top(), loop_segment, Box::new(create), None),
            device,
            sector_bytes: mapper::property(loop_segment.device, "queue/logical_block_size").unwrap_or(512) as u32,
            resources: Mutex::new(Resources { file, loop_path: Some(loop_path) }),
            pacer: Mutex::default(),
            attached_at: Instant::now(),
            sectors: loop_segment.sectors.into(),
            last_error: Mutex::default(),
            uses_lun: false.into(),
            wanted_since: Mutex::default(),
            is_revoking: false.into(),
            write_lock: LockSlot::default(),
        }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.sectors.load(SeqCst) * 512
    }

    /// Why this image has no direct mapping, apart from reasons that apply to the whole mount.
    pub(crate) fn obstacle(&self) -> Option<String> {
        self.fixed_obstacle().map(str::to_owned).or_else(|| self.last_error.lock().clone())
    }

    fn fixed_obstacle(&self) -> Option<&'static str> {
        match self.route.bypass() {
            Bypass::Nothing if self.device.is_bare() => Some(NO_MAPPER),
            Bypass::Nothing => Some(NO_DM_DELAY),
            Bypass::ReadsAndWrites if self.route.file().is_synchronous() => Some(IS_SYNCHRONOUS),
            Bypass::Reads | Bypass::ReadsAndWrites => self.route.file().has_limit().then_some(HAS_LIMIT),
        }
    }

    /// Whether nothing about the image itself prevents a direct mapping.
    pub(crate) fn may_be_direct(&self) -> bool {
        self.fixed_obstacle().is_none()
    }

    /// The image's entry in `luna status`. `mount_obstacle` is the reason why no image like it has a direct mapping on this mount.
    pub(crate) fn status(&self, has_failed: bool, mount_obstacle: Option<&str>) -> status::AttachedDisk {
        status::AttachedDisk {
            file: self.path.clone(),
            device: self.device.path().display().to_string(),
            state: if has_failed { "failed" } else { "active" }.into(),
            bytes: Some(self.bytes()),
            direct: self.route.is_direct() && self.pacer.lock().is_direct(),
            bypass_percent: None,
            why_slow: mount_obstacle.map(str::to_owned).or_else(|| self.obstacle()),
            bypass_writes: self.bypasses_writes(),
            revoking_ms: self.wanted_since.lock().map(|since| since.elapsed().as_millis() as u64),
            locked: self.write_lock.is_locked(),
            holder: self.write_lock.holder().map(|holder| holder.name),
        }
    }

    /// Whether I/O to this image may reach the LUN without passing through the daemon.
    pub(crate) fn uses_lun(&self) -> bool {
        self.uses_lun.load(SeqCst)
    }

    /// Whether [`Self::revoke`] is due.
    pub(crate) fn needs_revoke(&self, is_allowed: bool) -> bool {
        self.uses_lun() && (self.route.needs_revoke() || !is_allowed && self.route.is_direct())
    }

    /// Revokes the direct mapping, so that waiters can use the image. Waits only for the LUN.
    pub(crate) fn revoke(&self) {
        let is_first_attempt = self.wanted_since.lock().is_none();
        self.wanted_since.lock().get_or_insert_with(Instant::now);
        match self.route.revoke() {
            Ok(()) => *self.wanted_since.lock() = None,
            Err(error) => {
                if is_first_attempt {
                    tracing::warn!(path = self.path, %error, "cannot revoke the direct mapping of an attached image; others are waiting for the image");
                }
                std::thread::sleep(RETRY_DELAY);
            }
        }
    }

    /// Reports the direct I/O since the last call to the file system. Returns whether there was any. Never blocks.
    pub(crate) fn report_io(&self) -> bool {
        self.route.report_io()
    }

    /// Whether the daemon has served I/O for the image since the last call of [`Self::next_step`].
    pub(crate) fn has_used_loop_path(&self) -> bool {
        self.pacer.lock().has_served_since(self.route.file().served())
    }

    /// Returns the step that is due, which the caller must pass to [`Self::step`] or cancel with [`Self::skip_step`]. Never blocks.
    pub(crate) fn next_step(&self, may_be_direct: bool) -> Option<Step> {
        let remap_gain = self.route.remap_gain();
        let mut pacer = self.pacer.lock();
        let now = self.attached_at.elapsed();
        pacer.next_step(Sample { now, served: self.route.file().served(), is_direct: self.route.is_direct(), may_be_direct, remap_gain })
    }

    /// Cancels a step for which no thread could be started.
    pub(crate) fn skip_step(&self) {
        self.pacer.lock().finish_step(self.attached_at.elapsed(), Outcome::Stuck);
    }

    /// Runs a step. May wait for other hosts, and for I/O on the loop path.
    pub(crate) fn step(&self, step: Step, context: &BypassContext<'_>) {
        let resources = self.resources.lock();
        let begun = Instant::now();
        let result = match step {
            _ if resources.file.is_none() => Err(StepError::Later),
            Step::Remap(flushes) => {
                self.route.file().wake_when_wanted(context.waker);
                let segments = self.route.remap(flushes, || self.permit(context).ok_or(StepError::Later));
                segments.map(|segments| Outcome::Remapped { segments, took: begun.elapsed() })
            }
            Step::SendFlushes(flushes) => self.route.send_flushes(flushes).map(|()| Outcome::FlushesRerouted),
            Step::Unmap => Err(StepError::Later),
        };
        *self.last_error.lock() = if let Err(StepError::Failed(error)) = &result { Some(error.to_string()) } else { None };
        let outcome = result.unwrap_or_else(|error| self.recover(error));
        if matches!(outcome, Outcome::Stalled) {
            *self.last_error.lock() = Some(STALLED.to_owned());
        }
        tracing::debug!(path = self.path, ?step, ?outcome, took = ?begun.elapsed(), "finished a step of an attached image");
        self.pacer.lock().finish_step(self.attached_at.elapsed(), outcome);
    }

    fn permit(&self, context: &BypassContext<'_>) -> Option<Permit> {
        self.uses_lun.store(true, SeqCst);
        lun_access::permit(context.volume, context.luns, context.waker).filter(|_| (context.is_allowed)())
    }

    /// Returns to a known state after a step that did not succeed.
    fn recover(&self, error: StepError) -> Outcome {
        if matches!(error, StepError::Stalled) && self.route.is_mapped() {
            return Outcome::Stalled;
        }
        // After an error, the guest's device may be suspended.
        let is_urgent = matches!(error, StepError::Failed(_));
        match (self.unmap(is_urgent), error) {
            (Err(MapperError::DrainTimeout(_)), _) | (Ok(()), StepError::Stalled) => Outcome::Stalled,
            (Err(_), _) => Outcome::Stuck,
            (Ok(()), StepError::Later) => Outcome::Unmapped,
            (Ok(()), StepError::Failed(why)) => {
                tracing::warn!(path = self.path, %why, "an attached image falls back to the loop path");
                Outcome::Failed
            }
        }
    }

    /// The caller has locked `resources`.
    fn unmap(&self, is_urgent: bool) -> Result<(), MapperError> {
        self.route
            .unmap(is_urgent)
            .inspect_err(|error| tracing::warn!(path = self.path, %error, "an attached image is still mapped to the LUN"))?;
        *self.wanted_since.lock() = None;
        self.uses_lun.store(false, SeqCst);
        Ok(())
    }

    /// Calls [`Self::unmap`] outside a step, and tells the pacer.
    fn interrupt(&self, _resources: &mut Resources) -> Result<(), MapperError> {
        let result = self.unmap(true);
        self.pacer.lock().interrupt(self.attached_at.elapsed(), if result.is_ok() { Outcome::Unmapped } else { Outcome::Stuck });
        result
    }

    fn lock_with_timeout(&self) -> Result<MutexGuard<'_, Resources>, AttachError> {
        self.resources.try_lock_for(STEP_TIMEOUT).ok_or_else(|| AttachError::Busy(self.device.path()))
    }

    /// Gives the device the size of this new loop device, if that is larger.
    pub(crate) fn grow(&self, loop_path: LoopPath) -> Result<(), AttachError> {
        let segment = loop_path.segment;
        if segment.sectors <= self.sectors.load(SeqCst) {
            return Ok(());
        }
        let mut resources = self.lock_with_timeout()?;
        if resources.file.is_none() {
            return Err(AttachError::Detaching);
        }
        if segment.sectors > self.sectors.load(SeqCst) {
            match &self.device {
                GuestDevice::Mapped { base, .. } => {
                    self.interrupt(&mut resources)?;
                    base.switch_to(segment)?;
                    resources.loop_path = Some(loop_path);
                    self.route.grow(base.segment(segment.sectors))?;
                }
                GuestDevice::Bare(device) => device.resize()?,
            }
            self.sectors.store(segment.sectors, SeqCst);
        }
        Ok(())
    }

    /// Whether an administrator has removed or suspended the device, so that [`Self::repair`] is due. Never blocks.
    pub(crate) fn needs_repair(&self) -> bool {
        let is_broken = |device: &MappedDevice| device.status().is_ok_and(|status| status.is_none_or(|status| status.is_suspended));
        self.resources.try_lock().is_some_and(|_resources| match &self.device {
            GuestDevice::Mapped { top, base } => is_broken(top) || is_broken(&base.device),
            GuestDevice::Bare(device) => device.is_gone(),
        })
    }

    /// Resumes a suspended device. Returns `false` if the device is gone and the image has been closed.
    pub(crate) fn repair(&self, fs: &Arc<Fs>) -> bool {
        let Some(mut resources) = self.resources.try_lock() else { return true };
        if !self.device.is_gone() && resources.file.is_some() {
            let GuestDevice::Mapped { base, .. } = &self.device else { return true };
            let is_base_suspended = base.device.status().is_ok_and(|status| status.is_some_and(|status| status.is_suspended));
            if let Some(loop_path) = resources.loop_path.as_ref().filter(|_| is_base_suspended) {
                let _ = base.switch_to(loop_path.segment);
            }
            let _ = self.interrupt(&mut resources).and_then(|()| self.route.resume());
            return true;
        }
        if resources.file.is_some() {
            tracing::warn!(path = self.path, device = %self.device.path().display(), "the device of an attached image was removed");
        }
        self.close(&mut resources, fs).is_err()
    }

    /// The error for an attempt to detach the image while its device is open.
    pub(crate) fn in_use(&self) -> AttachError {
        AttachError::InUse { device: self.device.path(), path: self.path.clone() }
    }

    /// Removes the device and closes the image.
    pub(crate) fn detach(&self, fs: &Arc<Fs>) -> Result<(), AttachError> {
        let mut resources = self.lock_with_timeout()?;
        for attempt in 1.. {
            match self.device.remove() {
                Ok(()) => break,
                Err(_) if attempt < MAX_REMOVE_ATTEMPTS => std::thread::sleep(RETRY_DELAY),
                Err(e) if e.raw_os_error() == Some(libc::EBUSY) => return Err(self.in_use()),
                Err(cause) => return Err(AttachError::Io { action: "remove", path: self.device.path(), cause }),
            }
        }
        Ok(self.close(&mut resources, fs)?)
    }

    /// Detaches the image even if its device is open, after the unmount. Waits for the I/O in flight; all later I/O fails.
    pub(crate) fn force_detach(&self, fs: &Arc<Fs>) -> Result<(), AttachError> {
        self.route.revoke()?;
        let mut resources = self.lock_with_timeout()?;
        self.close(&mut resources, fs)?;
        if let GuestDevice::Mapped { top, .. } = &self.device {
            stale::stop(top)?;
            top.remove_when_closed();
        }
        Ok(())
    }

    fn close(&self, resources: &mut Resources, fs: &Arc<Fs>) -> Result<(), MapperError> {
        self.interrupt(resources)?;
        match &self.device {
            GuestDevice::Mapped { base, .. } => base.device.remove_when_closed(),
            GuestDevice::Bare(device) => device.remove_when_closed(),
        }
        resources.loop_path = None;
        if let Some(file) = resources.file.take() {
            self.write_lock.close();
            fs.close_file(file);
            tracing::info!(path = self.path, "detached an image");
        }
        Ok(())
    }
}
