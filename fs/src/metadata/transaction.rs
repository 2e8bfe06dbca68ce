//! A transaction: the changes that one operation makes to metadata.
//!
//! An operation is a function `fn(&mut Tx) -> Step<T>`. It reads blocks from the cache and changes copies of them. It
//! runs under the metadata mutex, so it sees one consistent state, does no I/O and never waits. If a lock or a block is
//! missing, it returns a [`Stop`]. `volume::run` then drops the copies, gets what is missing, and restarts the
//! operation. If the operation returns `Ok`, all copies become one journal transaction.
//!
//! Invariants:
//! - A block is read only with its lock in CR or stronger, and changed only with EX (R2).
//! - Before an inode is changed, it gets the time of the last data write. Otherwise the change, for example a new mode, would hide that
//!   the data is newer, and a backup would skip the file.
//! - The version of a block grows with each transaction (R2, R5). A new metadata block starts above the version floor
//!   of its group. Otherwise replay could prefer an image from an earlier use of the address.

use crate::error::{Fetch, FsError, Step, Stop};
use crate::metadata::cache::MetadataCache;
use crate::metadata::reserve::MetaUse;
use crate::metadata::{change_time, lock_names, shared_node};
use luna_dlm::{Mode, Name};
use luna_format::inode::{Extent, Inode};
use luna_format::superblock::Superblock;
use luna_format::{Block, BlockNo, HEADER_BYTES, Ino, Kind};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Range;

/// A block that the transaction has changed.
#[derive(Debug)]
pub struct Staged {
    /// New content. The header is written at commit.
    pub block: Box<Block>,
    /// Kind for the header.
    pub kind: Kind,
    /// Owner for the header: an inode or a group.
    pub owner: u64,
    /// The lock that protects the block.
    pub lock: Name,
    /// Version of the block before this transaction.
    pub base: u64,
}

/// A data block that must have its content on the LUN before the transaction that allocates it commits (`alloc::filled_block`).
pub(crate) struct BlockToFill {
    pub(crate) block: BlockNo,
    pub(crate) content: Box<Block>,
}

/// Long operations end a transaction once it has changed this many blocks. The limit is soft: the last step may exceed it.
pub const MAX_CHANGED_BLOCKS: usize = 48;

/// The last block of a deadlist that a sweep must read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SweepLimit {
    pub(crate) block: BlockNo,
    /// The limit is valid only for a version with this `own_from`.
    pub(crate) own_from: u32,
}

/// What a committed transaction has changed, for the caches of open files and for the reaper.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// The logical blocks `start..end` are no longer where they were.
    Unmapped {
        /// The file.
        ino: Ino,
        /// First logical block.
        start: u64,
        /// End, exclusive.
        end: u64,
    },
    /// Where these blocks are from now on. So open files need not read the mapping again.
    Mapped {
        /// The file.
        ino: Ino,
        /// The blocks and their location.
        extent: Extent,
    },
    /// The deadlist of this version has nothing to free after a certain block.
    SweepLimit {
        /// The version.
        ino: Ino,
        /// That block. `None`: the whole list must be read.
        limit: Option<SweepLimit>,
    },
    /// Attributes or size of this inode changed.
    Inode(Ino),
    /// Like `Inode`: the file lost a name and still has others.
    Unlinked(Ino),
    /// Of the fields that `file` caches, only the size changed.
    Size {
        /// The file.
        ino: Ino,
        /// New size in bytes.
        size: u64,
    },
    /// An inode has a new writer epoch.
    WriterEpoch,
    /// The inode lost its last name. The reaper may free it when no host has it open.
    Orphan(Ino),
    /// The inode was freed.
    Freed(Ino),
    /// A disk image lost its last name, or its content was retained before a truncation.
    ImageDeleted {
        /// Its path below the root of the volume.
        path: Vec<u8>,
        /// Its size.
        bytes: u64,
        /// How it was lost.
        cause: luna_format::retained::Cause,
    },
}

/// Locks that an operation holds, with their modes.
pub type LockModes = BTreeMap<Name, Mode>;

