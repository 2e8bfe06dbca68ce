//! Repairs the versions of a disk: snapshots and clones that share blocks (`docs/internals/snapshots.md`).
//!
//! The files of a family are compared as the check does it (`check::family`). If they do not contradict each other, and no block has another
//! owner, nothing is changed. Otherwise the whole family gets one new form: for each version the repair decides which blocks it has, from the
//! first one to the last. What the origin has at the same place is inherited, the rest is its own. Then all trees, birth numbers and lists are
//! written again (`family_write`). Versions with the same leaf before have the same one afterwards, so the family needs about as much space.
//!
//! A hole of a damaged snapshot is filled with what later versions still borrow from it. If the snapshot itself is lost, and several versions
//! were made from it, it comes back in `lost+found`.
//!
//! Invariant: the data blocks that versions share are never copied or moved for one of them alone.

use super::block_io::BlockState;
use super::extents::{Bounds, FileExtents, without_overlaps};
use super::inodes::{edit, view};
use super::plan::{Body, Leaf, LostNode};
use super::records::node_entries;
use super::report::{Did, RepairError};
use super::round::Repair;
use crate::check::Code;
use crate::check::family::{Family, contradictions, count_children};
use luna_format::dropped;
use luna_format::inode::{BODY_AT, Extent, FLAG_FROZEN, FLAG_REAPING, Inode, Layout, MAX_DEPTH};
use luna_format::tree::{ENTRIES_AT, Entry, LEAF_EXTENTS, NodeHeader, check};
use luna_format::{Block, BlockNo, HEADER_BYTES, Ino, Kind};
use std::collections::{BTreeSet, HashMap};
use std::rc::Rc;

/// A node of the old trees.
struct Node {
    level: u16,
    /// Highest birth number of its extents.
    newest: u32,
    is_suspect: bool,
    leaf: Leaf,
    children: Vec<Entry>,
}

/// One version, as it was read.
pub(super) struct Version {
    pub(super) ino: Ino,
    pub(super) fields: Inode,
    pub(super) leaves: Vec<Leaf>,
    nodes: u64,
    /// Its inode or one of its nodes has a wrong checksum or impossible extents.
    pub(super) is_suspect: bool,
    /// Tree nodes that are lost, and the part of the file below them.
    pub(super) lost: Vec<LostNode>,
}

/// All versions of one disk, as they were read.
pub(super) struct Disk {
    pub(super) family: u64,
    pub(super) versions: Vec<Version>,
    /// `None`: lost.
    nodes: HashMap<BlockNo, Option<Node>>,
    /// Blocks of the lists of dropped blocks.
    lists: Vec<BlockNo>,
    /// What the versions have dropped and own: it only waits to be freed.
    dropped: Vec<dropped::Entry>,
    /// Data of a family that is not broken.
    claimed: Vec<(BlockNo, u64)>,
    /// The tree nodes and lists that no other file has.
    pub(super) metadata: Vec<BlockNo>,
    pub(super) is_broken: bool,
}

/// The extents of `leaves`, which are in order, in `[from, to)`: cut to this range.
pub(super) fn within(leaves: &[Leaf], from: u64, to: u64) -> impl Iterator<Item = Extent> + '_ {
    let first = leaves.partition_point(|l| l.last().is_none_or(|e| e.end() <= from));
    let near = leaves[first..].iter().take_while(move |l| l.first().is_none_or(|e| e.logical < to));
    near.flat_map(|l| l.iter()).filter(move |e| e.end() > from && e.logical < to).map(move |e| cut(e, from, to))
}

/// The part of an extent in `[from, to)`.
pub(super) fn cut(e: &Extent, from: u64, to: u64) -> Extent {
    let (start, end) = (e.logical.max(from), e.end().min(to));
    Extent { logical: start, physical: e.physical + (start - e.logical), len: (end - start) as u32, ..*e }
}

/// Whether both have the same blocks at the same place of the file.
pub(super) fn is_same_place(a: &Extent, b: &Extent) -> bool {
    a.physical.wrapping_sub(a.logical) == b.physical.wrapping_sub(b.logical) && a.unwritten() == b.unwritten()
}

