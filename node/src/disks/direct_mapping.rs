//! The devices that bypass the daemon, built from the image's extents at one moment. Their tables do not track later changes to the extents;
//! a new direct mapping replaces them instead.
//!
//! ```text
//! reads  -> switch -> read     owned and inherited blocks -> packed -> LUN
//!              |               all other blocks -> loop device
//!              v  regions in which an inherited block has moved
//! writes ->  write             owned blocks -> packed
//!                              all other blocks -> loop device
//! flushes -> flush             all LUNs
//! ```
//!
//! Invariants:
//! - While the packed device maps to the LUN, the direct mapping holds its [`Access`].
//! - While the packed device or the flush device maps to a LUN, the direct mapping holds its [`LunHold`].
//! - Every way from the guest's device to a LUN passes a table with several targets: read, write or flush. The kernel forwards no persistent
//!   reservation command through such a table. Otherwise, whoever has the device could remove the keys of the hosts.
//! - [`DirectMapping::revoke`] waits only for the LUN, because I/O on the loop path may be waiting for the revocation. Its tables
//!   are loaded in advance, so that it cannot fail for lack of memory.

use crate::disks::layout::Layout;
use crate::disks::placement::{Placement, SECTORS_PER_BLOCK};
use crate::disks::selection::Extent;
use luna_fs::file::{MoveWatcher, Passthrough};
use luna_fs::metadata::extent::Run;
use luna_lun::{Turn, Waiter, WritePermit};
use luna_sys::mapper::{Counters, Device, MapperError, Number, Table, stale};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The region size of the switch. Large images get larger regions, to stay near [`MAX_REGIONS`].
const MIN_REGION_SECTORS: u64 = 2048;
const MAX_REGIONS: u64 = 1 << 24;
const DIVERT_RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// Creates one device of a direct mapping. The string is its role, which becomes the suffix of its name.
pub type CreateDevice = dyn Fn(&str, &Table) -> Result<Arc<dyn Device>, MapperError> + Send + Sync;

/// The permissions that the kernel needs to access an image's blocks on the LUN.
pub(super) struct Access {
    pub(super) file: Passthrough,
    /// One for each LUN.
    pub(super) luns: Vec<WritePermit>,
    /// The packed device's counters when they were last reported to the file system.
    pub(super) reported: Counters,
}

/// Keeps the [`Placement`] of a direct mapping valid, and its LUNs available to device-mapper.
pub trait LunHold: Send + Sync + std::fmt::Debug {
    /// Whether a new map of the volume is waiting for this value to be dropped.
    fn is_outdated(&self) -> bool;
}

/// Tracks the regions in which inherited blocks have moved since the extents were read.
pub(super) struct Regions {
    sectors: u64,
    region_sectors: u64,
    moved: Mutex<Moved>,
    /// The switch could not be updated, so the direct mapping must be revoked.
    is_stuck: AtomicBool,
}

#[derive(Default)]
struct Moved {
    regions: BTreeSet<u64>,
    /// The switch device. It has diverted every region in `regions`.
    switch: Option<Arc<dyn Device>>,
}

/// The devices through which I/O enters a direct mapping.
#[derive(Clone, Copy)]
pub(super) struct EntryDevices {
    pub(super) reads: Number,
    pub(super) writes: Number,
    pub(super) flushes: Option<Number>,
}

/// The tables that refer to the LUNs.
pub(super) struct LunTables {
    packed: Table,
    flush: Option<Table>,
}

impl LunTables {
    /// `None` if no extent can be mapped, or one does not have exactly one location.
    pub(super) fn new(layout: &Layout, placement: &Placement, image_sectors: u64) -> Option<Self> {
        let packed = layout.packed_on_luns(placement).filter(|_| !layout.extents().is_empty())?;
        Some(Self { packed, flush: (placement.total_sectors() >= image_sectors).then(|| placement.all_luns()) })
    }
}