/// One run of an operation.
pub struct Tx<'a> {
    /// Layout of the volume.
    pub sb: &'a Superblock,
    /// Identity of the volume.
    pub volume: luna_format::VolumeId,
    /// Time of the operation in nanoseconds since 1970. All changes of the operation use it.
    pub now_ns: i64,
    /// Slot of this host.
    pub slot: luna_format::Slot,
    /// The metadata cache. Operations use the methods of `Tx`; only the allocator uses the cache and its hints
    /// directly.
    pub meta: &'a mut MetadataCache,
    locks: &'a LockModes,
    /// See `Volume::pending_mtime`.
    pending_mtime: &'a dyn Fn(Ino) -> i64,
    /// Where the buffered appends of a file end, which the size in its inode does not include yet; 0 if it has none.
    pub(crate) appended_size: &'a dyn Fn(Ino) -> u64,
    /// The current writer epoch.
    pub(crate) writer_epoch: u32,
    /// The operation only improves the layout, so it fails rather than cost a retained image.
    pub(crate) is_optional: bool,
    pub(crate) staged: BTreeMap<BlockNo, Staged>,
    pub(crate) freed: Vec<(BlockNo, u64, bool)>,
    /// Segments that held data and have become free.
    pub(crate) emptied: Vec<Range<BlockNo>>,
    pub(crate) typed_segments: Vec<BlockNo>,
    pub(crate) effects: Vec<Effect>,
    /// See [`Tx::reveal_data`].
    pub(crate) reveals_data: bool,
    /// No application has been told of these changes, or will be before they are durable. So an fsync need not wait for them.
    pub(crate) is_unacknowledged: bool,
    /// The transaction wants space, so it fails if a quota is used up.
    pub(crate) obeys_quotas: bool,
    /// Decides which reserves of metadata blocks the transaction may use.
    pub(crate) meta_use: MetaUse,
    /// An earlier run found no free blocks, and all groups were surveyed since. So [`Stop::Full`] means that the volume is full.
    pub(crate) has_surveyed: bool,
    /// A quota that the transaction removes; 0: none.
    pub(crate) removed_quota: BlockNo,
    /// Locks that were requested but are not needed after all. The driver releases them.
    pub(crate) unneeded: Vec<Name>,
    /// If the operation stops because a block is missing, the driver may read these with it. The operation has their locks.
    pub(crate) ahead: Vec<Fetch>,
    /// Instead of committing this run, the driver writes the block and runs the operation again.
    pub(crate) block_to_fill: Option<BlockToFill>,
    /// The block that the driver has written for the previous run. It is still free.
    pub(crate) filled_block: Option<BlockNo>,
}

impl<'a> Tx<'a> {
    /// A transaction without changes. `lock_modes` are the locks that the operation holds. `pending_mtime` returns the time of the newest
    /// data write to a file that is not stored in the inode yet; 0: none.
    pub fn new(
        sb: &'a Superblock,
        volume: luna_format::VolumeId,
        slot: luna_format::Slot,
        now_ns: i64,
        meta: &'a mut MetadataCache,
        lock_modes: &'a LockModes,
        pending_mtime: &'a dyn Fn(Ino) -> i64,
    ) -> Self {
        Self {
            sb,
            volume,
            now_ns,
            slot,
            meta,
            locks: lock_modes,
            pending_mtime,
            appended_size: &|_| 0,
            writer_epoch: 0,
            is_optional: false,
            staged: BTreeMap::new(),
            freed: Vec::new(),
            emptied: Vec::new(),
            typed_segments: Vec::new(),
            effects: Vec::new(),
            reveals_data: false,
            is_unacknowledged: false,
            obeys_quotas: false,
            meta_use: MetaUse::Growth,
            has_surveyed: false,
            removed_quota: 0,
            unneeded: Vec::new(),
            ahead: Vec::new(),
            block_to_fill: None,
            filled_block: None,
        }
    }

    /// Stops the operation unless it holds the lock in this mode.
    pub fn need(&self, name: Name, mode: Mode) -> Step<()> {
        match self.locks.get(&name) {
            Some(held) if held.covers(mode) => Ok(()),
            _ => Err(Stop::Lock(name, mode)),
        }
    }

    /// Whether the operation holds the lock in this mode.
    pub fn has(&self, name: &Name, mode: Mode) -> bool {
        self.locks.get(name).is_some_and(|held| held.covers(mode))
    }

    /// Allocation groups that the operation holds in EX, in ascending order.
    pub fn own_groups(&self) -> Vec<u64> {
        let all = self.locks.range(lock_names::group(0)..=lock_names::group(u64::MAX));
        all.filter(|(_, m)| m.covers(Mode::Ex)).filter_map(|(n, _)| lock_names::split(n).map(|(_, ag)| ag)).collect()
    }

    /// A free segment becomes a data or metadata segment. After the commit it no longer counts as zeroed.
    pub(crate) fn note_segment_typed(&mut self, start: BlockNo) {
        self.typed_segments.push(start);
    }

