//! The extent tree of a file: loads and stores its leaves. The root entries are in the body of the inode. A file with
//! few extents has no tree; then the body is treated as its only leaf.
//!
//! Invariants:
//! - A leaf has two bounds, `low` and `next`. No extent in the leaf crosses them.
//! - The key of the first entry in a node is ignored: it counts as minus infinity.
//! - No node is empty.
//! - Each node is counted in `inode.blocks`.
//! - An inherited node is copied before it is changed, and so is each inherited node above it ([`own_path`]).
//!
//! [`super::check_block`] checks each node when it enters the cache. Levels and bounds can only be checked on the path
//! from the root.

use crate::error::{Fetch, FsError, Step, Stop};
use crate::metadata::rule::Rule;
use crate::metadata::transaction::Tx;
use crate::metadata::version::Version;
use crate::metadata::{alloc, inode, lock_names};
use luna_format::inode::{BODY_AT, Extent, INLINE_EXTENTS, Inode, Layout, MAX_DEPTH, ROOT_ENTRIES};
use luna_format::tree::{self, ENTRIES_AT, Entry, LEAF_EXTENTS, NODE_ENTRIES, NodeHeader};
use luna_format::{Block, BlockNo, HEADER_BYTES, Ino};
use std::collections::BTreeSet;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

/// If a tree has only one leaf with at most this many extents, the extents move back into the inode.
const MAX_EXTENTS_TO_COLLAPSE: usize = INLINE_EXTENTS / 2;
/// Leaves that a scan reads together with one that is not in the cache.
const LEAVES_AHEAD: usize = 11;
/// Leaves that random I/O reads together. Even if they are scattered, that takes only two round trips.
const MAX_NEIGHBORS: usize = 24;
/// Nodes of each tree that a comparison reads together.
const CHANGED_NODES_AHEAD: usize = 48;
/// It looks for them below this many further parents.
const CHANGED_PARENTS_AHEAD: usize = 7;

/// A copy of a leaf for changing. Write it with [`store`].
pub(super) struct Leaf {
    pub(super) version: Version,
    pub(super) extents: Vec<Extent>,
    /// The lowest logical block that belongs in this leaf.
    low: u64,
    /// First logical block of the next leaf; `None`: this is the last leaf.
    pub(super) next: Option<u64>,
    /// Nodes from the root (the inode) to the parent of the leaf, with the index of the entry that was followed. Empty:
    /// inline.
    path: Vec<(BlockNo, usize)>,
    /// Block of the leaf; the inode if inline.
    block: BlockNo,
}

/// The path from the root to a leaf, and the bounds of the leaf.
struct LeafPath {
    path: Vec<(BlockNo, usize)>,
    block: BlockNo,
    low: u64,
    next: Option<u64>,
}

fn damaged(ino: Ino, what: &'static str) -> Stop {
    FsError::Damaged { ino, what }.into()
}

/// Returns the first `n` items in `bytes`; `None` if `bytes` is too short.
pub(super) fn items<T: FromBytes + Immutable + KnownLayout>(bytes: &[u8], n: usize) -> Option<&[T]> {
    <[T]>::ref_from_bytes(bytes.get(..n.checked_mul(size_of::<T>())?)?).ok()
}

fn write_items<T: IntoBytes + Immutable>(bytes: &mut [u8], items: &[T]) -> Option<()> {
    let src = items.as_bytes();
    bytes.get_mut(..src.len())?.copy_from_slice(src);
    bytes.get_mut(src.len()..)?.fill(0);
    Some(())
}

/// Returns the layout of a file that can have extents.
fn layout(ino: Ino, i: &Inode) -> Step<Layout> {
    match Layout::from_u8(i.layout) {
        Some(l @ (Layout::Empty | Layout::Extents | Layout::ExtentTree)) => Ok(l),
        Some(Layout::Inline) => Err(FsError::Invalid("the data of the file is inline").into()),
        _ => Err(damaged(ino, "not a file with extents")),
    }
}

fn node_items<T: FromBytes + Immutable + KnownLayout>(ino: Ino, b: &Block, level: u16) -> Step<&[T]> {
    let h = tree::check(b, level)?;
    items(&b.0[ENTRIES_AT..], h.count as usize).ok_or_else(|| damaged(ino, "count of a tree node"))
}

