//! One attached disk: makes the steps that `pace` chooses for its `route`, and ends it.
//!
//! | event | action |
//! |---|---|
//! | another host, or a program here, needs more than CW | the shortcut is taken back; the guest goes on through the file |
//! | this host registers again at the LUN | the same: between the registration and the check of the membership, no write may pass |
//! | this host was evicted, or has withdrawn | the same, and the file fails all requests |
//! | the process is killed | its guard makes all requests fail; on a SAN, so does the next [`Claim`](luna_lun::Claim) of the LUN on this machine |
//!
//! Invariant: [`AttachedDisk::uses_lun`] is true from before a table refers to the LUN until none does.

use crate::disks::layout::Target;
use crate::disks::loan::{Lender, Loan};
use crate::disks::loop_path::LoopPath;
use crate::disks::pace::{Outcome, Pace, Seen, Step};
use crate::disks::route::{Route, StepError};
use luna_control::status;
use luna_format::BLOCK_U64;
use luna_fs::file::{AttachedFile, OpenFile};
use luna_fs::mount::Fs;
use luna_lun::Reservation;
use luna_lun::mapper::{self, Device, MappedDevice, Table, left};
use parking_lot::{Mutex, MutexGuard};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::{Duration, Instant};

/// How long a command waits for a step.
const BUSY: Duration = Duration::from_secs(30);
/// Pause after the kernel has refused something.
const AGAIN: Duration = Duration::from_millis(50);
/// Attempts to remove a device: udev and LVM open devices for a moment.
const REMOVALS: u32 = 4;

/// What a shortcut needs of the mount.
pub(crate) struct Kernel<'a> {
    pub(crate) lender: &'a Arc<Lender>,
    pub(crate) reservation: &'a Reservation,
    /// Whether disks may have shortcuts. Asked after [`AttachedDisk::uses_lun`] has become true.
    pub(crate) is_allowed: &'a dyn Fn() -> bool,
}

/// Locked during a step.
struct Held {
    /// Keeps the file open. `None` when the disk is detached.
    file: Option<Arc<OpenFile>>,
    /// Keeps the loop device: a shortcut of a disk without holes does not.
    slow: Option<LoopPath>,
    loan: Option<Loan>,
}

/// A file that is a block device.
pub(crate) struct AttachedDisk {
    /// The file below the mount point, as the user has named it.
    pub(crate) path: String,
    pub(crate) device: Arc<MappedDevice>,
    route: Route,
    held: Mutex<Held>,
    pace: Mutex<Pace>,
    begun: Instant,
    sectors: AtomicU64,
    /// Why the last step has failed.
    error: Mutex<Option<String>>,
    uses_lun: AtomicBool,
    /// A thread takes the shortcuts back.
    pub(crate) is_taking: AtomicBool,
}

impl AttachedDisk {
    /// Creates the device, which leads to the loop device. `file` is taken only if this succeeds.
    pub(crate) fn create(
        (path, name, id): (&str, String, String),
        way: LoopPath,
        (file, attached): (&mut Option<Arc<OpenFile>>, AttachedFile),
    ) -> Result<Self, String> {
        let slow = way.whole;
        let device = Arc::new(MappedDevice::create(&name, &id, &Table::Linear(vec![slow]))?);
        device.make_node().inspect_err(|_| device.remove_when_closed())?;
        // another program may keep one of an older shortcut open, so no name is used twice
        let made = AtomicU64::new(luna_lun::boottime_ms() << 10);
        let create = move |job: &str, table: &Table| {
            let end = format!("{:x}-{job}", made.fetch_add(1, SeqCst));
            MappedDevice::create(&format!("{name}.{end}"), &format!("{id}-{end}"), table).map(|new| Arc::new(new) as Arc<dyn Device>)
        };
        Ok(Self {
            path: path.to_owned(),
            route: Route::new(attached, (Arc::clone(&device) as _, slow), Box::new(create), None),
            device,
            held: Mutex::new(Held { file: file.take(), slow: Some(way), loan: None }),
            pace: Mutex::default(),
            begun: Instant::now(),
            sectors: slow.sectors.into(),
            error: Mutex::default(),
            uses_lun: false.into(),
            is_taking: false.into(),
        })
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.sectors.load(SeqCst) * 512
    }

