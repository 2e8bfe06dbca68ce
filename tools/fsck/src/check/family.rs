//! Cross-checks the versions of one image (`docs/internals/snapshots.md`): their ancestry, and whether the blocks that a version inherits,
//! together with the deadlist entries that it does not own, are exactly the blocks of its origin.
//!
//! Sets of blocks are compared by fingerprint, and each tree node is read once, however many versions share it. So the time depends on the
//! metadata that exists, not on the number of versions.
//!
//! Invariant: the level decreases with each step down a tree, and a valid subtree is traversed only once, so the check terminates on any
//! input.

use super::Code;
use super::fingerprint::{Fingerprint, KnownBlocks, Owners, Subtree};
use super::read::Reader;
use super::tree::items;
use luna_format::dropped;
use luna_format::inode::{BODY_AT, FLAG_REAPING, FLAG_SNAPSHOT, Inode, Layout, MAX_DEPTH};
use luna_format::tree::{ENTRIES_AT, Entry, check};
use luna_format::{Block, BlockNo, Expect, HEADER_BYTES, Ino, Kind, VolumeId, open};
use luna_lun::LunError;
use std::collections::{BTreeMap, BTreeSet};

type Result<T> = std::result::Result<T, LunError>;

/// Reads what is not yet known of one version.
struct Trees<'r, 'd> {
    reader: &'r Reader<'d>,
    id: VolumeId,
    family: u64,
    known: &'r mut KnownBlocks,
}

impl Trees<'_, '_> {
    /// The fingerprints of the subtrees rooted at `nodes`; `None` if one is malformed.
    fn subtrees(&mut self, nodes: &[BlockNo], level: u16) -> Result<Option<Subtree>> {
        let mut part = Subtree::default();
        let mut unread = Vec::new();
        for node in nodes {
            if let Some(&(birth, all)) = self.known.subtrees.get(node) {
                if birth >= self.known.owners.own_from {
                    return Ok(None);
                }
                part += Subtree { all, inherited: all };
            } else if let Some((birth, below)) = self.known.leaves.remove(node).filter(|_| level == 0) {
                part += self.add_node(*node, birth, below);
            } else {
                unread.push(*node);
            }
        }
        for (node, fetched) in unread.iter().zip(self.reader.read_blocks(&unread)?) {
            let below = match fetched {
                Ok(b) if !self.known.subtrees.contains_key(node) => self.node(*node, &b, level)?,
                _ => None,
            };
            let Some(below) = below else { return Ok(None) };
            part += below;
        }
        Ok(Some(part))
    }

    fn node(&mut self, node: BlockNo, b: &Block, level: u16) -> Result<Option<Subtree>> {
        let expect = Expect { kind: Kind::ExtentNode, volume: self.id, block: node, owner: Some(self.family) };
        let Some(h) = open(b, &expect).and_then(|_| check(b, level)).ok() else { return Ok(None) };
        Ok(self.entries(&b.0[ENTRIES_AT..], h.count, level)?.map(|below| self.add_node(node, h.birth, below)))
    }

    fn add_node(&mut self, node: BlockNo, birth: u32, mut part: Subtree) -> Subtree {
        part += self.known.owners.run(node, 1, birth, true);
        if birth < self.known.owners.own_from {
            part.inherited = part.all;
        }
        self.known.subtrees.insert(node, (birth, part.all));
        part
    }

    /// Everything below the entries of a node at `level`.
    fn entries(&mut self, body: &[u8], count: u16, level: u16) -> Result<Option<Subtree>> {
        if level == 0 {
            return Ok(Some(self.known.owners.extents(items(body, count.into()))));
        }
        let nodes: Vec<BlockNo> = items::<Entry>(body, count.into()).iter().map(|e| e.child).collect();
        self.subtrees(&nodes, level - 1)
    }

    /// The fingerprints of the blocks that a version maps.
    fn mapped(&mut self, i: &Inode, b: &Block) -> Result<Option<Subtree>> {
        let body = &b.0[BODY_AT..];
        match Layout::from_u8(i.layout) {
            Some(Layout::Extents) => self.entries(body, i.count, 0),
            Some(Layout::ExtentTree) if (1..=MAX_DEPTH).contains(&i.depth) => self.entries(body, i.count, i.depth.into()),
            Some(Layout::Empty | Layout::Inline) => Ok(Some(Subtree::default())),
            _ => Ok(None),
        }
    }

