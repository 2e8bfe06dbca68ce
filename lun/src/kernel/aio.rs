//! Linux AIO: reads and writes that need no thread each. Only the system calls; `async_device` decides what is sent.
//!
//! A transfer and its buffer belong to the kernel from [`Aio::submit`] until [`Aio::wait`] returns them. So a buffer cannot be freed or read
//! while the device still uses it. Invariant: each submitted transfer is returned exactly once.

use std::io;
use std::marker::PhantomData;
use std::mem::size_of;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::time::Duration;

use crate::AlignedBuf;

const PREAD: u16 = 0;
const PWRITE: u16 = 1;
/// `RWF_NOWAIT`: fail with EAGAIN instead of waiting until the device accepts the request.
const NOWAIT: u32 = 8;
/// Maximum number of transfers that one call of [`Aio::wait`] returns.
const BATCH: usize = 64;

/// `struct iocb` of the kernel.
#[repr(C)]
#[derive(Default)]
struct ControlBlock {
    data: u64,
    key: u32,
    flags: u32,
    operation: u16,
    priority: i16,
    file: u32,
    buffer: u64,
    len: u64,
    offset: i64,
    reserved: u64,
    event_flags: u32,
    event_file: u32,
}

/// `struct io_event` of the kernel.
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct Event {
    data: u64,
    block: u64,
    result: i64,
    result2: i64,
}

const _: () = assert!(size_of::<ControlBlock>() == 64 && size_of::<Event>() == 32);
// On other machines `key` and `flags` change places.
const _: () = assert!(cfg!(target_endian = "little"));

/// A read or a write. `T` is whatever the caller needs at its completion.
pub(crate) struct Transfer<T> {
    pub(crate) buffer: AlignedBuf,
    pub(crate) len: usize,
    pub(crate) offset: u64,
    pub(crate) is_write: bool,
    pub(crate) context: T,
}

/// Transfers in flight, of one process.
pub(crate) struct Aio<T> {
    id: libc::c_ulong,
    transfers: PhantomData<fn(T) -> T>,
}

fn check(result: libc::c_long) -> io::Result<usize> {
    usize::try_from(result).map_err(|_| io::Error::last_os_error())
}

impl<T: Send> Aio<T> {
    /// Fails if the kernel or the container has no Linux AIO, or if other programs use all of it (`/proc/sys/fs/aio-max-nr`).
    pub(crate) fn new(most: usize) -> io::Result<Self> {
        let mut id: libc::c_ulong = 0;
        // SAFETY: the kernel writes one `unsigned long` to the pointer, which points to a live one that is 0, as io_setup demands.
        check(unsafe { libc::syscall(libc::SYS_io_setup, most as libc::c_ulong, &raw mut id) })?;
        Ok(Self { id, transfers: PhantomData })
    }

    /// Starts a transfer. With `may_wait`, waits while the device accepts no further request. Otherwise such a transfer fails with EAGAIN,
    /// here or in [`Self::wait`].
    ///
    /// # Errors
    /// The transfer was not started, and comes back.
    pub(crate) fn submit(
        &self,
        file: BorrowedFd<'_>,
        mut transfer: Box<Transfer<T>>,
        may_wait: bool,
    ) -> Result<(), (io::Error, Box<Transfer<T>>)> {
        let (len, offset, is_write) = (transfer.len, transfer.offset, transfer.is_write);
        assert!(len <= transfer.buffer.len(), "a transfer of {len} bytes with a buffer of {}", transfer.buffer.len());
        let buffer = transfer.buffer.bytes_mut().as_mut_ptr() as u64;
        let owned = Box::into_raw(transfer);
        let operation = if is_write { PWRITE } else { PREAD };
        self.start(
            file,
            ControlBlock {
                data: owned as u64,
                flags: if may_wait { 0 } else { NOWAIT },
                operation,
                buffer,
                len: len as u64,
                offset: offset as i64,
                ..ControlBlock::default()
            },
        )
        // SAFETY: the kernel refused the request, so it has not kept the pointer, which came from `Box::into_raw` above.
        .map_err(|error| (error, unsafe { Box::from_raw(owned) }))
    }

    fn start(&self, file: BorrowedFd<'_>, mut block: ControlBlock) -> io::Result<()> {
        block.file = file.as_raw_fd() as u32;
        let blocks = [&raw const block];
        // SAFETY: `blocks` has one pointer to a live control block, which the kernel copies during the call. Its buffer is either empty or
        // inside a transfer that is not freed before the kernel reports its end.
        check(unsafe { libc::syscall(libc::SYS_io_submit, self.id, 1 as libc::c_long, blocks.as_ptr()) }).map(drop)
    }

    /// Makes a thread return from [`Self::wait`].
    pub(crate) fn wake(&self, file: BorrowedFd<'_>) {
        // An empty read completes at once. An error only makes the other thread wait for its time limit.
        let _ = self.start(file, ControlBlock::default());
    }

    /// Waits until transfers are over, and returns them with the number of bytes or the error. Returns none after `limit`, or if woken.
    pub(crate) fn wait(&self, limit: Duration) -> Vec<(Box<Transfer<T>>, io::Result<usize>)> {
        let mut events = [Event::default(); BATCH];
        let limit = libc::timespec { tv_sec: limit.as_secs() as _, tv_nsec: limit.subsec_nanos().into() };
        // SAFETY: the kernel writes at most `BATCH` events to the array, and reads the live time limit.
        let count = check(unsafe {
            libc::syscall(libc::SYS_io_getevents, self.id, 1 as libc::c_long, BATCH as libc::c_long, events.as_mut_ptr(), &raw const limit)
        });
        // an error is EINTR: nothing has completed
        let done = events.iter().take(count.unwrap_or(0)).filter(|event| event.data != 0);
        done.map(|event| {
            // SAFETY: `data` is the pointer that `submit` made with `Box::into_raw`. The kernel returns it once, when the transfer is over.
            let transfer = unsafe { Box::from_raw(event.data as *mut Transfer<T>) };
            let result = usize::try_from(event.result).map_err(|_| io::Error::from_raw_os_error(-event.result as i32));
            (transfer, result)
        })
        .collect()
    }
}

impl<T> Drop for Aio<T> {
    fn drop(&mut self) {
        // SAFETY: no pointer is passed. The kernel waits until no transfer is in flight; those without a reader of their result are leaked.
        unsafe { libc::syscall(libc::SYS_io_destroy, self.id) };
    }
}
