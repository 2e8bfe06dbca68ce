//! Compares the versions of one disk with each other (`docs/internals/snapshots.md`): who was made from whom, and whether each version borrows or has
//! dropped exactly the blocks that its origin has.
//!
//! Blocks are compared as sums, and each tree node is read once, however many versions share it. So the time depends on the metadata that
//! exists, not on the number of versions.
//!
//! Invariant: a node that is met a second time is not entered again, so this ends on any content.

use super::Code;
use super::read::Reader;
use super::tree::items;
use luna_format::dropped;
use luna_format::inode::{BODY_AT, Extent, FLAG_FROZEN, FLAG_REAPING, Inode, Layout, MAX_DEPTH};
use luna_format::tree::{ENTRIES_AT, Entry, check};
use luna_format::{Block, BlockNo, Expect, HEADER_BYTES, Ino, Kind, VolumeId, open};
use luna_lun::LunError;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::AddAssign;

/// Number of nodes to read at once.
const BATCH: usize = 256;

type Result<T> = std::result::Result<T, LunError>;

/// A set of data blocks and tree nodes with their birth numbers: their number, and a sum that is different for another set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Things {
    blocks: u64,
    sum: u64,
}

impl AddAssign for Things {
    fn add_assign(&mut self, other: Self) {
        (self.blocks, self.sum) = (self.blocks.wrapping_add(other.blocks), self.sum.wrapping_add(other.sum));
    }
}

impl Things {
    /// The blocks `[start, start + len)`. The result does not depend on how a run is divided.
    fn run(start: BlockNo, len: u32, birth: u32, is_node: bool) -> Self {
        let squares = |end: u128| if end == 0 { 0 } else { (end - 1) * end * (2 * end - 1) / 6 };
        let (from, len) = (u128::from(start), u128::from(len));
        let powers = [len, len * (2 * from + len).saturating_sub(1) / 2, squares(from + len) - squares(from)];
        let sum =
            powers.iter().zip(1u64..).map(|(p, n)| (*p as u64).wrapping_mul(mix(u64::from(birth) << 8 | n << 1 | u64::from(is_node))));
        Self { blocks: len as u64, sum: sum.fold(0, u64::wrapping_add) }
    }
}

/// An odd number that depends on all bits of `x` (the last step of splitmix64).
fn mix(mut x: u64) -> u64 {
    x = (x ^ (x >> 30)).wrapping_add(0x9e37_79b9_7f4a_7c15).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    (x ^ (x >> 31)) | 1
}

/// What a part of a version's tree has: all, and what another version lends.
#[derive(Clone, Copy, Default)]
struct Part {
    all: Things,
    inherited: Things,
}

impl AddAssign for Part {
    fn add_assign(&mut self, other: Self) {
        self.all += other.all;
        self.inherited += other.inherited;
    }
}

/// Reads the trees of a family.
struct Trees<'r, 'd> {
    reader: &'r Reader<'d>,
    id: VolumeId,
    family: u64,
    /// Birth number and content of each node that was read.
    seen: HashMap<BlockNo, (u32, Things)>,
}

impl Trees<'_, '_> {
    /// What the subtrees below `nodes` have. `None`: a part is malformed.
    fn subtrees(&mut self, nodes: &[BlockNo], level: u16, own_from: u32) -> Result<Option<Part>> {
        let mut part = Part::default();
        for batch in nodes.chunks(BATCH) {
            let (known, new): (Vec<BlockNo>, Vec<BlockNo>) = batch.iter().partition(|n| self.seen.contains_key(n));
            for (birth, things) in known.iter().filter_map(|n| self.seen.get(n)) {
                if *birth >= own_from {
                    return Ok(None);
                }
                part += Part { all: *things, inherited: *things };
            }
            for (node, fetched) in new.iter().zip(self.reader.read_blocks(&new)?) {
                let below = match fetched {
                    Ok(b) if !self.seen.contains_key(node) => self.node(*node, &b, level, own_from)?,
                    _ => None,
                };
                let Some(below) = below else { return Ok(None) };
                part += below;
            }
        }
        Ok(Some(part))
    }

