//! Where the device of a guest leads: to the loop device on its file, or into a shortcut. No threads and no clock, so the simulator runs it too.
//!
//! One thread at a time makes the *steps* [`Route::build`], [`Route::send_flushes`], [`Route::leave`] and [`Route::grow`]. They wait for requests
//! through the file, and those may wait for [`Route::take_back`]. So another thread must call that.
//!
//! Invariant: while flushes may go straight to the LUN, the route has a [`FlushBypass`].

use crate::disks::layout::{Layout, Target};
pub use crate::disks::shortcut::Create;
use crate::disks::shortcut::{Access, Regions, Shortcut};
use luna_fs::error::FsError;
use luna_fs::file::{AttachedFile, FlushBypass, MoveWatcher};
use luna_lun::mapper::{Chunk, Counters, Device, Number, Table};
use luna_lun::{Turn, Waiter, WritePermit};
use parking_lot::Mutex;
use std::sync::Arc;

/// Where the flushes of a guest go while its disk has a shortcut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flushes {
    /// Straight to the LUN. Each first write waits for the journal instead.
    ToLun,
    /// Through the file.
    ToFile,
}

/// Why a step has failed. [`Route::leave`] must follow.
#[derive(Debug)]
pub enum StepError {
    /// Others need the file or the LUN at the moment, or the file has no data.
    Later,
    /// The text says why.
    Failed(String),
}

impl From<String> for StepError {
    fn from(why: String) -> Self {
        Self::Failed(why)
    }
}

impl From<FsError> for StepError {
    fn from(error: FsError) -> Self {
        if matches!(error, FsError::WouldBlock) { Self::Later } else { Self::Failed(error.to_string()) }
    }
}

/// The devices of a shortcut to which the device of the guest leads.
#[derive(Clone, Copy)]
struct Entries {
    reads: Number,
    writes: Number,
    lun: Target,
}

struct Way {
    /// The whole loop device.
    slow: Chunk,
    /// `None`: the device of the guest leads to `slow`, and nowhere else.
    entries: Option<Entries>,
    bypass: Option<FlushBypass>,
}

/// The ways of one attached disk.
pub struct Route {
    file: AttachedFile,
    top: Arc<dyn Device>,
    create: Box<Create>,
    way: Turn<Way>,
    /// Oldest first. There are two while one replaces the other.
    shortcuts: Mutex<Vec<Arc<Shortcut>>>,
    waiter: Option<Waiter>,
}

impl Route {
    /// `top`, the device of the guest, leads to `slow`, the whole loop device, which the caller must keep. `waiter`: see [`Turn`].
    pub fn new(file: AttachedFile, (top, slow): (Arc<dyn Device>, Chunk), create: Box<Create>, waiter: Option<Waiter>) -> Self {
        let way = Turn::new(Way { slow, entries: None, bypass: None }, waiter.clone());
        Self { file, top, create, way, shortcuts: Mutex::default(), waiter }
    }

    /// The file.
    pub fn file(&self) -> &AttachedFile {
        &self.file
    }

    /// Makes a shortcut from the present map, instead of the old one. Returns the number of its chunks. Waits for other hosts.
    ///
    /// `permit` is called before a table refers to the LUN.
    ///
    /// # Errors
    /// See [`StepError`].
    pub fn build(
        &self,
        lun: Target,
        flushes: Flushes,
        permit: impl FnOnce() -> Result<Option<WritePermit>, StepError>,
    ) -> Result<usize, StepError> {
        let mut way = self.way.take();
        let regions = Arc::new(Regions::new(way.slow.sectors));
        let mut file = self.file.passthrough(&(Arc::clone(&regions) as Arc<dyn MoveWatcher>))?;
        let layout = Layout::new(&file.take_runs(), way.slow, lun.granule);
        if layout.chunks() == 0 || file.is_wanted() {
            return Err(StepError::Later);
        }
        let access = Access { file, lun: permit()?, counted: Counters::default() };
        let new = Arc::new(Shortcut::begin((access, layout, regions), lun.device, &*self.create, self.waiter.clone())?);
        self.shortcuts.lock().push(Arc::clone(&new));
        let (reads, writes) = new.complete(&*self.create)?;
        self.lead_to(&mut way, Entries { reads, writes, lun }, flushes)?;
        self.end_oldest(1)?;
        Ok(new.chunks())
    }

