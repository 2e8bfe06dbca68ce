//! Programs of the guests: they run the chunks of work that `work` draws.
//!
//! A host uses only inodes that it has looked up itself. A chunk of work is an operation on names, a sync, or a session: open, some
//! calls, sometimes a pause with the file open, close. Results are reported to the oracle at the moment they take effect.

use super::oracle::data::{CELL, CELLS, Change, encode};
use super::oracle::names::{Got, Op};
use super::report::{JobReport, VersionReport};
use super::runtime::SimRuntime;
use super::sim_disk::SimDisk;
use super::work::{Call, Work, beside, choose, choose_maintenance, choose_version, streams};
use crate::Broken;
use crate::world::World;
use crate::world::event::{Fallible, HostEvent};
use luna_format::Ino;
use luna_fs::file::{FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE};
use luna_fs::metadata::{lock_names, xattr};
use luna_fs::op::{self, Cred, SetAttr};
use luna_fs::{Fs, FsError, Runtime as _};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// A host with this number of running guests starts no new one.
const AT_ONCE: usize = 4;

/// What a guest program needs from its host.
#[derive(Clone)]
pub(crate) struct GuestContext {
    pub(crate) fs: Arc<Fs>,
    pub(crate) runtime: Arc<SimRuntime>,
    pub(crate) disk: Arc<SimDisk>,
    pub(crate) ids: Arc<AtomicU64>,
    pub(crate) broken: Option<Broken>,
    /// The volume may be full.
    pub(crate) full: bool,
    /// The files that this host has attached.
    pub(crate) attached: Arc<Mutex<BTreeSet<Ino>>>,
    /// A host takes part in one `luna freeze` at a time.
    pub(crate) is_quiescing: Arc<AtomicBool>,
    /// The target fences exactly, and the volume has one LUN.
    pub(crate) has_shortcuts: bool,
}

impl GuestContext {
    pub(super) fn id(&self) -> u64 {
        self.ids.fetch_add(1, Ordering::Relaxed)
    }

    pub(super) fn report(&self, h: JobReport) {
        self.runtime.report(h);
    }

    /// The error number, if the error is allowed. Otherwise reports a failure.
    pub(super) fn errno(&self, what: &dyn std::fmt::Debug, e: &FsError) -> Option<i32> {
        match e.errno() {
            libc::ENOSPC if self.full => None,
            libc::EIO | libc::EINVAL | libc::EAGAIN | libc::EOPNOTSUPP | libc::ENOSPC if !matches!(e, FsError::Invalid(w) if w.contains("into itself")) =>
            {
                self.report(JobReport::Failed(format!("{what:?}: {e}")));
                None
            }
            n => Some(n),
        }
    }

    /// Runs a chunk of work to its end.
    pub(crate) fn run(&self, work: Work) {
        match work {
            Work::Name(op) => drop(self.name(op)),
            Work::Session(ino, flags, calls) => self.session(ino, flags, &calls),
            Work::Defrag(ino) => self.defragment(ino),
            Work::Maintenance(task) => self.maintain(&task),
            Work::Version(what, source, to, name) => self.make_version(what, source, to, name),
            Work::Disk(root, name, seed) => self.use_disk(root, name, seed),
            Work::Sync => {
                let id = self.id();
                self.report(JobReport::SyncBegins(id));
                let seq = self.fs.volume.journal.running();
                if id.is_multiple_of(2)
                    && let Err(e) = self.fs.volume.trim_all()
                {
                    self.errno(&"trim", &e);
                }
                match self.sync(|| self.fs.sync_all()) {
                    // The batch that was open when the sync began.
                    Ok(()) => self.report(JobReport::SyncedAll(id, seq.min(self.fs.volume.journal.durable()))),
                    Err(e) => {
                        self.errno(&"sync", &e);
                    }
                }
            }
        }
    }

    fn sync(&self, really: impl FnOnce() -> Result<(), FsError>) -> Result<(), FsError> {
        if self.broken == Some(Broken::SyncsInWordsOnly) { Ok(()) } else { really() }
    }

