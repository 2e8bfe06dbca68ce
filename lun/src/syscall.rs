//! System calls on a file or a block device, for [`FileDisk`](crate::file::FileDisk) and for the NBD server.
//!
//! They are repeated after a signal. Their errors tell a write that has changed nothing from a flush that has lost data.

use std::fs::File;
use std::io::{self, IoSlice};
use std::os::fd::{AsFd, AsRawFd};

use rustix::fs::FallocateFlags;
use rustix::io::{Errno, ReadWriteFlags};

use crate::{Durability, is_write_protected};

/// One `pwritev`. May write only a part; returns the number of bytes. The errors of a forced write are those of [`force_once`].
pub fn write_once(file: &File, bufs: &[IoSlice<'_>], offset: u64, durability: Durability) -> io::Result<usize> {
    let write = |durability| {
        let result = retry(|| match durability {
            Durability::Plain => rustix::io::pwritev(file, bufs, offset),
            Durability::Fua => rustix::io::pwritev2(file, bufs, offset, ReadWriteFlags::DSYNC),
        })?;
        if result == 0 { Err(io::Error::new(io::ErrorKind::WriteZero, "the kernel wrote 0 bytes")) } else { Ok(result) }
    };
    match durability {
        Durability::Plain => write(Durability::Plain),
        Durability::Fua => force_once(write, || retry(|| rustix::fs::fdatasync(file))),
    }
}

/// Runs `write` as a forced one, or `write` and `flush` if the kernel cannot force a single one.
///
/// **Invariant.** An error that means "no space" ([`is_no_space`]) says that this write has changed nothing, and that nothing else is lost. A
/// forced write contains a flush, and that of a thin device can fail for lack of space, too. Then other writes are lost that were completed
/// before, and the kernel may report it only once. So the same write is repeated as a plain one: if there is space for that, the flush has
/// failed. Space that comes back between the two looks the same, which is rare, and safe.
///
/// The same holds for "write-protected". A file system that has aborted says that too, but has lost its dirty pages, which only a flush reveals.
pub fn force_once(write: impl Fn(Durability) -> io::Result<usize>, flush: impl Fn() -> rustix::io::Result<()>) -> io::Result<usize> {
    match write(Durability::Fua) {
        Err(error) if is_no_space(&error) => write(Durability::Plain).and_then(|_| Err(flush_error(error))),
        Err(error) if is_write_protected(&error) => {
            let has_only_refused = write(Durability::Plain).is_err() && flush().is_ok();
            Err(if has_only_refused { error } else { flush_error(error) })
        }
        Err(error) if matches!(error.raw_os_error(), Some(libc::EOPNOTSUPP | libc::ENOSYS)) => {
            let count = write(Durability::Plain)?;
            flush().map_err(|error| flush_error(error.into()))?;
            Ok(count)
        }
        result => result,
    }
}

/// Whether a write has failed for lack of space.
pub fn is_no_space(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::ENOSPC | libc::EDQUOT | libc::EFBIG))
}

/// The error of a failed flush. A write without space or permission has changed nothing, but such a flush has lost writes, like any other.
pub fn flush_error(error: io::Error) -> io::Error {
    if is_no_space(&error) || is_write_protected(&error) { io::Error::from_raw_os_error(libc::EIO) } else { error }
}

/// Frees a range so that it reads as zeroes: punches a hole into a file; zeroes a device, with unmap if it supports that.
pub fn punch(file: impl AsFd, offset: u64, len: u64) -> rustix::io::Result<()> {
    retry(|| rustix::fs::fallocate(&file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, len))
}

/// Makes a range read as zeroes and keeps its space allocated.
pub fn zero_range(file: impl AsFd, offset: u64, len: u64) -> rustix::io::Result<()> {
    retry(|| rustix::fs::fallocate(&file, FallocateFlags::ZERO_RANGE | FallocateFlags::KEEP_SIZE, offset, len))
}

pub(crate) fn retry<T>(mut call: impl FnMut() -> rustix::io::Result<T>) -> rustix::io::Result<T> {
    loop {
        match call() {
            Err(Errno::INTR) => {}
            other => return other,
        }
    }
}

/// Whether the error means that the file system or device does not support the operation.
pub fn is_unsupported(error: Errno) -> bool {
    matches!(error, Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL | Errno::NOTTY | Errno::NODEV)
}

/// The error of the page cache that the kernel has not yet reported to this open file description.
pub fn missed_error(file: &File) -> Option<io::Error> {
    // SAFETY: the descriptor is open for the whole call, and no memory is passed. The range is behind the end of every file, so the
    // kernel waits for no page, and only reports the error.
    let answer = unsafe { libc::sync_file_range(file.as_raw_fd(), i64::MAX - 1, 1, libc::SYNC_FILE_RANGE_WAIT_BEFORE) };
    let error = (answer != 0).then(io::Error::last_os_error)?;
    // these mean that the kernel cannot answer
    (!matches!(error.raw_os_error(), Some(libc::EINVAL | libc::ENOSYS | libc::ESPIPE | libc::EINTR))).then_some(error)
}

/// Makes `target` refer to the same open file as `source`, for a descriptor that a library owns.
pub fn redirect(target: impl AsFd, source: impl AsFd) -> io::Result<()> {
    // SAFETY: both descriptors are open for the whole call, and no memory is passed. The replacement is atomic, so `target` stays valid.
    let answer = unsafe { libc::dup3(source.as_fd().as_raw_fd(), target.as_fd().as_raw_fd(), libc::O_CLOEXEC) };
    if answer < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
