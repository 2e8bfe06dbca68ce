//! Repairs the extents of files: drops invalid ones, resolves blocks with two owners, and writes a new tree if anything was wrong.
//!
//! Runs after all metadata is claimed, so no file gets a metadata block as data. If two files claim a block, the first one in the order of
//! the walk keeps it, and each later one gets a copy. A file with a wrong checksum in its inode or tree comes last, and gets a hole
//! instead, because its extents are less certain. The files whose content is wrong afterwards are marked (`damage_marks.rs`).
//!
//! Invariant: after the repair of a file, no other file owns its blocks.

use super::block_io::BlockState;
use super::inodes::{edit, view};
use super::plan::{Body, Bounds, NewExtent};
use super::records::{node_entries, set_node_header};
use super::report::{Did, RepairError};
use super::round::Repair;
use super::space::Claim;
use crate::check::{Code, MAX_CLAIM_FACTOR};
use luna_format::inode::{
    BODY_AT, EXTENT_UNKNOWN, EXTENT_UNWRITTEN, Extent, INLINE_EXTENTS, Layout, MAX_DEPTH, MAX_SIZE, ROOT_ENTRIES, STAGED,
};
use luna_format::tree::{ENTRIES_AT, Entry, LEAF_EXTENTS, check};
use luna_format::{BLOCK_U64, Block, BlockNo, Ino, Kind};
use luna_lun::{AlignedBuf, Durability};
use std::collections::BTreeMap;
use std::rc::Rc;
use zerocopy::IntoBytes;

/// Maximum length of an extent in blocks.
const MAX_EXTENT_BLOCKS: u64 = (1 << 31) - 1;
/// Number of blocks to copy per batch.
const COPY_BLOCKS: u64 = 256;

/// The extents of a file as they were read.
#[derive(Default)]
pub(super) struct FileExtents {
    pub(super) list: Vec<Extent>,
    nodes: Vec<BlockNo>,
    pub(super) broken: bool,
    suspect: bool,
    /// Logical block after the last extent.
    end: u64,
    /// The extents have birth generations, and some may be staged.
    pub(super) is_version: bool,
}

impl FileExtents {
    pub(super) fn of_version() -> Self {
        Self { is_version: true, ..Self::default() }
    }
}

