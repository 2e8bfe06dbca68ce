//! Writes a rebuilt family of versions (`family_plan`): its trees, birth generations and deadlists.
//!
//! The birth generation of a version is the number of its ancestors. It owns the blocks of that generation, and inherits the rest.
//!
//! Invariant: the blocks that a version inherits, together with those on its deadlist, are exactly the blocks of its origin.

use super::extents::is_contiguous;
use super::family::{is_same_mapping, within};
use super::family_plan::without;
use super::inodes::{edit, view};
use super::plan::{Body, Chunk, FamilyPlan, Leaf, Part};
use super::report::RepairError;
use super::round::Repair;
use luna_format::dropped::{self, ENTRIES};
use luna_format::inode::{BODY_AT, Extent, FLAG_COUNTED, FLAG_REAPING, FLAG_SWEEP, INLINE_EXTENTS, Layout};
use luna_format::tree::{Entry, LEAF_EXTENTS};
use luna_format::{Block, BlockNo, Ino, Kind};
use std::collections::BTreeSet;
use std::rc::Rc;
use zerocopy::IntoBytes;

/// A leaf with the address and birth generation of its node. It has no node before it is written, or if its extents are in the inode.
#[derive(Clone)]
struct WrittenLeaf {
    extents: Leaf,
    node: Option<(BlockNo, u32)>,
}

/// A version that was written.
#[derive(Default)]
struct WrittenVersion {
    birth: u32,
    /// The leaves of each part of the plan.
    parts: Vec<Vec<WrittenLeaf>>,
    /// All extents, in order.
    leaves: Vec<Leaf>,
    /// Tree nodes above the leaves.
    above: Vec<BlockNo>,
}

impl WrittenVersion {
    fn nodes(&self) -> impl Iterator<Item = (BlockNo, u32)> + '_ {
        let above = self.above.iter().map(|n| (*n, self.birth));
        above.chain(self.parts.iter().flatten().filter_map(|w| w.node))
    }
}

