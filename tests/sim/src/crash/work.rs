//! The workloads: short sequences of file system operations with syncs between them, all sequences up to a length.
//!
//! The method is bounded black-box crash testing (ACE and CrashMonkey, OSDI 2018): most crash bugs need only two or three operations on
//! a few files, with a sync between them. The start volume ([`BASE`]) has a file with extents, a file inside its inode, an attribute,
//! and two directories, one of them empty. Every write has unique bytes.
//!
//! Invariant: the debug text of [`Step`] identifies a workload. Seeds and regression tests depend on it, so do not rename its fields
//! and variants.

use luna_format::Ino;
use luna_fs::file::{FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, FALLOC_ZERO_RANGE};
use luna_fs::metadata::xattr;
use luna_fs::op::{self, Cred};
use luna_fs::{Fs, FsError};
use luna_node::disks::route::Flushes;
use std::sync::Arc;

pub(super) type Path = &'static str;

/// Modes of fallocate(2).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Falloc {
    Keep,
    Grow,
    Punch,
    Zero,
    ZeroKeep,
}

/// A change of the way that the requests of a guest take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RouteStep {
    Build(Flushes),
    SendFlushes(Flushes),
    TakeBack,
    Leave,
}

/// An operation on a file or directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Op {
    Creat(Path),
    Mkdir(Path),
    /// Offset and length.
    Write(Path, u64, usize),
    /// A write through a handle with O_DSYNC: offset and length.
    Dsync(Path, u64, usize),
    Append(Path, usize),
    Truncate(Path, u64),
    Fallocate(Path, Falloc, u64, u64),
    Link(Path, Path),
    Symlink(Path),
    Unlink(Path),
    Rmdir(Path),
    Rename(Path, Path),
    Exchange(Path, Path),
    SetX(Path),
    RemoveX(Path),
    /// The second file, which is empty, becomes a snapshot of the first one.
    Snapshot(Path, Path),
    /// The second file, which is empty, gets the content of the first one.
    Clone(Path, Path),
    /// The second file gets the content of the first one, a snapshot.
    Rollback(Path, Path),
    /// Moves the data of a file, without changing it.
    Defrag(Path),
    /// The daily pass, which only moves displaced blocks back to their free homes.
    DefragPass(Path),
    /// A write to the device of [`DISK`]: offset and length.
    GuestWrite(u64, usize),
    /// A request to write zeroes there.
    GuestZero(u64, usize),
    Route(RouteStep),
}

/// What is made durable after an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sync {
    None,
    /// fsync of the object of the operation.
    File,
    /// fsync of its directory.
    Dir,
    /// Everything of the host.
    All,
    /// Everything of the host, with a checkpoint: all metadata is written back.
    Home,
    /// A flush of the device of [`DISK`].
    Flush,
}

/// An operation on a host, and the sync after it, with the host that does the sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Step {
    pub(super) host: usize,
    pub(super) op: Op,
    pub(super) sync: Sync,
    pub(super) sync_host: usize,
}

/// All operations of the workloads.
pub(super) const OPS: &[Op] = &[
    Op::Creat("bar"),
    Op::Creat("B/foo"),
    Op::Mkdir("B/D"),
    Op::Write("foo", 0, 4096),
    Op::Write("foo", 5000, 3000),
    Op::Write("foo", 7680, 1024),
    Op::Write("foo", 8192, 16384),
    Op::Write("foo", 40960, 4096),
    Op::Write("A/foo", 6000, 5000),
    Op::Write("A/bar", 100, 300),
    Op::Write("A/bar", 3000, 3000),
    Op::Write("B/foo", 0, 5000),
    Op::Write("bar", 512, 1000),
    Op::Append("foo", 4096),
    Op::Append("A/foo", 20000),
    Op::Dsync("foo", 4096, 4096),
    Op::Dsync("A/foo", 8192, 4096),
    Op::Dsync("A/bar", 0, 200),
    Op::Dsync("foo", 40960, 4096),
    Op::Truncate("foo", 0),
    Op::Truncate("foo", 5000),
    Op::Truncate("foo", 30000),
    Op::Truncate("A/foo", 4096),
    Op::Truncate("A/bar", 10),
    Op::Fallocate("foo", Falloc::Keep, 16384, 8192),
    Op::Fallocate("A/foo", Falloc::Grow, 8192, 8192),
    Op::Fallocate("A/bar", Falloc::Grow, 0, 8192),
    Op::Fallocate("foo", Falloc::Punch, 4096, 4096),
    Op::Fallocate("foo", Falloc::Punch, 1000, 6000),
    Op::Fallocate("foo", Falloc::ZeroKeep, 2048, 8192),
    Op::Fallocate("A/foo", Falloc::Zero, 4096, 8192),
    Op::Link("foo", "B/foo"),
    Op::Link("A/bar", "bar"),
    Op::Symlink("B/foo"),
    Op::Unlink("foo"),
    Op::Unlink("A/foo"),
    Op::Unlink("A/bar"),
    Op::Rmdir("B"),
    Op::Rename("foo", "bar"),
    Op::Rename("foo", "A/foo"),
    Op::Rename("A/bar", "foo"),
    Op::Rename("A/foo", "B/foo"),
    Op::Rename("A", "B"),
    Op::Rename("B", "A/D"),
    Op::Exchange("foo", "A/bar"),
    Op::SetX("foo"),
    Op::SetX("A/bar"),
    Op::RemoveX("A/foo"),
];

