//! Access to the shared disk (LUN): a file, a block device or an NBD export.
//!
//! A LUN is an array of 4 KiB blocks that several hosts use at the same time. An open LUN has two interfaces to the same bytes:
//!
//! * [`Disk`]: synchronous, positional, `&self`. For metadata, journals and tools. The calling thread waits for the result.
//! * [`DataQueue`]: asynchronous. For file data: many requests in flight. A thread that calls [`DataQueue::poll_completions`] sends and
//!   receives for all submitters.
//!
//! The server side is the crate `luna-serve`. It shares [`wire`], [`Stream`] and [`syscall`] with the client. [`client_fence`] orders it to
//! fence a client permanently.
//!
//! **Invariants.**
//! * Each request completes exactly once.
//! * `Ok` for a flush or a forced write means that the data survive a power failure, if the target keeps its promises. After a
//!   reconnect, a server that cannot prove that it kept its cache may have lost unflushed writes. Then the next flush fails.
//! * A write is sent again over a new connection only if [`OpenOptions::resend_ok`] allows it.
//! * An NBD server that does not come back fails all requests after a limited time.
//! * With a lease gate, a write for which the target has no space waits until it has.
//! * With a lease gate, a write that a write-protected LUN has refused is repeated.
//!
//! This crate knows no volumes, slots or locks, and caches nothing. It does not decide which host may write; it only fences the
//! hosts that the caller names.
#![deny(unsafe_op_in_unsafe_fn)]

use std::io;

mod backlog;
pub mod bad_blocks;
mod chunks;
mod fair;
pub mod faulty;
mod gate;
pub mod holes;
pub mod host;
mod join;
mod kernel;
pub mod latency;
pub mod lock_times;
pub mod memory;
mod nbd;
mod open;
mod opened;
mod options;
mod pace;
mod queue;
pub mod recording;
mod refused;
mod reminder;
pub mod reserve;
mod space;
pub mod span;
mod spec;
mod stream;
pub mod syscall;
mod turn;

pub use fair::FairQueue;
pub use gate::{LeaseGate, boottime_ms};
pub use join::Join;
pub use kernel::claim::Claim;
pub use kernel::{device, file, identity, inquiry, multipathd, nvme, path_state};
pub use luna_sys::AlignedBuf;
pub use nbd::connection::NbdQueue;
pub use nbd::fence::{client_fence, server_can_fence};
pub use nbd::wire;
pub use open::open;
pub use opened::Lun;
pub use options::{LunIdentity, OpenOptions, ResendHook};
pub use queue::{DataQueue, InlineQueue, Receivers, may_wait_for};
pub use refused::{has_refused_flush, is_export_read_only, server_instance};
pub use reminder::Reminder;
pub use reserve::{Reservation, WritePermit};
pub use space::{Parts, Shortage, given_back};
pub use spec::{LunSpec, explain_missing_path};
pub use stream::{Stream, is_again};
pub use turn::{Turn, Waiter};

/// The block size of everything above this crate; offsets and lengths of [`Disk`] calls are multiples of it. Only writes of file data, and
/// copies of them to another LUN, may be multiples of [`Geometry::block_bytes`] instead.
pub const BLOCK_BYTES: u64 = 4096;

/// An error of a LUN.
#[derive(Debug, thiserror::Error)]
pub enum LunError {
    /// A request failed at the LUN or on the way to it.
    #[error("{}{source}", error_prefix(op, *offset))]
    Io {
        /// The operation: `read`, `write`, `flush`, `discard`, `write zeroes`, `connect`, ...
        op: &'static str,
        /// The byte offset on the LUN (0 for operations without one).
        offset: u64,
        /// The error of the kernel or of the server.
        source: io::Error,
    },
    /// The LUN works, but must not be used in this way: read-only, not coherent, too small, fenced.
    #[error("{0}")]
    Refused(String),
    /// The server still executes a request that must end first. Try again.
    #[error("{0}")]
    Busy(String),
    /// The request was not sent, or not again after the target had answered that it failed. So nothing of it is in flight.
    #[error("{0}")]
    Unsent(String),
    /// The connection broke with this write in flight, and the server has since ended that connection. The write may have taken effect,
    /// but it cannot do so later.
    #[error("{0}")]
    Aborted(String),
    /// This host can no longer use the LUN. Requests that were in flight may or may not have taken effect.
    #[error("{0}")]
    Gone(String),
    /// An invalid argument: a malformed LUN string, or a request outside the LUN.
    #[error("{0}")]
    Usage(String),
}

