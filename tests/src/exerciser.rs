//! Random operations of all kinds on one file, compared with a model of its bytes. It does what `fsx` does, on one or several mounts.
//!
//! The seed selects a mount for each operation, so with two mounts all pairs of operations meet across hosts. Returned bytes are
//! compared with the model. The size is compared after every operation, on another mount if there is one. An error contains the seed,
//! the number of the operation and the last operations.
//!
//! Invariant: the model changes only after the operation has succeeded. Any fault is an error here, and no other process may write the
//! same range.

use crate::{
    Result,
    io::{Aligned, fill},
};
use anyhow::{Context, bail, ensure};
use rustix::fs::{FallocateFlags, SeekFrom, copy_file_range, fallocate, seek};
use std::{
    collections::VecDeque,
    fs::{File, OpenOptions},
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::{Path, PathBuf},
};
use vmap::{Extent, Flush, Map, MapMut};

/// Unit of direct I/O and of mappings.
const PAGE: usize = 4096;
/// Number of operations in an error message.
const SHOWN: usize = 12;

/// Settings of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Source of the random operations.
    pub seed: u64,
    /// Number of operations.
    pub ops: u64,
    /// First byte of the range; a multiple of 4096. 0 unless `fixed`.
    pub base: usize,
    /// Length of the range; a multiple of 4096.
    pub span: usize,
    /// The size of the file does not change, because other processes use other ranges of it. The range must exist and read as zeroes.
    pub fixed: bool,
}

impl Plan {
    /// Operations on a whole file of at most 256 KiB.
    pub fn whole(seed: u64, ops: u64) -> Self {
        Self { seed, ops, base: 0, span: 256 << 10, fixed: false }
    }
}

/// The file on one mount.
struct MountedFile {
    path: PathBuf,
    buffered: File,
    direct: File,
    append: File,
    /// A mapping that stays while other operations run.
    kept: Option<Map>,
}

impl MountedFile {
    fn open(path: &Path) -> Result<Self> {
        let open = |flags, append| {
            let mut o = OpenOptions::new();
            o.read(true).write(true).append(append).custom_flags(flags);
            o.open(path).with_context(|| format!("cannot open {}", path.display()))
        };
        Ok(Self {
            path: path.to_owned(),
            buffered: open(0, false)?,
            direct: open(libc::O_DIRECT, false)?,
            append: open(0, true)?,
            kept: None,
        })
    }
}

/// All operations, with their frequency, and whether they are allowed if the size is fixed.
const KINDS: &[(Kind, u32, bool)] = &[
    (Kind::Read, 10, true),
    (Kind::Write, 10, true),
    (Kind::ReadDirect, 6, true),
    (Kind::WriteDirect, 6, true),
    (Kind::Append, 3, false),
    (Kind::Truncate, 5, false),
    (Kind::MapRead, 5, true),
    (Kind::MapWrite, 6, true),
    (Kind::KeepMapping, 3, true),
    (Kind::ReadKeptMapping, 5, true),
    (Kind::Punch, 4, true),
    (Kind::Zero, 4, true),
    (Kind::Allocate, 3, false),
    (Kind::Copy, 4, true),
    (Kind::Holes, 3, true),
    (Kind::Sync, 2, true),
    (Kind::Reopen, 2, true),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Read,
    Write,
    ReadDirect,
    WriteDirect,
    Append,
    Truncate,
    MapRead,
    MapWrite,
    KeepMapping,
    ReadKeptMapping,
    Punch,
    Zero,
    Allocate,
    Copy,
    Holes,
    Sync,
    Reopen,
}

/// The expected content, and the mounts.
struct Exerciser {
    plan: Plan,
    rng: fastrand::Rng,
    mounts: Vec<MountedFile>,
    /// `span` bytes. Zero behind `len`.
    model: Vec<u8>,
    /// The part of the range that is inside the file.
    len: usize,
    last: VecDeque<String>,
}

