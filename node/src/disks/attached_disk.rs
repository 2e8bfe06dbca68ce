//! One attached disk: a device of device-mapper whose table has the extents of a file. `table` has the list.
//!
//! | event | action |
//! |---|---|
//! | another host, or a program here, needs more than CW | suspend the device, give up the access to the file, get it again, load the new extents, resume |
//! | this host registers again at the LUN | the same: between the registration and the check of the membership, no write may pass |
//! | this host was evicted, or has withdrawn | all requests to the device fail from now on |
//! | the process is killed | the next [`Claim`](luna_lun::Claim) of the LUN on this machine makes all requests fail |
//!
//! Invariant: a device that is not suspended and whose table refers to the LUN has an [`Access`]. So the kernel writes only to blocks that
//! the inode lock protects.

use luna_format::BLOCK_U64;
use luna_fs::file::{OpenFile, Passthrough};
use luna_fs::metadata::extent::RunKind;
use luna_fs::mount::Fs;
use luna_lun::mapper::{self, MappedDevice};
use luna_lun::{Reservation, WritePermit};
use parking_lot::{Mutex, MutexGuard};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// A device runs at least this long between two suspensions, so that the guest makes progress.
const LEAST_RUN: Duration = Duration::from_millis(50);
/// How long a command waits for a disk that is being mapped again.
const BUSY: Duration = Duration::from_secs(30);
/// Interval for asking whether this host may write to the LUN.
const PERMIT_POLL: Duration = Duration::from_millis(20);
/// Interval between attempts to stop a device.
const STOP_AGAIN: Duration = Duration::from_secs(1);
/// Attempts to remove a device: udev opens new devices for a moment.
const REMOVALS: u32 = 4;

/// What allows the kernel to use the blocks of a file.
pub(crate) struct Access {
    file: Passthrough,
    lun: WritePermit,
    since: Instant,
}

enum State {
    Mapped(Access),
    /// All requests wait.
    Suspended,
    /// All requests fail; the text says why.
    Failed(String),
    Removed,
}

/// The parts of a disk that change.
pub(crate) struct Mapping {
    state: State,
    /// Keeps the file open. `None` when the disk is detached.
    file: Option<Arc<OpenFile>>,
    table: String,
    blocks: u64,
    /// Size of the file when it was mapped.
    file_blocks: u64,
    /// Number of writes when the modification time was last set.
    writes: u64,
}

/// A file that is mapped into a device.
pub(crate) struct AttachedDisk {
    /// The file below the mount point, as the user has named it.
    pub(crate) path: String,
    pub(crate) device: MappedDevice,
    /// Device number of the LUN.
    lun: (u32, u32),
    mapping: Mutex<Mapping>,
    /// The device is suspended although it should run.
    stands_still: AtomicBool,
}

impl Access {
    /// `None`: this host must not write now; try again later.
    pub(crate) fn new(file: Passthrough, reservation: &Reservation) -> Option<Self> {
        reservation.permit_writes().map(|lun| Self { file, lun, since: Instant::now() })
    }

    fn is_wanted(&self) -> bool {
        self.since.elapsed() >= LEAST_RUN && (self.file.is_wanted() || self.lun.is_wanted())
    }

    /// The table for the first `blocks` blocks of the file. Requests to missing blocks fail.
    fn table(&self, lun: (u32, u32), blocks: u64) -> String {
        let runs = self.file.runs().iter().filter(|r| r.logical < blocks);
        let address = |kind| if let RunKind::Written(at) = kind { Some(at) } else { None };
        let mut pieces: Vec<_> = runs.map(|r| (r.len.min(blocks - r.logical), address(r.kind))).collect();
        pieces.push((blocks - pieces.iter().map(|piece| piece.0).sum::<u64>(), None));
        mapper::table(lun, pieces)
    }

    /// The part of the first `blocks` blocks that contains all holes and unwritten blocks. `None`: there are none.
    fn missing(&self, blocks: u64) -> Option<(u64, u64)> {
        let mut runs = self.file.runs().iter().filter(|r| r.logical < blocks && !matches!(r.kind, RunKind::Written(_)));
        let (first, last) = (runs.clone().next()?, runs.next_back()?);
        Some((first.logical, (last.logical + last.len).min(blocks)))
    }

    /// Whether some blocks of the file are holes, or were never written.
    pub(crate) fn has_gaps(&self) -> bool {
        self.missing(self.file_blocks()).is_some()
    }

    fn file_blocks(&self) -> u64 {
        self.file.size() / BLOCK_U64
    }
}

