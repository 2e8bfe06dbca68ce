//! The parameters of one write, without its data: where it comes from, how it is aligned, and how durable it must be.

use crate::file::blocks_of;
use crate::file::open::losses::KnownWriteLosses;
use crate::file::open::privileges::Privileges;
use crate::file::pages::PageUse;
use luna_format::BLOCK_U64;
use luna_lun::Durability;

/// Offsets and lengths of direct transfers are multiples of this, as on a local file system.
pub(crate) const SECTOR: u64 = 512;

/// The flags that the kernel sends with a write.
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

/// How a handle was opened. The locks and the page cache follow open(2), whatever fcntl(2) has changed since.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::file) enum Opened {
    /// With O_DIRECT, as by a VM with `cache=none`.
    Direct,
    /// Without O_DIRECT, but it cannot read, so it has no use for the page cache.
    WriteOnly,
    ReadWrite,
}

/// Which writes of a handle may get their reply before their data is on the LUN (`appends.rs`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::file) enum Buffering {
    /// The handle has O_DIRECT or O_SYNC.
    Never,
    /// Only writes at the end of the file. The handle has been used for fsync(2), so it may belong to a running guest.
    Appends,
    /// Also ascending writes into holes, as an import sends them.
    AppendsAndHoles,
}

/// Whether a write clears the set-user-ID and set-group-ID bits of its file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::file) enum SetIdBits {
    Keep,
    Clear,
}

/// What a write(2) knows about its handle.
#[derive(Clone, Copy, Debug)]
pub(in crate::file) struct Handle {
    pub(in crate::file) opened: Opened,
    pub(in crate::file) buffering: Buffering,
    pub(in crate::file) set_id_bits: SetIdBits,
    /// If the file has lost buffered data since, the write fails.
    pub(in crate::file) known_losses: KnownWriteLosses,
}

/// Where a write comes from.
#[derive(Clone, Copy, Debug)]
pub(in crate::file) enum Origin {
    /// A write(2), as from QEMU.
    Application(Handle),
    /// A write(2) to an image that is attached as a block device on this host (`guest.rs`).
    Attachment(Handle),
    /// A direct write of whole sectors of zeroes to an attached image. It must not allocate blocks (`zeroes.rs`).
    AttachmentZeroes(Handle),
    /// The kernel writes back pages that an application has changed through a mapping.
    MappedPages(Opened),
    /// Zeroes for a block that a discard covers only in part.
    Discard { is_attached: bool },
    /// A resumed mount repeats a write that the previous daemon had acknowledged.
    Redo,
    /// The daemon itself writes, for example during a copy, and waits for the result.
    Daemon,
}

/// The largest unit of which the offset and the length of a write are multiples.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::file) enum Alignment {
    /// The write has O_APPEND, so its offset is the size that the file has under the exclusive I/O lock.
    Append,
    /// The rest of its blocks must be read and rewritten under the exclusive I/O lock.
    Bytes,
    /// Sectors of 512 bytes, on a LUN with larger ones. The rest of a block is read and rewritten under the lock of that block.
    GuestSectors,
    /// The LUN itself preserves the rest of a block that has been written before.
    LunSectors,
    Blocks,
}

/// What must have happened before the reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::file) enum Persistence {
    /// The data may be in a volatile cache, and its mapping in memory, until the next fsync.
    Cached,
    /// The data and its mapping are durable, because the application has asked for that.
    Sync,
    /// The data and its mapping are durable, because a flush will probably follow (`write_through.rs`).
    WriteThrough,
}

/// Whether an allocating write may share its transactions with other writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::file) enum Batching {
    Allowed,
    /// The transaction of its batch has failed, or its caller is waiting for it.
    Alone,
}

/// The bytes that were added to the data of a write, to fill its first and last blocks (`partial.rs`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::file) struct Padding {
    pub(in crate::file) head_bytes: u16,
    /// Includes the next stretch of a log (`log_ahead.rs`).
    pub(in crate::file) tail_bytes: u32,
    /// Some of the bytes were copied from a shared block.
    pub(in crate::file) is_inherited: bool,
}

/// One write.
#[derive(Clone, Copy, Debug)]
pub(in crate::file) struct WriteRequest {
    pub(in crate::file) offset: u64,
    pub(in crate::file) len: u32,
    pub(in crate::file) origin: Origin,
    pub(in crate::file) alignment: Alignment,
    pub(in crate::file) persistence: Persistence,
    pub(in crate::file) batching: Batching,
    pub(in crate::file) padding: Padding,
}

impl Origin {
    fn handle(&self) -> Option<&Handle> {
        match self {
            Self::Application(handle) | Self::Attachment(handle) | Self::AttachmentZeroes(handle) => Some(handle),
            Self::MappedPages(_) | Self::Discard { .. } | Self::Redo | Self::Daemon => None,
        }
    }

    pub(in crate::file) fn is_attached(&self) -> bool {
        matches!(self, Self::Attachment(_) | Self::AttachmentZeroes(_) | Self::Discard { is_attached: true })
    }

    pub(in crate::file) fn is_mapped_pages(&self) -> bool {
        matches!(self, Self::MappedPages(_))
    }

