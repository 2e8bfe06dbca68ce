//! `luna import LUN DIR`: copies all files of a format 0 volume, which only the first version of Luna can mount (`luna_fsck::format0`).
//!
//! Invariants:
//! - The LUN is opened read-only, so the old volume is unchanged even if the import fails.
//! - A file appears under its name only when its data and attributes are complete and durable (`part`). An interrupted import can therefore
//!   be restarted: it skips the files whose name, size and modification time match.
//! - Such files are skipped without comparing their data only if no host has mounted the old volume since (`PROGRESS_XATTR`), because the
//!   first version of Luna loses the modification times of overwrites in a crash.

use super::part;
use super::target::{on_luna, require_space};
use crate::event::{Event, Report};
use anyhow::{Context, Result, bail, ensure};
use luna_client::escape::escaped;
use luna_client::luns::find;
use luna_client::progress::{Progress, notice};
use luna_client::rights;
use luna_format::inode::{Extent, S_IFDIR, S_IFLNK, S_IFMT, S_IFREG, is_dir};
use luna_format::{BLOCK_BYTES, BLOCK_U64, Block, CheckError, Ino};
use luna_fsck::format0::{Format0Error, Node, Volume};
use luna_label::superblock::{SuperblockError, read_superblock};
use luna_lun::{AlignedBuf, Disk, LunError, LunSpec};
use rustix::fs::{AtFlags, CWD, FallocateFlags, FileType, Mode, SeekFrom, Timespec, Timestamps, XattrFlags};
use rustix::io::Errno;
use std::os::unix::fs::DirBuilderExt;
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ffi::OsStr,
    fs::{self, File, Metadata, Permissions},
    os::unix::{
        ffi::OsStrExt,
        fs::{FileExt, FileTypeExt, MetadataExt, PermissionsExt},
    },
    path::{Path, PathBuf},
    sync::Arc,
    time::Instant,
};

/// The size of one read from the old volume.
const CHUNK_BYTES: u64 = 4 << 20;
/// All temporary files are named after this, because a real file name may be too long for the added prefix and suffix.
const TEMPORARY_NAME: &str = "volume";

/// Marks the destination directory while an import is incomplete. The value identifies the source volume, and records [`Volume::usage`] at
/// the time the first file was copied.
const PROGRESS_XATTR: &str = "user.luna.import";

/// How to treat an existing file whose name, size and modification time match.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Existing {
    /// The file is known to be complete.
    Skip,
    /// A host has mounted the old volume since the file was copied. Copy it again if its data differs.
    Update,
    /// The file's origin is unknown, and it may already be in use. Fail if its data differs.
    Keep,
}

/// A file or directory: its path below the root, and its inode number.
type Item = (PathBuf, Ino);

/// The inventory of the old volume.
#[derive(Default)]
struct Listed {
    /// All files and directories, with each directory before its entries.
    items: Vec<Item>,
    /// How much data must be copied.
    bytes: u64,
    /// The number of files that already exist at the destination, and the size of their data.
    existing_files: u64,
    existing_bytes: u64,
}

/// The state that is shared by the copies of all files.
struct Copier<'a> {
    disk: &'a dyn Disk,
    volume: &'a Volume<'a>,
    /// For each inode with hard links, its first path on the new volume.
    linked: BTreeMap<Ino, PathBuf>,
    buffer: AlignedBuf,
    bar: Progress,
    existing: Existing,
    /// Number of files and directories that cannot be read.
    damaged: u64,
}

