//! Cluster-wide file locks for applications: `fcntl` (the owner is a process), open-file-description (the owner is a
//! file handle) and `flock`.
//!
//! The master of the file's lock name keeps the table ([`RangeTables`]). Every host remembers its granted ranges and reports
//! them to the new master when the members change. The locks of a failed host stay valid until it is recovered, because
//! a process there may still write. The file system uses [`PosixClient`].
//!
//! Invariant: two owners never hold overlapping ranges in one space of one name, unless both are shared. Waiting
//! requests are tried in order, but a new request that conflicts with no *held* range is granted immediately, as on one
//! Linux host. `fcntl` and open-file-description locks conflict with each other; `flock` has its own space.
//! The file system does not use that space: its FUSE library does not say which kind a process requested. So all its locks
//! use [`Space::Range`] and conflict with each other.
//!
//! Limits:
//! - Deadlocks across several files are not detected.
//! - An owner has an exclusive lock and requests a shared lock on a larger range. The master grants it, but the reply is
//!   lost in a change of members. If the repeated request is then refused because of the added part, the process believes
//!   that it still has the exclusive lock, but other hosts may already read there.

mod client;
mod range;

use serde::{Deserialize, Serialize};

pub use self::client::{PosixClient, PosixRequester, Token};
pub use self::range::{RangeTables, RequestId};

/// Locks conflict only within one space.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Space {
    /// `fcntl` and open-file-description locks.
    Range,
    /// `flock` locks, always on whole files.
    Flock,
}

/// A lock owner: a process or file handle on one host, as FUSE numbers them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Owner {
    /// The slot of the host.
    pub slot: u16,
    /// The number from FUSE.
    pub id: u64,
}

/// A held or requested range.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct PosixLock {
    /// The kind of lock.
    pub space: Space,
    /// The owner.
    pub owner: Owner,
    /// First byte.
    pub start: u64,
    /// Last byte, inclusive. `u64::MAX` means up to the end of the file, even if it grows.
    pub end: u64,
    /// Exclusive if true, otherwise shared.
    pub write: bool,
    /// Process ID on its own host. Used only for the reply to `getlk`.
    pub pid: u32,
}

impl PosixLock {
    /// The whole file, as `flock` locks it.
    #[must_use]
    pub const fn flock(owner: Owner, write: bool, pid: u32) -> Self {
        Self { space: Space::Flock, owner, start: 0, end: u64::MAX, write, pid }
    }

    const fn overlaps(&self, start: u64, end: u64) -> bool {
        self.start <= end && start <= self.end
    }

    fn conflicts(&self, other: &Self) -> bool {
        self.space == other.space && self.owner != other.owner && (self.write || other.write) && self.overlaps(other.start, other.end)
    }
}

/// An operation on byte ranges.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Op {
    /// Locks the range. Replaces what the owner has there.
    Set {
        /// The range.
        lock: PosixLock,
        /// Wait for the range (`F_SETLKW`) instead of returning `WouldBlock`.
        wait: bool,
    },
    /// Unlocks a range.
    Unset {
        /// The kind of lock.
        space: Space,
        /// The owner.
        owner: Owner,
        /// First byte.
        start: u64,
        /// Last byte, inclusive.
        end: u64,
    },
    /// Returns the first lock that conflicts with this range.
    Get(PosixLock),
}

impl Op {
    /// Unlocks all ranges of the owner in the space.
    #[must_use]
    pub const fn release_owner(space: Space, owner: Owner) -> Self {
        Self::Unset { space, owner, start: 0, end: u64::MAX }
    }
}

/// Why an operation failed. Each error maps to one errno.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
pub enum PosixError {
    /// EAGAIN.
    #[error("the range is locked by another owner")]
    WouldBlock,
    /// EINTR.
    #[error("waiting for the lock was interrupted")]
    Interrupted,
    /// EDEADLK.
    #[error("waiting for this lock would cause a deadlock")]
    Deadlock,
    /// ENOLCK.
    #[error("too many locks on one file")]
    NoLocks,
    /// EINVAL.
    #[error("the range ends before it starts")]
    Invalid,
    /// EIO.
    #[error("this host no longer uses the volume (it was evicted, or a write failed); its locks are lost; unmount and mount again")]
    Withdrawn,
}

/// The result of an operation: for `Get` the first conflicting lock, otherwise `None`.
pub type PosixResult = Result<Option<PosixLock>, PosixError>;
