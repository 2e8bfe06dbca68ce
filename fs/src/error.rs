//! The reasons why an operation stops, and the errno of each error.
//!
//! - [`Stop`] says what an operation needs before it can restart: a lock, a block, journal space.
//! - [`FsError`] is an error for the application that made the call.

use luna_dlm::{Mode, Name};
use luna_format::{BlockNo, CheckError, Kind};
use luna_lun::LunError;

/// What an operation lacks in a quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuotaShortfall {
    /// The address of the quota.
    pub quota: BlockNo,
    /// What neither this slot nor the quota itself has left. Other slots may have it.
    pub missing: luna_format::quota::Amount,
}

/// Why an operation returned without a result.
#[derive(Debug)]
pub enum Stop {
    /// The operation failed.
    Error(FsError),
    /// The operation needs this lock in this mode.
    Lock(Name, Mode),
    /// The operation needs this metadata block in the cache.
    Block(Fetch),
    /// The journal is full. Write back, then restart.
    Journal,
    /// No free blocks are known. Survey all groups, then restart.
    Full,
    /// This slot's grant is too small, and the quota cannot refill it. Collect the grants of other slots, then restart.
    Quota(QuotaShortfall),
    /// This host is frozen, for `luna freeze` or a restart. Wait for the thaw, then restart.
    ChangesBlocked,
    /// The operation needs a free segment for metadata, or the rest of the first segment of a group. Zero it under the lock of the group, then
    /// restart.
    Zero {
        /// First block.
        start: BlockNo,
        /// Length in blocks.
        len: u64,
    },
}

/// A request to read a metadata block, and what its header must contain.
#[derive(Clone, Copy, Debug)]
pub struct Fetch {
    /// Address of the block.
    pub block: BlockNo,
    /// Expected kind.
    pub kind: Kind,
    /// Expected owner.
    pub owner: u64,
    /// The lock that protects the block.
    pub lock: Name,
}

impl From<FsError> for Stop {
    fn from(e: FsError) -> Self {
        Self::Error(e)
    }
}

impl From<CheckError> for Stop {
    fn from(e: CheckError) -> Self {
        Self::Error(FsError::Corrupt(e))
    }
}

/// Result of an operation, or of a part of it.
pub type Step<T> = Result<T, Stop>;

