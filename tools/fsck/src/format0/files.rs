//! Reads the files of a volume of format 0: inodes, names, extents and extended attributes.
//!
//! Invariant: all extents are in groups, and a damaged tree cannot be followed forever: it has at most as many nodes in a level as the
//! volume has blocks.

use super::{Result, Volume};
use luna_format::inode::{BODY_AT, Extent, Inode, Layout};
use luna_format::tree::{ENTRIES_AT, Entry, NodeHeader};
use luna_format::xattr::{RECORDS_AT, RECORDS_BYTES, USED_AT};
use luna_format::{Block, BlockNo, CheckError, Ino, Kind, dir, inode, tree, xattr};
use zerocopy::{FromBytes, Immutable, KnownLayout};

/// An inode.
pub struct Node {
    /// Its number.
    pub ino: Ino,
    /// Its fields.
    pub fields: Inode,
    block: Block,
}

/// Called for each leaf of a tree.
type OnLeaf<'f> = &'f mut dyn FnMut(&Block, NodeHeader) -> Result<()>;

/// The first `n` items in `bytes`. Empty if `bytes` is too short.
fn items<T: FromBytes + Immutable + KnownLayout>(bytes: &[u8], n: u16) -> &[T] {
    <[T]>::ref_from_prefix_with_elems(bytes, usize::from(n)).map_or(&[], |(items, _)| items)
}

impl Node {
    /// The content of a small file, or the target of a symbolic link; empty if the file has extents.
    pub fn inline(&self) -> &[u8] {
        match Layout::from_u8(self.fields.layout) {
            Some(Layout::Inline | Layout::DirInline) => &self.block.0[BODY_AT..BODY_AT + self.fields.inline_len as usize],
            _ => &[],
        }
    }
}

impl Volume<'_> {
    /// The inode number of the root directory.
    pub fn root(&self) -> Ino {
        self.sb.root_ino
    }

    /// Reads an inode.
    pub fn node(&self, ino: Ino) -> Result<Node> {
        let block = self.block(Kind::Inode, ino, ino)?;
        let fields = inode::check(&block)?;
        if fields.mode == 0 {
            return Err(CheckError::Field { block: ino, what: "mode of an inode in use", found: 0 }.into());
        }
        Ok(Node { ino, fields, block })
    }

    /// The names in a directory, and their inode numbers.
    pub fn entries(&self, dir: &Node) -> Result<Vec<(Vec<u8>, Ino)>> {
        let mut all = Vec::new();
        let mut add = |block: BlockNo, bytes: &[u8]| -> Result<()> {
            for entry in dir::entries(block, bytes) {
                let entry = entry?;
                all.push((entry.name.to_vec(), entry.head.ino));
            }
            Ok(())
        };
        add(dir.ino, dir.inline())?;
        if dir.fields.layout == Layout::DirTree as u8 {
            self.walk(dir, [Kind::DirNode, Kind::DirLeaf], &mut |leaf, header| {
                add(leaf.header().block, &leaf.0[ENTRIES_AT..ENTRIES_AT + header.used as usize])
            })?;
        }
        Ok(all)
    }

    /// The extents of a file, in order.
    pub fn extents(&self, file: &Node) -> Result<Vec<Extent>> {
        let mut all: Vec<Extent> = Vec::new();
        match Layout::from_u8(file.fields.layout) {
            Some(Layout::Extents) => all.extend_from_slice(items(&file.block.0[BODY_AT..], file.fields.count)),
            Some(Layout::ExtentTree) => self.walk(file, [Kind::ExtentNode; 2], &mut |leaf, header| {
                all.extend_from_slice(items(&leaf.0[ENTRIES_AT..], header.count));
                Ok(())
            })?,
            _ => {}
        }
        match all.iter().find(|e| !self.sb.is_in_groups(e.physical, u64::from(e.len))) {
            Some(e) => Err(CheckError::Field { block: file.ino, what: "address of file data", found: e.physical }.into()),
            None => Ok(all),
        }
    }

    /// The extended attributes: names and values.
    pub fn attributes(&self, node: &Node) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
        let at = node.fields.xattr_block;
        if at == 0 {
            return Ok(Vec::new());
        }
        let b = self.block(Kind::Xattr, at, node.ino)?;
        let used = b.view::<u64>(USED_AT).map_or(0, |used| (*used).min(RECORDS_BYTES as u64) as usize);
        let all = xattr::entries(at, &b.0[RECORDS_AT..RECORDS_AT + used])?;
        Ok(all.into_iter().map(|(name, value)| (name.to_vec(), value.to_vec())).collect())
    }

    /// Reads the tree of `node` level by level. `kinds`: of its interior nodes, and of its leaves.
    fn walk(&self, node: &Node, [interior, leaf]: [Kind; 2], on_leaf: OnLeaf<'_>) -> Result<()> {
        let children = |bytes: &[u8], count| -> Vec<BlockNo> { items::<Entry>(bytes, count).iter().map(|entry| entry.child).collect() };
        let mut blocks = children(&node.block.0[BODY_AT..], node.fields.count);
        for level in (0..u16::from(node.fields.depth)).rev() {
            let mut below = Vec::new();
            for at in blocks {
                let b = self.block(if level == 0 { leaf } else { interior }, at, node.ino)?;
                let header = tree::check(&b, level)?;
                if level == 0 {
                    on_leaf(&b, header)?;
                } else {
                    below.extend(children(&b.0[ENTRIES_AT..], header.count));
                }
                if below.len() as u64 > self.sb.total_blocks {
                    return Err(CheckError::Field { block: at, what: "number of nodes in a tree", found: below.len() as u64 }.into());
                }
            }
            blocks = below;
        }
        Ok(())
    }
}
