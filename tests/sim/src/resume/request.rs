//! The system calls of the applications. Ranges are in cells, all of whose bytes have the same value.

use luna_dlm::posix::{Op, PosixError, PosixLock, Space};
use luna_format::{BLOCK_BYTES, Ino};
use luna_fs::op::{self, Attr, Cred, SetAttr, When};
use luna_fs::{Fs, FsError};
use std::ops::Range;
use std::sync::Arc;

/// Half a sector, so that no write is torn inside a cell.
const CELL_BYTES: usize = 256;
/// The cells of one block.
pub const BLOCK_CELLS: usize = BLOCK_BYTES / CELL_BYTES;
/// The image never grows beyond this.
pub(super) const MAX_CELLS: usize = 12 * BLOCK_CELLS;

/// An attribute that applications set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Attribute {
    /// The permission bits.
    Mode,
    /// The user ID.
    Owner,
    /// The modification time, in nanoseconds since 1970.
    Mtime,
}

impl Attribute {
    pub(super) const ALL: [Self; 3] = [Self::Mode, Self::Owner, Self::Mtime];

    /// `None` if no application can have set the value.
    pub(super) fn of(self, attr: &Attr) -> Option<u8> {
        match self {
            Self::Mode => (attr.mode & 0o7777).try_into().ok(),
            Self::Owner => attr.uid.try_into().ok(),
            Self::Mtime => attr.mtime_ns.try_into().ok(),
        }
    }

    fn change_to(self, value: u8) -> SetAttr {
        match self {
            Self::Mode => SetAttr { mode: Some(value.into()), ..SetAttr::default() },
            Self::Owner => SetAttr { uid: Some(value.into()), ..SetAttr::default() },
            Self::Mtime => SetAttr { mtime: Some(When::Set(value.into())), ..SetAttr::default() },
        }
    }
}

/// A system call on the image.
#[derive(Clone, Debug)]
pub enum Request {
    /// Opens it for reading and writing, with these further flags.
    Open(i32),
    /// Reads the first block. The daemon keeps no trace of that.
    Read,
    /// Fills a range with a value. With O_APPEND, the range must begin at the end of the file.
    Write(Range<usize>, u8),
    /// fallocate(2) with this mode.
    Zero(Range<usize>, i32),
    /// ftruncate(2).
    Truncate(usize),
    /// Needs no handle.
    Set(Attribute, u8),
    /// fsync(2).
    Sync,
    /// Takes an exclusive file lock. A conflict gives [`FsError::Busy`].
    Lock,
    /// Releases it.
    Unlock,
}

fn bytes(cells: usize) -> u64 {
    (cells * CELL_BYTES) as u64
}

impl Request {
    pub(super) fn changes_content(&self) -> bool {
        matches!(self, Self::Write(..) | Self::Zero(..) | Self::Truncate(_))
    }

    /// Returns the handle that the application has afterwards.
    pub(super) fn execute(&self, fs: &Arc<Fs>, image: Ino, handle: Option<u64>) -> Result<Option<u64>, FsError> {
        let number = handle.unwrap_or(0);
        let file = || fs.file_of_handle(number).ok_or(FsError::Stale);
        let owner = fs.posix.owner(number);
        let lock = |op| match fs.lock_file(&*file()?, number, op) {
            Ok(_) => Ok(()),
            Err(PosixError::WouldBlock) => Err(FsError::Busy),
            Err(error) => Err(FsError::Withdrawn(error.to_string())),
        };
        if self.changes_content() {
            fs.note_use(&*file()?, number);
        }
        match self {
            Self::Open(flags) => return fs.open_handle(image, libc::O_RDWR | flags).map(Some),
            Self::Read => _ = fs.pread(&*file()?, 0, BLOCK_BYTES as u32, |_| ())?,
            Self::Write(range, value) => _ = fs.pwrite(&*file()?, bytes(range.start), &vec![*value; range.len() * CELL_BYTES], |_| ())?,
            Self::Zero(range, mode) => fs.fallocate_wait(&*file()?, *mode, bytes(range.start), bytes(range.len()))?,
            Self::Truncate(cells) => fs.ftruncate(&*file()?, bytes(*cells))?,
            Self::Set(attribute, value) => _ = fs.set_attributes(image, &attribute.change_to(*value), &Cred::default())?,
            Self::Sync => fs.fsync(&*file()?)?,
            Self::Lock => {
                lock(Op::Set { lock: PosixLock { space: Space::Range, owner, start: 0, end: 9, write: true, pid: 1 }, wait: false })?
            }
            Self::Unlock => lock(Op::release_owner(Space::Range, owner))?,
        }
        Ok(handle)
    }
}

/// Durably creates an empty file whose mode and owner are 0.
pub(super) fn create(fs: &Fs, name: &str) -> Result<Ino, FsError> {
    let root = fs.volume.sb().root_ino;
    let ino = fs.run(|tx| op::create(tx, root, name.as_bytes(), 0, 0, &Cred::default()))?.ino;
    fs.sync_dir(root).map(|()| ino)
}

pub(super) fn stat(fs: &Fs, ino: Ino) -> Result<Attr, FsError> {
    fs.run(|tx| op::getattr(tx, ino).map(|attr| fs.with_pending_writes(attr)))
}

pub(super) fn size_in_cells(fs: &Fs, ino: Ino) -> Result<usize, FsError> {
    Ok(stat(fs, ino)?.size as usize / CELL_BYTES)
}

/// The value of each cell, which is 0 beyond the end of the file.
pub(super) fn read(fs: &Arc<Fs>, ino: Ino) -> Result<Vec<u8>, FsError> {
    let file = fs.open_wait(ino, libc::O_RDONLY | libc::O_DIRECT)?;
    let mut data = fs.pread(&file, 0, bytes(MAX_CELLS) as u32, |_| ())?;
    fs.close_file(file);
    data.resize(MAX_CELLS * CELL_BYTES, 0);
    assert!(data.chunks(CELL_BYTES).all(|cell| *cell == [cell[0]; CELL_BYTES]), "a torn cell");
    Ok(data.into_iter().step_by(CELL_BYTES).collect())
}
