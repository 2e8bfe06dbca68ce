//! Switches the guest's device between the loop path and a direct mapping. There are no threads and no clock here, so the simulator runs this
//! code too.
//!
//! [`Route::remap`], [`Route::send_flushes`], [`Route::unmap`] and [`Route::grow`] are *steps*, and only one thread at a time runs a step. A step
//! waits for I/O on the loop path, which may in turn wait for [`Route::revoke`]. `revoke` must therefore be called from another thread.
//!
//! Invariants:
//! - While flushes may go straight to the LUN, the route holds a [`FlushBypass`].
//! - Every table of the guest's device has the same target type and leads to the loop device, so the device's abilities never change. QEMU and
//!   the kernel ask only once, when the device is opened, whether it supports `NOWAIT`, discard or write-zeroes.
//! - A step that only gains speed holds up the guest for at most [`MAX_STALL`].

use crate::disks::direct_mapping::{Access, DirectMapping, EntryDevices, LunTables, Regions};
pub use crate::disks::direct_mapping::{CreateDevice, LunHold};
use crate::disks::error::AttachError;
use crate::disks::heat::{RemapGain, Traffic};
use crate::disks::layout::Layout;
use crate::disks::placement::{Placement, SECTORS_PER_BLOCK};
use crate::disks::selection::{MAX_SEGMENTS, Selector};
use luna_fs::error::FsError;
use luna_fs::file::{AttachedFile, FlushBypass, MoveWatcher};
use luna_lun::{Turn, Waiter, WritePermit};
use luna_sys::mapper::{Counters, Device, MapperError, Segment, Table};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

/// Switching tables waits for all I/O in flight, and queues new I/O meanwhile. One write that is waiting for space or for a failed host must not
/// stop the whole guest that way.
pub const MAX_STALL: Duration = Duration::from_secs(1);

/// The I/O that a direct mapping may serve. This is fixed for the life of the guest's device.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Deserialize, serde::Serialize)]
pub enum Bypass {
    /// None, because the kernel lacks `dm-delay` or device-mapper.
    Nothing,
    /// Reads. Device-mapper cannot tell discards from writes, and only the file system can return their space, so both take the loop path.
    Reads,
    /// Reads and overwrites. The device must not offer discard.
    ReadsAndWrites,
}

impl Bypass {
    /// The table of the guest's device while it has no direct mapping.
    pub fn loop_table(self, loop_segment: Segment) -> Table {
        let Segment { sectors, device, .. } = loop_segment;
        match self {
            Self::Nothing => Table::Linear(vec![loop_segment]),
            Self::Reads | Self::ReadsAndWrites => Table::Split { sectors, reads: device, writes: device, flushes: device },
        }
    }
}

/// The permission to build a direct mapping.
#[derive(Debug)]
pub struct Permit {
    /// Where the volume's blocks are.
    pub placement: Placement,
    /// Keeps `placement` valid.
    pub hold: Box<dyn LunHold>,
    /// One for each LUN.
    pub luns: Vec<WritePermit>,
}

/// Where a guest's flushes go while its image has a direct mapping.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flushes {
    /// Straight to the LUN. In exchange, every allocating write waits for the journal.
    ToLun,
    /// Through the loop path.
    ToFile,
}

/// Why a step failed. Except after [`StepError::Stalled`], the caller must then call [`Route::unmap`].
#[derive(Debug)]
pub enum StepError {
    /// The image or the LUN is contended at the moment, or the image has no written blocks.
    Later,
    /// The guest's I/O in flight took longer than [`MAX_STALL`]. Nothing has changed.
    Stalled,
    /// The kernel or the file system returned an error.
    Failed(AttachError),
}

impl From<MapperError> for StepError {
    fn from(error: MapperError) -> Self {
        if matches!(error, MapperError::DrainTimeout(_)) { Self::Stalled } else { Self::Failed(error.into()) }
    }
}

impl From<FsError> for StepError {
    fn from(error: FsError) -> Self {
        if matches!(error, FsError::WouldBlock) { Self::Later } else { Self::Failed(error.into()) }
    }
}

struct State {
    /// The whole loop device.
    loop_segment: Segment,
    /// The devices that the guest's device may refer to. `None` if it maps to nothing but `loop_segment`.
    direct: Option<EntryDevices>,
    flush_bypass: Option<FlushBypass>,
    selector: Selector,
}

