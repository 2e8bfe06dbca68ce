//! Repairs the versions of an image: snapshots and clones that share blocks (`docs/internals/snapshots.md`).
//!
//! The files of a family are cross-checked as in `check::family`. If they are consistent, and no block has another owner, nothing changes.
//! Otherwise the whole family is rebuilt, origins first. A block that the origin maps at the same offset is inherited, and the version owns
//! the rest. Then all trees, birth generations and deadlists are rewritten (`family_write`). Versions that shared a leaf still share one
//! afterwards, so the family needs about as much space as before.
//!
//! Holes in a damaged snapshot are filled with the blocks that its children still inherit from it. A lost snapshot with several children is
//! recreated in `lost+found`.
//!
//! Invariant: the data blocks that versions share are never copied or moved for one of them alone.

use super::block_io::BlockState;
use super::extents::{FileExtents, without_overlaps};
use super::inodes::{edit, view};
use super::plan::{Body, Bounds, Leaf, LostNode};
use super::records::node_entries;
use super::report::{Did, RepairError};
use super::round::Repair;
use crate::check::Code;
use crate::check::family::{Family, count_children, cross_check};
use luna_format::dropped;
use luna_format::inode::{BODY_AT, Extent, FLAG_REAPING, FLAG_SNAPSHOT, Inode, Layout, MAX_DEPTH};
use luna_format::tree::{ENTRIES_AT, Entry, LEAF_EXTENTS, NodeHeader, check};
use luna_format::{Block, BlockNo, HEADER_BYTES, Ino, Kind};
use std::collections::{BTreeSet, HashMap};
use std::rc::Rc;

/// A node of the old trees.
struct Node {
    level: u16,
    /// Highest birth generation of its extents.
    newest: u32,
    is_suspect: bool,
    /// Some of its extents were dropped.
    has_gap: bool,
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

/// All versions of one image, as they were read.
pub(super) struct ScannedFamily {
    pub(super) family: u64,
    pub(super) versions: Vec<Version>,
    /// The tree nodes by address; `None` for a lost one.
    nodes: HashMap<BlockNo, Option<Node>>,
    /// The blocks that store the deadlists.
    deadlist_blocks: Vec<BlockNo>,
    /// Deadlist entries that their version owns, and that are waiting to be freed.
    dropped: Vec<dropped::Entry>,
    /// The data blocks that were claimed for an intact family.
    claimed: Vec<(BlockNo, u64)>,
    /// The tree nodes and deadlist blocks that no other file has claimed.
    pub(super) metadata: Vec<BlockNo>,
    pub(super) is_broken: bool,
}

/// The extents of the sorted `leaves`, clipped to `[from, to)`.
pub(super) fn within(leaves: &[Leaf], from: u64, to: u64) -> impl Iterator<Item = Extent> + '_ {
    let first = leaves.partition_point(|l| l.last().is_none_or(|e| e.end() <= from));
    let near = leaves[first..].iter().take_while(move |l| l.first().is_none_or(|e| e.logical < to));
    near.flat_map(|l| l.iter()).filter(move |e| e.end() > from && e.logical < to).map(move |e| clip(e, from, to))
}

/// The part of an extent in `[from, to)`.
pub(super) fn clip(e: &Extent, from: u64, to: u64) -> Extent {
    let start = e.logical.max(from);
    let end = e.end().min(to);
    Extent { logical: start, physical: e.physical + (start - e.logical), len: (end - start) as u32, ..*e }
}

/// Whether both extents translate file offsets to the same addresses, and agree on whether they are unwritten.
pub(super) fn is_same_mapping(a: &Extent, b: &Extent) -> bool {
    a.physical.wrapping_sub(a.logical) == b.physical.wrapping_sub(b.logical) && a.unwritten() == b.unwritten()
}

