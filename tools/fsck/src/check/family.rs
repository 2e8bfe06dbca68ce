//! Cross-checks the versions of one image (`docs/internals/snapshots.md`): their ancestry, and whether the blocks that a version inherits,
//! together with the deadlist entries that it does not own, are exactly the blocks of its origin.
//!
//! Sets of blocks are compared by fingerprint, and each tree node is read once, however many versions share it. So the time depends on the
//! metadata that exists, not on the number of versions.
//!
//! Invariant: the level decreases with each step down a tree, and a valid subtree is traversed only once, so the check terminates on any
//! input.

use super::Code;
use super::read::Reader;
use super::tree::items;
use luna_format::dropped;
use luna_format::inode::{BODY_AT, Extent, FLAG_REAPING, FLAG_SNAPSHOT, Inode, Layout, MAX_DEPTH};
use luna_format::tree::{ENTRIES_AT, Entry, check};
use luna_format::{Block, BlockNo, Expect, HEADER_BYTES, Ino, Kind, VolumeId, open};
use luna_lun::LunError;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::num::Wrapping;
use std::ops::AddAssign;

/// Number of nodes to read per batch.
const BATCH: usize = 256;

type Result<T> = std::result::Result<T, LunError>;

/// The size and an additive hash of a set of data blocks and tree nodes, including their birth generations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Fingerprint {
    blocks: u64,
    sum: u64,
}

impl AddAssign for Fingerprint {
    fn add_assign(&mut self, other: Self) {
        self.blocks = self.blocks.wrapping_add(other.blocks);
        self.sum = self.sum.wrapping_add(other.sum);
    }
}

impl Fingerprint {
    /// The blocks `[start, start + len)`. The result does not depend on how a run is divided.
    fn run(start: BlockNo, len: u32, birth: u32, is_node: bool) -> Self {
        // The sums of the offsets within the run are exact. The start may be any number on a damaged volume, so its terms wrap around.
        let count = u128::from(len);
        let offsets = count * count.saturating_sub(1) / 2;
        let squared_offsets = Wrapping((offsets * (2 * count).saturating_sub(1) / 3) as u64);
        let offsets = Wrapping(offsets as u64);
        let count = Wrapping(u64::from(len));
        let start = Wrapping(start);
        let powers = [count, count * start + offsets, count * start * start + Wrapping(2) * start * offsets + squared_offsets];
        let weight = |n: u64| Wrapping(mix(u64::from(birth) << 8 | n << 1 | u64::from(is_node)));
        let sum: Wrapping<u64> = powers.into_iter().zip(1..).map(|(power, n)| power * weight(n)).sum();
        Self { blocks: count.0, sum: sum.0 }
    }
}

/// An odd number that depends on all bits of `x` (the last step of splitmix64).
fn mix(mut x: u64) -> u64 {
    x = (x ^ (x >> 30)).wrapping_add(0x9e37_79b9_7f4a_7c15).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    (x ^ (x >> 31)) | 1
}

/// The fingerprints of a subtree: of all its blocks, and of the inherited ones.
#[derive(Clone, Copy, Default)]
struct Subtree {
    all: Fingerprint,
    inherited: Fingerprint,
}

impl AddAssign for Subtree {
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
    /// Birth generation and fingerprint of each node that was read.
    seen: HashMap<BlockNo, (u32, Fingerprint)>,
}

