//! What a repair tells its caller: each change that it has made, and why it stopped.

use luna_format::BlockNo;
use luna_journal::JournalError;
use luna_label::copies::CopiesError;
use luna_lun::LunError;

use crate::check::{Code, FsckError, Place};

/// One repair that was made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Did {
    /// Code of the finding that it repairs.
    pub code: Code,
    /// What was repaired.
    pub place: Place,
    /// What was changed.
    pub text: String,
    /// What was lost, if anything.
    pub lost: Option<String>,
}

impl Did {
    pub(super) fn new(code: Code, place: Place, text: impl Into<String>) -> Self {
        Self { code, place, text: text.into(), lost: None }
    }

    pub(super) fn lost(code: Code, place: Place, text: impl Into<String>, lost: impl Into<String>) -> Self {
        Self { lost: Some(lost.into()), ..Self::new(code, place, text) }
    }
}

impl std::fmt::Display for Did {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} repaired {}: {}", self.code, self.place, self.text)?;
        if let Some(lost) = &self.lost {
            write!(f, "; lost: {lost}")?;
        }
        Ok(())
    }
}

/// What a repair knows about files that are gone without a trace.
#[derive(Clone, Copy, Debug, Default)]
pub struct Losses {
    /// Whether metadata in the groups was destroyed, which may have included inodes.
    pub has_lost_metadata: bool,
    /// Data blocks that were in use, belonged to no surviving file, and were freed.
    pub ownerless_blocks: u64,
    /// Groups that had lost their bitmap, so that their data without an owner cannot be counted.
    pub uncounted_groups: u64,
}

/// Why a repair stopped.
#[derive(Debug, thiserror::Error)]
pub enum RepairError {
    /// The volume cannot be checked.
    #[error(transparent)]
    Check(#[from] FsckError),
    /// A read or write failed.
    #[error("the repair stopped; run it again when the cause is removed: {0}")]
    Lun(#[from] LunError),
    /// A block cannot be read.
    #[error("cannot read block {block} ({why}); copy the failing LUN to a working one, and repair the copy [B09]")]
    Unreadable {
        /// Address of the block.
        block: BlockNo,
        /// The error of the LUN.
        why: String,
    },
    /// A block has a newer format.
    #[error("block {block} was written by a newer luna ({why}); repair the volume with that version [B07]")]
    Newer {
        /// Address of the block.
        block: BlockNo,
        /// What is newer.
        why: String,
    },
    /// A journal was not replayed or created.
    #[error("the repair stopped; run it again when the cause is removed: {0}")]
    Journal(#[from] JournalError),
    /// There is no free block for a new tree node.
    #[error("the volume has no free blocks to rebuild a tree; only journals and slots were changed")]
    NoSpace,
}

impl From<CopiesError> for RepairError {
    fn from(error: CopiesError) -> Self {
        match error {
            CopiesError::Superblock(error) => Self::Check(error.into()),
            CopiesError::Lun(error) => Self::Lun(error),
        }
    }
}
