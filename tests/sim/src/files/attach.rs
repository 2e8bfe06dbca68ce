//! Guests whose disks are attached: their requests go through the devices of `kernel`, which the production [`Route`] makes and changes.
//!
//! | stack | what it does |
//! |---|---|
//! | two or three programs | read, write and flush through the device. The oracle judges them like calls on the file |
//! | administrator | makes and deletes snapshots of the disk |
//! | builder | makes random steps of the route, and leaves after an error |
//! | taker | takes the shortcuts back when they are wanted |
//!
//! Each host has a disk, and sometimes attaches that of another host. All other guests use these files too.

use super::guest::{GuestContext, newest};
use super::kernel::{Action, Kernel, LOOP, LUN, REFUSED, Request};
use super::oracle::data::{CELL, CELLS, Change, encode};
use super::oracle::names::{Got, Op};
use super::report::{DeviceReport, JobReport, Make};
use super::runtime::{Pause, pause, wait};
use super::work::{Call, Work, device_calls, version_name};
use crate::world::World;
use crate::world::event::Fallible;
use fastrand::Rng;
use luna_format::Ino;
use luna_fs::file::OpenFile;
use luna_fs::metadata::lock_names;
use luna_fs::{FsError, op};
use luna_lun::Waiter;
use luna_node::disks::placement::{LunDevice, Placement};
use luna_node::disks::route::{Bypass, Flushes, LunHold, Permit, Route, StepError};
use luna_sys::mapper::{MapperError, Number, Segment, Table};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

/// An attached disk, shared by its stacks.
struct Attachment {
    host: GuestContext,
    session: u64,
    ino: Ino,
    kernel: Arc<Kernel>,
    top: Number,
    route: Route,
    /// Number of the programs that have not ended, with the administrator.
    users: AtomicUsize,
    is_detached: AtomicBool,
}

impl GuestContext {
    /// Attaches the file with this name for a while. Creates it if necessary.
    pub(super) fn use_disk(&self, root: Ino, name: String, seed: u64) {
        let found = self.name(Op::Lookup(root, name.clone())).filter(|got| matches!(got, Got::Ino(..)));
        let Some(Got::Ino(ino, _)) = found.or_else(|| self.name(Op::Create(root, name))) else { return };
        // a host has one device for a file
        if !self.attached.lock().insert(ino) {
            return;
        }
        let size = (CELLS * CELL) as u64;
        if self.fs.run(|tx| op::getattr(tx, ino)).is_ok_and(|attr| attr.size != size) {
            self.session(ino, libc::O_RDWR, &[Call::Truncate(CELLS)]);
        }
        let used = self.fs.open_wait(ino, libc::O_RDWR | libc::O_DIRECT).and_then(|file| {
            let session = self.id();
            self.report(JobReport::Opened(session, ino));
            let used = self.attach(root, session, &file, &mut Rng::with_seed(seed));
            self.report(JobReport::Closed(session));
            self.fs.close_file(file);
            used
        });
        used.unwrap_or_else(|e| _ = self.errno(&("attach", ino), &e));
        self.attached.lock().remove(&ino);
    }

    fn attach(&self, root: Ino, session: u64, file: &Arc<OpenFile>, rng: &mut Rng) -> Result<(), FsError> {
        let attached = self.fs.attach(file)?;
        let kernel = Kernel::new(self.clone(), (Arc::clone(file), session), rng.u64(..));
        let slow = Segment { sectors: CELLS as u64, device: LOOP, offset: 0 };
        let bypass = if rng.u8(0..5) == 0 { Bypass::Reads } else { Bypass::ReadsAndWrites };
        let device = kernel.add(&bypass.loop_table(slow));
        let maker = Arc::clone(&kernel);
        let (top, waiter): (Number, Waiter) = (device.number(), Arc::new(wait));
        let route = Route::new(attached, bypass, device, slow, Box::new(move |_: &str, table: &Table| maker.create(table)), Some(waiter));
        let programs = rng.usize(2..4);
        let (users, is_detached) = (AtomicUsize::new(programs + 1), AtomicBool::new(false));
        let disk = Arc::new(Attachment { host: self.clone(), session, ino: file.ino(), kernel, top, route, users, is_detached });
        // shows what a failed host has left
        disk.call(&Call::Read(0, CELLS));
        if rng.bool() {
            disk.call(&Call::Write(0, rng.usize(1..=CELLS / 8) * 8));
        }
        if rng.bool() {
            disk.make_snapshot(root, rng);
        }
        let is_gentle = rng.u8(0..3) > 0;
        for _ in 0..programs {
            disk.spawn(rng, move |disk, rng| disk.run_program(&device_calls(rng, is_gentle)));
        }
        disk.spawn(rng, move |disk, rng| disk.run_administrator(root, rng));
        disk.spawn(rng, Attachment::run_builder);
        disk.spawn(rng, Attachment::run_taker);
        wait(&|| Arc::strong_count(&disk) == 1);
        Ok(())
    }
}

