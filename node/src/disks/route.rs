//! Switches the guest's device between the loop path and a direct mapping. There are no threads and no clock here, so the simulator runs this
//! code too.
//!
//! [`Route::remap`], [`Route::send_flushes`], [`Route::unmap`] and [`Route::grow`] are *steps*, and only one thread at a time runs a step. A step
//! waits for I/O on the loop path, which may in turn wait for [`Route::revoke`]. `revoke` must therefore be called from another thread.
//!
//! Invariant: while flushes may go straight to the LUN, the route holds a [`FlushBypass`].

pub use crate::disks::direct_mapping::CreateDevice;
use crate::disks::direct_mapping::{Access, DirectMapping, EntryDevices, Regions};
use crate::disks::error::AttachError;
use crate::disks::layout::{Layout, LunDevice};
use luna_fs::error::FsError;
use luna_fs::file::{AttachedFile, FlushBypass, MoveWatcher};
use luna_lun::mapper::{Counters, Device, MapperError, Segment, Table};
use luna_lun::{Turn, Waiter, WritePermit};
use parking_lot::Mutex;
use std::sync::Arc;

/// Where a guest's flushes go while its image has a direct mapping.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flushes {
    /// Straight to the LUN. In exchange, every allocating write waits for the journal.
    ToLun,
    /// Through the loop path.
    ToFile,
}

/// Why a step failed. The caller must then call [`Route::unmap`].
#[derive(Debug)]
pub enum StepError {
    /// The image or the LUN is contended at the moment, or the image has no written blocks.
    Later,
    /// The kernel or the file system returned an error.
    Failed(AttachError),
}

impl From<MapperError> for StepError {
    fn from(error: MapperError) -> Self {
        Self::Failed(error.into())
    }
}

impl From<FsError> for StepError {
    fn from(error: FsError) -> Self {
        if matches!(error, FsError::WouldBlock) { Self::Later } else { Self::Failed(error.into()) }
    }
}

/// The devices that the guest's device may refer to while it uses a direct mapping.
#[derive(Clone, Copy)]
struct DirectDevices {
    entry: EntryDevices,
    lun: LunDevice,
}

struct State {
    /// The whole loop device.
    loop_segment: Segment,
    /// `None` if the guest's device maps to nothing but `loop_segment`.
    direct: Option<DirectDevices>,
    flush_bypass: Option<FlushBypass>,
}

/// The I/O routing of one attached image.
pub struct Route {
    file: AttachedFile,
    /// The guest's device.
    top: Arc<dyn Device>,
    create: Box<CreateDevice>,
    state: Turn<State>,
    /// Oldest first. There are two mappings while one replaces the other.
    mappings: Mutex<Vec<Arc<DirectMapping>>>,
    waiter: Option<Waiter>,
}

impl Route {
    /// `top` is the guest's device. It must map to `loop_segment`, the whole loop device, which the caller keeps open. For `waiter`, see [`Turn`].
    pub fn new(file: AttachedFile, top: Arc<dyn Device>, loop_segment: Segment, create: Box<CreateDevice>, waiter: Option<Waiter>) -> Self {
        let state = Turn::new(State { loop_segment, direct: None, flush_bypass: None }, waiter.clone());
        Self { file, top, create, state, mappings: Mutex::default(), waiter }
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
    pub fn remap(
        &self,
        lun: LunDevice,
        flushes: Flushes,
        permit: impl FnOnce() -> Result<Option<WritePermit>, StepError>,
    ) -> Result<usize, StepError> {
        let mut state = self.state.take();
        let regions = Arc::new(Regions::new(state.loop_segment.sectors));
        let mut file = self.file.passthrough(&(Arc::clone(&regions) as Arc<dyn MoveWatcher>))?;
        let layout = Layout::new(&file.take_runs(), state.loop_segment, lun.min_io_blocks);
        if layout.segment_count() == 0 || file.is_wanted() {
            return Err(StepError::Later);
        }
        let access = Access { file, lun: permit()?, reported: Counters::default() };
        let new = Arc::new(DirectMapping::new(access, layout, regions, lun.device, &*self.create, self.waiter.clone())?);
        self.mappings.lock().push(Arc::clone(&new));
        let entry = new.create_upper_devices(&*self.create)?;
        self.activate(&mut state, DirectDevices { entry, lun }, flushes)?;
        self.remove_mappings(1)?;
        Ok(new.segment_count())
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
    fn activate(&self, state: &mut State, direct: DirectDevices, flushes: Flushes) -> Result<(), StepError> {
        let sectors = state.loop_segment.sectors;
        // The kernel requires the flush device to be at least as large as the image.
        let flushes = if direct.lun.sectors < sectors { Flushes::ToFile } else { flushes };
        if flushes == Flushes::ToLun && state.flush_bypass.is_none() {
            state.flush_bypass = Some(self.file.bypass_flushes()?);
        }
        state.direct = Some(direct);
        let EntryDevices { reads, writes } = direct.entry;
        let flush_device = if flushes == Flushes::ToLun { direct.lun.device } else { state.loop_segment.device };
        self.top.swap(&Table::Split { sectors, reads, writes, flushes: flush_device })?;
        if flushes == Flushes::ToFile {
            state.flush_bypass = None;
        }
        Ok(())
    }

    /// Sends all I/O through the loop path, and removes all direct mappings. Afterwards, no device refers to the LUN.
    ///
    /// # Errors
    /// The kernel rejected a table. The caller must retry.
    pub fn unmap(&self) -> Result<(), MapperError> {
        let mut state = self.state.take();
        if state.direct.is_some() {
            self.top.swap(&Table::Linear(vec![state.loop_segment])).or_else(|e| if self.top.is_gone() { Ok(()) } else { Err(e) })?;
        }
        state.direct = None;
        state.flush_bypass = None;
        self.remove_mappings(0)
    }

    /// Switches to a larger loop device on the same image. Call [`Self::unmap`] first.
    ///
    /// # Errors
    /// The kernel rejected the table.
    pub fn grow(&self, loop_segment: Segment) -> Result<(), MapperError> {
        let mut state = self.state.take();
        self.top.swap(&Table::Linear(vec![loop_segment]))?;
        state.loop_segment = loop_segment;
        Ok(())
    }

    /// Resumes the guest's device after an administrator has suspended it. Call [`Self::unmap`] first.
    ///
    /// # Errors
    /// The kernel rejected the table.
    pub fn resume(&self) -> Result<(), MapperError> {
        let state = self.state.take();
        self.top.swap(&Table::Linear(vec![state.loop_segment]))
    }

    /// Removes all direct mappings except the newest `keep`.
    fn remove_mappings(&self, keep: usize) -> Result<(), MapperError> {
        for old in self.mappings().iter().rev().skip(keep) {
            old.remove()?;
            self.mappings.lock().retain(|other| !Arc::ptr_eq(other, old));
        }
        Ok(())
    }

    fn mappings(&self) -> Vec<Arc<DirectMapping>> {
        self.mappings.lock().clone()
    }

    /// Whether the kernel may access the image's blocks on the LUN.
    pub fn is_direct(&self) -> bool {
        self.mappings.lock().iter().any(|mapping| mapping.has_access())
    }

    /// Whether something is waiting for [`Self::revoke`]. The caller must poll this frequently.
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

    /// Reports the direct I/O since the last call to the file system. Returns the number of new discards. Never blocks.
    pub fn report_io(&self) -> u64 {
        self.mappings().iter().map(|mapping| mapping.report_io()).sum()
    }
}