/// More operations, on the volume that has a snapshot.
pub(super) const VERSION_OPS: &[Op] = &[
    Op::Snapshot("foo", "new"),
    Op::Snapshot("A/foo", "new"),
    Op::Snapshot("A/bar", "new"),
    Op::Clone("foo", "new"),
    Op::Clone("snap", "new"),
    Op::Rollback("snap", "foo"),
    Op::Rollback("snap", "A/foo"),
    Op::Unlink("snap"),
    Op::Defrag("foo"),
    Op::DefragPass("foo"),
];

/// More operations that create this volume: `foo` borrows some of its blocks from its snapshot, and has replaced others.
pub(super) const VERSION_BASE: &[Op] = &[Op::Creat("snap"), Op::Snapshot("foo", "snap"), Op::Write("foo", 4096, 4096), Op::Creat("new")];

/// The file that all hosts have attached, if the setup says so.
pub(super) const DISK: Path = "disk";

/// More operations that create the volume for guests. Blocks 0 and 1 of the disk are its own, 2 and 3 are inherited, 6 is reserved, and the
/// others are holes.
pub(super) const GUEST_BASE: &[Op] = &[
    Op::Creat(DISK),
    Op::Write(DISK, 0, 16384),
    Op::Truncate(DISK, 32768),
    Op::Creat("older"),
    Op::Snapshot(DISK, "older"),
    Op::Write(DISK, 0, 8192),
    Op::Fallocate(DISK, Falloc::Keep, 24576, 4096),
    Op::Creat("newer"),
];

/// The step of each guest before its workload.
pub(super) const GUEST_START: RouteStep = RouteStep::Build(Flushes::ToLun);

/// All operations of the workloads on this volume.
pub(super) const GUEST_OPS: &[Op] = &[
    Op::GuestWrite(0, 4096),
    Op::GuestWrite(4608, 1024),
    Op::GuestWrite(8192, 4096),
    Op::GuestWrite(12800, 512),
    Op::GuestWrite(16384, 4096),
    Op::GuestWrite(20992, 1024),
    Op::GuestWrite(24576, 4096),
    Op::GuestWrite(4096, 16384),
    Op::GuestZero(0, 4096),
    Op::GuestZero(8192, 4096),
    Op::Route(RouteStep::Build(Flushes::ToLun)),
    Op::Route(RouteStep::Build(Flushes::ToFile)),
    Op::Route(RouteStep::SendFlushes(Flushes::ToLun)),
    Op::Route(RouteStep::SendFlushes(Flushes::ToFile)),
    Op::Route(RouteStep::TakeBack),
    Op::Route(RouteStep::Leave),
    Op::Snapshot(DISK, "newer"),
    Op::Unlink("older"),
    Op::Write(DISK, 16384, 4096),
];

/// All syncs after them.
pub(super) const GUEST_SYNCS: &[Sync] = &[Sync::None, Sync::Flush];

/// Segments of the first group whose free blocks are discarded before [`Sync::Home`]. They have the files of the workloads. No more, because the
/// tape has an entry for each discarded block.
const TRIMMED: u64 = 2;

/// All syncs after an operation.
pub(super) const SYNCS: &[Sync] = &[Sync::None, Sync::File, Sync::Dir, Sync::All, Sync::Home];

/// The operations that create the start volume.
pub(super) const BASE: &[Op] = &[
    Op::Mkdir("A"),
    Op::Mkdir("B"),
    Op::Creat("foo"),
    Op::Write("foo", 0, 13288),
    Op::Creat("A/foo"),
    Op::Write("A/foo", 0, 8192),
    Op::SetX("A/foo"),
    Op::Creat("A/bar"),
    Op::Write("A/bar", 0, 700),
];

