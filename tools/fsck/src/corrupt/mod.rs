//! Damages a clean volume on purpose, to test `fsck`. It is built only for the tests.
//!
//! `table.rs` has for each code the function that makes its damage, and the other codes that may appear with it.
//!
//! Invariants: a function makes exactly one damage. It seals the changed blocks again, unless the seal is the damage, so the check finds
//! nothing else. All choices depend only on the seed. The caller ensures that no host has the volume mounted.

mod blocks;
mod cluster;
mod dirs;
mod files;
mod groups;
mod quotas;
mod table;
mod versions;

use crate::check::Code;
use luna_format::dir::{DirentHead, entries};
use luna_format::inode::{BODY_AT, Inode, Layout, S_IFDIR, S_IFMT, S_IFREG};
use luna_format::superblock::Superblock;
use luna_format::tree::{ENTRIES_AT, Entry, NodeHeader};
use luna_format::{BLOCK_U64, Block, BlockNo, HEADER_BYTES, Ino, Kind, Slot, Stamp, VolumeId, seal};
use luna_label::superblock::SuperblockError;
use luna_lun::{Disk, Durability, LunError};
use std::collections::VecDeque;
use std::sync::Arc;

/// Number of names to read before an object to damage is chosen.
const MAX_NAMES: usize = 20_000;

/// Makes one damage. Returns what was damaged, or `None` if the volume has no suitable object.
pub type Inject = fn(&mut Injector) -> Result<Option<String>, InjectError>;