impl Trees<'_, '_> {
    /// The fingerprints of the subtrees rooted at `nodes`; `None` if one is malformed.
    fn subtrees(&mut self, nodes: &[BlockNo], level: u16, own_from: u32) -> Result<Option<Subtree>> {
        let mut part = Subtree::default();
        for batch in nodes.chunks(BATCH) {
            let (known, new): (Vec<BlockNo>, Vec<BlockNo>) = batch.iter().partition(|n| self.seen.contains_key(n));
            for (birth, fingerprint) in known.iter().filter_map(|n| self.seen.get(n)) {
                if *birth >= own_from {
                    return Ok(None);
                }
                part += Subtree { all: *fingerprint, inherited: *fingerprint };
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

    fn node(&mut self, node: BlockNo, b: &Block, level: u16, own_from: u32) -> Result<Option<Subtree>> {
        let expect = Expect { kind: Kind::ExtentNode, volume: self.id, block: node, owner: Some(self.family) };
        let Some(h) = open(b, &expect).and_then(|_| check(b, level)).ok() else { return Ok(None) };
        let body = &b.0[ENTRIES_AT..];
        let count = h.count as usize;
        let below = if level == 0 { Some(extents(body, count, own_from)) } else { self.children(body, count, level - 1, own_from)? };
        let Some(mut part) = below else { return Ok(None) };
        let itself = Fingerprint::run(node, 1, h.birth, true);
        part.all += itself;
        if h.birth < own_from {
            part.inherited = part.all;
        }
        self.seen.insert(node, (h.birth, part.all));
        Ok(Some(part))
    }

    fn children(&mut self, body: &[u8], count: usize, level: u16, own_from: u32) -> Result<Option<Subtree>> {
        let nodes: Vec<BlockNo> = items::<Entry>(body, count).iter().map(|e| e.child).collect();
        self.subtrees(&nodes, level, own_from)
    }

    /// The fingerprints of the blocks that a version maps.
    fn mapped(&mut self, i: &Inode, b: &Block) -> Result<Option<Subtree>> {
        let body = &b.0[BODY_AT..];
        let count = i.count as usize;
        match Layout::from_u8(i.layout) {
            Some(Layout::Extents) => Ok(Some(extents(body, count, i.own_from))),
            Some(Layout::ExtentTree) if (1..=MAX_DEPTH).contains(&i.depth) => {
                self.children(body, count, u16::from(i.depth) - 1, i.own_from)
            }
            Some(Layout::Empty | Layout::Inline) => Ok(Some(Subtree::default())),
            _ => Ok(None),
        }
    }

    /// The fingerprint of the deadlist entries that the version does not own.
    fn deadlist(&self, i: &Inode) -> Result<Option<Fingerprint>> {
        let mut at = i.dropped_first;
        let mut read = BTreeSet::new();
        let mut fingerprint = Fingerprint::default();
        while at != 0 {
            let expect = Expect { kind: Kind::Dropped, volume: self.id, block: at, owner: Some(self.family) };
            let fetched = self.reader.read_blocks(&[at])?.pop().and_then(std::result::Result::ok);
            let Some(b) = fetched.filter(|b| read.insert(at) && open(b, &expect).is_ok()) else { return Ok(None) };
            let (header, entries) = dropped::read(&b);
            entries
                .iter()
                .filter(|e| e.birth() < i.own_from)
                .for_each(|e| fingerprint += Fingerprint::run(e.start, e.len, e.birth(), e.is_node()));
            at = header.next;
        }
        Ok(Some(fingerprint))
    }
}

fn extents(body: &[u8], count: usize, own_from: u32) -> Subtree {
    let mut part = Subtree::default();
    for e in items::<Extent>(body, count) {
        let fingerprint = Fingerprint::run(e.physical, e.len, e.birth(), false);
        part += Subtree { all: fingerprint, inherited: if e.birth() < own_from { fingerprint } else { Fingerprint::default() } };
    }
    part
}

/// The inodes of all versions of one image.
pub(crate) type Family = BTreeMap<Ino, Block>;

fn fields(b: &Block) -> Inode {
    b.view::<Inode>(HEADER_BYTES).copied().unwrap_or_else(Inode::empty)
}

/// The children of a version, as its inode records them.
#[derive(Clone, Copy, Default)]
pub(crate) struct Children {
    pub(crate) count: u32,
    /// The XOR of their inode numbers.
    pub(crate) successor: u64,
}

/// The expected values of `children` and `successor` for each origin of these versions.
pub(crate) fn count_children<'a>(versions: impl Iterator<Item = (Ino, &'a Inode)>) -> BTreeMap<Ino, Children> {
    let mut children: BTreeMap<Ino, Children> = BTreeMap::new();
    for (ino, i) in versions.filter(|(_, i)| i.origin != 0) {
        let of_origin = children.entry(i.origin).or_default();
        of_origin.count += 1;
        of_origin.successor ^= ino;
    }
    children
}

/// What a comparison of versions has found.
#[derive(Default)]
pub(crate) struct Comparison {
    /// Code, inode, and what is wrong.
    pub(crate) findings: Vec<(Code, Ino, String)>,
    /// The number of inherited blocks in each version whose tree is readable.
    pub(crate) inherited: BTreeMap<Ino, u64>,
}

/// Finds where the versions of a family contradict each other.
pub(crate) fn cross_check(reader: &Reader<'_>, id: VolumeId, family: &Family) -> Result<Comparison> {
    let mut out = Vec::new();
    let mut inherited = BTreeMap::new();
    // Sort origins before their children, so that each node is read with the version that owns it.
    let mut order: Vec<(u32, Ino, Inode)> = family.iter().map(|(ino, b)| (fields(b).birth, *ino, fields(b))).collect();
    order.sort_by_key(|(birth, ino, _)| (*birth, *ino));
    let mut children = count_children(order.iter().map(|(_, ino, i)| (*ino, i)));
    let Some((_, first, i)) = order.first() else { return Ok(Comparison::default()) };
    let mut trees = Trees { reader, id, family: i.family(*first), seen: HashMap::new() };
    let mut all = BTreeMap::from([(0, Some(Fingerprint::default()))]);
    for (_, ino, i) in &order {
        let found = children.remove(ino).unwrap_or_default();
        if i.children != found.count || i.successor != found.successor {
            let text = format!("expected {} versions made from this one, found {} in the inode, or another set", found.count, i.children);
            out.push((Code::V01, *ino, text));
        }
        if found.count > 0 && i.flags & FLAG_SNAPSHOT == 0 {
            out.push((Code::V01, *ino, format!("expected a frozen inode, because {} versions were made from it", found.count)));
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
        // A version that is being freed drops inherited blocks without adding them to its deadlist, so the two no longer add up.
        let Some(of_origin) = all.get(&i.origin).copied().filter(|_| i.flags & FLAG_REAPING == 0) else { continue };
        let accounted = mapped.zip(trees.deadlist(i)?).map(|(part, mut fingerprint)| {
            fingerprint += part.inherited;
            fingerprint
        });
        if accounted.is_none() || accounted != of_origin {
            let count = |t: Option<Fingerprint>| t.map_or_else(|| "unreadable".into(), |t| format!("{} blocks", t.blocks));
            let text = format!("expected all that its origin has ({}), found {}, or other blocks", count(of_origin), count(accounted));
            out.push((Code::V04, *ino, text));
        }
    }
    for (ino, Children { count: number, .. }) in children {
        out.push((Code::V01, ino, format!("expected a frozen inode, from which {number} versions were made; found none")));
    }
    Ok(Comparison { findings: out, inherited })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_addresses_do_not_overflow() {
        let start = u64::MAX - u64::from(u32::MAX);
        let mut parts = Fingerprint::run(start, 7, 5, false);
        parts += Fingerprint::run(start + 7, u32::MAX - 7, 5, false);
        assert_eq!(parts, Fingerprint::run(start, u32::MAX, 5, false));
    }

    #[test]
    fn sums_do_not_depend_on_the_division_but_on_everything_else() {
        let whole = Fingerprint::run(1 << 31, 1000, 5, false);
        for at in [1, 500, 999] {
            let mut parts = Fingerprint::run(1 << 31, at, 5, false);
            parts += Fingerprint::run((1 << 31) + u64::from(at), 1000 - at, 5, false);
            assert_eq!(parts, whole);
        }
        let others = [(1 << 31, 1000, 6, false), (1 << 31, 1000, 5, true), ((1 << 31) + 1, 1000, 5, false), (0, 1000, 5, false)];
        assert!(others.iter().all(|(start, len, birth, node)| Fingerprint::run(*start, *len, *birth, *node) != whole));
    }
}