pub(super) struct DirectMapping {
    /// Locked while the packed device's table is replaced.
    access: Turn<Option<Access>>,
    has_access: AtomicBool,
    layout: Layout,
    regions: Arc<Regions>,
    packed: Arc<dyn Device>,
    /// `None` without `dm-switch`, or if the LUNs are smaller than the image. The kernel requires the flush device to be at least as large.
    flush: Option<Arc<dyn Device>>,
    lun_hold: Mutex<Option<Box<dyn LunHold>>>,
    /// The devices stacked on `packed`, from the bottom up.
    upper: Mutex<Vec<Arc<dyn Device>>>,
}

impl Regions {
    pub(super) fn new(sectors: u64) -> Self {
        let region_sectors = (sectors / MAX_REGIONS).next_power_of_two().max(MIN_REGION_SECTORS);
        Self { sectors, region_sectors, moved: Mutex::default(), is_stuck: AtomicBool::new(false) }
    }

    fn use_switch(&self, switch: &Arc<dyn Device>) -> Result<(), MapperError> {
        let mut moved = self.moved.lock();
        switch.divert(&moved.regions.iter().copied().collect::<Vec<_>>())?;
        moved.switch = Some(Arc::clone(switch));
        Ok(())
    }

    fn try_divert(&self, runs: &[Run]) -> Result<(), MapperError> {
        let mut moved = self.moved.lock();
        let regions_of = |run: &Run| {
            let start = run.logical * SECTORS_PER_BLOCK;
            let end = ((run.logical + run.len) * SECTORS_PER_BLOCK).min(self.sectors);
            start / self.region_sectors..end.div_ceil(self.region_sectors)
        };
        let new: Vec<u64> = runs.iter().flat_map(regions_of).filter(|region| !moved.regions.contains(region)).collect();
        moved.switch.as_ref().map_or(Ok(()), |switch| switch.divert(&new))?;
        moved.regions.extend(new);
        Ok(())
    }
}

impl MoveWatcher for Regions {
    fn before_move(&self, runs: &[Run]) {
        // This loop ends at the latest when the direct mapping is revoked, which clears `switch`.
        while let Err(error) = self.try_divert(runs) {
            if !self.is_stuck.swap(true, Ordering::AcqRel) {
                tracing::warn!(%error, "an attached image temporarily falls back to the loop path");
            }
            std::thread::sleep(DIVERT_RETRY_INTERVAL);
        }
    }
}

impl DirectMapping {
    /// Creates the devices that refer to the LUNs. From then on, the caller must call [`Self::remove`] before it drops the mapping.
    pub(super) fn new(
        access: Access,
        lun_hold: Box<dyn LunHold>,
        tables: LunTables,
        layout: Layout,
        regions: Arc<Regions>,
        create: &CreateDevice,
        waiter: Option<Waiter>,
    ) -> Result<Self, MapperError> {
        let create_revocable = |role, table: &Table, revoked: Table| {
            let device = create(role, table)?;
            device.preload(&revoked).inspect_err(|_| device.remove_when_closed())?;
            Ok::<_, MapperError>(device)
        };
        let packed = create_revocable(stale::LUN_SUFFIX, &tables.packed, layout.packed_on_loop())?;
        let flush = tables.flush.map(|table| create_revocable(stale::FLUSH_SUFFIX, &table, layout.all_on_loop())).transpose();
        let flush = match flush {
            // The kernel lacks `dm-switch`, so flushes take the loop path.
            Err(MapperError::TableLoad { cause, .. }) if cause.raw_os_error() == Some(libc::EINVAL) => None,
            created => created.inspect_err(|_| packed.remove_when_closed())?,
        };
        let access = Turn::new(Some(access), waiter);
        Ok(Self {
            access,
            has_access: true.into(),
            layout,
            regions,
            packed,
            flush,
            lun_hold: Mutex::new(Some(lun_hold)),
            upper: Mutex::default(),
        })
    }