/// Errors of file system operations.
#[derive(Debug, thiserror::Error)]
pub enum FsError {
    /// ENOENT.
    #[error("no such file or directory")]
    NotFound,
    /// EEXIST.
    #[error("file exists")]
    Exists,
    /// ENOTDIR.
    #[error("not a directory")]
    NotDir,
    /// EISDIR.
    #[error("is a directory")]
    IsDir,
    /// EXDEV.
    #[error("the directory has another quota")]
    OtherQuota,
    /// ENOTEMPTY.
    #[error("directory not empty")]
    NotEmpty,
    /// ENOSPC.
    #[error("no space left on the volume")]
    NoSpace,
    /// ENOSPC for a caller that cannot wait. Others release their locks and try again (`volume::retention`).
    #[error("the space of a deleted image is still being freed; try again")]
    SpaceComing,
    /// EFBIG.
    #[error("file too large")]
    TooBig,
    /// ENAMETOOLONG.
    #[error("name longer than 255 bytes")]
    NameTooLong,
    /// EINVAL.
    #[error("invalid argument: {0}")]
    Invalid(&'static str),
    /// EPERM.
    #[error("operation not permitted")]
    Permission,
    /// EACCES.
    #[error("permission denied")]
    Access,
    /// EMLINK.
    #[error("too many links")]
    TooManyLinks,
    /// ENODATA.
    #[error("no such attribute")]
    NoAttribute,
    /// ERANGE.
    #[error("buffer too small")]
    Range,
    /// ENXIO.
    #[error("no data or hole beyond this offset")]
    NoSuchOffset,
    /// EOPNOTSUPP.
    #[error("not supported: {0}")]
    NotSupported(&'static str),
    /// ESTALE: the inode was freed.
    #[error("the file was removed")]
    Stale,
    /// EBADF.
    #[error("not an open file handle")]
    BadHandle,
    /// EBUSY.
    #[error("a process has the file open")]
    Busy,
    /// EAGAIN.
    #[error("resource temporarily unavailable")]
    WouldBlock,
    /// EDEADLK.
    #[error("would deadlock")]
    Deadlock,
    /// EINTR.
    #[error("interrupted")]
    Interrupted,
    /// EIO: a metadata block is damaged.
    #[error("{0}")]
    Corrupt(#[from] CheckError),
    /// EIO: the structure of a file or directory is damaged.
    #[error("inode {ino}: {what} [F01]")]
    Damaged {
        /// Inode number.
        ino: u64,
        /// The damage.
        what: &'static str,
    },
    /// EIO: the LUN failed. ENOSPC: it is full, so that QEMU pauses the guest.
    #[error("{0}")]
    Lun(#[from] luna_lun::LunError),
    /// EIO: data that was buffered could not be written.
    #[error("previously written data was lost; see the log for the cause")]
    Lost,
    /// EIO: the file has the mark [`luna_format::attribute::LOST_WRITES`].
    #[error("the file is marked as damaged; 'luna status' says what to do")]
    Incomplete,
    /// EIO: this host has withdrawn.
    #[error("this host has withdrawn from the volume: {0}; unmount and mount again")]
    Withdrawn(String),
    /// EROFS. Applications such as losetup(8) retry read-only after this error, but not after EPERM.
    #[error("a snapshot is read-only; clone it to get a writable image")]
    ReadOnly,
}

impl FsError {
    /// Whether a thin-provisioned LUN rejected the request for lack of space. The request had no effect, and the volume itself may have
    /// free blocks.
    pub(crate) fn is_lun_full(&self) -> bool {
        matches!(self, Self::Lun(error) if error.is_no_space())
    }

    /// Whether this host has lost the volume, as opposed to one request having failed.
    pub(crate) fn is_loss_of_volume(&self) -> bool {
        match self {
            Self::Withdrawn(_) | Self::Lun(LunError::Gone(_) | LunError::Refused(_) | LunError::Aborted(_) | LunError::Unsent(_)) => true,
            // A target rejects the requests of a fenced host with one of these.
            Self::Lun(error) => matches!(error.errno(), libc::EBADE | libc::EPERM),
            _ => false,
        }
    }

    /// The error for a change that depends on earlier data of the same file, which the full LUN cannot accept.
    pub(crate) fn data_without_space() -> Self {
        Self::Lun(LunError::io("write", 0, std::io::Error::from_raw_os_error(libc::ENOSPC)))
    }

    /// The error for a change that arrives after a forced unmount.
    pub(crate) fn ended() -> Self {
        Self::Withdrawn("the file system is unmounted".into())
    }

    /// Returns the errno for applications.
    pub fn errno(&self) -> i32 {
        match self {
            Self::NotFound => libc::ENOENT,
            Self::Exists => libc::EEXIST,
            Self::NotDir => libc::ENOTDIR,
            Self::IsDir => libc::EISDIR,
            Self::OtherQuota => libc::EXDEV,
            Self::NotEmpty => libc::ENOTEMPTY,
            Self::NoSpace | Self::SpaceComing => libc::ENOSPC,
            Self::TooBig => libc::EFBIG,
            Self::NameTooLong => libc::ENAMETOOLONG,
            Self::Invalid(_) => libc::EINVAL,
            Self::Permission => libc::EPERM,
            Self::Access => libc::EACCES,
            Self::TooManyLinks => libc::EMLINK,
            Self::NoAttribute => libc::ENODATA,
            Self::Range => libc::ERANGE,
            Self::NoSuchOffset => libc::ENXIO,
            Self::NotSupported(_) => libc::EOPNOTSUPP,
            Self::Stale => libc::ESTALE,
            Self::BadHandle => libc::EBADF,
            Self::Busy => libc::EBUSY,
            Self::WouldBlock => libc::EAGAIN,
            Self::Deadlock => libc::EDEADLK,
            Self::Interrupted => libc::EINTR,
            Self::ReadOnly => libc::EROFS,
            Self::Lun(_) if self.is_lun_full() => libc::ENOSPC,
            Self::Corrupt(_) | Self::Damaged { .. } | Self::Lun(_) | Self::Lost | Self::Incomplete | Self::Withdrawn(_) => libc::EIO,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use luna_lun::LunError;

    /// QEMU pauses a guest after ENOSPC. After any other error, most guests make their file systems read-only.
    #[test]
    fn a_write_without_space_is_no_failed_disk() {
        for (op, found, errno) in [
            ("write", libc::ENOSPC, libc::ENOSPC),
            ("write", libc::EDQUOT, libc::ENOSPC),
            ("write", libc::EREMOTEIO, libc::EIO),
            // it has lost data that was accepted before
            ("flush", libc::ENOSPC, libc::EIO),
        ] {
            let error = LunError::io(op, 0, std::io::Error::from_raw_os_error(found));
            assert_eq!(FsError::from(error).errno(), errno, "{op}, {found}");
        }
    }
}