impl AttachedDisk {
    /// Creates the device. All blocks of the file must be written. `file` is taken only if this succeeds. After an error, returns only when
    /// no request of the device can reach the LUN.
    pub(crate) fn create(
        (path, device): (&str, MappedDevice),
        lun: (u32, u32),
        file: &mut Option<Arc<OpenFile>>,
        access: Access,
    ) -> Result<Self, String> {
        let blocks = access.file_blocks();
        let table = access.table(lun, blocks);
        if let Err(e) = device.create(&table) {
            // it may exist nevertheless: keep the access to the file until it is stopped
            while device.stop().is_err() {
                std::thread::sleep(STOP_AGAIN);
            }
            let _ = device.remove();
            return Err(e);
        }
        let mapping =
            Mutex::new(Mapping { state: State::Mapped(access), file: file.take(), table, blocks, file_blocks: blocks, writes: 0 });
        Ok(Self { path: path.to_owned(), device, lun, mapping, stands_still: AtomicBool::new(false) })
    }

    /// State and size for `luna status`.
    pub(crate) fn state(&self) -> (&'static str, Option<u64>) {
        let Some(mapping) = self.mapping.try_lock() else { return ("waiting", None) };
        let state = match &mapping.state {
            State::Mapped(_) => "active",
            State::Suspended => "waiting",
            State::Failed(_) => "failed",
            State::Removed => "detached",
        };
        (state, Some(mapping.blocks * BLOCK_U64))
    }

    /// Why flushes of the guest are slow; `None`: they are not.
    pub(crate) fn slow_flushes(&self) -> Option<String> {
        let table = self.mapping.try_lock()?.table.clone();
        mapper::slow_flushes(self.lun, &table)
    }

    /// Whether requests of the device may reach the LUN.
    pub(crate) fn may_write(&self) -> bool {
        // a suspended one continues later
        self.mapping.try_lock().is_none_or(|m| matches!(m.state, State::Mapped(_) | State::Suspended))
    }

    /// Whether [`Self::update`] has something to do.
    pub(crate) fn needs_update(&self, fs: &Fs) -> bool {
        self.mapping.try_lock().is_some_and(|mapping| self.stands_still.load(Ordering::Acquire) || mapping.needs_update(fs))
    }

    /// Compares the device with what it should be. A `dmsetup` that did not end in time may take effect later, and an administrator may have
    /// removed the device. Returns `false` if it is gone, and this disk has ended.
    pub(crate) fn check_device(&self, fs: &Arc<Fs>) -> bool {
        let Some(mut mapping) = self.mapping.try_lock() else { return true };
        let is_mapped = matches!(mapping.state, State::Mapped(_));
        if self.device.is_gone() {
            if !matches!(mapping.state, State::Removed) {
                tracing::warn!(path = self.path, device = %self.device.path().display(), "the device of an attached disk was removed");
                mapping.close(fs);
            }
            return false;
        }
        self.stands_still.store(is_mapped && self.device.is_suspended(), Ordering::Release);
        true
    }

    /// Lets those who wait use the file, and maps it again; or ends the disk if this host has withdrawn. Waits for other hosts.
    pub(crate) fn update(&self, reservation: Option<&Reservation>, fs: &Arc<Fs>) {
        let mut mapping = self.mapping.lock();
        if self.stands_still.swap(false, Ordering::AcqRel) || mapping.needs_update(fs) {
            // the error was logged, and the next call tries again
            let _ = self.map_again(reservation, fs, &mut mapping);
        }
    }

    /// Gives the device the present size of the file.
    pub(crate) fn follow_size(&self, reservation: Option<&Reservation>, fs: &Arc<Fs>) -> Result<(), String> {
        let mut mapping = self.lock_briefly()?;
        if !matches!(mapping.state, State::Failed(_)) {
            self.map_again(reservation, fs, &mut mapping)?;
        }
        match &mapping.state {
            State::Failed(why) => Err(format!("{} has failed: {why}; detach it first", self.device.path().display())),
            _ => Ok(()),
        }
    }