impl Repair<'_> {
    /// Writes new blocks for all versions of a family, and plans their inodes.
    pub(super) fn write_family(&mut self, f: &FamilyPlan) -> Result<(), RepairError> {
        let mut done: Vec<WrittenVersion> = Vec::with_capacity(f.versions.len());
        let nothing = WrittenVersion::default();
        for v in &f.versions {
            let mut inode = self.planned_inode(v.ino)?;
            let origin = v.origin.map_or(&nothing, |o| &done[o]);
            let mut new = WrittenVersion { birth: v.origin.map_or(0, |_| origin.birth + 1), ..WrittenVersion::default() };
            for part in &v.parts {
                let leaves = match part {
                    Part::Same(n) => origin.parts.get(*n).cloned().unwrap_or_default(),
                    Part::New(chunks) => self.write_chunks(v.ino, chunks, origin, new.birth)?,
                };
                new.parts.push(leaves);
            }
            new.leaves = new.parts.iter().flatten().map(|w| Rc::clone(&w.extents)).collect();
            self.write_version_tree(f.family, &mut inode, &mut new)?;
            let (first, last) = self.write_deadlist(f.family, &deadlist_of(&new, origin))?;
            let children: Vec<Ino> = v.children.iter().map(|k| f.versions[*k].ino).collect();
            let is_sized_by_content = self.resize.remove(&v.ino);
            edit(&mut inode, |i| {
                i.birth = new.birth;
                i.own_from = new.birth;
                i.family = f.family;
                i.origin = v.origin.map_or(0, |o| f.versions[o].ino);
                i.children = children.len() as u32;
                i.successor = children.iter().fold(0, |all, k| all ^ k);
                i.dropped_first = first;
                i.dropped_last = last;
                i.flags &= if children.is_empty() { !FLAG_SWEEP } else { !(FLAG_SWEEP | FLAG_REAPING) };
                if is_sized_by_content {
                    i.size = new.leaves.last().and_then(|l| l.last()).map_or(0, |e| e.end() * luna_format::BLOCK_U64);
                }
            });
            self.plan(v.ino, inode, Body::AsIs);
            done.push(new);
            // Only children need the result, so free its memory if there are none.
            if v.children.is_empty()
                && let Some(last) = done.last_mut()
            {
                *last = WrittenVersion::default();
            }
        }
        Ok(())
    }

    /// The leaves of a new part. Copies data where the plan says so.
    fn write_chunks(&mut self, ino: Ino, chunks: &[Chunk], origin: &WrittenVersion, birth: u32) -> Result<Vec<WrittenLeaf>, RepairError> {
        let mut all: Vec<Extent> = Vec::new();
        for chunk in chunks {
            let mut list = Vec::new();
            match chunk {
                Chunk::Inherited(from, to) => list.extend(within(&origin.leaves, *from, *to)),
                Chunk::Own(new) if new.copy => {
                    self.copy_extent(ino, new.extent, &mut list)?;
                    let copied: u64 = list.iter().map(|e| u64::from(e.len)).sum();
                    if !new.extent.unwritten() && copied < u64::from(new.extent.len) {
                        return Err(RepairError::NoSpace);
                    }
                }
                Chunk::Own(new) => list.push(new.extent),
                // Planning has claimed all chunks.
                Chunk::Unclaimed(_) => {}
            }
            let is_own = matches!(chunk, Chunk::Own(_));
            for e in list.into_iter().map(|e| if is_own { e.born(birth) } else { e }) {
                match all.last_mut() {
                    Some(last) if is_contiguous(last, &e) => last.len += e.len,
                    _ => all.push(e),
                }
            }
        }
        Ok(all.chunks(LEAF_EXTENTS).map(|part| WrittenLeaf { extents: Rc::new(part.to_vec()), node: None }).collect())
    }

    /// Writes the tree nodes that a version does not share, and the body of its inode.
    fn write_version_tree(&mut self, family: u64, inode: &mut Block, new: &mut WrittenVersion) -> Result<(), RepairError> {
        if new.leaves.is_empty() && matches!(Layout::from_u8(view(inode).layout), Some(Layout::Inline)) {
            return Ok(());
        }
        inode.0[BODY_AT..].fill(0);
        let list: Vec<Extent> = new.leaves.iter().take(INLINE_EXTENTS + 1).flat_map(|l| l.iter().copied()).collect();
        let (layout, depth, count) = if list.len() <= INLINE_EXTENTS {
            new.parts.iter_mut().flatten().for_each(|w| w.node = None);
            inode.0[BODY_AT..BODY_AT + list.as_bytes().len()].copy_from_slice(list.as_bytes());
            (if list.is_empty() { Layout::Empty } else { Layout::Extents }, 0, list.len())
        } else {
            let mut leaves = Vec::new();
            for w in new.parts.iter_mut().flatten() {
                let (child, birth) = match w.node {
                    Some(node) => node,
                    None => (self.write_leaf(family, &w.extents, new.birth)?, new.birth),
                };
                w.node = Some((child, birth));
                leaves.push(Entry { key: w.extents.first().map_or(0, |e| e.logical), child });
            }
            let (above, depth, count) = self.write_tree_above(family, &leaves, new.birth, inode)?;
            new.above = above;
            (Layout::ExtentTree, depth, count)
        };
        let data: u64 = new.leaves.iter().flat_map(|l| l.iter()).map(|e| u64::from(e.len)).sum();
        let nodes = new.nodes().count() as u64;
        edit(inode, |i| {
            i.layout = layout as u8;
            i.depth = depth;
            i.count = count as u16;
            i.inline_len = 0;
            i.blocks = data + nodes + u64::from(i.xattr_block != 0);
            // The next check counts the inherited blocks if a quota needs them.
            i.inherited = 0;
            i.flags &= !FLAG_COUNTED;
        });
        Ok(())
    }

    /// Writes a deadlist. Returns its first and its last block.
    fn write_deadlist(&mut self, family: u64, entries: &[dropped::Entry]) -> Result<(BlockNo, BlockNo), RepairError> {
        let mut next = 0;
        let mut last = 0;
        for part in entries.chunks(ENTRIES).rev() {
            let mut b = Block::zeroed();
            dropped::write(&mut b, next, part);
            next = self.write_node(family, Kind::Dropped, b)?;
            last = if last == 0 { next } else { last };
        }
        Ok((next, last))
    }
}

/// The deadlist of a version: the blocks of its origin that it does not map.
fn deadlist_of(new: &WrittenVersion, origin: &WrittenVersion) -> Vec<dropped::Entry> {
    let nodes: BTreeSet<BlockNo> = new.nodes().map(|(node, _)| node).collect();
    let gone = origin.nodes().filter(|(node, _)| !nodes.contains(node));
    let mut out: Vec<dropped::Entry> = gone.map(|(node, birth)| dropped::Entry::new(node, 1, birth, true)).collect();
    let shared: BTreeSet<*const Vec<Extent>> = new.leaves.iter().map(Rc::as_ptr).collect();
    for leaf in origin.leaves.iter().filter(|l| !shared.contains(&Rc::as_ptr(l))) {
        let gone = leaf.iter().flat_map(|e| without(&new.leaves, e, |x| is_same_mapping(x, e)));
        out.extend(gone.map(|e| dropped::Entry::new(e.physical, e.len, e.birth(), false)));
    }
    out
}