impl Repair<'_> {
    /// Repairs the extents of all files, those with wrong checksums last.
    pub(super) fn repair_files(&mut self) -> Result<(), RepairError> {
        let all = std::mem::take(&mut self.files);
        let total = all.len() as u64 * 2;
        // Read the extent trees first: their nodes are metadata, and no file may get them as data.
        let mut trees = BTreeMap::new();
        for (n, (ino, _)) in all.iter().enumerate() {
            self.progress("files", n as u64, total);
            let b = self.planned_inode(*ino)?;
            if view(&b).layout == Layout::ExtentTree as u8 {
                let c = self.read_extents(*ino, &b)?;
                trees.insert(*ino, c);
            }
        }
        let mut families = self.read_families()?;
        families.iter_mut().filter(|d| !d.is_broken).try_for_each(|d| self.claim_family(d))?;
        let mut later = Vec::new();
        for (n, (ino, suspect)) in all.into_iter().enumerate() {
            self.progress("files", total / 2 + n as u64, total);
            let b = self.planned_inode(ino)?;
            let c = match trees.remove(&ino) {
                Some(c) => c,
                None => self.read_extents(ino, &b)?,
            };
            if suspect || c.suspect { later.push((ino, b, c)) } else { self.repair_file(ino, b, c, false)? }
        }
        for (ino, b, c) in later {
            self.repair_file(ino, b, c, true)?;
        }
        families.iter_mut().filter(|d| !d.is_broken).for_each(|d| self.claim_deadlists(d));
        for version in families.iter().flat_map(|scanned| &scanned.versions) {
            for leaf in &version.leaves {
                self.damaged.note_extents(version.ino, Rc::clone(leaf));
            }
            if !version.lost.is_empty() {
                self.damaged.add(version.ino, Code::E06);
            }
        }
        self.plan_families(families)
    }

    fn read_extents(&mut self, ino: Ino, b: &Block) -> Result<FileExtents, RepairError> {
        let i = view(b);
        let mut c = FileExtents::default();
        if i.layout == Layout::Extents as u8 {
            if i.count == 0 {
                self.report_extent_error(&mut c, Code::E06, ino, ino, "the empty list of extents is dropped");
            }
            self.read_extent_list(ino, b, BODY_AT, i.count as usize, Bounds::ALL, &mut c);
        } else if i.layout == Layout::ExtentTree as u8 {
            let root = node_entries(b, BODY_AT, i.count as usize);
            self.read_extent_subtree(ino, &root, u16::from(i.depth), Bounds::ALL, &mut c)?;
        }
        Ok(c)
    }

    fn report_extent_error(&mut self, c: &mut FileExtents, code: Code, ino: Ino, block: BlockNo, text: &str) {
        c.broken = true;
        self.report_fix(Did::new(code, self.place(ino).at_block(block), text));
    }

    fn read_extent_subtree(&mut self, ino: Ino, all: &[Entry], level: u16, bounds: Bounds, c: &mut FileExtents) -> Result<(), RepairError> {
        if level == 0 || level > u16::from(MAX_DEPTH) {
            return Ok(());
        }
        for (n, e) in all.iter().enumerate() {
            let inside = e.key >= bounds.low && bounds.high.is_none_or(|h| e.key < h);
            if n > 0 && !(inside && (n == 1 || all[n - 1].key < e.key)) {
                self.report_extent_error(c, Code::E07, ino, ino, "the tree is rebuilt with ascending keys");
            }
            let lost = "the part of the file below this node (it reads as zeroes)";
            if !self.space.can_be_meta(e.child) {
                c.broken = true;
                self.report_lost_data(Did::lost(Code::E06, self.place(ino), "a child outside of the groups is dropped", lost));
                continue;
            }
            let b = self.io.read_block(e.child)?;
            match self.io.classify(&b, Kind::ExtentNode, e.child, ino) {
                BlockState::Valid => {}
                BlockState::Suspect(code, text) => {
                    c.broken = true;
                    c.suspect = true;
                    let place = self.place(ino).at_block(e.child);
                    self.report_fix(Did::lost(
                        code,
                        place,
                        format!("its valid extents are kept ({text})"),
                        "possibly parts of the file; compare it with a backup",
                    ));
                }
                BlockState::Invalid(code, text) => {
                    c.broken = true;
                    self.report_lost_data(Did::lost(code, self.place(ino).at_block(e.child), text, lost));
                    continue;
                }
            }
            if !self.space.claim_meta(e.child) {
                self.report_extent_error(c, Code::U01, ino, e.child, "a second reference to a block is dropped");
                continue;
            }
            c.nodes.push(e.child);
            let low = if n == 0 { bounds.low } else { e.key };
            self.read_extent_node(ino, &b, level - 1, Bounds { low, high: all.get(n + 1).map(|x| x.key).or(bounds.high) }, c)?;
        }
        Ok(())
    }

    fn read_extent_node(&mut self, ino: Ino, b: &Block, level: u16, bounds: Bounds, c: &mut FileExtents) -> Result<(), RepairError> {
        let block = b.header().block;
        let cap = if level == 0 { LEAF_EXTENTS } else { luna_format::tree::NODE_ENTRIES };
        let count = match check(b, level) {
            Ok(h) => h.count as usize,
            Err(_) => {
                self.report_extent_error(c, Code::E06, ino, block, "the valid entries of a malformed node are kept");
                let raw = b.view::<luna_format::tree::NodeHeader>(luna_format::HEADER_BYTES).map_or(0, |h| h.count as usize);
                if raw > cap { cap } else { raw }
            }
        };
        if count == 0 {
            self.report_extent_error(c, Code::E06, ino, block, "an empty node is dropped");
        }
        if level > 0 {
            return self.read_extent_subtree(ino, &node_entries(b, ENTRIES_AT, count), level, bounds, c);
        }
        self.read_extent_list(ino, b, ENTRIES_AT, count, bounds, c);
        Ok(())
    }

    pub(super) fn read_extent_list(&mut self, ino: Ino, b: &Block, at: usize, count: usize, bounds: Bounds, c: &mut FileExtents) {
        let block = b.header().block;
        let (known, max_logical) =
            if c.is_version { (!EXTENT_UNKNOWN, STAGED + MAX_SIZE / BLOCK_U64) } else { (EXTENT_UNWRITTEN, MAX_SIZE / BLOCK_U64) };
        for n in 0..count {
            let Some(mut e) = b.view::<Extent>(at + n * size_of::<Extent>()).copied() else { break };
            let len = u64::from(e.len);
            let drop_extent = |r: &mut Self, c: &mut FileExtents, code, text: String| {
                c.broken = true;
                r.report_lost_data(Did::lost(code, r.place(ino).at_block(block), text, "that part of the file (it reads as zeroes)"));
            };
            if len == 0 || len > MAX_EXTENT_BLOCKS || e.logical > max_logical {
                drop_extent(self, c, Code::E03, format!("extent {n} of {len} blocks at {} is dropped", e.logical));
                continue;
            }
            if !self.sb.is_in_groups(e.physical, len) {
                drop_extent(self, c, Code::E02, format!("extent {n} of {len} blocks at {} points outside of the groups", e.logical));
                continue;
            }
            if e.flags & !known != 0 {
                self.report_extent_error(c, Code::E04, ino, block, &format!("unknown flags of extent {n} are cleared"));
                e.flags &= known;
            }
            if e.logical < bounds.low || bounds.high.is_some_and(|h| e.end() > h) {
                self.report_extent_error(c, Code::E05, ino, block, &format!("extent {n} is moved to its leaf"));
            }
            if e.logical < c.end {
                self.report_extent_error(c, Code::E01, ino, block, &format!("extent {n} is sorted and no longer overlaps"));
            }
            c.end = c.end.max(e.end());
            c.list.push(e);
        }
    }

    /// Claims the blocks of a file, and plans its new extents if anything was wrong.
    fn repair_file(&mut self, ino: Ino, b: Block, mut c: FileExtents, suspect: bool) -> Result<(), RepairError> {
        // If two extents describe the same part of the file, the first one in the tree wins.
        let list = if c.broken { without_overlaps(&c.list) } else { std::mem::take(&mut c.list) };
        let mut parts = Vec::with_capacity(list.len());
        for e in &list {
            self.claim_extent(ino, *e, suspect, &mut c.broken, &mut parts);
        }
        self.damaged.note_extents(ino, Rc::new(list));
        let data: u64 = parts.iter().map(|p| u64::from(p.extent.len)).sum();
        let mut block = b;
        let mut changed = c.broken;
        if self.resize.remove(&ino) {
            let end = parts.last().map_or(0, |p| p.extent.end() * BLOCK_U64);
            edit(&mut block, |i| i.size = end);
            changed = true;
        }
        let i = view(&block);
        let counted = data + c.nodes.len() as u64 + u64::from(i.xattr_block != 0);
        if !c.broken && i.blocks != counted {
            edit(&mut block, |i| i.blocks = counted);
            self.report_fix(Did::new(Code::I05, self.place(ino), format!("{counted} blocks, not {}", i.blocks)));
            changed = true;
        }
        if c.broken {
            c.nodes.iter().for_each(|n| self.space.free_later(*n));
            self.plan(ino, block, Body::Extents(parts));
        } else if changed {
            self.plan(ino, block, Body::AsIs);
        }
        Ok(())
    }

    /// Claims the blocks of one extent, and decides for each part of it: keep, copy, or hole.
    pub(super) fn claim_extent(&mut self, ino: Ino, e: Extent, suspect: bool, broken: &mut bool, parts: &mut Vec<NewExtent>) {
        let hole = "that part of the file (it reads as zeroes)";
        self.report_overwritten_data(ino, &e);
        let Some(runs) = self.space.claim_blocks(e.physical, u64::from(e.len)) else {
            *broken = true;
            let text = format!("{} blocks are dropped: files have {MAX_CLAIM_FACTOR} times as many blocks as there are", e.len);
            self.report_lost_data(Did::lost(Code::U01, self.place(ino).at_block(e.physical), text, hole));
            return;
        };
        for (at, n, claim) in runs {
            let part = Extent { logical: e.logical + (at - e.physical), physical: at, len: n as u32, flags: e.flags };
            let place = self.place(ino).at_block(at);
            let copy = match claim {
                Claim::Granted => false,
                Claim::AmongMetadata => {
                    self.report_fix(Did::new(Code::U06, place, format!("{n} blocks of data among metadata are moved")));
                    true
                }
                Claim::OtherFile if suspect => {
                    *broken = true;
                    self.report_lost_data(Did::lost(
                        Code::U01,
                        place,
                        format!("{n} blocks also belong to another file, which keeps them"),
                        hole,
                    ));
                    continue;
                }
                Claim::OtherFile => {
                    if !part.unwritten() {
                        self.damaged.add(ino, Code::U01);
                        self.damaged.add_contested(&part);
                    }
                    self.report_fix(Did::lost(
                        Code::U01,
                        place,
                        format!("{n} blocks are copied; the first owner keeps its own"),
                        "it is unknown which file the content belongs to",
                    ));
                    true
                }
                Claim::Metadata | Claim::Outside => {
                    *broken = true;
                    self.report_lost_data(Did::lost(Code::U01, place, format!("{n} blocks are metadata"), hole));
                    continue;
                }
            };
            *broken |= copy;
            match parts.last_mut() {
                Some(p) if !copy && !p.copy && is_contiguous(&p.extent, &part) => p.extent.len += part.len,
                _ => parts.push(NewExtent { extent: part, copy }),
            }
        }
    }

    /// Sets the extents of inode `ino` to `parts`. Copies data and writes tree nodes to new blocks immediately; the caller writes `inode`.
    pub(super) fn write_extents(&mut self, ino: Ino, inode: &mut Block, parts: &[NewExtent]) -> Result<(), RepairError> {
        let mut list = Vec::with_capacity(parts.len());
        for p in parts {
            if p.copy { self.copy_extent(ino, p.extent, &mut list)? } else { list.push(p.extent) }
        }
        let mut nodes = 0;
        inode.0[BODY_AT..].fill(0);
        let (layout, depth, count) = if list.len() <= INLINE_EXTENTS {
            let bytes = list.as_bytes();
            inode.0[BODY_AT..BODY_AT + bytes.len()].copy_from_slice(bytes);
            (if list.is_empty() { Layout::Empty } else { Layout::Extents }, 0, list.len())
        } else {
            let mut leaves = Vec::new();
            for chunk in list.chunks(LEAF_EXTENTS * 3 / 4) {
                leaves.push(Entry { key: chunk[0].logical, child: self.write_leaf(ino, chunk, 0)? });
            }
            let (above, depth, root) = self.write_tree_above(ino, &leaves, 0, inode)?;
            nodes = leaves.len() + above.len();
            (Layout::ExtentTree, depth, root)
        };
        let data: u64 = list.iter().map(|e| u64::from(e.len)).sum();
        edit(inode, |i| {
            i.layout = layout as u8;
            i.depth = depth;
            i.count = count as u16;
            i.inline_len = 0;
            i.blocks = data + nodes as u64 + u64::from(i.xattr_block != 0);
        });
        Ok(())
    }

    /// Writes a leaf of an extent tree to a new block.
    pub(super) fn write_leaf(&mut self, owner: u64, extents: &[Extent], birth: u32) -> Result<BlockNo, RepairError> {
        let mut b = Block::zeroed();
        set_node_header(&mut b, (0, birth), extents.len(), 0);
        b.0[ENTRIES_AT..ENTRIES_AT + size_of_val(extents)].copy_from_slice(extents.as_bytes());
        self.write_node(owner, Kind::ExtentNode, b)
    }

    /// Writes the nodes above `leaves`, and the root to the body of `inode`. Returns the new nodes, the depth, and the number of root entries.
    pub(super) fn write_tree_above(
        &mut self,
        owner: u64,
        leaves: &[Entry],
        birth: u32,
        inode: &mut Block,
    ) -> Result<(Vec<BlockNo>, u8, usize), RepairError> {
        let mut level = leaves.to_vec();
        let mut depth = 1u8;
        let mut nodes = Vec::new();
        while level.len() > ROOT_ENTRIES {
            level = self.write_parents(owner, Kind::ExtentNode, &level, (u16::from(depth), birth))?;
            nodes.extend(level.iter().map(|e| e.child));
            depth += 1;
        }
        let bytes = level.as_bytes();
        inode.0[BODY_AT..BODY_AT + bytes.len()].copy_from_slice(bytes);
        Ok((nodes, depth, level.len()))
    }

    /// Copies an extent to new blocks. If the volume is full, the rest becomes a hole. Unwritten extents read as zeroes and are dropped.
    pub(super) fn copy_extent(&mut self, ino: Ino, e: Extent, list: &mut Vec<Extent>) -> Result<(), RepairError> {
        if e.unwritten() {
            return Ok(());
        }
        let mut done = 0;
        let len = u64::from(e.len);
        let mut buf = AlignedBuf::new((COPY_BLOCKS * BLOCK_U64) as usize);
        while done < len {
            let Some((to, n)) = self.space.allocate_data(&self.io, (len - done).min(COPY_BLOCKS))? else {
                self.report_fix(Did::lost(
                    Code::U01,
                    self.place(ino),
                    "no free blocks for a copy",
                    "that part of the file (it reads as zeroes)",
                ));
                return Ok(());
            };
            let bytes = &mut buf.bytes_mut()[..(n * BLOCK_U64) as usize];
            self.io.disk().read_at(bytes, (e.physical + done) * BLOCK_U64)?;
            self.io.disk().write_at(bytes, to * BLOCK_U64, Durability::Fua)?;
            let new = Extent { logical: e.logical + done, physical: to, len: n as u32, flags: 0 };
            match list.last_mut() {
                Some(last) if is_contiguous(last, &new) => last.len += new.len,
                _ => list.push(new),
            }
            done += n;
        }
        Ok(())
    }
}

