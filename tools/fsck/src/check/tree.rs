//! Walks the trees of an inode (extent tree or directory tree) from the root down, and checks the extents.
//!
//! Invariants: the recursion is at most [`MAX_DEPTH`] levels deep. A block that already has an owner is not entered. Every key, child
//! address and extent is compared with the bounds that the nodes above it set.

use super::read::Fetched;
use super::{Check, Code, Place, Result};
use luna_format::ag::SegmentType;
use luna_format::inode::{BODY_AT, EXTENT_UNKNOWN, EXTENT_UNWRITTEN, Extent, Inode, Layout, MAX_DEPTH, MAX_SIZE, STAGED};
use luna_format::tree::{self, ENTRIES_AT, Entry, NodeHeader};
use luna_format::{BLOCK_U64, Block, BlockNo, CheckError, HEADER_BYTES, Ino, Kind};
use zerocopy::FromBytes;

/// Number of child nodes to read per batch.
const BATCH: usize = 256;
/// The leaves of this many nodes are read together, which takes up to 32 MiB. Neighbors on the LUN rarely have the same parent.
const PARENTS_PER_BATCH: usize = 32;
/// Maximum length of an extent in blocks.
const MAX_EXTENT_BLOCKS: u64 = (1 << 31) - 1;

/// Number of blocks in a subtree.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Tally {
    pub(super) nodes: u64,
    pub(super) data: u64,
    /// A part of the subtree is unreadable, so the numbers are too small.
    pub(super) broken: bool,
    /// A part is inherited from another version of the image, and was not traversed.
    pub(super) inherited: bool,
}

impl Tally {
    fn add(&mut self, other: Self) {
        self.nodes += other.nodes;
        self.data += other.data;
        self.broken |= other.broken;
        self.inherited |= other.inherited;
    }
}

/// Allowed keys of a subtree: `low` is included, `high` is not.
#[derive(Clone, Copy, Debug)]
pub(super) struct Bounds {
    pub(super) low: u64,
    pub(super) high: Option<u64>,
}

impl Bounds {
    pub(super) const ALL: Self = Self { low: 0, high: None };

    fn contains(&self, key: u64) -> bool {
        key >= self.low && self.high.is_none_or(|h| key < h)
    }
}

/// The owner and kind of a tree, and the codes of its findings.
#[derive(Clone, Copy)]
pub(super) struct Tree {
    pub(super) ino: Ino,
    /// Owner in the headers of its nodes.
    owner: u64,
    /// Nodes with a lower birth generation are inherited.
    own_from: u32,
    node: Kind,
    leaf: Kind,
    shape: Code,
    order: Code,
}

impl Tree {
    /// The extent tree of `ino`.
    pub(super) fn extents(ino: Ino, i: &Inode) -> Self {
        Self {
            ino,
            owner: i.family(ino),
            own_from: i.own_from,
            node: Kind::ExtentNode,
            leaf: Kind::ExtentNode,
            shape: Code::E06,
            order: Code::E07,
        }
    }

    /// The directory tree of `ino`.
    pub(super) fn names(ino: Ino) -> Self {
        Self { ino, owner: ino, own_from: 0, node: Kind::DirNode, leaf: Kind::DirLeaf, shape: Code::D05, order: Code::D06 }
    }
}