/// Performs the operations of `plan` on the file with these paths, one path per mount.
pub fn exercise(plan: &Plan, paths: &[PathBuf]) -> Result {
    if !plan.fixed {
        File::create(&paths[0])?;
    }
    let mounts = paths.iter().map(|p| MountedFile::open(p)).collect::<Result<_>>()?;
    let len = if plan.fixed { plan.span } else { 0 };
    let rng = fastrand::Rng::with_seed(plan.seed);
    let mut e = Exerciser { plan: plan.clone(), rng, mounts, model: vec![0; plan.span], len, last: VecDeque::new() };
    for op in 0..plan.ops {
        e.step().with_context(|| format!("seed {}, operation {op}; the last ones:\n  {}", plan.seed, e.last_ones()))?;
    }
    e.compare_all().with_context(|| format!("seed {}, at the end; the last ones:\n  {}", plan.seed, e.last_ones()))
}

impl Exerciser {
    fn last_ones(&self) -> String {
        self.last.iter().cloned().collect::<Vec<_>>().join("\n  ")
    }

    fn log_step(&mut self, text: String) {
        if self.last.len() == SHOWN {
            self.last.pop_front();
        }
        self.last.push_back(text);
    }

    fn draw(&mut self) -> Kind {
        let fixed = self.plan.fixed;
        let all = KINDS.iter().filter(|k| k.2 || !fixed);
        let mut n = self.rng.u32(..all.clone().map(|k| k.1).sum::<u32>());
        for (kind, weight, _) in all {
            if n < *weight {
                return *kind;
            }
            n -= weight;
        }
        Kind::Read
    }

    fn step(&mut self) -> Result {
        let (kind, mount) = (self.draw(), self.rng.usize(..self.mounts.len()));
        // Prefer short ranges: they have more edges.
        let most = if self.rng.u32(..4) == 0 { self.plan.span } else { 20_000 };
        let at = self.rng.usize(..self.plan.span);
        let n = 1 + self.rng.usize(..most.min(self.plan.span - at));
        // If the size is fixed, it is that of the range. Direct I/O rounds offset and length to pages.
        self.log_step(format!("{kind:?} on mount {mount}: offset {at}, length {n}, file size {}", self.len));
        self.act(kind, mount, at, n)?;
        if !self.plan.fixed {
            let other = (mount + 1) % self.mounts.len();
            let size = self.mounts[other].buffered.metadata()?.len();
            ensure!(size == self.len as u64, "mount {other} has a size of {size}, expected {}", self.len);
        }
        Ok(())
    }

    fn act(&mut self, kind: Kind, mount: usize, at: usize, n: usize) -> Result {
        let aligned = |v: usize| v / PAGE * PAGE;
        let (page, pages) = (aligned(at), n.div_ceil(PAGE) * PAGE);
        let pages = pages.min(self.plan.span - page);
        match kind {
            Kind::Read => self.read(mount, false, at, n),
            Kind::ReadDirect => self.read(mount, true, page, pages),
            Kind::Write => self.write(mount, false, at, n),
            Kind::WriteDirect => self.write(mount, true, page, pages),
            Kind::Append => self.append(mount, n),
            Kind::Truncate => self.truncate(mount, at),
            Kind::MapRead => self.map_read(mount, at, n),
            Kind::MapWrite => self.map_write(mount, at, n),
            Kind::KeepMapping => self.keep_mapping(mount),
            Kind::ReadKeptMapping => self.read_kept_mapping(mount),
            Kind::Punch => self.zero_range(mount, at, n, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE),
            Kind::Zero if self.plan.fixed || self.rng.bool() => {
                self.zero_range(mount, at, n, FallocateFlags::ZERO_RANGE | FallocateFlags::KEEP_SIZE)
            }
            Kind::Zero => self.zero_range(mount, at, n, FallocateFlags::ZERO_RANGE),
            Kind::Allocate => self.allocate(mount, at, n),
            Kind::Copy => self.copy(mount, at, n),
            Kind::Holes => self.check_holes(mount),
            Kind::Sync if self.rng.bool() => Ok(self.mounts[mount].buffered.sync_data()?),
            Kind::Sync => Ok(self.mounts[mount].direct.sync_all()?),
            Kind::Reopen => {
                self.mounts[mount] = MountedFile::open(&self.mounts[mount].path.clone())?;
                Ok(())
            }
        }
    }

