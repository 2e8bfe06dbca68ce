//! Loads what a transfer needs to know about a file: size, layout, and the blocks of a range.
//!
//! Invariant: the result is stored in the open inode before the metadata mutex is released. So no transaction can change it in between.

use crate::error::{FsError, Step};
use crate::file::extent_cache::Coverage;
use crate::file::io::FileIo;
use crate::file::open::open_inode::OpenInode;
use crate::file::open::privileges::Privileges;
use crate::file::pages::InodeAccess;
use crate::file::qos::limit::Limit;
use crate::metadata::extent::{self, Run, RunKind};
use crate::metadata::inode;
use crate::metadata::rule::Rule;
use crate::metadata::transaction::Tx;
use crate::metadata::version::Version;
use crate::volume::Wait;
use luna_format::BLOCK_U64;
use luna_format::inode::{FLAG_SWEEP, Layout, MAX_SIZE, S_IFMT, S_IFREG};
use luna_format::tree::LEAF_EXTENTS;
use std::ops::Range;
use std::sync::atomic::Ordering;

/// Runs read per transaction: those of one leaf of the extent tree, and of the next one if the range continues there.
const MAX_RUNS: usize = 768;

/// What to read of the extents of a file.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Load {
    /// The range.
    Range,
    /// The range and what lies around it, which costs nothing more to read.
    Around,
    /// What one transaction reads from the beginning of the range on.
    Part,
    /// From the beginning of the range to the end of that leaf.
    RestOfLeaf,
}

/// A range of a file and its blocks.
#[derive(Debug)]
pub(crate) struct FileMapping {
    /// File size in bytes.
    pub(crate) size: u64,
    /// The data, if it is in the inode. May be shorter than `size`: the rest is zero.
    pub(crate) inline: Option<Vec<u8>>,
    /// The file has no blocks: its data is in the inode, or it has none.
    pub(crate) is_inline: bool,
    /// What a write may have to remove.
    pub(crate) privileges: Privileges,
    /// The runs of the range.
    pub(crate) coverage: Coverage,
}

impl FileMapping {
    /// The runs of the range, in order.
    pub(crate) fn runs(&self) -> Vec<Run> {
        self.coverage.runs()
    }

    /// Whether the whole range can be written without an allocation.
    pub(in crate::file) fn is_allocated(&self) -> bool {
        self.coverage != Coverage::Unknown && self.runs().iter().all(|r| r.kind.write_target().is_some())
    }
}

impl FileIo {
    /// The mapping of blocks `start..end` (not empty), if it is cached. Never waits.
    pub(crate) fn cached_mapping(inode: &OpenInode, start: u64, end: u64) -> Option<FileMapping> {
        let v = inode.cache.read();
        if !v.loaded || v.is_inline {
            return None;
        }
        let coverage = v.extents.lookup(start, end);
        (coverage != Coverage::Unknown).then_some(FileMapping {
            size: v.size,
            inline: None,
            is_inline: false,
            privileges: v.privileges,
            coverage,
        })
    }

    /// The mapping of blocks `start..end` (not empty). Reads the metadata if it is not cached, so it may wait for the disk, but not for
    /// another host. On a FUSE thread that must not wait it returns `WouldBlock`.
    pub(crate) fn map_range(&self, inode: &OpenInode, access: &InodeAccess, start: u64, end: u64) -> Result<FileMapping, FsError> {
        if let Some(mapping) = Self::cached_mapping(inode, start, end) {
            return Ok(mapping);
        }
        let mapping = self.load_mapping(inode, access, (start, end), Load::Around)?;
        if mapping.coverage == Coverage::Unknown { self.load_mapping(inode, access, (start, end), Load::Range) } else { Ok(mapping) }
    }

    /// Like [`Self::map_range`], from block `start` on, as far as one transaction reads: at least one block.
    pub(in crate::file) fn map_from(&self, inode: &OpenInode, access: &InodeAccess, start: u64) -> Result<FileMapping, FsError> {
        self.load_mapping(inode, access, (start, (MAX_SIZE / BLOCK_U64).max(start + 1)), Load::Part)
    }

    /// Like [`Self::map_from`], without reading ahead.
    pub(in crate::file) fn map_rest_of_leaf(&self, inode: &OpenInode, access: &InodeAccess, start: u64) -> Result<FileMapping, FsError> {
        self.load_mapping(inode, access, (start, start + 1), Load::RestOfLeaf)
    }