    fn node(&mut self, node: BlockNo, b: &Block, level: u16, own_from: u32) -> Result<Option<Part>> {
        let expect = Expect { kind: Kind::ExtentNode, volume: self.id, block: node, owner: Some(self.family) };
        let Some(h) = open(b, &expect).and_then(|_| check(b, level)).ok() else { return Ok(None) };
        let (body, count) = (&b.0[ENTRIES_AT..], h.count as usize);
        let below = if level == 0 { Some(extents(body, count, own_from)) } else { self.children(body, count, level - 1, own_from)? };
        let Some(mut part) = below else { return Ok(None) };
        let itself = Things::run(node, 1, h.birth, true);
        part.all += itself;
        if h.birth < own_from {
            part.inherited = part.all;
        }
        self.seen.insert(node, (h.birth, part.all));
        Ok(Some(part))
    }

    fn children(&mut self, body: &[u8], count: usize, level: u16, own_from: u32) -> Result<Option<Part>> {
        let nodes: Vec<BlockNo> = items::<Entry>(body, count).iter().map(|e| e.child).collect();
        self.subtrees(&nodes, level, own_from)
    }

    /// What a version maps.
    fn mapped(&mut self, i: &Inode, b: &Block) -> Result<Option<Part>> {
        let (body, count) = (&b.0[BODY_AT..], i.count as usize);
        match Layout::from_u8(i.layout) {
            Some(Layout::Extents) => Ok(Some(extents(body, count, i.own_from))),
            Some(Layout::ExtentTree) if (1..=MAX_DEPTH).contains(&i.depth) => {
                self.children(body, count, u16::from(i.depth) - 1, i.own_from)
            }
            Some(Layout::Empty | Layout::Inline) => Ok(Some(Part::default())),
            _ => Ok(None),
        }
    }

    /// What a version has dropped, and its origin has.
    fn dropped(&self, i: &Inode) -> Result<Option<Things>> {
        let (mut at, mut read, mut things) = (i.dropped_first, BTreeSet::new(), Things::default());
        while at != 0 {
            let expect = Expect { kind: Kind::Dropped, volume: self.id, block: at, owner: Some(self.family) };
            let fetched = self.reader.read_blocks(&[at])?.pop().and_then(std::result::Result::ok);
            let Some(b) = fetched.filter(|b| read.insert(at) && open(b, &expect).is_ok()) else { return Ok(None) };
            let (header, entries) = dropped::read(&b);
            entries.iter().filter(|e| e.birth() < i.own_from).for_each(|e| things += Things::run(e.start, e.len, e.birth(), e.is_node()));
            at = header.next;
        }
        Ok(Some(things))
    }
}

fn extents(body: &[u8], count: usize, own_from: u32) -> Part {
    let mut part = Part::default();
    for e in items::<Extent>(body, count) {
        let things = Things::run(e.physical, e.len, e.birth(), false);
        part += Part { all: things, inherited: if e.birth() < own_from { things } else { Things::default() } };
    }
    part
}

/// The inodes of all versions of one disk.
pub(crate) type Family = BTreeMap<Ino, Block>;

fn fields(b: &Block) -> Inode {
    b.view::<Inode>(HEADER_BYTES).copied().unwrap_or_else(Inode::empty)
}

/// What `children` and `successor` must be in each origin of these versions.
pub(crate) fn count_children<'a>(versions: impl Iterator<Item = (Ino, &'a Inode)>) -> BTreeMap<Ino, (u32, u64)> {
    let mut children: BTreeMap<Ino, (u32, u64)> = BTreeMap::new();
    for (ino, i) in versions.filter(|(_, i)| i.origin != 0) {
        let (number, successor) = children.entry(i.origin).or_default();
        (*number, *successor) = (*number + 1, *successor ^ ino);
    }
    children
}

