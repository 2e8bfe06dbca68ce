//! The errors of a resignature. Each says what to do before the command is run again.

use luna_format::CheckError;
use luna_journal::JournalError;
use luna_label::luns::LunsError;
use luna_label::superblock::SuperblockError;
use luna_lun::LunError;

/// Why a resignature stopped.
#[derive(Debug, thiserror::Error)]
pub enum ResignatureError {
    /// A read or write failed.
    #[error("{0}; run the command again when the cause is removed")]
    Lun(#[from] LunError),
    /// The superblock is not usable.
    #[error(transparent)]
    Superblock(#[from] SuperblockError),
    /// The map is not usable.
    #[error(transparent)]
    Luns(#[from] LunsError),
    /// A journal was not replayed.
    #[error("{0}; repair the volume with 'luna fsck -y', then run the command again")]
    Journal(#[from] JournalError),
    /// A block that says where the other metadata is has been damaged.
    #[error("{0}; repair the volume with 'luna fsck -y', then run the command again")]
    Damaged(#[from] CheckError),
    /// A LUN was given that the interrupted command did not have.
    #[error("{0} is not one of the LUNs with which the interrupted resignature began, or is given twice")]
    Foreign(String),
    /// A LUN of the interrupted command was not given.
    #[error("LUN {0} of the volume is missing; give the same LUNs as to the interrupted resignature")]
    Missing(usize),
}