/// Called for each leaf with its block, its valid header and its bounds.
pub(super) type OnLeaf<'f> = &'f mut dyn FnMut(&mut Check<'_>, &Block, NodeHeader, Bounds) -> Result<Tally>;

/// The first `n` items in `bytes`. Empty if `bytes` is too short.
pub(super) fn items<T: FromBytes + zerocopy::Immutable + zerocopy::KnownLayout>(bytes: &[u8], n: usize) -> &[T] {
    n.checked_mul(size_of::<T>()).and_then(|len| bytes.get(..len)).and_then(|b| <[T]>::ref_from_bytes(b).ok()).unwrap_or(&[])
}

impl Check<'_> {
    /// Walks the subtrees below `entries`, whose children are nodes of `level`.
    pub(super) fn walk_tree(&mut self, t: Tree, entries: &[Entry], level: u16, bounds: Bounds, on_leaf: OnLeaf<'_>) -> Result<Tally> {
        let mut tally = Tally::default();
        if level >= u16::from(MAX_DEPTH) {
            return Ok(Tally { broken: true, ..tally });
        }
        let mut todo: Vec<(BlockNo, Bounds)> = Vec::with_capacity(entries.len());
        for (i, e) in entries.iter().enumerate() {
            let next = entries.get(i + 1).map(|n| n.key);
            // The first key has no meaning and counts as minus infinity.
            let low = if i == 0 { bounds.low } else { e.key };
            let sorted = i == 0 || (bounds.contains(e.key) && (i == 1 || entries[i - 1].key < e.key));
            if !sorted {
                let text =
                    format!("expected key {i} of a node above level {level} between its neighbours' and its bounds, found {:#x}", e.key);
                let place = self.place(t.ino);
                self.add_finding(t.order, place, text);
            }
            if self.sb.ag_of(e.child).is_none() {
                let place = self.place(t.ino);
                self.add_finding(t.shape, place, format!("expected the address of a node of level {level}, found {}", e.child));
                self.incomplete = true;
                tally.broken = true;
                continue;
            }
            tally.nodes += 1;
            if self.is_known_as_inherited(t, e.child) {
                tally.inherited = true;
                self.check_inherited(t.ino, e.child, 1);
            } else if t.own_from > 0 || self.claim(e.child, 1, SegmentType::Meta, &|c| c.place(t.ino)) {
                todo.push((e.child, Bounds { low, high: next.or(bounds.high) }));
            } else {
                tally.broken = true;
            }
        }
        let reads_ahead = level == 1 && t.node == Kind::ExtentNode;
        for batch in todo.chunks(if reads_ahead { PARENTS_PER_BATCH } else { BATCH }) {
            let wanted: Vec<BlockNo> = batch.iter().map(|(b, _)| *b).collect();
            let nodes = self.reader.read_blocks(&wanted)?;
            if reads_ahead {
                self.reader.read_ahead(&self.leaves_to_check(t, &nodes))?;
            }
            for ((block, bounds), fetched) in batch.iter().zip(nodes) {
                if t.own_from > 0 {
                    // Everything below an inherited node is inherited too, and is checked with its owner.
                    let birth = fetched.as_ref().ok().and_then(|b| b.view::<NodeHeader>(HEADER_BYTES)).map_or(u32::MAX, |h| h.birth);
                    if birth < t.own_from {
                        tally.inherited = true;
                        self.check_inherited(t.ino, *block, 1);
                        continue;
                    }
                    if !self.claim(*block, 1, SegmentType::Meta, &|c| c.place(t.ino)) {
                        tally.broken = true;
                        continue;
                    }
                }
                let below = self.check_node(t, *block, level, *bounds, &fetched, on_leaf)?;
                tally.add(below);
            }
        }
        Ok(tally)
    }

    fn is_known_as_inherited(&self, t: Tree, node: BlockNo) -> bool {
        self.known.as_ref().and_then(|known| known.subtrees.get(&node)).is_some_and(|(birth, _)| *birth < t.own_from)
    }

    /// The parents have not been verified yet, so a damaged one can cause needless reads.
    fn leaves_to_check(&self, t: Tree, parents: &[Fetched]) -> Vec<BlockNo> {
        let entries = parents.iter().flatten().flat_map(|parent| {
            let header = tree::check(parent, 1).ok().filter(|header| header.birth >= t.own_from);
            items::<Entry>(&parent.0[ENTRIES_AT..], header.map_or(0, |header| header.count.into()))
        });
        entries.map(|entry| entry.child).filter(|leaf| !self.is_known_as_inherited(t, *leaf)).collect()
    }

    fn check_node(&mut self, t: Tree, block: BlockNo, level: u16, bounds: Bounds, fetched: &Fetched, on_leaf: OnLeaf<'_>) -> Result<Tally> {
        const BROKEN: Tally = Tally { nodes: 0, data: 0, broken: true, inherited: false };
        let kind = if level == 0 { t.leaf } else { t.node };
        let place = self.place(t.ino);
        let Some((b, _)) = self.open_block(fetched, kind, block, t.owner, place.clone()) else { return Ok(BROKEN) };
        let h = match tree::check(b, level) {
            Ok(h) if h.count > 0 => h,
            Ok(_) => {
                self.add_finding(t.shape, place.at_block(block), "expected at least one entry in a node, found none");
                return Ok(Tally::default());
            }
            Err(e) => {
                let text = match e {
                    CheckError::Field { what: "tree level", found, .. } => format!("expected level {level}, found {found}"),
                    other => super::finding::describe_check_error(&other).1,
                };
                self.add_finding(t.shape, place.at_block(block), text);
                self.incomplete = true;
                return Ok(BROKEN);
            }
        };
        if level == 0 {
            return on_leaf(self, b, h, bounds);
        }
        let entries: Vec<Entry> = items::<Entry>(&b.0[ENTRIES_AT..], h.count as usize).to_vec();
        self.walk_tree(t, &entries, level - 1, bounds, on_leaf)
    }

    /// Checks all extents of a file, in its inode or in a tree, and claims their blocks.
    pub(super) fn check_extents(&mut self, ino: Ino, i: &Inode, b: &Block) -> Result<Tally> {
        match Layout::from_u8(i.layout) {
            Some(Layout::Extents) => {
                let list: Vec<Extent> = items::<Extent>(&b.0[BODY_AT..], i.count as usize).to_vec();
                if list.is_empty() {
                    let place = self.place(ino);
                    self.add_finding(Code::E06, place, "expected at least one extent in the inode, found none");
                }
                Ok(self.check_extent_list((ino, i), None, &list, Bounds::ALL))
            }
            Some(Layout::ExtentTree) => {
                let entries: Vec<Entry> = items::<Entry>(&b.0[BODY_AT..], i.count as usize).to_vec();
                let level = u16::from(i.depth).saturating_sub(1);
                self.walk_tree(Tree::extents(ino, i), &entries, level, Bounds::ALL, &mut |c, leaf, h, bounds| {
                    let list: Vec<Extent> = items::<Extent>(&leaf.0[ENTRIES_AT..], h.count as usize).to_vec();
                    if let Some(known) = &mut c.known {
                        known.leaves.insert(leaf.header().block, (h.birth, known.owners.extents(&list)));
                    }
                    Ok(c.check_extent_list((ino, i), Some(leaf.header().block), &list, bounds))
                })
            }
            _ => Ok(Tally::default()),
        }
    }

    /// Checks the extents of one leaf or inode, and claims their blocks.
    fn check_extent_list(&mut self, (ino, i): (Ino, &Inode), leaf: Option<BlockNo>, list: &[Extent], bounds: Bounds) -> Tally {
        let mut tally = Tally::default();
        let mut end = 0;
        let staged = if i.family == 0 { 0 } else { STAGED };
        for (n, e) in list.iter().enumerate() {
            let len = u64::from(e.len);
            let report = |c: &mut Self, code, text: String| {
                let place = c.place(ino).at_block(leaf.unwrap_or(ino));
                c.add_finding(code, place, text);
            };
            if len == 0 || len > MAX_EXTENT_BLOCKS || e.logical > staged + MAX_SIZE / BLOCK_U64 {
                report(
                    self,
                    Code::E03,
                    format!(
                        "expected 1 to {MAX_EXTENT_BLOCKS} blocks below the maximum file size, found extent {n} of {len} at {}",
                        e.logical
                    ),
                );
                tally.broken = true;
                continue;
            }
            if e.logical < end {
                report(self, Code::E01, format!("expected extent {n} at logical block {end} or later, found {}", e.logical));
            }
            if !bounds.contains(e.logical) || bounds.high.is_some_and(|h| e.end() > h) {
                let text = format!("expected extent {n} within {} to {:?}, found {} to {}", bounds.low, bounds.high, e.logical, e.end());
                report(self, Code::E05, text);
            }
            if e.flags & EXTENT_UNKNOWN != 0 || e.birth() > i.birth {
                let text = format!(
                    "expected no flags but {EXTENT_UNWRITTEN} and birth generations up to {}, found {:#x} in extent {n}",
                    i.birth, e.flags
                );
                report(self, Code::E04, text);
            }
            end = end.max(e.end());
            tally.data += len;
            if !self.space.contains(e.physical, len) {
                report(self, Code::E02, format!("expected blocks of the groups, found extent {n} at {} of {len} blocks", e.physical));
                self.incomplete = true;
                continue;
            }
            if e.birth() < i.own_from {
                self.check_inherited(ino, e.physical, len);
            } else {
                self.claim(e.physical, len, SegmentType::Data, &|c| c.place(ino));
            }
        }
        tally
    }

    /// The location of an inode, with its path if it is known.
    pub(super) fn place(&self, ino: Ino) -> Place {
        Place { ino: Some(ino), path: self.names.path(&self.sb, ino), ..Place::default() }
    }
}
