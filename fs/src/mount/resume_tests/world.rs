//! Applications on both hosts use one image in a seeded order, and know what they may find in it.

use super::cluster::{Cluster, NoTimers};
use crate::error::FsError;
use crate::file::{FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, FALLOC_ZERO_RANGE};
use crate::metadata::rule::Rule;
use crate::mount::{Fs, LossCause, ReclaimError};
use crate::op::{self, Cred};
use luna_dlm::Threads;
use luna_dlm::posix::{Op, PosixError, PosixLock, Space};
use luna_format::Ino;
use std::ops::Range;
use std::sync::Arc;

/// Half a block.
const CELL_BYTES: usize = 2048;
const CELLS: usize = 12;
const STEPS: usize = 60;

pub(super) type Verdict = Result<(), String>;

#[derive(Clone, Debug)]
pub(super) enum Request {
    Open,
    Write(Range<usize>, u8),
    Zero(Range<usize>, i32),
    Truncate(usize),
    Sync,
    Lock,
    Unlock,
}

#[derive(Clone, Debug, Default)]
struct Cell {
    acknowledged: u8,
    /// The other values since the last flush.
    unflushed: Vec<u8>,
    writer: usize,
    /// The last write may be lost, and its application has had an error.
    is_doubtful: bool,
}

#[derive(Debug, Default)]
struct Application {
    handle: Option<u64>,
    has_lock: bool,
    unanswered: Option<Request>,
    /// Since the first crash, the other host has tried to use the image, or has succeeded in that.
    may_be_disturbed: bool,
    is_disturbed: bool,
}

/// How often the cases have occurred that matter.
#[derive(Debug, Default)]
pub(super) struct Coverage {
    pub(super) redone: u32,
    pub(super) refused: u32,
    pub(super) both_down: u32,
    pub(super) crashed_in_redo: u32,
    pub(super) snapshot_in_gap: u32,
    pub(super) too_full: u32,
    pub(super) reverts_found: u32,
}

pub(super) struct World<'a> {
    pub(super) cluster: Cluster,
    random: fastrand::Rng,
    pub(super) image: Ino,
    snapshot: Option<(Ino, Vec<u8>)>,
    cells: Vec<Cell>,
    applications: [Application; 2],
    is_full: bool,
    is_reverted: bool,
    last_value: u8,
    coverage: &'a mut Coverage,
    pub(super) trace: Vec<String>,
}

fn create(fs: &Fs, name: &str) -> Ino {
    let root = fs.volume.sb().root_ino;
    let ino = fs.run(|tx| op::create(tx, root, name.as_bytes(), 0o644, 0, &Cred::default())).expect("create").ino;
    fs.sync_dir(root).expect("sync");
    ino
}

fn bytes(cells: usize) -> u64 {
    (cells * CELL_BYTES) as u64
}

fn read(fs: &Arc<Fs>, ino: Ino) -> Vec<u8> {
    let file = fs.open_wait(ino, libc::O_RDONLY | libc::O_DIRECT).expect("open");
    let mut data = fs.pread(&file, 0, bytes(CELLS) as u32, |_| ()).expect("read");
    fs.close(file);
    data.resize(CELLS * CELL_BYTES, 0);
    assert!(data.chunks(CELL_BYTES).all(|cell| *cell == [cell[0]; CELL_BYTES]), "a torn cell");
    data.into_iter().step_by(CELL_BYTES).collect()
}

impl<'a> World<'a> {
    pub(super) fn new(seed: u64, mutant: Option<Rule>, coverage: &'a mut Coverage) -> Self {
        let cluster = Cluster::new(mutant);
        Self {
            image: create(&cluster.fs(0), "image"),
            cluster,
            random: fastrand::Rng::with_seed(seed),
            snapshot: None,
            cells: vec![Cell::default(); CELLS],
            applications: Default::default(),
            is_full: false,
            is_reverted: false,
            last_value: 0,
            coverage,
            trace: Vec::new(),
        }
    }

