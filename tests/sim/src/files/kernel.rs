//! The block devices that the kernel of a host has for one attached disk: device-mapper, the loop device on the file, and the LUN.
//!
//! A request runs on a stack until it is complete. It is split where the segments of a table end, and the parts run at the same time. The
//! loop device calls the production file system. Requests to the LUN need no lease: only a fence stops them.

use super::guest::{GuestContext, newest};
use super::oracle::data::{CELL, Change};
use super::report::{DeviceReport, JobReport};
use super::runtime::{Pause, pause, wait};
use crate::Broken;
use fastrand::Rng;
use luna_fs::FsError;
use luna_fs::file::{FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, OpenFile};
use luna_sys::mapper::{Counters, Device, MapperError, Number, Segment, Stripe, Table};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub(super) const LUN: Number = (8, 0);
pub(super) const LOOP: Number = (7, 0);
const MAPPER: u32 = 254;
/// The error of a call that fails on purpose.
pub(super) const REFUSED: &str = "the kernel has no memory";
/// One of this many calls fails.
const REFUSE_EACH: u8 = 50;
/// One of this many swaps with a time limit gives up.
const STALL_EACH: u8 = 12;

/// The result of a request: the bytes of a read. There are too few if the file has shrunk.
pub(super) type Reply = Result<Vec<u8>, FsError>;

#[derive(Clone)]
pub(super) enum Action {
    Read,
    Write(Vec<u8>),
    WriteZeroes,
    Flush,
}

/// A request to a device. Positions are in sectors, which are as long as cells.
#[derive(Clone)]
pub(super) struct Request {
    action: Action,
    at: u64,
    sectors: u64,
    /// Where it begins on the disk of the guest.
    origin: u64,
    /// Where the request of the guest ends.
    whole_end: u64,
    /// The second device of the switch that it has passed.
    other_way: Option<Number>,
}

impl Request {
    pub(super) fn new(action: Action, from: usize, to: usize) -> Self {
        Self { action, at: from as u64, sectors: (to - from) as u64, origin: from as u64, whole_end: to as u64, other_way: None }
    }

    /// Its part in a segment that begins at `start`, and the device for that part.
    fn part(&self, start: u64, segment: Segment) -> Option<(Number, Self)> {
        let (from, to) = (self.at.max(start), (self.at + self.sectors).min(start + segment.sectors));
        let (skipped, sectors) = (from - self.at, to.checked_sub(from).filter(|n| *n > 0)?);
        let action = match &self.action {
            Action::Write(bytes) => Action::Write(bytes[skipped as usize * CELL..][..sectors as usize * CELL].to_vec()),
            other => other.clone(),
        };
        Some((segment.device, Self { action, at: segment.offset + from - start, sectors, origin: self.origin + skipped, ..*self }))
    }

    fn split(&self, segments: &[Segment]) -> Vec<(Number, Self)> {
        let starts = segments.iter().scan(0, |end, segment| Some(std::mem::replace(end, *end + segment.sectors)));
        starts.zip(segments).filter_map(|(start, segment)| self.part(start, *segment)).collect()
    }
}

/// The same table as a linear one. Simulated volumes with attached images have one LUN.
pub(crate) fn without_stripes(table: &Table) -> Table {
    let segment = |stripe: &Stripe| match stripe {
        Stripe::Linear(segment) => *segment,
        Stripe::Members(_) => panic!("a striped target on a volume with one LUN"),
    };
    match table {
        Table::Striped(stripes) => Table::linear(stripes.iter().map(segment)),
        Table::Flush(lun) => Table::Linear(vec![*lun]),
        _ => table.clone(),
    }
}

/// The state of a device of device-mapper.
struct Mapped {
    table: Table,
    diverted: BTreeSet<u64>,
    in_flight: u64,
    is_suspended: bool,
    counters: Counters,
}

impl Mapped {
    fn parts(&self, request: &Request, broken: Option<Broken>) -> Vec<(Number, Request)> {
        let whole = |device| vec![(device, request.clone())];
        match (&self.table, &request.action) {
            (Table::Linear(segments), Action::Flush) => segments.iter().flat_map(|segment| whole(segment.device)).collect(),
            (Table::Linear(segments), _) => request.split(segments),
            (&Table::Switch { sectors, region, paths }, _) => {
                let segment = |n| Segment { sectors: region, device: paths[usize::from(self.diverted.contains(&n))], offset: n * region };
                let regions: Vec<Segment> = (0..sectors.div_ceil(region)).map(segment).collect();
                Request { other_way: Some(paths[1]), ..request.clone() }.split(&regions)
            }
            (Table::Split { reads, .. }, Action::Read) => whole(*reads),
            (Table::Split { flushes, .. }, Action::Flush) => whole(if broken == Some(Broken::FlushesPastTheFile) { LUN } else { *flushes }),
            (Table::Split { writes, .. }, _) => whole(*writes),
            (Table::Error(_), _) => Vec::new(),
            (Table::Striped(_) | Table::Flush(_), _) => unreachable!("converted when the device was made"),
        }
    }