    /// Performs an operation on names and reports the result.
    pub(crate) fn name(&self, op: Op) -> Option<Got> {
        let (vol, cred) = (&self.fs.volume, Cred::default());
        let mut size = None;
        let came = match &op {
            Op::Create(d, n) => {
                vol.run_seq(|tx| op::create(tx, *d, n.as_bytes(), 0o644, 0, &cred)).map(|(a, s)| (Got::Ino(a.ino, a.generation), s))
            }
            Op::Mkdir(d, n) => {
                vol.run_seq(|tx| op::mkdir(tx, *d, n.as_bytes(), 0o755, &cred)).map(|(a, s)| (Got::Ino(a.ino, a.generation), s))
            }
            Op::Unlink(d, n) => vol.run_seq(|tx| op::unlink(tx, *d, n.as_bytes())).map(|((), s)| (Got::Done, s)),
            Op::Rmdir(d, n) => vol.run_seq(|tx| op::rmdir(tx, *d, n.as_bytes())).map(|((), s)| (Got::Done, s)),
            Op::Rename(d, n, e, m, flags) => {
                vol.run_seq(|tx| op::rename(tx, *d, n.as_bytes(), *e, m.as_bytes(), *flags)).map(|((), s)| (Got::Done, s))
            }
            Op::Link(i, d, n) => vol.run_seq(|tx| op::link(tx, *i, *d, n.as_bytes())).map(|(_, s)| (Got::Done, s)),
            Op::Restore((ino, generation), d, n) => {
                vol.run_seq(|tx| op::restore(tx, *ino, *generation, *d, n.as_bytes())).map(|((), s)| (Got::Done, s))
            }
            Op::Lookup(d, n) => vol.run_seq(|tx| op::lookup(tx, *d, n.as_bytes())).map(|(a, s)| (Got::Ino(a.ino, a.generation), s)),
            Op::List(d) => vol.run_seq(|tx| op::readdir(tx, *d, op::COOKIE_DOT_DOT, 1000)).map(|(all, s)| {
                let all: BTreeMap<String, Ino> = all.into_iter().map(|e| (String::from_utf8_lossy(&e.name).into_owned(), e.ino)).collect();
                (Got::List(all), s)
            }),
            Op::Stat(i) => vol.run_seq(|tx| op::getattr(tx, *i).map(|a| self.fs.with_pending_writes(a))).map(|(a, s)| {
                size = (!op::is_dir(a.mode) && a.nlink > 0).then_some(a.size);
                (Got::Stat(a.nlink, a.mode), s)
            }),
            Op::Chmod(i, mode) => {
                let set = SetAttr { mode: Some(*mode), ..SetAttr::default() };
                vol.run_seq(|tx| op::setattr(tx, *i, &set, &cred)).map(|(_, s)| (Got::Done, s))
            }
            Op::SetX(i, n, v) => vol.run_seq(|tx| xattr::set(tx, *i, n.as_bytes(), v, 0)).map(|((), s)| (Got::Done, s)),
            Op::GetX(i, n) => vol.run_seq(|tx| xattr::get(tx, *i, n.as_bytes())).map(|(v, s)| (Got::Value(v), s)),
        };
        let (got, seq) = match came {
            Ok(x) => x,
            Err(e) => (Got::Errno(self.errno(&op, &e)?), vol.journal.running()),
        };
        if let (Some(size), Op::Stat(i)) = (size, &op) {
            self.report(JobReport::Size(*i, size));
        }
        self.report(JobReport::Name(seq, op, got.clone()));
        Some(got)
    }

    /// Opens a file, does the calls, closes it. If the file is a snapshot, only reads.
    pub(crate) fn session(&self, ino: Ino, flags: i32, calls: &[Call]) {
        let session = self.id();
        let file = match self.fs.open_wait(ino, flags) {
            Ok(f) => f,
            Err(FsError::ReadOnly) if flags & libc::O_ACCMODE != libc::O_RDONLY => {
                self.report(JobReport::Version(VersionReport::NotOpened(ino)));
                return self.session(ino, flags & !libc::O_ACCMODE, calls);
            }
            Err(e) => {
                self.errno(&("open", ino), &e);
                return;
            }
        };
        self.report(JobReport::Opened(session, ino));
        let changes = |c: &&Call| !matches!(c, Call::Read(..) | Call::Pause(_) | Call::Fsync);
        for c in calls.iter().filter(|c| file.how.write || !changes(c)) {
            self.call(session, &file, c);
            if self.broken == Some(Broken::ReusesFreedBlocksAtOnce) {
                self.fs.volume.forget_freed();
            }
        }
        self.report(JobReport::Closed(session));
        self.fs.close_file(file);
    }