    pub(super) fn run(&mut self) -> Verdict {
        let mut host = 0;
        for _ in 0..STEPS {
            host ^= usize::from(self.random.u8(..4) == 0);
            match self.random.u8(..20) {
                _ if self.is_full => break,
                0 if self.is_down(host) && !self.is_down(1 - host) => {
                    self.fill_volume(1 - host);
                    self.come_back(host, u64::MAX)?;
                }
                writes @ 1..7 if self.is_down(host) => self.come_back(host, u64::from(writes) / 2)?,
                _ if self.is_down(host) => self.come_back(host, u64::MAX)?,
                0..3 => self.crash(host)?,
                3 => self.take_snapshot(host),
                4 => self.roll_back(host),
                5 => self.close(host),
                6 => {
                    *self.cluster.daemons[host].as_ref().expect("alive").links.writes_left.lock() = self.random.u64(..4);
                    let request = self.random_request(host);
                    self.request(host, request)?;
                    self.crash(host)?;
                }
                _ => {
                    let request = self.random_request(host);
                    self.request(host, request)?;
                }
            }
        }
        (0..2).try_for_each(|host| if self.is_down(host) { self.come_back(host, u64::MAX) } else { self.check_content(host) })
    }

    /// Host 0 works on after a snapshot of the LUN, to which the array reverts while both hosts are down.
    ///
    /// All blocks are shared at first, because only the heartbeats reveal the loss of mere overwrites, and there are none here.
    pub(super) fn run_with_revert(&mut self) -> Verdict {
        self.work_on_host_0()?;
        self.take_snapshot(0);
        let snapshot = self.cluster.snapshot_lun();
        self.trace.push("snapshot of the LUN".into());
        self.work_on_host_0()?;
        [1, 0].into_iter().try_for_each(|host| self.crash(host))?;
        self.trace.push("revert of the LUN".into());
        self.cluster.revert_lun(snapshot);
        self.is_reverted = true;
        self.come_back(0, u64::MAX)
    }

    fn work_on_host_0(&mut self) -> Verdict {
        (0..self.random.u8(1..8)).try_for_each(|_| {
            let request = self.random_request(0);
            self.request(0, request)
        })
    }

    fn is_down(&self, host: usize) -> bool {
        self.cluster.daemons[host].is_none()
    }

    fn random_request(&mut self, host: usize) -> Request {
        let alignment = if self.random.u8(..4) == 0 { 1 } else { 2 };
        let start = self.random.usize(..CELLS / alignment) * alignment;
        let range = start..self.random.usize(start + 1..=CELLS).next_multiple_of(alignment);
        self.last_value += 1;
        match self.random.u8(..16) {
            _ if self.applications[host].handle.is_none() => Request::Open,
            0 => Request::Zero(range, FALLOC_PUNCH_HOLE | FALLOC_KEEP_SIZE),
            1 => Request::Zero(range, FALLOC_ZERO_RANGE),
            2 => Request::Truncate(start),
            3 | 4 => Request::Sync,
            5 | 6 if self.applications[host].has_lock => Request::Unlock,
            5 | 6 => Request::Lock,
            _ => Request::Write(range, self.last_value),
        }
    }

    fn execute(&mut self, host: usize, request: &Request) -> Result<(), FsError> {
        let fs = self.cluster.fs(host);
        let Some(handle) = self.applications[host].handle else {
            self.applications[host].handle = Some(fs.add_handle(fs.open_wait(self.image, libc::O_RDWR | libc::O_DIRECT)?, 0));
            return Ok(());
        };
        let file = fs.files.get(handle).expect("an open handle");
        let owner = fs.posix.owner(handle);
        let lock = |op| {
            let (sender, result) = std::sync::mpsc::channel();
            fs.start_file_lock(&file.inode, handle, op, Box::new(move |result| _ = sender.send(result)));
            result
                .recv()
                .expect("a result")
                .map(drop)
                .map_err(|error| if error == PosixError::WouldBlock { FsError::Busy } else { FsError::ended() })
        };
        match request {
            Request::Open => Ok(()),
            Request::Write(range, value) => fs.pwrite(&file, bytes(range.start), &vec![*value; range.len() * CELL_BYTES], |_| ()).map(drop),
            Request::Zero(range, mode) => fs.fallocate_wait(&file, *mode, bytes(range.start), bytes(range.len())),
            Request::Truncate(cells) => fs.ftruncate(&file, bytes(*cells)),
            Request::Sync => fs.fsync(&file),
            Request::Lock => {
                lock(Op::Set { lock: PosixLock { space: Space::Range, owner, start: 0, end: 9, write: true, pid: 1 }, wait: false })
            }
            Request::Unlock => lock(Op::release_owner(Space::Range, owner)),
        }
    }