/// The text before the cause in an error message. A connection and a flush have no offset.
fn error_prefix(op: &str, offset: u64) -> String {
    match op {
        "connect" => String::new(),
        "flush" => "flush failed: ".into(),
        _ => format!("{op} at byte {offset} failed: "),
    }
}

/// Whether a write was refused because its file or device is read-only at the moment.
pub fn is_write_protected(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EPERM | libc::EROFS | libc::EACCES))
}

/// The result type of this crate.
pub type Result<T> = std::result::Result<T, LunError>;

impl LunError {
    /// Makes a [`LunError::Io`].
    pub fn io(op: &'static str, offset: u64, source: impl Into<io::Error>) -> Self {
        Self::Io { op, offset, source: source.into() }
    }

    /// The errno to return to a program for this error.
    pub fn errno(&self) -> i32 {
        match self {
            Self::Io { source, .. } => source.raw_os_error().unwrap_or(libc::EIO),
            Self::Refused(_) => libc::EPERM,
            Self::Busy(_) => libc::EBUSY,
            Self::Unsent(_) | Self::Aborted(_) | Self::Gone(_) => libc::EIO,
            Self::Usage(_) => libc::EINVAL,
        }
    }

    /// Whether the target had no space for this request: its thin pool or its file system is full. Then the request has changed nothing, and
    /// succeeds when there is space. A flush is different: without space, data is lost that was accepted before.
    pub fn is_no_space(&self) -> bool {
        let Self::Io { op, source, .. } = self else { return false };
        *op != "flush" && matches!(source.raw_os_error(), Some(libc::ENOSPC | libc::EDQUOT))
    }

    /// Whether the target has said that it accepts no writes. A fence never looks like this: it is a reservation conflict, or a refused
    /// connection. Nor does a flush, which may have lost data whatever its error is.
    pub fn is_write_protected(&self) -> bool {
        self.cause_of_failed_write().is_some_and(is_write_protected)
    }

    /// Like [`Self::is_write_protected`], but includes the errors of a block device that have other causes too. The kernel reports DATA PROTECT
    /// as `EREMOTEIO`, a read-only NVMe range as `ENODATA`, and a protected namespace or backing file as `EIO`.
    pub(crate) fn may_be_write_protected(&self, disk: &dyn Disk) -> bool {
        match self.cause_of_failed_write().and_then(io::Error::raw_os_error) {
            Some(libc::EREMOTEIO | libc::ENODATA | libc::EIO) => disk.ends_failed_requests(),
            _ => self.is_write_protected(),
        }
    }

    fn cause_of_failed_write(&self) -> Option<&io::Error> {
        match self {
            Self::Io { op: "write" | "write zeroes" | "discard", source, .. } => Some(source),
            _ => None,
        }
    }

    /// Whether nothing of the request that failed can take effect later. Some or all of it may have taken effect already.
    pub fn is_over(&self) -> bool {
        self.is_no_space() || self.is_write_protected() || matches!(self, Self::Unsent(_) | Self::Aborted(_))
    }

