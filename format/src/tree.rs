//! Nodes of the two B+ trees: the extents of a file and the names of a directory.
//!
//! The root is in the body of the inode; each other node has its own block, with the inode number as `owner` in its
//! header. Interior nodes hold [`Entry`] pairs, sorted by key. The key is a lower bound: no key in the child's
//! subtree is less. The key of a node's first entry counts as minus infinity.

use crate::{BLOCK_BYTES, Block, CheckError, HEADER_BYTES, inode::Extent};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

/// Byte offset of the entries in a node.
pub const ENTRIES_AT: usize = HEADER_BYTES + 16;
/// Maximum number of entries in an interior node.
pub const NODE_ENTRIES: usize = (BLOCK_BYTES - ENTRIES_AT) / size_of::<Entry>();
/// Maximum number of extents in a leaf.
pub const LEAF_EXTENTS: usize = (BLOCK_BYTES - ENTRIES_AT) / size_of::<Extent>();

/// Fields of a tree node, at byte 64 of its block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct NodeHeader {
    /// 64: number of levels below this node; 0 = leaf.
    pub level: u16,
    /// 66: number of entries.
    pub count: u16,
    /// 68: used bytes from [`ENTRIES_AT`] on; directory leaves only, else 0.
    pub used: u32,
    /// 72: extent trees only: birth generation of the version that has changed the node last.
    pub birth: u32,
    /// 76: zero.
    pub zero: u32,
}
const _: () = assert!(size_of::<NodeHeader>() == 16);

/// An entry of an interior node: one child.
#[derive(Clone, Copy, Debug, PartialEq, Eq, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct Entry {
    /// 0: lower bound of the keys in the child's subtree. Not used in the first entry of a node.
    pub key: u64,
    /// 8: address of the child's block.
    pub child: u64,
}
const _: () = assert!(NODE_ENTRIES == 251 && LEAF_EXTENTS == 167);

/// Returns the node header and checks the counts against the kind of the block. The caller expects the node at `level`.
/// Call [`crate::open`] on the block first.
pub fn check(b: &Block, level: u16) -> Result<NodeHeader, CheckError> {
    let h = b.header();
    let n = b.view::<NodeHeader>(HEADER_BYTES).copied().unwrap_or(NodeHeader { level: 0, count: 0, used: 0, birth: 0, zero: 0 });
    let bad = |what, found| Err(CheckError::Field { block: h.block, what, found });
    if n.level != level {
        return bad("tree level", u64::from(n.level));
    }
    let cap = match (n.level, h.kind == crate::Kind::ExtentNode as u16) {
        (0, true) => LEAF_EXTENTS,
        (0, false) => BLOCK_BYTES / 24,
        _ => NODE_ENTRIES,
    };
    if n.count as usize > cap {
        return bad("tree node count", u64::from(n.count));
    }
    if n.used as usize > BLOCK_BYTES - ENTRIES_AT {
        return bad("tree leaf bytes", u64::from(n.used));
    }
    Ok(n)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Kind, Stamp, seal};

    fn node(kind: Kind, level: u16, count: usize, used: usize) -> Block {
        let header = NodeHeader { level, count: count as u16, used: used as u32, birth: 0, zero: 0 };
        let mut block = Block::zeroed();
        block.0[HEADER_BYTES..ENTRIES_AT].copy_from_slice(header.as_bytes());
        seal(&mut block, &Stamp { kind, volume: [5; 16], block: 9, owner: 8, version: 1, writer: 0, epoch: 0 });
        block
    }

    #[test]
    fn each_kind_of_node_has_its_own_limit_of_entries() {
        for (kind, level, limit) in
            [(Kind::ExtentNode, 0, 167), (Kind::DirNode, 0, 170), (Kind::ExtentNode, 1, 251), (Kind::DirNode, 1, 251)]
        {
            assert!(check(&node(kind, level, limit, 0), level).is_ok(), "{kind:?} at level {level}");
            assert!(check(&node(kind, level, limit + 1, 0), level).is_err(), "{kind:?} at level {level}");
        }
    }

    #[test]
    fn a_wrong_level_or_too_many_used_bytes_are_rejected() {
        assert!(check(&node(Kind::DirNode, 0, 1, BLOCK_BYTES - ENTRIES_AT), 0).is_ok());
        assert!(check(&node(Kind::DirNode, 0, 1, BLOCK_BYTES - ENTRIES_AT + 1), 0).is_err());
        assert!(check(&node(Kind::DirNode, 1, 1, 0), 0).is_err());
    }
}
