//! Why a standalone mount failed. No advice here may assume that the LUN can be written.

use crate::error::NodeError;
use luna_journal::JournalError;
use luna_label::luns::LunsError;
use luna_label::superblock::SuperblockError;
use luna_lun::LunError;

/// How to get at a volume that needs a repair.
const REPAIR: &str = "use another snapshot, or make a writable copy of the LUN and repair it with 'luna fsck -y'";

/// Why a standalone mount failed.
#[derive(Debug, thiserror::Error)]
pub enum StandaloneError {
    /// Hosts are writing to the LUN.
    #[error(
        "the volume is in use ({0} just now), and a standalone mount cannot follow changes; mount a snapshot of the LUN instead, or join \
         the cluster with plain '-o ro' on a host that can write to the LUN"
    )]
    InUse(String),
    /// Not all LUNs of the volume were specified.
    #[error(
        "the volume is on {count} LUNs, and a standalone mount does not search for them, because it could mix a snapshot with the \
         original; specify the other LUNs of the same snapshot with '-o lun=LUN,lun=LUN' (missing: {missing})"
    )]
    UnnamedLuns {
        /// The number of LUNs.
        count: usize,
        /// The LUNs that were not specified.
        missing: String,
    },
    /// The LUNs are from different moments.
    #[error("{lun} is {age} than the other LUNs of the volume; specify only LUNs of the same snapshot")]
    MixedLuns {
        /// The LUN that differs.
        lun: String,
        /// `older` or `newer`.
        age: &'static str,
    },
    /// The volume has the repair mark.
    #[error("a repair of the volume is in progress or was interrupted, so its metadata may be inconsistent; {REPAIR}")]
    UnderRepair,
    /// A journal cannot be replayed.
    #[error("a journal is damaged, so files could be outdated or inconsistent ({0}); {REPAIR}")]
    DamagedJournal(String),
    /// The volume uses features that this release does not know.
    #[error("the volume uses feature level {level}, and this host supports up to {supported}; install a newer Luna on this host")]
    Level {
        /// The level of the volume.
        level: u32,
        /// The highest level of this release.
        supported: u32,
    },
    /// A failure that any mount can have.
    #[error(transparent)]
    Node(#[from] NodeError),
}

impl From<LunError> for StandaloneError {
    fn from(error: LunError) -> Self {
        Self::Node(error.into())
    }
}

impl From<SuperblockError> for StandaloneError {
    fn from(error: SuperblockError) -> Self {
        Self::Node(error.into())
    }
}

impl From<LunsError> for StandaloneError {
    fn from(error: LunsError) -> Self {
        match error {
            LunsError::Missing { count, missing } => Self::UnnamedLuns { count, missing },
            LunsError::Age { lun, age } => Self::MixedLuns { lun, age },
            other => Self::Node(other.into()),
        }
    }
}

impl From<JournalError> for StandaloneError {
    fn from(error: JournalError) -> Self {
        match error {
            JournalError::Lun { .. } => Self::Node(error.into()),
            JournalError::Damaged { slot, missing, later, .. } => {
                Self::DamagedJournal(format!("slot {slot}: record {missing} is invalid, but the later record {later} is valid [J01]"))
            }
            other => Self::DamagedJournal(other.to_string()),
        }
    }
}