    /// A copy of this error (`io::Error` has no `Clone`). One broken connection fails many requests.
    pub fn duplicate(&self) -> Self {
        match self {
            Self::Io { op, offset, source } => {
                let source = match source.raw_os_error() {
                    Some(code) => io::Error::from_raw_os_error(code),
                    None => io::Error::new(source.kind(), source.to_string()),
                };
                Self::Io { op, offset: *offset, source }
            }
            Self::Refused(text) => Self::Refused(text.clone()),
            Self::Busy(text) => Self::Busy(text.clone()),
            Self::Unsent(text) => Self::Unsent(text.clone()),
            Self::Aborted(text) => Self::Aborted(text.clone()),
            Self::Gone(text) => Self::Gone(text.clone()),
            Self::Usage(text) => Self::Usage(text.clone()),
        }
    }
}

/// The result of fencing a client of a LUN.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FenceOutcome {
    /// No request of the client takes effect from now on.
    Fenced,
    /// The target cannot fence this client. Use another fencing method.
    CannotFence(String),
    /// A request of the client may still be in flight inside the target, or the target did not reply. Repeat until the result is
    /// `Fenced`: neither an expired lease nor switching the client off ends such a request.
    MayStillRun(String),
}

/// Size and capabilities of a LUN, as the kernel or the server reports them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Geometry {
    /// Usable size in bytes, rounded down to a multiple of 4096.
    pub size_bytes: u64,
    /// Bytes: 512 to 4096. Offsets and lengths must be multiples of it. Two writes to different ones of these blocks do not disturb each
    /// other, whichever hosts send them.
    pub block_bytes: u32,
    /// The longest single request in bytes. This crate splits longer ones.
    pub max_io_bytes: u32,
    /// One request can force a write to stable storage (FUA). Otherwise such a write is followed by a flush of the whole cache.
    pub can_fua: bool,
    /// The target supports flush. A LUN without it can only be read.
    pub can_flush: bool,
    /// Discard frees space.
    pub can_trim: bool,
    /// Ranges can be zeroed without sending zeroes.
    pub can_write_zeroes: bool,
    /// All connections see each other's writes, and a flush on one covers the writes of all. Always true for local files.
    pub multi_conn: bool,
    /// Writes fail.
    pub read_only: bool,
}

impl Geometry {
    /// A writable disk of `size_bytes` with all capabilities, for memory and simulated disks.
    pub const fn able(size_bytes: u64) -> Self {
        Self {
            size_bytes,
            block_bytes: BLOCK_BYTES as u32,
            max_io_bytes: 32 << 20,
            can_fua: true,
            can_flush: true,
            can_trim: true,
            can_write_zeroes: true,
            multi_conn: true,
            read_only: false,
        }
    }
}

/// What a completed write guarantees.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// Visible to every reader; durable after the next flush.
    Plain,
    /// Force Unit Access: durable on completion.
    Fua,
}

/// Synchronous access to a LUN: the calling thread waits. Offsets and lengths are multiples of 4096.
pub trait Disk: Send + Sync {
    /// The current size and the capabilities.
    fn geometry(&self) -> Geometry;

    /// The LUN string for messages.
    fn describe(&self) -> String;

    /// Reads the current size of the LUN and returns it in bytes. From then on, requests may use all of it.
    ///
    /// `rescan`: the kernel or the server must read the size from the device again. `needed`: size of the volume in bytes; 0 keeps
    /// the last value, which is at first the size at open. A server that comes back with a smaller LUN is refused.
    fn refresh_size(&self, _rescan: bool, _needed: u64) -> Result<u64> {
        Ok(self.geometry().size_bytes)
    }

    /// Reads `buf.len()` bytes at `offset`.
    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<()>;

    /// Writes all of `buf` at `offset`.
    fn write_at(&self, buf: &[u8], offset: u64, durability: Durability) -> Result<()>;

    /// Like [`Disk::write_at`], but fails at once if the LUN has no space. For a caller with locks that others need.
    fn write_at_once(&self, buf: &[u8], offset: u64, durability: Durability) -> Result<()> {
        self.write_at(buf, offset, durability)
    }

