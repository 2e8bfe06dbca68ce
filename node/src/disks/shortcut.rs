//! The devices that lead past this process, made from one reading of the map. Their tables do not follow the file: a new shortcut does.
//!
//! ```text
//! reads  -> switch -> read     own and inherited blocks -> packed -> LUN
//!              |               all others -> loop device
//!              v  a region in which an inherited block has moved
//! writes ->  write             own blocks -> packed
//!                              all others -> loop device
//! ```
//!
//! Invariants:
//! - While the packed device leads to the LUN, the shortcut has its [`Access`].
//! - [`Shortcut::take_back`] waits only for the LUN. Requests through the loop device may wait for it.

use crate::disks::layout::{Layout, SECTORS};
use luna_fs::file::{MoveWatcher, Passthrough};
use luna_fs::metadata::extent::Run;
use luna_lun::mapper::{Counters, Device, Number, Table, left};
use luna_lun::{Turn, Waiter, WritePermit};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Sectors of a region, unless there would be more than [`MAX_REGIONS`].
const REGION: u64 = 2048;
const MAX_REGIONS: u64 = 1 << 24;
/// Interval between attempts to change a switch.
const AGAIN: Duration = Duration::from_millis(10);

/// Makes a device, which has this job in its shortcut.
pub type Create = dyn Fn(&str, &Table) -> Result<Arc<dyn Device>, String> + Send + Sync;

/// What allows the kernel to use the blocks of a file.
pub(super) struct Access {
    pub(super) file: Passthrough,
    pub(super) lun: Option<WritePermit>,
    /// What the file knows of the requests of the packed device.
    pub(super) counted: Counters,
}

/// The regions in which inherited blocks have moved since the map was read.
pub(super) struct Regions {
    sectors: u64,
    region: u64,
    moved: Mutex<Moved>,
    /// The switch has not followed, so the shortcut must end.
    is_stuck: AtomicBool,
}

#[derive(Default)]
struct Moved {
    regions: BTreeSet<u64>,
    /// It has diverted all of them.
    switch: Option<Arc<dyn Device>>,
}

pub(super) struct Shortcut {
    /// Locked while the packed device changes.
    access: Turn<Option<Access>>,
    has_access: AtomicBool,
    layout: Layout,
    regions: Arc<Regions>,
    packed: Arc<dyn Device>,
    /// The other devices, each after those that it uses.
    upper: Mutex<Vec<Arc<dyn Device>>>,
}

impl Regions {
    pub(super) fn new(sectors: u64) -> Self {
        let region = (sectors / MAX_REGIONS).next_power_of_two().max(REGION);
        Self { sectors, region, moved: Mutex::default(), is_stuck: AtomicBool::new(false) }
    }

    fn use_switch(&self, switch: &Arc<dyn Device>) -> Result<(), String> {
        let mut moved = self.moved.lock();
        switch.divert(&moved.regions.iter().copied().collect::<Vec<_>>())?;
        moved.switch = Some(Arc::clone(switch));
        Ok(())
    }

    fn try_divert(&self, runs: &[Run]) -> Result<(), String> {
        let mut moved = self.moved.lock();
        let of =
            |run: &Run| run.logical * SECTORS / self.region..((run.logical + run.len) * SECTORS).min(self.sectors).div_ceil(self.region);
        let new: Vec<u64> = runs.iter().flat_map(of).filter(|region| !moved.regions.contains(region)).collect();
        moved.switch.as_ref().map_or(Ok(()), |switch| switch.divert(&new))?;
        moved.regions.extend(new);
        Ok(())
    }
}

impl MoveWatcher for Regions {
    fn before_move(&self, runs: &[Run]) {
        // at the latest when the shortcut is taken back
        while let Err(error) = self.try_divert(runs) {
            if !self.is_stuck.swap(true, Ordering::AcqRel) {
                tracing::warn!(error, "an attached disk goes through its file for a moment");
            }
            std::thread::sleep(AGAIN);
        }
    }
}

impl Shortcut {
    /// Creates the packed device. From then on, only [`Self::end`] may end the shortcut.
    pub(super) fn begin(
        (access, layout, regions): (Access, Layout, Arc<Regions>),
        lun: Number,
        create: &Create,
        waiter: Option<Waiter>,
    ) -> Result<Self, String> {
        let packed = create(left::TO_LUN, &layout.to_lun(lun))?;
        Ok(Self { access: Turn::new(Some(access), waiter), has_access: true.into(), layout, regions, packed, upper: Mutex::default() })
    }

    /// Creates the other devices. Returns those for reads and for writes.
    pub(super) fn complete(&self, create: &Create) -> Result<(Number, Number), String> {
        let add = |job, table: Table| create(job, &table).inspect(|device| self.upper.lock().push(Arc::clone(device)));
        let writes = add("write", self.layout.whole(self.packed.number(), false))?.number();
        if !self.layout.has_inherited() {
            return Ok((writes, writes));
        }
        let ways = [add("read", self.layout.whole(self.packed.number(), true))?.number(), writes];
        match add("switch", Table::Switch { sectors: self.regions.sectors, region: self.regions.region, ways }) {
            Ok(switch) => self.regions.use_switch(&switch).map(|()| (switch.number(), writes)),
            Err(error) => {
                tracing::warn!(error, "an attached disk reads the data of its snapshots through its file");
                Ok((writes, writes))
            }
        }
    }

    pub(super) fn chunks(&self) -> usize {
        self.layout.chunks()
    }

    pub(super) fn has_access(&self) -> bool {
        self.has_access.load(Ordering::Acquire)
    }

    /// Whether it must be taken back.
    pub(super) fn is_wanted(&self) -> bool {
        let is_wanted = |a: &Access| a.file.is_wanted() || a.lun.as_ref().is_some_and(WritePermit::is_wanted);
        let is_stuck = self.regions.is_stuck.load(Ordering::Acquire);
        self.has_access() && (is_stuck || self.access.try_take().is_some_and(|access| access.as_ref().is_some_and(is_wanted)))
    }

    /// Tells the file what the kernel has served since the last call. Returns the number of new discards. Never waits.
    pub(super) fn count(&self) -> u64 {
        self.access.try_take().and_then(|mut access| access.as_mut().map(|access| self.count_in(access))).unwrap_or(0)
    }

    fn count_in(&self, access: &mut Access) -> u64 {
        let Some(now) = self.packed.counters() else { return 0 };
        let before = std::mem::replace(&mut access.counted, now);
        let new = |now: [u64; 3], before: [u64; 3]| [0, 1, 2].map(|n| now[n].saturating_sub(before[n]));
        access.file.note_transfers(new(now.reads, before.reads), new(now.writes, before.writes));
        now.discards.saturating_sub(before.discards)
    }

    /// From now on, all its requests go through the file.
    pub(super) fn take_back(&self) -> Result<(), String> {
        let mut held = self.access.take();
        let Some(access) = held.as_mut() else { return Ok(()) };
        self.packed.swap(&self.layout.to_file()).or_else(|e| if self.packed.is_gone() { Ok(()) } else { Err(e) })?;
        self.count_in(access);
        self.regions.moved.lock().switch = None;
        self.has_access.store(false, Ordering::Release);
        *held = None;
        Ok(())
    }

    /// Takes it back and removes its devices. The device of the guest must not lead to them.
    pub(super) fn end(&self) -> Result<(), String> {
        self.take_back()?;
        self.regions.moved.lock().switch = None;
        let upper = std::mem::take(&mut *self.upper.lock());
        upper.iter().rev().chain([&self.packed]).for_each(|device| device.remove_when_closed());
        Ok(())
    }
}