/// Finds the leaf for `logical`.
fn find_leaf(tx: &mut Tx<'_>, ino: Ino, i: &Inode, logical: u64) -> Step<LeafPath> {
    let mut p = LeafPath { path: Vec::new(), block: ino, low: 0, next: None };
    if layout(ino, i)? == Layout::ExtentTree {
        (0..i.depth).rev().try_for_each(|level| find_child(tx, ino, i, logical, level, &mut p))?;
    }
    Ok(p)
}

/// Continues a path to the node at `level`.
fn find_child(tx: &mut Tx<'_>, ino: Ino, i: &Inode, logical: u64, level: u8, p: &mut LeafPath) -> Step<()> {
    let entries: &[Entry] = if p.path.is_empty() {
        items(inode::body(tx, ino)?, i.count as usize).ok_or_else(|| damaged(ino, "count of the tree's root"))?
    } else {
        node_items(ino, tx.read_tree_node(ino, Version::of(ino, i).node(p.block))?, u16::from(level) + 1)?
    };
    let Some(rest) = entries.get(1..) else { return Err(damaged(ino, "an empty tree node")) };
    let at = rest.partition_point(|e| e.key <= logical);
    if at > 0 {
        p.low = p.low.max(entries[at].key);
    }
    if let Some(e) = rest.get(at) {
        p.next = Some(p.next.map_or(e.key, |n| n.min(e.key)));
    }
    let child = entries[at].child;
    p.path.push((p.block, at));
    p.block = child;
    Ok(())
}

/// If the paths of two files to `logical` meet in a node that they share, returns the end of its range. The node is not read: that would need
/// the lock of one file, and then that of the other one, again and again.
pub(super) fn end_of_shared_node(tx: &mut Tx<'_>, files: [Ino; 2], logical: u64) -> Step<Option<u64>> {
    let [a, b] = files;
    let i = inode::get(tx, a)?;
    let j = inode::get(tx, b)?;
    let start = |ino| LeafPath { path: Vec::new(), block: ino, low: 0, next: None };
    let mut p = start(a);
    let mut q = start(b);
    for level in (0..i.depth.max(j.depth)).rev() {
        if level < i.depth {
            find_child(tx, a, &i, logical, level, &mut p)?;
        }
        if level < j.depth {
            find_child(tx, b, &j, logical, level, &mut q)?;
        }
        if p.block == q.block {
            return Ok(Some(p.next.unwrap_or(u64::MAX).min(q.next.unwrap_or(u64::MAX))));
        }
        if level < i.depth.min(j.depth) {
            expect_comparison(tx, [(Version::of(a, &i), &p), (Version::of(b, &j), &q)])?;
        }
    }
    Ok(None)
}

/// Two paths end in different nodes. If one is not cached, the driver may read both, and the following nodes that the trees do not share.
fn expect_comparison(tx: &mut Tx<'_>, sides: [(Version, &LeafPath); 2]) -> Step<()> {
    if !sides.iter().any(|(version, path)| tx.meta.lacks(&version.node(path.block))) {
        return Ok(());
    }
    let mut rows = Vec::new();
    let mut next_parents = Vec::new();
    for (version, LeafPath { path, .. }) in sides {
        rows.push(entries_of(tx, version, path)?);
        next_parents.push(match path[..] {
            [.., (_, position), _] => entries_of(tx, version, &path[..path.len() - 1])?.0.split_off(position + 1),
            _ => Vec::new(),
        });
    }
    // With sparse changes, one parent has too few changed children to keep the LUN busy.
    let pairs = next_parents[0].iter().zip(&next_parents[1]).take_while(|(old, new)| old.key == new.key);
    for (old, new) in pairs.filter(|(old, new)| old.child != new.child).take(CHANGED_PARENTS_AHEAD) {
        let parents = [(sides[0].0, old.child), (sides[1].0, new.child)];
        if parents.iter().any(|(version, parent)| tx.meta.lacks(&version.node(*parent))) {
            break;
        }
        for ((version, parent), (row, level)) in parents.into_iter().zip(&mut rows) {
            row.extend_from_slice(node_items(version.ino, tx.read(version.node(parent))?, *level)?);
        }
    }
    for (((version, path), (row, _)), (other_row, _)) in sides.into_iter().zip(&rows).zip(rows.iter().rev()) {
        let others: BTreeSet<BlockNo> = other_row.iter().map(|entry| entry.child).collect();
        let following = row.iter().map(|entry| entry.child).skip_while(|node| *node != path.block);
        tx.ahead.extend(following.filter(|node| !others.contains(node)).take(CHANGED_NODES_AHEAD).map(|node| version.node(node)));
    }
    Ok(())
}

