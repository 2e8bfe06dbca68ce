//! Errors of attached images. Each message includes its cause, because it is sent over the control socket as one line.

use luna_control::reply::{Failure, FailureKind};
use luna_dlm::posix::PosixError;
use luna_fs::error::FsError;
use luna_sys::mapper::MapperError;
use std::io;
use std::path::PathBuf;

/// Why an image could not be attached, remapped or detached.
#[derive(Debug, thiserror::Error)]
pub enum AttachError {
    /// A device-mapper operation failed.
    #[error(transparent)]
    Mapper(#[from] MapperError),
    /// The image's extents could not be read or pinned.
    #[error(transparent)]
    Fs(#[from] FsError),
    /// The image could not be opened on the volume.
    #[error("cannot {action} {path}: {cause}")]
    Image {
        /// The operation, as a verb.
        action: &'static str,
        /// The image, relative to the mount point.
        path: String,
        /// The file system's error.
        cause: FsError,
    },
    /// A system call on a file or device failed.
    #[error("cannot {action} {}: {cause}", path.display())]
    Io {
        /// The operation, as a verb.
        action: &'static str,
        /// The file or device.
        path: PathBuf,
        /// The kernel's error.
        cause: io::Error,
    },
    /// The loop device could not be set up. `luna demo` matches this message.
    #[error("cannot make a loop device: {0}")]
    LoopSetup(io::Error),
    /// The kernel lacks a system call.
    #[error("cannot make a loop device: this kernel lacks open_tree(2), and attaching needs Linux 5.8; use the image file itself")]
    OldKernel,
    /// The helper process that sets up the loop device could not be started.
    #[error("cannot start the helper process for the loop device: {0}")]
    HelperSpawn(io::Error),
    /// The helper process failed with this message.
    #[error("{0}")]
    Helper(String),
    /// sysfs reports no size for the new loop device.
    #[error("cannot determine the size of the loop device")]
    LoopSize,
    /// This path no longer refers to the image.
    #[error("{} was renamed or replaced; try again", .0.display())]
    Renamed(PathBuf),
    /// The image with this path has size 0.
    #[error("{0} is empty; set its size first: truncate -s SIZE FILE")]
    Empty(String),
    /// The image does not end at a sector boundary.
    #[error("the size of {path} is {size}, not a multiple of {sector_bytes}; round it up first: truncate -s %4096 FILE")]
    UnalignedSize {
        /// The image, relative to the mount point.
        path: String,
        /// Its size in bytes.
        size: u64,
        /// The sector size of the LUN.
        sector_bytes: u32,
    },
    /// A step of this device did not finish in time.
    #[error("{} is waiting for another host or for the LUN; try again", .0.display())]
    Busy(PathBuf),
    /// The device is open.
    #[error("{}, the device of {path}, is in use; stop the process that has it open", device.display())]
    InUse {
        /// The device node.
        device: PathBuf,
        /// The image, relative to the mount point.
        path: String,
    },
    /// A stale device has the name that the new device needs.
    #[error("{} from an earlier mount still exists; stop the process that has it open", device.display())]
    StaleDevice {
        /// The device node.
        device: PathBuf,
        /// Why it could not be removed.
        cause: io::Error,
    },
    /// An unrelated device has this name.
    #[error("another device is already named {0}; remove it")]
    NameTaken(String),
    /// The caller requires FUSE bypass, which is unavailable for this reason.
    #[error("{0}")]
    NoBypass(String),
    /// A concurrent command has detached the image, or is doing so.
    #[error("the image is being detached; try again")]
    Detaching,
    /// Somebody on the named host holds a lock that conflicts with `--lock`.
    #[error("the image is in use on {0}, by a VM, a process or a locked attachment; stop it or run 'luna detach IMAGE' there")]
    Locked(String),
    /// The lock of `--lock` could not be requested.
    #[error("cannot lock the image: {0}")]
    Lock(PosixError),
    /// A new user of an existing device has not accepted the risk of its mode.
    #[error("the image is already attached with --bypass-writes; add that option too, or detach the image first")]
    BypassesWrites,
    /// The image is a snapshot.
    #[error("snapshots cannot be attached; use the file itself, or attach a clone of it ('luna clone')")]
    Snapshot,
    /// The image is immutable or append-only.
    #[error("the image is immutable or append-only; clear the flag with 'chattr -ia', or attach a clone of it ('luna clone')")]
    Protected,
    /// The image is not attached.
    #[error("{}", luna_control::command::NOT_ATTACHED)]
    NotAttached,
    /// The host is still joining the cluster.
    #[error("this host is not a member yet; try again")]
    NotMember,
    /// The FUSE mount does not exist yet.
    #[error("the volume is not mounted yet; try again")]
    NotMounted,
    /// The FUSE mount no longer exists.
    #[error("the volume was unmounted")]
    Unmounted,
    /// The mount does not allow writes.
    #[error("the volume is mounted read-only")]
    ReadOnly,
    /// The watcher thread could not be started. The cause is in the log.
    #[error("cannot start a thread")]
    NoWatcher,
    /// The errors of a command that acts on several images.
    #[error("{}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))]
    Several(Vec<AttachError>),
}

impl AttachError {
    /// The daemon's reply.
    pub(crate) fn line(self) -> String {
        Failure { error: self.to_string(), kind: self.kind() }.line()
    }

    fn kind(&self) -> Option<FailureKind> {
        match self {
            Self::Locked(_) => Some(FailureKind::Locked),
            Self::InUse { .. } => Some(FailureKind::InUse),
            Self::NotAttached => Some(FailureKind::NotAttached),
            Self::Busy(_) | Self::Detaching | Self::Renamed(_) | Self::NotMember | Self::NotMounted => Some(FailureKind::Busy),
            Self::Several(errors) => errors.first()?.kind(),
            _ => None,
        }
    }
}
