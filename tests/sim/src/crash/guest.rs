//! The guest of an attached disk: its requests follow the tables that the production [`Route`] makes, to the LUN or to the file.
//!
//! The parts of a request run one after the other, so a table can change at once. A shortcut that is wanted is taken back when its host waits
//! (`hosts`). Requests to the LUN are on the tape like those of the host.

use super::image::{SECTOR, SIZE};
use super::tape::TapeDisk;
use super::work::{self, DISK, Op, RouteStep};
use crate::Broken;
use luna_format::BLOCK_BYTES;
use luna_fs::file::{FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, OpenFile};
use luna_fs::metadata::rule::Rule;
use luna_fs::{Fs, FsError, op};
use luna_lun::{Disk, Durability, Waiter};
use luna_node::disks::placement::{LunDevice, Placement};
use luna_node::disks::route::{Bypass, Permit, Route, StepError};
use luna_sys::mapper::{Counters, Device, MapperError, Number, Segment, Table};
use parking_lot::Mutex;
use std::sync::Arc;

const LUN: Number = (8, 0);
const LOOP: Number = (7, 0);
const MAPPER: u32 = 254;
/// The device of the guest.
const TOP: Number = (MAPPER, 0);

/// What guests have done.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GuestCounts {
    /// Writes that went past the file system.
    pub direct_writes: u64,
    /// Writes through the file.
    pub slow_writes: u64,
    /// Flushes that went only to the LUN.
    pub direct_flushes: u64,
    /// Shortcuts that were taken back because others wanted the file.
    pub take_backs: u64,
}

impl GuestCounts {
    pub(super) fn add(&mut self, b: &Self) {
        self.direct_writes += b.direct_writes;
        self.slow_writes += b.slow_writes;
        self.direct_flushes += b.direct_flushes;
        self.take_backs += b.take_backs;
    }
}

/// The tables of device-mapper, by minor number.
type Tables = Arc<Mutex<Vec<Table>>>;

struct MappedDevice {
    tables: Tables,
    minor: usize,
    keeps_table: bool,
}

fn add_device(tables: &Tables, table: &Table, broken: Option<Broken>) -> Arc<dyn Device> {
    let table = &crate::files::without_stripes(table);
    let is_packed = matches!(table, Table::Linear(segments) if segments.iter().any(|segment| segment.device == LUN));
    let mut all = tables.lock();
    all.push(table.clone());
    Arc::new(MappedDevice {
        tables: Arc::clone(tables),
        minor: all.len() - 1,
        keeps_table: is_packed && broken == Some(Broken::TakesNothingBack),
    })
}

impl Device for MappedDevice {
    fn number(&self) -> Number {
        (MAPPER, self.minor as u32)
    }

    fn swap(&self, table: &Table) -> Result<(), MapperError> {
        if !self.keeps_table {
            self.tables.lock()[self.minor] = table.clone();
        }
        Ok(())
    }

    /// Only reads pass a switch, and this guest does not read.
    fn divert(&self, _: &[u64]) -> Result<(), MapperError> {
        Ok(())
    }

    fn counters(&self) -> Option<Counters> {
        None
    }

    fn is_gone(&self) -> bool {
        false
    }

    fn remove_when_closed(&self) {
        self.tables.lock()[self.minor] = Table::Error(0);
    }
}

/// The attached disk of one host.
pub(super) struct Guest {
    fs: Arc<Fs>,
    lun: Arc<TapeDisk>,
    tables: Tables,
    route: Route,
    file: Arc<OpenFile>,
    broken: Option<Broken>,
    counts: Arc<Mutex<GuestCounts>>,
}

fn failed(why: impl ToString) -> FsError {
    FsError::Withdrawn(why.to_string())
}

impl Guest {
    /// Attaches [`DISK`]. It has no shortcut yet.
    pub(super) fn attach(
        (fs, lun): (&Arc<Fs>, Arc<TapeDisk>),
        waiter: Waiter,
        counts: Arc<Mutex<GuestCounts>>,
        broken: Option<Broken>,
    ) -> Result<Self, FsError> {
        match broken {
            Some(Broken::AnswersGuestsBeforeTheJournal) => fs.disable_rule(Rule::JournalBeforeGuestReply),
            Some(Broken::SyncsNoDirectWrites) => fs.disable_rule(Rule::FlushDirectWritesOnFsync),
            _ => {}
        }
        let file = fs.open_wait(work::lookup(fs, DISK)?, libc::O_RDWR | libc::O_DIRECT)?;
        let slow = Segment { sectors: fs.run(|tx| op::getattr(tx, file.ino()))?.size / SECTOR as u64, device: LOOP, offset: 0 };
        let tables = Tables::default();
        let (top, theirs) = (add_device(&tables, &Bypass::ReadsAndWrites.loop_table(slow), None), Arc::clone(&tables));
        let create = Box::new(move |_: &str, table: &Table| Ok(add_device(&theirs, table, broken)));
        let attached = fs.attach(&file)?;
        // Otherwise the first mapping of one host would revoke that of the other.
        attached.store_first_mtime()?;
        let route = Route::new(attached, Bypass::ReadsAndWrites, top, slow, create, Some(waiter));
        Ok(Self { fs: Arc::clone(fs), lun, tables, route, file, broken, counts })
    }