    fn compare(&self, got: &[u8], at: usize, what: &str) -> Result {
        let want = &self.model[at..at + got.len()];
        let Some(first) = got.iter().zip(want).position(|(g, w)| g != w) else { return Ok(()) };
        let wrong = got.iter().zip(want).filter(|(g, w)| g != w).count();
        bail!("{what}: byte {} is {:#x}, expected {:#x}; {wrong} of {} are wrong", at + first, got[first], want[first], got.len())
    }

    fn read(&mut self, mount: usize, direct: bool, at: usize, n: usize) -> Result {
        let file = if direct { &self.mounts[mount].direct } else { &self.mounts[mount].buffered };
        let mut room = Aligned::new(n);
        let mut done = 0;
        while done < n {
            let got = file.read_at(&mut room.bytes_mut()[done..], (self.plan.base + at + done) as u64)?;
            done += got;
            // A direct read ends inside a block only at the end of the file.
            if got == 0 || (direct && !done.is_multiple_of(PAGE)) {
                break;
            }
        }
        let expected = if self.plan.fixed { n } else { self.len.saturating_sub(at).min(n) };
        ensure!(done == expected, "read of {n} at {at} returned {done} bytes, expected {expected}");
        self.compare(&room.bytes()[..done], at, if direct { "direct read" } else { "read" })
    }

    /// `n` random bytes for a write.
    fn random_bytes(&mut self, n: usize) -> Aligned {
        let mut room = Aligned::new(n);
        fill(room.bytes_mut(), self.rng.u64(..));
        room
    }

    fn record_write(&mut self, at: usize, bytes: &[u8]) {
        self.model[at..at + bytes.len()].copy_from_slice(bytes);
        self.len = self.len.max(at + bytes.len());
    }

    fn write(&mut self, mount: usize, direct: bool, at: usize, n: usize) -> Result {
        let fresh = self.random_bytes(n);
        let file = if direct { &self.mounts[mount].direct } else { &self.mounts[mount].buffered };
        file.write_all_at(fresh.bytes(), (self.plan.base + at) as u64)?;
        self.record_write(at, fresh.bytes());
        Ok(())
    }

    fn append(&mut self, mount: usize, n: usize) -> Result {
        let n = n.min(self.plan.span - self.len);
        if n == 0 {
            return Ok(());
        }
        let fresh = self.random_bytes(n);
        std::io::Write::write_all(&mut &self.mounts[mount].append, fresh.bytes())?;
        self.record_write(self.len, fresh.bytes());
        Ok(())
    }

    fn truncate(&mut self, mount: usize, to: usize) -> Result {
        if to < self.len {
            // Access to a mapping behind the end of the file is a signal, not an error.
            self.mounts.iter_mut().for_each(|s| s.kept = None);
        }
        self.mounts[mount].buffered.set_len(to as u64)?;
        self.model[to.min(self.len)..].fill(0);
        self.len = to;
        Ok(())
    }

    /// The part of `at..at + n` that is inside the file.
    fn clip_to_file(&self, at: usize, n: usize) -> Option<(usize, usize)> {
        let end = (at + n).min(self.len);
        (at < end).then(|| (at, end - at))
    }

    fn map_read(&mut self, mount: usize, at: usize, n: usize) -> Result {
        let Some((at, n)) = self.clip_to_file(at, n) else { return Ok(()) };
        let file = &self.mounts[mount].buffered;
        let map: Map = Map::with_options().offset(self.plan.base + at).len(Extent::Exact(n)).map(file)?;
        self.compare(&map, at, "mapped read")
    }

    fn map_write(&mut self, mount: usize, at: usize, n: usize) -> Result {
        let Some((at, n)) = self.clip_to_file(at, n) else { return Ok(()) };
        let (fresh, synced) = (self.random_bytes(n), self.rng.bool());
        let file = &self.mounts[mount].buffered;
        let mut map: MapMut = MapMut::with_options().offset(self.plan.base + at).len(Extent::Exact(n)).map(file)?;
        map.copy_from_slice(fresh.bytes());
        if synced {
            map.flush(file, Flush::Sync)?;
        }
        drop(map);
        self.record_write(at, fresh.bytes());
        Ok(())
    }