    /// Why it has no shortcut, apart from what concerns all disks.
    pub(crate) fn obstacle(&self) -> Option<String> {
        self.route.file().has_limit().then(|| HAS_LIMIT.to_owned()).or_else(|| self.error.lock().clone())
    }

    /// For `luna status`. `obstacle`: why no disk has a shortcut.
    pub(crate) fn status(&self, has_failed: bool, obstacle: Option<&str>) -> status::AttachedDisk {
        status::AttachedDisk {
            file: self.path.clone(),
            device: self.device.path().display().to_string(),
            state: if has_failed { "failed" } else { "active" }.into(),
            bytes: Some(self.bytes()),
            direct: self.route.is_direct() && self.pace.lock().is_direct(),
            why_slow: obstacle.map(str::to_owned).or_else(|| self.obstacle()),
        }
    }

    /// Whether requests of its devices may reach the LUN.
    pub(crate) fn uses_lun(&self) -> bool {
        self.uses_lun.load(SeqCst)
    }

    /// Whether [`Self::take_back`] is due.
    pub(crate) fn is_wanted(&self, is_allowed: bool) -> bool {
        self.uses_lun() && if is_allowed { self.route.is_wanted() } else { self.route.is_direct() }
    }

    /// Lets those who wait use the file. Waits only for the LUN.
    pub(crate) fn take_back(&self) {
        if let Err(error) = self.route.take_back() {
            tracing::warn!(path = self.path, error, "cannot take an attached disk back from the kernel, and others wait for its file");
            std::thread::sleep(AGAIN);
        }
    }

    /// The step that is due; [`Self::step`] or [`Self::skip_step`] must follow. `counts`: ask the kernel what it has served. Never waits.
    pub(crate) fn next_step(&self, is_allowed: bool, counts: bool) -> Option<Step> {
        let (file, discards) = (self.route.file(), if counts { self.route.count() } else { 0 });
        let (mut pace, may_be_direct) = (self.pace.lock(), is_allowed && !file.has_limit());
        pace.look(Seen { now: self.begun.elapsed(), served: file.served(), discards, is_direct: self.route.is_direct(), may_be_direct })
    }

    /// There is no thread for the step.
    pub(crate) fn skip_step(&self) {
        self.pace.lock().ended(self.begun.elapsed(), Outcome::Stuck);
    }

    /// Waits for other hosts, and for requests through the file.
    pub(crate) fn step(&self, step: Step, kernel: Option<&Kernel<'_>>) {
        let (mut held, begun) = (self.held.lock(), Instant::now());
        let done = match (step, kernel.filter(|_| held.file.is_some())) {
            (Step::Build(flushes), Some(kernel)) => {
                let device = kernel.lender.claim.device_number();
                let [sectors, least] = ["size", "queue/minimum_io_size"].map(|name| mapper::property(device, name).unwrap_or(0));
                let permit = || {
                    self.uses_lun.store(true, SeqCst);
                    let permit = kernel.reservation.permit_writes().filter(|_| (kernel.is_allowed)()).ok_or(StepError::Later)?;
                    held.loan.get_or_insert_with(|| kernel.lender.lend());
                    Ok(Some(permit))
                };
                self.route
                    .build(Target { device, sectors, granule: least / BLOCK_U64 }, flushes, permit)
                    .map(|chunks| Outcome::Built(chunks, begun.elapsed()))
            }
            (Step::SendFlushes(flushes), Some(_)) => self.route.send_flushes(flushes).map(|()| Outcome::Sent),
            _ => Err(StepError::Later),
        };
        *self.error.lock() = if let Err(StepError::Failed(why)) = &done { Some(why.clone()) } else { None };
        let outcome = done.unwrap_or_else(|error| match (self.leave(&mut held), error) {
            (Err(_), _) => Outcome::Stuck,
            (Ok(()), StepError::Later) => Outcome::Left,
            (Ok(()), StepError::Failed(why)) => {
                tracing::warn!(path = self.path, why, "an attached disk is slow");
                Outcome::Failed
            }
        });
        tracing::debug!(path = self.path, ?step, ?outcome, took = ?begun.elapsed(), "step of an attached disk");
        self.pace.lock().ended(self.begun.elapsed(), outcome);
    }