    fn count(&mut self, request: &Request) {
        let counter = match request.action {
            Action::Read => &mut self.counters.reads,
            Action::Write(_) | Action::WriteZeroes => &mut self.counters.writes,
            Action::Flush => return,
        };
        counter[0] += 1;
        counter[1] += request.sectors * CELL as u64;
    }

    /// Whether it has the data of a disk on the LUN.
    fn is_packed(&self) -> bool {
        matches!(&self.table, Table::Linear(segments) if segments.iter().any(|segment| segment.device == LUN))
    }
}

/// The devices of one attached disk.
pub(super) struct Kernel {
    host: GuestContext,
    /// The file of the loop device.
    file: Arc<OpenFile>,
    session: u64,
    /// `None`: it was removed. The index is the minor number.
    devices: Mutex<Vec<Option<Mapped>>>,
    rng: Mutex<Rng>,
}

impl Kernel {
    pub(super) fn new(host: GuestContext, (file, session): (Arc<OpenFile>, u64), seed: u64) -> Arc<Self> {
        Arc::new(Self { host, file, session, devices: Mutex::default(), rng: Mutex::new(Rng::with_seed(seed)) })
    }

    /// Makes a device at once.
    pub(super) fn add(self: &Arc<Self>, table: &Table) -> Arc<dyn Device> {
        let mut devices = self.devices.lock();
        let table = without_stripes(table);
        devices.push(Some(Mapped { table, diverted: BTreeSet::new(), in_flight: 0, is_suspended: false, counters: Counters::default() }));
        Arc::new(SimDevice { kernel: Arc::clone(self), number: (MAPPER, devices.len() as u32 - 1) })
    }

    /// Makes a device. That takes time, and may fail.
    pub(super) fn create(self: &Arc<Self>, table: &Table) -> Result<Arc<dyn Device>, MapperError> {
        self.hesitate(2);
        if self.one_of(REFUSE_EACH) { Err(std::io::Error::other(REFUSED).into()) } else { Ok(self.add(table)) }
    }

    /// Number of the devices that were not removed.
    pub(super) fn device_count(&self) -> usize {
        self.devices.lock().iter().flatten().count()
    }

    fn one_of(&self, n: u8) -> bool {
        self.rng.lock().u8(0..n) == 0
    }

    /// In one of `n` calls, other stacks run for a while.
    fn hesitate(&self, n: u8) {
        if self.one_of(n) {
            let ms = self.rng.lock().u64(1..8);
            pause(Pause::Sleep(ms));
        }
    }

    fn with<T>(&self, number: Number, f: impl FnOnce(&mut Mapped) -> T) -> T {
        f(self.devices.lock()[number.1 as usize].as_mut().expect("a device is used after its removal"))
    }

    fn report(&self, what: DeviceReport) {
        self.host.report(JobReport::Device(what));
    }

    /// Sends a request to a device, and waits for its completion.
    pub(super) fn submit(self: &Arc<Self>, device: Number, request: &Request) -> Reply {
        match device {
            LUN => return self.submit_to_lun(request),
            LOOP => return self.submit_to_file(request),
            _ => {}
        }
        wait(&|| !self.with(device, |d| d.is_suspended));
        let parts = self.with(device, |d| {
            d.in_flight += 1;
            d.parts(request, self.host.broken)
        });
        self.hesitate(12);
        let reply = self.submit_all(parts);
        self.with(device, |d| {
            d.in_flight -= 1;
            d.count(request);
        });
        reply
    }

    fn submit_all(self: &Arc<Self>, parts: Vec<(Number, Request)>) -> Reply {
        match &parts[..] {
            [] => return Err(FsError::Invalid("a request outside of the table")),
            [(device, request)] => return self.submit(*device, request),
            _ => {}
        }
        let (replies, count) = (Arc::new(Mutex::new(BTreeMap::new())), parts.len());
        for (n, (device, request)) in parts.into_iter().enumerate() {
            let (kernel, replies) = (Arc::clone(self), Arc::clone(&replies));
            self.host.runtime.jobs.lock().push(Box::new(move || {
                let reply = kernel.submit(device, &request);
                replies.lock().insert(n, reply);
            }));
        }
        wait(&|| replies.lock().len() == count);
        let replies = std::mem::take(&mut *replies.lock());
        replies.into_values().collect::<Result<Vec<_>, _>>().map(|all| all.concat())
    }

    fn submit_to_file(&self, request: &Request) -> Reply {
        let (fs, file) = (&self.host.fs, &self.file);
        let (offset, len) = (request.at * CELL as u64, request.sectors * CELL as u64);
        match &request.action {
            Action::Read => return fs.pread(file, offset, len as u32, |_| ()),
            Action::Write(bytes) if u64::from(self.write_file(request, bytes)?) == len => {}
            Action::Write(_) => return Err(FsError::Invalid("a short write")),
            // The kernel writes pages of zeroes. The other half of these requests stand for discards.
            Action::WriteZeroes if self.one_of(2) && fs.run(|tx| luna_fs::op::getattr(tx, file.ino()))?.size >= offset + len => {
                self.write_file(request, &vec![0; len as usize])?;
            }
            Action::WriteZeroes => fs.fallocate_wait(file, FALLOC_PUNCH_HOLE | FALLOC_KEEP_SIZE, offset, len)?,
            Action::Flush => fs.fsync(file)?,
        }
        Ok(Vec::new())
    }