    pub(super) fn detach(self) -> Result<(), String> {
        self.route.unmap(true).map_err(|e| e.to_string())?;
        drop(self.route);
        self.fs.close_file(self.file);
        Ok(())
    }

    pub(super) fn is_wanted(&self) -> bool {
        self.route.needs_revoke()
    }

    pub(super) fn take_back(&self) -> Result<(), String> {
        self.counts.lock().take_backs += 1;
        self.route.revoke().map_err(|e| e.to_string())
    }

    /// Performs an operation, on the device if it is one for that.
    pub(super) fn perform(&self, o: Op, tag: u32) -> Result<(), FsError> {
        match o {
            Op::GuestWrite(at, len) => self.write(TOP, at as usize, &work::bytes(tag, at, len)),
            Op::GuestZero(at, len) => self.write(TOP, at as usize, &vec![0; len]),
            Op::Route(step) => self.step(step),
            _ => work::perform(&self.fs, o, tag),
        }
    }

    pub(super) fn step(&self, step: RouteStep) -> Result<(), FsError> {
        let lun = LunDevice { device: LUN, sectors: SIZE / SECTOR as u64, min_io_blocks: 1 };
        let permit = || {
            Ok(Permit {
                placement: Placement { map: None, luns: [(0, lun)].into() },
                hold: Box::new(crate::files::MapHold::default()),
                luns: Vec::new(),
            })
        };
        let done = match step {
            RouteStep::Build(flushes) => self.route.remap(flushes, permit).map(drop),
            RouteStep::SendFlushes(flushes) => self.route.send_flushes(flushes),
            RouteStep::TakeBack => self.route.revoke().map_err(StepError::from),
            RouteStep::Leave => Err(StepError::Later),
        };
        match done {
            Ok(()) | Err(StepError::Stalled) => Ok(()),
            Err(StepError::Later) => self.route.unmap(true).map_err(failed),
            Err(StepError::Failed(why)) => Err(failed(why)),
        }
    }

    fn table(&self, device: Number) -> Table {
        self.tables.lock()[device.1 as usize].clone()
    }

    /// Bytes that are all zero are a request to write zeroes.
    fn write(&self, device: Number, at: usize, bytes: &[u8]) -> Result<(), FsError> {
        match device {
            LUN => return self.write_lun(at, bytes).map_err(failed),
            LOOP => return self.write_file(at as u64, bytes),
            _ => {}
        }
        match self.table(device) {
            Table::Split { writes, .. } => self.write(writes, at, bytes),
            Table::Linear(segments) => {
                let mut start = 0;
                for segment in segments {
                    let end = start + segment.sectors as usize * SECTOR;
                    let (from, to) = (at.max(start), (at + bytes.len()).min(end));
                    if from < to {
                        self.write(segment.device, segment.offset as usize * SECTOR + from - start, &bytes[from - at..to - at])?;
                    }
                    start = end;
                }
                Ok(())
            }
            other => Err(failed(format!("a write to {other:?}"))),
        }
    }

    /// The tape has whole blocks, so the other sectors of a block are written as they are.
    fn write_lun(&self, at: usize, bytes: &[u8]) -> luna_lun::Result<()> {
        self.counts.lock().direct_writes += 1;
        let skipped = at % BLOCK_BYTES;
        let (start, mut blocks) = ((at - skipped) as u64, vec![0; (skipped + bytes.len()).next_multiple_of(BLOCK_BYTES)]);
        self.lun.read_at(&mut blocks, start)?;
        blocks[skipped..][..bytes.len()].copy_from_slice(bytes);
        self.lun.write_at(&blocks, start, Durability::Plain)
    }

    fn write_file(&self, at: u64, bytes: &[u8]) -> Result<(), FsError> {
        self.counts.lock().slow_writes += 1;
        // Zeroes stand for a discard, or in every other place for the pages of zeroes that the kernel writes.
        if bytes.iter().all(|b| *b == 0) && (at / BLOCK_BYTES as u64).is_multiple_of(2) {
            return self.fs.fallocate_wait(&self.file, FALLOC_PUNCH_HOLE | FALLOC_KEEP_SIZE, at, bytes.len() as u64);
        }
        let written = self.fs.pwrite(&self.file, at, bytes, |_| ())?;
        if written as usize == bytes.len() { Ok(()) } else { Err(FsError::Invalid("a short write")) }
    }

    pub(super) fn flush(&self) -> Result<(), FsError> {
        match self.table(TOP) {
            Table::Split { flushes, .. } if flushes != LOOP || self.broken == Some(Broken::FlushesPastTheFile) => {
                self.counts.lock().direct_flushes += 1;
                self.lun.flush().map_err(failed)
            }
            _ => self.fs.fsync(&self.file),
        }
    }
}