    /// Reads a metadata block. Needs CR, because every change needs EX. Without a lock, requests PR.
    pub fn read(&mut self, f: Fetch) -> Step<&Block> {
        if !self.has(&f.lock, Mode::Cr) {
            return Err(Stop::Lock(f.lock, Mode::Pr));
        }
        if self.staged.contains_key(&f.block) {
            let s = &self.staged[&f.block];
            return if s.kind == f.kind && s.owner == f.owner { Ok(&s.block) } else { Err(wrong(&f, s.kind)) };
        }
        let Some(cached) = self.meta.peek(f.block) else { return Err(Stop::Block(f)) };
        let is_expected = cached.kind == f.kind && cached.image.header().owner == f.owner;
        if !self.meta.is_usable(cached, &f) {
            return Err(Stop::Block(f));
        }
        if !is_expected {
            return Err(wrong(&f, cached.kind));
        }
        self.meta.get(f.block).map(|cached| &*cached.image).ok_or(Stop::Block(f))
    }

    /// Reads a node to which the extent tree of `ino` leads. If it is inherited, other versions can then read it from the cache.
    pub(crate) fn read_tree_node(&mut self, ino: Ino, f: Fetch) -> Step<&Block> {
        // The tree of an inode that this transaction has changed may never be committed.
        if !self.staged.contains_key(&ino) && self.meta.peek(f.block).is_some_and(|cached| cached.lock == f.lock) {
            shared_node::offer(self.meta, ino, f.block);
        }
        self.read(f)
    }

    /// Returns a metadata block for changing. Needs EX.
    pub fn change(&mut self, f: Fetch) -> Step<&mut Block> {
        self.need(f.lock, Mode::Ex)?;
        self.read(f)?;
        let now = self.now_ns;
        let pending_mtime = self.pending_mtime;
        let slot = match self.staged.entry(f.block) {
            Entry::Occupied(o) => o.into_mut(),
            Entry::Vacant(v) => {
                let Some(c) = self.meta.get(f.block) else { return Err(Stop::Block(f)) };
                let base = c.image.header().version;
                let mut block = Box::new(Block::clone(&c.image));
                if f.kind == Kind::Inode
                    && let Some(i) = block.view_mut::<Inode>(HEADER_BYTES)
                {
                    change_time::store_mtime(i, pending_mtime(f.block), now);
                }
                v.insert(Staged { block, kind: f.kind, owner: f.owner, lock: f.lock, base })
            }
        };
        Ok(&mut slot.block)
    }

    /// Returns a new metadata block of zeroes at a newly allocated address. `floor` is the version floor of its group.
    pub fn create(&mut self, f: Fetch, floor: u64) -> Step<&mut Block> {
        self.need(f.lock, Mode::Ex)?;
        let before = self.staged.get(&f.block).map_or(0, |s| s.base);
        let fresh = Staged { block: Box::new(Block::zeroed()), kind: f.kind, owner: f.owner, lock: f.lock, base: before.max(floor) };
        self.staged.insert(f.block, fresh);
        Ok(&mut self.staged.get_mut(&f.block).ok_or(FsError::Invalid("block missing in the transaction"))?.block)
    }

    /// Drops the changes of a block, because the transaction has freed it.
    pub fn unstage(&mut self, block: BlockNo) {
        self.staged.remove(&block);
    }

    /// Returns the version of a block including this transaction. The allocator raises the version floor of the group
    /// to it when the block is freed.
    pub fn version_of(&mut self, block: BlockNo) -> u64 {
        self.staged.get(&block).map(|s| s.base + 1).or_else(|| self.meta.get(block).map(|c| c.image.header().version)).unwrap_or(0)
    }

    /// Blocks that this transaction frees. They must not be reused until it is durable.
    pub fn note_freed(&mut self, start: BlockNo, len: u64, is_data: bool) {
        self.freed.push((start, len, is_data));
    }

    /// How many blocks it has freed so far.
    pub(crate) fn freed_blocks(&self) -> u64 {
        self.freed.iter().map(|(_, len, _)| len).sum()
    }

    /// Reports a change to the rest of the host after the commit.
    pub fn effect(&mut self, e: Effect) {
        self.effects.push(e);
    }

    /// After this transaction, a read may return file data that was written to the LUN without FUA and that no read has returned before.
    /// The journal makes this data durable first (rule R9). Otherwise a power failure could leave the transaction without the data, and
    /// reads would return the old content of the blocks, perhaps of a removed file.
    ///
    /// A file that becomes longer is noticed at the commit.
    pub fn reveal_data(&mut self) {
        self.reveals_data = true;
    }

    /// Number of blocks changed so far.
    pub fn changed(&self) -> usize {
        self.staged.len()
    }
}

fn wrong(f: &Fetch, found: Kind) -> Stop {
    // As after a read from the LUN: the inode was freed, and its block has another use now.
    if f.kind == Kind::Inode && found != Kind::Inode || matches!(f.kind, Kind::Quota | Kind::Grant) {
        return FsError::Stale.into();
    }
    luna_format::CheckError::Kind { block: f.block, expected: f.kind, found: found as u16 }.into()
}
