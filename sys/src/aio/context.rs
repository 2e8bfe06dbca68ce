//! One AIO context: its system calls, and its ring of results.
//!
//! A transfer and its buffer belong to the kernel from [`Context::submit`] until its result is in the ring, so a buffer cannot be freed or read
//! while the device still uses it. Invariant: the callback of each transfer runs exactly once.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};

use parking_lot::Mutex;
use smallvec::SmallVec;

use super::collected;
use crate::AlignedBuf;
use crate::signal::Signal;

// From `linux/aio_abi.h`, of which libc has only `struct iocb`, and from `fs/aio.c`.
const IOCB_CMD_PREAD: u16 = 0;
const IOCB_CMD_PWRITE: u16 = 1;
const IOCB_FLAG_RESFD: u32 = 1;
const AIO_RING_MAGIC: u32 = 0xa10a_10a1;
/// The most transfers that are submitted, or completed, together.
pub const MAX_BATCH: usize = 16;

/// At most [`MAX_BATCH`] items, without an allocation.
pub type Batch<T> = SmallVec<T, MAX_BATCH>;

/// `struct io_event`.
#[repr(C)]
#[derive(Clone, Copy)]
struct IoEvent {
    data: u64,
    obj: u64,
    res: i64,
    res2: i64,
}

/// `struct aio_ring`, which `nr` events follow. The kernel advances `tail`, and whoever takes events advances `head`.
#[repr(C)]
struct Ring {
    id: u32,
    nr: u32,
    head: AtomicU32,
    tail: AtomicU32,
    magic: u32,
    compat_features: u32,
    incompat_features: u32,
    header_length: u32,
}

const _: () = assert!(size_of::<libc::iocb>() == 64 && size_of::<IoEvent>() == 32 && size_of::<Ring>() == 32);

/// A read or a write.
pub struct Transfer {
    /// Holds the data, or receives it.
    pub buffer: AlignedBuf,
    /// How many bytes of the buffer are transferred.
    pub len: usize,
    /// The position in the file, in bytes.
    pub offset: u64,
    /// Otherwise it is a read.
    pub is_write: bool,
    /// Gets the buffer back, with the number of bytes transferred.
    pub done: Box<dyn FnOnce(AlignedBuf, io::Result<usize>) + Send>,
}

/// An `aio_context_t` with its transfers in flight. Any thread may use it.
#[repr(align(128))] // The contexts of different lanes share no cache line.
pub struct Context {
    /// Also the address of the ring.
    id: libc::c_ulong,
    /// Raised by each result.
    signal: Arc<Signal>,
    in_flight: AtomicUsize,
    was_passed_over: AtomicBool,
    taking_events: Mutex<()>,
}

fn check(result: libc::c_long) -> io::Result<usize> {
    usize::try_from(result).map_err(|_| io::Error::last_os_error())
}

/// Runs the callback of a transfer.
///
/// # Safety
/// `data` comes from [`Context::prepare`] and is used only once. The kernel has refused or completed that transfer.
unsafe fn complete(data: u64, result: io::Result<usize>) {
    // SAFETY: the pointer is from `Box::into_raw`, and nothing else uses it any more.
    let transfer = unsafe { Box::from_raw(data as *mut Transfer) };
    (transfer.done)(transfer.buffer, result);
}

impl Context {
    /// Fails if the kernel or the container has no Linux AIO, or if the system-wide limit is exhausted (`/proc/sys/fs/aio-max-nr`).
    pub(super) fn new(max_in_flight: usize, signal: Arc<Signal>) -> io::Result<Self> {
        let mut id: libc::c_ulong = 0;
        // SAFETY: the kernel writes one `unsigned long` to the pointer, which points to a live one that is 0, as io_setup demands.
        check(unsafe { libc::syscall(libc::SYS_io_setup, max_in_flight as libc::c_ulong, &raw mut id) })?;
        let context = Self { id, signal, in_flight: AtomicUsize::new(0), was_passed_over: false.into(), taking_events: Mutex::default() };
        let ring = context.ring();
        if ring.magic != AIO_RING_MAGIC || ring.incompat_features != 0 || ring.header_length as usize != size_of::<Ring>() {
            return Err(io::Error::other("the AIO ring has an unknown layout"));
        }
        Ok(context)
    }

    fn ring(&self) -> &Ring {
        // SAFETY: the kernel keeps the ring mapped at this address until io_destroy, and changes only its atomic fields.
        unsafe { &*(self.id as *const Ring) }
    }

    /// The transfers that are being submitted, are at the device, or have a result in the ring.
    pub(super) fn in_flight(&self) -> usize {
        self.in_flight.load(Ordering::SeqCst)
    }