fn leaf_extents<'a>(tx: &'a mut Tx<'_>, ino: Ino, i: &Inode, p: &LeafPath) -> Step<&'a [Extent]> {
    let list: &[Extent] = if !p.path.is_empty() {
        node_items(ino, tx.read_tree_node(ino, Version::of(ino, i).node(p.block))?, 0)?
    } else if i.layout == Layout::Extents as u8 {
        items(inode::body(tx, ino)?, i.count as usize).ok_or_else(|| damaged(ino, "count of extents"))?
    } else {
        &[]
    };
    if is_within(list, p.low, p.next) { Ok(list) } else { Err(damaged(ino, "an extent outside of its leaf's bounds")) }
}

fn is_within(list: &[Extent], low: u64, next: Option<u64>) -> bool {
    list.first().is_none_or(|e| e.logical >= low) && list.last().is_none_or(|e| next.is_none_or(|n| e.end() <= n))
}

/// Calls `f(extents, low, next)` for the leaf that contains `logical`.
pub(super) fn with_leaf<R>(tx: &mut Tx<'_>, ino: Ino, logical: u64, f: impl FnOnce(&[Extent], u64, Option<u64>) -> R) -> Step<R> {
    let i = inode::get(tx, ino)?;
    let p = find_leaf(tx, ino, &i, logical)?;
    let list = leaf_extents(tx, ino, &i, &p)?;
    Ok(f(list, p.low, p.next))
}

/// A scan is about to read the leaf for `logical`, and then the next ones. If it is not in the cache, the driver may read some of them
/// concurrently.
pub(super) fn expect_scan(tx: &mut Tx<'_>, ino: Ino, logical: u64) -> Step<()> {
    let i = inode::get(tx, ino)?;
    let p = find_leaf(tx, ino, &i, logical)?;
    let Some((parent, at)) = p.path.last().copied().filter(|_| tx.meta.get(p.block).is_none()) else { return Ok(()) };
    let v = Version::of(ino, &i);
    let entries: &[Entry] = if p.path.len() == 1 {
        items(inode::body(tx, ino)?, i.count as usize).ok_or_else(|| damaged(ino, "count of the tree's root"))?
    } else {
        node_items(ino, tx.read(v.node(parent))?, 1)?
    };
    let next: Vec<BlockNo> = entries.iter().skip(at + 1).take(LEAVES_AHEAD).map(|e| e.child).collect();
    tx.ahead = next.into_iter().filter(|b| tx.meta.get(*b).is_none()).map(|b| v.node(b)).collect();
    Ok(())
}

/// Lets the driver read the leaf for `logical` together with its neighbors. Returns a logical block of each one that needs no read.
pub(crate) fn expect_neighbors(tx: &mut Tx<'_>, ino: Ino, logical: u64) -> Step<Vec<u64>> {
    let fields = inode::get(tx, ino)?;
    let version = Version::of(ino, &fields);
    let leaf = find_leaf(tx, ino, &fields, logical)?;
    let Some(&(parent, position)) = leaf.path.last() else { return Ok(Vec::new()) };
    let mut entries: Vec<Entry> = if parent == ino {
        entries_of(tx, version, &leaf.path).map(|(entries, _)| entries)?
    } else {
        node_items(ino, tx.read_tree_node(ino, version.node(parent))?, 1)?.to_vec()
    };
    // The first key has no meaning.
    entries[0].key = entries.get(1).map_or(logical, |second| second.key.saturating_sub(1));
    let group_size = entries.len().div_ceil(entries.len().div_ceil(MAX_NEIGHBORS));
    let group = entries.chunks(group_size).nth(position / group_size).unwrap_or_default();
    tx.ahead = group.iter().map(|entry| version.node(entry.child)).collect();
    Ok(group.iter().filter(|entry| !tx.meta.lacks(&version.node(entry.child))).map(|entry| entry.key).collect())
}

/// The leaves for these logical blocks that are not cached, or the first missing node on the way to each.
pub(crate) fn missing_leaves(tx: &mut Tx<'_>, ino: Ino, blocks: impl Iterator<Item = u64>) -> Vec<Fetch> {
    let Ok(fields) = inode::get(tx, ino) else { return Vec::new() };
    let version = Version::of(ino, &fields);
    let mut nodes = BTreeSet::new();
    for logical in blocks {
        match find_leaf(tx, ino, &fields, logical) {
            Ok(leaf) if !leaf.path.is_empty() => nodes.insert(leaf.block),
            Err(Stop::Block(node)) => nodes.insert(node.block),
            _ => continue,
        };
    }
    // A node that this transaction has created is not on the LUN.
    let stored = nodes.into_iter().filter(|node| !tx.staged.contains_key(node));
    stored.map(|node| version.node(node)).filter(|fetch| tx.meta.lacks(fetch)).collect()
}