impl Repair<'_> {
    /// Reads the trees of all families, and claims the metadata.
    pub(super) fn read_families(&mut self) -> Result<Vec<ScannedFamily>, RepairError> {
        let mut out = Vec::new();
        for (family, members) in std::mem::take(&mut self.versions) {
            let mut scanned = ScannedFamily {
                family,
                versions: Vec::new(),
                nodes: HashMap::new(),
                deadlist_blocks: Vec::new(),
                dropped: Vec::new(),
                claimed: Vec::new(),
                metadata: Vec::new(),
                is_broken: false,
            };
            let mut inodes = Family::new();
            for (ino, is_suspect) in members {
                let b = self.planned_inode(ino)?;
                scanned.is_broken |= self.resize.contains(&ino);
                self.read_version(&mut scanned, ino, &b, is_suspect)?;
                self.read_deadlist(&mut scanned, ino, &view(&b))?;
                inodes.insert(ino, b);
            }
            self.correct_children(&mut scanned, &mut inodes)?;
            let found = if scanned.is_broken { Vec::new() } else { cross_check(self.io.reader(), self.io.volume(), &inodes)?.findings };
            scanned.is_broken |= !found.is_empty();
            for (code, ino, text) in found {
                self.report_fix(Did::new(code, self.place(ino), format!("the snapshots and clones are rebuilt ({text})")));
            }
            let nodes = scanned.nodes.iter().filter_map(|(block, node)| node.as_ref().map(|_| *block));
            let all: Vec<BlockNo> = nodes.chain(scanned.deadlist_blocks.iter().copied()).collect();
            scanned.metadata = all.iter().copied().filter(|block| self.space.claim_meta(*block)).collect();
            if scanned.metadata.len() < all.len() {
                scanned.is_broken = true;
                self.report_fix(Did::new(Code::U01, self.place(family), "the snapshots and clones are rebuilt: a block has another owner"));
            }
            out.push(scanned);
        }
        Ok(out)
    }

    /// Recounts the children of each version.
    fn correct_children(&mut self, scanned: &mut ScannedFamily, inodes: &mut Family) -> Result<(), RepairError> {
        let children = count_children(scanned.versions.iter().map(|v| (v.ino, &v.fields)));
        for v in &mut scanned.versions {
            let i = v.fields;
            let found = children.get(&v.ino).copied().unwrap_or_default();
            let is_counted = i.children == found.count && i.successor == found.successor;
            // If the origin and its children agree, only the snapshot flag can be wrong.
            let is_unmarked = is_counted && found.count > 0 && i.flags & FLAG_SNAPSHOT == 0;
            if is_counted && !is_unmarked {
                continue;
            }
            let mut b = self.planned_inode(v.ino)?;
            edit(&mut b, |i| {
                i.children = found.count;
                i.successor = found.successor;
                i.flags |= if is_unmarked { FLAG_SNAPSHOT } else { 0 };
            });
            let text = if is_unmarked {
                "marked as a snapshot".into()
            } else {
                format!("{} versions were made from it, not {}", found.count, i.children)
            };
            self.report_fix(Did::new(Code::V01, self.place(v.ino), text));
            v.fields = view(&b);
            inodes.insert(v.ino, b.clone());
            self.plan(v.ino, b, Body::AsIs);
        }
        Ok(())
    }

    fn read_version(&mut self, scanned: &mut ScannedFamily, ino: Ino, b: &Block, is_suspect: bool) -> Result<(), RepairError> {
        let i = view(b);
        let mut v = Version { ino, fields: i, leaves: Vec::new(), nodes: 0, is_suspect, lost: Vec::new() };
        match Layout::from_u8(i.layout) {
            Some(Layout::Extents) => {
                let (leaf, _) = self.read_leaf(scanned, ino, b, BODY_AT, i.count as usize, &mut v.is_suspect);
                self.check_births(scanned, ino, i.birth, newest(&leaf));
                v.leaves.push(leaf);
            }
            Some(Layout::ExtentTree) => {
                let root = node_entries(b, BODY_AT, i.count as usize);
                self.read_subtree(scanned, &mut v, &root, u16::from(i.depth), Bounds::ALL, &mut BTreeSet::new())?;
            }
            _ => {}
        }
        v.leaves.retain(|l| !l.is_empty());
        let is_sorted =
            v.leaves.array_windows().all(|[left, right]| left.last().zip(right.first()).is_none_or(|(a, b)| a.end() <= b.logical));
        if !is_sorted {
            scanned.is_broken = true;
            let all: Vec<Extent> = v.leaves.iter().flat_map(|l| l.iter().copied()).collect();
            v.leaves = into_leaves(&without_overlaps(&all));
        }
        scanned.versions.push(v);
        Ok(())
    }

    /// Reads the extents of a leaf or of an inode. Drops those that are impossible, and returns whether there were any.
    fn read_leaf(
        &mut self,
        scanned: &mut ScannedFamily,
        ino: Ino,
        b: &Block,
        at: usize,
        count: usize,
        is_suspect: &mut bool,
    ) -> (Leaf, bool) {
        let mut c = FileExtents::of_version();
        self.read_extent_list(ino, b, at, count, Bounds::ALL, &mut c);
        if count == 0 {
            self.report_fix(Did::new(Code::E06, self.place(ino).at_block(b.header().block), "an empty list of extents is dropped"));
        }
        scanned.is_broken |= c.broken || count == 0;
        *is_suspect |= c.broken;
        let has_gap = c.list.len() < count;
        (Rc::new(if c.broken { without_overlaps(&c.list) } else { c.list }), has_gap)
    }

    /// Adds the leaves below `all` to `v`. Shared nodes are read only once.
    fn read_subtree(
        &mut self,
        scanned: &mut ScannedFamily,
        v: &mut Version,
        all: &[Entry],
        level: u16,
        Bounds { low, high }: Bounds,
        seen: &mut BTreeSet<BlockNo>,
    ) -> Result<(), RepairError> {
        if level == 0 || level > u16::from(MAX_DEPTH) {
            return Ok(());
        }
        for (n, e) in all.iter().enumerate() {
            let is_inside = e.key >= low && high.is_none_or(|h| e.key < h);
            if n > 0 && !(is_inside && (n == 1 || all[n - 1].key < e.key)) {
                scanned.is_broken = true;
                self.report_fix(Did::new(Code::E07, self.place(v.ino), "the tree is rebuilt with ascending keys"));
            }
            let bounds = Bounds { low: if n == 0 { low } else { e.key }, high: all.get(n + 1).map(|x| x.key).or(high) };
            if !seen.insert(e.child) || !self.read_node(scanned, v.ino, e.child, level - 1)? {
                scanned.is_broken = true;
                v.lost.push(LostNode { block: e.child, bounds });
                continue;
            }
            let Some(node) = scanned.nodes.get(&e.child).and_then(Option::as_ref) else { continue };
            v.nodes += 1;
            v.is_suspect |= node.is_suspect;
            if node.has_gap {
                self.damaged.add(v.ino, Code::E03);
            }
            let newest = node.newest;
            if node.level > 0 {
                let children = node.children.clone();
                self.read_subtree(scanned, v, &children, level - 1, bounds, seen)?;
            } else {
                let leaf = Rc::clone(&node.leaf);
                let is_inside = leaf.first().is_none_or(|e| e.logical >= bounds.low)
                    && leaf.last().zip(bounds.high).is_none_or(|(e, high)| e.end() <= high);
                if !is_inside {
                    scanned.is_broken = true;
                    self.report_fix(Did::new(Code::E05, self.place(v.ino).at_block(e.child), "extents are moved to their leaf"));
                }
                v.leaves.push(leaf);
                self.check_births(scanned, v.ino, v.fields.birth, newest);
            }
        }
        Ok(())
    }

    fn check_births(&mut self, scanned: &mut ScannedFamily, ino: Ino, max_birth: u32, newest: u32) {
        if newest > max_birth {
            scanned.is_broken = true;
            self.report_fix(Did::new(Code::E04, self.place(ino), "extents with an invalid birth generation get a new one"));
        }
    }

    /// Reads a node, unless it was already read for another version. Returns whether it is usable.
    fn read_node(&mut self, scanned: &mut ScannedFamily, ino: Ino, block: BlockNo, level: u16) -> Result<bool, RepairError> {
        if let Some(node) = scanned.nodes.get(&block) {
            return Ok(node.as_ref().is_some_and(|n| n.level == level));
        }
        let node = self.read_new_node(scanned, ino, block)?;
        let is_usable = node.as_ref().is_some_and(|n| n.level == level);
        scanned.nodes.insert(block, node);
        Ok(is_usable)
    }

    fn read_new_node(&mut self, scanned: &mut ScannedFamily, ino: Ino, block: BlockNo) -> Result<Option<Node>, RepairError> {
        let lost = "the part of the files below this node (it reads as zeroes), unless another version has it elsewhere";
        let place = self.place(ino).at_block(block);
        if !self.space.can_be_meta(block) {
            self.report_fix(Did::lost(Code::E06, place, "a child outside of the groups is dropped", lost));
            return Ok(None);
        }
        let b = self.io.read_block(block)?;
        let mut is_suspect = false;
        match self.io.classify(&b, Kind::ExtentNode, block, scanned.family) {
            BlockState::Valid => {}
            BlockState::Suspect(code, text) => {
                scanned.is_broken = true;
                is_suspect = true;
                let text = format!("its valid extents are kept ({text})");
                self.report_fix(Did::lost(code, place.clone(), text, "possibly parts of the file; compare it with a backup"));
            }
            BlockState::Invalid(code, text) => {
                self.report_fix(Did::lost(code, place, text, lost));
                return Ok(None);
            }
        }
        let level = b.view::<NodeHeader>(HEADER_BYTES).map_or(0, |h| h.level);
        let Some(h) = check(&b, level).ok().filter(|_| level < u16::from(MAX_DEPTH)) else {
            self.report_fix(Did::lost(Code::E06, place, "a malformed node is dropped", lost));
            return Ok(None);
        };
        let count = h.count as usize;
        let ((leaf, has_gap), children) = if level == 0 {
            (self.read_leaf(scanned, ino, &b, ENTRIES_AT, count, &mut is_suspect), Vec::new())
        } else {
            ((Leaf::default(), false), node_entries(&b, ENTRIES_AT, count))
        };
        Ok(Some(Node { level, newest: newest(&leaf), is_suspect, has_gap, leaf, children }))
    }

    /// Reads the deadlist of a version.
    fn read_deadlist(&mut self, scanned: &mut ScannedFamily, ino: Ino, i: &Inode) -> Result<(), RepairError> {
        let mut at = i.dropped_first;
        let mut last = 0;
        while at != 0 {
            let is_new = self.space.can_be_meta(at) && !scanned.deadlist_blocks.contains(&at);
            let b = if is_new { Some(self.io.read_block(at)?) } else { None };
            let b = b.filter(|b| matches!(self.io.classify(b, Kind::Dropped, at, scanned.family), BlockState::Valid));
            let Some((header, entries)) = b.as_ref().map(dropped::read) else { break };
            scanned.deadlist_blocks.push(at);
            let is_possible = |e: &dropped::Entry| e.birth() <= i.birth && self.sb.is_in_groups(e.start, u64::from(e.len));
            if header.count as usize > entries.len() || !entries.iter().all(is_possible) {
                break;
            }
            scanned.dropped.extend(entries.into_iter().filter(|e| e.birth() >= i.own_from));
            last = at;
            at = header.next;
        }
        if at != 0 || last != i.dropped_last {
            scanned.is_broken = true;
            self.report_fix(Did::new(Code::V03, self.place(ino), "the deadlist is rebuilt"));
        }
        Ok(())
    }

    /// Claims the data of a family without contradictions, and corrects the block counts. If a block has another owner, the family is broken,
    /// and nothing is claimed.
    pub(super) fn claim_family(&mut self, scanned: &mut ScannedFamily) -> Result<(), RepairError> {
        for v in &scanned.versions {
            let extents = v.leaves.iter().flat_map(|l| l.iter());
            scanned.claimed.extend(extents.filter(|e| e.birth() >= v.fields.own_from).map(|e| (e.physical, u64::from(e.len))));
        }
        if let Some(block) = self.space.claim_all(&scanned.claimed) {
            scanned.claimed.clear();
            self.break_family(scanned, block);
            return Ok(());
        }
        for v in scanned.versions.iter().filter(|v| v.fields.flags & FLAG_REAPING == 0) {
            v.leaves.iter().flat_map(|leaf| leaf.iter()).for_each(|extent| self.report_overwritten_data(v.ino, extent));
            let data: u64 = v.leaves.iter().flat_map(|l| l.iter()).map(|e| u64::from(e.len)).sum();
            let counted = data + v.nodes + u64::from(v.fields.xattr_block != 0);
            if counted != v.fields.blocks {
                let mut b = self.planned_inode(v.ino)?;
                edit(&mut b, |i| i.blocks = counted);
                self.report_fix(Did::new(Code::I05, self.place(v.ino), format!("{counted} blocks, not {}", v.fields.blocks)));
                self.plan(v.ino, b, Body::AsIs);
            }
        }
        Ok(())
    }

    /// Claims the deadlist entries that their versions own. All files except those of broken families have claimed their blocks by now, so
    /// a conflict means that the deadlist is wrong.
    pub(super) fn claim_deadlists(&mut self, scanned: &mut ScannedFamily) {
        let runs: Vec<(BlockNo, u64)> = scanned.dropped.iter().filter(|e| !e.is_node()).map(|e| (e.start, u64::from(e.len))).collect();
        let mut nodes = scanned.dropped.iter().filter(|e| e.is_node()).map(|e| e.start);
        let refused = self.space.claim_all(&runs).or_else(|| nodes.find(|n| !self.space.claim_meta(*n)));
        if let Some(block) = refused {
            self.space.release(&std::mem::take(&mut scanned.claimed));
            self.break_family(scanned, block);
        }
    }

    fn break_family(&mut self, scanned: &mut ScannedFamily, block: BlockNo) {
        scanned.is_broken = true;
        let place = self.place(scanned.family).at_block(block);
        self.report_fix(Did::new(Code::U01, place, "the snapshots and clones are rebuilt: the block has another owner"));
    }
}

fn newest(leaf: &Leaf) -> u32 {
    leaf.iter().map(Extent::birth).max().unwrap_or(0)
}

/// Divides extents into leaves.
pub(super) fn into_leaves(extents: &[Extent]) -> Vec<Leaf> {
    extents.chunks(LEAF_EXTENTS * 3 / 4).map(|part| Rc::new(part.to_vec())).collect()
}