    fn leave(&self, held: &mut Held) -> Result<(), String> {
        self.route.leave().inspect_err(|error| tracing::warn!(path = self.path, error, "an attached disk still uses the LUN"))?;
        held.loan = None;
        self.uses_lun.store(false, SeqCst);
        Ok(())
    }

    /// [`Self::leave`] between two steps.
    fn interrupt(&self, held: &mut Held) -> Result<(), String> {
        let left = self.leave(held);
        self.pace.lock().interrupted(self.begun.elapsed(), if left.is_ok() { Outcome::Left } else { Outcome::Stuck });
        left
    }

    fn lock_briefly(&self) -> Result<MutexGuard<'_, Held>, String> {
        self.held.try_lock_for(BUSY).ok_or_else(|| format!("{} waits for another host or the LUN; try again", self.device.path().display()))
    }

    /// Uses this loop device from now on, if it is larger.
    pub(crate) fn grow(&self, way: LoopPath) -> Result<(), String> {
        let slow = way.whole;
        if slow.sectors <= self.sectors.load(SeqCst) {
            return Ok(());
        }
        let mut held = self.lock_briefly()?;
        if held.file.is_none() {
            return Err("the disk was detached; try again".into());
        }
        if slow.sectors > self.sectors.load(SeqCst) {
            self.interrupt(&mut held).and_then(|()| self.route.grow(slow))?;
            self.sectors.store(slow.sectors, SeqCst);
            held.slow = Some(way);
        }
        Ok(())
    }

    /// Whether an administrator has removed or suspended the device: call [`Self::mend`]. Never waits.
    pub(crate) fn was_disturbed(&self) -> bool {
        self.held.try_lock().is_some_and(|_held| self.device.status().is_ok_and(|status| status.is_none_or(|s| s.is_suspended)))
    }

    /// Lets the device go on. Returns `false` if it is gone, and this disk has ended.
    pub(crate) fn mend(&self, fs: &Arc<Fs>) -> bool {
        let Some(mut held) = self.held.try_lock() else { return true };
        if !self.device.is_gone() && held.file.is_some() {
            let _ = self.interrupt(&mut held).and_then(|()| self.route.resume());
            return true;
        }
        if held.file.is_some() {
            tracing::warn!(path = self.path, device = %self.device.path().display(), "the device of an attached disk was removed");
        }
        self.close(&mut held, fs).is_err()
    }

    /// Why it cannot be detached while it is open.
    pub(crate) fn in_use(&self) -> String {
        format!("{}, the device of {}, is in use; end the program that has it open", self.device.path().display(), self.path)
    }

    /// Removes the device, and closes the file.
    pub(crate) fn detach(&self, fs: &Arc<Fs>) -> Result<(), String> {
        let mut held = self.lock_briefly()?;
        for attempt in 1.. {
            match self.device.remove() {
                Ok(()) => break,
                Err(_) if attempt < REMOVALS => std::thread::sleep(AGAIN),
                Err(e) if e.raw_os_error() == Some(libc::EBUSY) => return Err(self.in_use()),
                Err(e) => return Err(format!("cannot remove {}: {e}", self.device.path().display())),
            }
        }
        self.close(&mut held, fs)
    }

    /// After the unmount. If a program has the device open, all its requests fail from now on. Waits for the requests in flight.
    pub(crate) fn end(&self, fs: &Arc<Fs>) -> Result<(), String> {
        self.route.take_back()?;
        let mut held = self.lock_briefly()?;
        self.close(&mut held, fs)?;
        left::stop(&self.device).map(|()| self.device.remove_when_closed())
    }

    fn close(&self, held: &mut Held, fs: &Arc<Fs>) -> Result<(), String> {
        self.interrupt(held)?;
        held.slow = None;
        if let Some(file) = held.file.take() {
            fs.close_file(file);
            tracing::info!(path = self.path, "detached a disk");
        }
        Ok(())
    }
}

/// Why a disk with a limit has no shortcut.
pub(crate) const HAS_LIMIT: &str = "the disk has a limit ('luna limit'), which only the file keeps";