impl Repair<'_> {
    /// Reads the trees of all families, and claims the metadata.
    pub(super) fn read_families(&mut self) -> Result<Vec<Disk>, RepairError> {
        let mut out = Vec::new();
        for (family, members) in std::mem::take(&mut self.versions) {
            let mut d = Disk {
                family,
                versions: Vec::new(),
                nodes: HashMap::new(),
                lists: Vec::new(),
                dropped: Vec::new(),
                claimed: Vec::new(),
                metadata: Vec::new(),
                is_broken: false,
            };
            let mut inodes = Family::new();
            for (ino, is_suspect) in members {
                let b = self.planned_inode(ino)?;
                d.is_broken |= self.resize.contains(&ino);
                self.read_version(&mut d, ino, &b, is_suspect)?;
                self.read_dropped(&mut d, ino, &view(&b))?;
                inodes.insert(ino, b);
            }
            self.correct_children(&mut d, &mut inodes)?;
            let found = if d.is_broken { Vec::new() } else { contradictions(self.io.reader(), self.io.volume(), &inodes)?.findings };
            d.is_broken |= !found.is_empty();
            for (code, ino, text) in found {
                self.did(Did::new(code, self.place(ino), format!("the snapshots and clones are rebuilt ({text})")));
            }
            let nodes = d.nodes.iter().filter_map(|(block, node)| node.as_ref().map(|_| *block));
            let all: Vec<BlockNo> = nodes.chain(d.lists.iter().copied()).collect();
            d.metadata = all.iter().copied().filter(|block| self.space.claim_meta(*block)).collect();
            if d.metadata.len() < all.len() {
                d.is_broken = true;
                self.did(Did::new(Code::U01, self.place(family), "the snapshots and clones are rebuilt: a block has another owner"));
            }
            out.push(d);
        }
        Ok(out)
    }

    /// Counts again how many versions were made from each one.
    fn correct_children(&mut self, d: &mut Disk, inodes: &mut Family) -> Result<(), RepairError> {
        let children = count_children(d.versions.iter().map(|v| (v.ino, &v.fields)));
        for v in &mut d.versions {
            let (i, found) = (v.fields, children.get(&v.ino).copied().unwrap_or_default());
            let is_counted = (i.children, i.successor) == found;
            // both sides agree: only the mark is wrong
            let is_unmarked = is_counted && found.0 > 0 && i.flags & FLAG_FROZEN == 0;
            if is_counted && !is_unmarked {
                continue;
            }
            let mut b = self.planned_inode(v.ino)?;
            edit(&mut b, |i| {
                (i.children, i.successor) = found;
                i.flags |= if is_unmarked { FLAG_FROZEN } else { 0 };
            });
            let text = if is_unmarked {
                "marked as a snapshot".into()
            } else {
                format!("{} versions were made from it, not {}", found.0, i.children)
            };
            self.did(Did::new(Code::V01, self.place(v.ino), text));
            v.fields = view(&b);
            inodes.insert(v.ino, b.clone());
            self.plan(v.ino, b, Body::AsIs);
        }
        Ok(())
    }

    fn read_version(&mut self, d: &mut Disk, ino: Ino, b: &Block, is_suspect: bool) -> Result<(), RepairError> {
        let i = view(b);
        let mut v = Version { ino, fields: i, leaves: Vec::new(), nodes: 0, is_suspect, lost: Vec::new() };
        match Layout::from_u8(i.layout) {
            Some(Layout::Extents) => {
                let leaf = self.read_leaf(d, ino, b, BODY_AT, i.count as usize, &mut v.is_suspect);
                self.check_births(d, ino, i.birth, newest(&leaf));
                v.leaves.push(leaf);
            }
            Some(Layout::ExtentTree) => {
                let root = node_entries(b, BODY_AT, i.count as usize);
                self.read_subtree(d, &mut v, &root, u16::from(i.depth), (0, None), &mut BTreeSet::new())?;
            }
            _ => {}
        }
        v.leaves.retain(|l| !l.is_empty());
        let is_sorted = v.leaves.windows(2).all(|l| l[0].last().zip(l[1].first()).is_none_or(|(a, b)| a.end() <= b.logical));
        if !is_sorted {
            d.is_broken = true;
            let all: Vec<Extent> = v.leaves.iter().flat_map(|l| l.iter().copied()).collect();
            v.leaves = divided(&without_overlaps(&all));
        }
        d.versions.push(v);
        Ok(())
    }

    /// Reads the extents of a leaf or of an inode. Drops those that are impossible.
    fn read_leaf(&mut self, d: &mut Disk, ino: Ino, b: &Block, at: usize, count: usize, is_suspect: &mut bool) -> Leaf {
        let mut c = FileExtents::of_version();
        self.read_extent_list(ino, b, at, count, Bounds::ALL, &mut c);
        if count == 0 {
            self.did(Did::new(Code::E06, self.place(ino).at_block(b.header().block), "an empty list of extents is dropped"));
        }
        d.is_broken |= c.broken || count == 0;
        *is_suspect |= c.broken;
        Rc::new(if c.broken { without_overlaps(&c.list) } else { c.list })
    }

    /// Adds the leaves below `all` to `v`. Nodes that other versions have too are read once.
    fn read_subtree(
        &mut self,
        d: &mut Disk,
        v: &mut Version,
        all: &[Entry],
        level: u16,
        (low, high): (u64, Option<u64>),
        seen: &mut BTreeSet<BlockNo>,
    ) -> Result<(), RepairError> {
        if level == 0 || level > u16::from(MAX_DEPTH) {
            return Ok(());
        }
        for (n, e) in all.iter().enumerate() {
            let is_inside = e.key >= low && high.is_none_or(|h| e.key < h);
            if n > 0 && !(is_inside && (n == 1 || all[n - 1].key < e.key)) {
                d.is_broken = true;
                self.did(Did::new(Code::E07, self.place(v.ino), "the tree is rebuilt with ascending keys"));
            }
            let bounds = (if n == 0 { low } else { e.key }, all.get(n + 1).map(|x| x.key).or(high));
            if !seen.insert(e.child) || !self.read_node(d, v.ino, e.child, level - 1)? {
                d.is_broken = true;
                v.lost.push((e.child, bounds.0, bounds.1));
                continue;
            }
            let Some(node) = d.nodes.get(&e.child).and_then(Option::as_ref) else { continue };
            v.nodes += 1;
            v.is_suspect |= node.is_suspect;
            let newest = node.newest;
            if node.level > 0 {
                let children = node.children.clone();
                self.read_subtree(d, v, &children, level - 1, bounds, seen)?;
            } else {
                let leaf = Rc::clone(&node.leaf);
                let is_inside =
                    leaf.first().is_none_or(|e| e.logical >= bounds.0) && leaf.last().zip(bounds.1).is_none_or(|(e, high)| e.end() <= high);
                if !is_inside {
                    d.is_broken = true;
                    self.did(Did::new(Code::E05, self.place(v.ino).at_block(e.child), "extents are moved to their leaf"));
                }
                v.leaves.push(leaf);
                self.check_births(d, v.ino, v.fields.birth, newest);
            }
        }
        Ok(())
    }

    fn check_births(&mut self, d: &mut Disk, ino: Ino, most: u32, newest: u32) {
        if newest > most {
            d.is_broken = true;
            self.did(Did::new(Code::E04, self.place(ino), "extents with an invalid birth generation get a new one"));
        }
    }

    /// Reads a node, if no other version has it. Returns whether it can be used.
    fn read_node(&mut self, d: &mut Disk, ino: Ino, block: BlockNo, level: u16) -> Result<bool, RepairError> {
        if let Some(node) = d.nodes.get(&block) {
            return Ok(node.as_ref().is_some_and(|n| n.level == level));
        }
        let node = self.read_new_node(d, ino, block)?;
        let is_usable = node.as_ref().is_some_and(|n| n.level == level);
        d.nodes.insert(block, node);
        Ok(is_usable)
    }

    fn read_new_node(&mut self, d: &mut Disk, ino: Ino, block: BlockNo) -> Result<Option<Node>, RepairError> {
        let lost = "the part of the files below this node (it reads as zeroes), unless another version has it elsewhere";
        let place = self.place(ino).at_block(block);
        if !self.space.can_be_meta(block) {
            self.did(Did::lost(Code::E06, place, "a child outside of the groups is dropped", lost));
            return Ok(None);
        }
        let (b, mut is_suspect) = (self.io.read_block(block)?, false);
        match self.io.classify(&b, Kind::ExtentNode, block, d.family) {
            BlockState::Valid => {}
            BlockState::Suspect(code, text) => {
                (d.is_broken, is_suspect) = (true, true);
                let text = format!("its valid extents are kept ({text})");
                self.did(Did::lost(code, place.clone(), text, "possibly parts of the file; compare it with a backup"));
            }
            BlockState::Invalid(code, text) => {
                self.did(Did::lost(code, place, text, lost));
                return Ok(None);
            }
        }
        let level = b.view::<NodeHeader>(HEADER_BYTES).map_or(0, |h| h.level);
        let Some(h) = check(&b, level).ok().filter(|_| level < u16::from(MAX_DEPTH)) else {
            self.did(Did::lost(Code::E06, place, "a malformed node is dropped", lost));
            return Ok(None);
        };
        let count = h.count as usize;
        let (leaf, children) = if level == 0 {
            (self.read_leaf(d, ino, &b, ENTRIES_AT, count, &mut is_suspect), Vec::new())
        } else {
            (Leaf::default(), node_entries(&b, ENTRIES_AT, count))
        };
        Ok(Some(Node { level, newest: newest(&leaf), is_suspect, leaf, children }))
    }

    /// Reads the list of dropped blocks of a version.
    fn read_dropped(&mut self, d: &mut Disk, ino: Ino, i: &Inode) -> Result<(), RepairError> {
        let (mut at, mut last) = (i.dropped_first, 0);
        while at != 0 {
            let is_new = self.space.can_be_meta(at) && !d.lists.contains(&at);
            let b = if is_new { Some(self.io.read_block(at)?) } else { None };
            let b = b.filter(|b| matches!(self.io.classify(b, Kind::Dropped, at, d.family), BlockState::Valid));
            let Some((header, entries)) = b.as_ref().map(dropped::read) else { break };
            d.lists.push(at);
            let is_possible = |e: &dropped::Entry| e.birth() <= i.birth && self.sb.is_in_groups(e.start, u64::from(e.len));
            if header.count as usize > entries.len() || !entries.iter().all(is_possible) {
                break;
            }
            d.dropped.extend(entries.into_iter().filter(|e| e.birth() >= i.own_from));
            (at, last) = (header.next, at);
        }
        if at != 0 || last != i.dropped_last {
            d.is_broken = true;
            self.did(Did::new(Code::V03, self.place(ino), "the deadlist is rebuilt"));
        }
        Ok(())
    }

    /// Claims the data of a family without contradictions, and corrects the block counts. If a block has another owner, the family is broken,
    /// and nothing is claimed.
    pub(super) fn claim_family(&mut self, d: &mut Disk) -> Result<(), RepairError> {
        for v in &d.versions {
            let extents = v.leaves.iter().flat_map(|l| l.iter());
            d.claimed.extend(extents.filter(|e| e.birth() >= v.fields.own_from).map(|e| (e.physical, u64::from(e.len))));
        }
        if let Some(block) = self.space.claim_all(&d.claimed) {
            d.claimed.clear();
            self.break_family(d, block);
            return Ok(());
        }
        for v in d.versions.iter().filter(|v| v.fields.flags & FLAG_REAPING == 0) {
            v.leaves.iter().flat_map(|leaf| leaf.iter()).for_each(|extent| self.report_overwritten_data(v.ino, extent));
            let data: u64 = v.leaves.iter().flat_map(|l| l.iter()).map(|e| u64::from(e.len)).sum();
            let counted = data + v.nodes + u64::from(v.fields.xattr_block != 0);
            if counted != v.fields.blocks {
                let mut b = self.planned_inode(v.ino)?;
                edit(&mut b, |i| i.blocks = counted);
                self.did(Did::new(Code::I05, self.place(v.ino), format!("{counted} blocks, not {}", v.fields.blocks)));
                self.plan(v.ino, b, Body::AsIs);
            }
        }
        Ok(())
    }

    /// Claims what the versions have dropped and own. All files have claimed their blocks: if this belongs to one of them, the list is wrong.
    pub(super) fn claim_dropped(&mut self, d: &mut Disk) {
        let runs: Vec<(BlockNo, u64)> = d.dropped.iter().filter(|e| !e.is_node()).map(|e| (e.start, u64::from(e.len))).collect();
        let mut nodes = d.dropped.iter().filter(|e| e.is_node()).map(|e| e.start);
        let refused = self.space.claim_all(&runs).or_else(|| nodes.find(|n| !self.space.claim_meta(*n)));
        if let Some(block) = refused {
            self.space.release(&std::mem::take(&mut d.claimed));
            self.break_family(d, block);
        }
    }

    fn break_family(&mut self, d: &mut Disk, block: BlockNo) {
        d.is_broken = true;
        let place = self.place(d.family).at_block(block);
        self.did(Did::new(Code::U01, place, "the snapshots and clones are rebuilt: the block has another owner"));
    }
}

fn newest(leaf: &Leaf) -> u32 {
    leaf.iter().map(Extent::birth).max().unwrap_or(0)
}

/// Divides extents into leaves.
pub(super) fn divided(extents: &[Extent]) -> Vec<Leaf> {
    extents.chunks(LEAF_EXTENTS * 3 / 4).map(|part| Rc::new(part.to_vec())).collect()
}