/// Copies the files if the source is a format 0 volume. Otherwise does nothing and returns `false`.
pub fn import(source: &Path, target: &Path, force: bool, report: Report<'_>) -> Result<bool> {
    let Some(disk) = open(source) else { return Ok(false) };
    let source = &escaped(source);
    let started = Instant::now();
    ensure!(!force, "{source} is a format 0 volume, and --force applies only to disk images; remove the files that you want to replace");
    let shown = escaped(target);
    ensure!(target.is_dir(), "{source} is a format 0 volume, so {shown} must be a directory; create it with 'mkdir -p'");
    let dir = on_luna(target.canonicalize().with_context(|| format!("cannot write to {shown}"))?)?;
    let context = || format!("cannot import {source}");
    let mut volume = Volume::open(&*disk).with_context(context)?;
    let first = volume.usage()?;
    if let Some(usage) = luna_exclusive::mounted_format0(&volume)? {
        bail!("{source} is {usage}; unmount it there first");
    }
    volume.replay().with_context(context)?;
    let buffer = AlignedBuf::new(CHUNK_BYTES as usize);
    let bar = Progress::begin("Importing", 1);
    let mark = format!("{:032x} {first:08x}", u128::from_be_bytes(volume.id()));
    let existing = existing(&dir, &mark)?;
    let mut copier = Copier { disk: &*disk, volume: &volume, linked: BTreeMap::new(), buffer, bar, existing, damaged: 0 };
    let Listed { items, bytes, existing_files, existing_bytes } = copier.list(&dir)?;
    require_space(source, bytes, &dir.join(TEMPORARY_NAME))?;
    if existing_files == 0 {
        rustix::fs::setxattr(&dir, PROGRESS_XATTR, mark.as_bytes(), XattrFlags::empty())
            .with_context(|| format!("cannot write to {shown}"))?;
    } else if existing != Existing::Skip {
        notice(format!("comparing {existing_files} files that already exist in {shown}: {source} may have changed since they were copied"));
    }
    copier.bar.set_total((bytes + if existing == Existing::Skip { 0 } else { existing_bytes }).max(1));
    copier.copy_all(&dir, &items)?;
    drop(copier.bar);
    let has_changed = volume.usage()? != first;
    ensure!(
        !has_changed,
        "a host mounted {source} during the import; unmount it there, and import the volume again into an empty directory"
    );
    ensure!(
        copier.damaged == 0,
        "{} files or directories of {source} cannot be read and were skipped; all others were imported",
        copier.damaged
    );
    match rustix::fs::removexattr(&dir, PROGRESS_XATTR) {
        Ok(()) | Err(Errno::NODATA) => {}
        Err(e) => return Err(e).with_context(|| format!("cannot write to {shown}")),
    }
    report(Event::VolumeImported { path: &dir, files: items.len(), data_bytes: bytes, elapsed: started.elapsed() });
    Ok(true)
}

/// Opens the LUN if it holds a format 0 volume.
fn open(source: &Path) -> Option<Arc<dyn Disk>> {
    let spec = match source.to_str() {
        Some(text) => find::lun(text).ok()?.parse().ok()?,
        None => LunSpec::Path(source.into()),
    };
    // Opening a FIFO would block forever.
    let may_be_lun = |path: &PathBuf| path.metadata().is_ok_and(|m| m.is_file() || m.file_type().is_block_device());
    if matches!(&spec, LunSpec::Path(path) if !may_be_lun(path)) {
        return None;
    }
    let disk = luna_label::luns::open(&spec).ok()?;
    matches!(read_superblock(&*disk), Err(SuperblockError::Format0 { .. })).then_some(disk)
}

/// Decides how to treat existing files in `dir`. `mark` is this import's value of [`PROGRESS_XATTR`].
fn existing(dir: &Path, mark: &str) -> Result<Existing> {
    let mut found = [0; 64];
    let found = match rustix::fs::getxattr(dir, PROGRESS_XATTR, &mut found) {
        Ok(len) => &found[..len],
        Err(Errno::NODATA) => &[],
        Err(e) => return Err(e).with_context(|| format!("cannot read {}", dir.display())),
    };
    let volume = |mark: &[u8]| mark.split(|byte| *byte == b' ').next().map(<[u8]>::to_vec);
    Ok(match found {
        _ if found == mark.as_bytes() => Existing::Skip,
        _ if volume(found) == volume(mark.as_bytes()) => Existing::Update,
        _ => Existing::Keep,
    })
}