    fn keep_mapping(&mut self, mount: usize) -> Result {
        let n = self.len.min(64 << 10);
        if n > 0 {
            let file = &self.mounts[mount].buffered;
            let map: Map = Map::with_options().offset(self.plan.base).len(Extent::Exact(n)).map(file)?;
            self.compare(&map, 0, "a new mapping")?;
            self.mounts[mount].kept = Some(map);
        }
        Ok(())
    }

    fn read_kept_mapping(&mut self, mount: usize) -> Result {
        self.mounts[mount].kept.as_ref().map_or(Ok(()), |map| self.compare(map, 0, "an older mapping"))
    }

    fn zero_range(&mut self, mount: usize, at: usize, n: usize, flags: FallocateFlags) -> Result {
        fallocate(&self.mounts[mount].buffered, flags, (self.plan.base + at) as u64, n as u64)?;
        if !flags.contains(FallocateFlags::KEEP_SIZE) {
            self.len = self.len.max(at + n);
        }
        self.model[at..at + n].fill(0);
        Ok(())
    }

    fn allocate(&mut self, mount: usize, at: usize, n: usize) -> Result {
        let keep = self.rng.bool();
        let flags = if keep { FallocateFlags::KEEP_SIZE } else { FallocateFlags::empty() };
        fallocate(&self.mounts[mount].buffered, flags, at as u64, n as u64)?;
        if !keep {
            self.len = self.len.max(at + n);
        }
        Ok(())
    }

    fn copy(&mut self, mount: usize, at: usize, n: usize) -> Result {
        let Some((from, n)) = self.clip_to_file(at, n) else { return Ok(()) };
        let to = self.rng.usize(..self.plan.span);
        // copy_file_range(2) rejects overlapping ranges.
        let n = n.min(self.plan.span - to).min(from.abs_diff(to));
        let (mut source, mut target) = ((self.plan.base + from) as u64, (self.plan.base + to) as u64);
        let mut left = n;
        while left > 0 {
            let file = &self.mounts[mount].buffered;
            let done = copy_file_range(file, Some(&mut source), file, Some(&mut target), left)?;
            ensure!(done > 0, "copying {n} from {from} to {to} ended {left} before the end");
            left -= done;
        }
        if n > 0 {
            self.model.copy_within(from..from + n, to);
            self.len = self.len.max(to + n);
        }
        Ok(())
    }

    /// Checks SEEK_DATA and SEEK_HOLE: holes must read as zeroes, and data and holes alternate up to the end.
    fn check_holes(&mut self, mount: usize) -> Result {
        let file = &self.mounts[mount].buffered;
        let mut at = 0;
        while at < self.len {
            let data = match seek(file, SeekFrom::Data((self.plan.base + at) as u64)) {
                Ok(p) => (p as usize - self.plan.base).min(self.len),
                Err(rustix::io::Errno::NXIO) => self.len,
                Err(e) => return Err(e.into()),
            };
            ensure!(luna_format::block::is_zero(&self.model[at..data]), "a hole is reported at {at}..{data}, but bytes were written there");
            if data == self.len {
                break;
            }
            let hole = (seek(file, SeekFrom::Hole((self.plan.base + data) as u64))? as usize - self.plan.base).min(self.len);
            ensure!(hole > data, "a hole is reported at {hole}, before the data at {data}");
            at = hole;
        }
        Ok(())
    }

    /// Compares the whole range, on every mount, with buffered and direct reads.
    fn compare_all(&mut self) -> Result {
        for mount in 0..self.mounts.len() {
            self.log_step(format!("everything on mount {mount}"));
            self.read(mount, false, 0, self.plan.span)?;
            self.read(mount, true, 0, self.plan.span)?;
            self.read_kept_mapping(mount)?;
        }
        Ok(())
    }
}