    /// Creates the devices above the packed device.
    pub(super) fn create_upper_devices(&self, create: &CreateDevice) -> Result<EntryDevices, MapperError> {
        let add = |role, table: Table| create(role, &table).inspect(|device| self.upper.lock().push(Arc::clone(device)));
        let flushes = self.flush.as_ref().map(|flush| flush.number());
        let writes = add("write", self.layout.whole_image(self.packed.number(), false))?.number();
        if !self.layout.has_inherited() {
            return Ok(EntryDevices { reads: writes, writes, flushes });
        }
        let paths = [add("read", self.layout.whole_image(self.packed.number(), true))?.number(), writes];
        match add("switch", Table::Switch { sectors: self.regions.sectors, region: self.regions.region_sectors, paths }) {
            Ok(switch) => self.regions.use_switch(&switch).map(|()| EntryDevices { reads: switch.number(), writes, flushes }),
            Err(error) => {
                tracing::warn!(%error, "an attached image uses the loop path to read blocks that it shares with snapshots");
                Ok(EntryDevices { reads: writes, writes, flushes })
            }
        }
    }

    pub(super) fn extents(&self) -> &[Extent] {
        self.layout.extents()
    }

    pub(super) fn has_access(&self) -> bool {
        self.has_access.load(Ordering::Acquire)
    }

    /// Whether something is waiting for [`Self::revoke`].
    pub(super) fn needs_revoke(&self) -> bool {
        let is_wanted = |access: &Access| access.file.is_wanted() || access.luns.iter().any(WritePermit::is_wanted);
        let is_stuck = self.regions.is_stuck.load(Ordering::Acquire);
        self.has_outdated_hold()
            || self.has_access() && (is_stuck || self.access.try_take().is_some_and(|access| access.as_ref().is_some_and(is_wanted)))
    }

    fn has_outdated_hold(&self) -> bool {
        self.lun_hold.lock().as_ref().is_some_and(|hold| hold.is_outdated())
    }

    /// Reports the direct I/O since the last call to the file system. Returns whether there was any. Never blocks.
    pub(super) fn report_io(&self) -> bool {
        self.access.try_take().is_some_and(|mut access| access.as_mut().is_some_and(|access| self.report_io_locked(access)))
    }

    fn report_io_locked(&self, access: &mut Access) -> bool {
        let Some(now) = self.packed.counters() else { return false };
        let before = std::mem::replace(&mut access.reported, now);
        let delta = |now: [u64; 3], before: [u64; 3]| [0, 1, 2].map(|n| now[n].saturating_sub(before[n]));
        access.file.note_transfers(delta(now.reads, before.reads), delta(now.writes, before.writes));
        now != before
    }

    /// Redirects the packed device to the loop device, and releases the [`Access`]. If the volume's map has changed, does the same with the flush
    /// device and the [`LunHold`]. The new map then need not wait for I/O on the loop path, which may be waiting for the space of a new LUN.
    pub(super) fn revoke(&self) -> Result<(), MapperError> {
        let mut held = self.access.take();
        if let Some(access) = held.as_mut() {
            self.redirect(&*self.packed, &|| self.layout.packed_on_loop())?;
            self.report_io_locked(access);
            self.regions.moved.lock().switch = None;
            self.has_access.store(false, Ordering::Release);
            *held = None;
        }
        if self.has_outdated_hold() {
            self.flush.iter().try_for_each(|flush| self.redirect(&**flush, &|| self.layout.all_on_loop()))?;
            self.release_luns();
        }
        Ok(())
    }

    fn redirect(&self, device: &dyn Device, table: &dyn Fn() -> Table) -> Result<(), MapperError> {
        device.swap_preloaded(self.layout.loop_device(), table).or_else(|e| device.is_gone().ok_or(e))
    }

    fn release_luns(&self) {
        // Reclaiming a LUN opens it, so the mutex is unlocked first.
        let hold = self.lun_hold.lock().take();
        drop(hold);
    }

    /// Revokes the mapping and removes its devices. The guest's device must no longer refer to them.
    pub(super) fn remove(&self) -> Result<(), MapperError> {
        self.revoke()?;
        self.regions.moved.lock().switch = None;
        let _no_revocation = self.access.take();
        let upper = std::mem::take(&mut *self.upper.lock());
        upper.iter().rev().chain([&self.packed]).chain(&self.flush).for_each(|device| device.remove_when_closed());
        self.release_luns();
        Ok(())
    }
}