/// Whether the error affects only some blocks of the old volume, so that other files can still be copied.
fn is_damage(e: &anyhow::Error) -> bool {
    let unreadable = matches!(e.downcast_ref(), Some(LunError::Io { .. }));
    unreadable || matches!(e.downcast_ref(), Some(Format0Error::Damaged(_) | Format0Error::Lun(LunError::Io { .. })))
}

/// Whether the existing file `at` is the one that the import would create. A regular file gets its modification time only when it is
/// complete; other types can lack only their attributes.
fn is_same(at: &Path, found: &Metadata, node: &Node) -> bool {
    let i = &node.fields;
    let time = found.mtime().saturating_mul(1_000_000_000).saturating_add(found.mtime_nsec());
    found.mode() & S_IFMT == i.mode & S_IFMT
        && match i.mode & S_IFMT {
            S_IFDIR => true,
            S_IFREG => found.len() == i.size && time == i.mtime_ns,
            S_IFLNK => fs::read_link(at).is_ok_and(|target| target.as_os_str().as_bytes() == node.inline()),
            _ => found.rdev() == u64::from(i.rdev),
        }
}

/// The start and end of an extent's data in a file of `size` bytes. The range is empty if the extent lies beyond the end of the file.
fn bytes_of(extent: &Extent, size: u64) -> (u64, u64) {
    (extent.logical.saturating_mul(BLOCK_U64), extent.end().saturating_mul(BLOCK_U64).min(size))
}

