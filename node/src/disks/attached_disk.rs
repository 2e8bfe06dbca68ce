//! The life cycle of one attached image: creates its device, runs the steps that `pace` chooses on its `route`, and detaches it.
//!
//! The direct mapping is revoked, and the guest continues on the loop path, in these cases:
//! - Another host, or a process on this host, needs a lock stronger than CW on the image.
//! - This host registers with the LUN again. No write may pass between the registration and the membership check.
//! - This host was evicted or has withdrawn. The loop path then fails all I/O.
//!
//! If the daemon is killed, its cleanup process makes the device fail all I/O. On a SAN, so does the next [`Claim`](luna_lun::Claim) of the LUN
//! on this host.
//!
//! Invariant: [`AttachedDisk::uses_lun`] becomes true before any table refers to the LUN, and stays true until none does.

use crate::disks::error::AttachError;
use crate::disks::layout::LunDevice;
use crate::disks::loan::{Lender, Loan};
use crate::disks::loop_path::LoopPath;
use crate::disks::pace::{Outcome, Pacer, Sample, Step};
use crate::disks::route::{Route, StepError};
use crate::disks::write_lock::LockSlot;
use luna_control::status;
use luna_format::BLOCK_U64;
use luna_fs::file::{AttachedFile, OpenFile};
use luna_fs::mount::Fs;
use luna_lun::Reservation;
use luna_lun::mapper::{self, Device, MappedDevice, MapperError, Table, stale};
use parking_lot::{Mutex, MutexGuard};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::{Duration, Instant};

/// How long a command waits for a running step.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);
/// The delay before a failed device-mapper operation is retried.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Removal is retried because udev and LVM open devices briefly.
const MAX_REMOVE_ATTEMPTS: u32 = 4;

/// Why an image with a QoS limit gets no direct mapping.
pub(crate) const HAS_LIMIT: &str = "the image has a limit ('luna limit'), which only the daemon can enforce";

/// The parts of the mount that a direct mapping needs.
pub(crate) struct BypassContext<'a> {
    pub(crate) lender: &'a Arc<Lender>,
    pub(crate) reservation: &'a Reservation,
    /// Whether the mount allows direct mappings. It is called after [`AttachedDisk::uses_lun`] has become true.
    pub(crate) is_allowed: &'a dyn Fn() -> bool,
}

/// The resources of an attached image. They are locked for the duration of a step.
struct Resources {
    /// Keeps the image open. `None` once the image is detached.
    file: Option<Arc<OpenFile>>,
    /// Keeps the loop device alive. The direct mapping of an image without holes may not refer to it.
    loop_path: Option<LoopPath>,
    loan: Option<Loan>,
}

/// A disk image that is available as a block device.
pub(crate) struct AttachedDisk {
    /// The image's path relative to the mount point, as the user gave it.
    pub(crate) path: String,
    pub(crate) device: Arc<MappedDevice>,
    /// Overwrites bypass the file system too. Fixed for the life of the device.
    pub(crate) bypass_writes: bool,
    route: Route,
    resources: Mutex<Resources>,
    pacer: Mutex<Pacer>,
    attached_at: Instant,
    sectors: AtomicU64,
    /// The error message of the last step, for `luna status`.
    last_error: Mutex<Option<String>>,
    uses_lun: AtomicBool,
    /// A thread is running [`Self::revoke`].
    pub(crate) is_revoking: AtomicBool,
    pub(crate) write_lock: LockSlot,
}