/// Returns a copy of the leaf for `logical`. Needs EX.
pub(super) fn load(tx: &mut Tx<'_>, ino: Ino, logical: u64) -> Step<Leaf> {
    tx.need(lock_names::inode(ino), luna_dlm::Mode::Ex)?;
    let i = inode::get(tx, ino)?;
    let version = Version::of(ino, &i);
    version.check_writable()?;
    let mut p = find_leaf(tx, ino, &i, logical)?;
    own_path(tx, version, &mut p)?;
    let stored = leaf_extents(tx, ino, &i, &p)?;
    // Splitting an extent adds two.
    let mut extents = Vec::with_capacity(stored.len() + 2);
    extents.extend_from_slice(stored);
    Ok(Leaf { version, extents, low: p.low, next: p.next, path: p.path, block: p.block })
}

pub(super) struct LeafPlace {
    pub(super) is_owned: bool,
    pub(super) is_first_child: bool,
}

pub(super) fn place_of_leaf(tx: &mut Tx<'_>, ino: Ino, logical: u64) -> Step<LeafPlace> {
    let i = inode::get(tx, ino)?;
    let version = Version::of(ino, &i);
    let p = find_leaf(tx, ino, &i, logical)?;
    let Some(&(_, position)) = p.path.last() else { return Ok(LeafPlace { is_owned: true, is_first_child: true }) };
    Ok(LeafPlace { is_owned: version.owns(birth_of(tx, version, p.block)?), is_first_child: position == 0 })
}

/// The birth generation of a node.
fn birth_of(tx: &mut Tx<'_>, v: Version, block: BlockNo) -> Step<u32> {
    let header = tx.read(v.node(block))?.view::<NodeHeader>(HEADER_BYTES);
    header.map(|h| h.birth).ok_or_else(|| damaged(v.ino, "header of a tree node"))
}

/// Copies the inherited nodes on the path to a leaf, from the top down. The path then leads through the copies.
fn own_path(tx: &mut Tx<'_>, v: Version, p: &mut LeafPath) -> Step<()> {
    for n in 0..p.path.len() {
        let (parent, at) = p.path[n];
        let old = p.path.get(n + 1).map_or(p.block, |(block, _)| *block);
        let birth = birth_of(tx, v, old)?;
        if v.may_change(birth) || tx.meta.disabled.contains(Rule::CopyInheritedNodes) {
            continue;
        }
        let content = tx.read(v.node(old))?.clone();
        let (new, floor) = alloc::meta_block(tx, old)?;
        let copy = tx.create(v.node(new), floor)?;
        copy.0[HEADER_BYTES..].copy_from_slice(&content.0[HEADER_BYTES..]);
        let Some(header) = copy.view_mut::<NodeHeader>(HEADER_BYTES) else { return Err(damaged(v.ino, "header of a tree node")) };
        header.birth = v.birth;
        let (block, entries_at) =
            if n == 0 { (tx.change(inode::fetch_of(v.ino))?, BODY_AT) } else { (tx.change(v.node(parent))?, ENTRIES_AT) };
        let Some(entry) = block.view_mut::<Entry>(entries_at + at * size_of::<Entry>()) else {
            return Err(damaged(v.ino, "index of an entry"));
        };
        entry.child = new;
        v.drop_node(tx, old, birth)?;
        match p.path.get_mut(n + 1) {
            Some((block, _)) => *block = new,
            None => p.block = new,
        }
    }
    Ok(())
}

/// The first leaf of a version that is being deleted. If it is below an inherited node, that node is removed from the tree instead.
pub(super) fn load_first(tx: &mut Tx<'_>, ino: Ino) -> Step<Option<Leaf>> {
    tx.need(lock_names::inode(ino), luna_dlm::Mode::Ex)?;
    let i = inode::get(tx, ino)?;
    let version = Version::of(ino, &i);
    let p = find_leaf(tx, ino, &i, 0)?;
    for n in 1..=p.path.len() {
        let node = p.path.get(n).map_or(p.block, |(block, _)| *block);
        if n == p.path.len() {
            expect_scan(tx, ino, 0)?;
        }
        if !version.owns(birth_of(tx, version, node)?) {
            remove_entry(tx, version, &p.path[..n])?;
            return Ok(None);
        }
    }
    let extents = leaf_extents(tx, ino, &i, &p)?.to_vec();
    Ok(Some(Leaf { version, extents, low: p.low, next: p.next, path: p.path, block: p.block }))
}

