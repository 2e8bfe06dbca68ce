//! Why a volume of format 0 cannot be read.

use luna_format::CheckError;
use luna_lun::LunError;

/// Why a volume or a file cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum Format0Error {
    /// The volume is in a state that only its own version of Luna can repair.
    #[error("{0}; repair it with `luna fsck -y` of the version that made the volume (commit 2fb06bb)")]
    NeedsRepair(String),
    /// Metadata is damaged.
    #[error(transparent)]
    Damaged(#[from] CheckError),
    /// The LUN cannot be read.
    #[error(transparent)]
    Lun(#[from] LunError),
}

pub(super) type Result<T> = std::result::Result<T, Format0Error>;
