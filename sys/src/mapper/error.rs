//! Errors of device-mapper operations.
//!
//! Each message includes its cause, because it is sent over the control socket as one line. The cause is therefore not also the error's
//! `source`, which would print it twice.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

/// Why a device-mapper operation failed.
#[derive(Debug, thiserror::Error)]
pub enum MapperError {
    /// An ioctl on a device failed.
    #[error("cannot {action} the device {name}: {cause}")]
    Ioctl {
        /// The operation, as a verb.
        action: &'static str,
        /// The name of the device.
        name: String,
        /// The kernel's error.
        cause: io::Error,
    },
    /// `DM_TABLE_LOAD` failed.
    #[error("cannot load a table for {name}: {cause}{}", module_hint(*.module))]
    TableLoad {
        /// The name of the device.
        name: String,
        /// The optional kernel module that the table needs.
        module: Option<&'static str>,
        /// The kernel's error.
        cause: io::Error,
    },
    /// `mknod` failed.
    #[error("cannot create {}: {cause}", path.display())]
    DeviceNode {
        /// The device node.
        path: PathBuf,
        /// The kernel's error.
        cause: io::Error,
    },
    /// The block devices could not be listed.
    #[error("cannot read /sys/class/block: {0}")]
    Sysfs(io::Error),
    /// The thread that stops a device could not be started.
    #[error("cannot start a thread: {0}")]
    Spawn(io::Error),
    /// A device could not be suspended within this time.
    #[error("its in-flight I/O did not complete within {} s", .0.as_secs())]
    DrainTimeout(Duration),
    /// A stale device could not be stopped, so its writes may still reach the LUN.
    #[error("cannot stop {}, which a previous daemon left behind: {cause}", path.display())]
    Stale {
        /// The device node.
        path: PathBuf,
        /// Why it could not be stopped.
        cause: Box<MapperError>,
    },
    /// A table is longer than the kernel allows.
    #[error("the table of {name} would have {segments} segments, but the kernel allows at most {limit}")]
    TooManySegments {
        /// The name of the device.
        name: String,
        /// The length of the table.
        segments: usize,
        /// The kernel's limit.
        limit: usize,
    },
    /// A different device has the requested name.
    #[error("the device {name} already exists with a different table, and cannot be removed: {cause}")]
    NameInUse {
        /// The name of the device.
        name: String,
        /// Why it could not be removed.
        cause: io::Error,
    },
    /// `DM_TABLE_LOAD` failed with `EBUSY` for the device with this name.
    #[error("cannot create the device {0}: the LUN is mounted, or another process has opened it exclusively")]
    LunBusy(String),
    /// The device with this name disappeared while it was being set up.
    #[error("the device {0} was removed")]
    Removed(String),
    /// An error that needs no further context.
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl MapperError {
    /// A conversion for `map_err`.
    pub(super) fn ioctl(action: &'static str, name: &str) -> impl Fn(io::Error) -> Self + Copy {
        move |cause| Self::Ioctl { action, name: name.to_owned(), cause }
    }
}

fn module_hint(module: Option<&str>) -> String {
    module.map_or_default(|module| format!("; check that the kernel has the module {module}"))
}
