//! What a program asks for with one write, apart from the data.

use crate::file::blocks_of;
use crate::file::pages::PageUse;
use luna_format::BLOCK_U64;
use luna_lun::Durability;

/// Offsets and lengths of direct transfers are multiples of this, as on a local file system.
pub(crate) const SECTOR: u64 = 512;

/// Flags of a write, besides offset and data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteOptions {
    /// A write-back of mapped pages, not a write(2).
    pub page: bool,
    /// The write must clear set-id bits and capabilities (unprivileged user).
    pub kill: bool,
    /// It is durable when it returns (RWF_DSYNC), also if the handle was opened without O_SYNC.
    pub sync: bool,
    /// Whether the handle has O_APPEND at this moment: fcntl(2) can change it. `None`: as it was opened.
    pub append: Option<bool>,
}

/// The flags of a write and of its handle together.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct WriteRequest {
    pub(super) offset: u64,
    pub(super) len: u32,
    pub(super) append: bool,
    pub(super) sync: bool,
    pub(super) direct: bool,
    pub(super) page: bool,
    pub(super) kill: bool,
    /// Overwriting allocated blocks needs only CW, so several hosts can do it at the same time.
    pub(super) shared: bool,
    /// Whole blocks of the LUN, which can be smaller than those of the file system. Then the LUN keeps the rest of a block.
    pub(super) has_whole_sectors: bool,
    /// Not together with other writes: their transaction has failed, or the caller waits for this one.
    pub(super) alone: bool,
}

impl WriteRequest {
    /// Whether it has whole blocks, at an offset that is known.
    pub(super) fn has_whole_blocks(&self) -> bool {
        !self.append && (self.offset | u64::from(self.len)).is_multiple_of(BLOCK_U64)
    }

    /// Whether the LUN can write it without a read.
    pub(super) fn is_whole(&self) -> bool {
        self.has_whole_sectors || self.has_whole_blocks()
    }

    /// First and last + 1 block.
    pub(super) fn blocks(&self) -> (u64, u64) {
        blocks_of(self.offset, u64::from(self.len))
    }

    pub(super) fn page_use(&self) -> PageUse {
        if self.page { PageUse::WriteBack } else { PageUse::None }
    }

    pub(super) fn durability(&self) -> Durability {
        if self.sync { Durability::Forced } else { Durability::Plain }
    }
}
