//! Builds the extent trees and deadlists of all versions of a file at once, from the leaves up.
//!
//! Invariant: the trees of all versions have the same shape. A version has its own copy of each node below which it has changed something,
//! and the previous copy is on its deadlist.

use super::space::Space;
use crate::Result;
use anyhow::Context;
use luna_format::inode::{BODY_AT, Extent, Inode, Layout, ROOT_ENTRIES};
use luna_format::tree::{ENTRIES_AT, Entry, NODE_ENTRIES, NodeHeader};
use luna_format::{BLOCK_U64, Block, BlockNo, HEADER_BYTES, Ino, Kind, dropped};
use std::collections::BTreeSet;
use zerocopy::{Immutable, IntoBytes};

/// Random insertions leave the nodes of a B-tree about two thirds full.
const CHILDREN_PER_NODE: usize = NODE_ENTRIES * 2 / 3;

pub(super) struct Version {
    ino: Ino,
    pub(super) inode: Inode,
    pub(super) deadlist: Vec<dropped::Entry>,
}

#[derive(Clone, Copy)]
struct NodeCopy {
    version: usize,
    address: BlockNo,
}

/// One position in the tree, with its copies from the oldest version on.
struct Node {
    key: u64,
    copies: Vec<NodeCopy>,
}

fn entries_of(children: &[Node], version: usize) -> Vec<Entry> {
    let entry = |node: &Node| Some(Entry { key: node.key, child: node.copies.iter().rfind(|copy| copy.version <= version)?.address });
    children.iter().filter_map(entry).collect()
}

pub(super) struct Trees<'a> {
    pub(super) space: &'a mut Space,
    /// The oldest snapshot comes first, and the image last.
    pub(super) versions: Vec<Version>,
    family: u64,
    /// The level that is being built, and its nodes so far.
    level: u8,
    nodes: Vec<Node>,
}

impl<'a> Trees<'a> {
    pub(super) fn new(space: &'a mut Space, inodes: &[Ino]) -> Result<Self> {
        let load = |&ino| Ok(Version { ino, inode: *space.read(ino)?.view(HEADER_BYTES).context("no inode")?, deadlist: Vec::new() });
        let versions = inodes.iter().map(load).collect::<Result<Vec<_>>>()?;
        let family = versions.first().map(|first| first.inode.family(first.ino)).context("a file without versions")?;
        Ok(Self { space, versions, family, level: 0, nodes: Vec::new() })
    }

    /// Version 0 starts the next leaf. A later version replaces the current one.
    pub(super) fn add_leaf(&mut self, version: usize, extents: &[Extent]) -> Result {
        self.add_node(version, extents.first().context("an empty leaf")?.logical, extents)
    }

    fn add_node<T: IntoBytes + Immutable>(&mut self, version: usize, key: u64, items: &[T]) -> Result {
        let header = NodeHeader {
            level: self.level.into(),
            count: items.len().try_into()?,
            used: 0,
            birth: self.versions[version].inode.birth,
            zero: 0,
        };
        let mut block = Block::zeroed();
        block.0[HEADER_BYTES..ENTRIES_AT].copy_from_slice(header.as_bytes());
        block.0[ENTRIES_AT..][..size_of_val(items)].copy_from_slice(items.as_bytes());
        let address = self.space.allocate_metadata()?;
        if version == 0 {
            self.nodes.push(Node { key, copies: Vec::new() });
        }
        let copies = &mut self.nodes.last_mut().context("a copy without an original")?.copies;
        if let Some(previous) = copies.last() {
            let birth = self.versions[previous.version].inode.birth;
            self.versions[version].deadlist.push(dropped::Entry::new(previous.address, 1, birth, true));
        }
        copies.push(NodeCopy { version, address });
        self.space.write(&mut block, Kind::ExtentNode, address, self.family)
    }

    /// Writes the upper levels, the deadlists and the inodes. The leaves of each version must map `data_blocks` without a hole.
    pub(super) fn finish(mut self, data_blocks: u64, rng: &mut fastrand::Rng) -> Result {
        let mut blocks = data_blocks + self.nodes.len() as u64;
        while self.nodes.len() > ROOT_ENTRIES {
            self.level += 1;
            for children in std::mem::take(&mut self.nodes).chunks(CHILDREN_PER_NODE) {
                let changers: BTreeSet<usize> = children.iter().flat_map(|child| &child.copies).map(|copy| copy.version).collect();
                changers.into_iter().try_for_each(|version| self.add_node(version, children[0].key, &entries_of(children, version)))?;
            }
            blocks += self.nodes.len() as u64;
        }
        for (version, Version { ino, mut inode, mut deadlist }) in std::mem::take(&mut self.versions).into_iter().enumerate() {
            // A real deadlist has the order of the guest's writes.
            rng.shuffle(&mut deadlist);
            self.write_deadlist(&mut inode, &deadlist)?;
            let root = entries_of(&self.nodes, version);
            inode.layout = Layout::ExtentTree as u8;
            inode.depth = self.level + 1;
            inode.count = root.len().try_into()?;
            inode.size = data_blocks * BLOCK_U64;
            inode.blocks += blocks;
            if version > 0 {
                inode.inherited = i64::try_from(blocks)? - deadlist.iter().map(|entry| i64::from(entry.len)).sum::<i64>();
            }
            let mut block = self.space.read(ino)?;
            block.0[HEADER_BYTES..BODY_AT].copy_from_slice(inode.as_bytes());
            block.0[BODY_AT..][..root.as_bytes().len()].copy_from_slice(root.as_bytes());
            self.space.write(&mut block, Kind::Inode, ino, ino)?;
        }
        Ok(())
    }

    fn write_deadlist(&mut self, inode: &mut Inode, deadlist: &[dropped::Entry]) -> Result {
        let addresses = deadlist.chunks(dropped::ENTRIES).map(|_| self.space.allocate_metadata()).collect::<Result<Vec<_>>>()?;
        for (index, entries) in deadlist.chunks(dropped::ENTRIES).enumerate() {
            let mut block = Block::zeroed();
            dropped::write(&mut block, addresses.get(index + 1).copied().unwrap_or(0), entries);
            self.space.write(&mut block, Kind::Dropped, addresses[index], self.family)?;
        }
        inode.dropped_first = addresses.first().copied().unwrap_or(0);
        inode.dropped_last = addresses.last().copied().unwrap_or(0);
        Ok(())
    }
}