    fn load_mapping(&self, inode: &OpenInode, access: &InodeAccess, (start, end): (u64, u64), load: Load) -> Result<FileMapping, FsError> {
        // Without `Wait::Yes`, an operation gives up after a few reads, which a long range or a thrashing cache exceeds. It needs no other lock.
        let wait = if luna_sys::lane::is_lane() { Wait::No } else { Wait::Yes };
        let ran = self.transact(inode, access, wait, |tx| {
            let i = inode::get(tx, inode.ino)?;
            if i.mode & S_IFMT != S_IFREG {
                return Err(FsError::Invalid("not a regular file").into());
            }
            inode.must_sweep.fetch_or(i.flags & FLAG_SWEEP != 0, Ordering::AcqRel);
            let privileges = Privileges::of(tx, inode.ino, &i)?;
            // On a standalone mount, a limit would slow down a restore, and could not be lifted.
            if !self.volume.is_read_only() {
                inode.limiter.set(Limit::of(tx, inode.ino, &i)?);
            }
            let inline = match Layout::from_u8(i.layout) {
                Some(Layout::Inline) => Some(inode::body(tx, inode.ino)?[..i.inline_len as usize].to_vec()),
                _ => None,
            };
            let blocks = i.has_extents();
            let mut v = inode.cache.write();
            if !v.has_family || !self.disabled.contains(Rule::RefreshCachedOwnership) {
                v.extents.writable_from = Version::of(inode.ino, &i).writable_from();
            }
            v.loaded = true;
            v.size = i.size;
            v.is_inline = !blocks;
            v.privileges = privileges;
            v.has_family = i.family != 0;
            drop(v);
            let coverage = match blocks {
                true => self.load_runs_into_cache(tx, inode, start..end, load)?,
                false => Coverage::One(Run { logical: start, len: end - start, kind: RunKind::Hole }),
            };
            Ok(FileMapping { size: i.size, inline, is_inline: !blocks, privileges, coverage })
        })?;
        self.inodes.trim_extent_caches_briefly();
        ran.map(|(mapping, _)| mapping).ok_or(FsError::WouldBlock)
    }

    fn load_runs_into_cache(&self, tx: &mut Tx<'_>, inode: &OpenInode, blocks: Range<u64>, load: Load) -> Step<Coverage> {
        let cached = || inode.cache.read().extents.lookup(blocks.start, blocks.end);
        // After a snapshot, only the fields of the inode were missing.
        if let Some(coverage) = matches!(load, Load::Range | Load::Around).then(cached).filter(|coverage| *coverage != Coverage::Unknown) {
            return Ok(coverage);
        }
        let is_warming = load == Load::Around && inode.cache.read().extents.wants_neighbors();
        let neighbors = if is_warming { extent::expect_neighbors(tx, inode.ino, blocks.start)? } else { Vec::new() };
        let (from, to) = match load {
            Load::Around => extent::leaf_around(tx, inode.ino, blocks.start)?,
            Load::RestOfLeaf => extent::leaf_around(tx, inode.ino, blocks.start).map(|(_, leaf_end)| (blocks.start, leaf_end))?,
            Load::Range | Load::Part => (blocks.start, blocks.end),
        };
        let stored = read_runs(tx, inode, from..to.max(blocks.end), load == Load::Part)?;
        for block in neighbors.into_iter().filter(|block| !(from..to).contains(block) && *block < MAX_SIZE / BLOCK_U64) {
            // A damaged neighbor fails only the I/O that needs it.
            let _ = load_neighbor(tx, inode, block);
        }
        let mut cache = inode.cache.write();
        cache.extents.insert(&stored);
        match load {
            Load::Part | Load::RestOfLeaf => {
                return Ok(Coverage::Many(stored.iter().map(|run| run.seen_by(cache.extents.writable_from)).collect()));
            }
            Load::Around => cache.extents.note_miss(from..to.max(blocks.end)),
            Load::Range => {}
        }
        // This is looked up before the lock is released, because another thread may evict it.
        Ok(cache.extents.lookup(blocks.start, blocks.end))
    }
}

fn read_runs(tx: &mut Tx<'_>, inode: &OpenInode, blocks: Range<u64>, is_scan: bool) -> Step<Vec<extent::StoredRun>> {
    let mut stored = Vec::with_capacity(LEAF_EXTENTS);
    extent::walk(tx, inode.ino, blocks, is_scan, |run| {
        stored.push(run);
        stored.len() < MAX_RUNS
    })?;
    Ok(stored)
}

/// Caches the leaf of this logical block.
fn load_neighbor(tx: &mut Tx<'_>, inode: &OpenInode, block: u64) -> Step<()> {
    let is_missing = inode.cache.read().extents.lookup(block, block + 1) == Coverage::Unknown;
    if is_missing {
        let (from, to) = extent::leaf_around(tx, inode.ino, block)?;
        let stored = read_runs(tx, inode, from..to, false)?;
        inode.cache.write().extents.insert(&stored);
    }
    Ok(())
}