    /// If another program has truncated the file, a part of a write gives it a size that the whole write does not. The oracle must know that.
    /// The same holds for pages of zeroes, which the oracle takes for a discard.
    fn write_file(&self, request: &Request, bytes: &[u8]) -> Result<u32, FsError> {
        let (host, end) = (&self.host, request.at + request.sectors);
        let part = (end < request.whole_end || matches!(request.action, Action::WriteZeroes)).then(|| host.id());
        if let Some(id) = part {
            host.report(JobReport::Begin(self.session, id, Change::Grow(end * CELL as u64)));
        }
        let written = host.fs.pwrite(&self.file, request.at * CELL as u64, bytes, |_| ());
        if let Some(id) = part {
            host.report(JobReport::End(id, written.is_ok(), newest(&host.fs, self.file.ino())));
        }
        written
    }

    fn submit_to_lun(&self, request: &Request) -> Reply {
        let (disk, offset, len) = (&self.host.disk, request.at * CELL as u64, request.sectors as usize * CELL);
        let (reply, what) = match &request.action {
            Action::Read => (disk.kernel_read(offset, len), self.is_inherited(request).then_some(DeviceReport::InheritedRead)),
            Action::Write(bytes) => (disk.kernel_write(offset, bytes).map(|()| Vec::new()), Some(DeviceReport::DirectWrite)),
            Action::WriteZeroes => (disk.kernel_write(offset, &vec![0; len]).map(|()| Vec::new()), Some(DeviceReport::DirectWrite)),
            Action::Flush => (disk.kernel_flush().map(|()| Vec::new()), Some(DeviceReport::DirectFlush)),
        };
        if let Some(what) = what {
            self.report(what);
        }
        reply.map_err(|e| FsError::Withdrawn(e.to_string()))
    }

    /// Whether a write to the blocks of this read would go through the file.
    fn is_inherited(&self, read: &Request) -> bool {
        let write = Request { at: read.origin, ..read.clone() };
        read.other_way.is_some_and(|way| self.with(way, |d| d.parts(&write, None)).iter().any(|(device, _)| *device == LOOP))
    }
}

/// A device of device-mapper, as the production code sees it.
struct SimDevice {
    kernel: Arc<Kernel>,
    number: Number,
}

impl Device for SimDevice {
    fn number(&self) -> Number {
        self.number
    }

    fn swap(&self, table: &Table) -> Result<(), MapperError> {
        let (kernel, number) = (&self.kernel, self.number);
        let broken = kernel.host.broken.filter(|_| kernel.with(number, |d| d.is_packed()));
        kernel.hesitate(3);
        let fails = kernel.one_of(REFUSE_EACH);
        // after an error, the device goes on with the old table, or it has the new one and stands still
        let keeps_table = broken == Some(Broken::TakesNothingBack) || fails && kernel.one_of(2);
        if !keeps_table {
            kernel.with(number, |d| d.is_suspended = true);
            wait(&|| broken == Some(Broken::TakesBackWithoutWaiting) || kernel.with(number, |d| d.in_flight == 0));
            kernel.with(number, |d| (d.table, d.is_suspended) = (table.clone(), fails));
            kernel.hesitate(3);
        }
        if fails { Err(std::io::Error::other(REFUSED).into()) } else { Ok(()) }
    }

    fn swap_within(&self, table: &Table, limit: std::time::Duration) -> Result<(), MapperError> {
        if !self.kernel.one_of(STALL_EACH) {
            return self.swap(table);
        }
        self.kernel.with(self.number, |d| d.is_suspended = true);
        self.kernel.hesitate(1);
        self.kernel.with(self.number, |d| d.is_suspended = false);
        Err(MapperError::DrainTimeout(limit))
    }

    fn divert(&self, regions: &[u64]) -> Result<(), MapperError> {
        if !regions.is_empty() && self.kernel.host.broken != Some(Broken::DivertsNothing) {
            self.kernel.with(self.number, |d| d.diverted.extend(regions));
            self.kernel.report(DeviceReport::Diverted);
        }
        Ok(())
    }

    fn counters(&self) -> Option<Counters> {
        Some(self.kernel.with(self.number, |d| d.counters))
    }

    fn is_gone(&self) -> bool {
        self.kernel.devices.lock()[self.number.1 as usize].is_none()
    }

    /// Nothing uses a device when Luna removes it. Otherwise the next use is a violation.
    fn remove_when_closed(&self) {
        self.kernel.devices.lock()[self.number.1 as usize] = None;
    }
}