    pub(super) fn request(&mut self, host: usize, request: Request) -> Verdict {
        let result = self.execute(host, &request);
        self.trace.push(format!("{host}: {request:?}: {result:?}"));
        let is_acknowledged = result.is_ok();
        match result {
            Ok(()) => {}
            Err(FsError::Busy) if self.applications[1 - host].has_lock => return Ok(()),
            Err(FsError::NoSpace) if self.is_full => {}
            Err(error) if error.is_loss_of_volume() => self.applications[host].unanswered = Some(request.clone()),
            Err(error) => return Err(format!("a request has failed: {error}")),
        }
        if !matches!(request, Request::Sync | Request::Unlock) {
            self.disturb_other_than(host, is_acknowledged);
        }
        match request {
            Request::Write(range, value) => self.change(host, range, value, is_acknowledged),
            Request::Zero(range, _) => self.change(host, range, 0, is_acknowledged),
            Request::Truncate(size) => self.change(host, size..CELLS, 0, is_acknowledged),
            Request::Sync if is_acknowledged => {
                let flushed = self.cells.iter_mut().filter(|cell| !cell.is_doubtful && self.cluster.daemons[cell.writer].is_some());
                flushed.for_each(|cell| cell.unflushed.clear());
            }
            Request::Lock if is_acknowledged && self.applications[1 - host].has_lock && !self.is_down(1 - host) => {
                return Err("both hosts hold the file lock".into());
            }
            Request::Lock => self.applications[host].has_lock = true,
            Request::Unlock => self.applications[host].has_lock = false,
            Request::Open | Request::Sync => {}
        }
        Ok(())
    }

    fn change(&mut self, host: usize, range: Range<usize>, value: u8, is_acknowledged: bool) {
        for cell in &mut self.cells[range] {
            cell.unflushed.push(std::mem::replace(&mut cell.acknowledged, value));
            cell.writer = host;
            cell.is_doubtful = !is_acknowledged;
        }
    }

    fn disturb_other_than(&mut self, host: usize, is_certain: bool) {
        if self.is_down(1 - host) {
            self.applications[1 - host].may_be_disturbed = true;
            self.applications[1 - host].is_disturbed |= is_certain;
        }
    }

    pub(super) fn check_content(&self, host: usize) -> Verdict {
        for (index, (found, cell)) in read(&self.cluster.fs(host), self.image).into_iter().zip(&self.cells).enumerate() {
            let may_be_older = (cell.is_doubtful || self.is_down(cell.writer)) && cell.unflushed.contains(&found);
            if found != cell.acknowledged && !may_be_older {
                return Err(format!("wrong data: host {host} reads {found} in cell {index}, {cell:?}"));
            }
        }
        Ok(())
    }

    pub(super) fn close(&mut self, host: usize) {
        self.trace.push(format!("{host}: close"));
        let fs = self.cluster.fs(host);
        if let Some(handle) = self.applications[host].handle {
            self.request(host, Request::Unlock).expect("unlock");
            self.applications[host].handle = None;
            fs.close_handle(self.image, handle);
        }
        NoTimers.wait(&|| fs.inodes.find(self.image).is_none());
        if self.random.bool() {
            fs.volume.checkpoint().expect("checkpoint");
        }
    }

    pub(super) fn take_snapshot(&mut self, host: usize) {
        self.trace.push(format!("{host}: snapshot"));
        let fs = self.cluster.fs(host);
        let snapshot = create(&fs, &self.trace.len().to_string());
        fs.snapshots().create(&[(self.image, snapshot)]).expect("snapshot");
        self.snapshot = Some((snapshot, read(&fs, snapshot)));
        self.coverage.snapshot_in_gap += u32::from(self.is_down(1 - host));
    }