/// What a comparison of versions has found.
#[derive(Default)]
pub(crate) struct Compared {
    /// Code, inode, and what is wrong.
    pub(crate) findings: Vec<(Code, Ino, String)>,
    /// How many of its blocks each version borrows, as far as it is readable.
    pub(crate) inherited: BTreeMap<Ino, u64>,
}

/// Finds where the versions of a family contradict each other.
pub(crate) fn contradictions(reader: &Reader<'_>, id: VolumeId, family: &Family) -> Result<Compared> {
    let (mut out, mut inherited) = (Vec::new(), BTreeMap::new());
    // origins before what was made from them, so that each node is read with the version that owns it
    let mut order: Vec<(u32, Ino, Inode)> = family.iter().map(|(ino, b)| (fields(b).birth, *ino, fields(b))).collect();
    order.sort_by_key(|(birth, ino, _)| (*birth, *ino));
    let mut children = count_children(order.iter().map(|(_, ino, i)| (*ino, i)));
    let Some((_, first, i)) = order.first() else { return Ok(Compared::default()) };
    let mut trees = Trees { reader, id, family: i.family(*first), seen: HashMap::new() };
    let mut all = BTreeMap::from([(0, Some(Things::default()))]);
    for (_, ino, i) in &order {
        let found = children.remove(ino).unwrap_or_default();
        if (i.children, i.successor) != found {
            let text = format!("expected {} versions made from this one, found {} in the inode, or another set", found.0, i.children);
            out.push((Code::V01, *ino, text));
        }
        if found.0 > 0 && i.flags & FLAG_FROZEN == 0 {
            out.push((Code::V01, *ino, format!("expected a frozen inode, because {} versions were made from it", found.0)));
        }
        let of_origin = family.get(&i.origin).map(fields);
        if i.own_from > i.birth || of_origin.is_some_and(|o| o.birth >= i.own_from) {
            let text = format!(
                "expected own blocks from {} on to have birth generations above those of its origin, and up to {}",
                i.own_from, i.birth
            );
            out.push((Code::V01, *ino, text));
        }
        let mapped = match family.get(ino) {
            Some(b) => trees.mapped(i, b)?,
            None => None,
        };
        all.insert(*ino, mapped.map(|p| p.all));
        inherited.extend(mapped.map(|p| (*ino, p.inherited.blocks)));
        // what is being deleted has no list any more
        let Some(of_origin) = all.get(&i.origin).copied().filter(|_| i.flags & FLAG_REAPING == 0) else { continue };
        let borrowed = mapped.zip(trees.dropped(i)?).map(|(part, mut things)| {
            things += part.inherited;
            things
        });
        if borrowed.is_none() || borrowed != of_origin {
            let count = |t: Option<Things>| t.map_or_else(|| "unreadable".into(), |t| format!("{} blocks", t.blocks));
            let text = format!("expected all that its origin has ({}), found {}, or other blocks", count(of_origin), count(borrowed));
            out.push((Code::V04, *ino, text));
        }
    }
    for (ino, (number, _)) in children {
        out.push((Code::V01, ino, format!("expected a frozen inode, from which {number} versions were made; found none")));
    }
    Ok(Compared { findings: out, inherited })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sums_do_not_depend_on_the_division_but_on_everything_else() {
        let whole = Things::run(1 << 31, 1000, 5, false);
        for at in [1, 500, 999] {
            let mut parts = Things::run(1 << 31, at, 5, false);
            parts += Things::run((1 << 31) + u64::from(at), 1000 - at, 5, false);
            assert_eq!(parts, whole);
        }
        let others = [(1 << 31, 1000, 6, false), (1 << 31, 1000, 5, true), ((1 << 31) + 1, 1000, 5, false), (0, 1000, 5, false)];
        assert!(others.iter().all(|(start, len, birth, node)| Things::run(*start, *len, *birth, *node) != whole));
    }
}