    fn call(&self, session: u64, file: &Arc<luna_fs::file::OpenFile>, c: &Call) {
        let (id, ino, fs) = (self.id(), file.ino(), &self.fs);
        let end = |happened: bool| self.report(JobReport::End(id, happened, newest(fs, ino)));
        let failed = |e: &FsError| match e {
            FsError::ReadOnly => self.report(JobReport::Version(VersionReport::NotChanged(id))),
            e => _ = self.errno(&(c, ino), e),
        };
        match *c {
            Call::Pause(ms) => self.runtime.sleep(Duration::from_millis(ms)),
            Call::Write(from, to) => {
                let bytes: Vec<u8> = (from..to).flat_map(|n| encode(id, ino, n)).collect();
                self.report(JobReport::Begin(session, id, Change::Write(from, to)));
                let (m, disk, theirs) = (Arc::clone(&self.runtime), Arc::clone(&self.disk), Arc::clone(fs));
                let heard = move |got: &Result<u32, FsError>| {
                    disk.wait_for_data();
                    m.report(JobReport::End(id, got.is_ok(), newest(&theirs, ino)));
                };
                match fs.pwrite(file, (from * CELL) as u64, &bytes, heard) {
                    Ok(n) if n as usize == bytes.len() => {}
                    Ok(n) => self.report(JobReport::Failed(format!("a write of {} bytes wrote {n}", bytes.len()))),
                    Err(e) => failed(&e),
                }
            }
            Call::Read(from, to) if file.how.read => {
                self.report(JobReport::ReadBegins(session, id, from, to));
                let m = Arc::clone(&self.runtime);
                let heard = move |got: &Result<Vec<u8>, FsError>| m.report(JobReport::ReadEnds(id, got.as_ref().ok().cloned()));
                if let Err(e) = fs.pread(file, (from * CELL) as u64, ((to - from) * CELL) as u32, heard) {
                    failed(&e);
                }
            }
            Call::Read(..) => {}
            Call::Truncate(n) => {
                self.report(JobReport::Begin(session, id, Change::Size((n * CELL) as u64)));
                let got = fs.ftruncate(file, (n * CELL) as u64);
                end(got.is_ok());
                got.unwrap_or_else(|e| failed(&e));
            }
            Call::Reserve(from, to) => {
                self.report(JobReport::Begin(session, id, Change::Grow((to * CELL) as u64)));
                let got = fs.fallocate_wait(file, 0, (from * CELL) as u64, ((to - from) * CELL) as u64);
                end(got.is_ok());
                got.unwrap_or_else(|e| failed(&e));
            }
            Call::Punch(from, to) => {
                self.report(JobReport::Begin(session, id, Change::Punch(from, to)));
                let mode = FALLOC_PUNCH_HOLE | FALLOC_KEEP_SIZE;
                let got = fs.fallocate_wait(file, mode, (from * CELL) as u64, ((to - from) * CELL) as u64);
                end(got.is_ok());
                got.unwrap_or_else(|e| failed(&e));
            }
            Call::Scatter => self.scatter(file).unwrap_or_else(|e| failed(&e)),
            Call::Fsync => {
                self.report(JobReport::SyncBegins(id));
                // QEMU uses O_DIRECT and fdatasync, which waits for fewer transactions.
                match self.sync(|| if file.how.direct { fs.fdatasync(file) } else { fs.fsync(file) }) {
                    Ok(()) => self.report(JobReport::Synced(session, id)),
                    Err(e) => failed(&e),
                }
            }
        }
    }

    /// Allocates almost all free space to a file, without writing to it.
    pub(crate) fn fill(&self, root: Ino) {
        let Some(Got::Ino(ino, _)) = self.name(Op::Create(root, "full".into())) else { return };
        let Ok(file) = self.fs.open_wait(ino, libc::O_RDWR) else { return };
        let blocks = self.fs.free_below(root).unwrap_or(0).saturating_sub(80);
        let taken = self.fs.fallocate_wait(&file, FALLOC_KEEP_SIZE, 1 << 20, blocks.max(1) * 4096);
        self.fs.close_file(file);
        if let Err(e) = taken {
            self.errno(&"fill", &e);
        }
    }