/// The I/O routing of one attached image.
pub struct Route {
    file: AttachedFile,
    bypass: Bypass,
    /// The guest's device.
    top: Arc<dyn Device>,
    create: Box<CreateDevice>,
    state: Turn<State>,
    /// Oldest first. There are two mappings while one replaces the other.
    mappings: Mutex<Vec<Arc<DirectMapping>>>,
    waiter: Option<Waiter>,
}

impl Route {
    /// `top` is the guest's device, with the table [`Bypass::loop_table`]. `loop_segment` is the whole loop device, or a device that maps it, which
    /// the caller keeps open. For `waiter`, see [`Turn`].
    pub fn new(
        file: AttachedFile,
        bypass: Bypass,
        top: Arc<dyn Device>,
        loop_segment: Segment,
        create: Box<CreateDevice>,
        waiter: Option<Waiter>,
    ) -> Self {
        let selector = Selector::new(MAX_SEGMENTS, bypass == Bypass::ReadsAndWrites);
        let state = Turn::new(State { loop_segment, direct: None, flush_bypass: None, selector }, waiter.clone());
        Self { file, bypass, top, create, state, mappings: Mutex::default(), waiter }
    }

    /// The I/O that a direct mapping may serve.
    pub fn bypass(&self) -> Bypass {
        self.bypass
    }

    /// The image file.
    pub fn file(&self) -> &AttachedFile {
        &self.file
    }

    /// Builds a direct mapping from the current extents, and replaces the old one. Returns the number of segments. May wait for other hosts.
    ///
    /// `permit` is called before any new table refers to the LUN.
    ///
    /// # Errors
    /// See [`StepError`].
    pub fn remap(&self, flushes: Flushes, permit: impl FnOnce() -> Result<Permit, StepError>) -> Result<usize, StepError> {
        let mut state = self.state.take();
        if self.bypass == Bypass::ReadsAndWrites {
            self.file.store_first_mtime()?;
        }
        let regions = Arc::new(Regions::new(state.loop_segment.sectors));
        let file = self.file.passthrough(&(Arc::clone(&regions) as Arc<dyn MoveWatcher>))?;
        let blocks = state.loop_segment.sectors / SECTORS_PER_BLOCK;
        let mut selection = state.selector.begin(blocks, self.traffic());
        file.read_runs(|run| selection.add(run))?;
        if selection.is_empty() || file.is_wanted() {
            return Err(StepError::Later);
        }
        let Permit { placement, hold, luns } = permit()?;
        let layout = Layout::new(selection.finish(&placement), state.loop_segment, &placement);
        let tables = LunTables::new(&layout, &placement, state.loop_segment.sectors).ok_or(StepError::Later)?;
        let access = Access { file, luns, reported: Counters::default() };
        let new = Arc::new(DirectMapping::new(access, hold, tables, layout, regions, &*self.create, self.waiter.clone())?);
        self.mappings.lock().push(Arc::clone(&new));
        let entry = new.create_upper_devices(&*self.create)?;
        let activated = self.activate(&mut state, entry, flushes);
        if matches!(activated, Err(StepError::Stalled)) {
            self.remove_mapping(&new)?;
        }
        activated?;
        self.remove_mappings(1)?;
        if let Some(counts) = state.selector.note_active(new.extents(), self.traffic()) {
            self.file.count_regions(counts);
        }
        Ok(new.extents().len())
    }

    fn traffic(&self) -> Traffic {
        Traffic { hits: self.file.bypassed_requests(), misses: self.file.served().requests }
    }

    /// What [`Self::remap`] would gain over the active mapping. Never blocks.
    pub(crate) fn remap_gain(&self) -> RemapGain {
        // After a revocation, all I/O takes the loop path, which says nothing about the choice of extents.
        let state = self.state.try_take().filter(|_| self.is_direct());
        state.map_or(RemapGain::Nothing, |mut state| state.selector.remap_gain(self.traffic()))
    }

    /// Changes where flushes go.
    ///
    /// # Errors
    /// See [`StepError`].
    pub fn send_flushes(&self, flushes: Flushes) -> Result<(), StepError> {
        let mut state = self.state.take();
        state.direct.map_or(Ok(()), |direct| self.activate(&mut state, direct, flushes))
    }

