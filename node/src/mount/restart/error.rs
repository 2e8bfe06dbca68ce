//! Why a daemon refuses a restart. It keeps running in all these cases.

use crate::disks::error::AttachError;
use crate::error::NodeError;
use luna_fs::FsError;

/// The cause of a refusal, and what to do.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages explain the variants")]
pub enum RestartError {
    #[error("the feature level of the volume must be raised first; use the 'luna restart' of the new version, which does that")]
    Level,
    #[error("the new version {0}; migrate the VMs, unmount the volume, and mount it with that version")]
    Incompatible(String),
    #[error("the volume is being unmounted, or is no longer on its mount point")]
    Unmounted,
    #[error("the LUN is unreachable or full; see 'luna status'")]
    Lun,
    #[error("the LUN takes {0} ms per request, so I/O would pause for too long; try again when it is faster, or migrate the VMs")]
    SlowLun(u128),
    #[error("{0} has failed or does not respond; try again when 'luna status' no longer shows that")]
    OtherHost(String),
    #[error("the volume is frozen; try again after the thaw")]
    Frozen,
    #[error("data is moving between LUNs; try again when 'luna volume status' shows that it has finished")]
    Moving,
    #[error("process {0} is waiting for a file lock; try again when it has the lock, or stop it")]
    LockWaiter(u32),
    /// The next attempt may succeed.
    #[error("{0} did not finish in time; try again later")]
    Busy(&'static str),
    #[error("a new daemon could not open the volume: {0}")]
    Reopen(#[from] NodeError),
    #[error(transparent)]
    Attached(#[from] AttachError),
    #[error(transparent)]
    Fs(#[from] FsError),
    #[error(transparent)]
    System(#[from] std::io::Error),
}
