//! What a round keeps in memory between reading and writing: directories to read, and the new form of inodes and families.

use std::rc::Rc;

use luna_format::inode::{Extent, Inode};
use luna_format::{Block, BlockNo, Ino, Slot};

/// The allowed keys of a subtree: `low` is inclusive, and `high` is exclusive.
#[derive(Clone, Copy, Debug)]
pub(super) struct Bounds {
    pub(super) low: u64,
    pub(super) high: Option<u64>,
}

impl Bounds {
    pub(super) const ALL: Self = Self { low: 0, high: None };
}

/// A directory entry. Sorted by hash, then by name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct NameRecord {
    pub(super) hash: u64,
    pub(super) name: Vec<u8>,
    pub(super) ino: Ino,
    pub(super) generation: u64,
    /// File type: `mode >> 12`.
    pub(super) kind: u8,
}

/// An extent of the repaired file.
#[derive(Clone, Copy, Debug)]
pub(super) struct NewExtent {
    pub(super) extent: Extent,
    /// Another object owns its blocks, or needs the segment: the data must be copied to new blocks.
    pub(super) copy: bool,
}

/// The new content of an inode's body.
pub(super) enum Body {
    /// Unchanged.
    AsIs,
    /// Directory entries, written to new nodes.
    Names(Vec<NameRecord>),
    /// Extents, written to new nodes.
    Extents(Vec<NewExtent>),
}

/// An inode that will be written at the end of the round.
pub(super) struct Plan {
    pub(super) block: Block,
    pub(super) body: Body,
}

/// Type of a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// The root or a directory below it.
    Tree,
    /// The orphan directory of a slot.
    OrphanDir(Slot),
    /// A directory that is itself an orphan.
    Orphan,
}

/// A directory that must be read.
#[derive(Clone, Copy, Debug)]
pub(super) struct Dir {
    pub(super) ino: Ino,
    pub(super) role: Role,
    /// The checksum of its inode is wrong.
    pub(super) suspect: bool,
}

/// Extents of a leaf, in order. Versions that share the node share this allocation.
pub(super) type Leaf = Rc<Vec<Extent>>;

/// A tree node that cannot be used, and the range of file blocks that it covered.
pub(super) struct LostNode {
    pub(super) block: BlockNo,
    pub(super) bounds: Bounds,
}

/// A part of a version.
pub(super) enum Part {
    /// Shares the origin's part with this index.
    Same(usize),
    New(Vec<Chunk>),
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Chunk {
    /// Blocks that the version owns.
    Own(NewExtent),
    /// Blocks that the version will own if it can claim them.
    Unclaimed(Extent),
    /// Whatever the origin maps in this half-open range of file blocks.
    Inherited(u64, u64),
}

/// The plan for one version.
pub(super) struct VersionPlan {
    /// The inode number; 0 for a lost version until it gets a new inode.
    pub(super) ino: Ino,
    /// The inode number by which its children refer to it.
    pub(super) old: Ino,
    pub(super) fields: Inode,
    pub(super) leaves: Vec<Leaf>,
    pub(super) lost: Vec<LostNode>,
    pub(super) is_suspect: bool,
    pub(super) origin: Option<usize>,
    pub(super) children: Vec<usize>,
    pub(super) parts: Vec<Part>,
}

/// The plan for a family. Origins come before their children.
pub(super) struct FamilyPlan {
    pub(super) family: u64,
    pub(super) versions: Vec<VersionPlan>,
}
