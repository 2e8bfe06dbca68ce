//! Thin wrappers for the Linux AIO system calls, which run reads and writes without a thread for each. `async_device` decides what is submitted.
//!
//! A transfer and its buffer belong to the kernel from [`Aio::submit`] until [`Aio::wait`] returns them, so a buffer cannot be freed or read
//! while the device still uses it. Invariant: each submitted transfer is returned exactly once.

use std::io;
use std::marker::PhantomData;
use std::mem::size_of;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::time::Duration;

use crate::AlignedBuf;

// From `linux/aio_abi.h`, of which libc has only `struct iocb`.
const IOCB_CMD_PREAD: u16 = 0;
const IOCB_CMD_PWRITE: u16 = 1;
/// The most transfers that one call of [`Aio::wait`] returns.
const MAX_EVENTS: usize = 64;

/// `struct io_event`.
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct IoEvent {
    data: u64,
    obj: u64,
    res: i64,
    res2: i64,
}

const _: () = assert!(size_of::<libc::iocb>() == 64 && size_of::<IoEvent>() == 32);

/// A read of zero bytes, without a transfer.
fn empty_iocb() -> libc::iocb {
    // SAFETY: `iocb` consists of integers, for which zero is valid.
    unsafe { std::mem::zeroed() }
}

/// A read or a write. `T` is whatever the caller needs at its completion.
pub(crate) struct Transfer<T> {
    pub(crate) buffer: AlignedBuf,
    pub(crate) len: usize,
    pub(crate) offset: u64,
    pub(crate) is_write: bool,
    pub(crate) context: T,
}

/// An AIO context (`aio_context_t`) with its transfers in flight.
pub(crate) struct Aio<T> {
    id: libc::c_ulong,
    transfers: PhantomData<fn(T) -> T>,
}

fn check(result: libc::c_long) -> io::Result<usize> {
    usize::try_from(result).map_err(|_| io::Error::last_os_error())
}

impl<T: Send> Aio<T> {
    /// Fails if the kernel or the container has no Linux AIO, or if the system-wide limit is exhausted (`/proc/sys/fs/aio-max-nr`).
    pub(crate) fn new(max_in_flight: usize) -> io::Result<Self> {
        let mut id: libc::c_ulong = 0;
        // SAFETY: the kernel writes one `unsigned long` to the pointer, which points to a live one that is 0, as io_setup demands.
        check(unsafe { libc::syscall(libc::SYS_io_setup, max_in_flight as libc::c_ulong, &raw mut id) })?;
        Ok(Self { id, transfers: PhantomData })
    }

    /// Starts a transfer. If the device's queue is full, the call blocks with `may_wait`. Otherwise the transfer fails with `EAGAIN`,
    /// either here or in [`Self::wait`].
    ///
    /// # Errors
    /// The transfer was not started, and is returned with the error.
    pub(crate) fn submit(
        &self,
        file: BorrowedFd<'_>,
        mut transfer: Box<Transfer<T>>,
        may_wait: bool,
    ) -> Result<(), (io::Error, Box<Transfer<T>>)> {
        let Transfer { len, offset, is_write, .. } = *transfer;
        assert!(len <= transfer.buffer.len(), "a transfer of {len} bytes with a buffer of {}", transfer.buffer.len());
        let buffer = transfer.buffer.bytes_mut().as_mut_ptr() as u64;
        let owned = Box::into_raw(transfer);
        let mut iocb = empty_iocb();
        iocb.aio_data = owned as u64;
        iocb.aio_rw_flags = if may_wait { 0 } else { libc::RWF_NOWAIT };
        iocb.aio_lio_opcode = if is_write { IOCB_CMD_PWRITE } else { IOCB_CMD_PREAD };
        iocb.aio_buf = buffer;
        iocb.aio_nbytes = len as u64;
        iocb.aio_offset = offset as i64;
        // SAFETY: the kernel refused the request, so it has not kept the pointer, which came from `Box::into_raw` above.
        self.io_submit(file, iocb).map_err(|error| (error, unsafe { Box::from_raw(owned) }))
    }

    fn io_submit(&self, file: BorrowedFd<'_>, mut iocb: libc::iocb) -> io::Result<()> {
        iocb.aio_fildes = file.as_raw_fd() as u32;
        let iocbs = [&raw const iocb];
        // SAFETY: `iocbs` has one pointer to a live `iocb`, which the kernel copies during the call. Its buffer is either empty or
        // inside a transfer that is not freed before the kernel reports its completion.
        check(unsafe { libc::syscall(libc::SYS_io_submit, self.id, 1 as libc::c_long, iocbs.as_ptr()) }).map(drop)
    }

    /// Makes a thread return from [`Self::wait`].
    pub(crate) fn wake(&self, file: BorrowedFd<'_>) {
        // An empty read completes at once. An error only makes the other thread wait for its timeout.
        let _ = self.io_submit(file, empty_iocb());
    }

    /// Waits for completions, and returns each transfer with its byte count or error. The result is empty after `timeout` or [`Self::wake`].
    pub(crate) fn wait(&self, timeout: Duration) -> Vec<(Box<Transfer<T>>, io::Result<usize>)> {
        let mut events = [IoEvent::default(); MAX_EVENTS];
        let timeout = libc::timespec { tv_sec: timeout.as_secs() as _, tv_nsec: timeout.subsec_nanos().into() };
        // SAFETY: the kernel writes at most `MAX_EVENTS` events to the array, and reads the live timeout.
        let count = check(unsafe {
            libc::syscall(
                libc::SYS_io_getevents,
                self.id,
                1 as libc::c_long,
                MAX_EVENTS as libc::c_long,
                events.as_mut_ptr(),
                &raw const timeout,
            )
        });
        // The only expected error is EINTR, which means that nothing has completed.
        let done = events.iter().take(count.unwrap_or(0)).filter(|event| event.data != 0);
        done.map(|event| {
            // SAFETY: `data` is the pointer that `submit` made with `Box::into_raw`. The kernel returns it once, when the transfer is complete.
            let transfer = unsafe { Box::from_raw(event.data as *mut Transfer<T>) };
            let result = usize::try_from(event.res).map_err(|_| io::Error::from_raw_os_error(-event.res as i32));
            (transfer, result)
        })
        .collect()
    }
}

impl<T> Drop for Aio<T> {
    fn drop(&mut self) {
        // SAFETY: no pointer is passed. The kernel waits until no transfer is in flight; transfers that were never reaped are leaked.
        unsafe { libc::syscall(libc::SYS_io_destroy, self.id) };
    }
}