/// Writes a changed leaf. Splits or frees nodes if necessary.
pub(super) fn store(tx: &mut Tx<'_>, leaf: Leaf) -> Step<()> {
    let list = &leaf.extents;
    let v = leaf.version;
    let ino = v.ino;
    debug_assert_eq!(super::edit::check(list, tx.sb), None, "invalid extents in a leaf of inode {ino}");
    debug_assert!(is_within(list, leaf.low, leaf.next), "an extent of inode {ino} crosses the bounds of its leaf");
    if leaf.path.is_empty() {
        return if list.len() <= INLINE_EXTENTS { put_inline(tx, ino, list) } else { create_first_leaf(tx, v, list) };
    }
    if list.is_empty() {
        free_node(tx, v, leaf.block)?;
        return remove_entry(tx, v, &leaf.path);
    }
    if list.len() <= LEAF_EXTENTS {
        if leaf.path.len() == 1 && list.len() <= MAX_EXTENTS_TO_COLLAPSE && inode::get(tx, ino)?.count == 1 {
            free_node(tx, v, leaf.block)?;
            return put_inline(tx, ino, list);
        }
        return put_node(tx, v, leaf.block, 0, list);
    }
    // A file that grows at its end should leave full leaves behind, so split near the end.
    let at = if leaf.next.is_none() { LEAF_EXTENTS - 8 } else { list.len() / 2 };
    let (left, right) = list.split_at(at);
    put_node(tx, v, leaf.block, 0, left)?;
    let child = new_node(tx, v, leaf.block, 0, right)?;
    insert_entry(tx, v, &leaf.path, Entry { key: right[0].logical, child })
}

fn put_inline(tx: &mut Tx<'_>, ino: Ino, list: &[Extent]) -> Step<()> {
    write_items(inode::body_mut(tx, ino)?, list).ok_or_else(|| damaged(ino, "too many extents for an inode"))?;
    let layout = if list.is_empty() { Layout::Empty } else { Layout::Extents };
    inode::update(tx, ino, |i| {
        i.layout = layout as u8;
        i.depth = 0;
        i.count = list.len() as u16;
    })
}

fn put_root(tx: &mut Tx<'_>, ino: Ino, depth: u8, entries: &[Entry]) -> Step<()> {
    write_items(inode::body_mut(tx, ino)?, entries).ok_or_else(|| damaged(ino, "too many entries for a root"))?;
    let layout = if entries.is_empty() { Layout::Empty } else { Layout::ExtentTree };
    let depth = if entries.is_empty() { 0 } else { depth };
    inode::update(tx, ino, |i| {
        i.layout = layout as u8;
        i.depth = depth;
        i.count = entries.len() as u16;
    })
}

/// Creates the tree: the extents no longer fit into the inode.
fn create_first_leaf(tx: &mut Tx<'_>, v: Version, list: &[Extent]) -> Step<()> {
    let child = new_node(tx, v, v.ino, 0, list)?;
    put_root(tx, v.ino, 1, &[Entry { key: list[0].logical, child }])
}

fn fill<T: IntoBytes + Immutable>(b: &mut Block, birth: u32, level: u16, list: &[T]) -> Option<()> {
    debug_assert!(!list.is_empty(), "a tree node must not be empty");
    write_items(&mut b.0[ENTRIES_AT..], list)?;
    *b.view_mut::<NodeHeader>(HEADER_BYTES)? = NodeHeader { level, count: list.len() as u16, used: 0, birth, zero: 0 };
    Some(())
}

fn put_node<T: IntoBytes + Immutable>(tx: &mut Tx<'_>, v: Version, block: BlockNo, level: u16, list: &[T]) -> Step<()> {
    debug_assert!(
        v.may_change(birth_of(tx, v, block)?) || tx.meta.disabled.contains(Rule::CopyInheritedNodes),
        "node {block} is inherited, and must be copied before it is changed"
    );
    fill(tx.change(v.node(block))?, v.birth, level, list).ok_or_else(|| damaged(v.ino, "too many entries for a node"))
}

fn new_node<T: IntoBytes + Immutable>(tx: &mut Tx<'_>, v: Version, near: BlockNo, level: u16, list: &[T]) -> Step<BlockNo> {
    let (block, floor) = alloc::meta_block(tx, near)?;
    fill(tx.create(v.node(block), floor)?, v.birth, level, list).ok_or_else(|| damaged(v.ino, "too many entries for a node"))?;
    inode::count_blocks(tx, v.ino, 1)?;
    Ok(block)
}