    pub(super) fn roll_back(&mut self, host: usize) {
        let Some((snapshot, content)) = self.snapshot.clone() else { return };
        for user in [1 - host, host] {
            if !self.is_down(user) {
                self.close(user);
            }
        }
        self.trace.push(format!("{host}: rollback"));
        let fs = self.cluster.fs(host);
        // The other host may not have released its open lock yet.
        let mut attempts = std::iter::repeat_with(|| fs.snapshots().roll_back(self.image, snapshot));
        attempts.find(|result| !matches!(result, Err(FsError::Busy))).transpose().expect("rollback");
        crate::volume::reaper::sweep(&fs.volume, fs.volume.slot).expect("sweep");
        self.cells = content.into_iter().map(|acknowledged| Cell { acknowledged, ..Cell::default() }).collect();
        self.disturb_other_than(host, true);
    }

    pub(super) fn fill_volume(&mut self, host: usize) {
        self.take_snapshot(host);
        self.trace.push(format!("{host}: fill the volume"));
        let fs = self.cluster.fs(host);
        let filler = fs.open_wait(create(&fs, "filler"), libc::O_WRONLY).expect("open");
        let mut size = 0;
        for shift in (12..27).rev() {
            while fs.fallocate_wait(&filler, FALLOC_ZERO_RANGE, size, 1 << shift).is_ok() {
                size += 1 << shift;
            }
        }
        fs.close(filler);
        self.is_full = true;
    }

    pub(super) fn crash(&mut self, host: usize) -> Verdict {
        self.trace.push(format!("{host}: crash"));
        let member = self.cluster.evict(host);
        self.cluster.recover(member);
        self.cluster.announce_recovery();
        self.coverage.both_down += u32::from(self.is_down(1 - host));
        if self.is_down(1 - host) || self.random.bool() { Ok(()) } else { self.check_content(1 - host) }
    }

    /// Starts a new daemon, which crashes if its redo needs more than `writes`.
    pub(super) fn come_back(&mut self, host: usize, writes: u64) -> Verdict {
        let journal_end = self.cluster.journal_ends[host].expect("it was recovered");
        let daemon = self.cluster.join(host);
        *daemon.links.writes_left.lock() = writes;
        let reclaimed = daemon.fs.reclaim(&daemon.mirror, journal_end);
        self.trace.push(format!("{host}: back: {reclaimed:?}"));
        if matches!(reclaimed, Err(ReclaimError::JournalTooShort)) {
            self.coverage.reverts_found += 1;
            return if self.is_reverted { Ok(()) } else { Err("the LUN was taken for a reverted one".into()) };
        }
        if writes != u64::MAX {
            self.coverage.crashed_in_redo += u32::from(!daemon.mirror.ring.inherited().is_empty());
            return self.crash(host);
        }
        let reclaimed = reclaimed.expect("the host is a member");
        reclaimed.commit(&daemon.mirror);
        daemon.fs.use_mirror(Arc::clone(&daemon.mirror));
        let fs = Arc::clone(&daemon.fs);
        self.cluster.journal_ends[host] = None;
        let before = std::mem::take(&mut self.applications[host]);
        if let Some(lost) = reclaimed.lost.iter().find(|lost| lost.ino == self.image) {
            let is_too_full = self.is_full && matches!(lost.cause, LossCause::Failed(FsError::NoSpace));
            if !before.may_be_disturbed && !is_too_full {
                return Err(format!("the image was given up needlessly: {}", lost.cause));
            }
            assert!(before.handle.is_none_or(|handle| fs.files.get(handle).is_none()), "a lost handle works");
            self.coverage.too_full += u32::from(is_too_full);
            self.coverage.refused += 1;
            self.cells.iter_mut().for_each(|cell| cell.is_doubtful |= cell.writer == host);
            return self.check_content(host);
        }
        if before.is_disturbed && before.handle.is_some() {
            return Err("resumed although the other host has used the image".into());
        }
        self.coverage.redone += u32::from(reclaimed.redone_entries > 0);
        self.applications[host] = Application { handle: before.handle, has_lock: before.has_lock, ..Application::default() };
        before.unanswered.map_or(Ok(()), |request| self.request(host, request))?;
        self.check_content(host)
    }
}