    /// Whether the write behaves like one with O_DIRECT.
    pub(in crate::file) fn is_direct(&self) -> bool {
        match self {
            Self::Application(handle) | Self::Attachment(handle) | Self::AttachmentZeroes(handle) => handle.opened == Opened::Direct,
            Self::MappedPages(opened) => *opened == Opened::Direct,
            Self::Discard { .. } | Self::Redo => true,
            Self::Daemon => false,
        }
    }

    /// Whether an overwrite needs the inode lock only in CW, so that several hosts can write at the same time.
    pub(in crate::file) fn allows_concurrent_writers(&self) -> bool {
        match self {
            Self::Application(handle) | Self::Attachment(handle) | Self::AttachmentZeroes(handle) => handle.opened != Opened::ReadWrite,
            Self::Discard { .. } => true,
            Self::MappedPages(_) | Self::Redo | Self::Daemon => false,
        }
    }

    /// Whether data past the end of the file is dropped, instead of extending the file.
    pub(in crate::file) fn keeps_size(&self) -> bool {
        matches!(self, Self::MappedPages(_) | Self::Discard { .. })
    }

    pub(in crate::file) fn buffering(&self) -> Buffering {
        self.handle().map_or(Buffering::Never, |handle| handle.buffering)
    }

    pub(in crate::file) fn known_losses(&self) -> Option<KnownWriteLosses> {
        self.handle().map(|handle| handle.known_losses)
    }
}

impl Alignment {
    fn of(origin: &Origin, offset: u64, len: u32, lun_sector_bytes: u64) -> Self {
        let bits = offset | u64::from(len);
        if bits.is_multiple_of(BLOCK_U64) {
            Self::Blocks
        } else if !bits.is_multiple_of(SECTOR) || matches!(origin, Origin::MappedPages(_) | Origin::Daemon) {
            Self::Bytes
        } else if bits.is_multiple_of(lun_sector_bytes) {
            Self::LunSectors
        } else if origin.is_attached() {
            // With FUSE bypass, the kernel overwrites blocks without their locks.
            Self::Bytes
        } else {
            Self::GuestSectors
        }
    }

    /// Whether blocks that have been written before can be overwritten without reading them.
    pub(in crate::file) fn overwrites_in_place(self) -> bool {
        matches!(self, Self::LunSectors | Self::Blocks)
    }

    /// Whether the write can run beside other writes to its file, under the shared I/O lock.
    pub(in crate::file) fn has_sectors(self) -> bool {
        matches!(self, Self::GuestSectors | Self::LunSectors | Self::Blocks)
    }
}

impl WriteRequest {
    /// A write at a known offset that need not be durable.
    pub(in crate::file) fn new(origin: Origin, offset: u64, len: u32, lun_sector_bytes: u64) -> Self {
        Self {
            offset,
            len,
            origin,
            alignment: Alignment::of(&origin, offset, len, lun_sector_bytes),
            persistence: Persistence::Cached,
            batching: if matches!(origin, Origin::Daemon) { Batching::Alone } else { Batching::Allowed },
            padding: Padding::default(),
        }
    }

    /// A part of this write. Writes are divided only at the boundaries of blocks or of the LUN's sectors, so it is aligned at least as well.
    pub(in crate::file) fn part(&self, offset: u64, len: u32) -> Self {
        let alignment = match self.alignment {
            Alignment::Append => Alignment::Append,
            _ if (offset | u64::from(len)).is_multiple_of(BLOCK_U64) => Alignment::Blocks,
            Alignment::Blocks => Alignment::LunSectors,
            unchanged => unchanged,
        };
        Self { offset, len, alignment, ..*self }
    }

    pub(in crate::file) fn is_append(&self) -> bool {
        self.alignment == Alignment::Append
    }

    pub(in crate::file) fn is_sync(&self) -> bool {
        self.persistence == Persistence::Sync
    }

    pub(in crate::file) fn writes_through(&self) -> bool {
        self.persistence == Persistence::WriteThrough
    }

    /// Which privileges of a file the write removes.
    pub(in crate::file) fn removes(&self, privileges: Privileges) -> Privileges {
        match self.origin {
            // As on other file systems, a write through a mapping removes none. A repeated write has removed none the first time, and the file
            // may have been given some since.
            Origin::MappedPages(_) | Origin::Redo => Privileges::NONE,
            _ => privileges.lost_to_writer(self.origin.handle().is_some_and(|handle| handle.set_id_bits == SetIdBits::Clear)),
        }
    }

    /// Whether the write leaves these privileges of a file as they are.
    pub(in crate::file) fn keeps(&self, privileges: Privileges) -> bool {
        self.removes(privileges) == Privileges::NONE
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
        if self.origin.is_mapped_pages() { PageUse::WriteBack } else { PageUse::None }
    }

    pub(in crate::file) fn durability(&self) -> Durability {
        if self.persistence == Persistence::Cached { Durability::Plain } else { Durability::Fua }
    }

    /// Like [`Self::durability`], for an allocating write. Synchronous ones share a flush instead.
    pub(in crate::file) fn durability_of_new_blocks(&self) -> Durability {
        if self.writes_through() || self.padding.is_inherited { Durability::Fua } else { Durability::Plain }
    }
}