pub(super) fn is_contiguous(a: &Extent, b: &Extent) -> bool {
    let next = a.physical + u64::from(a.len) == b.physical && a.end() == b.logical;
    next && a.flags == b.flags && u64::from(a.len) + u64::from(b.len) <= MAX_EXTENT_BLOCKS
}

/// Sorts extents and removes overlaps. If two extents contain the same logical block, the first one in `list` keeps it.
pub(super) fn without_overlaps(list: &[Extent]) -> Vec<Extent> {
    let mut taken = BTreeMap::<u64, Extent>::new();
    for e in list {
        let mut at = e.logical;
        let end = e.end();
        while at < end {
            if let Some((_, before)) = taken.range(..=at).next_back()
                && before.end() > at
            {
                at = before.end();
                continue;
            }
            let stop = taken.range(at..end).next().map_or(end, |(k, _)| *k);
            let part = Extent { logical: at, physical: e.physical + (at - e.logical), len: (stop - at) as u32, flags: e.flags };
            taken.insert(at, part);
            at = stop;
        }
    }
    taken.into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_extent_keeps_the_overlap() {
        let e = |logical, physical, len| Extent { logical, physical, len, flags: 0 };
        assert_eq!(without_overlaps(&[e(10, 100, 5), e(0, 50, 20)]), [e(0, 50, 10), e(10, 100, 5), e(15, 65, 5)]);
        assert_eq!(without_overlaps(&[e(0, 1, 9), e(2, 50, 3)]), [e(0, 1, 9)]);
    }
}