    /// Writes `bufs` one after the other; they are contiguous on the LUN, from `offset`.
    fn write_vectored_at(&self, bufs: &[&[u8]], offset: u64, durability: Durability) -> Result<()> {
        let mut joined = Vec::with_capacity(bufs.iter().map(|part| part.len()).sum());
        for part in bufs {
            joined.extend_from_slice(part);
        }
        self.write_at(&joined, offset, durability)
    }

    /// Writes like [`Disk::write_vectored_at`], and makes durable the new data and all writes that completed before this call.
    ///
    /// A disk that repeats failed requests repeats both parts. Otherwise the data could be lost between them with the cache of a target.
    fn write_and_flush(&self, bufs: &[&[u8]], offset: u64) -> Result<()> {
        self.write_vectored_at(bufs, offset, Durability::Plain)?;
        self.flush()
    }

    /// The permanent error of this LUN, if there is one: then every further request fails.
    fn permanent_error(&self) -> Option<LunError> {
        None
    }

    /// Whether it is certain that no request submitted here can take effect later. An evicted host reports this to the others.
    fn is_drained(&self) -> bool {
        false
    }

    /// The longest interruption of the network to the target after which I/O certainly continues; `None` if there is no limit.
    fn max_outage(&self) -> Option<std::time::Duration> {
        None
    }

    /// How often the target may have lost completed writes that no flush had covered, of any host, since the LUN was opened. After a loss it
    /// grows at the latest with the next request. Always 0 for a target that does not show it.
    fn cache_losses(&self) -> u64 {
        0
    }

    /// Whether a failed request is over when its error is returned: it has taken effect by then, or it never will. Only then may the
    /// caller send a write again later.
    fn ends_failed_requests(&self) -> bool {
        false
    }

    /// Fences all other hosts that ever wrote to the LUN (see [`reserve`]). Only for a caller that has exclusive use of the volume.
    fn fence_others(&self) -> FenceOutcome {
        FenceOutcome::CannotFence(format!("{}: this host has no reservation on the LUN", self.describe()))
    }

    /// Whether recent requests of this kind completed faster than another thread wakes up. A flush counts as forced.
    fn is_quick(&self, _durability: Durability) -> bool {
        true
    }

    /// Makes all writes durable that completed before this call.
    fn flush(&self) -> Result<()>;

    /// Frees a range of any length. Its content is undefined afterwards.
    fn discard(&self, offset: u64, len: u64) -> Result<()>;

    /// Makes a range of any length read as zeroes. Writes zeroes if the LUN has no faster way.
    fn write_zeroes(&self, offset: u64, len: u64) -> Result<()>;

    /// Like [`Disk::write_zeroes`], and gives the range space on a thin LUN: later writes there succeed also when the LUN is full. Fails at once
    /// if it is full now.
    fn allocate(&self, offset: u64, len: u64) -> Result<()> {
        self.write_zeroes(offset, len)
    }

    /// Whether the target has no space now for a write of this host.
    fn is_full(&self) -> bool {
        false
    }

    /// Ends the requests that wait for space. [`span::Span`] sends them again, perhaps to another LUN.
    fn recall(&self) {}
}

/// Completion of a read. The bytes are in the receive buffer (no copy) and valid only during the call.
pub type ReadDone = Box<dyn FnOnce(Result<&[u8]>) + Send>;

/// Completion of a write or a flush.
pub type WriteDone = Box<dyn FnOnce(Result<()>) + Send>;

/// Fails if a request does not lie inside the LUN.
pub(crate) fn check_range(describe: impl FnOnce() -> String, size_bytes: u64, offset: u64, len: u64) -> Result<()> {
    match offset.checked_add(len) {
        Some(end) if end <= size_bytes => Ok(()),
        _ => Err(LunError::Usage(format!("{}: {len} bytes at byte {offset} lie outside the LUN of {size_bytes} bytes", describe()))),
    }
}