impl AttachedDisk {
    /// Creates the guest's device, initially on the loop path. Takes `file` only on success.
    pub(crate) fn create(
        path: &str,
        name: String,
        id: String,
        loop_path: LoopPath,
        file: &mut Option<Arc<OpenFile>>,
        attached: AttachedFile,
        bypass_writes: bool,
    ) -> Result<Self, MapperError> {
        let loop_segment = loop_path.segment;
        let device = Arc::new(MappedDevice::create(&name, &id, &Table::Linear(vec![loop_segment]))?);
        device.make_node().inspect_err(|_| device.remove_when_closed())?;
        // Names are never reused, because another process may still have a device of an older mapping open.
        let serial = AtomicU64::new(luna_lun::boottime_ms() << 10);
        let create = move |role: &str, table: &Table| {
            let suffix = format!("{:x}-{role}", serial.fetch_add(1, SeqCst));
            MappedDevice::create(&format!("{name}.{suffix}"), &format!("{id}-{suffix}"), table).map(|new| Arc::new(new) as Arc<dyn Device>)
        };
        Ok(Self {
            path: path.to_owned(),
            route: Route::new(attached, Arc::clone(&device) as _, loop_segment, Box::new(create), None),
            device,
            bypass_writes,
            resources: Mutex::new(Resources { file: file.take(), loop_path: Some(loop_path), loan: None }),
            pacer: Mutex::default(),
            attached_at: Instant::now(),
            sectors: loop_segment.sectors.into(),
            last_error: Mutex::default(),
            uses_lun: false.into(),
            is_revoking: false.into(),
            write_lock: LockSlot::default(),
        })
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.sectors.load(SeqCst) * 512
    }

    /// Why this image has no direct mapping, apart from reasons that apply to the whole mount.
    pub(crate) fn obstacle(&self) -> Option<String> {
        self.route.file().has_limit().then(|| HAS_LIMIT.to_owned()).or_else(|| self.last_error.lock().clone())
    }

    /// The image's entry in `luna status`. `mount_obstacle` is the reason why no image of this mount has a direct mapping.
    pub(crate) fn status(&self, has_failed: bool, mount_obstacle: Option<&str>) -> status::AttachedDisk {
        status::AttachedDisk {
            file: self.path.clone(),
            device: self.device.path().display().to_string(),
            state: if has_failed { "failed" } else { "active" }.into(),
            bytes: Some(self.bytes()),
            direct: self.route.is_direct() && self.pacer.lock().is_direct(),
            why_slow: mount_obstacle.map(str::to_owned).or_else(|| self.obstacle()),
            bypass_writes: self.bypass_writes,
            locked: self.write_lock.is_locked(),
        }
    }

    /// Whether I/O to this image may reach the LUN without passing through the daemon.
    pub(crate) fn uses_lun(&self) -> bool {
        self.uses_lun.load(SeqCst)
    }

    /// Whether [`Self::revoke`] is due.
    pub(crate) fn needs_revoke(&self, is_allowed: bool) -> bool {
        self.uses_lun() && if is_allowed { self.route.needs_revoke() } else { self.route.is_direct() }
    }

    /// Revokes the direct mapping, so that waiters can use the image. Waits only for the LUN.
    pub(crate) fn revoke(&self) {
        if let Err(error) = self.route.revoke() {
            tracing::warn!(path = self.path, %error, "cannot revoke the direct mapping of an attached image; others are waiting for the image");
            std::thread::sleep(RETRY_DELAY);
        }
    }

    /// Returns the step that is due, which the caller must pass to [`Self::step`] or cancel with [`Self::skip_step`]. With `read_counters`, first
    /// reads the kernel's I/O statistics. Never blocks.
    pub(crate) fn next_step(&self, is_allowed: bool, read_counters: bool) -> Option<Step> {
        let file = self.route.file();
        let direct_discards = if read_counters { self.route.report_io() } else { 0 };
        let mut pacer = self.pacer.lock();
        let may_be_direct = is_allowed && !file.has_limit();
        let now = self.attached_at.elapsed();
        pacer.next_step(Sample { now, served: file.served(), direct_discards, is_direct: self.route.is_direct(), may_be_direct })
    }

    /// Cancels a step for which no thread could be started.
    pub(crate) fn skip_step(&self) {
        self.pacer.lock().finish_step(self.attached_at.elapsed(), Outcome::Stuck);
    }