impl Op {
    /// Path of the object, after the operation.
    pub(super) fn about(&self) -> Path {
        match *self {
            Self::Creat(p)
            | Self::Mkdir(p)
            | Self::Write(p, ..)
            | Self::Dsync(p, ..)
            | Self::Append(p, _)
            | Self::Truncate(p, _)
            | Self::Fallocate(p, ..)
            | Self::Symlink(p)
            | Self::Unlink(p)
            | Self::Rmdir(p)
            | Self::Defrag(p)
            | Self::DefragPass(p)
            | Self::SetX(p)
            | Self::RemoveX(p)
            | Self::Link(_, p)
            | Self::Rename(_, p)
            | Self::Exchange(_, p)
            | Self::Snapshot(_, p)
            | Self::Clone(_, p)
            | Self::Rollback(_, p) => p,
            Self::GuestWrite(..) | Self::GuestZero(..) | Self::Route(_) => DISK,
        }
    }

    /// Whether a file gets the content of another one. This is durable when the operation returns.
    pub(super) fn is_copy(&self) -> bool {
        matches!(self, Self::Snapshot(..) | Self::Clone(..) | Self::Rollback(..))
    }
}

/// Splits a path into directory and name.
pub(super) fn split(p: Path) -> (Path, Path) {
    p.rsplit_once('/').unwrap_or(("", p))
}

/// The bytes of a write. Each group of 16 bytes contains the number of the write and the offset. No byte is zero.
pub(super) fn bytes(tag: u32, offset: u64, len: usize) -> Vec<u8> {
    let at = |n: u64| {
        let word = n / 16;
        let text = [0xa5, 0x5a, tag as u8 | 0x80, (tag >> 7) as u8 | 0x80];
        match n % 16 {
            i @ 0..4 => text[i as usize],
            i => ((word >> (7 * (i % 4))) as u8) | 0x80,
        }
    };
    (offset..offset + len as u64).map(at).collect()
}

pub(super) fn lookup(fs: &Fs, path: &str) -> Result<Ino, FsError> {
    path.split('/')
        .filter(|n| !n.is_empty())
        .try_fold(fs.volume.sb().root_ino, |dir, n| fs.run(|tx| op::lookup(tx, dir, n.as_bytes())).map(|a| a.ino))
}

fn with_file(
    fs: &Arc<Fs>,
    path: &str,
    flags: i32,
    work: impl FnOnce(&luna_fs::file::OpenFile) -> Result<(), FsError>,
) -> Result<(), FsError> {
    let file = fs.open_wait(lookup(fs, path)?, flags)?;
    let done = work(&file);
    fs.close_file(file);
    done
}

fn write(fs: &Arc<Fs>, path: &str, at: Option<u64>, flags: i32, tag: u32, len: usize) -> Result<(), FsError> {
    let ino = lookup(fs, path)?;
    let end = fs.run(|tx| op::getattr(tx, ino))?.size;
    let data = bytes(tag, at.unwrap_or(end), len);
    with_file(fs, path, flags, |f| {
        let n = fs.pwrite(f, at.unwrap_or(end), &data, |_| ())?;
        if n as usize == len { Ok(()) } else { Err(FsError::Invalid("a short write")) }
    })
}