    /// Points the guest's device at a direct mapping.
    fn activate(&self, state: &mut State, entry: EntryDevices, flushes: Flushes) -> Result<(), StepError> {
        let Segment { sectors, device: loop_device, .. } = state.loop_segment;
        let flush_to_luns = entry.flushes.filter(|_| flushes == Flushes::ToLun);
        let had_flush_bypass = state.flush_bypass.is_some();
        if flush_to_luns.is_some() && !had_flush_bypass {
            state.flush_bypass = Some(self.file.bypass_flushes()?);
        }
        let old_entry = state.direct.replace(entry);
        let writes = if self.bypass == Bypass::ReadsAndWrites { entry.writes } else { loop_device };
        let table = Table::Split { sectors, reads: entry.reads, writes, flushes: flush_to_luns.unwrap_or(loop_device) };
        let swapped = self.top.swap_within(&table, MAX_STALL).map_err(StepError::from);
        let needs_flush_bypass = match swapped {
            Ok(()) => flush_to_luns.is_some(),
            Err(StepError::Stalled) => {
                state.direct = old_entry;
                had_flush_bypass
            }
            // The device may have either table.
            Err(_) => true,
        };
        if !needs_flush_bypass {
            state.flush_bypass = None;
        }
        swapped
    }

    /// Sends all I/O through the loop path, and removes all direct mappings. Afterwards, no device refers to the LUN. Unless it
    /// `is_urgent`, the step gives up after [`MAX_STALL`].
    ///
    /// # Errors
    /// The kernel rejected a table, or the step gave up. The caller must retry.
    pub fn unmap(&self, is_urgent: bool) -> Result<(), MapperError> {
        let mut state = self.state.take();
        if state.direct.is_some() {
            let table = self.bypass.loop_table(state.loop_segment);
            let swapped = if is_urgent { self.top.swap(&table) } else { self.top.swap_within(&table, MAX_STALL) };
            swapped.or_else(|e| self.top.is_gone().ok_or(e))?;
        }
        state.direct = None;
        state.flush_bypass = None;
        self.remove_mappings(0)
    }

    /// Enlarges the guest's device to `loop_segment`. Call [`Self::unmap`] first.
    ///
    /// # Errors
    /// The kernel rejected the table.
    pub fn grow(&self, loop_segment: Segment) -> Result<(), MapperError> {
        let mut state = self.state.take();
        self.top.swap(&self.bypass.loop_table(loop_segment))?;
        state.loop_segment = loop_segment;
        Ok(())
    }

    /// Resumes the guest's device after an administrator has suspended it. Call [`Self::unmap`] first.
    ///
    /// # Errors
    /// The kernel rejected the table.
    pub fn resume(&self) -> Result<(), MapperError> {
        let state = self.state.take();
        self.top.swap(&self.bypass.loop_table(state.loop_segment))
    }

    /// Removes all direct mappings except the newest `keep`.
    fn remove_mappings(&self, keep: usize) -> Result<(), MapperError> {
        self.mappings().iter().rev().skip(keep).try_for_each(|old| self.remove_mapping(old))
    }

    fn remove_mapping(&self, mapping: &Arc<DirectMapping>) -> Result<(), MapperError> {
        mapping.remove()?;
        self.mappings.lock().retain(|other| !Arc::ptr_eq(other, mapping));
        Ok(())
    }

    /// Whether there is a direct mapping, even a revoked one.
    pub fn is_mapped(&self) -> bool {
        !self.mappings.lock().is_empty()
    }

    fn mappings(&self) -> Vec<Arc<DirectMapping>> {
        self.mappings.lock().clone()
    }

    /// Whether the kernel may access the image's blocks on the LUN.
    pub fn is_direct(&self) -> bool {
        self.mappings.lock().iter().any(|mapping| mapping.has_access())
    }

    /// Whether something is waiting for [`Self::revoke`].
    pub fn needs_revoke(&self) -> bool {
        self.mappings().iter().any(|mapping| mapping.needs_revoke())
    }

    /// Revokes the kernel's direct access, so that waiters can use the image. The guest continues on the loop path. Waits only for the LUN.
    ///
    /// # Errors
    /// The kernel rejected a table. The caller must retry.
    pub fn revoke(&self) -> Result<(), MapperError> {
        self.mappings().iter().try_for_each(|mapping| mapping.revoke())
    }

    /// Reports the direct I/O since the last call to the file system. Returns whether there was any. Never blocks.
    pub fn report_io(&self) -> bool {
        self.mappings().iter().filter(|mapping| mapping.report_io()).count() > 0
    }
}
