//! The parameters of one write request, without its data.

use crate::file::blocks_of;
use crate::file::open::losses::KnownWriteLosses;
use crate::file::open::privileges::Privileges;
use crate::file::pages::PageUse;
use luna_format::BLOCK_U64;
use luna_lun::Durability;

/// Offsets and lengths of direct transfers are multiples of this, as on a local file system.
pub(crate) const SECTOR: u64 = 512;

/// Flags of a write, besides offset and data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteOptions {
    /// A write-back of mapped pages, not a write(2).
    pub is_writeback: bool,
    /// The write must clear set-ID bits (unprivileged user).
    pub kill_priv: bool,
    /// The write is durable when it returns (RWF_DSYNC), even if the handle was opened without O_SYNC.
    pub sync: bool,
    /// The handle has O_DIRECT now, which fcntl(2) may have set after open(2).
    pub direct: bool,
    /// Whether the handle has O_APPEND now, since fcntl(2) can change the flag. With `None`, the flag from open(2) applies.
    pub append: Option<bool>,
}

/// The bytes that were added to the data of a write, to fill its first and last blocks (`partial.rs`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::file) struct Padding {
    pub(in crate::file) head_bytes: u16,
    /// Includes the next stretch of a log (`log_ahead.rs`).
    pub(in crate::file) tail_bytes: u32,
    /// Some of them were copied from a shared block.
    pub(in crate::file) is_inherited: bool,
}

/// The flags of a write and of its handle together.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::file) struct WriteRequest {
    pub(in crate::file) offset: u64,
    pub(in crate::file) len: u32,
    /// That of the handle through which an application writes.
    pub(in crate::file) known_losses: Option<KnownWriteLosses>,
    pub(in crate::file) append: bool,
    pub(in crate::file) sync: bool,
    pub(in crate::file) direct: bool,
    /// See [`WriteOptions::direct`]. The locks and the page cache follow the flag of open(2).
    pub(in crate::file) is_direct_now: bool,
    /// The handle has been used for fsync(2), as that of a VM or a container is, and that of an import is not.
    pub(in crate::file) is_from_flusher: bool,
    pub(in crate::file) is_writeback: bool,
    pub(in crate::file) kill_priv: bool,
    /// The write repeats one that has removed no privileges. The file may have been given some since.
    pub(in crate::file) is_redo: bool,
    /// Overwriting allocated blocks needs only CW, so several hosts can do it at the same time.
    pub(in crate::file) allows_concurrent_writers: bool,
    /// The write covers whole sectors of the LUN, which can be smaller than file system blocks. The LUN preserves the rest of the block.
    pub(in crate::file) has_whole_sectors: bool,
    /// The write covers whole sectors of a guest, so the lock of a block is enough to fill the rest of it.
    pub(in crate::file) is_sector_aligned: bool,
    pub(in crate::file) padding: Padding,
    /// The data and its mapping become durable before the reply, although the application has not asked for that (`write_through.rs`).
    pub(in crate::file) writes_through: bool,
    /// Data past the end of the file is discarded.
    pub(in crate::file) keeps_size: bool,
    /// The write must not be batched, because the transaction of its batch failed or because the caller is waiting for it.
    pub(in crate::file) unbatched: bool,
    /// The file is attached as a block device on this host.
    pub(in crate::file) is_attached: bool,
    /// The write consists of zeroes, and must not allocate blocks for them (`zeroes.rs`).
    pub(in crate::file) is_sparse: bool,
}

impl WriteRequest {
    /// Whether the write covers whole blocks at a known offset. The offset of an append is not known yet.
    pub(in crate::file) fn has_whole_blocks(&self) -> bool {
        !self.append && (self.offset | u64::from(self.len)).is_multiple_of(BLOCK_U64)
    }

    /// Which privileges of a file the write removes. As on other file systems, a write through a mapping removes none.
    pub(in crate::file) fn removes(&self, privileges: Privileges) -> Privileges {
        if self.is_writeback || self.is_redo { Privileges::NONE } else { privileges.lost_to_writer(self.kill_priv) }
    }

    /// Whether the write leaves these privileges of a file as they are.
    pub(in crate::file) fn keeps(&self, privileges: Privileges) -> bool {
        self.removes(privileges) == Privileges::NONE
    }

    /// Whether the write needs no read-modify-write.
    pub(in crate::file) fn is_whole(&self) -> bool {
        self.has_whole_sectors || self.has_whole_blocks()
    }

    /// The offset after the last byte of the write.
    pub(in crate::file) fn end(&self) -> u64 {
        self.offset + u64::from(self.len)
    }

    /// The offset of the first byte of its data, including the padding.
    pub(in crate::file) fn padded_offset(&self) -> u64 {
        self.offset - u64::from(self.padding.head_bytes)
    }

    /// The first block of the write, and the block after its last one, including the padding.
    pub(in crate::file) fn blocks(&self) -> (u64, u64) {
        blocks_of(self.offset, u64::from(self.len) + u64::from(self.padding.tail_bytes))
    }

    /// The block after the last one that the write touches.
    pub(in crate::file) fn end_block(&self) -> u64 {
        let (_, end) = self.blocks();
        end
    }

    pub(in crate::file) fn page_use(&self) -> PageUse {
        if self.is_writeback { PageUse::WriteBack } else { PageUse::None }
    }

    pub(in crate::file) fn durability(&self) -> Durability {
        if self.sync || self.writes_through { Durability::Fua } else { Durability::Plain }
    }

    /// Like [`Self::durability`], for an allocating write. Synchronous ones share a flush instead.
    pub(in crate::file) fn durability_of_new_blocks(&self) -> Durability {
        if self.writes_through || self.padding.is_inherited { Durability::Fua } else { Durability::Plain }
    }
}