/// Performs an operation with the production code.
pub(super) fn perform(fs: &Arc<Fs>, o: Op, tag: u32) -> Result<(), FsError> {
    let cred = Cred::default();
    let direct = libc::O_RDWR | libc::O_DIRECT;
    let parent = |p: Path| -> Result<(Ino, &'static [u8]), FsError> {
        let (dir, name) = split(p);
        Ok((lookup(fs, dir)?, name.as_bytes()))
    };
    let two = |p: Path, q: Path, flags: u32| -> Result<(), FsError> {
        let ((d, n), (e, m)) = (parent(p)?, parent(q)?);
        fs.run(|tx| op::rename(tx, d, n, e, m, flags))
    };
    match o {
        Op::Creat(p) => parent(p).and_then(|(d, n)| fs.run(|tx| op::create(tx, d, n, 0o644, 0, &cred)).map(drop)),
        Op::Mkdir(p) => parent(p).and_then(|(d, n)| fs.run(|tx| op::mkdir(tx, d, n, 0o755, &cred)).map(drop)),
        Op::Symlink(p) => parent(p).and_then(|(d, n)| fs.run(|tx| op::symlink(tx, d, n, b"nowhere", &cred)).map(drop)),
        Op::Write(p, at, len) => write(fs, p, Some(at), direct, tag, len),
        Op::Dsync(p, at, len) => write(fs, p, Some(at), direct | libc::O_DSYNC, tag, len),
        Op::Append(p, len) => write(fs, p, None, libc::O_WRONLY | libc::O_APPEND, tag, len),
        Op::Truncate(p, size) => with_file(fs, p, libc::O_RDWR, |f| fs.ftruncate(f, size)),
        Op::Fallocate(p, how, at, len) => {
            let mode = match how {
                Falloc::Keep => FALLOC_KEEP_SIZE,
                Falloc::Grow => 0,
                Falloc::Punch => FALLOC_PUNCH_HOLE | FALLOC_KEEP_SIZE,
                Falloc::Zero => FALLOC_ZERO_RANGE,
                Falloc::ZeroKeep => FALLOC_ZERO_RANGE | FALLOC_KEEP_SIZE,
            };
            with_file(fs, p, libc::O_RDWR, |f| fs.fallocate_wait(f, mode, at, len))
        }
        Op::Link(p, q) => {
            let (ino, (d, n)) = (lookup(fs, p)?, parent(q)?);
            fs.run(|tx| op::link(tx, ino, d, n)).map(drop)
        }
        Op::Unlink(p) => parent(p).and_then(|(d, n)| fs.run(|tx| op::unlink(tx, d, n))),
        Op::Rmdir(p) => parent(p).and_then(|(d, n)| fs.run(|tx| op::rmdir(tx, d, n))),
        Op::Rename(p, q) => two(p, q, 0),
        Op::Exchange(p, q) => two(p, q, op::RENAME_EXCHANGE),
        Op::SetX(p) => lookup(fs, p).and_then(|ino| fs.run(|tx| xattr::set(tx, ino, b"user.x", &bytes(tag, 0, 40), 0))),
        Op::RemoveX(p) => lookup(fs, p).and_then(|ino| fs.run(|tx| xattr::remove(tx, ino, b"user.x"))),
        Op::Snapshot(p, q) => fs.snapshots().create(&[(lookup(fs, p)?, lookup(fs, q)?)]),
        Op::Clone(p, q) => fs.snapshots().clone_image(lookup(fs, p)?, lookup(fs, q)?),
        Op::Rollback(p, q) => fs.snapshots().roll_back(lookup(fs, q)?, lookup(fs, p)?),
        Op::Defrag(p) => fs.defragmenter().defragment(lookup(fs, p)?, 0).map(drop),
        Op::DefragPass(p) => fs.defragmenter().defragment_within_budget(lookup(fs, p)?, 4096).map(drop),
        Op::GuestWrite(..) | Op::GuestZero(..) | Op::Route(_) => Err(FsError::Invalid("the disk is not attached")),
    }
}

/// Makes the object of an operation durable. `false`: it does not exist.
pub(super) fn sync(fs: &Arc<Fs>, o: Op, how: Sync) -> Result<bool, FsError> {
    let (dir, _) = split(o.about());
    let path = match how {
        Sync::None | Sync::Flush => return Ok(false),
        Sync::All => return fs.volume.sync_all().map(|()| true),
        Sync::Home => {
            // what the operation has freed is still needed after a crash
            fs.volume.trim_segments(0, 0..TRIMMED)?;
            return fs.volume.sync_all().and_then(|()| fs.volume.checkpoint()).map(|()| true);
        }
        Sync::File => o.about(),
        Sync::Dir => dir,
    };
    let Ok(ino) = lookup(fs, path) else { return Ok(false) };
    let mode = fs.run(|tx| op::getattr(tx, ino))?.mode;
    if mode & op::S_IFMT == op::S_IFREG {
        let synced = match with_file(fs, path, libc::O_RDWR, |f| fs.fsync(f)) {
            // a snapshot
            Err(FsError::ReadOnly) => with_file(fs, path, libc::O_RDONLY, |f| fs.fsync(f)),
            other => other,
        };
        synced.map(|()| true)
    } else if op::is_dir(mode) {
        fs.sync_dir(ino).map(|()| true)
    } else {
        Ok(false)
    }
}

/// Creates a file that uses the free space, except `leave` blocks.
pub(super) fn fill(fs: &Arc<Fs>, leave: u64) -> Result<(), FsError> {
    perform(fs, Op::Creat("full"), 0)?;
    luna_fs::volume::refresh_hints(&fs.volume);
    let t = luna_fs::volume::statfs(&fs.volume);
    let blocks = t.free.saturating_sub(t.free_meta).saturating_sub(leave);
    with_file(fs, "full", libc::O_RDWR, |f| fs.fallocate_wait(f, FALLOC_KEEP_SIZE, 1 << 20, blocks * 4096))
}