    /// Changes the way of the flushes.
    ///
    /// # Errors
    /// See [`StepError`].
    pub fn send_flushes(&self, flushes: Flushes) -> Result<(), StepError> {
        let mut way = self.way.take();
        way.entries.map_or(Ok(()), |entries| self.lead_to(&mut way, entries, flushes))
    }

    fn lead_to(&self, way: &mut Way, entries: Entries, flushes: Flushes) -> Result<(), StepError> {
        // the kernel wants the device for flushes to be as large as the disk
        let flushes = if entries.lun.sectors < way.slow.sectors { Flushes::ToFile } else { flushes };
        if flushes == Flushes::ToLun && way.bypass.is_none() {
            way.bypass = Some(self.file.bypass_flushes()?);
        }
        way.entries = Some(entries);
        let (Entries { reads, writes, lun }, sectors) = (entries, way.slow.sectors);
        self.top.swap(&Table::Split {
            sectors,
            reads,
            writes,
            flushes: if flushes == Flushes::ToLun { lun.device } else { way.slow.device },
        })?;
        if flushes == Flushes::ToFile {
            way.bypass = None;
        }
        Ok(())
    }

    /// Sends all requests through the file, and ends all shortcuts. Then no device uses the LUN.
    ///
    /// # Errors
    /// The kernel has refused a table. Call it again.
    pub fn leave(&self) -> Result<(), String> {
        let mut way = self.way.take();
        if way.entries.is_some() {
            self.top.swap(&Table::Linear(vec![way.slow])).or_else(|e| if self.top.is_gone() { Ok(()) } else { Err(e) })?;
        }
        (way.entries, way.bypass) = (None, None);
        self.end_oldest(0)
    }

    /// After [`Self::leave`]: uses this loop device from now on. It lies on the same file.
    ///
    /// # Errors
    /// The kernel has refused the table.
    pub fn grow(&self, slow: Chunk) -> Result<(), String> {
        let mut way = self.way.take();
        self.top.swap(&Table::Linear(vec![slow]))?;
        way.slow = slow;
        Ok(())
    }

    /// After [`Self::leave`]: lets the device go on if an administrator has suspended it.
    ///
    /// # Errors
    /// The kernel has refused the table.
    pub fn resume(&self) -> Result<(), String> {
        let way = self.way.take();
        self.top.swap(&Table::Linear(vec![way.slow]))
    }

    /// Ends all shortcuts but the newest `kept`.
    fn end_oldest(&self, kept: usize) -> Result<(), String> {
        for old in self.all().iter().rev().skip(kept) {
            old.end()?;
            self.shortcuts.lock().retain(|other| !Arc::ptr_eq(other, old));
        }
        Ok(())
    }

    fn all(&self) -> Vec<Arc<Shortcut>> {
        self.shortcuts.lock().clone()
    }

    /// Whether the kernel may use blocks of the file on the LUN.
    pub fn is_direct(&self) -> bool {
        self.shortcuts.lock().iter().any(|shortcut| shortcut.has_access())
    }

    /// Whether others wait for [`Self::take_back`]. Ask it often.
    pub fn is_wanted(&self) -> bool {
        self.all().iter().any(|shortcut| shortcut.is_wanted())
    }

    /// Lets those who wait use the file. The guest goes on through it. Waits only for the LUN.
    ///
    /// # Errors
    /// The kernel has refused a table. Call it again.
    pub fn take_back(&self) -> Result<(), String> {
        self.all().iter().try_for_each(|shortcut| shortcut.take_back())
    }

    /// Tells the file what the kernel has served since the last call. Returns the number of discards among it. Never waits.
    pub fn count(&self) -> u64 {
        self.all().iter().map(|shortcut| shortcut.count()).sum()
    }
}