    /// Runs a step. May wait for other hosts, and for I/O on the loop path.
    pub(crate) fn step(&self, step: Step, context: Option<&BypassContext<'_>>) {
        let mut resources = self.resources.lock();
        let begun = Instant::now();
        let result = match (step, context.filter(|_| resources.file.is_some())) {
            (Step::Remap(flushes), Some(context)) => {
                let device = context.lender.claim.device_number();
                let sectors = mapper::property(device, "size").unwrap_or(0);
                let min_io_bytes = mapper::property(device, "queue/minimum_io_size").unwrap_or(0);
                let permit = || {
                    self.uses_lun.store(true, SeqCst);
                    let permit = context.reservation.permit_writes().filter(|_| (context.is_allowed)()).ok_or(StepError::Later)?;
                    resources.loan.get_or_insert_with(|| context.lender.lend());
                    Ok(Some(permit))
                };
                let lun = LunDevice { device, sectors, min_io_blocks: min_io_bytes / BLOCK_U64 };
                self.route.remap(lun, flushes, permit).map(|segments| Outcome::Remapped { segments, took: begun.elapsed() })
            }
            (Step::SendFlushes(flushes), Some(_)) => self.route.send_flushes(flushes).map(|()| Outcome::FlushesRerouted),
            _ => Err(StepError::Later),
        };
        *self.last_error.lock() = if let Err(StepError::Failed(error)) = &result { Some(error.to_string()) } else { None };
        let outcome = result.unwrap_or_else(|error| match (self.unmap(&mut resources), error) {
            (Err(_), _) => Outcome::Stuck,
            (Ok(()), StepError::Later) => Outcome::Unmapped,
            (Ok(()), StepError::Failed(why)) => {
                tracing::warn!(path = self.path, %why, "an attached image falls back to the loop path");
                Outcome::Failed
            }
        });
        tracing::debug!(path = self.path, ?step, ?outcome, took = ?begun.elapsed(), "finished a step of an attached image");
        self.pacer.lock().finish_step(self.attached_at.elapsed(), outcome);
    }

    fn unmap(&self, resources: &mut Resources) -> Result<(), MapperError> {
        self.route.unmap().inspect_err(|error| tracing::warn!(path = self.path, %error, "an attached image is still mapped to the LUN"))?;
        resources.loan = None;
        self.uses_lun.store(false, SeqCst);
        Ok(())
    }

    /// Calls [`Self::unmap`] outside a step, and tells the pacer.
    fn interrupt(&self, resources: &mut Resources) -> Result<(), MapperError> {
        let result = self.unmap(resources);
        self.pacer.lock().interrupt(self.attached_at.elapsed(), if result.is_ok() { Outcome::Unmapped } else { Outcome::Stuck });
        result
    }

    fn lock_with_timeout(&self) -> Result<MutexGuard<'_, Resources>, AttachError> {
        self.resources.try_lock_for(STEP_TIMEOUT).ok_or_else(|| AttachError::Busy(self.device.path()))
    }

    /// Switches to this loop device if it is larger than the current one.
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
            self.interrupt(&mut resources)?;
            self.route.grow(segment)?;
            self.sectors.store(segment.sectors, SeqCst);
            resources.loop_path = Some(loop_path);
        }
        Ok(())
    }

    /// Whether an administrator has removed or suspended the device, so that [`Self::repair`] is due. Never blocks.
    pub(crate) fn needs_repair(&self) -> bool {
        self.resources.try_lock().is_some_and(|_resources| self.device.status().is_ok_and(|status| status.is_none_or(|s| s.is_suspended)))
    }

    /// Resumes a suspended device. Returns `false` if the device is gone and the image has been closed.
    pub(crate) fn repair(&self, fs: &Arc<Fs>) -> bool {
        let Some(mut resources) = self.resources.try_lock() else { return true };
        if !self.device.is_gone() && resources.file.is_some() {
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
        stale::stop(&self.device)?;
        self.device.remove_when_closed();
        Ok(())
    }

    fn close(&self, resources: &mut Resources, fs: &Arc<Fs>) -> Result<(), MapperError> {
        self.interrupt(resources)?;
        resources.loop_path = None;
        if let Some(file) = resources.file.take() {
            self.write_lock.close();
            fs.close_file(file);
            tracing::info!(path = self.path, "detached an image");
        }
        Ok(())
    }
}