    /// Starts transfers. If the device's queue is full, the call blocks with `may_wait`; otherwise a transfer fails with `EAGAIN`. They fail
    /// with `ECANCELED` once `is_allowed` returns false. The callback of a transfer that was not started runs inside this call.
    pub fn submit(&self, file: BorrowedFd<'_>, batch: Batch<Transfer>, may_wait: bool, is_allowed: impl Fn() -> bool) {
        let mut iocbs: Batch<libc::iocb> = batch.into_iter().map(|transfer| self.prepare(file, transfer, may_wait)).collect();
        let pointers: Batch<*mut libc::iocb> = iocbs.iter_mut().map(std::ptr::from_mut).collect();
        self.in_flight.fetch_add(pointers.len(), Ordering::SeqCst);
        let mut rest = &pointers[..];
        while let Some(&first) = rest.first() {
            // Nothing may come between this check, which is that of the lease, and the system call.
            let accepted = if is_allowed() {
                // SAFETY: each pointer leads to a live `iocb`, which the kernel copies during the call. Its buffer is inside a transfer
                // that is not freed before the kernel reports its completion.
                check(unsafe { libc::syscall(libc::SYS_io_submit, self.id, rest.len() as libc::c_long, rest.as_ptr()) })
            } else {
                Err(io::Error::from_raw_os_error(libc::ECANCELED))
            };
            let count = accepted.unwrap_or_else(|error| {
                self.in_flight.fetch_sub(1, Ordering::SeqCst);
                // SAFETY: the `iocb` is live. An error means that the kernel has not accepted it, and the loop continues after it.
                unsafe { complete((*first).aio_data, Err(error)) };
                1
            });
            rest = &rest[count..];
        }
    }

    fn prepare(&self, file: BorrowedFd<'_>, mut transfer: Transfer, may_wait: bool) -> libc::iocb {
        // SAFETY: `iocb` consists of integers, for which zero is valid.
        let mut iocb: libc::iocb = unsafe { std::mem::zeroed() };
        iocb.aio_fildes = file.as_raw_fd() as u32;
        iocb.aio_flags = IOCB_FLAG_RESFD;
        iocb.aio_resfd = self.signal.fd().as_raw_fd() as u32;
        iocb.aio_rw_flags = if may_wait { 0 } else { libc::RWF_NOWAIT };
        iocb.aio_lio_opcode = if transfer.is_write { IOCB_CMD_PWRITE } else { IOCB_CMD_PREAD };
        iocb.aio_buf = transfer.buffer.bytes_mut()[..transfer.len].as_mut_ptr() as u64;
        iocb.aio_nbytes = transfer.len as u64;
        iocb.aio_offset = transfer.offset as i64;
        iocb.aio_data = Box::into_raw(Box::new(transfer)) as u64;
        iocb
    }

    pub(super) fn has_results(&self) -> bool {
        let ring = self.ring();
        ring.head.load(Ordering::Acquire) != ring.tail.load(Ordering::Acquire)
    }

    /// Returns whether this was already called since the last [`Self::finish`].
    pub(super) fn note_passed_over(&self) -> bool {
        self.was_passed_over.swap(true, Ordering::Relaxed)
    }

    /// Runs the callbacks of at least those transfers that have a result now. This needs no system call.
    pub(super) fn finish(&self) {
        self.was_passed_over.store(false, Ordering::Relaxed);
        // Later results must not keep a lane from its requests forever.
        for _ in 0..self.in_flight().div_ceil(MAX_BATCH) {
            if !self.has_results() {
                return;
            }
            collected::during(|| {
                for event in self.take_events() {
                    let result = usize::try_from(event.res).map_err(|_| io::Error::from_raw_os_error(-event.res as i32));
                    // SAFETY: the kernel has passed `data` through, and reports each transfer once, when it is complete.
                    unsafe { complete(event.data, result) };
                }
            });
        }
    }

    fn take_events(&self) -> Batch<IoEvent> {
        let _alone = self.taking_events.lock();
        let ring = self.ring();
        let first_event = (self.id as usize + size_of::<Ring>()) as *const IoEvent;
        let tail = ring.tail.load(Ordering::Acquire);
        let mut head = ring.head.load(Ordering::Relaxed);
        let mut events = Batch::new();
        while head != tail && events.len() < MAX_BATCH {
            // SAFETY: `head` is below `nr`. The kernel has written the event before `tail`, and reuses its place only after `head` has passed.
            events.push(unsafe { first_event.add(head as usize).read() });
            head = (head + 1) % ring.nr;
        }
        ring.head.store(head, Ordering::Release);
        self.in_flight.fetch_sub(events.len(), Ordering::SeqCst);
        events
    }
}

impl Drop for Context {
    fn drop(&mut self) {
        // SAFETY: no pointer is passed. The kernel waits until no transfer is in flight; transfers that were never finished are leaked.
        unsafe { libc::syscall(libc::SYS_io_destroy, self.id) };
    }
}