    /// The fingerprint of the deadlist entries that the version does not own.
    fn deadlist(&self, i: &Inode) -> Result<Option<Fingerprint>> {
        if self.known.dropped.is_some() {
            return Ok(self.known.dropped);
        }
        let mut at = i.dropped_first;
        let mut read = BTreeSet::new();
        let mut fingerprint = Fingerprint::default();
        while at != 0 {
            let expect = Expect { kind: Kind::Dropped, volume: self.id, block: at, owner: Some(self.family) };
            let fetched = self.reader.read_blocks(&[at])?.pop().and_then(std::result::Result::ok);
            let Some(b) = fetched.filter(|b| read.insert(at) && open(b, &expect).is_ok()) else { return Ok(None) };
            let (header, entries) = dropped::read(&b);
            fingerprint += self.known.owners.dropped(&entries);
            at = header.next;
        }
        Ok(Some(fingerprint))
    }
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
    let mut check = CrossCheck::new(id, family);
    let mut known = KnownBlocks::default();
    for (ino, version) in origins_first(family) {
        known.owners = owners_of(family, &version);
        check.add(reader, &mut known, ino)?;
    }
    Ok(check.finish())
}

/// In this order, each node is read with the version that owns it.
pub(super) fn origins_first(family: &Family) -> Vec<(Ino, Inode)> {
    let mut order: Vec<(Ino, Inode)> = family.iter().map(|(ino, block)| (*ino, fields(block))).collect();
    order.sort_by_key(|(ino, version)| (version.birth, *ino));
    order
}

pub(super) fn owners_of(family: &Family, version: &Inode) -> Owners {
    let origin = |child: &Inode| family.get(&child.origin).map(fields).filter(|origin| origin.own_from < child.own_from);
    let ancestors = std::iter::successors(origin(version), origin).map(|ancestor| ancestor.own_from).collect();
    Owners { own_from: version.own_from, ancestors }
}

/// The steps of [`cross_check`].
pub(super) struct CrossCheck<'f> {
    id: VolumeId,
    family: &'f Family,
    /// Those of the versions that have not been added yet.
    children: BTreeMap<Ino, Children>,
    /// What each added version maps; `None` if that is unreadable.
    mapped: BTreeMap<Ino, Option<Fingerprint>>,
    result: Comparison,
}

impl<'f> CrossCheck<'f> {
    pub(super) fn new(id: VolumeId, family: &'f Family) -> Self {
        let children = count_children(origins_first(family).iter().map(|(ino, version)| (*ino, version)));
        Self { id, family, children, mapped: BTreeMap::from([(0, Some(Fingerprint::default()))]), result: Comparison::default() }
    }

    pub(super) fn add(&mut self, reader: &Reader<'_>, known: &mut KnownBlocks, ino: Ino) -> Result<()> {
        let block = &self.family[&ino];
        let version = fields(block);
        self.check_ancestry(ino, &version);
        let mut trees = Trees { reader, id: self.id, family: version.family(ino), known };
        let mapped = trees.mapped(&version, block)?;
        self.mapped.insert(ino, mapped.map(|part| part.all));
        self.result.inherited.extend(mapped.map(|part| (ino, part.inherited.blocks)));
        // A version that is being freed drops inherited blocks without adding them to its deadlist, so the two no longer add up.
        let Some(&of_origin) = self.mapped.get(&version.origin).filter(|_| version.flags & FLAG_REAPING == 0) else { return Ok(()) };
        let accounted = mapped.zip(trees.deadlist(&version)?).map(|(part, mut fingerprint)| {
            fingerprint += part.inherited;
            fingerprint
        });
        if accounted.is_none() || accounted != of_origin {
            let count = |set: Option<Fingerprint>| set.map_or_else(|| "unreadable".into(), |set| format!("{} blocks", set.blocks));
            let text = format!("expected all that its origin has ({}), found {}, or other blocks", count(of_origin), count(accounted));
            self.result.findings.push((Code::V04, ino, text));
        }
        Ok(())
    }

    fn check_ancestry(&mut self, ino: Ino, i: &Inode) {
        let out = &mut self.result.findings;
        let found = self.children.remove(&ino).unwrap_or_default();
        if i.children != found.count || i.successor != found.successor {
            let text = format!("expected {} versions made from this one, found {} in the inode, or another set", found.count, i.children);
            out.push((Code::V01, ino, text));
        }
        if found.count > 0 && i.flags & FLAG_SNAPSHOT == 0 {
            out.push((Code::V01, ino, format!("expected a frozen inode, because {} versions were made from it", found.count)));
        }
        let of_origin = self.family.get(&i.origin).map(fields);
        if i.own_from > i.birth || of_origin.is_some_and(|o| o.birth >= i.own_from) {
            let text = format!(
                "expected own blocks from {} on to have birth generations above those of its origin, and up to {}",
                i.own_from, i.birth
            );
            out.push((Code::V01, ino, text));
        }
    }

    pub(super) fn finish(mut self) -> Comparison {
        for (ino, Children { count, .. }) in self.children {
            self.result.findings.push((
                Code::V01,
                ino,
                format!("expected a frozen inode, from which {count} versions were made; found none"),
            ));
        }
        self.result
    }
}