impl Copier<'_> {
    fn list(&mut self, dir: &Path) -> Result<Listed> {
        let mut all = Listed::default();
        let mut seen = BTreeSet::new();
        let mut queue = VecDeque::from([(PathBuf::new(), self.volume.root())]);
        while let Some((path, ino)) = queue.pop_front() {
            self.try_one(&path, |me| {
                let node = me.volume.node(ino)?;
                let is_new = seen.insert(ino);
                let to = dir.join(&path);
                let found = to.symlink_metadata().ok();
                if is_dir(node.fields.mode) {
                    if found.is_some_and(|found| found.is_dir()) {
                        // A leftover temporary file would count as used space.
                        part::remove_old(&to.join(TEMPORARY_NAME))?;
                    }
                    let loops = CheckError::Field { block: ino, what: "number of names of a directory", found: 2 };
                    is_new.then_some(()).ok_or(Format0Error::Damaged(loops))?;
                    let entries = me.volume.entries(&node)?;
                    queue.extend(entries.into_iter().map(|(name, ino)| (path.join(OsStr::from_bytes(&name)), ino)));
                } else if is_new {
                    let exists = found.is_some_and(|found| is_same(&to, &found, &node));
                    let bytes = node.fields.blocks * BLOCK_U64;
                    let sum = if exists { &mut all.existing_bytes } else { &mut all.bytes };
                    *sum += bytes;
                    all.existing_files += u64::from(exists);
                }
                all.items.push((path.clone(), ino));
                Ok(())
            })?;
        }
        Ok(all)
    }

    fn copy_all(&mut self, dir: &Path, items: &[Item]) -> Result<()> {
        for (path, ino) in items {
            self.try_one(path, |me| me.copy(&dir.join(path), *ino))?;
        }
        // Set the directories' attributes last, because creating their entries changed their times.
        for (path, ino) in items.iter().rev() {
            let to = dir.join(path);
            if to.symlink_metadata().is_ok_and(|m| m.is_dir()) {
                self.try_one(path, |me| me.set_attributes(&to, &me.volume.node(*ino)?))?;
            }
        }
        File::open(dir)?.sync_all().with_context(|| format!("cannot write {}", dir.display()))
    }

    /// Runs `work` for one file. Damage to that file is reported and counted; any other error is returned.
    fn try_one(&mut self, path: &Path, work: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        match work(self) {
            // Probe the LUN: if it is unreachable, the error is not specific to this file.
            Err(e) if is_damage(&e) && self.disk.read_at(&mut Block::zeroed().0, 0).is_ok() => {
                self.damaged += 1;
                notice(format!("cannot read /{}: {}", escaped(path), luna_client::failure::one_line(&e)));
                Ok(())
            }
            result => result.with_context(|| format!("cannot import /{}", path.display())),
        }
    }

    /// Creates the file or directory `to`.
    fn copy(&mut self, to: &Path, ino: Ino) -> Result<()> {
        let node = self.volume.node(ino)?;
        let i = &node.fields;
        let found = to.symlink_metadata().ok();
        if let Some(first) = self.linked.get(&ino) {
            return match found {
                None => Ok(fs::hard_link(first, to)?),
                // The first link may have been replaced by a new copy.
                Some(m) if self.existing == Existing::Update && is_same(to, &m, &node) => {
                    fs::remove_file(to)?;
                    Ok(fs::hard_link(first, to)?)
                }
                Some(m) => {
                    let is_link = first.symlink_metadata()?.ino() == m.ino();
                    ensure!(is_link, "{} exists and is a different file; choose an empty directory", to.display());
                    Ok(())
                }
            };
        }
        let exists = found.is_some();
        ensure!(found.is_none_or(|m| is_same(to, &m, &node)), "{} exists and is a different file; choose an empty directory", to.display());
        match i.mode & S_IFMT {
            S_IFDIR => {
                // `copy_all` sets the directory's attributes after its entries exist.
                return if exists { Ok(()) } else { Ok(fs::DirBuilder::new().mode(rights::PRIVATE_DIRECTORY_MODE).create(to)?) };
            }
            S_IFREG if exists => self.update_file(to, &node)?,
            S_IFREG => self.copy_file(to, &node, false)?,
            _ if exists => self.set_attributes(to, &node)?,
            S_IFLNK => {
                std::os::unix::fs::symlink(OsStr::from_bytes(node.inline()), to)?;
                self.set_attributes(to, &node)?;
            }
            _ => {
                rustix::fs::mknodat(CWD, to, FileType::from_raw_mode(i.mode), Mode::empty(), u64::from(i.rdev))?;
                self.set_attributes(to, &node)?;
            }
        }
        if i.nlink > 1 {
            self.linked.insert(ino, to.into());
        }
        Ok(())
    }

    /// Ensures that an existing file has the same data as the one on the old volume.
    fn update_file(&mut self, to: &Path, node: &Node) -> Result<()> {
        if self.existing == Existing::Skip {
            return Ok(());
        }
        let shown = escaped(to);
        let is_equal = self.has_content(to, node)?;
        if self.existing == Existing::Keep {
            ensure!(is_equal, "{shown} exists and has different content; remove it to import it again, or choose an empty directory");
            return Ok(());
        }
        if !is_equal {
            notice(format!("{shown} has changed on the old volume, and is copied again"));
            require_space(&shown, node.fields.blocks * BLOCK_U64, to)?;
            self.copy_file(to, node, true)?;
        }
        self.set_attributes(to, node)
    }

    /// Whether the file `to` has the data of the old one. Both have the same size.
    fn has_content(&mut self, to: &Path, node: &Node) -> Result<bool> {
        let file = File::open(to)?;
        let size = node.fields.size;
        let inline = node.inline();
        let inline = &inline[..inline.len().min(size as usize)];
        let mut theirs = vec![0; CHUNK_BYTES.min(size) as usize];
        file.read_exact_at(&mut theirs[..inline.len()], 0)?;
        if theirs[..inline.len()] != *inline {
            return Ok(false);
        }
        let is_empty = |from: u64, to: u64| match rustix::fs::seek(&file, SeekFrom::Data(from)) {
            Err(Errno::NXIO) => Ok(true),
            data => data.map(|data| data >= to),
        };
        let mut upto = (inline.len() as u64).next_multiple_of(BLOCK_U64);
        for extent in self.volume.extents(node)?.iter().filter(|e| !e.unwritten()) {
            let (start, end) = bytes_of(extent, size);
            if !is_empty(upto, start.min(size))? {
                return Ok(false);
            }
            for at in (start..end).step_by(CHUNK_BYTES as usize) {
                let len = (end - at).min(CHUNK_BYTES) as usize;
                file.read_exact_at(&mut theirs[..len], at)?;
                if self.read(extent, at, len)? != &theirs[..len] {
                    return Ok(false);
                }
                self.bar.advance(len as u64);
            }
            upto = end.next_multiple_of(BLOCK_U64);
        }
        Ok(is_empty(upto, size)?)
    }

    /// Reads `len` bytes of an extent, starting at the file offset `at`.
    fn read(&mut self, extent: &Extent, at: u64, len: usize) -> Result<&[u8]> {
        let bytes = &mut self.buffer.bytes_mut()[..len.next_multiple_of(BLOCK_BYTES)];
        self.disk.read_at(bytes, extent.physical * BLOCK_U64 + (at - extent.logical * BLOCK_U64))?;
        Ok(&bytes[..len])
    }

    fn copy_file(&mut self, to: &Path, node: &Node, replace: bool) -> Result<()> {
        let part = part::create(&to.with_file_name(TEMPORARY_NAME))?;
        let size = node.fields.size;
        part.file.set_len(size)?;
        let inline = node.inline();
        part.file.write_all_at(&inline[..inline.len().min(size as usize)], 0)?;
        for extent in self.volume.extents(node)? {
            self.copy_extent(&part.file, &extent, size)?;
        }
        self.set_attributes(part.path(), node)?;
        part::publish(&part, to, replace, &[]).map(drop)
    }

    /// Copies the part of the extent that lies within the file's `size`.
    fn copy_extent(&mut self, file: &File, extent: &Extent, size: u64) -> Result<()> {
        let (start, end) = bytes_of(extent, size);
        if extent.unwritten() && start < end {
            // Keep preallocated space preallocated.
            rustix::fs::fallocate(file, FallocateFlags::empty(), start, end - start)?;
            return Ok(());
        }
        for at in (start..end).step_by(CHUNK_BYTES as usize) {
            let len = (end - at).min(CHUNK_BYTES) as usize;
            file.write_all_at(self.read(extent, at, len)?, at)?;
            self.bar.advance(len as u64);
        }
        Ok(())
    }

    /// Sets the owner, extended attributes, permissions and times of `to`. The order matters, because each step can alter what the later
    /// ones set.
    fn set_attributes(&self, to: &Path, node: &Node) -> Result<()> {
        let i = &node.fields;
        std::os::unix::fs::lchown(to, Some(i.uid), Some(i.gid))?;
        if i.mode & S_IFMT != S_IFLNK {
            rights::remove_acl(to)?;
        }
        for (name, value) in self.volume.attributes(node)? {
            let set = rustix::fs::lsetxattr(to, name.as_slice(), &value, XattrFlags::empty());
            set.with_context(|| format!("cannot set the attribute {}", name.escape_ascii()))?;
        }
        if i.mode & S_IFMT != S_IFLNK {
            fs::set_permissions(to, Permissions::from_mode(i.mode & 0o7777))?;
        }
        let time = |ns: i64| Timespec { tv_sec: ns.div_euclid(1_000_000_000), tv_nsec: ns.rem_euclid(1_000_000_000) };
        let times = Timestamps { last_access: time(i.atime_ns), last_modification: time(i.mtime_ns) };
        Ok(rustix::fs::utimensat(CWD, to, &times, AtFlags::SYMLINK_NOFOLLOW)?)
    }
}