fn free_node(tx: &mut Tx<'_>, v: Version, block: BlockNo) -> Step<()> {
    let birth = birth_of(tx, v, block)?;
    v.drop_node(tx, block, birth)?;
    inode::count_blocks(tx, v.ino, -1)
}

/// Returns the entries of the last node in `path`, and the level of the node.
fn entries_of(tx: &mut Tx<'_>, v: Version, path: &[(BlockNo, usize)]) -> Step<(Vec<Entry>, u16)> {
    let ino = v.ino;
    let i = inode::get(tx, ino)?;
    let level = (usize::from(i.depth) + 1).checked_sub(path.len()).ok_or_else(|| damaged(ino, "depth of the tree"))? as u16;
    let list = match path {
        [] => return Err(damaged(ino, "depth of the tree")),
        [_] => items(inode::body(tx, ino)?, i.count as usize).ok_or_else(|| damaged(ino, "count of the tree's root"))?,
        [.., (block, _)] => node_items(ino, tx.read(v.node(*block))?, level)?,
    };
    Ok((list.to_vec(), level))
}

/// Adds `new` after the entry that `path` follows. Splits full nodes. If the root is full, the tree gets one more
/// level.
fn insert_entry(tx: &mut Tx<'_>, v: Version, path: &[(BlockNo, usize)], new: Entry) -> Step<()> {
    let ino = v.ino;
    let (mut list, level) = entries_of(tx, v, path)?;
    let Some(((block, at), above)) = path.split_last() else { return Err(damaged(ino, "depth of the tree")) };
    list.insert((at + 1).min(list.len()), new);
    debug_assert!(list[1..].is_sorted_by(|left, right| left.key < right.key), "the keys of a node of inode {ino} are out of order");
    if above.is_empty() {
        if list.len() <= ROOT_ENTRIES {
            return put_root(tx, ino, level as u8, &list);
        }
        if level as u8 >= MAX_DEPTH {
            return Err(FsError::TooBig.into());
        }
        let (left, right) = list.split_at(list.len() / 2);
        let first = Entry { key: left[0].key, child: new_node(tx, v, ino, level, left)? };
        let second = Entry { key: right[0].key, child: new_node(tx, v, ino, level, right)? };
        return put_root(tx, ino, level as u8 + 1, &[first, second]);
    }
    if list.len() <= NODE_ENTRIES {
        return put_node(tx, v, *block, level, &list);
    }
    let cut = if at + 2 >= list.len() { NODE_ENTRIES - 8 } else { list.len() / 2 };
    let (left, right) = list.split_at(cut);
    put_node(tx, v, *block, level, left)?;
    let child = new_node(tx, v, *block, level, right)?;
    insert_entry(tx, v, above, Entry { key: right[0].key, child })
}

/// Removes the entry that `path` follows, because its child was freed. Frees nodes that become empty.
fn remove_entry(tx: &mut Tx<'_>, v: Version, path: &[(BlockNo, usize)]) -> Step<()> {
    let ino = v.ino;
    let (mut list, level) = entries_of(tx, v, path)?;
    let Some(((block, at), above)) = path.split_last() else { return Err(damaged(ino, "depth of the tree")) };
    if *at >= list.len() {
        return Err(damaged(ino, "invalid entry index in a tree node"));
    }
    list.remove(*at);
    if above.is_empty() {
        let (list, level) = shrink_root(tx, v, list, level)?;
        return put_root(tx, ino, level as u8, &list);
    }
    if !list.is_empty() {
        return put_node(tx, v, *block, level, &list);
    }
    free_node(tx, v, *block)?;
    remove_entry(tx, v, above)
}

/// Removes levels: while the root has only one child, and the entries of this child fit into the root, moves them
/// there.
fn shrink_root(tx: &mut Tx<'_>, v: Version, mut list: Vec<Entry>, mut level: u16) -> Step<(Vec<Entry>, u16)> {
    while let ([only], true) = (&list[..], level > 1) {
        let child = only.child;
        let entries: Vec<Entry> = node_items(v.ino, tx.read(v.node(child))?, level - 1)?.to_vec();
        if entries.len() > ROOT_ENTRIES {
            break;
        }
        free_node(tx, v, child)?;
        list = entries;
        level -= 1;
    }
    Ok((list, level))
}
