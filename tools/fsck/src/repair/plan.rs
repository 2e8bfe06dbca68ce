//! What a round keeps in memory between reading and writing: directories to read, and the new form of inodes and families.

use std::rc::Rc;

use luna_format::inode::{Extent, Inode};
use luna_format::{Block, BlockNo, Ino, Slot};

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

/// Extents of a leaf, in order. Versions that share the node share the value.
pub(super) type Leaf = Rc<Vec<Extent>>;

/// Address of the node; first key below it, and the one after the last.
pub(super) type LostNode = (BlockNo, u64, Option<u64>);

/// A part of a version.
pub(super) enum Part {
    /// All of the origin's part with this number.
    Same(usize),
    New(Vec<Chunk>),
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Chunk {
    /// Its own blocks.
    Own(NewExtent),
    /// Its own blocks, before they are claimed.
    Unclaimed(Extent),
    /// What the origin has in this part of the file: from the first block to before the second.
    Inherited(u64, u64),
}

/// The new form of one version.
pub(super) struct Planned {
    /// 0: it was lost, and gets a new inode.
    pub(super) ino: Ino,
    /// Its number in the inodes of the versions that were made from it.
    pub(super) old: Ino,
    pub(super) fields: Inode,
    pub(super) leaves: Vec<Leaf>,
    pub(super) lost: Vec<LostNode>,
    pub(super) is_suspect: bool,
    pub(super) origin: Option<usize>,
    pub(super) children: Vec<usize>,
    pub(super) parts: Vec<Part>,
}

/// The new form of a family. Origins come before what was made from them.
pub(super) struct FamilyPlan {
    pub(super) family: u64,
    pub(super) versions: Vec<Planned>,
}