/// Whether and how the damage of a code can be made on a clean volume.
#[derive(Clone, Copy)]
pub enum Injection {
    /// By this function. The codes in the list may appear too.
    Made(Inject, &'static [Code]),
    /// It cannot be made, for this reason.
    Cannot(&'static str),
}

/// Why the damage was not made, or only partly.
#[derive(Debug, thiserror::Error)]
pub enum InjectError {
    /// No superblock was read.
    #[error(transparent)]
    Super(#[from] SuperblockError),
    /// A read or write failed.
    #[error(transparent)]
    Lun(#[from] LunError),
    /// A journal was not written.
    #[error(transparent)]
    Journal(#[from] luna_journal::JournalError),
    /// The damage of this code cannot be made.
    #[error("{0} cannot be made: {1}")]
    Cannot(Code, &'static str),
    /// The volume has no suitable object.
    #[error("the volume has no object that {0} can damage; create files, directories, links and attributes first")]
    NoTarget(Code),
}

/// Makes the damage of `code` on the volume of `disk`. Returns what was damaged.
pub fn run(disk: Arc<dyn Disk>, code: Code, seed: u64) -> Result<String, InjectError> {
    match code.injection() {
        Injection::Cannot(why) => Err(InjectError::Cannot(code, why)),
        Injection::Made(make, _) => {
            let mut w = Injector::new(disk, seed)?;
            let text = make(&mut w)?.ok_or(InjectError::NoTarget(code))?;
            w.disk.flush()?;
            Ok(text)
        }
    }
}

/// A directory entry and its inode.
#[derive(Clone, Copy, Debug)]
pub struct NamedInode {
    pub(crate) dir: Ino,
    pub(crate) ino: Ino,
    pub(crate) inode: Inode,
}

impl NamedInode {
    fn has_type_and_layout(&self, kind: u32, layout: Layout) -> bool {
        self.inode.mode & S_IFMT == kind && self.inode.layout == layout as u8
    }

    /// Whether it is a file with one name that shares no blocks: damage to it affects no other file.
    fn is_single_file(&self, layout: Layout) -> bool {
        self.has_type_and_layout(S_IFREG, layout) && self.inode.nlink == 1 && self.inode.family == 0
    }
}

type InjectResult = Result<Option<String>, InjectError>;

/// The volume to damage, its objects, and a random number generator.
pub struct Injector {
    disk: Arc<dyn Disk>,
    id: VolumeId,
    sb: Superblock,
    state: u64,
    names: Vec<NamedInode>,
    orphans: Vec<NamedInode>,
}

impl Injector {
    /// Lists the objects on the volume. Journals must be clean, because replay would undo the damage.
    pub fn new(disk: Arc<dyn Disk>, seed: u64) -> Result<Self, InjectError> {
        let (id, sb) = luna_label::superblock::read_superblock(&*disk)?;
        let mut w = Self { disk, id, sb, state: seed, names: Vec::new(), orphans: Vec::new() };
        let mut queue = VecDeque::from([sb.root_ino]);
        while let Some(dir) = queue.pop_front().filter(|_| w.names.len() < MAX_NAMES) {
            let below = w.list(dir)?;
            queue.extend(below.iter().filter(|n| n.inode.mode & S_IFMT == S_IFDIR).map(|n| n.ino));
            w.names.extend(below);
        }
        for slot in 0..sb.slots as Slot {
            let below = w.list(sb.orphan_dir(slot))?;
            w.orphans.extend(below);
        }
        Ok(w)
    }

    /// The next random number below `n`.
    pub(crate) fn random_below(&mut self, n: u64) -> u64 {
        // splitmix64: a seed gives the same numbers in every build
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut x = self.state;
        x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (x ^ (x >> 31)) % n.max(1)
    }

    /// Chooses one of the entries for which `wanted` is true.
    fn pick(&mut self, wanted: impl Fn(&NamedInode) -> bool) -> Option<NamedInode> {
        let all: Vec<NamedInode> = self.names.iter().copied().filter(wanted).collect();
        let n = self.random_below(all.len() as u64) as usize;
        all.get(n).copied()
    }

    pub(crate) fn read(&self, block: BlockNo) -> Result<Block, InjectError> {
        let mut b = Block::zeroed();
        self.disk.read_at(&mut b.0, block * BLOCK_U64)?;
        Ok(b)
    }

    fn write(&self, block: BlockNo, b: &Block) -> Result<(), InjectError> {
        Ok(self.disk.write_at(&b.0, block * BLOCK_U64, Durability::Plain)?)
    }

    fn seal_and_write(&self, block: BlockNo, kind: Kind, owner: u64, version: u64, mut b: Block) -> Result<(), InjectError> {
        seal(&mut b, &Stamp { kind, volume: self.id, block, owner, version, writer: 0, epoch: 0 });
        self.write(block, &b)
    }

    /// Changes a block and seals it again.
    pub(crate) fn edit(&self, block: BlockNo, change: impl FnOnce(&mut Block)) -> Result<(), InjectError> {
        let mut b = self.read(block)?;
        let h = b.header();
        change(&mut b);
        self.seal_and_write(block, Kind::from_u16(h.kind).unwrap_or(Kind::Inode), h.owner, h.version, b)
    }

    pub(crate) fn edit_inode(&self, ino: Ino, change: impl FnOnce(&mut Inode)) -> Result<(), InjectError> {
        self.edit(ino, |b| {
            if let Some(i) = b.view_mut::<Inode>(HEADER_BYTES) {
                change(i);
            }
        })
    }

    /// The entries of a directory.
    pub(crate) fn list(&self, dir: Ino) -> Result<Vec<NamedInode>, InjectError> {
        let mut out = Vec::new();
        for (block, at, used) in self.record_areas(dir)? {
            let b = self.read(block)?;
            for e in entries(block, &b.0[at..at + used]).flatten() {
                let inode = self.inode(e.head.ino)?;
                out.push(NamedInode { dir, ino: e.head.ino, inode });
            }
        }
        Ok(out)
    }

    pub(crate) fn inode(&self, ino: Ino) -> Result<Inode, InjectError> {
        Ok(self.read(ino)?.view::<Inode>(HEADER_BYTES).copied().unwrap_or_else(Inode::empty))
    }

    #[cfg(test)]
    pub(crate) fn superblock(&self) -> &Superblock {
        &self.sb
    }

    /// Where the records of a directory are: block, first byte, number of bytes.
    pub(crate) fn record_areas(&self, dir: Ino) -> Result<Vec<(BlockNo, usize, usize)>, InjectError> {
        let b = self.read(dir)?;
        let i = b.view::<Inode>(HEADER_BYTES).copied().unwrap_or_else(Inode::empty);
        if i.layout != Layout::DirTree as u8 {
            return Ok(vec![(dir, BODY_AT, i.inline_len as usize)]);
        }
        let mut out = Vec::new();
        for leaf in self.leaves(&b, i)? {
            let h = self.read(leaf)?.view::<NodeHeader>(HEADER_BYTES).copied();
            out.push((leaf, ENTRIES_AT, h.map_or(0, |h| h.used as usize)));
        }
        Ok(out)
    }

    /// The leaves of the tree of an inode.
    pub(crate) fn leaves(&self, b: &Block, i: Inode) -> Result<Vec<BlockNo>, InjectError> {
        let children = |b: &Block, at: usize, n: usize| -> Vec<BlockNo> {
            (0..n).filter_map(|k| b.view::<Entry>(at + k * size_of::<Entry>()).map(|e| e.child)).collect()
        };
        let mut level = children(b, BODY_AT, i.count as usize);
        for _ in 1..i.depth {
            let mut next = Vec::new();
            for block in level {
                let b = self.read(block)?;
                let n = b.view::<NodeHeader>(HEADER_BYTES).map_or(0, |h| h.count as usize);
                next.extend(children(&b, ENTRIES_AT, n));
            }
            level = next;
        }
        Ok(level)
    }

    /// Changes the directory record that refers from `n.dir` to `n.ino`.
    fn edit_record(&self, n: &NamedInode, change: impl FnOnce(&mut DirentHead)) -> Result<(), InjectError> {
        for (block, at, used) in self.record_areas(n.dir)? {
            let b = self.read(block)?;
            let found = entries(block, &b.0[at..at + used]).flatten().find(|e| e.head.ino == n.ino).map(|e| e.at);
            if let Some(record) = found {
                return self.edit(block, |b| {
                    if let Some(head) = b.view_mut::<DirentHead>(at + record) {
                        change(head);
                    }
                });
            }
        }
        Ok(())
    }
}