    fn lock_briefly(&self) -> Result<MutexGuard<'_, Mapping>, String> {
        self.mapping.try_lock_for(BUSY).ok_or_else(|| format!("{} waits for another host; try again", self.device.path().display()))
    }

    fn map_again(&self, reservation: Option<&Reservation>, fs: &Arc<Fs>, mapping: &mut Mapping) -> Result<(), String> {
        if matches!(mapping.state, State::Removed) {
            return Err("the disk was detached; try again".into());
        }
        if let Err(e) = fs.volume.check_active() {
            self.fail(mapping, &e.to_string());
            return Ok(());
        }
        if matches!(mapping.state, State::Mapped(_)) {
            if let Err(error) = self.device.suspend() {
                tracing::warn!(
                    path = self.path,
                    error = error.as_str(),
                    "cannot suspend an attached disk, and another host waits for its file; trying again"
                );
                return Err(error);
            }
            mapping.note_writes(&self.device);
            mapping.state = State::Suspended;
        }
        if let Err(e) = self.try_map(reservation, fs, mapping) {
            self.fail(mapping, &e);
        }
        Ok(())
    }

    /// Gets access to the file, and lets the device continue with its present extents.
    fn try_map(&self, reservation: Option<&Reservation>, fs: &Arc<Fs>, mapping: &mut Mapping) -> Result<(), String> {
        let (Some(file), Some(reservation)) = (&mapping.file, reservation) else { return Err("the disk is detached".into()) };
        let mut may_fill = true;
        let access = loop {
            let access = fs.passthrough(file).map_err(|e| e.to_string())?;
            let Some(access) = Access::new(access, reservation) else {
                if let Some(why) = reservation.end_reason() {
                    return Err(why.to_owned());
                }
                std::thread::sleep(PERMIT_POLL);
                continue;
            };
            let Some((first, last)) = access.missing(mapping.blocks).filter(|_| may_fill) else { break access };
            // a program has punched holes, or zeroed ranges, as a guest does through another host: the guest here must read zeroes
            drop(access);
            let mut at = Some(first);
            while let Some(from) = at {
                at = fs.fill_blocks(file, from, last).unwrap_or_else(|error| {
                    tracing::error!(path = self.path, %error, "an attached disk has holes that cannot be allocated; requests to them fail");
                    may_fill = false;
                    None
                });
            }
        };
        let blocks = access.file_blocks();
        let has_new_size = std::mem::replace(&mut mapping.file_blocks, blocks) != blocks;
        if blocks >= mapping.blocks && access.missing(blocks).is_none() {
            mapping.blocks = blocks;
        } else if blocks < mapping.blocks && has_new_size {
            tracing::error!(path = self.path, "the file is shorter than its attached disk; requests past its end fail");
        } else if has_new_size {
            tracing::info!(path = self.path, "the file of an attached disk has grown; 'luna attach' makes the new part usable");
        }
        let table = access.table(self.lun, mapping.blocks);
        // from now on the device may run, also after an error: dmsetup may take effect after its time limit
        mapping.state = State::Mapped(access);
        // after an error it is not known which table the kernel has
        let before = std::mem::take(&mut mapping.table);
        let changed = (table != before).then_some(&*table);
        self.device.resume(changed).or_else(|_| self.device.resume(changed))?;
        mapping.table = table;
        Ok(())
    }

    /// Makes all requests fail. If some are still in flight, `needs_update` stays true, and the next call tries again.
    fn fail(&self, mapping: &mut Mapping, why: &str) {
        mapping.table.clear();
        match self.device.fail() {
            Ok(()) => {
                tracing::error!(path = self.path, device = %self.device.path().display(), why, "attached disk failed; its guest gets errors");
                mapping.state = State::Failed(why.to_owned());
            }
            Err(error) => tracing::warn!(path = self.path, error, "cannot stop an attached disk yet"),
        }
    }

    /// Sets the modification time of the file, if the kernel has written to it.
    pub(crate) fn update_mtime(&self) {
        if let Some(mut mapping) = self.mapping.try_lock() {
            mapping.note_writes(&self.device);
        }
    }

    /// Removes the device, and closes the file.
    pub(crate) fn detach(&self, fs: &Arc<Fs>) -> Result<(), String> {
        let mut mapping = self.lock_briefly()?;
        if matches!(mapping.state, State::Removed) {
            return Ok(());
        }
        for attempt in 1.. {
            mapping.note_writes(&self.device);
            match self.device.remove() {
                Ok(()) => break,
                Err(_) if self.device.is_gone() => break,
                Err(_) if attempt < REMOVALS => std::thread::sleep(Duration::from_millis(50)),
                Err(e) => return Err(format!("{} is in use ({e}); end the program that has it open", self.device.path().display())),
            }
        }
        mapping.close(fs);
        tracing::info!(path = self.path, "detached a disk");
        Ok(())
    }

    /// Like [`Self::detach`]. If a program has the device open, all its requests fail from now on. `false`: requests are still in flight.
    pub(crate) fn end(&self, fs: &Arc<Fs>) -> bool {
        if self.detach(fs).is_ok() {
            return true;
        }
        let Some(mut mapping) = self.mapping.try_lock_for(BUSY) else { return false };
        if !matches!(mapping.state, State::Failed(_)) {
            self.fail(&mut mapping, "the volume was unmounted");
        }
        let is_stopped = matches!(mapping.state, State::Failed(_));
        if is_stopped {
            let _ = self.device.remove_when_closed();
            mapping.close(fs);
        }
        is_stopped
    }
}

impl Mapping {
    fn needs_update(&self, fs: &Fs) -> bool {
        match &self.state {
            State::Mapped(access) => access.is_wanted() || fs.volume.check_active().is_err(),
            State::Suspended => true,
            State::Failed(_) | State::Removed => false,
        }
    }

    fn note_writes(&mut self, device: &MappedDevice) {
        let writes = device.writes();
        if let State::Mapped(access) = &self.state
            && std::mem::replace(&mut self.writes, writes) != writes
        {
            access.file.note_writes();
        }
    }

    fn close(&mut self, fs: &Arc<Fs>) {
        self.state = State::Removed;
        if let Some(file) = self.file.take() {
            // fails only if this host has withdrawn; then the others have removed its locks
            let _ = fs.set_attached(file.ino(), false);
            fs.close_file(file);
        }
    }
}