/// Says whether the volume has a new map.
#[derive(Debug, Default)]
pub(crate) struct MapHold(Arc<AtomicBool>);

impl LunHold for MapHold {
    fn is_outdated(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

impl Attachment {
    fn spawn(self: &Arc<Self>, rng: &mut Rng, job: impl FnOnce(&Self, &mut Rng) + Send + 'static) {
        let (disk, mut rng) = (Arc::clone(self), rng.fork());
        self.host.runtime.jobs.lock().push(Box::new(move || job(&disk, &mut rng)));
    }

    fn report(&self, what: DeviceReport) {
        self.host.report(JobReport::Device(what));
    }

    fn fail(&self, why: impl ToString) {
        let why = why.to_string();
        if why != REFUSED {
            self.host.report(JobReport::Failed(format!("attached disk {}: {why}", self.ino)));
        }
    }

    fn run_program(&self, calls: &[Call]) {
        calls.iter().for_each(|call| self.call(call));
        self.users.fetch_sub(1, Ordering::Relaxed);
    }

    fn call(&self, call: &Call) {
        let (host, session, id) = (&self.host, self.session, self.host.id());
        let send = |action, from, to| {
            self.kernel.submit(self.top, &Request::new(action, from, to)).map_err(|e| _ = host.errno(&(call, self.ino), &e)).ok()
        };
        let change = |change, action, from, to| {
            host.report(JobReport::Begin(session, id, change));
            self.report(DeviceReport::Sent(session, id));
            let happened = send(action, from, to).is_some();
            host.report(JobReport::End(id, happened, newest(&host.fs, self.ino)));
        };
        match *call {
            Call::Write(from, to) => {
                change(Change::Write(from, to), Action::Write((from..to).flat_map(|n| encode(id, self.ino, n)).collect()), from, to);
            }
            Call::Punch(from, to) => change(Change::Punch(from, to), Action::WriteZeroes, from, to),
            Call::Read(from, to) => {
                host.report(JobReport::ReadBegins(session, id, from, to));
                // another program may have truncated the file
                let bytes = send(Action::Read, from, to).filter(|bytes| bytes.len() == (to - from) * CELL);
                host.report(JobReport::ReadEnds(id, bytes));
            }
            Call::Fsync => {
                host.report(JobReport::SyncBegins(id));
                if send(Action::Flush, 0, 0).is_some() {
                    self.report(DeviceReport::Flushed { session, id, is_map_durable: self.is_durable(self.last_change()) });
                }
            }
            Call::Pause(ms) => pause(Pause::Sleep(ms)),
            Call::Truncate(_) | Call::Reserve(..) | Call::Scatter => {}
        }
    }

    fn last_change(&self) -> u64 {
        self.host.fs.volume.last_change(&lock_names::inode(self.ino)).unwrap_or(0)
    }

    fn is_durable(&self, seq: u64) -> bool {
        seq <= self.host.fs.volume.journal.durable()
    }

    /// Deletes the version that has the name of the new one.
    fn make_snapshot(&self, root: Ino, rng: &mut Rng) {
        let name = version_name(rng);
        self.host.name(Op::Unlink(root, name.clone()));
        self.host.make_version(Make::Snapshot, self.ino, root, name);
    }

    fn run_administrator(&self, root: Ino, rng: &mut Rng) {
        for _ in 0..rng.u8(0..4) {
            pause(Pause::Sleep(rng.u64(1..250)));
            if rng.u8(0..4) > 0 {
                self.make_snapshot(root, rng);
            } else {
                self.host.name(Op::Unlink(root, version_name(rng)));
            }
        }
        self.users.fetch_sub(1, Ordering::Relaxed);
    }

    fn run_builder(&self, rng: &mut Rng) {
        while self.users.load(Ordering::Relaxed) > 0 {
            let flushes = if rng.bool() { Flushes::ToLun } else { Flushes::ToFile };
            let done = match rng.u8(0..12) {
                _ if !self.host.has_shortcuts => Ok(()),
                0 => Err(StepError::Later),
                1..4 => self.route.send_flushes(flushes),
                4..8 if self.route.is_direct() => Ok(()),
                _ => self.build(flushes, rng.u8(0..10) == 0),
            };
            if let Err(StepError::Failed(why)) = &done {
                self.fail(why);
            }
            if done.is_err_and(|error| !matches!(error, StepError::Stalled)) {
                self.leave();
            }
            self.route.report_io();
            pause(Pause::Sleep(rng.u64(1..30)));
        }
        self.leave();
        self.is_detached.store(true, Ordering::Relaxed);
    }

    fn build(&self, flushes: Flushes, map_changes: bool) -> Result<(), StepError> {
        let (before, mut is_fold) = (self.last_change(), false);
        let is_outdated = Arc::new(AtomicBool::new(false));
        let permit = || {
            is_fold = self.route.is_direct();
            if self.is_durable(before) {
                let lun = LunDevice { device: LUN, sectors: super::SIZE / CELL as u64, min_io_blocks: 1 };
                Ok(Permit {
                    placement: Placement { map: None, luns: [(0, lun)].into() },
                    hold: Box::new(MapHold(Arc::clone(&is_outdated))),
                    luns: Vec::new(),
                })
            } else {
                Err(MapperError::Io(std::io::Error::other("the kernel gets a map that is not durable")).into())
            }
        };
        self.route.remap(flushes, permit)?;
        is_outdated.store(map_changes, Ordering::Relaxed);
        if is_fold {
            self.report(DeviceReport::Folded);
        }
        Ok(())
    }

    fn leave(&self) {
        while let Err(why) = self.route.unmap(true) {
            self.fail(why);
            pause(Pause::Sleep(1));
        }
        if self.kernel.device_count() != 1 {
            self.fail("devices of a shortcut are left");
        }
    }

    fn run_taker(&self, rng: &mut Rng) {
        let is_detached = || self.is_detached.load(Ordering::Relaxed);
        let is_wanted = || self.route.needs_revoke() || self.route.is_direct() && self.host.disk.closed.load(Ordering::Relaxed);
        while !is_detached() {
            wait(&|| is_wanted() || is_detached());
            if rng.bool() {
                pause(Pause::Sleep(rng.u64(1..10)));
            }
            if is_wanted() {
                self.route.revoke().map_or_else(|why| self.fail(why), |()| self.report(DeviceReport::TakenBack));
            }
        }
    }
}

impl World {
    /// Draws the disk that host `i` attaches.
    pub(super) fn choose_disk(&mut self, i: usize, root: Ino) -> Work {
        let owner = if self.rng.u8(0..6) == 0 { self.rng.usize(0..self.hosts.len()) } else { i };
        Work::Disk(root, format!("disk{owner}"), self.rng.u64(..))
    }

    pub(super) fn fs_device_report(&mut self, i: usize, r: DeviceReport) -> Fallible {
        let Some(f) = &mut self.fs else { return Ok(()) };
        match r {
            DeviceReport::Sent(session, id) => f.oracle.data.note_device(id, session),
            DeviceReport::DirectWrite => f.stats.direct_writes += 1,
            DeviceReport::DirectFlush => f.stats.direct_flushes += 1,
            DeviceReport::InheritedRead => f.stats.inherited_reads += 1,
            DeviceReport::Diverted => f.stats.diversions += 1,
            DeviceReport::Folded => f.stats.folds += 1,
            DeviceReport::TakenBack => f.stats.take_backs += 1,
            DeviceReport::Flushed { session, id, is_map_durable } => {
                let (Some(&(_, file)), Some(start)) = (f.sessions.get(&session), f.marks.remove(&id)) else { return Ok(()) };
                f.oracle.data.flushed(session, start);
                f.check_durable(file)?;
                // only a crash at this moment shows whether the flush needed the changes that are in memory
                let crashes = !is_map_durable && self.faults_enabled && self.rng.u8(0..6) == 0;
                if let Some(s) = self.host_fs(i).filter(|_| crashes) {
                    *s.disk.die_at.lock() = None;
                    s.disk.die_in.store(0, Ordering::Relaxed);
                }
            }
        }
        Ok(())
    }
}