    /// Reads the whole tree and every file in it.
    pub(crate) fn walk(&self, dir: Ino) {
        let Some(Got::List(all)) = self.name(Op::List(dir)) else { return };
        self.name(Op::Stat(dir));
        for (name, ino) in all {
            self.name(Op::Lookup(dir, name));
            self.name(Op::GetX(ino, "user.x".into()));
            match self.name(Op::Stat(ino)) {
                Some(Got::Stat(_, mode)) if op::is_dir(mode) => self.walk(ino),
                Some(Got::Stat(..)) => self.session(ino, libc::O_RDWR | libc::O_DIRECT, &[Call::Read(0, CELLS)]),
                _ => {}
            }
        }
    }
}

/// The newest journal batch with a change of this inode that is not written back. `u64::MAX`: the host has buffered data of it.
pub(super) fn newest(fs: &Fs, ino: Ino) -> u64 {
    if fs.has_appends(ino) {
        return u64::MAX;
    }
    fs.volume.last_change(&lock_names::inode(ino)).unwrap_or(0)
}

impl World {
    pub(crate) fn fs_guest_context(&mut self, i: usize) -> Option<GuestContext> {
        let (ids, full) = (Arc::clone(&self.fs.as_ref()?.ids), self.fs.as_ref()?.full.0);
        let (broken, has_shortcuts) = (self.setup.broken, self.fs.as_ref()?.exact && !self.setup.luns);
        let s = self.host_fs(i)?;
        let (runtime, disk, attached) = (Arc::clone(&s.runtime), Arc::clone(&s.disk), Arc::clone(&s.attached));
        Some(GuestContext {
            fs: s.fs.clone()?,
            runtime,
            disk,
            ids,
            broken,
            full,
            attached,
            is_quiescing: Arc::clone(&s.is_quiescing),
            has_shortcuts,
        })
    }

    /// Starts a guest on host `i`, and the timer for the next one.
    pub(crate) fn fs_guest(&mut self, i: usize) -> Fallible {
        let next = self.rng.u64(3..60) * self.setup.load_divisor();
        self.later(next, i, HostEvent::FsGuest);
        let Some(p) = &self.hosts[i].process else { return Ok(()) };
        let busy = p.host_fs.as_ref().is_none_or(|s| s.guests.len() >= AT_ONCE);
        if busy || p.leaving || p.withdrawn || !self.fs.as_ref().is_some_and(|f| f.guests) {
            return Ok(());
        }
        let Some(guest) = self.fs_guest_context(i) else { return Ok(()) };
        let Some(f) = &mut self.fs else { return Ok(()) };
        f.stats.operations += 1;
        let (root, (mut dirs, mut files)) = (f.sb.root_ino, f.oracle.names.all());
        let Some(known) = self.host_fs(i).map(|s| s.known.clone()) else { return Ok(()) };
        dirs.retain(|d| known.contains(d));
        files.retain(|x| known.contains(x));
        let mut work = choose(&mut self.rng, root, &dirs, &files);
        if self.setup.versions && self.rng.u8(0..5) < 2 {
            work = choose_version(&mut self.rng, root, &dirs, &files);
        }
        if self.setup.maintenance && !files.is_empty() && self.rng.u8(0..5) == 0 {
            work = Work::Maintenance(choose_maintenance(&mut self.rng, root, &files));
        }
        if self.setup.attach && self.setup.at_once > 1 && self.rng.bool() {
            work = self.choose_disk(i, root);
        }
        let mut all = vec![work];
        // Two to four programs of one host use a file at the same time.
        if let Work::Session(file, ..) | Work::Defrag(file) = all[0]
            && self.setup.at_once > 1
            && self.rng.bool()
        {
            let is_defragmenting = matches!(all[0], Work::Defrag(_));
            all.extend((0..self.rng.usize(1..4)).map(|_| beside(&mut self.rng, file, is_defragmenting)));
        }
        if self.setup.streams && !files.is_empty() && self.rng.u8(0..3) == 0 {
            let file = files[self.rng.usize(0..files.len())];
            all = streams(&mut self.rng, file);
        }
        for work in all {
            self.add_to_trace(i, 7, format!("{work:?}").as_bytes());
            let guest = guest.clone();
            if let Some(s) = self.host_fs(i) {
                s.begin_guest(Box::new(move || guest.run(work)));
            }
        }
        self.fs_pump(i, false)
    }
}
