//! Thin wrappers for the Linux AIO system calls, which run reads and writes without a thread for each. `async_device` decides what is submitted.
//!
//! A transfer and its buffer belong to the kernel from [`Aio::submit`] until [`Aio::wait`] returns them, so a buffer cannot be freed or read
//! while the device still uses it. Invariant: each submitted transfer is returned exactly once.

use std::io;
use std::marker::PhantomData;
use std::mem::size_of;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::time::Duration;

use smallvec::SmallVec;

use crate::AlignedBuf;

// From `linux/aio_abi.h`, of which libc has only `struct iocb`.
const IOCB_CMD_PREAD: u16 = 0;
const IOCB_CMD_PWRITE: u16 = 1;
/// The most transfers that one call of [`Aio::wait`] returns.
const MAX_EVENTS: usize = 64;
/// The most transfers that one call of [`Aio::submit`] takes.
pub(crate) const MAX_BATCH: usize = 8;

/// The transfers for one system call.
pub(crate) type Batch<T> = SmallVec<[Box<Transfer<T>>; MAX_BATCH]>;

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

    /// Starts transfers from the front of `batch`, and removes them from it. Those that the kernel has not accepted stay. If the device's queue is
    /// full, the call blocks with `may_wait`. Otherwise a transfer fails with `EAGAIN`, either here or in [`Self::wait`].
    ///
    /// # Errors
    /// The kernel has refused the first transfer, and has started none.
    pub(crate) fn submit(&self, file: BorrowedFd<'_>, batch: &mut Batch<T>, may_wait: bool) -> io::Result<()> {
        let mut iocbs = [empty_iocb(); MAX_BATCH];
        let iocbs = &mut iocbs[..batch.len()];
        for (iocb, mut transfer) in iocbs.iter_mut().zip(batch.drain(..)) {
            let Transfer { len, offset, is_write, .. } = *transfer;
            assert!(len <= transfer.buffer.len(), "a transfer of {len} bytes with a buffer of {}", transfer.buffer.len());
            iocb.aio_rw_flags = if may_wait { 0 } else { libc::RWF_NOWAIT };
            iocb.aio_lio_opcode = if is_write { IOCB_CMD_PWRITE } else { IOCB_CMD_PREAD };
            iocb.aio_buf = transfer.buffer.bytes_mut().as_mut_ptr() as u64;
            iocb.aio_nbytes = len as u64;
            iocb.aio_offset = offset as i64;
            iocb.aio_data = Box::into_raw(transfer) as u64;
        }
        let accepted = self.io_submit(file, iocbs);
        for iocb in &iocbs[*accepted.as_ref().unwrap_or(&0)..] {
            // SAFETY: the kernel has not accepted this request, so it has not kept the pointer, which came from `Box::into_raw` above.
            batch.push(unsafe { Box::from_raw(iocb.aio_data as *mut Transfer<T>) });
        }
        accepted.map(drop)
    }

    /// Returns how many of `iocbs` the kernel has accepted. It stops at the first one that it refuses.
    fn io_submit(&self, file: BorrowedFd<'_>, iocbs: &mut [libc::iocb]) -> io::Result<usize> {
        let mut pointers = SmallVec::<[*mut libc::iocb; MAX_BATCH]>::new();
        for iocb in iocbs {
            iocb.aio_fildes = file.as_raw_fd() as u32;
            pointers.push(std::ptr::from_mut(iocb));
        }
        // SAFETY: each pointer leads to a live `iocb`, which the kernel copies during the call. Its buffer is either empty or
        // inside a transfer that is not freed before the kernel reports its completion.
        check(unsafe { libc::syscall(libc::SYS_io_submit, self.id, pointers.len() as libc::c_long, pointers.as_ptr()) })
    }

    /// Makes a thread return from [`Self::wait`].
    pub(crate) fn wake(&self, file: BorrowedFd<'_>) {
        // An empty read completes at once. An error only makes the other thread wait for its timeout.
        let _ = self.io_submit(file, &mut [empty_iocb()]);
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
